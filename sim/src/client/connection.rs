//! A client's connection: sends commands, and receives lines with a timeout.

use std::collections::VecDeque;

use aklight_common::queue::TOPIC_PREFIX;
use aklight_common::wire::{Command, Line, LineCutter, Reply};
use aklight_common::{BrokerId, Offset, PartitionId};
use aklight_oracle::{Event, RecordId, Seen};
use aklight_store::reading::READ_WAIT;
use bytes::Bytes;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};
use tokio::time::{Duration, timeout};

use super::{Kit, number_in};
use crate::gates::Protocol;

/// How long a client waits for an answer. A broker takes at most 5 s to acknowledge or refuse a record. The other 3 s
/// allow for a broker that is suspended in the meantime.
pub const PATIENCE: Duration = Duration::from_secs(8);

/// The maximum length of a line that a simulated client receives, in bytes.
const LINE_BYTES_MAX: usize = 1 << 16;

/// The error for a connection that is lost.
#[derive(Debug)]
pub struct Lost;

/// A connection to one broker.
pub struct Connection {
    stream: DuplexStream,
    cutter: LineCutter,
    waiting: VecDeque<Bytes>,
    /// The id of the broker.
    pub broker: u64,
    /// How many times the broker had been started when the connection was opened.
    pub life: u32,
    /// The number that identifies this connection within the simulation.
    pub number: u32,
}

impl Connection {
    /// Connects to a random broker. The broker `avoid` is chosen only if no other broker is available.
    pub fn to_any(kit: &mut Kit, avoid: Option<u64>) -> Option<Self> {
        let mut brokers = kit.gates.brokers();
        if brokers.len() > 1 {
            brokers.retain(|broker| Some(*broker) != avoid);
        }
        let broker = *kit.dice.pick(&brokers)?;
        Self::to(kit, broker)
    }

    /// Connects to the broker with the id `broker`.
    pub fn to(kit: &Kit, broker: u64) -> Option<Self> {
        let (stream, life) = kit.gates.connect(broker, Protocol::Line)?;
        Some(Self {
            stream,
            cutter: LineCutter::new(LINE_BYTES_MAX),
            waiting: VecDeque::new(),
            broker,
            life,
            number: kit.teller.connection(),
        })
    }

    /// Sends several commands at once.
    pub async fn send(&mut self, commands: &[Command<'_>]) -> Result<(), Lost> {
        let mut lines = Vec::new();
        for command in commands {
            command.encode(&mut lines);
        }
        match timeout(PATIENCE, self.stream.write_all(&lines)).await {
            Ok(Ok(())) => Ok(()),
            _ => Err(Lost),
        }
    }

    /// Returns the next line, or `None` if no line arrives in time.
    pub async fn line(&mut self, patience: Duration) -> Result<Option<Bytes>, Lost> {
        loop {
            if let Some(line) = self.waiting.pop_front() {
                return Ok(Some(line));
            }
            while let Some(line) = self.cutter.next_line() {
                match line {
                    Line::Whole(line) => self.waiting.push_back(line),
                    Line::TooLong => return Err(Lost),
                }
            }
            if !self.waiting.is_empty() {
                continue;
            }
            match timeout(patience, self.stream.read_buf(self.cutter.buffer())).await {
                Ok(Ok(0) | Err(_)) => return Err(Lost),
                Ok(Ok(_)) => {}
                Err(_) => return Ok(None),
            }
        }
    }

    /// Returns the answer to a command. A missing answer is an error.
    pub async fn answer(&mut self) -> Result<Bytes, Lost> {
        self.line(PATIENCE).await?.ok_or(Lost)
    }

    /// Sends a command, and returns an error if the answer is not OK.
    pub async fn ask_ok(&mut self, command: &Command<'_>) -> Result<(), Lost> {
        self.send(std::slice::from_ref(command)).await?;
        match Reply::decode(&self.answer().await?) {
            Ok(Reply::Ok) => Ok(()),
            _ => Err(Lost),
        }
    }
}

/// Returns the record in a MESSAGE line, or `None` for other lines. A record of a queue is identified by a checksum of
/// its content (`RecordId::foreign`), because most such records are written by brokers and not by simulated clients.
pub fn seen(reply: &Reply<'_>) -> Option<Seen> {
    let Reply::Message { topic, offset, partition, key, payload, .. } = reply else { return None };
    if topic.starts_with(TOPIC_PREFIX) {
        let digest = [topic.as_bytes(), key, payload].into_iter().fold(0, crc32c::crc32c_append);
        let (record, key, topic) = (RecordId::foreign(digest.into()), u32::MAX, u16::MAX);
        return Some(Seen { partition: *partition, offset: *offset, record, key, topic });
    }
    let key = if key.is_empty() { 0 } else { number_in(key, "k", u32::MAX) };
    let record = RecordId(number_in(payload, "", u64::MAX >> 1));
    let topic = number_in(topic.as_bytes(), "t/", u16::MAX);
    Some(Seen { partition: *partition, offset: *offset, record, key, topic })
}

/// The result of a FETCH.
#[derive(Debug, Default)]
pub struct Fetched {
    /// The records.
    pub seen: Vec<Seen>,
    /// The offset at which the next FETCH continues.
    pub next: Option<Offset>,
}

/// A request for the newest data, with the time when it was sent. A prompt answer must include every record that any
/// client knew of before the request. A late answer may be out of date, because a broker that waits too long for a
/// leader replies from its own copy.
struct Asked {
    question: u64,
    at_us: u64,
}

impl Asked {
    fn now(kit: &Kit) -> Self {
        Self { question: kit.teller.ask_ends(), at_us: kit.teller.now_us() }
    }

    fn is_answered_soon(&self, kit: &Kit) -> bool {
        u128::from(kit.teller.now_us() - self.at_us) < READ_WAIT.as_micros()
    }
}

impl Connection {
    /// Fetches records from one partition. Returns `None` if the broker refuses.
    pub async fn fetch(
        &mut self,
        pattern: &str,
        partition: PartitionId,
        offset: Offset,
        max: u64,
        wait_ms: u64,
    ) -> Result<Option<Fetched>, Lost> {
        let partition_asked = Some(partition);
        let fetch = Command::Fetch { pattern, offset, partition: partition_asked, max, wait_ms };
        self.send(&[fetch]).await?;
        let mut fetched = Fetched::default();
        loop {
            let line = self.answer().await?;
            match Reply::decode(&line) {
                Ok(Reply::End { next, .. }) => {
                    fetched.next = next.and_then(|next| next.first().map(|(_, next)| *next));
                    return Ok(Some(fetched));
                }
                Ok(reply @ Reply::Message { .. }) => fetched.seen.extend(seen(&reply)),
                _ => return Ok(None),
            }
        }
    }

    /// Fetches records as [`Self::fetch`] does. If the answer reached the end of the partition, reports this end to the
    /// oracle, which checks what the clients see.
    pub async fn fetch_on(
        &mut self,
        kit: &Kit,
        partition: PartitionId,
        offset: Offset,
        max: u64,
        wait_ms: u64,
    ) -> Result<Option<Fetched>, Lost> {
        let asked = Asked::now(kit);
        let fetched = self.fetch("#", partition, offset, max, wait_ms).await?;
        if let Some(Fetched { seen, next: Some(next) }) = &fetched
            && (seen.len() as u64) < max
            // With queues, retention leaves gaps in the log, so a non-empty answer may stop before the log's end.
            && (seen.is_empty() || !kit.has_queues)
            && asked.is_answered_soon(kit)
        {
            self.tell_end(kit, partition, *next, Some(asked.question));
        }
        Ok(fetched)
    }

    /// Asks for the newest record of each topic, and reports the answer to the oracle.
    pub async fn newest(&mut self, kit: &Kit) -> Result<(), Lost> {
        let asked = Asked::now(kit);
        self.send(&[Command::Last { pattern: "#" }]).await?;
        let mut newest = Vec::new();
        loop {
            match Reply::decode(&self.answer().await?) {
                Ok(Reply::End { .. }) => break,
                Ok(reply @ Reply::Message { .. }) => newest.extend(seen(&reply)),
                _ => return Ok(()),
            }
        }
        for seen in &newest {
            kit.teller.observe(&Event::Read(*seen));
        }
        // A run with queues skips this check, because retention may have deleted all records of a topic.
        if asked.is_answered_soon(kit) && !kit.has_queues {
            let question = asked.question;
            kit.teller.observe(&Event::NewestSeen { question, newest });
        }
        Ok(())
    }

    /// Returns the start and end offsets of the partitions as this broker knows them, or `None` if the broker refuses
    /// the CLUSTER command. Reports the end offsets to the test oracle. A broker that cannot reach a majority answers
    /// from its own data, so the end offsets may be out of date, but they are never too high.
    pub async fn ends(
        &mut self,
        kit: &Kit,
    ) -> Result<Option<Vec<(PartitionId, Offset, Offset)>>, Lost> {
        self.send(&[Command::Cluster]).await?;
        let mut ends = Vec::new();
        loop {
            let line = self.answer().await?;
            match Reply::decode(&line) {
                Ok(Reply::End { .. }) => break,
                Ok(Reply::Partition { id, start, end, .. }) => ends.push((id, start, end)),
                Ok(Reply::Broker { .. }) => {}
                _ => return Ok(None),
            }
        }
        for (partition, _, end) in &ends {
            self.tell_end(kit, *partition, *end, None);
        }
        Ok(Some(ends))
    }

    /// Reports the current end offsets of the partitions to the test oracle. To get the offsets, this function
    /// registers a non-persistent consumer, because such a consumer begins at the current end offsets.
    pub async fn fresh_ends(&mut self, kit: &Kit) -> Result<(), Lost> {
        let question = kit.teller.ask_ends();
        let id = format!("r{}", self.number);
        self.send(&[Command::RegisterConsumer { id: &id, persistent: false }]).await?;
        let line = self.answer().await?;
        if let Ok(Reply::OkPositions(ends)) = Reply::decode(&line) {
            for (partition, end) in ends {
                self.tell_end(kit, partition, end, Some(question));
            }
        }
        Ok(())
    }

    fn tell_end(&self, kit: &Kit, partition: PartitionId, end: Offset, question: Option<u64>) {
        let (broker, life) = (BrokerId(self.broker), self.life);
        kit.teller.observe(&Event::EndSeen { broker, life, partition, end, question });
    }
}
