//! A fake broker, which stores records in memory. It accepts registrations and PRODUCE_ONCE, and
//! detects duplicates. It can be stopped and started again on the same port with its records, and it
//! can be made to stop responding.

use std::collections::HashMap;
use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread::JoinHandle;

use aklight_common::limits::{LINE_BYTES_MAX, SEQUENCE_WINDOW};
use aklight_protocol::wire::{Command, Line, LineDecoder};

/// A record that the fake broker has stored.
#[derive(Debug, Clone)]
pub struct StoredRecord {
    pub producer: String,
    pub sequence: u64,
    pub topic: String,
    pub key: String,
    pub sample: serde_json::Value,
}

impl StoredRecord {
    pub fn ts(&self) -> u64 {
        self.sample["ts"].as_u64().expect("a time")
    }

    pub fn is_late(&self) -> bool {
        self.sample["late"] == true
    }
}

#[derive(Default)]
struct BrokerState {
    records: Vec<StoredRecord>,
    /// The offset of each record, by producer and sequence.
    offsets: HashMap<(String, u64), usize>,
    highest: HashMap<String, u64>,
    duplicates: usize,
    below_window: usize,
    connections: Vec<TcpStream>,
}

struct Shared {
    state: Mutex<BrokerState>,
    /// The broker stops responding when the number of stored records exceeds this limit.
    mute_after: AtomicUsize,
    stopping: AtomicBool,
}

impl Shared {
    fn state(&self) -> MutexGuard<'_, BrokerState> {
        self.state.lock().expect("no test thread panicked")
    }
}

pub struct FakeBroker {
    address: SocketAddr,
    shared: Arc<Shared>,
    accepting: Option<JoinHandle<()>>,
}

impl FakeBroker {
    pub fn start() -> Self {
        let shared = Arc::new(Shared {
            state: Mutex::default(),
            mute_after: AtomicUsize::new(usize::MAX),
            stopping: AtomicBool::new(false),
        });
        // The port is reserved, so that it is still free when the broker restarts.
        let address = aklight_app::ports::reserve(0).expect("a port");
        let listener = TcpListener::bind(address).expect("the reserved port");
        let mut broker = Self { address, shared, accepting: None };
        broker.accept_on(listener);
        broker
    }

    fn accept_on(&mut self, listener: TcpListener) {
        let shared = self.shared.clone();
        self.accepting = Some(std::thread::spawn(move || {
            for stream in listener.incoming() {
                if shared.stopping.load(Ordering::SeqCst) {
                    return;
                }
                let stream = stream.expect("a connection");
                shared.state().connections.push(stream.try_clone().expect("a clone"));
                let shared = shared.clone();
                std::thread::spawn(move || serve(stream, &shared));
            }
        }));
    }

    /// Closes all connections and stops listening.
    pub fn stop(&mut self) {
        self.shared.stopping.store(true, Ordering::SeqCst);
        // Wakes the thread that accepts connections.
        let _ = TcpStream::connect(self.address);
        if let Some(accepting) = self.accepting.take() {
            accepting.join().expect("accepted");
        }
        for connection in self.shared.state().connections.drain(..) {
            let _ = connection.shutdown(Shutdown::Both);
        }
    }

    /// Listens again, with the records that were stored before.
    pub fn restart(&mut self) {
        self.shared.stopping.store(false, Ordering::SeqCst);
        self.mute_after(usize::MAX);
        self.accept_on(TcpListener::bind(self.address).expect("the same port"));
    }

    /// Stores records from now on, but sends no responses.
    pub fn mute(&self) {
        self.mute_after(0);
    }

    /// Makes the broker stop responding once it has stored more than `records` records. It continues
    /// to store records.
    pub fn mute_after(&self, records: usize) {
        self.shared.mute_after.store(records, Ordering::SeqCst);
    }

    /// Makes the broker behave as if another process had already sent records under the name
    /// `producer`, up to the number `sequence`.
    pub fn claim(&self, producer: &str, sequence: u64) {
        self.shared.state().highest.insert(producer.to_owned(), sequence);
    }

    /// Returns the number of stored records.
    pub fn count(&self) -> usize {
        self.shared.state().records.len()
    }

    pub fn address(&self) -> String {
        self.address.to_string()
    }

    pub fn records(&self) -> Vec<StoredRecord> {
        self.shared.state().records.clone()
    }

    /// Returns the samples of one of the producer's own metrics.
    pub fn records_of(&self, metric: &str) -> Vec<StoredRecord> {
        self.records_in(&format!("metrics/docker/p1/{metric}"))
    }

    /// Returns the records of a topic.
    pub fn records_in(&self, topic: &str) -> Vec<StoredRecord> {
        self.records().into_iter().filter(|record| record.topic == topic).collect()
    }

    /// Returns the number of duplicate records that the broker has received.
    pub fn duplicates(&self) -> usize {
        self.shared.state().duplicates
    }

    /// Returns how many records were refused because their sequence was too old.
    pub fn below_window(&self) -> usize {
        self.shared.state().below_window
    }
}

impl Drop for FakeBroker {
    fn drop(&mut self) {
        self.stop();
    }
}

fn serve(mut stream: TcpStream, shared: &Shared) {
    let mut decoder = LineDecoder::new(LINE_BYTES_MAX);
    let mut chunk = [0; 4096];
    let mut producer = String::new();
    loop {
        match stream.read(&mut chunk) {
            Ok(0) | Err(_) => return,
            Ok(read) => decoder.buffer().extend_from_slice(&chunk[..read]),
        }
        while let Some(Line::Complete(line)) = decoder.next_line() {
            let Some(response) = respond(&line, &mut producer, shared) else { continue };
            if stream.write_all(response.as_bytes()).is_err() {
                return;
            }
        }
    }
}

fn respond(line: &[u8], producer: &mut String, shared: &Shared) -> Option<String> {
    match Command::decode(line).expect("a command of the protocol") {
        Command::RegisterProducer { id, .. } => {
            id.clone_into(producer);
            Some("OK\n".to_owned())
        }
        Command::ProduceOnce { sequence, topic, key, payload } => {
            let mut state = shared.state();
            let highest = state.highest.entry(producer.clone()).or_default();
            *highest = sequence.max(*highest);
            if sequence < highest.saturating_sub(SEQUENCE_WINDOW) {
                state.below_window += 1;
                return Some("ERR|bad_sequence|too old\n".to_owned());
            }
            let offset = match state.offsets.get(&(producer.clone(), sequence)) {
                Some(offset) => {
                    let offset = *offset;
                    state.duplicates += 1;
                    offset
                }
                None => {
                    let offset = state.records.len();
                    state.records.push(StoredRecord {
                        producer: producer.clone(),
                        sequence,
                        topic: topic.to_owned(),
                        key: String::from_utf8(key.to_vec()).expect("text"),
                        sample: serde_json::from_slice(&payload).expect("JSON"),
                    });
                    state.offsets.insert((producer.clone(), sequence), offset);
                    offset
                }
            };
            let is_muted = state.records.len() > shared.mute_after.load(Ordering::SeqCst);
            (!is_muted).then(|| format!("ACK|{topic}|{offset}|0\n"))
        }
        other => panic!("unexpected command from a producer: {other:?}"),
    }
}
