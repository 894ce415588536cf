//! Test helpers: a fake broker, and a consumer process that connects to it. The fake broker keeps
//! its records in one partition, which the tests control.

pub mod mail;

pub mod certificate;

pub mod twilio;

use std::collections::HashMap;
use std::io::{BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::{Arc, Condvar, Mutex, MutexGuard};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use aklight_common::partitioner::Partitioner;
use aklight_common::{BrokerId, Offset, PartitionId, Pattern};
use aklight_protocol::wire;
use aklight_protocol::wire::{ErrorCode, ProducerMode, Reply};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

/// A timeout that no test reaches unless something hangs, even on a busy host.
pub const LONG: Duration = Duration::from_secs(30);

pub fn now_ms() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).expect("after 1970");
    u64::try_from(since.as_millis()).expect("soon enough")
}

/// Waits until a condition holds. If it does not hold in time, the test fails with the text `what`.
pub async fn until(what: &str, mut condition: impl FnMut() -> bool) {
    let deadline = Instant::now() + LONG;
    while !condition() {
        assert!(Instant::now() < deadline, "not within {LONG:?}: {what}");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

#[derive(Default)]
pub struct BrokerState {
    /// The topic and payload of each record that the fake broker stores. The index of a record is
    /// its offset.
    pub records: Vec<(String, String)>,
    /// The first unacknowledged offset of each consumer.
    pub acknowledged: HashMap<String, u64>,
    /// Whether the fake broker reports that the partitions have no leader. A broker without a leader reports the end
    /// offsets of its own replicas, which may lag.
    pub leaderless: bool,
    /// The number of `CLUSTER` requests.
    pub cluster_requests: usize,
    /// How often a consumer registered.
    pub registrations: usize,
    /// The lease records, which decide which of several consumers with the same id is active. They
    /// have a partition of their own, so that tests can count the other records.
    pub leases: Vec<(String, String)>,
    /// The start offset of the partition that holds `records`. Earlier records were deleted.
    pub start: u64,
    /// How many times a consumer has registered as a producer in order to write its lease records. Lease records decide
    /// which consumer is active.
    pub lease_producers: usize,
    /// How many of the next records about alerts the fake broker refuses with the error `busy`.
    pub busy: usize,
    /// Whether the fake broker refuses the lease records that a consumer needs to become or stay
    /// active. A real broker does so if, for example, the consumer's token does not allow them.
    pub refuses_leases: bool,
    /// The way in which the fake broker fails at present.
    pub fault: Option<Fault>,
    /// The states (`alive` or `dead`) of the other brokers of the cluster, whose ids begin at 2.
    pub peers: Vec<&'static str>,
    highest: HashMap<String, u64>,
    by_sequence: HashMap<(String, u64), (u64, PartitionId)>,
}

/// A way in which the fake broker fails.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    /// Connections are closed at their next command.
    Down,
    /// Connections stay open, but no response or record is sent.
    Paused,
    /// Records are refused with `busy`.
    DiskFull,
    /// The same, but the partition of the leases still accepts them.
    OnePartitionFull,
    /// Every command is refused with `unauthorized`.
    KeyRevoked,
    /// Commands get responses, but no record is pushed.
    SubscriptionStalled,
}

/// The partition that holds the lease records, which consumers use to elect the active consumer.
/// The key `consumers/c1` maps to this partition.
const LEASE_PARTITION: PartitionId = PartitionId(1);
/// The fake broker refuses a sequence number that is more than this far below the producer's highest. This simplifies
/// the rule of a real broker, which remembers the 8,192 highest sequence numbers however far apart they are
/// (PROTOCOL.md).
const SEQUENCE_WINDOW: u64 = 8_192;

impl BrokerState {
    fn is_busy(&mut self) -> bool {
        let busy = self.busy > 0;
        self.busy = self.busy.saturating_sub(1);
        busy
    }

    /// Returns the records of a partition.
    fn records_of(&self, partition: PartitionId) -> &[(String, String)] {
        if partition == LEASE_PARTITION { &self.leases } else { &self.records }
    }
}

/// The fake broker. It runs until the test ends.
#[derive(Clone)]
pub struct FakeBroker {
    pub address: SocketAddr,
    shared: Arc<(Mutex<BrokerState>, Condvar)>,
}

impl FakeBroker {
    pub fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let broker =
            Self { address: listener.local_addr().expect("an address"), shared: Arc::default() };
        let accepting = broker.clone();
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let broker = accepting.clone();
                std::thread::spawn(move || Connection::new(broker, &stream).serve(stream));
            }
        });
        broker
    }

    /// Returns a fake broker that no longer runs, so that no connection to it succeeds.
    pub fn unreachable() -> Self {
        let address = aklight_app::ports::reserve(0).expect("a port");
        Self { address, shared: Arc::default() }
    }

    pub fn log(&self) -> MutexGuard<'_, BrokerState> {
        self.shared.0.lock().expect("a lock")
    }

    pub fn set_fault(&self, fault: Option<Fault>) {
        self.log().fault = fault;
        self.shared.1.notify_all();
    }

    pub fn append(&self, topic: &str, payload: &str) -> u64 {
        let mut log = self.log();
        log.records.push((topic.to_owned(), payload.to_owned()));
        self.shared.1.notify_all();
        log.records.len() as u64 - 1
    }

    /// Appends a sample of a producer's CPU use.
    pub fn sample(&self, producer: &str, ts: u64, value: f64) -> u64 {
        let payload = format!("{{\"ts\":{ts},\"value\":{value},\"unit\":\"percent\"}}");
        self.append(&format!("metrics/docker/{producer}/cpu"), &payload)
    }

    /// Returns the states that were recorded under `alerts/{rule}/…`, in order.
    pub fn alert_states(&self, rule: &str) -> Vec<String> {
        let prefix = format!("alerts/{rule}/");
        let state = |payload: &str| {
            let json: serde_json::Value = serde_json::from_str(payload).expect("JSON");
            json["state"].as_str().expect("a state").to_owned()
        };
        let log = self.log();
        let matching = log.records.iter().filter(|(topic, _)| topic.starts_with(&prefix));
        matching.map(|(_, payload)| state(payload)).collect()
    }
}

struct Connection {
    broker: FakeBroker,
    out: Arc<Mutex<TcpStream>>,
    consumer: String,
    producer: String,
    cumulative: bool,
    position: u64,
    lease_position: usize,
    patterns: Arc<Mutex<Vec<Pattern>>>,
}

impl Connection {
    fn new(broker: FakeBroker, stream: &TcpStream) -> Self {
        let out = Arc::new(Mutex::new(stream.try_clone().expect("a handle")));
        Self {
            broker,
            out,
            consumer: String::new(),
            producer: String::new(),
            cumulative: false,
            position: 0,
            lease_position: 0,
            patterns: Arc::default(),
        }
    }

    fn serve(mut self, stream: TcpStream) {
        let (mut reader, mut pushes) = (BufReader::new(stream), false);
        while let Some(Ok(line)) = (&mut reader).split(b'\n').next() {
            let command = wire::Command::decode(&line).expect("the client speaks the protocol");
            if self.handle(&command).is_none() {
                return;
            }
            // Like a real broker, this one pushes nothing until it has read all SUBSCRIBEs that arrived together.
            // Otherwise it would skip the records of the later patterns.
            let has_patterns = !self.patterns.lock().expect("a lock").is_empty();
            if has_patterns && reader.buffer().is_empty() && !std::mem::replace(&mut pushes, true) {
                self.push_records();
            }
        }
    }

    fn reply(&self, reply: &Reply<'_>) -> Option<()> {
        let mut line = Vec::new();
        reply.encode(&mut line);
        self.out.lock().expect("a lock").write_all(&line).ok()
    }

    fn handle(&mut self, command: &wire::Command<'_>) -> Option<()> {
        let paused = |log: &mut BrokerState| log.fault == Some(Fault::Paused);
        let fault = self.broker.shared.1.wait_while(self.broker.log(), paused).ok()?.fault;
        match command {
            _ if fault == Some(Fault::Down) => {
                let _ = self.out.lock().expect("a lock").shutdown(std::net::Shutdown::Both);
                None
            }
            _ if fault == Some(Fault::KeyRevoked) => {
                self.reply(&Reply::Err(ErrorCode::Unauthorized.with_message("the key was revoked")))
            }
            wire::Command::ProduceOnce { .. } if fault == Some(Fault::DiskFull) => {
                self.reply(&Reply::Err(ErrorCode::Busy.with_message("the disk is full")))
            }
            // Only the probes of the partitions are sent this way. They are not stored.
            wire::Command::Produce { topic, key, .. } => {
                let partition = Partitioner::new(2).route(key);
                if partition != LEASE_PARTITION && fault == Some(Fault::OnePartitionFull) {
                    return self
                        .reply(&Reply::Err(ErrorCode::Busy.with_message("the disk is full")));
                }
                self.reply(&Reply::Ack { topic, offset: Offset(0), partition })
            }
            wire::Command::RegisterConsumer { id, .. } => {
                self.consumer = (*id).to_owned();
                let mut log = self.broker.log();
                log.registrations += 1;
                self.lease_position = log.leases.len();
                let end = log.records.len() as u64;
                self.position = *log.acknowledged.entry(self.consumer.clone()).or_insert(end);
                drop(log);
                self.reply(&Reply::OkPositions(vec![(PartitionId(0), Offset(self.position))]))
            }
            wire::Command::Subscribe { pattern } => {
                self.reply(&Reply::Ok)?;
                let mut patterns = self.patterns.lock().expect("a lock");
                patterns.push(Pattern::new(pattern).expect("checked"));
                Some(())
            }
            wire::Command::Ack { partition: LEASE_PARTITION, .. } => Some(()),
            wire::Command::Ack { offset, .. } => {
                let mut log = self.broker.log();
                assert!(offset.0 < log.records.len() as u64, "acknowledged a missing record");
                let position = log.acknowledged.entry(self.consumer.clone()).or_default();
                *position = (*position).max(offset.0 + 1);
                Some(())
            }
            wire::Command::RegisterProducer { id, mode } => {
                self.producer = (*id).to_owned();
                self.cumulative = *mode == ProducerMode::Cumulative;
                self.broker.log().lease_producers += usize::from(id.contains(".turns."));
                self.reply(&Reply::Ok)
            }
            wire::Command::ProduceOnce { sequence, topic, payload, .. } => {
                let key = (self.producer.clone(), *sequence);
                if topic.starts_with("consumers/") && self.broker.log().refuses_leases {
                    return self.reply(&Reply::Err(ErrorCode::Forbidden.with_message("not yours")));
                }
                if topic.starts_with("alerts/") && self.broker.log().is_busy() {
                    return self.reply(&Reply::Err(ErrorCode::Busy.with_message("later")));
                }
                let highest = {
                    let mut log = self.broker.log();
                    let highest = log.highest.entry(self.producer.clone()).or_default();
                    *highest = (*highest).max(*sequence);
                    *highest
                };
                if sequence + SEQUENCE_WINDOW < highest {
                    return self.reply(&Reply::Err(ErrorCode::BadSequence.with_message("too old")));
                }
                let text = std::str::from_utf8(payload).expect("text");
                let existing = self.broker.log().by_sequence.get(&key).copied();
                let (offset, partition) = existing.unwrap_or_else(|| {
                    let stored = if topic.starts_with("consumers/") {
                        let mut log = self.broker.log();
                        log.leases.push(((*topic).to_owned(), text.to_owned()));
                        self.broker.shared.1.notify_all();
                        (log.leases.len() as u64 - 1, LEASE_PARTITION)
                    } else {
                        (self.broker.append(topic, text), PartitionId(0))
                    };
                    self.broker.log().by_sequence.insert(key, stored);
                    stored
                });
                let offset = Offset(offset);
                match self.cumulative {
                    true => self.reply(&Reply::Acks(1)),
                    false => self.reply(&Reply::Ack { topic, offset, partition }),
                }
            }
            wire::Command::Cluster => {
                let address = self.broker.address.to_string();
                let id = BrokerId(1);
                let (start, end, lease_end, leader) = {
                    let mut log = self.broker.log();
                    log.cluster_requests += 1;
                    let ends = (log.records.len() as u64, log.leases.len() as u64);
                    let leader = (!log.leaderless).then_some(id);
                    (Offset(log.start), Offset(ends.0.max(log.start)), Offset(ends.1), leader)
                };
                self.reply(&Reply::Broker { id, address: &address, state: "alive" })?;
                let peers = self.broker.log().peers.clone();
                for (id, state) in (2..).map(BrokerId).zip(&peers) {
                    self.reply(&Reply::Broker { id, address: "127.0.0.1:9", state })?;
                }
                self.reply(&Reply::Partition { id: PartitionId(0), leader, start, end })?;
                let start = Offset(0);
                self.reply(&Reply::Partition {
                    id: LEASE_PARTITION,
                    leader,
                    start,
                    end: lease_end,
                })?;
                self.reply(&Reply::End { count: 3 + peers.len() as u64, next: None })
            }
            wire::Command::Last { pattern } => {
                let pattern = Pattern::new(pattern).expect("checked");
                let mut newest = std::collections::BTreeMap::new();
                let log = self.broker.log();
                for partition in [PartitionId(0), LEASE_PARTITION] {
                    for (n, (topic, payload)) in log.records_of(partition).iter().enumerate() {
                        if pattern.matches(topic) {
                            newest.insert(topic.clone(), (partition, n as u64, payload.clone()));
                        }
                    }
                }
                drop(log);
                for (topic, (partition, offset, payload)) in &newest {
                    self.reply_record(topic, Offset(*offset), *partition, payload)?;
                }
                self.reply(&Reply::End { count: newest.len() as u64, next: None })
            }
            wire::Command::Fetch { pattern, offset, partition, max, .. } => {
                let pattern = Pattern::new(pattern).expect("checked");
                let partition = partition.unwrap_or(PartitionId(0));
                let records = self.broker.log().records_of(partition).to_vec();
                let matching =
                    records.iter().enumerate().skip(usize::try_from(offset.0).expect("small"));
                let found: Vec<_> = matching
                    .filter(|(_, (topic, _))| pattern.matches(topic))
                    .take(usize::try_from(*max).expect("small"))
                    .collect();
                for (n, (topic, payload)) in &found {
                    self.reply_record(topic, Offset(*n as u64), partition, payload)?;
                }
                let next = vec![(partition, Offset(records.len() as u64))];
                self.reply(&Reply::End { count: found.len() as u64, next: Some(next) })
            }
            wire::Command::Ping { token } => self.reply(&Reply::Pong(token)),
            wire::Command::Quit => {
                self.reply(&Reply::Bye);
                None
            }
            other => panic!("this fake broker does not know {other:?}"),
        }
    }

    fn reply_record(
        &self,
        topic: &str,
        offset: Offset,
        partition: PartitionId,
        payload: &str,
    ) -> Option<()> {
        self.reply(&message(topic, offset, partition, payload))
    }

    fn push_records(&self) {
        let (broker, out, patterns) =
            (self.broker.clone(), Arc::clone(&self.out), Arc::clone(&self.patterns));
        let position = usize::try_from(self.position).expect("small");
        let mut positions = [(PartitionId(0), position), (LEASE_PARTITION, self.lease_position)];
        std::thread::spawn(move || {
            loop {
                let mut lines = Vec::new();
                {
                    let (log, changed) = &*broker.shared;
                    let is_idle = |log: &mut BrokerState| {
                        matches!(log.fault, Some(Fault::Paused | Fault::SubscriptionStalled))
                            || positions.iter().all(|(p, next)| log.records_of(*p).len() <= *next)
                    };
                    let log =
                        changed.wait_while(log.lock().expect("a lock"), is_idle).expect("a lock");
                    for (partition, next) in &mut positions {
                        for (topic, payload) in log.records_of(*partition).iter().skip(*next) {
                            let matches = |pattern: &Pattern| pattern.matches(topic);
                            if patterns.lock().expect("a lock").iter().any(matches) {
                                message(topic, Offset(*next as u64), *partition, payload)
                                    .encode(&mut lines);
                            }
                            *next += 1;
                        }
                    }
                }
                if out.lock().expect("a lock").write_all(&lines).is_err() {
                    return;
                }
            }
        });
    }
}

/// A running consumer, whose output is collected.
pub struct ConsumerProcess {
    child: Child,
    out: Arc<Mutex<Vec<String>>>,
    err: Arc<Mutex<Vec<String>>>,
}

impl ConsumerProcess {
    pub fn start(broker: &FakeBroker, dir: &Path, args: &[&str], env: &[(&str, &str)]) -> Self {
        let mut child = Command::new(env!("CARGO_BIN_EXE_aklight-consumer"))
            .env_clear()
            .envs(env.iter().copied())
            .args(["--brokers", &broker.address.to_string(), "--id", "c1"])
            .args(["--offsets-dir", dir.to_str().expect("text")])
            .args(args)
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .expect("started");
        let out = collect_lines(child.stdout.take().expect("piped"));
        let err = collect_lines(child.stderr.take().expect("piped"));
        Self { child, out, err }
    }

    pub fn lines(&self) -> Vec<String> {
        self.out.lock().expect("a lock").clone()
    }

    pub fn log(&self) -> String {
        self.err.lock().expect("a lock").join("\n")
    }

    pub fn count(&self, text: &str) -> usize {
        self.lines().iter().filter(|line| line.contains(text)).count()
    }

    pub async fn until_line(&self, text: &str) {
        until(&format!("a line with '{text}' in {:#?}\n{}", self.lines(), self.log()), || {
            self.count(text) > 0
        })
        .await;
    }

    pub fn signal(&self, signal: Signal) {
        let pid = Pid::from_raw(i32::try_from(self.child.id()).expect("a pid"));
        kill(pid, signal).expect("signalled");
    }

    /// Waits until the process ends. Returns its exit status, its output and its log.
    pub fn wait(mut self) -> (ExitStatus, Vec<String>, String) {
        let status = self.child.wait().expect("waited for");
        // Wait until stdout and stderr are read to the end. Each reading thread then drops its `Arc`.
        let deadline = Instant::now() + LONG;
        while Arc::strong_count(&self.out) > 1 || Arc::strong_count(&self.err) > 1 {
            assert!(Instant::now() < deadline, "the streams stay open");
            std::thread::sleep(Duration::from_millis(5));
        }
        (status, self.lines(), self.log())
    }

    /// Kills the process with SIGKILL. Returns what it printed.
    pub fn kill(self) -> Vec<String> {
        self.signal(Signal::SIGKILL);
        self.wait().1
    }
}

impl Drop for ConsumerProcess {
    fn drop(&mut self) {
        // A failed test must not leave a process running.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

fn collect_lines(stream: impl std::io::Read + Send + 'static) -> Arc<Mutex<Vec<String>>> {
    let lines = Arc::new(Mutex::new(Vec::new()));
    let collected = Arc::clone(&lines);
    std::thread::spawn(move || {
        for line in BufReader::new(stream).lines().map_while(Result::ok) {
            collected.lock().expect("a lock").push(line);
        }
    });
    lines
}

fn message<'a>(
    topic: &'a str,
    offset: Offset,
    partition: PartitionId,
    payload: &'a str,
) -> Reply<'a> {
    let (key, payload) = (b"k"[..].into(), payload.as_bytes().into());
    Reply::Message { topic, offset, partition, key, payload, attributes: Default::default() }
}
