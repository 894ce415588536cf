//! A small broker in memory with a real socket, which misbehaves as a test requires.
//!
//! It follows the protocol: it stores records, recognizes repeats by their sequence, sends new
//! records to subscribers, and returns stored records on request. The [`FaultPlan`] of a connection
//! makes exceptions: it can end the connection at a chosen command, before or after the reply,
//! reject chosen sequences, stop responding, or cut lines at any byte.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::io::{BufRead, BufReader, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread;
use std::time::{Duration, Instant};

use aklight_common::{BrokerId, Offset, PartitionId, Pattern};
use aklight_protocol::wire::{Command, ErrorCode, Reply};

pub const PARTITIONS: u32 = 2;

/// How one connection misbehaves.
#[derive(Debug, Clone, Default)]
pub struct FaultPlan {
    /// Close the connection after the fake broker has stored this many records from it.
    pub drop_after: Option<usize>,
    /// When `drop_after` closes the connection, leave the last record unacknowledged although it was stored. This
    /// simulates a lost acknowledgement.
    pub drop_last_reply: bool,
    /// Send only half of the last reply before `drop_after` closes the connection.
    pub truncate_last_reply: bool,
    /// Pairs of a sequence number and an error. The record with that number is rejected once, with
    /// that error.
    pub rejections: Vec<(u64, ErrorCode)>,
    /// Close the connection when the first ACK arrives, without processing that ACK.
    pub lose_ack: bool,
    /// Never respond.
    pub silent: bool,
    /// Never respond to a PRODUCE_ONCE.
    pub silent_for_records: bool,
    /// Act as if there were no leader. Commands that need a leader fail with `unavailable`,
    /// but producers can still register.
    pub leaderless: bool,
    /// The maximum number of bytes in one write to the socket.
    pub chunk: Option<usize>,
}

#[derive(Debug, Clone)]
pub struct StoredRecord {
    pub topic: String,
    pub key: Vec<u8>,
    pub payload: Vec<u8>,
    /// The sequence number of a PRODUCE_ONCE record; 0 for other records.
    pub sequence: u64,
}

#[derive(Default)]
pub struct BrokerState {
    pub partitions: Vec<Vec<StoredRecord>>,
    dedup: HashMap<(String, u64), (u32, u64)>,
    /// The next unacknowledged offset of each persistent consumer, by partition.
    pub positions: HashMap<String, BTreeMap<u32, u64>>,
    /// The received sequences as (connection, sequence), in the order of arrival.
    pub seen: Vec<(usize, u64)>,
    /// The received lines, except PRODUCE_ONCE.
    pub lines: Vec<String>,
    pub plans: VecDeque<FaultPlan>,
    pub connections: usize,
    /// Close each new connection at once.
    pub closed: bool,
    /// From now on, act on every connection as if there were no leader (see `FaultPlan::leaderless`).
    pub cut_off: bool,
    sessions: Vec<Session>,
}

struct Session {
    connection: usize,
    patterns: Vec<Pattern>,
    writer: TcpStream,
    chunk: Option<usize>,
}

pub struct FakeBroker {
    pub address: SocketAddr,
    inner: Arc<Mutex<BrokerState>>,
    stopped: Arc<AtomicBool>,
}

impl FakeBroker {
    pub fn start(plans: Vec<FaultPlan>) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let address = listener.local_addr().expect("an address");
        let inner = BrokerState {
            partitions: vec![Vec::new(); PARTITIONS as usize],
            plans: plans.into(),
            ..BrokerState::default()
        };
        let inner = Arc::new(Mutex::new(inner));
        let stopped = Arc::new(AtomicBool::new(false));
        let (shared, stop) = (Arc::clone(&inner), Arc::clone(&stopped));
        thread::spawn(move || {
            for stream in listener.incoming() {
                if stop.load(Ordering::SeqCst) {
                    return;
                }
                let stream = stream.expect("a connection");
                let shared = Arc::clone(&shared);
                thread::spawn(move || serve(&stream, &shared));
            }
        });
        Self { address, inner, stopped }
    }

    pub fn name(&self) -> String {
        self.address.to_string()
    }

    pub fn lock(&self) -> MutexGuard<'_, BrokerState> {
        self.inner.lock().expect("no test thread panicked")
    }

    /// Stores a record in a partition, and pushes it to the subscribers.
    pub fn append(&self, topic: &str, payload: &str, partition: u32) -> u64 {
        let record = StoredRecord {
            topic: topic.to_owned(),
            key: Vec::new(),
            payload: payload.as_bytes().to_vec(),
            sequence: 0,
        };
        self.lock().append(record, partition)
    }

    /// Closes all connections. If `closed` is true, new connections are closed at once too.
    pub fn disconnect_all(&self, closed: bool) {
        let mut inner = self.lock();
        inner.closed = closed;
        for session in inner.sessions.drain(..) {
            let _ = session.writer.shutdown(Shutdown::Both);
        }
    }

    /// Stops the broker. Its port rejects connections from then on.
    pub fn stop(&self) {
        self.stopped.store(true, Ordering::SeqCst);
        let _ = TcpStream::connect(self.address);
        self.disconnect_all(true);
        eventually("the port is closed", || TcpStream::connect(self.address).is_err());
    }

    /// Returns the payloads of all stored records, by partition.
    pub fn payloads(&self) -> Vec<Vec<String>> {
        let text = |record: &StoredRecord| String::from_utf8(record.payload.clone()).expect("text");
        self.lock().partitions.iter().map(|p| p.iter().map(text).collect()).collect()
    }
}

impl Drop for FakeBroker {
    fn drop(&mut self) {
        self.stopped.store(true, Ordering::SeqCst);
        let _ = TcpStream::connect(self.address);
        if let Ok(mut inner) = self.inner.lock() {
            for session in inner.sessions.drain(..) {
                let _ = session.writer.shutdown(Shutdown::Both);
            }
        }
    }
}

impl BrokerState {
    fn append(&mut self, record: StoredRecord, partition: u32) -> u64 {
        let offset = self.partitions[partition as usize].len() as u64;
        let line = message(&record, offset, partition);
        for session in &self.sessions {
            if session.patterns.iter().any(|p| p.matches(&record.topic)) {
                write(&session.writer, &line, session.chunk);
            }
        }
        self.partitions[partition as usize].push(record);
        offset
    }

    fn produce(&mut self, id: &str, sequence: u64, record: StoredRecord) -> (u32, u64) {
        let partition = if sequence == 0 { 0 } else { (sequence % u64::from(PARTITIONS)) as u32 };
        if sequence == 0 {
            return (partition, self.append(record, partition));
        }
        if let Some(position) = self.dedup.get(&(id.to_owned(), sequence)) {
            return *position;
        }
        let offset = self.append(record, partition);
        self.dedup.insert((id.to_owned(), sequence), (partition, offset));
        (partition, offset)
    }

    fn ends(&self) -> Vec<(PartitionId, Offset)> {
        let end =
            |(n, p): (usize, &Vec<StoredRecord>)| (PartitionId(n as u32), Offset(p.len() as u64));
        self.partitions.iter().enumerate().map(end).collect()
    }

    fn listing(&self, pattern: &str, from: u64, partition: Option<u32>, max: u64) -> Vec<u8> {
        let pattern = Pattern::new(pattern).expect("a pattern");
        let (mut out, mut count, mut next) = (Vec::new(), 0, Vec::new());
        for (number, records) in self.partitions.iter().enumerate() {
            let number = number as u32;
            if partition.is_some_and(|requested| requested != number) {
                continue;
            }
            let mut at = from;
            for (offset, record) in records.iter().enumerate().skip(from as usize) {
                if count == max {
                    break;
                }
                at = offset as u64 + 1;
                if pattern.matches(&record.topic) {
                    out.extend(message(record, offset as u64, number));
                    count += 1;
                }
            }
            next.push((PartitionId(number), Offset(at)));
        }
        Reply::End { count, next: Some(next) }.encode(&mut out);
        out
    }
}

fn message(record: &StoredRecord, offset: u64, partition: u32) -> Vec<u8> {
    encode(&Reply::Message {
        topic: &record.topic,
        offset: Offset(offset),
        partition: PartitionId(partition),
        key: record.key.as_slice().into(),
        payload: record.payload.as_slice().into(),
        attributes: Default::default(),
    })
}

fn encode(reply: &Reply<'_>) -> Vec<u8> {
    let mut line = Vec::new();
    reply.encode(&mut line);
    line
}

fn write(mut stream: &TcpStream, bytes: &[u8], chunk: Option<usize>) {
    for part in bytes.chunks(chunk.unwrap_or(usize::MAX)) {
        // The write fails if the client has closed the connection. The error is ignored, because
        // such a client needs no reply.
        let _ = stream.write_all(part);
    }
}

struct ConnectionState {
    connection: usize,
    plan: FaultPlan,
    stored: usize,
    producer: String,
    consumer: Option<(String, bool)>,
}

fn serve(stream: &TcpStream, shared: &Mutex<BrokerState>) {
    stream.set_nodelay(true).expect("nodelay");
    let mut peer = {
        let mut inner = shared.lock().expect("lock");
        if inner.closed {
            return;
        }
        let plan = inner.plans.pop_front().unwrap_or_default();
        inner.connections += 1;
        let connection = inner.connections;
        let writer = stream.try_clone().expect("a writer");
        let chunk = plan.chunk;
        inner.sessions.push(Session { connection, patterns: Vec::new(), writer, chunk });
        ConnectionState { connection, plan, stored: 0, producer: String::new(), consumer: None }
    };
    let mut reader = BufReader::new(stream);
    let mut line = Vec::new();
    loop {
        line.clear();
        if !matches!(reader.read_until(b'\n', &mut line), Ok(read) if read > 0) {
            break;
        }
        line.pop();
        if peer.plan.silent {
            continue;
        }
        // The lock is held until the reply is written. This keeps the replies in order, and prevents a pushed record
        // from being written between the lines of a reply.
        let mut inner = shared.lock().expect("lock");
        if !inner.sessions.iter().any(|s| s.connection == peer.connection) {
            return;
        }
        let (reply, keep_open) = handle_line(&line, &mut peer, &mut inner);
        write(stream, &reply, peer.plan.chunk);
        if !keep_open {
            break;
        }
    }
    let _ = stream.shutdown(Shutdown::Both);
    let mut inner = shared.lock().expect("lock");
    inner.sessions.retain(|s| s.connection != peer.connection);
}

/// Returns the reply, and whether the connection stays open.
fn handle_line(
    line: &[u8],
    peer: &mut ConnectionState,
    inner: &mut BrokerState,
) -> (Vec<u8>, bool) {
    let command = match Command::decode(line) {
        Ok(command) => command,
        Err(error) => return (encode(&Reply::Err(error)), true),
    };
    if !matches!(command, Command::ProduceOnce { .. }) {
        inner.lines.push(String::from_utf8_lossy(line).into_owned());
    }
    let needs_leader =
        !matches!(command, Command::RegisterProducer { .. } | Command::Ping { .. } | Command::Quit);
    let is_leaderless = inner.cut_off || peer.plan.leaderless;
    if command == Command::Cluster {
        return (cluster(inner, (!is_leaderless).then_some(BrokerId(1))), true);
    }
    if is_leaderless && needs_leader {
        if let Command::ProduceOnce { sequence, .. } = command {
            inner.seen.push((peer.connection, sequence));
        }
        return (encode(&Reply::Err(ErrorCode::Unavailable.with_message("no leader"))), true);
    }
    let reply = match command {
        Command::RegisterProducer { id, .. } => {
            peer.producer = id.to_owned();
            Reply::Ok
        }
        Command::ProduceOnce { sequence, topic, key, payload } => {
            let record = StoredRecord {
                topic: topic.to_owned(),
                key: key.into_owned(),
                payload: payload.into_owned(),
                sequence,
            };
            return produce(sequence, record, peer, inner);
        }
        Command::Produce { topic, key, payload } => {
            let (key, payload) = (key.into_owned(), payload.into_owned());
            let record = StoredRecord { topic: topic.to_owned(), key, payload, sequence: 0 };
            let (partition, offset) = inner.produce("", 0, record);
            Reply::Ack { topic, offset: Offset(offset), partition: PartitionId(partition) }
        }
        Command::RegisterConsumer { id, persistent } => {
            peer.consumer = Some((id.to_owned(), persistent));
            let ends = inner.ends();
            if !persistent {
                return (encode(&Reply::OkPositions(ends)), true);
            }
            let first = || ends.iter().map(|(p, o)| (p.0, o.0)).collect();
            let positions = inner.positions.entry(id.to_owned()).or_insert_with(first);
            let positions = positions.iter().map(|(p, o)| (PartitionId(*p), Offset(*o))).collect();
            Reply::OkPositions(positions)
        }
        Command::Subscribe { pattern } => return (subscribe(pattern, peer, inner), true),
        Command::Ack { .. } if peer.plan.lose_ack => return (Vec::new(), false),
        Command::Ack { offset, partition, .. } => {
            if partition.0 >= PARTITIONS {
                Reply::Err(ErrorCode::BadNumber.with_message("there is no such partition"))
            } else {
                if let Some((id, true)) = &peer.consumer {
                    let positions = inner.positions.get_mut(id).expect("registered");
                    let position = positions.entry(partition.0).or_default();
                    *position = (*position).max(offset.0 + 1);
                }
                return (Vec::new(), true);
            }
        }
        Command::Fetch { pattern, offset, partition, max, .. } => {
            return (inner.listing(pattern, offset.0, partition.map(|p| p.0), max), true);
        }
        Command::Cluster => unreachable!("handled above"),
        Command::Topics { .. } => {
            let mut out = encode(&Reply::Topic { name: "metrics/a", records: 3 });
            Reply::End { count: 1, next: None }.encode(&mut out);
            return (out, true);
        }
        Command::Last { .. } => {
            let record = inner.partitions[0].last().expect("a record");
            let mut out = message(record, inner.partitions[0].len() as u64 - 1, 0);
            Reply::End { count: 1, next: None }.encode(&mut out);
            return (out, true);
        }
        Command::Ping { token } => return (encode(&Reply::Pong(token)), true),
        Command::Quit => return (encode(&Reply::Bye), false),
        other => panic!("the fake does not know {other:?}"),
    };
    (encode(&reply), true)
}

fn produce(
    sequence: u64,
    record: StoredRecord,
    peer: &mut ConnectionState,
    inner: &mut BrokerState,
) -> (Vec<u8>, bool) {
    inner.seen.push((peer.connection, sequence));
    if peer.plan.silent_for_records {
        return (Vec::new(), true);
    }
    if let Some(at) = peer.plan.rejections.iter().position(|(s, _)| *s == sequence) {
        let (_, code) = peer.plan.rejections.remove(at);
        return (encode(&Reply::Err(code.with_message("injected by the fault plan"))), true);
    }
    let topic = record.topic.clone();
    let producer = peer.producer.clone();
    assert!(!producer.is_empty(), "a producer registers before it sends");
    let (partition, offset) = inner.produce(&producer, sequence, record);
    peer.stored += 1;
    let last = peer.plan.drop_after.is_some_and(|after| peer.stored >= after);
    if last && peer.plan.drop_last_reply {
        return (Vec::new(), false);
    }
    let (offset, partition) = (Offset(offset), PartitionId(partition));
    let mut reply = encode(&Reply::Ack { topic: &topic, offset, partition });
    if last && peer.plan.truncate_last_reply {
        reply.truncate(reply.len() / 2);
    }
    (reply, !last)
}

fn subscribe(pattern: &str, peer: &ConnectionState, inner: &mut BrokerState) -> Vec<u8> {
    let pattern = Pattern::new(pattern).expect("a pattern");
    let mut out = encode(&Reply::Ok);
    if let Some((id, true)) = &peer.consumer {
        for (partition, from) in &inner.positions[id] {
            let records = inner.partitions[*partition as usize].iter().enumerate();
            for (offset, record) in records.skip(*from as usize) {
                if pattern.matches(&record.topic) {
                    out.extend(message(record, offset as u64, *partition));
                }
            }
        }
    }
    let session = inner.sessions.iter_mut().find(|s| s.connection == peer.connection);
    session.expect("its session").patterns.push(pattern);
    out
}

/// Returns the reply to CLUSTER. A broker that is cut off from the others replies too, but names no leader.
fn cluster(inner: &BrokerState, leader: Option<BrokerId>) -> Vec<u8> {
    let (id, address, state) = (BrokerId(1), "127.0.0.1:7000", "alive");
    let mut out = encode(&Reply::Broker { id, address, state });
    for (partition, end) in inner.ends() {
        let start = Offset(0);
        Reply::Partition { id: partition, leader, start, end }.encode(&mut out);
    }
    Reply::End { count: 1 + u64::from(PARTITIONS), next: None }.encode(&mut out);
    out
}

/// Waits for a condition, for at most ten seconds.
#[track_caller]
pub fn eventually(what: &str, mut condition: impl FnMut() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(10);
    while !condition() {
        assert!(Instant::now() < deadline, "not within ten seconds: {what}");
        thread::sleep(Duration::from_millis(2));
    }
}
