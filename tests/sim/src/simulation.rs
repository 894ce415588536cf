//! Runs the simulation of one seed: hosts, a network, clients, and the nemesis, one tick after another.
//!
//! A tick is a millisecond. In each tick the nemesis acts, the network delivers the messages that have arrived, every
//! broker runs for one millisecond (in a new random order, so that no broker is always first), and then the clients
//! run. Nothing runs in the background: there is one thread, and no real time.
//!
//! ```text
//! form the cluster ─▶ faults under load ─▶ heal ─▶ drain ─▶ audit ─▶ the oracle's report
//! ```

mod audit;
mod scenarios;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use aklight_common::queue::QueueView;
use aklight_common::{BrokerId, Term};
use aklight_log::Fsync;
use aklight_oracle::{Event, StreamOracle};
use aklight_store::stats::WritePathCounts;
use aklight_store::{StoreError, StoreHandle};
use aklight_workloads::consumer::{ConsumerSpec, consume};
use aklight_workloads::producer::{ProducerSpec, produce};
use aklight_workloads::queues::{WorkerSpec, send, work};
use aklight_workloads::{ClientHarness, EventRecorder, RunPhase};
pub use scenarios::Scenario;
use tokio::runtime::Runtime;
use tokio::sync::{oneshot, watch};
use tokio::time::{Duration, Instant};

use crate::client::transactions::TransactionOutcome;
use crate::client::{self, ClientContext, ClientProgress, QUEUES};
use crate::features::Features;
use crate::host::{RETENTION_US, SHORT_RETENTION_US, SimContext, SimHost, peer};
use crate::injected_bugs::InjectedBug;
use crate::listeners::SimListeners;
use crate::nemesis::Nemesis;
use crate::network::{Link, SimNetwork};
use crate::object_storage::SimObjectStorage;
use crate::recorder::{CONVERGE_US_MAX, HistoryRecorder};
use crate::rng::SeededRng;
use crate::trace::Trace;

/// The length of a tick in microseconds. It is the resolution of tokio's timers.
const TICK_US: u64 = 1000;

/// The maximum time until all brokers of a new cluster accept clients, in microseconds.
const BOOTSTRAP_US_MAX: u64 = 30_000_000;

/// How long clients continue to send and read records after all faults are healed, in microseconds. If the faults have
/// left a broker in a wrong state, this load can reveal it.
const POST_HEAL_US: u64 = 3_000_000;

/// The interval at which the current leaders are reported to the oracle, in microseconds.
const LEADER_POLL_US: u64 = 50_000;

/// The interval between backups of the disks, in microseconds. Backups are made only if the run includes the
/// injected bug that restores an old backup.
const BACKUP_INTERVAL_US: u64 = 3_000_000;

/// How far the monotonic clock of a new leader jumps ahead, in microseconds, if the run includes the injected bug
/// `early-visibility-timeout`. The jump is longer than any visibility timeout of a simulated worker.
const CLOCK_JUMP_US: u64 = 10_000_000;

/// How long the workers may take to empty the queues after the load, in microseconds. The limit allows for the longest
/// delay, several visibility timeouts in a row, and a client's request that times out. It is short enough to leave time
/// for the final audit.
const DRAIN_US_MAX: u64 = 60_000_000;

/// The interval between two requests for the queues' counts or for the list of streams, in microseconds.
const POLL_US: u64 = 250_000;

/// The shortest and the longest time with faults, in microseconds.
const FAULTS_US: (u64, u64) = (8_000_000, 30_000_000);

/// The same for a run with streams or series. Retention runs every ten seconds, and drops a tombstone in its third
/// round.
const STREAM_FAULTS_US: (u64, u64) = (35_000_000, 65_000_000);

/// The same for a run with transactions. Most of these runs include a round of compaction.
const TRANSACTION_FAULTS_US: (u64, u64) = (12_000_000, 45_000_000);

/// How long a healthy cluster may keep the directories of a deleted stream, in microseconds.
const REMOVAL_US_MAX: u64 = 10_000_000;

/// How long the simulation waits for the response to its own request, in microseconds. A broker takes at most 5 s.
const REQUEST_US_MAX: u64 = 8_000_000;

/// The kind of cluster and of clients that a run simulates.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, clap::Args)]
pub struct RunMode {
    /// Let brokers acknowledge records before they sync them (their --fsync interval); processes are then killed, but
    /// hosts do not lose power
    #[arg(long)]
    pub fsync_interval: bool,
    /// Begin with one broker; others may be added during the run
    #[arg(long)]
    pub single_replica: bool,
    /// Add senders and workers of queues, and let retention delete records after a second
    #[arg(long)]
    pub queues: bool,
    /// Add Kafka and MQTT clients
    #[arg(long, conflicts_with = "queues")]
    pub kafka_mqtt: bool,
    /// Create, change, compact and delete streams, with clients of their own
    #[arg(long, conflicts_with_all = ["queues", "kafka_mqtt"])]
    pub streams: bool,
    /// Write and query samples, and let retention delete their records after a second
    #[arg(long, conflicts_with_all = ["queues", "kafka_mqtt", "streams"])]
    pub series: bool,
    /// Run Kafka transactions and a consumer group, with compaction
    #[arg(long, conflicts_with_all = ["queues", "kafka_mqtt", "streams", "series"])]
    pub transactions: bool,
    /// Begin with up to seven brokers, decommission them, rebuild the replicas of dead ones, and upload old segments
    #[arg(long)]
    pub placement: bool,
    /// Let the seed choose among all features, including changed settings and a restored backup
    #[arg(long, conflicts_with_all = ["single_replica", "queues", "kafka_mqtt", "streams", "series", "transactions", "placement", "scenario"])]
    pub all_features: bool,
    /// Follow this script instead of injecting random faults
    #[arg(long, conflicts_with = "single_replica")]
    pub scenario: Option<Scenario>,
}

impl RunMode {
    /// Returns each mode with random faults, and the combinations of `placement` with the kinds of data that it moves.
    #[must_use]
    pub fn all() -> Vec<Self> {
        let plain = Self::default();
        let mut modes = vec![
            plain,
            Self {
                fsync_interval: true,
                ..plain
            },
            Self {
                single_replica: true,
                ..plain
            },
            Self {
                kafka_mqtt: true,
                ..plain
            },
            Self {
                all_features: true,
                ..plain
            },
        ];
        for base in [
            plain,
            Self {
                placement: true,
                ..plain
            },
        ] {
            modes.extend([
                Self {
                    queues: true,
                    ..base
                },
                Self {
                    streams: true,
                    ..base
                },
                Self {
                    series: true,
                    ..base
                },
                Self {
                    transactions: true,
                    ..base
                },
            ]);
        }
        modes
    }
}

/// Everything that determines a run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RunSpec {
    /// The seed of all random numbers.
    pub seed: u64,
    /// The kind of cluster and of clients.
    pub mode: RunMode,
    /// The bug that is injected, if any.
    pub bug: Option<InjectedBug>,
}

/// How long acknowledged data may wait for a sync, if brokers do not sync before they acknowledge. The interval is long
/// enough for processes to be killed between an acknowledgement and its sync.
const FSYNC_INTERVAL: Duration = Duration::from_millis(200);

/// The result of a run.
#[derive(Debug, Clone)]
pub struct RunReport {
    /// The violations that were found.
    pub violations: Vec<String>,
    /// The digest of all events of the run. Two runs of one seed must have the same digest.
    pub digest: u64,
    /// The name and the value of each counter, such as the number of records that were sent.
    pub counters: Vec<(&'static str, u64)>,
}

struct Simulation {
    sim: SimContext,
    hosts: Vec<SimHost>,
    /// The hosts of the cluster that is restored from a backup. They have no faults.
    restored_hosts: Vec<SimHost>,
    nemesis: Nemesis,
    clients: Runtime,
    clients_started: Instant,
    recorder: HistoryRecorder,
    rng: SeededRng,
    phase: watch::Sender<RunPhase>,
    progress: Arc<ClientProgress>,
    observed_terms: BTreeSet<(u32, u64)>,
    /// The Raft groups that were seen during a reassignment, each with its target.
    reassignments: BTreeSet<(String, Vec<u64>)>,
}

/// Runs the simulation with one seed. If `verbose` is set, its events are printed to standard error.
///
/// # Errors
/// When there is no memory for a runtime.
pub fn run(RunSpec { seed, mode, bug }: RunSpec, verbose: bool) -> std::io::Result<RunReport> {
    let trace = Trace::new(verbose);
    let fsync = if mode.fsync_interval {
        Fsync::Interval(FSYNC_INTERVAL)
    } else {
        Fsync::Always
    };
    let net = SimNetwork::new(seed, trace.clone(), bug);
    let features = Features::select(seed, mode, bug);
    trace.log(format_args!("{features:?}"));

    let retention_us = if features.has_short_retention() {
        SHORT_RETENTION_US
    } else {
        RETENTION_US
    };

    // Small segments let retention delete records after about a second, and give a base several files.
    let segment_bytes = if features.queues || features.has_own_streams() {
        8 << 10
    } else {
        32 << 10
    };
    let listeners = SimListeners::default();
    let objects = features
        .tiering
        .then(|| SimObjectStorage::new(seed, trace.clone(), bug));
    let sim = SimContext {
        seed,
        features,
        objects,
        trace: trace.clone(),
        net,
        listeners,
        bug,
        fsync,
        retention_us,
        segment_bytes,
        election_timeout: mode
            .scenario
            .map(Scenario::election_timeout)
            .unwrap_or_default(),
        broker_without_kafka: (features.transactions && !mode.single_replica && seed % 3 == 0)
            .then_some(1),
    };

    let mut rng = SeededRng::for_component(seed, "world");
    let cluster_size = if features.moves {
        rng.between(3, 7)
    } else if rng.one_in(3) {
        5
    } else {
        3
    };
    let brokers = match mode.scenario {
        Some(scenario) => scenario.brokers(seed),
        None if mode.single_replica => 1,
        None => cluster_size,
    };
    let clients = crate::paused_runtime()?;
    let clients_started = clients.block_on(async { Instant::now() });
    let peers: Vec<_> = (1..=brokers).map(peer).collect();
    let hosts = (1..=brokers)
        .map(|id| SimHost::new(sim.clone(), id, peers.clone()))
        .collect();
    let mut nemesis = Nemesis::new(seed, brokers, bug, features.has_own_streams());
    nemesis.apply(features);

    let mut simulation = Simulation {
        recorder: HistoryRecorder::new(trace, retention_us),
        nemesis,
        sim,
        hosts,
        clients,
        clients_started,
        rng,
        phase: watch::Sender::new(RunPhase::Load),
        progress: Arc::default(),
        restored_hosts: Vec::new(),
        observed_terms: BTreeSet::new(),
        reassignments: BTreeSet::new(),
    };
    simulation.simulate(brokers, mode.scenario)
}

impl Simulation {
    fn simulate(&mut self, brokers: u64, scenario: Option<Scenario>) -> std::io::Result<RunReport> {
        for from in 1..=brokers {
            for to in 1..=brokers {
                self.sim.net.set_link(from, to, Link::default());
            }
        }

        for host in &mut self.hosts {
            host.start()?;
        }
        while self.sim.listeners.brokers().len() < self.hosts.len() {
            if self.now_us() > BOOTSTRAP_US_MAX {
                return Ok(self.report(vec!["the cluster did not form in time".to_owned()]));
            }
            self.tick()?;
        }

        if !self.set_up()? {
            return Ok(self.report(vec![
                "the queues and streams were not created in time".to_owned(),
            ]));
        }

        self.start_clients();
        if let Some(scenario) = scenario {
            if let Err(error) = scenario.run(self) {
                return Ok(self.report(vec![format!("scenario {scenario}: {error:#}")]));
            }
        } else {
            self.inject_random_faults()?;
        }

        self.sim.trace.log(format_args!("HEAL"));
        self.nemesis.heal(&mut self.hosts, &self.sim)?;
        self.recorder.observe(&Event::Healed {
            at_us: self.now_us(),
        });

        let healed_us = self.now_us();
        let mut pending_cleanup = None;
        let mut settled_us = healed_us;
        while self.now_us() < (settled_us + POST_HEAL_US).min(healed_us + CONVERGE_US_MAX) {
            self.nemesis.admin.step(&self.sim, &mut self.hosts)?;
            pending_cleanup = self.nemesis.admin.clean_up(&mut self.hosts)?;
            // The audits need the final members, but a change that has timed out may still be committed.
            if pending_cleanup.is_some() {
                settled_us = self.now_us();
            }
            self.tick()?;
        }

        self.phase.send_replace(RunPhase::Drain);
        let mut extra = Vec::new();
        if self.sim.features.queues {
            extra.extend(self.drain_queues()?);
            self.phase.send_replace(RunPhase::Audit);
        }

        if let Some(pending) = self.audit(healed_us)? {
            extra.push(format!(
                "the cluster did not converge; the simulation still waits for: {}",
                pending_cleanup.unwrap_or(pending)
            ));
        } else if self.sim.features.streams {
            extra.extend(self.wait_for_deleted_dirs()?);
        }
        extra.append(&mut self.progress.violations.lock());
        Ok(self.report(extra))
    }

    /// Creates the queues and streams of the workloads. Returns false if that takes too long.
    fn set_up(&mut self) -> std::io::Result<bool> {
        let features = self.sim.features;
        // With more replicas, the others usually make up for the one that is deleted too early.
        let replicas = (self.sim.bug == Some(InjectedBug::DeletedBeforeSuccessor)).then_some(1);
        let create = |store: StoreHandle| async move {
            if features.queues {
                client::create(&store).await?;
            }
            if features.streams {
                client::streams::set_up(store.clone(), replicas).await?;
            }
            if features.transactions {
                client::transactions::set_up(store.clone()).await?;
            }
            if features.pipeline {
                client::pipeline::set_up(store, features).await?;
            }
            Ok(())
        };

        while self.request(create)?.is_none() {
            if self.now_us() > BOOTSTRAP_US_MAX {
                return Ok(false);
            }
        }
        Ok(true)
    }

    fn inject_random_faults(&mut self) -> std::io::Result<()> {
        let features = self.sim.features;
        let (shortest_us, longest_us) =
            if features.streams || features.series || features.changed_retention {
                STREAM_FAULTS_US
            } else if features.transactions {
                TRANSACTION_FAULTS_US
            } else {
                FAULTS_US
            };
        let until_us = self.now_us() + self.rng.between(shortest_us, longest_us);
        while self.now_us() < until_us {
            self.nemesis.step(&mut self.hosts, &self.sim)?;
            self.tick()?;
        }
        Ok(())
    }

    fn now_us(&self) -> u64 {
        self.sim.trace.now_us()
    }

    fn tick(&mut self) -> std::io::Result<()> {
        let now_us = self.now_us() + TICK_US;
        self.sim.trace.set_now_us(now_us);
        self.sim.net.step();
        let mut order: Vec<_> = (0..self.hosts.len()).collect();
        self.rng.shuffle(&mut order);
        for i in order {
            if let Some(host) = self.hosts.get_mut(i) {
                host.step()?;
            }
        }

        for host in &mut self.restored_hosts {
            host.step()?;
        }

        let until = self.clients_started + Duration::from_micros(now_us);
        self.clients
            .block_on(async { tokio::time::sleep_until(until).await });
        if now_us.is_multiple_of(LEADER_POLL_US) {
            self.report_leaders();
            self.observe_reassignments()?;
        }

        if self.sim.bug == Some(InjectedBug::RestoredBackup)
            && now_us.is_multiple_of(BACKUP_INTERVAL_US)
        {
            for host in &mut self.hosts {
                host.back_up();
            }
        }
        Ok(())
    }

    /// Runs the simulation until the next request is due.
    fn wait_for_poll(&mut self) -> std::io::Result<()> {
        for _ in 0..POLL_US / TICK_US {
            self.tick()?;
        }
        Ok(())
    }

    fn observe_reassignments(&mut self) -> std::io::Result<()> {
        if !self.sim.features.moves {
            return Ok(());
        }
        let mut running = self.hosts.iter().filter(|host| !host.is_paused);
        let Some(view) = running.find_map(SimHost::cluster) else {
            return Ok(());
        };

        for group in view.reassigning() {
            let is_new = self
                .reassignments
                .insert((group.group.clone(), group.target_replicas.clone()));
            if is_new
                && self.sim.bug == Some(InjectedBug::DeletedBeforeSuccessor)
                && let Some(number) = group.group.strip_prefix("partition ")
                && let Ok(partition) = number.parse()
            {
                for host in &mut self.hosts {
                    let is_source = group.voters.contains(&host.id)
                        && !group.target_replicas.contains(&host.id);
                    if host.is_up() && is_source {
                        host.delete_replica(partition)?;
                    }
                }
            }
        }
        Ok(())
    }

    /// Reports the current leaders to the oracle.
    fn report_leaders(&mut self) {
        for host in self.hosts.iter().filter(|host| !host.is_paused) {
            let leads = host.with_node(|node| {
                let status = node.store().status();
                status
                    .groups
                    .into_iter()
                    .filter(|group| group.is_leader)
                    .collect::<Vec<_>>()
            });
            for group in leads.into_iter().flatten() {
                if self.observed_terms.insert((group.group, group.term)) {
                    self.sim.trace.log(format_args!(
                        "broker {} leads group {} in term {}",
                        host.id, group.group, group.term
                    ));
                    if self.sim.bug == Some(InjectedBug::EarlyVisibilityTimeout) && group.group > 0
                    {
                        host.clock.jump(CLOCK_JUMP_US);
                    }
                }

                let term = Term(group.term);
                let broker = BrokerId(host.id);
                self.recorder.observe(&Event::LeaderObserved {
                    group: group.group,
                    term,
                    broker,
                });
            }
        }
    }

    fn client_context(&self, name: &str) -> ClientContext {
        ClientContext {
            rng: SeededRng::for_component(self.sim.seed, name),
            listeners: self.sim.listeners.clone(),
            recorder: self.recorder.clone(),
            phase: self.phase.subscribe(),
            progress: self.progress.clone(),
            has_queues: self.sim.features.queues,
            slowdown: self.sim.features.workloads(),
        }
    }

    fn start_clients(&self) {
        let features = self.sim.features;
        let context = |name: &str| self.client_context(name);
        if features.queues {
            self.start_queue_clients();
        }
        if features.streams {
            client::streams::start(&self.clients, context);
        }
        if features.series {
            client::series::start(&self.clients, context);
        }
        if features.transactions {
            client::transactions::start(&self.clients, context);
        }
        if features.pipeline {
            client::pipeline::start(&self.clients, features, context);
        }
        if features.backup {
            self.clients
                .spawn(client::backup::back_up(context("backup")));
        }
        if features.plain_clients {
            self.start_plain_clients();
        }
    }

    fn start_plain_clients(&self) {
        let ctx = |name: String| self.client_context(&name);
        // In a run with queue, Kafka or MQTT clients, the ordinary clients only serve to mix other records into the
        // log. One of each kind is enough, and more would slow the run down.
        let (producers, consumers, readers) =
            if self.sim.features.queues || self.sim.features.kafka_mqtt {
                (1, 1, 1)
            } else {
                (4, 4, 2)
            };
        if self.sim.features.kafka_mqtt {
            self.progress.producing.fetch_add(3, Ordering::Relaxed);
            for partition in 0..2 {
                self.clients.spawn(client::kafka::run(
                    partition,
                    ctx(format!("kafka {partition}")),
                ));
            }
            self.clients
                .spawn(client::mqtt::run(ctx("mqtt".to_owned())));
        }

        for number in 0..producers {
            let producer = ProducerSpec {
                number,
                is_idempotent: number % 2 == 0,
                in_flight_max: 24,
                records_per_second: None,
            };
            ctx(format!("producer {number}"))
                .spawn_producing(&self.clients, |ctx| produce(producer, ctx));
        }

        let subscriptions = [None, Some(vec![1]), Some(vec![0, 2]), None];
        for (number, topics) in (0..consumers).zip(subscriptions) {
            let ctx = ctx(format!("consumer {number}"));
            let patterns = match &topics {
                None => vec!["#".to_owned()],
                Some(topics) => topics.iter().map(|topic| ctx.topic_name(*topic)).collect(),
            };
            let consumer = ConsumerSpec {
                number,
                topics,
                patterns,
                persistent: number < 3,
                ack_one_in: 12,
                session_steps_max: 1500,
                idle_timeout: None,
            };
            self.clients.spawn(consume(consumer, ctx));
        }

        for number in 0..readers {
            self.clients
                .spawn(client::read(ctx(format!("reader {number}"))));
        }
    }

    fn report(&self, extra: Vec<String>) -> RunReport {
        // The counts must be taken before the recorder is finished.
        let counters = self.counters();

        let (violations, omitted) = self.recorder.finish();
        let mut texts: Vec<_> = violations.iter().map(ToString::to_string).collect();
        if omitted > 0 {
            texts.push(format!("and {omitted} more"));
        }

        texts.extend(extra);
        for host in &self.hosts {
            if !texts.is_empty()
                && let Some(reason) = &host.start_error
            {
                texts.push(format!("broker {} once failed to start: {reason}", host.id));
            }
        }

        if !texts.is_empty() {
            texts.extend(self.recorder.request_log());
        }
        RunReport {
            violations: texts,
            digest: self.sim.trace.digest(),
            counters,
        }
    }

    fn counters(&self) -> Vec<(&'static str, u64)> {
        let counts = self.recorder.counts();
        let messages = self.recorder.queue_counts();
        let in_streams = self.recorder.with_streams(StreamOracle::counts);
        let faults = self.nemesis.faults;
        let write_paths: WritePathCounts = self
            .hosts
            .iter()
            .flat_map(|host| &host.write_paths)
            .copied()
            .sum();
        let samples = self.progress.samples.lock();
        let transactions = self.progress.transactions.lock();

        vec![
            ("simulated_us", self.now_us()),
            ("sent", counts.sent),
            ("acked", counts.acked),
            ("refused", counts.refused),
            ("unknown", counts.unknown),
            ("delivered", counts.delivered),
            ("read", counts.read),
            ("crashes", faults.crashes),
            ("network_partitions", faults.partitions),
            ("pauses", faults.pauses),
            ("disk_faults", faults.disks),
            ("corruptions", faults.corruptions),
            ("clock_skews", faults.clocks),
            ("admin_changes", self.nemesis.admin.succeeded),
            ("faults", faults.total),
            ("elections", self.observed_terms.len() as u64),
            ("reassignments", self.reassignments.len() as u64),
            (
                "uploads",
                self.sim
                    .objects
                    .as_ref()
                    .map_or(0, SimObjectStorage::uploads),
            ),
            ("snapshots", self.sim.net.stats().snapshots),
            ("messages", messages.sent),
            ("received", messages.received),
            ("finished", messages.finished),
            ("dead_lettered", messages.dead),
            ("stream_acked", in_streams.acked),
            ("stream_delivered", in_streams.delivered),
            ("stream_read", in_streams.read),
            (
                "stream_changes",
                self.progress.stream_changes.load(Ordering::Relaxed),
            ),
            ("samples_acked", samples.acknowledged.len() as u64),
            ("queries", samples.queries),
            ("commits", transactions.count(TransactionOutcome::Committed)),
            (
                "aborts",
                transactions.count(TransactionOutcome::Aborted)
                    + transactions.count(TransactionOutcome::Open),
            ),
            (
                "unknown_commits",
                transactions.count(TransactionOutcome::Unknown),
            ),
            ("pipeline_acked", self.progress.pipeline.lock().acked()),
            ("restored_brokers", self.restored_hosts.len() as u64),
            ("mailbox_inline", write_paths.mailbox_inline),
            ("log_inline", write_paths.log_inline),
            ("log_queued", write_paths.log_queued),
        ]
    }
}

/// The additional steps of a run with queues or streams. The line protocol has no commands for settings and counts, so
/// these steps call a broker's store directly.
impl Simulation {
    /// Waits until no host has the directory of a deleted partition. On a timeout, returns a text that names one.
    fn wait_for_deleted_dirs(&mut self) -> std::io::Result<Option<String>> {
        let until_us = self.now_us() + REMOVAL_US_MAX;
        let mut text = "the streams cannot be listed".to_owned();
        while self.now_us() < until_us {
            if let Some(views) =
                self.request(|store| async move { store.streams().list().await })?
            {
                let existing: Vec<_> = views
                    .iter()
                    .flat_map(|view| &view.partitions)
                    .map(|partition| partition.id)
                    .collect();
                let left = self.hosts.iter().find_map(|host| {
                    let id = host
                        .partition_dirs()
                        .into_iter()
                        .find(|id| !existing.contains(id))?;
                    Some(format!(
                        "broker {} keeps the files of deleted partition {id}",
                        host.id
                    ))
                });
                let Some(left) = left else { return Ok(None) };
                text = left;
            }
            self.wait_for_poll()?;
        }
        Ok(Some(text))
    }

    fn start_queue_clients(&self) {
        for queue in QUEUES {
            let ctx = |name: &str| self.client_context(&format!("{name} of {}", queue.name));
            ctx("sender").spawn_producing(&self.clients, |ctx| send(queue, ctx));

            for (number, is_dead_letter) in [false, false, false, true].into_iter().enumerate() {
                let worker = WorkerSpec {
                    queue,
                    is_dead_letter,
                };
                ctx(&format!("worker {number}"))
                    .spawn_producing(&self.clients, |ctx| work(worker, ctx));
            }
        }
    }

    /// Waits until both clients and brokers count all messages as finished. On a timeout, returns a text with the
    /// counts.
    fn drain_queues(&mut self) -> std::io::Result<Option<String>> {
        let until_us = self.now_us() + DRAIN_US_MAX;
        let mut before = None;
        let mut views = None;
        while self.now_us() < until_us {
            views = self.request(|store| async move { store.queues().await })?;
            // Two consecutive responses must agree. A single response can miss a message that moves between partitions,
            // because the partitions are queried at different times.
            if views == before && views.as_ref().is_some_and(|views| self.are_empty(views)) {
                return Ok(None);
            }
            before.clone_from(&views);
            self.wait_for_poll()?;
        }

        let counts: Vec<_> = views
            .iter()
            .flatten()
            .map(|view| (view.name.as_str(), view.counts))
            .collect();
        let observed = self.recorder.queue_counts();
        Ok(Some(format!(
            "the queues did not become empty: clients count {observed:?}, brokers {counts:?}"
        )))
    }

    /// Whether every message has left its queue, and brokers and clients agree about the number of messages.
    fn are_empty(&self, views: &[QueueView]) -> bool {
        let observed = self.recorder.queue_counts();
        let sent: u64 = views.iter().map(|view| view.counts.sent).sum();
        views
            .iter()
            .all(|view| view.counts.done == view.counts.sent)
            && (observed.finished, sent) == (observed.sent, observed.sent + observed.dead)
    }

    /// Makes a request at a random broker, and runs the simulation until it completes. Returns `None` if it fails.
    fn request<T, F>(
        &mut self,
        make_request: impl FnOnce(StoreHandle) -> F,
    ) -> std::io::Result<Option<T>>
    where
        T: Send + 'static,
        F: Future<Output = Result<T, StoreError>> + Send + 'static,
    {
        let host = self.rng.pick(&self.hosts);
        let Some(mut receiver) = host.and_then(|host| host.request(make_request)) else {
            self.tick()?;
            return Ok(None);
        };

        for _ in 0..REQUEST_US_MAX / TICK_US {
            self.tick()?;
            match receiver.try_recv() {
                Err(oneshot::error::TryRecvError::Empty) => {}
                response => return Ok(response.ok().and_then(Result::ok)),
            }
        }
        Ok(None)
    }
}
