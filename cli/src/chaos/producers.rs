//! The producers that put load on the cluster. They report the outcome of each record exactly as the broker reported
//! it.
//!
//! Plain producers send a record once: it is acknowledged, it is refused, or its outcome is unknown. Producers with
//! PRODUCE_ONCE repeat a record under the same sequence number until a broker has answered it, over any number of
//! connections. They must therefore neither lose nor duplicate a record. Both kinds pipeline their requests, and go to
//! another broker after a lost connection. Each connection has its own time limit for replies, so that some connections
//! survive the pause of a broker and others do not.
//!
//! ```text
//!                 ┌─ ACK ──────────────────────────► Acked
//!  send ─► `owed` ┼─ ERR ──────────────────────────► Refused, or Unknown
//!                 └─ connection lost, or no reply ─► Unknown
//! ```
//!
//! On each new connection, a producer with PRODUCE_ONCE first repeats the records that no broker has acknowledged or
//! permanently refused. After a temporary ERR, a producer waits for the outstanding replies before it opens the next
//! connection.
//!
//! Invariant: `owed` holds the requests that the broker has not answered yet on the current connection, in order.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use aklight_common::wire::{Command, ErrorCode, ProducerMode, Reply};
use aklight_oracle::{Once, Outcome, RecordId};
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};
use tokio::time::{MissedTickBehavior, interval, sleep};

use super::course::{Course, Stage};
use super::link::Link;
use super::witness::{Sending, TOPICS};

/// How often a producer sends the records that are due.
const TICK: Duration = Duration::from_millis(20);

/// The maximum number of unanswered records of one producer. The limit keeps a producer from flooding a
/// broker that hangs. It is well below the number that the protocol allows for the command PRODUCE_ONCE.
const OWED_MAX: usize = 512;

/// The number of different keys that one producer uses. About a quarter of its records are sent without
/// a key.
const KEYS: u32 = 12;

/// The range, in milliseconds, from which each connection's time limit for replies is chosen.
const PATIENCE_MS: std::ops::Range<u64> = 2_000..10_000;

/// The longest pause between two attempts to connect. It is short, because real clients switch to another broker at
/// once. It is not zero, because connecting to a closed port in a tight loop would test nothing.
const PAUSE_MS_MAX: u64 = 400;

/// One producer. This state is kept from one connection to the next.
pub struct ProducerTask {
    course: Course,
    number: u32,
    once: bool,
    records_per_second: f64,
    rng: SmallRng,
    broker: usize,
    sequence: u64,
    /// The records sent with PRODUCE_ONCE that no broker has answered yet, by sequence number.
    unanswered: BTreeMap<u64, Record>,
}

#[derive(Debug, Clone, Copy)]
struct Record {
    id: RecordId,
    key: u32,
    topic: u16,
}

/// A request that waits for its answer.
struct Owed {
    record: Record,
    sequence: Option<u64>,
}

impl ProducerTask {
    /// Creates a producer that has not sent anything yet.
    pub fn new(course: Course, number: u32, once: bool, records_per_second: f64) -> Self {
        let rng = SmallRng::seed_from_u64(course.seed ^ u64::from(number) << 32);
        let broker = usize::try_from(number).unwrap_or(0) % course.addresses.len();
        let unanswered = BTreeMap::new();
        Self { course, number, once, records_per_second, rng, broker, sequence: 0, unanswered }
    }

    /// Sends records until the sending phase of the run ends. Then waits until every record is answered or the run is
    /// over.
    pub async fn run(mut self) {
        let mut course = self.course.clone();
        tokio::select! {
            () = self.connections() => {}
            () = course.reaches(Stage::Over) => {}
        }
        let left = self.unanswered.len();
        if left > 0 {
            let text = format!(
                "producer {} got no answer for {left} records that it sent with PRODUCE_ONCE",
                self.number
            );
            self.course.witness.wrong(text);
        }
    }

    async fn connections(&mut self) {
        while !(self.course.is_at(Stage::Draining) && self.unanswered.is_empty()) {
            if let Err(reason) = self.connection().await {
                tracing::debug!(producer = self.number, %reason, "the connection ended");
            }
            self.broker = (self.broker + 1) % self.course.addresses.len();
            sleep(Duration::from_millis(self.rng.random_range(0..PAUSE_MS_MAX))).await;
        }
    }

    async fn connection(&mut self) -> Result<(), String> {
        let patience = Duration::from_millis(self.rng.random_range(PATIENCE_MS));
        let address = self.course.addresses[self.broker].clone();
        let mut link = Link::open(&address, patience, &self.course.clock).await?;
        if self.once {
            let (id, mode) =
                (format!("chaos-{}-{}", self.course.run, self.number), ProducerMode::Each);
            link.ask(&Command::RegisterProducer { id: &id, mode }, |reply| match reply {
                Reply::Ok => Ok(true),
                other => Err(format!("the broker answers REGISTER_PRODUCER with {other:?}")),
            })
            .await?;
        }
        let connection = self.course.witness.connection();
        let mut owed = VecDeque::new();
        let ended = self.converse(&mut link, connection, &mut owed).await;
        // The connection has ended, so the outcome of the unanswered records (`owed`) is unknown for now. A producer
        // that uses the command PRODUCE_ONCE sends them again and learns their outcome later.
        owed.iter().for_each(|owed: &Owed| self.answered(owed, Outcome::Unknown));
        ended
    }

    async fn converse(
        &mut self,
        link: &mut Link,
        connection: u32,
        owed: &mut VecDeque<Owed>,
    ) -> Result<(), String> {
        let repeats: Vec<u64> = self.unanswered.keys().copied().collect();
        for sequence in repeats {
            self.send(link, connection, owed, Some(sequence));
        }
        let mut tick = interval(TICK);
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let (mut due, mut leaves) = (0.0, false);
        loop {
            while let Some(line) = link.next_line()? {
                let reply = Reply::decode(&line).map_err(|error| error.to_string())?;
                leaves |= self.take(&reply, owed)?;
            }
            // `leaves` means that the producer wants to disconnect from this broker. It first waits for the outstanding
            // answers (`owed`), so that fewer records have an unknown outcome.
            leaves |= self.course.is_at(Stage::Draining);
            if leaves && owed.is_empty() {
                return Ok(());
            }
            tokio::select! {
                done = link.step() => done?,
                _ = tick.tick() => {
                    if !owed.is_empty() {
                        link.check_patience()?;
                    }
                    due += self.records_per_second * TICK.as_secs_f64();
                    while due >= 1.0 {
                        due -= 1.0;
                        if !leaves && owed.len() < OWED_MAX {
                            if owed.is_empty() {
                                link.begins_to_wait();
                            }
                            self.send(link, connection, owed, None);
                        }
                    }
                }
            }
        }
    }

    /// Sends a record again under its old sequence number, or sends a new one.
    fn send(
        &mut self,
        link: &mut Link,
        connection: u32,
        owed: &mut VecDeque<Owed>,
        again: Option<u64>,
    ) {
        let witness = &self.course.witness;
        let old = again.and_then(|sequence| Some((sequence, *self.unanswered.get(&sequence)?)));
        let (record, sequence) = match old {
            Some((sequence, record)) => {
                let Record { id, key, topic } = record;
                let once = Some(Once { producer: self.number, sequence });
                witness.sends_again(id, Sending { connection, key, topic, once });
                (record, Some(sequence))
            }
            None => {
                let sequence = self.once.then_some(self.sequence + 1);
                let once = sequence.map(|sequence| Once { producer: self.number, sequence });
                let (key, topic) = (key_of(&mut self.rng, self.number), topic_of(&mut self.rng));
                let id = witness.sends(Sending { connection, key, topic, once });
                let record = Record { id, key, topic };
                if let Some(sequence) = sequence {
                    self.sequence = sequence;
                    self.unanswered.insert(sequence, record);
                }
                (record, sequence)
            }
        };
        say(link, &self.course.witness.topic(record.topic), record, sequence);
        owed.push_back(Owed { record, sequence });
    }

    /// Handles the answer to the oldest request. Returns true if the producer should go to another broker.
    fn take(&mut self, reply: &Reply<'_>, owed: &mut VecDeque<Owed>) -> Result<bool, String> {
        let Some(first) = owed.pop_front() else {
            return Err(format!("the broker sent an unexpected reply: {reply:?}"));
        };
        match reply {
            Reply::Ack { offset, partition, .. } => {
                self.answered(&first, Outcome::Acked(*partition, *offset));
                if let Some(sequence) = first.sequence {
                    self.unanswered.remove(&sequence);
                }
                Ok(false)
            }
            Reply::Err(error) => {
                let outcome = match error.code {
                    ErrorCode::Unavailable | ErrorCode::Internal => Outcome::Unknown,
                    _ => Outcome::Refused,
                };
                self.answered(&first, outcome);
                if error.code.is_passing() {
                    return Ok(true);
                }
                let text = format!("producer {} was refused for good: {error}", self.number);
                self.course.witness.wrong(text.clone());
                if let Some(sequence) = first.sequence {
                    self.unanswered.remove(&sequence);
                }
                Err(text)
            }
            other => {
                owed.push_front(first);
                Err(format!("the broker answers PRODUCE with {other:?}"))
            }
        }
    }

    fn answered(&self, owed: &Owed, outcome: Outcome) {
        self.course.witness.answered(owed.record.id, outcome);
    }
}

/// Returns a random key that no other producer uses, or 0 for no key.
pub fn key_of(rng: &mut SmallRng, producer: u32) -> u32 {
    match rng.random_range(0..4) {
        0 => 0,
        _ => 1 + producer * KEYS + rng.random_range(0..KEYS),
    }
}

/// Returns a random topic id.
pub fn topic_of(rng: &mut SmallRng) -> u16 {
    rng.random_range(0..TOPICS)
}

/// Returns a key and a payload as they are sent. Both are numbers written as text; a missing key is empty.
pub fn fields(key: u32, record: RecordId) -> (Vec<u8>, Vec<u8>) {
    let key = if key == 0 { String::new() } else { key.to_string() };
    (key.into_bytes(), record.0.to_string().into_bytes())
}

fn say(link: &mut Link, topic: &str, record: Record, sequence: Option<u64>) {
    let (key, payload) = fields(record.key, record.id);
    let (key, payload) = (key.into(), payload.into());
    link.say(&match sequence {
        Some(sequence) => Command::ProduceOnce { sequence, topic, key, payload },
        None => Command::Produce { topic, key, payload },
    });
}
