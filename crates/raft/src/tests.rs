//! Runs openraft's storage test suite on the segmented log and a real disk. Other tests run a group, for example one
//! whose follower cannot be reached.

use std::assert_matches;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use aklight_common::clock::SystemClock;
use aklight_common::record::{Record, RecordBatch, RecordBatchBuilder};
use aklight_common::{BrokerId, Offset, PartitionId, RaftIndex, Term};
use aklight_log::disk::MemoryDisk;
use aklight_log::{Batch, BatchKind, Log, LogOptions, ReadError, RealDisk};
use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::{BoxFuture, pending, ready};
use futures_util::stream::BoxStream;
use openraft::StorageError;
use openraft::storage::{RaftLogReader as _, RaftStateMachine as _};
use openraft::testing::log::{StoreBuilder, Suite};
use tokio::time::sleep;

use crate::codec;
use crate::group::{BootstrapMode, GroupConfig, RaftGroup};
use crate::log_store::LogStore;
use crate::peers::Peers;
use crate::role::Role;
use crate::state_machine::{CommittedEntry, ReplicatedStateMachine, StateMachineAdapter};
use crate::transport::{
    Envelope, GroupId, NoPeers, Peer, PeerError, PeerTransport, ResponseStream, RpcKind,
};
use crate::types::{Proposal, ProposeError, RaftTypes, Vote};

/// A state machine without a state. The tests of openraft check only logs, votes, memberships and
/// snapshots.
struct NoopStateMachine;

impl ReplicatedStateMachine for NoopStateMachine {
    fn apply(&self, _entry: &CommittedEntry<'_>) -> io::Result<()> {
        Ok(())
    }

    fn skip_lost(&self, _upto: Offset) {}

    fn checkpoint(&self) -> io::Result<Vec<u8>> {
        Ok(Vec::new())
    }

    fn restore(&self, _next_offset: Offset, _checkpoint: &[u8]) -> io::Result<()> {
        Ok(())
    }
}

struct DiskStoreBuilder;

impl StoreBuilder<RaftTypes, LogStore, StateMachineAdapter, tempfile::TempDir>
    for DiskStoreBuilder
{
    async fn build(
        &self,
    ) -> Result<(tempfile::TempDir, LogStore, StateMachineAdapter), StorageError<RaftTypes>> {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let log = empty_log(dir.path());
        let state =
            StateMachineAdapter::open(Arc::new(NoopStateMachine), log.clone()).expect("opens");
        Ok((
            dir,
            LogStore::new(
                aklight_common::BrokerId(1),
                log,
                state.clone(),
                Arc::default(),
                true,
            ),
            state,
        ))
    }
}

fn empty_log(dir: &Path) -> Log {
    let dir = dir.join("partition_0.log");
    let opened = Log::open(
        RealDisk::shared(),
        &dir,
        LogOptions::default(),
        SystemClock::shared(),
    );
    opened.expect("an empty log opens").0
}

#[tokio::test(flavor = "multi_thread")]
async fn openrafts_storage_suite_passes_on_the_segmented_log() {
    Suite::test_all(DiskStoreBuilder)
        .await
        .expect("the suite passes");
}

/// If the leader makes this many connection attempts, the test concludes that it retries without backoff.
const ATTEMPTS_MAX: u64 = 500;

/// A transport on which every attempt fails at once, as with a closed port. It counts the attempts
/// to send entries.
#[derive(Default)]
struct RefusingTransport(AtomicU64);

impl PeerTransport for RefusingTransport {
    fn call(
        &self,
        _to: &Peer,
        _message: Envelope,
        _ttl: Duration,
    ) -> BoxFuture<'static, Result<Bytes, PeerError>> {
        ready(Err(PeerError::Unreachable("refused".to_owned()))).boxed()
    }

    fn stream(
        &self,
        _to: &Peer,
        _kind: RpcKind,
        _messages: BoxStream<'static, Envelope>,
        _ttl: Duration,
    ) -> BoxFuture<'static, Result<ResponseStream, PeerError>> {
        if self.0.fetch_add(1, Ordering::SeqCst) >= ATTEMPTS_MAX {
            // The leader has retried too often, so the test has failed. Stop the retries by never responding. Otherwise
            // the test would never end, because tokio's paused clock does not advance while the leader is busy
            // retrying.
            return pending().boxed();
        }
        ready(Err(PeerError::Unreachable("refused".to_owned()))).boxed()
    }
}

#[tokio::test]
async fn an_unreachable_follower_is_retried_with_backoff() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let transport = Arc::new(RefusingTransport::default());
    let peers = Arc::new(Peers::new(BrokerId(1), transport.clone()));
    let unreachable = Peer {
        id: BrokerId(2),
        address: "unreachable:7090".to_owned(),
    };
    peers.set_address(unreachable.id, &unreachable.address);

    let id = GroupId::Partition(PartitionId(0));
    let config = GroupConfig {
        id,
        peers,
        is_only_replica: false,
        ..group_config(1, empty_log(dir.path()), single(1))
    };
    let group = RaftGroup::start(config)
        .await
        .expect("it leads as the only replica");
    group
        .add_learner(&unreachable)
        .await
        .expect("the follower is added");
    tokio::time::pause();
    for _ in 0..100 {
        sleep(Duration::from_millis(100)).await;
        let tried = transport.0.load(Ordering::SeqCst);
        assert!(tried < ATTEMPTS_MAX, "tried {tried} times");
    }
    assert!(transport.0.load(Ordering::SeqCst) > 1, "it is tried again");
}

fn members(members: &[u64]) -> BootstrapMode {
    let peer = |id: &u64| Peer {
        id: BrokerId(*id),
        address: format!("broker{id}:7090"),
    };
    BootstrapMode::Members(members.iter().map(peer).collect())
}

fn single(me: u64) -> BootstrapMode {
    members(&[me])
}

fn group_config(me: u64, log: Log, bootstrap: BootstrapMode) -> GroupConfig {
    let peers = Arc::new(Peers::new(BrokerId(me), Arc::new(NoPeers)));
    let state_machine = Arc::new(NoopStateMachine);
    GroupConfig {
        id: GroupId::Metadata,
        log,
        state_machine,
        peers,
        bootstrap,
        is_only_replica: true,
        floor: None,
        is_throttled: false,
    }
}

fn save_vote(log: &Log, vote: Vote) {
    let (done, saved) = std::sync::mpsc::channel();
    let done = Box::new(move |result| done.send(result).expect("waited for"));
    log.save_vote(codec::encode_vote(&vote), done);
    saved.recv().expect("a result").expect("saved");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_crash_during_snapshot_install_leaves_no_higher_term_entries() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let log = empty_log(&dir.path().join("a"));
    let leader = RaftGroup::start(group_config(1, log, single(1)));
    let leader = leader.await.expect("it leads");
    for _ in 0..9 {
        let mut body = RecordBatchBuilder::default();
        body.push(&Record::new("t", b"", b"x"));
        let proposed = leader
            .propose(Proposal::records(body.finish()), leader.view().term)
            .await;
        leader
            .committed(proposed.expect("it is proposed"))
            .await
            .expect("it is written");
    }

    leader
        .purge(leader.applied().expect("an entry is applied"))
        .await
        .expect("purged");
    let snapshot = leader
        .state
        .clone()
        .get_current_snapshot()
        .await
        .expect("the snapshot is readable");
    let snapshot = snapshot.expect("there is one");

    let log = empty_log(&dir.path().join("b"));
    let body = RecordBatch::opaque(Bytes::from_static(b"y"));
    let never_committed =
        |index| Batch::new(RaftIndex(index), Term(5), BatchKind::Command, body.clone());
    let tail = (0..4).map(never_committed).collect();
    log.append(tail, Box::new(|written| written.expect("written")))
        .expect("they are appended");

    let mut follower =
        StateMachineAdapter::open(Arc::new(NoopStateMachine), log.clone()).expect("opens");
    follower
        .install_snapshot(&snapshot.meta, snapshot.snapshot)
        .await
        .expect("it is installed");

    let stale = log.read_offsets(Offset(0), Offset(1), 1000);
    assert_matches!(stale, Err(ReadError::Purged { .. }));
    // Simulate a crash after the snapshot is installed, but before openraft purges the log. The restart must do the
    // purge instead.
    let follower = RaftGroup::start(group_config(2, log.clone(), BootstrapMode::Join))
        .await
        .expect("it starts again");
    let last_covered = snapshot.meta.last_log_id.expect("entries");
    let purged = log.bounds().purged.map(|(term, index)| (term.0, index.0));
    assert_eq!(
        purged,
        Some((last_covered.leader_id.term, last_covered.index))
    );
    assert_eq!(follower.view().last, Some(RaftIndex(last_covered.index)));

    let current = follower
        .state
        .clone()
        .get_current_snapshot()
        .await
        .expect("a result")
        .expect("kept");
    assert_eq!(current.meta, snapshot.meta);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_initial_member_that_voted_first_still_writes_the_first_entry() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let log = empty_log(dir.path());
    save_vote(&log, Vote::new(1, 2));
    for round in 0..2 {
        let group = RaftGroup::start(group_config(3, log.clone(), members(&[1, 2, 3])));
        let group = group.await.expect("it starts");
        let view = group.view();
        assert_eq!(view.last, Some(RaftIndex(0)), "round {round}");
        assert_eq!(
            view.members.voters,
            [1, 2, 3].map(BrokerId).into(),
            "round {round}"
        );
        assert!(
            view.term >= Term(1),
            "the term of its vote is not forgotten"
        );
        group.shutdown().await.expect("it shuts down");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replica_with_the_maximum_term_can_elect_again() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let log = empty_log(dir.path());
    let group = RaftGroup::start(group_config(1, log, single(1)))
        .await
        .expect("it leads");
    group.shutdown().await.expect("it shuts down");

    let log = empty_log(dir.path());
    save_vote(&log, Vote::new(u64::MAX, 99));
    let group = RaftGroup::start(group_config(1, log, single(1)))
        .await
        .expect("it leads again");
    group
        .write(command(), Duration::from_secs(9))
        .await
        .expect("it is written");
    assert!(group.view().term < Term(1 << 24));
}

fn open_log(disk: &MemoryDisk) -> Log {
    let dir = Path::new("/partition_0.log");
    let clock = SystemClock::shared();
    let opened = Log::open(Arc::new(disk.clone()), dir, LogOptions::default(), clock);
    opened.expect("it opens").0
}

fn command() -> Proposal {
    Proposal::command(Bytes::from_static(b"x"), 1)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_single_replica_rejects_writes_after_a_failed_sync_until_restart() {
    let disk = MemoryDisk::new();
    let group = RaftGroup::start(group_config(1, open_log(&disk), single(1)))
        .await
        .expect("it leads");
    group
        .write(command(), Duration::from_secs(9))
        .await
        .expect("it is written");

    let term = group.view().term;
    let applied = group.applied();
    disk.fail("sync", ".log", 0, io::ErrorKind::Other);
    let proposed = group
        .propose(command(), term)
        .await
        .expect("it is proposed");
    let response = group.committed(proposed).await;
    assert_matches!(response, Err(ProposeError::Stopped(_)));

    let refused = group.propose(command(), term).await.err();
    assert_eq!(refused, Some(ProposeError::NoLeader));
    assert!(group.status().failed.is_some());
    assert_eq!(group.applied(), applied);

    let _ = group.shutdown().await;

    let group = RaftGroup::start(group_config(1, open_log(&disk), single(1)))
        .await
        .expect("it leads");
    group
        .write(command(), Duration::from_secs(9))
        .await
        .expect("it is written again");
    assert!(group.view().term > term);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_second_replica_is_added_during_writes_or_nothing_changes() {
    const COMMANDS: u64 = 300;

    let disk = MemoryDisk::new();
    let group = RaftGroup::start(group_config(1, open_log(&disk), single(1)))
        .await
        .expect("it leads");
    let other = Peer {
        id: BrokerId(2),
        address: "broker2:7090".to_owned(),
    };
    disk.fail_always(
        &["create", "write"],
        "checkpoint",
        io::ErrorKind::StorageFull,
    );
    group
        .add_learner(&other)
        .await
        .expect_err("no space for a checkpoint");
    assert!(group.is_single_replica() && matches!(group.role(), Role::Leader(_)));

    disk.clear_faults();

    let writing = {
        let group = group.clone();
        tokio::spawn(async move {
            for _ in 0..COMMANDS {
                group
                    .write(command(), Duration::from_secs(9))
                    .await
                    .expect("it is written");
            }
        })
    };

    group.add_learner(&other).await.expect("it is added");
    assert!(!group.is_single_replica());
    writing.await.expect("all are written");
    assert!(
        group.applied() > Some(RaftIndex(COMMANDS)),
        "{:?}",
        group.applied()
    );
    assert!(group.view().members.learners.contains(&other.id));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_voter_known_only_from_the_log_gets_vote_requests() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let peers = Arc::new(Peers::new(BrokerId(1), Arc::new(NoPeers)));
    let config = group_config(1, empty_log(dir.path()), members(&[1, 2, 3]));
    let group = RaftGroup::start(GroupConfig {
        peers: peers.clone(),
        ..config
    })
    .await;
    let _group = group.expect("it starts");
    let resolved = async {
        while !peers.contains(BrokerId(2)) {
            sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(9), resolved)
        .await
        .expect("the log has its address");
}

/// A state machine that records the offset and the body of each entry. If the body is `bad`, it records the entry
/// and then returns an error.
#[derive(Default)]
struct RecordingStateMachine(parking_lot::Mutex<Vec<(u64, Vec<u8>)>>);

impl ReplicatedStateMachine for RecordingStateMachine {
    fn apply(&self, entry: &CommittedEntry<'_>) -> io::Result<()> {
        self.0
            .lock()
            .push((entry.base_offset.0, entry.body.bytes.to_vec()));
        if entry.body.bytes == "bad" {
            Err(io::Error::other("a bad entry"))
        } else {
            Ok(())
        }
    }

    fn skip_lost(&self, _upto: Offset) {}

    fn checkpoint(&self) -> io::Result<Vec<u8>> {
        Ok(serde_json::to_vec(&*self.0.lock())?)
    }

    fn restore(&self, _next_offset: Offset, _checkpoint: &[u8]) -> io::Result<()> {
        Ok(())
    }
}

/// Starts a group with one replica, with or without openraft.
async fn recording_group(with_raft: bool) -> (RaftGroup, Arc<RecordingStateMachine>) {
    let state_machine = Arc::new(RecordingStateMachine::default());
    let config = group_config(1, open_log(&MemoryDisk::new()), single(1));
    let group = RaftGroup::start(GroupConfig {
        state_machine: state_machine.clone(),
        ..config
    })
    .await;
    let group = group.expect("it leads");
    if with_raft {
        group.ensure_raft().await.expect("openraft takes over");
    }

    assert_eq!(group.is_single_replica(), !with_raft);
    group
        .write(command(), Duration::from_secs(9))
        .await
        .expect("it is written");
    (group, state_machine)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_single_replica_behaves_the_same_with_and_without_openraft() {
    let mut results = Vec::new();
    for with_raft in [false, true] {
        let (group, state_machine) = recording_group(with_raft).await;
        let mut proposed = Vec::new();
        let mut responses = Vec::new();
        for number in 1..=100 {
            let mut body = RecordBatchBuilder::default();
            // The batch size varies so that both ways of writing are tested: only small batches are written in the
            // caller's thread.
            for _ in 0..=number % 5 {
                body.push(&Record::new("t", b"", &[number; 5_000]));
            }

            let proposal = Proposal::records(body.finish());
            proposed.push(
                group
                    .propose(proposal, group.view().term)
                    .await
                    .expect("it is proposed"),
            );
        }

        for proposed in proposed {
            responses.push(group.committed(proposed).await.expect("it is committed"));
        }
        results.push((responses, state_machine.0.lock().clone()));
    }
    assert!(results[0] == results[1] && results[0].1.len() == 101);
}

#[tokio::test(flavor = "multi_thread")]
async fn no_checkpoint_is_written_after_a_partly_applied_entry() {
    for with_raft in [false, true] {
        let (group, _) = recording_group(with_raft).await;
        let bad = Proposal::command(Bytes::from_static(b"bad"), 1);
        group
            .write(bad, Duration::from_secs(2))
            .await
            .expect_err("it cannot be applied");

        let refused = group
            .checkpoint()
            .await
            .expect_err("the state holds a part of the entry");
        assert!(
            refused.to_string().contains("could not be applied"),
            "{refused}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn openraft_does_not_take_over_a_group_that_was_shut_down() {
    let (group, _) = recording_group(false).await;
    group.clone().shutdown().await.expect("it shuts down");
    let Err(refused) = group.ensure_raft().await else {
        panic!("openraft has started")
    };
    assert!(refused.to_string().contains("shutting down"), "{refused}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_corrupt_entry_is_skipped_only_by_a_broker_without_peers() {
    let disk = MemoryDisk::new();
    let log = open_log(&disk);
    let body = RecordBatch::opaque(Bytes::from_static(&[7; 100]));
    let entry = |index| Batch::new(RaftIndex(index), Term(1), BatchKind::Command, body.clone());
    let done = Box::new(|written: io::Result<()>| written.expect("written"));
    log.append((0..3).map(entry).collect(), done)
        .expect("they are appended");
    log.close();

    let is_segment = |path: &Path| path.extension().is_some_and(|extension| extension == "log");
    let (segment, _) = disk
        .files()
        .into_iter()
        .find(|(path, _)| is_segment(path))
        .expect("one");
    disk.flip_bit(&segment, 8 * (2 * aklight_log::HEADER_BYTES + 150));

    // There is no checkpoint, so the state machine does not know yet who has replicas.
    let log = open_log(&disk);
    let state = StateMachineAdapter::open(Arc::new(NoopStateMachine), log.clone()).expect("opens");
    let mut store = LogStore::new(
        aklight_common::BrokerId(1),
        log.clone(),
        state.clone(),
        Arc::default(),
        true,
    );
    assert_eq!(
        store
            .try_get_log_entries(0..3)
            .await
            .expect("it is skipped")
            .len(),
        3
    );

    let mut store = LogStore::new(
        aklight_common::BrokerId(1),
        log,
        state,
        Arc::default(),
        false,
    );
    let refused = store
        .try_get_log_entries(0..3)
        .await
        .expect_err("it must be repaired");
    assert!(refused.to_string().contains("corrupt"), "{refused}");
}
