//! Injects one fault after another. The seed chooses the faults, and each is healed before the next.
//!
//! Invariant: every fault can be healed. In a cluster of several brokers, at most one broker is faulty at a time. The
//! only exception is a fault that kills all brokers at once with SIGKILL. That fault leaves their disks intact.
//! [`Nemesis::heal`] heals everything from any state, even when a fault was interrupted halfway.
//!
//! Two kinds of faults are tested elsewhere: the simulation resets single connections and drops packets, and
//! `tests/e2e/test_compose_chaos.py` partitions the network of containers.

use std::time::Duration;

use aklight_common::clock::SharedClock;
use nix::sys::signal::Signal;
use rand::RngExt;
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;
use tokio::time::{sleep, timeout};

use super::brokers::TestBroker;
use super::cluster_poller::ChaosHttpClient;
use super::connection;
use super::disk::SmallDisk;
use super::report::Timeline;

/// How long a broker is paused. This is long enough for an election: if the paused broker leads a partition, the other
/// brokers elect a new leader in well under two seconds.
const PAUSE_MS: std::ops::Range<u64> = 3_000..6_000;

/// How long a broker is isolated or slow.
const FAULT_MS: std::ops::Range<u64> = 3_000..8_000;

/// How long a disk is full. This is usually long enough for the current log segment to become full.
const DISK_FULL_MS: std::ops::Range<u64> = 5_000..20_000;

/// How long a killed broker stays stopped before it is started again.
const DOWNTIME_MS: std::ops::Range<u64> = 0..3_000;

/// How long the cluster runs without a fault before the next fault.
const FAULT_INTERVAL_MS: std::ops::Range<u64> = 500..3_000;

/// How long a slow broker delays each message to another broker, in milliseconds.
const PEER_DELAY_MS: std::ops::Range<u64> = 20..400;

/// How long it may take until all brokers respond after a fault is healed. Even on a busy host, this
/// is enough for an election and a restart. A restarting broker must read the end of each log.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(30);

/// How long one broker may take to respond to one check.
const CHECK_TIMEOUT: Duration = Duration::from_secs(6);

/// The interval between checks of a broker that did not respond.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The maximum number of attempts to end a broker's simulated failure. If all attempts fail, an error is
/// reported.
const CLEAR_FAULT_ATTEMPTS_MAX: usize = 20;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum FaultKind {
    Kill,
    RollingKill,
    KillAll,
    Restart,
    Pause,
    Isolate,
    SimulateCrash,
    Slow,
    FullDisk,
}

/// The number of faults of each kind, for the report at the end.
#[derive(Debug, Clone, Copy, Default)]
pub struct FaultCounts {
    pub kills: u64,
    pub cluster_kills: u64,
    pub restarts: u64,
    pub pauses: u64,
    pub isolations: u64,
    pub slowdowns: u64,
    pub full_disks: u64,
}

/// Injects and heals the faults of a run.
pub struct Nemesis {
    pub brokers: Vec<TestBroker>,
    pub fault_counts: FaultCounts,
    /// The small disk that is used for disk-full faults, and the index of the broker that has it.
    small_disk: Option<(usize, SmallDisk)>,
    /// The index of the broker that was instructed over HTTP to simulate a fault, until that fault is ended.
    simulating: Option<usize>,
    http: ChaosHttpClient,
    clock: SharedClock,
    timeline: Timeline,
    rng: SmallRng,
}

impl Nemesis {
    /// Creates the fault injector for these brokers. It starts no broker and injects no fault yet.
    pub fn new(
        brokers: Vec<TestBroker>,
        small_disk: Option<(usize, SmallDisk)>,
        http: ChaosHttpClient,
        clock: SharedClock,
        timeline: Timeline,
        rng: SmallRng,
    ) -> Self {
        let fault_counts = FaultCounts::default();
        Self {
            brokers,
            fault_counts,
            small_disk,
            simulating: None,
            http,
            clock,
            timeline,
            rng,
        }
    }

    /// Injects and heals faults until `until_ms` on the clock.
    ///
    /// # Errors
    /// When a fault was healed, but the brokers still do not respond.
    pub async fn run(&mut self, until_ms: u64) -> Result<(), String> {
        loop {
            let quiet_ms = self.rng.random_range(FAULT_INTERVAL_MS);
            self.wait_ms(quiet_ms).await?;
            if self.clock.monotonic_ms() >= until_ms {
                return Ok(());
            }
            let fault = self.choose_fault();
            self.inject(fault).await?;
            self.heal_and_wait(RECOVERY_TIMEOUT).await?;
        }
    }

    /// Heals every fault, and waits at most `limit` until all brokers serve.
    pub async fn heal_and_wait(&mut self, limit: Duration) -> Result<(), String> {
        self.heal().await?;
        self.wait_until_serving(limit).await
    }

    fn choose_fault(&mut self) -> FaultKind {
        let mut faults = vec![
            FaultKind::Kill,
            FaultKind::Kill,
            FaultKind::Restart,
            FaultKind::Pause,
        ];
        if self.brokers.len() > 1 {
            faults.extend([
                FaultKind::Kill,
                FaultKind::KillAll,
                FaultKind::RollingKill,
                FaultKind::Pause,
            ]);
            faults.extend([
                FaultKind::Isolate,
                FaultKind::Isolate,
                FaultKind::SimulateCrash,
                FaultKind::Slow,
            ]);
        }
        faults.extend(self.small_disk.iter().map(|_| FaultKind::FullDisk));
        *faults.choose(&mut self.rng).unwrap_or(&FaultKind::Kill)
    }

    async fn inject(&mut self, fault: FaultKind) -> Result<(), String> {
        let victim = self.rng.random_range(0..self.brokers.len());
        let name = self.brokers[victim].id;
        match fault {
            FaultKind::Kill => {
                self.kill(victim);
                let downtime_ms = self.rng.random_range(DOWNTIME_MS);
                self.wait_ms(downtime_ms).await
            }
            FaultKind::RollingKill => self.rolling_kill(victim).await,
            FaultKind::KillAll => {
                self.fault_counts.cluster_kills += 1;
                self.timeline.event("kill -9    all brokers at once");
                for broker in &mut self.brokers {
                    broker.process.kill();
                }
                let downtime_ms = self.rng.random_range(DOWNTIME_MS);
                self.wait_ms(downtime_ms).await
            }
            FaultKind::Restart => {
                self.fault_counts.restarts += 1;
                self.timeline.event(&format!(
                    "restart    broker{name}, after an orderly shutdown"
                ));
                self.brokers[victim].process.terminate().await
            }
            FaultKind::Pause => {
                self.fault_counts.pauses += 1;
                let pause_ms = self.rng.random_range(PAUSE_MS);
                self.timeline
                    .event(&format!("SIGSTOP    broker{name} for {pause_ms} ms"));
                self.brokers[victim].process.signal(Signal::SIGSTOP);
                self.wait_ms(pause_ms).await
            }
            FaultKind::Isolate => {
                self.fault_counts.isolations += 1;
                self.simulate(victim, "isolate", None).await
            }
            FaultKind::SimulateCrash => {
                self.fault_counts.isolations += 1;
                self.simulate(victim, "dead", None).await
            }
            FaultKind::Slow => {
                self.fault_counts.slowdowns += 1;
                let slow_ms = self.rng.random_range(PEER_DELAY_MS);
                self.simulate(victim, "slow", Some(slow_ms)).await
            }
            FaultKind::FullDisk => self.fill_disk().await,
        }
    }

    fn kill(&mut self, victim: usize) {
        self.fault_counts.kills += 1;
        self.timeline
            .event(&format!("kill -9    broker{}", self.brokers[victim].id));
        self.brokers[victim].process.kill();
    }

    /// Kills and restarts one broker after another. The next broker is killed as soon as all brokers respond again,
    /// even if the restarted one has not caught up yet.
    async fn rolling_kill(&mut self, first: usize) -> Result<(), String> {
        for n in 0..self.brokers.len() {
            let victim = (first + n) % self.brokers.len();
            self.kill(victim);
            self.start(victim)?;
            self.wait_until_serving(RECOVERY_TIMEOUT).await?;
        }
        Ok(())
    }

    async fn simulate(
        &mut self,
        victim: usize,
        fault: &str,
        ms: Option<u64>,
    ) -> Result<(), String> {
        let broker = &self.brokers[victim];
        let duration_ms = self.rng.random_range(FAULT_MS);
        let delay_text = ms.map_or_else(String::new, |ms| format!(" by {ms} ms"));
        self.timeline.event(&format!(
            "{fault:<10} broker{}{delay_text} for {duration_ms} ms",
            broker.id
        ));
        self.simulating = Some(victim);
        self.http
            .set_fault(broker.id, &broker.http_address.to_string(), fault, ms)
            .await?;
        self.wait_ms(duration_ms).await
    }

    /// Returns the index of the broker that has a small disk.
    pub fn small_disk_broker(&self) -> Option<usize> {
        self.small_disk.as_ref().map(|(victim, _)| *victim)
    }

    async fn fill_disk(&mut self) -> Result<(), String> {
        let Some((victim, disk)) = &self.small_disk else {
            return Ok(());
        };
        self.fault_counts.full_disks += 1;
        let duration_ms = self.rng.random_range(DISK_FULL_MS);
        let filled = disk.fill()? >> 20;
        let name = self.brokers[*victim].id;
        self.timeline.event(&format!(
            "full disk  broker{name} for {duration_ms} ms ({filled} MiB of ballast)"
        ));
        self.wait_ms(duration_ms).await
    }

    /// Heals every fault, from any state.
    ///
    /// # Errors
    /// When a broker cannot be started, or does not end its simulated failure.
    async fn heal(&mut self) -> Result<(), String> {
        if let Some((_, disk)) = &self.small_disk {
            disk.free();
        }
        for n in 0..self.brokers.len() {
            self.brokers[n].process.signal(Signal::SIGCONT);
            self.start(n)?;
        }

        let Some(simulating) = self.simulating else {
            return Ok(());
        };
        let broker = &self.brokers[simulating];
        let mut result = Ok(());
        for _ in 0..CLEAR_FAULT_ATTEMPTS_MAX {
            result = self
                .http
                .set_fault(broker.id, &broker.http_address.to_string(), "alive", None)
                .await;
            if result.is_ok() {
                self.simulating = None;
                break;
            }
            sleep(POLL_INTERVAL).await;
        }
        result
    }

    fn start(&mut self, index: usize) -> Result<(), String> {
        self.brokers[index]
            .process
            .start()
            .map_err(|error| format!("{error:#}"))
    }

    /// Sleeps, and then checks that no broker has exited unexpectedly.
    async fn wait_ms(&mut self, ms: u64) -> Result<(), String> {
        sleep(Duration::from_millis(ms)).await;
        self.check_processes()
    }

    fn check_processes(&mut self) -> Result<(), String> {
        self.brokers
            .iter_mut()
            .try_for_each(|broker| broker.process.check())
    }

    /// Waits until every broker responds and knows a leader of every partition.
    ///
    /// # Errors
    /// The broker that does not respond or knows no leader, and the reason.
    async fn wait_until_serving(&mut self, limit: Duration) -> Result<(), String> {
        let started_ms = self.clock.monotonic_ms();
        let mut index = 0;
        let mut reason = String::new();
        while index < self.brokers.len() {
            self.check_processes()?;
            let waited_ms = self.clock.monotonic_ms() - started_ms;
            if Duration::from_millis(waited_ms) > limit {
                let name = self.brokers[index].id;
                return Err(format!(
                    "broker{name} does not serve after {waited_ms} ms: {reason}"
                ));
            }

            let address = self.brokers[index].line_address.to_string();
            match timeout(CHECK_TIMEOUT, check_serving(&address)).await {
                Ok(Ok(())) => {
                    index += 1;
                    continue;
                }
                Ok(Err(error)) => reason = error,
                Err(_) => reason = format!("no response within {CHECK_TIMEOUT:?}"),
            }
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }
}

/// Checks that the broker at this address responds to CLUSTER and knows a leader of every partition.
pub async fn check_serving(address: &str) -> Result<(), String> {
    // Nothing is reported to the oracle, so the broker and the connection need no numbers.
    let mut connection = connection::open(address, 0, 0, CHECK_TIMEOUT)
        .await
        .map_err(|error| format!("{address}: {error}"))?;
    let ranges = connection
        .offset_ranges()
        .await
        .map_err(|error| error.to_string())?;
    match ranges.iter().find(|range| !range.has_leader) {
        Some(range) => Err(format!("partition {} has no leader", range.partition)),
        None if ranges.is_empty() => Err("there are no partitions yet".to_owned()),
        None => Ok(()),
    }
}
