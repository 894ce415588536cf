//! The nemesis: uses the seed to decide what fails, when, and for how long.
//!
//! Each seed selects a few kinds of faults and how often they occur. So some seeds cause only network
//! partitions, and others crash brokers while disks are slow. A fault ends by itself after a while. All
//! remaining faults end when the simulation enters its healing phase.

use aklight_log::Fsync;

use crate::admin::{AdminOp, ClusterAdmin};
use crate::client::pipeline::RETENTION_CHANGE_US;
use crate::features::Features;
use crate::host::{CrashKind, SimContext, SimHost};
use crate::injected_bugs::InjectedBug;
use crate::network::{Link, SimNetwork};
use crate::rng::SeededRng;

/// The kinds of faults and changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum FaultKind {
    Isolate,
    OneWay,
    Split,
    CutLink,
    BadLinks,
    CrashOne,
    CrashLeader,
    CrashSome,
    CrashAll,
    Restart,
    Pause,
    SlowDisk,
    FullDisk,
    FailingSync,
    ClockJump,
    ResetClients,
    Corruption,
    MoveLeader,
    AddBroker,
    RemoveBroker,
    ReplaceBroker,
    /// Occurs only in a run with streams or series.
    LongOutage,
    /// These occur only with their [`Features`].
    Decommission,
    FailingObjectStore,
}

const FAULT_KINDS: [FaultKind; 21] = [
    FaultKind::Isolate,
    FaultKind::OneWay,
    FaultKind::Split,
    FaultKind::CutLink,
    FaultKind::BadLinks,
    FaultKind::CrashOne,
    FaultKind::CrashLeader,
    FaultKind::CrashSome,
    FaultKind::CrashAll,
    FaultKind::Restart,
    FaultKind::Pause,
    FaultKind::SlowDisk,
    FaultKind::FullDisk,
    FaultKind::FailingSync,
    FaultKind::ClockJump,
    FaultKind::ResetClients,
    FaultKind::Corruption,
    FaultKind::MoveLeader,
    FaultKind::AddBroker,
    FaultKind::RemoveBroker,
    FaultKind::ReplaceBroker,
];

/// The limits of clock skew in microseconds, of which a clock fault picks one: five minutes, two hours, ten days and
/// thirty years.
const SKEW_LIMITS_US: [u64; 4] = [
    300_000_000,
    7_200_000_000,
    864_000_000_000,
    946_080_000_000_000,
];

/// The shortest and the longest duration of a long outage, in microseconds. Compaction purges an entry 10 to 20 seconds
/// after it was written, so the broker then usually needs a snapshot with files.
const OUTAGE_US: (u64, u64) = (12_000_000, 32_000_000);

/// How a fault ends.
#[derive(Debug, Clone, Copy)]
enum FaultRecovery {
    Links,
    ObjectStore,
    Host(u64, HostRecovery),
}

/// How a fault of one host ends.
#[derive(Debug, Clone, Copy)]
enum HostRecovery {
    Start,
    Resume,
    FastDisk,
    FreeSpace,
    /// The host is restarted, because a log that failed accepts writes only after a restart.
    PowerCycle,
}

/// The number of faults so far.
#[derive(Debug, Clone, Copy, Default)]
pub struct FaultCounts {
    pub crashes: u64,
    /// The number of network partitions.
    pub partitions: u64,
    pub pauses: u64,
    /// The number of times that a disk became slow or full, or failed.
    pub disks: u64,
    pub corruptions: u64,
    /// The number of clock skews.
    pub clocks: u64,
    pub total: u64,
}

/// Injects the faults of a run.
pub struct Nemesis {
    rng: SeededRng,
    enabled: Vec<FaultKind>,
    next_us: u64,
    /// No long outage begins before this time, so that the cluster usually has a majority.
    next_outage_us: u64,
    /// The time at which a broker is cut off for long, so that it misses a change of settings.
    isolation_us: Option<u64>,
    interval_us_max: u64,
    recoveries: Vec<(u64, FaultRecovery)>,
    /// The only broker whose disk may be corrupted. The other brokers still have replicas of the data that this broker
    /// loses.
    corruptible: u64,
    /// The range to which clock skews are limited, in microseconds.
    skews_us: std::ops::RangeInclusive<i64>,
    pub faults: FaultCounts,
    pub admin: ClusterAdmin,
}

impl Nemesis {
    /// Creates the nemesis for a cluster of `brokers` brokers. `seed` selects the kinds of faults. If the run includes
    /// an injected bug, the faults that reveal it are always included.
    pub fn new(seed: u64, brokers: u64, bug: Option<InjectedBug>, has_long_outages: bool) -> Self {
        let mut rng = SeededRng::for_component(seed, "nemesis");
        let mut enabled = FAULT_KINDS.to_vec();
        rng.shuffle(&mut enabled);
        enabled.truncate(usize::try_from(rng.between(2, 7)).unwrap_or(2));
        if bug.is_some() {
            enabled.extend([
                FaultKind::CrashAll,
                FaultKind::CrashAll,
                FaultKind::Isolate,
                FaultKind::ResetClients,
            ]);
        }

        if has_long_outages && brokers > 1 {
            enabled.push(FaultKind::LongOutage);
        }
        if brokers == 1 || bug == Some(InjectedBug::DeletedBeforeSuccessor) {
            // Leave out the faults that destroy a broker's data, because a single broker has the only replica.
            enabled
                .retain(|kind| !matches!(kind, FaultKind::Corruption | FaultKind::ReplaceBroker));
            enabled.push(if rng.one_in(2) {
                FaultKind::AddBroker
            } else {
                FaultKind::CrashOne
            });
        }

        let interval_us_max = rng.between(1_000_000, 6_000_000);
        let corruptible = rng.between(1, brokers);
        let faults = FaultCounts::default();
        let recoveries = Vec::new();
        let admin = ClusterAdmin::new(seed, brokers);
        Self {
            rng,
            enabled,
            next_us: 0,
            next_outage_us: 0,
            isolation_us: None,
            interval_us_max,
            recoveries,
            corruptible,
            skews_us: i64::MIN..=i64::MAX,
            faults,
            admin,
        }
    }

    /// Adds and removes the faults and changes that belong to features.
    pub fn apply(&mut self, features: Features) {
        if features.moves {
            self.enabled
                .extend([FaultKind::AddBroker, FaultKind::Decommission]);
        }
        if features.changed_retention {
            self.isolation_us = Some(RETENTION_CHANGE_US);
            self.next_outage_us = RETENTION_CHANGE_US + OUTAGE_US.1;
        }
        if features.series {
            self.skews_us = crate::client::series::SKEWS_US;
        }

        let choices = [
            (FaultKind::FailingObjectStore, Some(features.tiering)),
            (FaultKind::Corruption, features.corruption),
            (FaultKind::ClockJump, features.clock_jumps),
        ];
        for (kind, choice) in choices {
            match choice {
                Some(true) => self.enabled.push(kind),
                Some(false) => self.enabled.retain(|enabled| *enabled != kind),
                None => {}
            }
        }
    }

    /// Ends the expired faults, and injects the next fault if its time has come.
    ///
    /// # Errors
    /// When a host cannot be started.
    pub fn step(&mut self, hosts: &mut Vec<SimHost>, sim: &SimContext) -> std::io::Result<()> {
        let now_us = sim.trace.now_us();
        let net = &sim.net;
        self.admin.step(sim, hosts)?;
        self.end_expired_faults(now_us, hosts, sim)?;
        if self
            .isolation_us
            .take_if(|at_us| *at_us <= now_us)
            .is_some()
        {
            self.faults.partitions += 1;
            self.partition_network(FaultKind::Isolate, hosts, net);
            self.recoveries
                .push((self.next_outage_us, FaultRecovery::Links));
        }

        if now_us < self.next_us {
            return Ok(());
        }
        self.next_us = now_us + self.rng.between(50_000, self.interval_us_max);
        let Some(kind) = self.rng.pick(&self.enabled).copied() else {
            return Ok(());
        };
        sim.trace.log(format_args!("FAULT {kind:?}"));
        self.faults.total += 1;

        let until_us = now_us + self.rng.between(100_000, 8_000_000);
        let corruptible = self
            .enabled
            .contains(&FaultKind::Corruption)
            .then_some(self.corruptible);
        match kind {
            FaultKind::Isolate | FaultKind::OneWay | FaultKind::Split | FaultKind::CutLink => {
                self.faults.partitions += 1;
                self.partition_network(kind, hosts, net);
                self.recoveries.push((until_us, FaultRecovery::Links));
            }
            FaultKind::BadLinks => {
                self.degrade_links(hosts, net);
                self.recoveries.push((until_us, FaultRecovery::Links));
            }
            FaultKind::CrashOne
            | FaultKind::CrashLeader
            | FaultKind::CrashSome
            | FaultKind::CrashAll => self.crash(kind, hosts, now_us),
            FaultKind::LongOutage => self.begin_outage(hosts, now_us),
            FaultKind::Restart => self.restart(hosts, now_us),
            FaultKind::Pause => self.pause(hosts, until_us),
            FaultKind::SlowDisk | FaultKind::FullDisk | FaultKind::FailingSync => {
                self.faults.disks += 1;
                self.degrade_disk(kind, hosts, until_us);
            }
            FaultKind::Corruption if sim.fsync != Fsync::Always => {}
            FaultKind::Corruption => self.corrupt_disk(hosts, now_us),
            FaultKind::ClockJump => self.skew_clock(hosts, now_us),
            FaultKind::ResetClients => {
                if let Some(host) = self.random_running_host(hosts) {
                    host.reset_clients();
                }
            }
            FaultKind::MoveLeader => {
                self.admin
                    .request(AdminOp::TransferLeader, corruptible, hosts)
            }
            FaultKind::FailingObjectStore => {
                if let Some(objects) = &sim.objects {
                    objects.set_failing(self.rng.between(1, 4));
                }
                self.recoveries.push((until_us, FaultRecovery::ObjectStore));
            }
            FaultKind::Decommission => {
                self.admin
                    .request(AdminOp::Decommission, corruptible, hosts)
            }
            FaultKind::AddBroker => self.admin.request(AdminOp::Add, corruptible, hosts),
            FaultKind::RemoveBroker => self.admin.request(AdminOp::Remove, corruptible, hosts),
            FaultKind::ReplaceBroker => self.admin.request(AdminOp::Replace, corruptible, hosts),
        }
        Ok(())
    }

    /// Ends all faults.
    ///
    /// # Errors
    /// When a host cannot be started.
    pub fn heal(&mut self, hosts: &mut [SimHost], sim: &SimContext) -> std::io::Result<()> {
        self.end_expired_faults(u64::MAX, hosts, sim)?;
        sim.net.set_links(&Link::default());
        for host in hosts {
            host.clock.set_skew_us(0);
            if host.log_failed() || host.is_stopping() {
                host.crash(CrashKind::Kill);
            }
            host.start()?;
        }
        Ok(())
    }

    fn end_expired_faults(
        &mut self,
        now_us: u64,
        hosts: &mut [SimHost],
        sim: &SimContext,
    ) -> std::io::Result<()> {
        let recoveries = std::mem::take(&mut self.recoveries);
        let (expired, active): (Vec<_>, Vec<_>) = recoveries
            .into_iter()
            .partition(|(at_us, _)| *at_us <= now_us);
        self.recoveries = active;

        for (_, recovery) in expired {
            let (id, recovery) = match recovery {
                FaultRecovery::Host(id, recovery) => (id, recovery),
                FaultRecovery::Links => {
                    sim.net.set_links(&Link::default());
                    continue;
                }
                FaultRecovery::ObjectStore => {
                    if let Some(objects) = &sim.objects {
                        objects.set_failing(0);
                    }
                    continue;
                }
            };
            let Some(host) = hosts.iter_mut().find(|host| host.id == id) else {
                continue;
            };

            match recovery {
                HostRecovery::Start => host.start()?,
                HostRecovery::Resume if host.is_paused => host.resume(),
                HostRecovery::Resume => {}
                HostRecovery::FastDisk => host.latency.set_sync_us_max(None),
                HostRecovery::FreeSpace => host.disk.clear_capacity(),
                HostRecovery::PowerCycle => {
                    host.disk.clear_faults();
                    host.crash(CrashKind::PowerLoss);
                    host.start()?;
                }
            }
        }
        Ok(())
    }

    /// Picks one of the hosts that are eligible.
    fn random_host<'a>(
        &mut self,
        hosts: &'a mut [SimHost],
        is_eligible: impl Fn(&SimHost) -> bool,
    ) -> Option<&'a mut SimHost> {
        let eligible: Vec<_> = (0..hosts.len())
            .filter(|i| is_eligible(&hosts[*i]))
            .collect();
        hosts.get_mut(*self.rng.pick(&eligible)?)
    }

    fn random_running_host<'a>(&mut self, hosts: &'a mut [SimHost]) -> Option<&'a mut SimHost> {
        self.random_host(hosts, |host| host.is_up() && !host.is_paused)
    }

    /// Starts a host again after a random time from `earliest_us` to `latest_us`.
    fn start_later(&mut self, id: u64, earliest_us: u64, latest_us: u64) {
        let at_us = self.rng.between(earliest_us, latest_us);
        self.recoveries
            .push((at_us, FaultRecovery::Host(id, HostRecovery::Start)));
    }

    fn partition_network(&mut self, kind: FaultKind, hosts: &[SimHost], net: &SimNetwork) {
        let mut ids: Vec<_> = hosts.iter().map(|host| host.id).collect();
        self.rng.shuffle(&mut ids);
        let size = match kind {
            FaultKind::Split => self.rng.between(1, ids.len() as u64 / 2),
            _ => 1,
        };
        let (minority, rest) = ids.split_at(usize::try_from(size).unwrap_or(1));
        let (outbound, inbound) = match kind {
            FaultKind::OneWay if self.rng.one_in(2) => (true, false),
            FaultKind::OneWay => (false, true),
            _ => (true, true),
        };
        let rest = if kind == FaultKind::CutLink {
            rest.get(..1).unwrap_or_default()
        } else {
            rest
        };

        for isolated in minority {
            for other in rest {
                if outbound {
                    net.set_link(
                        *isolated,
                        *other,
                        Link {
                            is_cut: true,
                            ..net.link(*isolated, *other)
                        },
                    );
                }
                if inbound {
                    net.set_link(
                        *other,
                        *isolated,
                        Link {
                            is_cut: true,
                            ..net.link(*other, *isolated)
                        },
                    );
                }
            }
        }
    }

    fn degrade_links(&mut self, hosts: &[SimHost], net: &SimNetwork) {
        let rng = &mut self.rng;
        let link = Link {
            is_cut: false,
            delay_us_min: 1000,
            delay_us_max: rng.between(2000, 150_000),
            late_one_in: rng.below(20),
            late_us_max: rng.between(10_000, 3_000_000),
            lost_one_in: rng.below(10),
            duplicated_one_in: rng.below(10),
        };

        for from in hosts {
            for to in hosts {
                net.set_link(from.id, to.id, link.clone());
            }
        }
    }

    fn crash(&mut self, kind: FaultKind, hosts: &mut [SimHost], now_us: u64) {
        let up = hosts.iter().filter(|host| host.is_up()).count() as u64;
        let count = match kind {
            FaultKind::CrashOne | FaultKind::CrashLeader => 1,
            FaultKind::CrashSome => self.rng.between(1, up.saturating_sub(1).max(1)),
            _ => up,
        };
        for _ in 0..count {
            let is_eligible = |host: &SimHost| {
                host.is_up() && (kind != FaultKind::CrashLeader || host.is_leader())
            };
            let Some(host) = self.random_host(hosts, is_eligible) else {
                return;
            };

            let crash_kind = if self.rng.one_in(3) {
                CrashKind::Kill
            } else {
                CrashKind::PowerLoss
            };
            host.crash(crash_kind);
            self.faults.crashes += 1;

            // The crashed broker often restarts so soon that no other leader has been elected yet. This tests that the
            // loss of the crashed broker's unsynced data does no harm even in that case.
            let later_us = if self.rng.one_in(3) {
                300_000
            } else {
                6_000_000
            };
            self.start_later(host.id, now_us + 10_000, now_us + later_us);
        }
    }

    fn begin_outage(&mut self, hosts: &mut [SimHost], now_us: u64) {
        if now_us < self.next_outage_us {
            return;
        }
        let Some(host) = self.random_running_host(hosts) else {
            return;
        };
        host.crash(CrashKind::PowerLoss);
        self.faults.crashes += 1;
        self.next_outage_us = now_us + OUTAGE_US.1;
        self.start_later(host.id, now_us + OUTAGE_US.0, self.next_outage_us);
    }

    /// Skews the clock of a random host. The skew may be minutes, hours, days or years, in either direction. In half of
    /// the cases the host also loses power and restarts with the wrong time, as if the battery of its clock were dead.
    fn skew_clock(&mut self, hosts: &mut [SimHost], now_us: u64) {
        let Some(host) = self.random_host(hosts, |host| !host.is_decommissioned) else {
            return;
        };
        let skew_us_max = self.rng.pick(&SKEW_LIMITS_US).copied().unwrap_or_default();
        let skew_us = self.rng.below(2 * skew_us_max).cast_signed() - skew_us_max.cast_signed();
        host.clock
            .set_skew_us(skew_us.clamp(*self.skews_us.start(), *self.skews_us.end()));
        self.faults.clocks += 1;
        if host.is_up() && self.rng.one_in(2) {
            host.crash(CrashKind::PowerLoss);
            self.faults.crashes += 1;
            self.start_later(host.id, now_us + 10_000, now_us + 3_000_000);
        }
    }

    fn restart(&mut self, hosts: &mut [SimHost], now_us: u64) {
        if let Some(host) = self.random_running_host(hosts) {
            host.shutdown();
            self.start_later(host.id, now_us + 2_000_000, now_us + 8_000_000);
        }
    }

    fn pause(&mut self, hosts: &mut [SimHost], until_us: u64) {
        let Some(host) = self.random_running_host(hosts) else {
            return;
        };
        host.pause();
        self.recoveries
            .push((until_us, FaultRecovery::Host(host.id, HostRecovery::Resume)));
        self.faults.pauses += 1;
    }

    fn corrupt_disk(&mut self, hosts: &mut [SimHost], now_us: u64) {
        let Some(host) = hosts.iter_mut().find(|host| host.id == self.corruptible) else {
            return;
        };

        // Do not corrupt the disk of a host that has just lost power (`has_stale_hint`). Its commit hint may be stale,
        // and the broker needs the hint to notice that its log has lost its last entries.
        if host.is_decommissioned || host.has_stale_hint {
            return;
        }

        host.crash(CrashKind::Kill);
        host.corrupt_disk(&mut self.rng);
        self.faults.corruptions += 1;
        self.start_later(host.id, now_us + 10_000, now_us + 3_000_000);
    }

    fn degrade_disk(&mut self, kind: FaultKind, hosts: &mut [SimHost], until_us: u64) {
        let slowest_us = self.rng.between(10_000, 500_000);
        let free_bytes = self.rng.between(0, 200 << 10);
        let syncs = usize::try_from(self.rng.below(20)).unwrap_or(0);
        let Some(host) = self.random_running_host(hosts) else {
            return;
        };
        let recovery = match kind {
            FaultKind::SlowDisk => {
                host.latency.set_sync_us_max(Some(slowest_us));
                HostRecovery::FastDisk
            }
            FaultKind::FullDisk => {
                let used: u64 = host.disk.files().iter().map(|(_, bytes)| bytes).sum();
                host.disk.set_capacity(used + free_bytes);
                HostRecovery::FreeSpace
            }
            _ => {
                host.disk
                    .fail("sync", ".log", syncs, std::io::ErrorKind::Other);
                HostRecovery::PowerCycle
            }
        };
        self.recoveries
            .push((until_us, FaultRecovery::Host(host.id, recovery)));
    }
}
