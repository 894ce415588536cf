//! Runs the actors of three brokers on one simulated replicated log. Leaders change, and streams break or deliver
//! nothing for a while. The responses that clients get are compared with the log.
//!
//! The log behaves as Raft does, as far as a partition can tell. The entries of a leader are committed in order. An
//! election loses some of the entries that are not committed. An old leader that does not know of the new one yet
//! appends entries that are never committed. A leader whose lease has expired refuses entries for a while. Time is
//! tokio's paused time. Everything else is derived from the seed.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use aklight_common::clock::ManualClock;
use aklight_common::record::{ProducerSequence, Record, RecordBatchBuilder};
use aklight_common::{RaftIndex, Term};
use aklight_log::{BatchKind, DiskSpaceError};
use aklight_raft::{
    AppliedEntry, CommittedEntry, Envelope, GroupId, Peer, PeerError, PeerTransport, Proposal,
    ProposeError, ReplicatedStateMachine, Role, RpcKind,
};
use futures_util::future::BoxFuture;
use futures_util::{StreamExt, stream};
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::sync::{Notify, Semaphore, mpsc, oneshot};
use tokio::time::{Instant, sleep};

use super::leader::{ProposalFuture, Proposer};
use super::leader_tracker::{ActorReplica, LeaderHint, LeaderTracker};
use super::*;
use crate::streams::StreamTable;
use crate::timestamp::TimestampGenerator;

const BROKERS: u64 = 3;
const BATCHES: u64 = 60;

/// The number of seeds that one run of the test tries.
const SEEDS: u64 = 100;

type SharedRng = Arc<Mutex<StdRng>>;

fn pause(rng: &SharedRng, ms_max: u64) -> tokio::time::Sleep {
    sleep(Duration::from_micros(
        rng.lock().random_range(0..ms_max * 1000),
    ))
}

/// Waits between two batches. Most of these pauses are very short.
async fn pause_between_batches(rng: &SharedRng) {
    let ms_max = if rng.lock().random_bool(0.8) {
        15
    } else {
        1_000
    };
    pause(rng, ms_max).await;
}

/// The simulated replicated log of the partition.
struct FakeRaft {
    rng: SharedRng,
    state: Mutex<FakeRaftState>,
    state_machines: Vec<Arc<PartitionStateMachine>>,
    roles: Vec<watch::Sender<Role>>,
}

#[derive(Default)]
struct FakeRaftState {
    term: u64,
    leader: u64,
    entries: Vec<Proposal>,
    responders: Vec<Option<oneshot::Sender<Result<AppliedEntry, ProposeError>>>>,
    committed: usize,
    end: u64,
    no_lease_until: Option<Instant>,
}

struct FakeProposer {
    raft: Arc<FakeRaft>,
    me: u64,
    /// Whether callers store records in their own threads, as on a broker that has the only replica of the log.
    inline: bool,
}

impl Proposer for FakeProposer {
    fn check_free_space(&self, _: usize) -> Result<(), DiskSpaceError> {
        Ok(())
    }

    fn failure(&self) -> Option<String> {
        None
    }

    fn commits_inline(&self) -> bool {
        self.inline
    }

    fn propose(
        &self,
        proposal: Proposal,
        term: Term,
    ) -> BoxFuture<'_, Result<ProposalFuture, ProposeError>> {
        Box::pin(async move {
            let raft = &self.raft;
            let mut state = raft.state.lock();
            let (sender, receiver) = oneshot::channel();
            if state
                .no_lease_until
                .is_some_and(|until| Instant::now() < until)
            {
                let _ = sender.send(Err(ProposeError::NoLeader));
            } else if (state.leader, state.term) == (self.me, term.0) {
                state.entries.push(proposal);
                state.responders.push(Some(sender));
            } else {
                // This broker no longer leads, but may not know it yet. Any entry that it still appends never reaches
                // another broker.
                let rng = raft.rng.clone();
                let is_aware = *raft.roles[self.me as usize].borrow() != Role::Leader(term);
                tokio::spawn(async move {
                    if is_aware {
                        return sender.send(Err(ProposeError::NoLeader));
                    }
                    pause(&rng, 900).await;
                    sender.send(Err(ProposeError::Unknown("discarded".to_owned())))
                });
            }

            let future: ProposalFuture = Box::pin(async move {
                receiver
                    .await
                    .unwrap_or_else(|_| Err(ProposeError::Stopped("ended".to_owned())))
            });
            Ok(future)
        })
    }
}

impl FakeRaft {
    /// Commits up to `max_entries` further entries, on all brokers.
    fn commit(&self, max_entries: usize) {
        let mut state = self.state.lock();
        for _ in 0..max_entries {
            let index = state.committed;
            let Some(proposal) = state.entries.get(index).cloned() else {
                return;
            };

            let base_offset = Offset(state.end);
            let entry = CommittedEntry {
                index: RaftIndex(index as u64),
                kind: BatchKind::Records,
                base_offset,
                body: &proposal.body,
            };
            for state_machine in &self.state_machines {
                state_machine.apply(&entry).expect("a valid entry");
            }

            state.end += u64::from(proposal.body.records);
            state.committed += 1;
            if let Some(sender) = state.responders[index].take() {
                let _ = sender.send(Ok(AppliedEntry { base_offset }));
            }
        }
    }

    /// Ends the Raft term. No broker leads until the next election.
    fn clear_leader(&self) {
        let mut state = self.state.lock();
        state.term += 1;
        state.leader = BROKERS;
        for roles in &self.roles {
            roles.send_replace(Role::NoLeader);
        }
    }

    /// Elects a leader, which may be the previous leader again. The brokers learn the result one after another.
    async fn elect(self: &Arc<Self>) {
        let (leader, lost) = {
            let mut state = self.state.lock();
            let mut rng = self.rng.lock();
            let retained = rng.random_range(state.committed..=state.entries.len());
            state.entries.truncate(retained);
            state.term += 1;
            state.leader = rng.random_range(0..BROKERS);
            state.no_lease_until = None;
            (state.leader, state.responders.split_off(retained))
        };
        let others = (0..)
            .zip(&self.roles)
            .filter(|(broker, _)| *broker != leader);
        for (_, roles) in others {
            let this = self.clone();
            let roles = roles.clone();
            let term = self.state.lock().term;
            tokio::spawn(async move {
                pause(&this.rng, 300).await;
                this.set_role(&roles, term, Role::NoLeader);
                pause(&this.rng, 1_000).await;
                this.set_role(&roles, term, Role::Follower(BrokerId(leader)));
            });
        }

        for sender in lost.into_iter().flatten() {
            pause(&self.rng, 100).await;
            let _ = sender.send(Err(ProposeError::Unknown("discarded".to_owned())));
        }
        let roles = &self.roles[leader as usize];
        let term = self.state.lock().term;
        self.set_role(roles, term, Role::NoLeader);
        pause(&self.rng, 300).await;
        self.commit(usize::MAX);
        self.set_role(roles, term, Role::Leader(Term(term)));
    }

    /// Sets a broker's role in `term`. Does nothing if a newer term has begun.
    fn set_role(&self, roles: &watch::Sender<Role>, term: u64, role: Role) {
        if self.state.lock().term == term {
            roles.send_replace(role);
        }
    }
}

/// A network whose streams are delayed, break, or deliver nothing for a while.
struct FakeNetwork {
    rng: SharedRng,
    forward_receivers: Arc<Mutex<Vec<ForwardReceiver>>>,
    /// A faulty message breaks its stream, is delayed, or both.
    faults_per_mille: Arc<AtomicU32>,
}

impl FakeNetwork {
    fn should_fault(&self) -> bool {
        self.rng.lock().random_range(0..1000) < self.faults_per_mille.load(Ordering::Relaxed)
    }

    /// Delivers messages after a delay, even if their sender has timed out in the meantime.
    async fn deliver_requests(
        self: Arc<Self>,
        mut messages: BoxStream<'static, Envelope>,
        sender: mpsc::UnboundedSender<Bytes>,
        disconnect: Arc<Notify>,
    ) {
        while let Some(message) = messages.next().await {
            let is_late = self.should_fault();
            if is_late && self.rng.lock().random_bool(0.5) {
                disconnect.notify_one();
            }
            pause(&self.rng, if is_late { 4_000 } else { 5 }).await;
            if sender.send(message.body).is_err() {
                return;
            }
        }
    }

    /// Carries a broker's responses over the simulated network to `sender`, until the stream breaks. Later responses
    /// are still read and then discarded, to simulate a break that the responding broker does not notice.
    async fn deliver_responses(
        self: Arc<Self>,
        mut responses: ResponseStream,
        sender: mpsc::UnboundedSender<Result<Bytes, PeerError>>,
        disconnect: Arc<Notify>,
    ) {
        loop {
            let response = tokio::select! {
                biased;
                () = disconnect.notified() => break,
                response = responses.next() => response,
            };
            pause(&self.rng, 5).await;
            let Some(response) = response else { return };
            if self.should_fault() || sender.send(response).is_err() {
                break;
            }
        }
        let _ = sender.send(Err(PeerError::Unreachable("it broke".to_owned())));
        while responses.next().await.is_some() {}
    }
}

fn received<T: Send + 'static>(received: mpsc::UnboundedReceiver<T>) -> BoxStream<'static, T> {
    stream::unfold(received, |mut received| async {
        Some((received.recv().await?, received))
    })
    .boxed()
}

struct FakeTransport(Arc<FakeNetwork>);

impl PeerTransport for FakeTransport {
    fn call(
        &self,
        _: &Peer,
        _: Envelope,
        _: Duration,
    ) -> BoxFuture<'static, Result<Bytes, PeerError>> {
        Box::pin(async { Err(PeerError::refused("no calls here")) })
    }

    fn stream(
        &self,
        to: &Peer,
        _: RpcKind,
        mut messages: BoxStream<'static, Envelope>,
        _: Duration,
    ) -> BoxFuture<'static, Result<ResponseStream, PeerError>> {
        let network = self.0.clone();
        let forward_receiver = network.forward_receivers.lock()[to.id.0 as usize].clone();
        Box::pin(async move {
            pause(&network.rng, 20).await;
            let Some(first) = messages.next().await else {
                return Err(PeerError::Unreachable("the stream is empty".to_owned()));
            };
            let from = BrokerId(first.from);
            let (sender, bodies) = mpsc::unbounded_channel();
            let messages = stream::iter([first]).chain(messages).boxed();
            let disconnect = Arc::new(Notify::new());
            tokio::spawn(
                network
                    .clone()
                    .deliver_requests(messages, sender, disconnect.clone()),
            );

            let responses = forward_receiver.serve(
                from,
                received(bodies),
                Box::new(|_| Box::pin(async { Ok(()) })),
            );
            let (sender, receiver) = mpsc::unbounded_channel();
            tokio::spawn(network.deliver_responses(responses, sender, disconnect));
            Ok(received(receiver))
        })
    }
}

/// The response that a client got for a batch.
struct ProduceResult {
    client: String,
    numbers: Vec<u64>,
    sequenced: bool,
    result: Result<AppendResult, ProduceError>,
    waited: Duration,
}

struct Broker {
    mailbox: Mailbox,
    memory: Arc<Semaphore>,
    timestamps: Arc<TimestampGenerator>,
}

const MEMORY: usize = 1 << 20;

impl Broker {
    /// Sends one batch. The returned future waits for the response.
    async fn produce(
        &self,
        client: &str,
        numbers: Vec<u64>,
        sequenced: bool,
    ) -> impl Future<Output = ProduceResult> + Send + use<> {
        let mut builder = RecordBatchBuilder::new();
        // A small batch may be stored by the caller's own thread, but a large one is sent to the mailbox of the
        // partition's actor. To test both paths, every batch that has four records gets long keys, which make it large.
        let key = if numbers.len() == 4 {
            &[b'k'; 5_000][..]
        } else {
            b"k"
        };
        let first_us = self.timestamps.next_us(self.timestamps.now_us());
        for (time_us, number) in (first_us..).zip(&numbers) {
            let sequence = ProducerSequence {
                producer: client,
                sequence: *number,
            };
            let payload = format!("{client} {number}");
            builder.push(&Record {
                time_us,
                sequence: sequenced.then_some(sequence),
                ..Record::new("t", key, payload.as_bytes())
            });
        }

        let records = if sequenced { numbers.len() as u32 } else { 0 };
        let permit = self
            .memory
            .clone()
            .acquire_many_owned(10)
            .await
            .expect("it is open");
        let (batch, receiver) = PendingBatch::new(builder.finish(), records, permit);
        let started = Instant::now();
        assert!(
            self.mailbox.send_or_append_inline(batch).await.is_ok(),
            "the actor runs"
        );

        let client = client.to_owned();
        async move {
            let result = receiver.await.expect("every caller gets a result");
            ProduceResult {
                client,
                numbers,
                sequenced,
                result,
                waited: started.elapsed(),
            }
        }
    }
}

struct Simulation {
    rng: SharedRng,
    raft: Arc<FakeRaft>,
    brokers: Vec<Arc<Broker>>,
    actors: Vec<tokio::task::JoinHandle<()>>,
    stop: CancellationToken,
    faults_per_mille: Arc<AtomicU32>,
}

impl Simulation {
    fn new(seed: u64) -> Self {
        let rng: SharedRng = Arc::new(Mutex::new(StdRng::seed_from_u64(seed)));
        let group = GroupId::Partition(PartitionId(0));
        let commits = Arc::new(watch::channel(0).0);

        // The clocks of the brokers deliberately differ by minutes. The timestamps in the log must still increase when
        // the leader changes.
        let clocks = (0..BROKERS).map(|n| ManualClock::at(1_000_000_000 - n * 100_000_000));
        let generators: Vec<_> = clocks
            .map(|clock| Arc::new(TimestampGenerator::new(clock)))
            .collect();
        let state_machines = generators.iter().map(|timestamps| {
            PartitionStateMachine::in_memory(timestamps.clone(), commits.clone())
        });
        let state_machines: Vec<_> = state_machines.map(Arc::new).collect();
        let roles: Vec<_> = (0..BROKERS)
            .map(|_| watch::channel(Role::NoLeader).0)
            .collect();
        let raft = Arc::new(FakeRaft {
            rng: rng.clone(),
            state: Mutex::default(),
            state_machines: state_machines.clone(),
            roles: roles.clone(),
        });
        let forward_receivers = Arc::new(Mutex::new(Vec::new()));
        let faults_per_mille = Arc::new(AtomicU32::new(30));
        let network = Arc::new(FakeNetwork {
            rng: rng.clone(),
            forward_receivers: forward_receivers.clone(),
            faults_per_mille: faults_per_mille.clone(),
        });
        let stop = CancellationToken::new();
        let mut brokers = Vec::new();
        let mut actors = Vec::new();
        for (me, timestamps) in (0..BROKERS).zip(generators) {
            let peers = Peers::new(BrokerId(me), Arc::new(FakeTransport(network.clone())));
            (0..BROKERS).for_each(|id| peers.set_address(BrokerId(id), "somewhere"));
            let (mailbox, mailbox_receiver) = Mailbox::new();
            let sessions = Arc::new(ForwardSessions::default());
            let role = &roles[me as usize];
            let receiver =
                ForwardReceiver::new(mailbox.clone(), role.subscribe(), sessions.clone());
            forward_receivers.lock().push(receiver);

            let inline = seed % 2 == 1;
            let replica = ActorReplica {
                proposer: Arc::new(FakeProposer {
                    raft: raft.clone(),
                    me,
                    inline,
                }),
                applied_state: state_machines[me as usize].applied_state.clone(),
                roles: role.subscribe(),
                is_complete: true,
            };

            let streams = watch::channel(Arc::new(StreamTable::new(1))).1;
            let hint = Arc::new(LeaderHint::new(PartitionId(0), BrokerId(me), streams));
            let actor = actor::PartitionActor {
                group,
                leader: LeaderTracker::new(watch::channel(Some(replica)).1, hint),
                forward_sessions: sessions,
                peers: Arc::new(peers),
                mailbox: mailbox_receiver,
                stop: stop.clone(),
                state: actor::ActorState::default(),
            };
            actors.push(tokio::spawn(actor.run()));

            let memory = Arc::new(Semaphore::new(MEMORY));
            brokers.push(Arc::new(Broker {
                mailbox,
                memory,
                timestamps,
            }));
        }

        Self {
            rng,
            raft,
            brokers,
            actors,
            stop,
            faults_per_mille,
        }
    }

    /// Starts a connection that sends batches one after another, without waiting for the responses.
    fn connection(&self, client: usize) -> tokio::task::JoinHandle<Vec<ProduceResult>> {
        let rng = self.rng.clone();
        let broker = self.brokers[client % self.brokers.len()].clone();
        tokio::spawn(async move {
            let mut tasks = Vec::new();
            let mut next = 1;
            for _ in 0..BATCHES {
                let count = rng.lock().random_range(1..5);
                let numbers = (next..next + count).collect();
                next += count;
                tasks.push(tokio::spawn(
                    broker.produce(&format!("c{client}"), numbers, false).await,
                ));
                if rng.lock().random_bool(0.8) {
                    pause(&rng, 300).await;
                }
            }
            join_results(tasks).await
        })
    }

    /// Starts a producer that uses PRODUCE_ONCE. It repeats some records, and sends each batch to
    /// any of the brokers.
    fn producer(&self, client: usize) -> tokio::task::JoinHandle<Vec<ProduceResult>> {
        let rng = self.rng.clone();
        let brokers = self.brokers.clone();
        tokio::spawn(async move {
            let mut tasks = Vec::new();
            let mut next = 1;
            for _ in 0..BATCHES {
                let (broker, from, count) = {
                    let mut rng = rng.lock();
                    let from = next - rng.random_range(0..next.min(12));
                    (
                        rng.random_range(0..brokers.len()),
                        from,
                        rng.random_range(1..8),
                    )
                };
                let numbers: Vec<_> = (from..from + count).collect();
                next = next.max(from + count);

                let future = brokers[broker]
                    .produce(&format!("p{client}"), numbers, true)
                    .await;
                tasks.push(tokio::spawn(future));
                pause_between_batches(&rng).await;
            }
            join_results(tasks).await
        })
    }

    /// Starts a task that keeps causing elections and making the leader lose its lease, until the task is aborted.
    fn leader_churn(&self) -> tokio::task::JoinHandle<()> {
        let rng = self.rng.clone();
        let raft = self.raft.clone();
        tokio::spawn(async move {
            loop {
                raft.elect().await;
                for _ in 0..4 {
                    pause(&rng, 1_000).await;
                    let max = if rng.lock().random_bool(0.7) { 30 } else { 400 };
                    let until = Duration::from_millis(rng.lock().random_range(0..max));
                    raft.state.lock().no_lease_until = Some(Instant::now() + until);
                }
                if rng.lock().random_bool(0.2) {
                    raft.clear_leader();
                    pause(&rng, 12_000).await;
                }
            }
        })
    }

    fn commits(&self) -> tokio::task::JoinHandle<()> {
        let rng = self.rng.clone();
        let raft = self.raft.clone();
        tokio::spawn(async move {
            loop {
                let ms_max = if rng.lock().random_bool(0.8) { 10 } else { 100 };
                pause(&rng, ms_max).await;
                let max_entries = rng.lock().random_range(1..4);
                raft.commit(max_entries);
            }
        })
    }

    /// Returns, for each committed record, the client that sent it, the number in its payload, and its timestamp.
    fn log(&self) -> Vec<(String, u64, u64)> {
        let state = self.raft.state.lock();
        let committed = state.entries.iter().take(state.committed);
        let records = committed.flat_map(|entry| {
            entry.body.records().map(|record| {
                let record = record.expect("decodes");
                let payload = String::from_utf8_lossy(record.payload).into_owned();
                let (client, number) = payload.split_once(' ').expect("two words");
                (
                    client.to_owned(),
                    number.parse().expect("a number"),
                    record.time_us,
                )
            })
        });
        records.collect()
    }
}

async fn join_results(tasks: Vec<tokio::task::JoinHandle<ProduceResult>>) -> Vec<ProduceResult> {
    let mut results = Vec::new();
    for task in tasks {
        results.push(task.await.expect("it ends"));
    }
    results
}

/// The number of responses of each kind.
#[derive(Debug, Default)]
struct OutcomeCounts {
    stored: usize,
    duplicates: usize,
    not_stored: usize,
    unknown: usize,
}

/// Compares the responses that clients got with the log. Returns the contradictions.
fn check(
    results: &[ProduceResult],
    log: &[(String, u64, u64)],
    counts: &mut OutcomeCounts,
) -> Vec<String> {
    let mut errors = Vec::new();
    for pair in log.windows(2) {
        if pair[0].2 >= pair[1].2 {
            errors.push(format!("timestamps do not increase: {pair:?}"));
        }
    }

    let mut last: HashMap<&str, u64> = HashMap::new();
    let mut occurrences: BTreeMap<(&str, u64), usize> = BTreeMap::new();
    for (client, number, _) in log {
        *occurrences.entry((client, *number)).or_default() += 1;
        if client.starts_with('c')
            && let Some(before) = last
                .insert(client, *number)
                .filter(|before| before > number)
        {
            errors.push(format!("{client}: {number} is stored after {before}"));
        }
    }

    for (sequence, n) in occurrences.iter().filter(|(_, n)| **n > 1) {
        errors.push(format!("{sequence:?}: {n} times"));
    }
    for ProduceResult {
        client,
        numbers,
        sequenced,
        result,
        waited,
    } in results
    {
        if *waited > PRODUCE_TIMEOUT + Duration::from_millis(1) {
            errors.push(format!(
                "{client} {numbers:?} completed after {waited:?}: {result:?}"
            ));
        }
        match result {
            Ok(offsets) => {
                counts.stored += 1;
                counts.duplicates += usize::from(matches!(offsets, AppendResult::PerRecord(_)));
                for (position, number) in (0..).zip(numbers) {
                    let Some(AppendOutcome::Stored(offset)) = offsets.get(position) else {
                        errors.push(format!("{client} {number}: {:?}", offsets.get(position)));
                        continue;
                    };
                    let found = log.get(offset.0 as usize).map(|(c, n, _)| (c.as_str(), *n));
                    if found != Some((client, *number)) {
                        errors.push(format!("{client} {number} at {offset}: there is {found:?}"));
                    }
                }
            }
            Err(ProduceError::NotStored(_)) => {
                counts.not_stored += 1;
                let stored = numbers
                    .iter()
                    .filter(|n| occurrences.contains_key(&(client.as_str(), **n)));
                if !sequenced && stored.count() > 0 {
                    errors.push(format!(
                        "{client} {numbers:?} is stored, but was reported as not stored"
                    ));
                }
            }
            Err(ProduceError::Unknown(_)) => counts.unknown += 1,
            Err(error) => errors.push(format!("{client} {numbers:?}: {error}")),
        }
    }
    errors
}

async fn run(seed: u64, counts: &mut OutcomeCounts) -> Vec<String> {
    let simulation = Simulation::new(seed);
    let leader_churn = simulation.leader_churn();
    let commits = simulation.commits();
    let mut clients: Vec<_> = (0..4).map(|client| simulation.connection(client)).collect();
    clients.extend((4..6).map(|client| simulation.producer(client)));

    let mut results = Vec::new();
    for client in clients {
        results.extend(client.await.expect("it ends"));
    }
    leader_churn.abort();
    simulation.faults_per_mille.store(0, Ordering::Relaxed);

    // Wait until every message in transit has arrived or is lost, so that none of them disturbs the final writes.
    sleep(Duration::from_secs(30)).await;
    simulation.raft.elect().await;
    sleep(Duration::from_secs(10)).await;
    for (index, broker) in simulation.brokers.iter().enumerate() {
        let last = broker
            .produce(&format!("c-last{index}"), vec![1], false)
            .await
            .await;
        assert!(
            last.result.is_ok(),
            "seed {seed}: broker {index}, no faults: {:?}",
            last.result
        );
        results.push(last);
    }

    simulation.stop.cancel();
    let log = simulation.log();
    let Simulation {
        actors, brokers, ..
    } = simulation;
    for actor in actors {
        actor.await.expect("it ends");
    }

    commits.abort();
    for broker in brokers {
        assert_eq!(
            broker.memory.available_permits(),
            MEMORY,
            "seed {seed}: memory is released"
        );
    }
    check(&results, &log, counts)
}

#[test]
fn order_and_responses_are_correct_under_leader_changes_and_faults() {
    let mut counts = OutcomeCounts::default();
    for seed in 0..SEEDS {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_time()
            .start_paused(true)
            .build()
            .expect("a runtime");
        let errors = runtime.block_on(run(seed, &mut counts));
        assert!(errors.is_empty(), "seed {seed}:\n  {}", errors.join("\n  "));
    }

    eprintln!("{counts:?}");
    let OutcomeCounts {
        stored,
        duplicates,
        not_stored,
        unknown,
    } = counts;
    assert!(
        stored > 1_000 && duplicates > 100 && not_stored > 0 && unknown > 10,
        "enough cases"
    );
}
