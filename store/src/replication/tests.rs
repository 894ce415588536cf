//! Runs openraft's own tests for storage on the segmented log and a real disk. Other tests run a
//! group, for example one whose follower cannot be reached.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use aklight_common::clock::SystemClock;
use aklight_common::record::{Body, BodyBuilder, Record};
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
use openraft::vote::RaftVote as _;
use tokio::time::sleep;

use super::codec;
use super::group::{Begin, Group, GroupConfig};
use super::log_store::LogStore;
use super::machine::{Committed, Machine};
use super::peers::Peers;
use super::role::Role;
use super::state_machine::StateMachine;
use super::transport::{Answers, Envelope, GroupId, Kind, NoPeers, Peer, PeerError, PeerTransport};
use super::types::{Proposal, ProposeError, Types, Vote};

/// A state machine without a state. The tests of openraft check only logs, votes, memberships and
/// snapshots.
struct Nothing;

impl Machine for Nothing {
    fn apply(&self, _entry: &Committed<'_>) -> io::Result<()> {
        Ok(())
    }

    fn lose(&self, _upto: Offset) {}

    fn checkpoint(&self) -> io::Result<Vec<u8>> {
        Ok(Vec::new())
    }

    fn restore(&self, _next_offset: Offset, _checkpoint: &[u8]) -> io::Result<()> {
        Ok(())
    }
}

struct OnDisk;

impl StoreBuilder<Types, LogStore, StateMachine, tempfile::TempDir> for OnDisk {
    async fn build(
        &self,
    ) -> Result<(tempfile::TempDir, LogStore, StateMachine), StorageError<Types>> {
        let folder = tempfile::tempdir().expect("a folder");
        let log = empty_log(folder.path());
        let state = StateMachine::open(Arc::new(Nothing), log.clone()).expect("opens");
        let peers = Arc::new(Peers::new(BrokerId(1), Arc::new(NoPeers)));
        Ok((folder, LogStore::new(log, state.clone(), Arc::default(), peers), state))
    }
}

fn empty_log(folder: &Path) -> Log {
    let folder = folder.join("partition_0.log");
    let opened =
        Log::open(RealDisk::shared(), &folder, LogOptions::default(), SystemClock::shared());
    opened.expect("an empty log opens").0
}

#[tokio::test(flavor = "multi_thread")]
async fn openrafts_storage_suite_passes_on_the_segmented_log() {
    Suite::test_all(OnDisk).await.expect("the suite passes");
}

/// If the leader makes this many connection attempts, the test concludes that it retries without a pause.
const TOO_OFTEN: u64 = 500;

/// A transport on which every attempt fails at once, as with a closed port. It counts the attempts
/// to send entries.
#[derive(Default)]
struct Refused(AtomicU64);

impl PeerTransport for Refused {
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
        _kind: Kind,
        _messages: BoxStream<'static, Envelope>,
        _ttl: Duration,
    ) -> BoxFuture<'static, Result<Answers, PeerError>> {
        if self.0.fetch_add(1, Ordering::SeqCst) >= TOO_OFTEN {
            // The leader has retried too often, so the test has failed. Stop the retries by never answering. Otherwise
            // the test would never end, because tokio's paused clock does not advance while the leader is busy
            // retrying.
            return pending().boxed();
        }
        ready(Err(PeerError::Unreachable("refused".to_owned()))).boxed()
    }
}

#[tokio::test]
async fn a_follower_that_is_away_is_not_tried_without_a_pause() {
    let folder = tempfile::tempdir().expect("a folder");
    let transport = Arc::new(Refused::default());
    let peers = Arc::new(Peers::new(BrokerId(1), transport.clone()));
    let away = Peer { id: BrokerId(2), address: "away:7090".to_owned() };
    peers.set_address(away.id, &away.address);
    let group = Group::start(GroupConfig {
        id: GroupId::Partition(PartitionId(0)),
        log: empty_log(folder.path()),
        machine: Arc::new(Nothing),
        peers,
        begin: alone(1),
    })
    .await
    .expect("it leads alone");
    group.add_learner(&away).await.expect("the follower is added");
    tokio::time::pause();
    for _ in 0..100 {
        sleep(Duration::from_millis(100)).await;
        let tried = transport.0.load(Ordering::SeqCst);
        assert!(tried < TOO_OFTEN, "tried {tried} times");
    }
    assert!(transport.0.load(Ordering::SeqCst) > 1, "it is tried again");
}

fn with(members: &[u64]) -> Begin {
    let peer = |id: &u64| Peer { id: BrokerId(*id), address: format!("broker{id}:7090") };
    Begin::With(members.iter().map(peer).collect())
}

fn alone(me: u64) -> Begin {
    with(&[me])
}

fn group_on(me: u64, log: Log, begin: Begin) -> GroupConfig {
    let peers = Arc::new(Peers::new(BrokerId(me), Arc::new(NoPeers)));
    GroupConfig { id: GroupId::Metadata, log, machine: Arc::new(Nothing), peers, begin }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_crash_within_an_installation_leaves_no_tail_of_a_later_term() {
    let folder = tempfile::tempdir().expect("a folder");
    let log = empty_log(&folder.path().join("a"));
    let leader = Group::start(group_on(1, log, alone(1)));
    let leader = leader.await.expect("it leads");
    for _ in 0..9 {
        let mut body = BodyBuilder::default();
        body.push(&Record::new("t", b"", b"x"));
        let proposed = leader.propose(Proposal::records(body.finish()), leader.view().term).await;
        leader.committed(proposed.expect("it is taken")).await.expect("it is written");
    }
    leader.purge(leader.applied().expect("something is")).await.expect("purged");
    let snapshot = leader.state.clone().get_current_snapshot().await.expect("it can be told");
    let snapshot = snapshot.expect("there is one");

    let log = empty_log(&folder.path().join("b"));
    let never_committed = |index| {
        Batch::new(
            RaftIndex(index),
            Term(5),
            BatchKind::Command,
            Body::other(Bytes::from_static(b"y")),
        )
    };
    let tail = (0..4).map(never_committed).collect();
    log.append(tail, Box::new(|written| written.expect("written"))).expect("it takes them");
    let mut copy = StateMachine::open(Arc::new(Nothing), log.clone()).expect("opens");
    copy.install_snapshot(&snapshot.meta, snapshot.snapshot).await.expect("it is installed");
    let stale = log.read_offsets(Offset(0), Offset(1), 1000);
    assert!(matches!(stale, Err(ReadError::Purged { .. })), "{stale:?}");
    // Simulate a crash after the snapshot is installed, but before openraft purges the log. The restart must do the
    // purge instead.
    let copy = Group::start(group_on(2, log.clone(), Begin::Join)).await.expect("it starts again");
    let stands_for = snapshot.meta.last_log_id.expect("entries");
    let purged = log.bounds().purged.map(|(term, index)| (term.0, index.0));
    assert_eq!(purged, Some((stands_for.leader_id.term, stands_for.index)));
    assert_eq!(copy.view().last, Some(RaftIndex(stands_for.index)));
    let kept = copy.state.clone().get_current_snapshot().await.expect("told").expect("kept");
    assert_eq!(kept.meta, snapshot.meta);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_founder_that_voted_and_was_sent_nothing_has_the_first_entry_all_the_same() {
    let folder = tempfile::tempdir().expect("a folder");
    let log = empty_log(folder.path());
    let for_broker_2 = openraft::impls::leader_id_std::LeaderId { term: 1, voted_for: 2 };
    let vote = Vote::from_leader_id(for_broker_2, false);
    let (done, saved) = std::sync::mpsc::channel();
    let done = Box::new(move |result| done.send(result).expect("waited for"));
    log.save_vote(codec::encode_vote(&vote), done);
    saved.recv().expect("told").expect("saved");
    for round in 0..2 {
        let group = Group::start(group_on(3, log.clone(), with(&[1, 2, 3])));
        let group = group.await.expect("it starts");
        let view = group.view();
        assert_eq!(view.last, Some(RaftIndex(0)), "round {round}");
        assert_eq!(view.members.voters, [1, 2, 3].map(BrokerId).into(), "round {round}");
        assert!(view.term >= Term(1), "the term of its vote is not forgotten");
        group.shutdown().await.expect("it ends");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_that_was_led_to_the_last_term_there_is_elects_again() {
    let folder = tempfile::tempdir().expect("a folder");
    let log = empty_log(folder.path());
    let group = Group::start(group_on(1, log, alone(1))).await.expect("it leads");
    group.shutdown().await.expect("it ends");
    let log = empty_log(folder.path());
    let stranger = openraft::impls::leader_id_std::LeaderId { term: u64::MAX, voted_for: 99 };
    let (done, saved) = std::sync::mpsc::channel();
    let done = Box::new(move |result| done.send(result).expect("waited for"));
    log.save_vote(codec::encode_vote(&Vote::from_leader_id(stranger, false)), done);
    saved.recv().expect("told").expect("saved");
    let group = Group::start(group_on(1, log, alone(1))).await.expect("it leads again");
    let command = Proposal::command(Bytes::from_static(b"x"), 1);
    group.write(command, Duration::from_secs(9)).await.expect("it is written");
    assert!(group.view().term < Term(1 << 24));
}

fn log_on(disk: &MemoryDisk) -> Log {
    let (folder, clock) = (Path::new("/partition_0.log"), SystemClock::shared());
    let opened = Log::open(Arc::new(disk.clone()), folder, LogOptions::default(), clock);
    opened.expect("it opens").0
}

fn command() -> Proposal {
    Proposal::command(Bytes::from_static(b"x"), 1)
}

#[tokio::test(flavor = "multi_thread")]
async fn the_only_copy_refuses_all_after_a_failed_sync_and_goes_on_after_a_restart() {
    let disk = MemoryDisk::new();
    let group = Group::start(group_on(1, log_on(&disk), alone(1))).await.expect("it leads");
    group.write(command(), Duration::from_secs(9)).await.expect("it is written");
    let (term, applied) = (group.view().term, group.applied());
    disk.fail("sync", ".log", 0, io::ErrorKind::Other);
    let proposed = group.propose(command(), term).await.expect("it is taken");
    let answer = group.committed(proposed).await;
    assert!(matches!(answer, Err(ProposeError::Stopped(_))), "{answer:?}");
    let refused = group.propose(command(), term).await.err();
    assert_eq!(refused, Some(ProposeError::NoLeader));
    assert!(group.status().failed.is_some());
    assert_eq!(group.applied(), applied);
    let _ = group.shutdown().await;

    let group = Group::start(group_on(1, log_on(&disk), alone(1))).await.expect("it leads");
    group.write(command(), Duration::from_secs(9)).await.expect("it is written again");
    assert!(group.view().term > term);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_second_copy_is_added_while_commands_are_written_or_nothing_changes() {
    const COMMANDS: u64 = 300;
    let disk = MemoryDisk::new();
    let group = Group::start(group_on(1, log_on(&disk), alone(1))).await.expect("it leads");
    let other = Peer { id: BrokerId(2), address: "broker2:7090".to_owned() };
    disk.fail_always(&["create", "write"], "checkpoint", io::ErrorKind::StorageFull);
    group.add_learner(&other).await.expect_err("no room for a checkpoint");
    assert!(group.commits_alone() && matches!(group.role(), Role::Leads(_)));
    disk.clear_faults();

    let writing = {
        let group = group.clone();
        tokio::spawn(async move {
            for _ in 0..COMMANDS {
                group.write(command(), Duration::from_secs(9)).await.expect("it is written");
            }
        })
    };
    group.add_learner(&other).await.expect("it is added");
    assert!(!group.commits_alone());
    writing.await.expect("all are written");
    assert!(group.applied() > Some(RaftIndex(COMMANDS)), "{:?}", group.applied());
    assert!(group.view().members.learners.contains(&other.id));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_voter_that_only_the_log_names_is_asked_for_its_vote() {
    let folder = tempfile::tempdir().expect("a folder");
    let peers = Arc::new(Peers::new(BrokerId(1), Arc::new(NoPeers)));
    let config = group_on(1, empty_log(folder.path()), with(&[1, 2, 3]));
    let group = Group::start(GroupConfig { peers: peers.clone(), ..config }).await;
    let _group = group.expect("it starts");
    let known = async {
        while !peers.knows(BrokerId(2)) {
            sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(9), known).await.expect("the log has its address");
}

/// A state machine that records the offset and the body of each entry. If the body is `bad`, it records the entry
/// and then returns an error.
#[derive(Default)]
struct Keeping(parking_lot::Mutex<Vec<(u64, Vec<u8>)>>);

impl Machine for Keeping {
    fn apply(&self, entry: &Committed<'_>) -> io::Result<()> {
        self.0.lock().push((entry.base_offset.0, entry.body.bytes.to_vec()));
        if entry.body.bytes == "bad" { Err(io::Error::other("a bad entry")) } else { Ok(()) }
    }

    fn lose(&self, _upto: Offset) {}

    fn checkpoint(&self) -> io::Result<Vec<u8>> {
        Ok(serde_json::to_vec(&*self.0.lock())?)
    }

    fn restore(&self, _next_offset: Offset, _checkpoint: &[u8]) -> io::Result<()> {
        Ok(())
    }
}

/// Starts a group with one copy, with or without openraft.
async fn keeping(with_raft: bool) -> (Group, Arc<Keeping>) {
    let machine = Arc::new(Keeping::default());
    let config = group_on(1, log_on(&MemoryDisk::new()), alone(1));
    let group = Group::start(GroupConfig { machine: machine.clone(), ..config }).await;
    let group = group.expect("it leads");
    if with_raft {
        group.open_to_others().await.expect("openraft takes over");
    }
    assert_eq!(group.commits_alone(), !with_raft);
    group.write(command(), Duration::from_secs(9)).await.expect("it is written");
    (group, machine)
}

#[tokio::test(flavor = "multi_thread")]
async fn the_only_copy_answers_and_applies_the_same_with_and_without_openraft() {
    let mut results = Vec::new();
    for with_raft in [false, true] {
        let (group, machine) = keeping(with_raft).await;
        let (mut proposed, mut answers) = (Vec::new(), Vec::new());
        for number in 1..=100 {
            let mut body = BodyBuilder::default();
            // The batch size varies so that both ways of writing are tested: only small batches are written in the
            // caller's thread.
            for _ in 0..=number % 5 {
                body.push(&Record::new("t", b"", &[number; 5_000]));
            }
            let proposal = Proposal::records(body.finish());
            proposed.push(group.propose(proposal, group.view().term).await.expect("it is taken"));
        }
        for proposed in proposed {
            answers.push(group.committed(proposed).await.expect("it is committed"));
        }
        results.push((answers, machine.0.lock().clone()));
    }
    assert!(results[0] == results[1] && results[0].1.len() == 101);
}

#[tokio::test(flavor = "multi_thread")]
async fn no_checkpoint_is_written_after_an_entry_that_was_applied_in_part() {
    for with_raft in [false, true] {
        let (group, _) = keeping(with_raft).await;
        let bad = Proposal::command(Bytes::from_static(b"bad"), 1);
        group.write(bad, Duration::from_secs(2)).await.expect_err("it cannot be applied");
        let refused = group.checkpoint().await.expect_err("the state holds a part of the entry");
        assert!(refused.to_string().contains("could not be applied"), "{refused}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn openraft_does_not_take_over_a_group_that_was_shut_down() {
    let (group, _) = keeping(false).await;
    group.clone().shutdown().await.expect("it ends");
    let Err(refused) = group.open_to_others().await else { panic!("openraft has started") };
    assert!(refused.to_string().contains("shutting down"), "{refused}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_damaged_entry_is_skipped_only_by_a_broker_that_knows_no_others() {
    let disk = MemoryDisk::new();
    let log = log_on(&disk);
    let body = Body::other(Bytes::from_static(&[7; 100]));
    let entry = |index| Batch::new(RaftIndex(index), Term(1), BatchKind::Command, body.clone());
    let done = Box::new(|written: io::Result<()>| written.expect("written"));
    log.append((0..3).map(entry).collect(), done).expect("it takes them");
    log.close();
    let is_segment = |path: &Path| path.extension().is_some_and(|extension| extension == "log");
    let (segment, _) = disk.files().into_iter().find(|(path, _)| is_segment(path)).expect("one");
    disk.flip_bit(&segment, 8 * (2 * aklight_log::HEADER_BYTES + 150));

    // There is no checkpoint, so the state machine does not know yet who has copies.
    let log = log_on(&disk);
    let state = StateMachine::open(Arc::new(Nothing), log.clone()).expect("opens");
    let peers = Arc::new(Peers::new(BrokerId(1), Arc::new(NoPeers)));
    let mut store = LogStore::new(log, state, Arc::default(), peers.clone());
    assert_eq!(store.try_get_log_entries(0..3).await.expect("it is skipped").len(), 3);
    peers.set_address(BrokerId(2), "broker2:7090");
    let refused = store.try_get_log_entries(0..3).await.expect_err("it must be repaired");
    assert!(refused.to_string().contains("damaged"), "{refused}");
}
