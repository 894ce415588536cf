//! Clients that produce records continuously. If a broker does not reply, they fail over to the next one. They remember
//! the acknowledgements that they got.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use parking_lot::Mutex;

use super::{LineClient, wait_until};

/// The pause before the next broker is tried. It keeps clients from wasting CPU time while
/// they search for a running broker.
const RECONNECT_DELAY: Duration = Duration::from_millis(20);

/// The pause after each acknowledgement while the test waits for something else, which needs the CPU.
const BACKGROUND_PAUSE: Duration = Duration::from_millis(20);

/// For how many more records a client stays at full speed after a wait, so that the next fault interrupts writes.
const FULL_SPEED_RECORDS: usize = 200;

/// The number of keys of each client. There are several, so that both partitions get records.
const KEYS: u64 = 4;

/// Where a record is stored, and on which of a client's connections it was sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RecordPosition {
    pub partition: u32,
    pub offset: u64,
    connection: u64,
}

/// The acknowledgements that a client got: the partition and offset of each of its numbered
/// records.
pub struct AckLog {
    pub name: &'static str,
    once: bool,
    /// The number of records that the client sends before it waits for acknowledgements.
    window: u64,
    acks: Mutex<BTreeMap<u64, RecordPosition>>,
    /// The number of acknowledgements up to which the client does not pause.
    full_speed_until: AtomicUsize,
}

/// Two running clients. One uses PRODUCE, the other one PRODUCE_ONCE.
pub struct LoadGenerator {
    ended: Arc<AtomicBool>,
    clients: Vec<(Arc<AckLog>, JoinHandle<()>)>,
}

impl LoadGenerator {
    pub fn start(brokers: &[SocketAddr]) -> Self {
        Self::with_window(brokers, 8)
    }

    pub fn with_window(brokers: &[SocketAddr], window: u64) -> Self {
        let ended = Arc::new(AtomicBool::new(false));
        let clients = [("plain", false), ("once", true)].map(|(name, once)| {
            let ack_log = Arc::new(AckLog {
                name,
                once,
                window,
                acks: Mutex::default(),
                full_speed_until: FULL_SPEED_RECORDS.into(),
            });
            let brokers = brokers.to_vec();
            let ended = ended.clone();
            let own_log = ack_log.clone();
            let client = std::thread::spawn(move || produce(&brokers, &own_log, &ended));
            (ack_log, client)
        });
        Self {
            ended,
            clients: clients.into(),
        }
    }

    /// Waits until each client has got `additional` additional acknowledgements.
    pub fn wait_for_more(&self, additional: usize) {
        for (ack_log, _) in &self.clients {
            ack_log.full_speed_until.store(usize::MAX, Ordering::SeqCst);
        }

        let targets: Vec<_> = self
            .clients
            .iter()
            .map(|(ack_log, _)| ack_log.count() + additional)
            .collect();
        wait_until("the clients get acknowledgements", || {
            self.clients
                .iter()
                .zip(&targets)
                .all(|((ack_log, _), target)| ack_log.count() >= *target)
        });

        for (ack_log, _) in &self.clients {
            ack_log
                .full_speed_until
                .store(ack_log.count() + FULL_SPEED_RECORDS, Ordering::SeqCst);
        }
    }

    /// Stops the clients, and returns the acknowledgements that they got.
    pub fn stop(self) -> Vec<Arc<AckLog>> {
        self.ended.store(true, Ordering::SeqCst);
        let ended = self.clients.into_iter().map(|(ack_log, client)| {
            client.join().expect("a client ends");
            ack_log
        });
        ended.collect()
    }
}

impl AckLog {
    pub fn count(&self) -> usize {
        self.acks.lock().len()
    }

    /// Returns the line that produces a record.
    pub fn line(&self, number: u64) -> String {
        let name = self.name;
        let key = number % KEYS;
        if self.once {
            format!("PRODUCE_ONCE|{number}|load/{name}|{name}{key}|{number}")
        } else {
            format!("PRODUCE|load/{name}|{name}{key}|{number}")
        }
    }

    /// Returns the reply that a broker must give when the record is sent again.
    pub fn expected_ack(&self, number: u64) -> String {
        let position = self.acks.lock()[&number];
        format!(
            "ACK|load/{}|{}|{}",
            self.name, position.offset, position.partition
        )
    }

    pub fn numbers(&self) -> Vec<u64> {
        self.acks.lock().keys().copied().collect()
    }

    fn ack(&self, number: u64, line: &str, connection: u64) -> bool {
        let Some(line) = line.strip_prefix("ACK|") else {
            assert!(
                line.starts_with("ERR|unavailable|"),
                "{}: {line}",
                self.name
            );
            return false;
        };

        let numbers: Vec<u64> = line
            .split('|')
            .skip(1)
            .map(|field| field.parse().expect(line))
            .collect();
        let position = RecordPosition {
            partition: numbers[1] as u32,
            offset: numbers[0],
            connection,
        };
        let before = self.acks.lock().insert(number, position);
        let is_same =
            |b: RecordPosition| (b.partition, b.offset) == (position.partition, position.offset);
        assert!(before.is_none_or(is_same), "{number} got two positions");
        true
    }

    /// Compares the acknowledgements with the stored records. Checks that each acknowledged record is at its
    /// acknowledged partition and offset, that no record is stored twice, and that the records of
    /// one connection and one key are in order.
    pub fn check(&self, stored: &[(u32, u64, String)]) {
        let prefix = format!("load/{}|", self.name);
        let mut positions = BTreeMap::new();
        for (partition, offset, record) in stored {
            let Some(record) = record.strip_prefix(&prefix) else {
                continue;
            };
            let (_, number) = record.split_once('|').expect(record);
            let number: u64 = number.parse().expect(record);
            let before = positions.insert(number, (*partition, *offset));
            assert!(before.is_none(), "{} {number} is stored twice", self.name);
        }

        let mut last = BTreeMap::new();
        for (number, position) in self.acks.lock().iter() {
            let acked = (position.partition, position.offset);
            assert_eq!(
                positions.get(number),
                Some(&acked),
                "{} {number}",
                self.name
            );

            let key = (number % KEYS, position.connection);
            let before = last.insert(key, position.offset);
            let is_in_order = before.is_none_or(|before| before < position.offset);
            assert!(
                is_in_order,
                "{} {number} overtook another of its key",
                self.name
            );
        }
    }
}

/// Produces numbered records until `ended` is set. When a connection breaks, some records may be unacknowledged. A
/// client that uses PRODUCE_ONCE (`ack_log.once`) sends them again with the same numbers. A client that uses PRODUCE
/// does not, because they may already be stored.
fn produce(brokers: &[SocketAddr], ack_log: &AckLog, ended: &AtomicBool) {
    let mut next = 1;
    for (connection, address) in (0..).zip(brokers.iter().cycle()) {
        if ended.load(Ordering::SeqCst) {
            return;
        }
        // Connections are expected to break, because brokers are killed.
        if produce_on_connection(*address, ack_log, ended, connection, &mut next).is_err() {
            std::thread::sleep(RECONNECT_DELAY);
        }
    }
}

fn produce_on_connection(
    address: SocketAddr,
    ack_log: &AckLog,
    ended: &AtomicBool,
    connection: u64,
    next: &mut u64,
) -> io::Result<()> {
    let mut client = LineClient::try_connect(address)?;
    client.try_send(&format!("REGISTER_PRODUCER|{}", ack_log.name))?;
    // A broker that is stopping may close a new connection, and one that is starting may refuse it.
    let registered = client
        .try_line()?
        .filter(|line| !line.starts_with("ERR|unavailable|"));
    assert_eq!(registered.ok_or(io::ErrorKind::ConnectionAborted)?, "OK");

    let mut first_unacked = *next;
    let mut sent = *next;
    while !ended.load(Ordering::SeqCst) {
        let unsent = sent..first_unacked + ack_log.window;
        sent = unsent.end;
        let lines: Vec<_> = unsent.map(|number| ack_log.line(number)).collect();
        if !ack_log.once {
            *next = sent;
        }

        client.try_send(&lines.join("\n"))?;
        let Some(line) = client.try_line()? else {
            return Ok(());
        };
        if !ack_log.ack(first_unacked, &line, connection) {
            return Ok(());
        }

        first_unacked += 1;
        if ack_log.once {
            *next = first_unacked;
        }
        if ack_log.count() > ack_log.full_speed_until.load(Ordering::SeqCst) {
            std::thread::sleep(BACKGROUND_PAUSE);
        }
    }
    Ok(())
}
