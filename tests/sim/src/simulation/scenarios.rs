//! Scripted scenarios: a fixed sequence of failures and administrative changes, in place of the nemesis.
//!
//! The seed still decides the timing and what the clients do. The clients run throughout, and the usual audit follows.
//! So every scenario also checks that no acknowledged record is lost, and that all replicas end up equal.

use std::fmt;
use std::time::Duration;

use aklight_common::BrokerId;
use aklight_common::record::{Record, RecordAttributesBuf};
use aklight_protocol::api::{CleanupPolicy, NewStream, RaftGroupView, StreamSettings};
use aklight_store::{
    ChangeMode, ClusterChange, ClusterView, ElectionTimeout, StoreError, StoreHandle,
};
use anyhow::{Context as _, Result, bail, ensure};
use clap::ValueEnum;
use tokio::sync::oneshot;

use super::Simulation;
use crate::admin::start_new_host;
use crate::client::pipeline;
use crate::features::Features;
use crate::host::{CrashKind, SimHost, peer};
use crate::network::Link;

/// How long a scenario waits for a condition, in microseconds. A request to change the cluster ends after 15 seconds.
const WAIT_US_MAX: u64 = 40_000_000;

/// The interval between two checks of a condition.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A scripted run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Scenario {
    /// The groups, leaders and replicas of a new cluster do not change after it has begun to serve clients
    NewCluster,
    /// With a longer election timeout, a paused leader stays the leader, and a dead one is still replaced
    LongElectionTimeout,
    /// Each broker dies in turn, catches up, and gets its groups back
    RollingFailure,
    /// All hosts lose power at once, and with it everything that their slow disks have not synced
    PowerLoss,
    /// More partitions lose their leader than may campaign at once
    ManyElections,
    /// The only broker is removed as soon as a second one can replace it
    MoveToNewBroker,
    /// Brokers are removed until one is left, which cannot be removed
    ShrinkToOne,
    /// A broker is down until all others that it knows have left, and rejoins with new `--peers`
    OutdatedPeers,
    /// A repeated removal succeeds only when no group depends on the lost broker
    RepeatedRemoval,
    /// A broker is cut off while the retention is lifted, and for longer than the former retention
    MissedRetentionChange,
    /// Leaders are paused while a producer pipelines records
    PausedLeaders,
    /// All clocks are 500 days ahead for several rounds of compaction
    WrongClocks,
    /// The brokers start with clocks beyond the retention of samples, which are then set back only part of the way
    PartlyCorrectedClocks,
}

impl fmt::Display for Scenario {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.to_possible_value().ok_or(fmt::Error)?.get_name())
    }
}

impl Scenario {
    /// Returns the number of brokers with which the cluster begins.
    pub(super) const fn brokers(self, seed: u64) -> u64 {
        match self {
            Self::NewCluster => 3 + 2 * (seed % 2),
            Self::MoveToNewBroker => 1,
            Self::RepeatedRemoval => 5,
            _ => 3,
        }
    }

    /// Returns the features of a script that does not use the plain clients.
    pub(crate) fn features(self) -> Option<Features> {
        let pipeline = Features {
            pipeline: true,
            clock_jumps: Some(false),
            ..Features::default()
        };
        match self {
            Self::MissedRetentionChange => Some(Features {
                changed_retention: true,
                tiering: true,
                ..pipeline
            }),
            Self::PausedLeaders | Self::WrongClocks => Some(pipeline),
            Self::PartlyCorrectedClocks => Some(Features {
                series: true,
                clock_jumps: Some(false),
                ..Features::default()
            }),
            _ => None,
        }
    }

    pub(super) fn election_timeout(self) -> ElectionTimeout {
        match self {
            Self::LongElectionTimeout => {
                ElectionTimeout::new(*ElectionTimeout::RANGE.end()).expect("it is in the range")
            }
            _ => ElectionTimeout::default(),
        }
    }

    /// Runs the script. The error describes the expectation that was not met.
    pub(super) fn run(self, simulation: &mut Simulation) -> Result<()> {
        match self {
            Self::NewCluster => new_cluster(simulation),
            Self::LongElectionTimeout => long_election_timeout(simulation),
            Self::RollingFailure => rolling_failure(simulation),
            Self::PowerLoss => power_loss(simulation),
            Self::ManyElections => many_elections(simulation),
            Self::MoveToNewBroker => move_to_new_broker(simulation),
            Self::ShrinkToOne => shrink_to_one(simulation),
            Self::OutdatedPeers => outdated_peers(simulation),
            Self::RepeatedRemoval => repeated_removal(simulation),
            Self::MissedRetentionChange => missed_retention_change(simulation),
            Self::PausedLeaders => paused_leaders(simulation),
            Self::WrongClocks => wrong_clocks(simulation),
            Self::PartlyCorrectedClocks => partly_corrected_clocks(simulation),
        }
    }
}

fn new_cluster(simulation: &mut Simulation) -> Result<()> {
    let views: Vec<_> = simulation
        .hosts
        .iter()
        .filter_map(SimHost::cluster)
        .collect();

    // A leadership would move five seconds after the start.
    simulation.run_for(Duration::from_secs(8))?;

    let after = simulation.view(1)?;
    views
        .iter()
        .try_for_each(|before| ensure_unchanged(before, &after))
}

fn long_election_timeout(simulation: &mut Simulation) -> Result<()> {
    // The groups of the built-in streams become quiescent meanwhile.
    simulation.run_for(Duration::from_secs(4))?;
    let before = simulation.view(2)?;

    simulation.host(1)?.pause();
    simulation.run_for(Duration::from_secs(2))?;
    simulation.host(1)?.resume();
    simulation.run_for(Duration::from_secs(2))?;
    ensure_unchanged(&before, &simulation.view(2)?)?;

    simulation.fail_over(1, 2)
}

fn rolling_failure(simulation: &mut Simulation) -> Result<()> {
    let leaders = |view: &ClusterView| Vec::from_iter(view.groups.iter().map(|group| group.leader));
    let preferred = leaders(&simulation.view(1)?);

    for id in 1..=3 {
        simulation.fail_over(id, id % 3 + 1)?;
        simulation.host(id)?.start()?;
        simulation.wait_for_view(id, "the preferred brokers lead", |view| {
            leaders(view) == preferred
        })?;
    }
    Ok(())
}

fn power_loss(simulation: &mut Simulation) -> Result<()> {
    // Most records then wait for a sync for longer than a response takes to reach its client.
    const SYNC_US_MAX: u64 = 100_000;

    for host in &simulation.hosts {
        host.latency.set_sync_us_max(Some(SYNC_US_MAX));
    }

    for _ in 0..8 {
        simulation.wait_for_acks()?;
        for host in &mut simulation.hosts {
            host.disk.discard_unsynced_writes();
            host.crash(CrashKind::PowerLoss);
        }
        simulation.hosts.iter_mut().try_for_each(SimHost::start)?;
    }
    Ok(())
}

fn many_elections(simulation: &mut Simulation) -> Result<()> {
    // Each survivor may campaign in 32 of the 80 partitions that lose their leader.
    simulation.create_stream(240)?;
    simulation.wait_for_view(1, "broker 3 leads its share", |view| {
        view.groups
            .iter()
            .filter(|group| group.leader == Some(3))
            .count()
            >= 80
    })?;

    simulation.fail_over(3, 1)
}

fn move_to_new_broker(simulation: &mut Simulation) -> Result<()> {
    simulation.wait_for_acks()?;
    simulation.add_broker(1, 2)?;

    simulation.change_eventually(2, &ClusterChange::RemoveBroker(BrokerId(1)))?;
    simulation.lose_host(1)?;
    simulation.wait_for_acks()
}

fn shrink_to_one(simulation: &mut Simulation) -> Result<()> {
    let remove = |id| ClusterChange::RemoveBroker(BrokerId(id));

    simulation.lose_host(3)?;
    simulation.change_eventually(1, &remove(3))?;
    // A client repeats a request whose response was lost.
    simulation.change(1, remove(3))?;
    simulation.wait_for_groups(1, "two brokers vote", |group| group.voters == [1, 2])?;

    simulation.change(1, remove(2))?;
    simulation.wait_for_groups(1, "one broker votes", |group| group.voters == [1])?;

    let error = simulation
        .change(1, remove(1))
        .err()
        .context("the last broker was removed")?;
    ensure!(
        matches!(error.downcast_ref(), Some(StoreError::Refused(_))),
        error
    );
    simulation.wait_for_acks()
}

fn outdated_peers(simulation: &mut Simulation) -> Result<()> {
    simulation.fail_over(2, 1)?;

    for (old, new) in [(1, 4), (3, 5)] {
        simulation.add_broker(old, new)?;
        simulation.change_eventually(new, &ClusterChange::DecommissionBroker(BrokerId(old)))?;
        simulation.wait_until("the old broker stops", |simulation| {
            simulation.host(old).is_ok_and(|host| !host.is_up())
        })?;
    }

    // Broker 2 starts when the faults are healed, and `ClusterAdmin::clean_up` then corrects its peers.
    simulation.wait_for_acks()
}

fn repeated_removal(simulation: &mut Simulation) -> Result<()> {
    let lost = BrokerId(5);
    let replace = ClusterChange::ReplaceBroker {
        dead: lost,
        broker: BrokerId(6),
        peer: peer(6).address,
    };
    let changes = [
        replace,
        ClusterChange::DecommissionBroker(lost),
        ClusterChange::RemoveBroker(lost),
    ];
    simulation.create_stream(20)?;
    simulation.fail_over(lost.0, 1)?;
    simulation.lose_host(lost.0)?;

    let mut requests = vec![simulation.send_change(1, changes[0].clone())?];
    simulation.wait_for_view(1, "broker 5 is removed", |view| {
        view.brokers.iter().all(|broker| broker.id != lost.0)
    })?;

    // The partitions on both brokers lose their majority, so they cannot drop broker 5.
    simulation.host(4)?.crash(CrashKind::Kill);
    for change in &changes {
        requests.push(simulation.send_change(1, change.clone())?);
    }

    for request in requests {
        if let Ok(text) = simulation.response(request) {
            bail!("a removal succeeded while partitions depend on the broker: {text}");
        }
    }

    simulation.host(4)?.start()?;
    for change in &changes {
        simulation.change_eventually(1, change)?;
        let groups = simulation.view(1)?.groups;
        ensure!(
            groups.iter().all(|group| !group.voters.contains(&lost.0)),
            "broker 5 still votes: {groups:?}"
        );
    }
    Ok(())
}

fn missed_retention_change(simulation: &mut Simulation) -> Result<()> {
    simulation.run_for(Duration::from_micros(
        pipeline::RETENTION_CHANGE_US.saturating_sub(simulation.now_us()),
    ))?;

    for (from, to) in [(1, 3), (2, 3), (3, 1), (3, 2)] {
        simulation.sim.net.set_link(
            from,
            to,
            Link {
                is_cut: true,
                ..Link::default()
            },
        );
    }
    simulation.run_for(Duration::from_secs(40))
}

fn paused_leaders(simulation: &mut Simulation) -> Result<()> {
    for _ in 0..6 {
        simulation.run_for(Duration::from_secs(3))?;
        let groups = simulation.view(1)?.groups;
        // The producer's stream is the newest one.
        let Some(leader) = groups.last().and_then(|group| group.leader) else {
            continue;
        };

        simulation.host(leader)?.pause();
        simulation.run_for(Duration::from_secs(3))?;
        simulation.host(leader)?.resume();
    }
    Ok(())
}

fn wrong_clocks(simulation: &mut Simulation) -> Result<()> {
    const DAY_MS: u64 = 86_400_000;
    const ROUNDS: Duration = Duration::from_secs(35);

    for (name, lag_ms) in [("lagging", 30 * DAY_MS), ("prompt", 0)] {
        let pending = simulation.send(1, |store| write_tombstones(store, name, lag_ms))?;
        simulation.response(pending)?;
    }

    for skew_ms in [0, 500 * DAY_MS] {
        for host in &simulation.hosts {
            host.clock.set_skew_us(1000 * skew_ms.cast_signed());
        }
        simulation.run_for(ROUNDS)?;

        let mut counts = Vec::new();
        for name in ["lagging", "prompt"] {
            let pending = simulation.send(1, |store| pipeline::read_numbers(store, name))?;
            counts.push(simulation.response(pending)?.len());
        }

        ensure!(
            counts == [20, 1],
            "with a skew of {skew_ms} ms, the streams have {counts:?} records"
        );
    }
    Ok(())
}

fn partly_corrected_clocks(simulation: &mut Simulation) -> Result<()> {
    const DAY_US: i64 = 86_400_000_000;
    // The series stores flush and apply their retention every five seconds.
    const ROUNDS: Duration = Duration::from_secs(11);

    simulation.run_for(ROUNDS)?;

    for host in &mut simulation.hosts {
        host.crash(CrashKind::Kill);
        host.clock.set_skew_us(900 * DAY_US);
        host.start()?;
    }
    simulation.run_for(ROUNDS)?;

    for host in &simulation.hosts {
        host.clock.set_skew_us(500 * DAY_US);
    }
    simulation.run_for(ROUNDS)
}

/// Creates a compacted stream with this minimum compaction lag, and writes 20 tombstones with one key.
async fn write_tombstones(store: StoreHandle, name: &str, lag_ms: u64) -> Result<(), StoreError> {
    let settings = StreamSettings {
        cleanup: CleanupPolicy::Compact,
        compaction_lag_ms_min: Some(lag_ms),
        compaction_lag_ms_max: Some(lag_ms + 1000),
        ..StreamSettings::default()
    };
    let stream = NewStream {
        name: name.to_owned(),
        topics: vec![name.to_owned()],
        settings,
        ..NewStream::default()
    };
    store.streams().create(stream, ChangeMode::Apply).await?;

    let mut attributes = RecordAttributesBuf::default();
    attributes.set_nulls(false, true);
    let mut writer = store.writer();
    for _ in 0..20 {
        writer.add(&Record {
            attributes: attributes.get(),
            ..Record::new(name, b"key", b"")
        })?;
    }

    for append in writer.submit().await {
        append
            .wait()
            .await
            .map_err(|error| StoreError::Unavailable(error.to_string()))?;
    }
    Ok(())
}

fn ensure_unchanged(before: &ClusterView, after: &ClusterView) -> Result<()> {
    let describe = |group: &RaftGroupView| {
        format!(
            "{}: leader {:?}, term {}, voters {:?}",
            group.group, group.leader, group.term, group.voters
        )
    };
    let before: Vec<_> = before.groups.iter().map(describe).collect();
    let after: Vec<_> = after.groups.iter().map(describe).collect();
    ensure!(
        before == after,
        "the groups have changed from {before:?} to {after:?}"
    );
    Ok(())
}

type PendingResponse<T> = oneshot::Receiver<Result<T, StoreError>>;

/// The steps of which scripts consist.
impl Simulation {
    fn host(&mut self, id: u64) -> Result<&mut SimHost> {
        self.hosts
            .iter_mut()
            .find(|host| host.id == id)
            .with_context(|| format!("there is no host {id}"))
    }

    fn view(&mut self, id: u64) -> Result<ClusterView> {
        self.host(id)?
            .cluster()
            .with_context(|| format!("broker {id} does not serve clients"))
    }

    fn run_for(&mut self, duration: Duration) -> Result<()> {
        let until_us = self.now_us() + duration.as_micros() as u64;
        while self.now_us() < until_us {
            self.tick()?;
        }
        Ok(())
    }

    fn wait_until(
        &mut self,
        description: &str,
        condition: impl Fn(&mut Self) -> bool,
    ) -> Result<()> {
        let deadline_us = self.now_us() + WAIT_US_MAX;
        while !condition(self) {
            ensure!(
                self.now_us() < deadline_us,
                "timed out waiting until {description}"
            );
            self.run_for(POLL_INTERVAL)?;
        }
        Ok(())
    }

    fn wait_for_view(
        &mut self,
        id: u64,
        description: &str,
        condition: impl Fn(&ClusterView) -> bool,
    ) -> Result<()> {
        self.wait_until(description, |simulation| {
            simulation.view(id).is_ok_and(|view| condition(&view))
        })
    }

    fn wait_for_groups(
        &mut self,
        id: u64,
        description: &str,
        condition: impl Fn(&RaftGroupView) -> bool,
    ) -> Result<()> {
        self.wait_for_view(id, description, |view| view.groups.iter().all(&condition))
    }

    fn wait_for_acks(&mut self) -> Result<()> {
        let target = self.recorder.counts().acked + 200;
        self.wait_until("more records are acknowledged", |simulation| {
            simulation.recorder.counts().acked >= target
        })
    }

    /// Cuts the power of a host, and waits until the broker `observer` sees the cluster work without it.
    fn fail_over(&mut self, id: u64, observer: u64) -> Result<()> {
        self.host(id)?.crash(CrashKind::PowerLoss);
        self.wait_for_groups(observer, "all groups have a live leader", |group| {
            group.leader.is_some_and(|leader| leader != id)
        })?;
        self.wait_for_acks()
    }

    /// Stops a host for the rest of the run.
    fn lose_host(&mut self, id: u64) -> Result<()> {
        let host = self.host(id)?;
        host.crash(CrashKind::PowerLoss);
        host.is_decommissioned = true;
        Ok(())
    }

    fn send<T, F>(
        &mut self,
        id: u64,
        request: impl FnOnce(StoreHandle) -> F,
    ) -> Result<PendingResponse<T>>
    where
        T: Send + 'static,
        F: Future<Output = Result<T, StoreError>> + Send + 'static,
    {
        self.host(id)?
            .request(request)
            .with_context(|| format!("broker {id} does not serve clients"))
    }

    fn response<T>(&mut self, mut pending: PendingResponse<T>) -> Result<T> {
        self.wait_until("a broker responds", |_| !pending.is_empty())?;
        Ok(pending.try_recv()??)
    }

    fn send_change(&mut self, id: u64, change: ClusterChange) -> Result<PendingResponse<String>> {
        self.send(
            id,
            |store| async move { store.cluster().change(change).await },
        )
    }

    fn change(&mut self, id: u64, change: ClusterChange) -> Result<String> {
        let pending = self.send_change(id, change)?;
        self.response(pending)
    }

    /// Repeats a request until it succeeds.
    fn change_eventually(&mut self, id: u64, change: &ClusterChange) -> Result<()> {
        self.wait_until(&format!("{change:?} succeeds"), |simulation| {
            simulation.change(id, change.clone()).is_ok()
        })
    }

    /// Asks the broker `id` to add the broker `new`, and waits until that one serves clients.
    fn add_broker(&mut self, id: u64, new: u64) -> Result<()> {
        let change = ClusterChange::AddBroker {
            broker: BrokerId(new),
            peer: peer(new).address,
        };
        self.change(id, change)?;

        start_new_host(new, &self.sim, &mut self.hosts)?;
        self.wait_for_view(new, "the new broker serves clients", |_| true)
    }

    fn create_stream(&mut self, partitions: u32) -> Result<()> {
        let stream = NewStream {
            name: "logs".to_owned(),
            topics: vec!["logs/#".to_owned()],
            partitions: Some(partitions),
            ..NewStream::default()
        };
        let pending = self.send(1, |store| async move {
            store.streams().create(stream, ChangeMode::Apply).await
        })?;
        self.response(pending)
    }
}
