//! An in-memory broker that speaks the line protocol on a real socket, with fault injection.
//!
//! It has two partitions, and a test may add records to others, as if streams had been created. It stores records,
//! recognizes duplicates by their sequence number, pushes new records to subscribers, and returns stored records on
//! request. A [`FaultPlan`] makes one connection fail at an exact point, which a real broker cannot do. A [`Fault`] and
//! the fields of [`BrokerState`] apply to all connections.

mod session;

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::net::{Shutdown, SocketAddr, TcpListener};
use std::os::fd::AsRawFd;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread::{self, JoinHandle};

use aklight_protocol::wire::{Command, ErrorCode};
use nix::sys::socket;
use serde_json::Value;
use session::Session;

/// The partition in which an ordered fake broker keeps the lease records at first. The key `consumers/c1` maps to it.
const LEASE_PARTITION: u32 = 1;

/// The number of partitions of the stream `default`. Replies name the others only while they have records.
const DEFAULT_PARTITIONS: usize = 2;

/// How one connection fails.
#[derive(Debug, Clone, Default)]
pub struct FaultPlan {
    /// Close the connection after the fake broker has stored this many records from it.
    pub drop_after: Option<usize>,
    /// When `drop_after` closes the connection, leave the last record unacknowledged although it was stored.
    pub drop_last_reply: bool,
    /// Send only half of the last reply before `drop_after` closes the connection.
    pub truncate_last_reply: bool,
    /// Pairs of a sequence number and an error. The record with that number is rejected once, with that error.
    pub rejections: Vec<(u64, ErrorCode)>,
    /// Close the connection when the first ACK arrives, without processing that ACK.
    pub lose_ack: bool,
    /// Never respond.
    pub unresponsive: bool,
    /// Never respond to a PRODUCE_ONCE.
    pub ignores_records: bool,
    /// Fail the commands that need a leader with `unavailable`. Producers can still register.
    pub leaderless: bool,
    /// The maximum number of bytes in one write to the socket.
    pub chunk: Option<usize>,
}

/// How all connections fail.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    /// Connections are closed at their next command.
    Down,
    /// Connections stay open, but no response or record is sent.
    Paused,
    /// Records are refused with `busy`.
    DiskFull,
    /// Probes are refused with `busy`, except in the partition of the leases.
    OnePartitionFull,
    /// Every command is refused with `unauthorized`.
    KeyRevoked,
    /// Commands get responses, but no record is pushed.
    SubscriptionStalled,
}

/// A record that the fake broker has stored.
#[derive(Debug, Clone, Default)]
pub struct StoredRecord {
    /// The id of the producer of a PRODUCE_ONCE record; empty for other records.
    pub producer: String,
    /// The sequence number of a PRODUCE_ONCE record; 0 for other records.
    pub sequence: u64,
    /// The topic.
    pub topic: String,
    /// The key.
    pub key: Vec<u8>,
    /// The payload.
    pub payload: Vec<u8>,
    /// The payload as JSON, or `Null` if it is not JSON.
    pub sample: Value,
}

impl StoredRecord {
    fn new(topic: &str, key: &[u8], payload: &[u8]) -> Self {
        let sample = serde_json::from_slice(payload).unwrap_or_default();
        Self {
            topic: topic.into(),
            key: key.into(),
            payload: payload.into(),
            sample,
            ..Self::default()
        }
    }

    /// Returns the payload as text.
    pub fn text(&self) -> String {
        String::from_utf8(self.payload.clone()).expect("text")
    }

    /// Returns the time of a sample, in Unix milliseconds.
    pub fn ts(&self) -> u64 {
        self.sample["ts"].as_u64().expect("a time")
    }

    /// Returns whether a sample is marked as late.
    pub fn is_late(&self) -> bool {
        self.sample["late"] == true
    }
}

/// What the fake broker has stored and received, and the faults that apply to all connections.
#[derive(Default)]
pub struct BrokerState {
    /// The records of each partition. The index of a record is its offset. Clearing one with an id above 1 deletes it.
    pub partitions: Vec<Vec<StoredRecord>>,
    /// The first unacknowledged offset of each persistent consumer, by partition.
    pub positions: HashMap<String, BTreeMap<u32, u64>>,
    /// The highest sequence number of each producer.
    pub highest: HashMap<String, u64>,
    /// The (connection number, sequence number) of each received record, in order of arrival.
    pub received_sequences: Vec<(usize, u64)>,
    /// The received lines, except PRODUCE_ONCE.
    pub lines: Vec<String>,
    /// The number of accepted connections.
    pub connections: usize,
    /// How often a consumer has registered.
    pub registrations: usize,
    /// The ids of the producers that have registered, with repetitions.
    pub producers: Vec<String>,
    /// The number of records that were received again.
    pub duplicates: usize,
    /// The number of records that were refused because their sequence number was too old.
    pub below_window: usize,

    /// Close each new connection at once.
    pub closed: bool,
    /// Apply [`FaultPlan::leaderless`] to every connection.
    pub isolated: bool,
    /// Report in CLUSTER that the partitions have no leader, but serve all commands.
    pub leaderless: bool,
    /// The partition in which an ordered fake broker stores lease records.
    pub lease_partition: u32,
    /// The states (`alive` or `dead`) that CLUSTER reports for other brokers, whose ids begin at 2.
    pub peers: Vec<&'static str>,
    /// How many of the next records under `alerts/` are refused with `busy`.
    pub busy: usize,
    /// Refuse lease records with `forbidden`.
    pub refuses_leases: bool,
    /// Once partition 0 has more than this number of records, store new ones without acknowledging them.
    pub stop_acking_after: Option<usize>,

    fault: Option<Fault>,
    is_ordered: bool,
    is_stopped: bool,
    plans: VecDeque<FaultPlan>,
    /// The partition and offset of each record, by producer and sequence number.
    offsets: HashMap<(String, u64), (u32, u64)>,
    /// The open connections, by their number.
    sessions: BTreeMap<usize, Session>,
}

impl BrokerState {
    /// Returns the lease records of an ordered fake broker.
    pub fn leases(&self) -> &[StoredRecord] {
        self.partitions
            .get(self.lease_partition as usize)
            .map(Vec::as_slice)
            .unwrap_or_default()
    }

    /// Stores a record, pushes it to the subscribers, and returns its offset.
    fn append(&mut self, record: StoredRecord, partition: u32) -> u64 {
        self.partitions.resize(
            self.partitions.len().max(partition as usize + 1),
            Vec::new(),
        );
        self.partitions[partition as usize].push(record);
        self.push();
        self.partitions[partition as usize].len() as u64 - 1
    }

    /// Sends each subscriber the records that it has not received yet.
    fn push(&mut self) {
        if !matches!(self.fault, Some(Fault::Paused | Fault::SubscriptionStalled)) {
            for session in self.sessions.values_mut() {
                session.push(&self.partitions);
            }
        }
    }

    fn disconnect_all(&mut self) {
        for session in std::mem::take(&mut self.sessions).into_values() {
            let _ = session.socket.shutdown(Shutdown::Both);
        }
    }
}

#[derive(Default)]
struct SharedState {
    state: Mutex<BrokerState>,
    fault_changed: Condvar,
}

impl SharedState {
    /// A panic in the thread of a connection poisons the lock, and so fails the test.
    fn lock(&self) -> MutexGuard<'_, BrokerState> {
        self.state.lock().expect("the fake broker has not panicked")
    }
}

/// The fake broker. It stops when this value is dropped.
pub struct FakeBroker {
    /// The address of its port, which stays reserved while the fake broker is stopped.
    pub address: SocketAddr,
    shared: Arc<SharedState>,
    /// The listening socket and the thread that accepts its connections, while the port is open.
    listener: Mutex<Option<(TcpListener, JoinHandle<()>)>>,
}

impl FakeBroker {
    /// Starts a fake broker that spreads records over both partitions by their sequence number. Each new connection
    /// takes the next of `plans`, as long as there is one.
    pub fn start(plans: Vec<FaultPlan>) -> Self {
        let broker = Self::unreachable();
        broker.lock().plans = plans.into();
        broker.restart();
        broker
    }

    /// Starts a fake broker that keeps all records in partition 0, and pushes them in that order. Only lease records go
    /// to partition 1, and a consumer's probes are not stored. So a test knows the offset of each of its records.
    pub fn start_ordered() -> Self {
        let broker = Self::start(Vec::new());
        broker.lock().is_ordered = true;
        broker
    }

    /// Returns a fake broker that is stopped.
    pub fn unreachable() -> Self {
        let address = aklight_app::port_reservation::reserve(0).expect("a port");
        let partitions = vec![Vec::new(); DEFAULT_PARTITIONS];
        let state = BrokerState {
            partitions,
            lease_partition: LEASE_PARTITION,
            ..BrokerState::default()
        };
        let shared = Arc::new(SharedState {
            state: state.into(),
            fault_changed: Condvar::new(),
        });
        Self {
            address,
            shared,
            listener: Mutex::default(),
        }
    }

    /// Closes the port and all connections.
    pub fn stop(&self) {
        let mut state = self
            .shared
            .state
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        state.is_stopped = true;
        state.disconnect_all();
        drop(state);
        if let Some((listener, thread)) = self.listener.lock().expect("a lock").take() {
            // Closing is not enough: a child that another test is starting has a copy of the descriptor.
            socket::shutdown(listener.as_raw_fd(), socket::Shutdown::Read)
                .expect("it stops listening");
            let _ = thread.join();
        }
    }

    /// Opens the port again. The records are kept, and new ones are acknowledged.
    pub fn restart(&self) {
        let mut state = self.lock();
        state.is_stopped = false;
        state.stop_acking_after = None;
        let listener = TcpListener::bind(self.address).expect("the reserved port");
        let shared = self.shared.clone();
        let accepting = listener.try_clone().expect("a copy");
        let thread = thread::spawn(move || {
            for socket in accepting.incoming() {
                let mut state = shared.lock();
                if state.is_stopped {
                    return;
                }
                if let (Ok(socket), false) = (socket, state.closed) {
                    let number = state.open_session(&socket);
                    let shared = shared.clone();
                    thread::spawn(move || session::serve(&socket, number, &shared));
                }
            }
        });
        *self.listener.lock().expect("a lock") = Some((listener, thread));
    }

    /// Returns the address as text.
    pub fn name(&self) -> String {
        self.address.to_string()
    }

    /// Locks the state. The fake broker handles no command meanwhile.
    pub fn lock(&self) -> MutexGuard<'_, BrokerState> {
        self.shared.lock()
    }

    /// Injects or clears a fault.
    pub fn set_fault(&self, fault: Option<Fault>) {
        let mut state = self.lock();
        state.fault = fault;
        state.push();
        self.shared.fault_changed.notify_all();
    }

    /// Closes all connections, and sets [`BrokerState::closed`].
    pub fn disconnect_all(&self, closed: bool) {
        let mut state = self.lock();
        state.closed = closed;
        state.disconnect_all();
    }

    /// Stores a record, pushes it to the subscribers, and returns its offset.
    pub fn append(&self, topic: &str, payload: &str, partition: u32) -> u64 {
        self.lock().append(
            StoredRecord::new(topic, b"k", payload.as_bytes()),
            partition,
        )
    }

    /// Appends a sample of a producer's CPU use to partition 0.
    pub fn sample(&self, producer: &str, ts: u64, value: f64) -> u64 {
        let payload = format!("{{\"ts\":{ts},\"value\":{value},\"unit\":\"percent\"}}");
        self.append(&format!("metrics/docker/{producer}/cpu"), &payload, 0)
    }

    /// Returns the payloads of all stored records, by partition.
    pub fn payloads(&self) -> Vec<Vec<String>> {
        self.lock()
            .partitions
            .iter()
            .map(|records| records.iter().map(StoredRecord::text).collect())
            .collect()
    }

    /// Returns the records of partition 0. Checks that only producers have connected, and have sent only JSON.
    pub fn records(&self) -> Vec<StoredRecord> {
        self.records_where(|_| true)
    }

    fn records_where(&self, is_wanted: impl Fn(&StoredRecord) -> bool) -> Vec<StoredRecord> {
        let state = self.lock();
        for line in &state.lines {
            let command = Command::decode(line.as_bytes());
            // A producer requests its scrape targets and the end of its logs on connections that begin with a PING.
            let is_expected = matches!(
                command,
                Ok(Command::RegisterProducer { .. }
                    | Command::Ping { .. }
                    | Command::Settings { .. }
                    | Command::Headers
                    | Command::Last { .. })
            );
            assert!(is_expected, "{line}");
        }

        assert!(
            state.partitions[0]
                .iter()
                .all(|record| !record.sample.is_null()),
            "not JSON"
        );

        state.partitions[0]
            .iter()
            .filter(|record| is_wanted(record))
            .cloned()
            .collect()
    }

    /// Returns the [`Self::records`] of one topic.
    pub fn records_in(&self, topic: &str) -> Vec<StoredRecord> {
        self.records_where(|record| record.topic == topic)
    }

    /// Returns the samples of a metric of the producer `p1`.
    pub fn records_of(&self, metric: &str) -> Vec<StoredRecord> {
        self.records_in(&format!("metrics/docker/p1/{metric}"))
    }

    /// Returns the states that were recorded under `alerts/{rule}/…`, in order.
    pub fn alert_states(&self, rule: &str) -> Vec<String> {
        let state = self.lock();
        let prefix = format!("alerts/{rule}/");
        let alerts = state.partitions[0]
            .iter()
            .filter(|record| record.topic.starts_with(&prefix));
        alerts
            .map(|record| record.sample["state"].as_str().expect("a state").to_owned())
            .collect()
    }
}

impl Drop for FakeBroker {
    fn drop(&mut self) {
        self.stop();
    }
}
