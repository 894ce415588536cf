//! A client's connection: sends commands, and receives lines with a timeout.

use std::collections::VecDeque;

use aklight_common::queue::TOPIC_PREFIX;
use aklight_common::{BrokerId, Offset, PartitionId};
use aklight_oracle::{Event, ObservedRecord, RecordId};
use aklight_protocol::wire::{Command, Line, LineDecoder, Reply};
use aklight_store::reading::READ_TIMEOUT;
use bytes::Bytes;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};
use tokio::time::{Duration, timeout};

use super::{ClientContext, parse_number};
use crate::listeners::Protocol;

/// How long a client waits for a response. A broker takes at most 5 s to acknowledge or refuse a record. The other 3 s
/// allow for a broker that is paused in the meantime.
pub const RESPONSE_TIMEOUT: Duration = Duration::from_secs(8);

/// The maximum length of a line that a simulated client receives, in bytes.
const LINE_BYTES_MAX: usize = 1 << 16;

#[derive(Debug)]
pub struct ConnectionLost;

/// A connection to one broker.
pub struct Connection {
    stream: DuplexStream,
    decoder: LineDecoder,
    lines: VecDeque<Bytes>,
    pub broker: u64,
    /// The broker's incarnation when the connection was opened.
    pub incarnation: u32,
    /// The number that identifies this connection within the simulation.
    pub number: u32,
}

impl Connection {
    /// Connects to a random broker. The broker `avoid` is chosen only if no other broker is available.
    pub fn connect_any(ctx: &mut ClientContext, avoid: Option<u64>) -> Option<Self> {
        let mut brokers = ctx.listeners.brokers();
        if brokers.len() > 1 {
            brokers.retain(|broker| Some(*broker) != avoid);
        }
        let broker = *ctx.rng.pick(&brokers)?;
        Self::connect(ctx, broker)
    }

    pub fn connect(ctx: &ClientContext, broker: u64) -> Option<Self> {
        let (stream, incarnation) = ctx.listeners.connect(broker, Protocol::Line)?;
        Some(Self {
            stream,
            decoder: LineDecoder::new(LINE_BYTES_MAX),
            lines: VecDeque::new(),
            broker,
            incarnation,
            number: ctx.recorder.next_connection_id(),
        })
    }

    /// Sends several commands at once.
    pub async fn send(&mut self, commands: &[Command<'_>]) -> Result<(), ConnectionLost> {
        let mut lines = Vec::new();
        for command in commands {
            command.encode(&mut lines);
        }
        match timeout(RESPONSE_TIMEOUT, self.stream.write_all(&lines)).await {
            Ok(Ok(())) => Ok(()),
            _ => Err(ConnectionLost),
        }
    }

    /// Returns the next line, or `None` if no line arrives in time.
    pub async fn read_line(&mut self, wait: Duration) -> Result<Option<Bytes>, ConnectionLost> {
        loop {
            if let Some(line) = self.lines.pop_front() {
                return Ok(Some(line));
            }
            while let Some(line) = self.decoder.next_line() {
                match line {
                    Line::Complete(line) => self.lines.push_back(line),
                    Line::TooLong => return Err(ConnectionLost),
                }
            }

            if !self.lines.is_empty() {
                continue;
            }
            match timeout(wait, self.stream.read_buf(self.decoder.buffer())).await {
                Ok(Ok(0) | Err(_)) => return Err(ConnectionLost),
                Ok(Ok(_)) => {}
                Err(_) => return Ok(None),
            }
        }
    }

    /// Returns the response to a command. A missing response is an error.
    pub async fn read_response(&mut self) -> Result<Bytes, ConnectionLost> {
        self.read_line(RESPONSE_TIMEOUT)
            .await?
            .ok_or(ConnectionLost)
    }

    /// Sends a command, and returns an error if the response is not OK.
    pub async fn request_ok(&mut self, command: &Command<'_>) -> Result<(), ConnectionLost> {
        self.send(std::slice::from_ref(command)).await?;
        match Reply::decode(&self.read_response().await?) {
            Ok(Reply::Ok) => Ok(()),
            _ => Err(ConnectionLost),
        }
    }
}

/// Returns the record in a MESSAGE line, or `None` for other lines. A record of a queue is identified by a checksum of
/// its content (`RecordId::foreign`), because most such records are written by brokers and not by simulated clients.
pub fn observed_record(reply: &Reply<'_>) -> Option<ObservedRecord> {
    let Reply::Message {
        topic,
        offset,
        partition,
        key,
        payload,
        ..
    } = reply
    else {
        return None;
    };

    if topic.starts_with(TOPIC_PREFIX) {
        let digest = [topic.as_bytes(), key, payload]
            .into_iter()
            .fold(0, crc32c::crc32c_append);
        let record = RecordId::foreign(digest.into());
        let key = u32::MAX;
        let topic = u16::MAX;
        return Some(ObservedRecord {
            partition: *partition,
            offset: *offset,
            record,
            key,
            topic,
        });
    }

    let key = if key.is_empty() {
        0
    } else {
        parse_number(key, "k", u32::MAX)
    };
    let record = RecordId(parse_number(payload, "", u64::MAX >> 1));
    let topic = parse_number(topic.as_bytes(), "t/", u16::MAX);
    Some(ObservedRecord {
        partition: *partition,
        offset: *offset,
        record,
        key,
        topic,
    })
}

/// The result of a FETCH.
#[derive(Debug, Default)]
pub struct FetchResult {
    pub observed_records: Vec<ObservedRecord>,
    /// The offset at which the next FETCH continues.
    pub next: Option<Offset>,
}

/// A request for the newest data, with the time when it was sent. A response that is in time must include every record
/// that any client knew of before the request. A late response may be stale, because a broker that waits too long for a
/// leader replies from its own replica.
struct FreshRead {
    request_id: u64,
    at_us: u64,
}

impl FreshRead {
    fn start(ctx: &ClientContext) -> Self {
        Self {
            request_id: ctx.recorder.request_end_offsets(),
            at_us: ctx.recorder.now_us(),
        }
    }

    fn is_in_time(&self, ctx: &ClientContext) -> bool {
        u128::from(ctx.recorder.now_us() - self.at_us) < READ_TIMEOUT.as_micros()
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
    ) -> Result<Option<FetchResult>, ConnectionLost> {
        let fetch = Command::Fetch {
            pattern,
            offset,
            partition: Some(partition),
            max,
            wait_ms,
        };
        self.send(&[fetch]).await?;

        let mut fetched = FetchResult::default();
        loop {
            let line = self.read_response().await?;
            match Reply::decode(&line) {
                Ok(Reply::End { next, .. }) => {
                    fetched.next = next.and_then(|next| next.first().map(|(_, next)| *next));
                    return Ok(Some(fetched));
                }
                Ok(reply @ Reply::Message { .. }) => {
                    fetched.observed_records.extend(observed_record(&reply))
                }
                _ => return Ok(None),
            }
        }
    }

    /// Fetches records as [`Self::fetch`] does. If the response reached the end of the partition, reports this end to
    /// the oracle.
    pub async fn fetch_checked(
        &mut self,
        ctx: &ClientContext,
        partition: PartitionId,
        offset: Offset,
        max: u64,
        wait_ms: u64,
    ) -> Result<Option<FetchResult>, ConnectionLost> {
        let read = FreshRead::start(ctx);
        let fetched = self.fetch("#", partition, offset, max, wait_ms).await?;
        if let Some(FetchResult { observed_records: records, next: Some(next) }) = &fetched
            && (records.len() as u64) < max
            // With queues, retention leaves gaps in the log, so a non-empty response may stop before the log's end.
            && (records.is_empty() || !ctx.has_queues)
            && read.is_in_time(ctx)
        {
            self.report_end_offset(ctx, partition, *next, Some(read.request_id));
        }
        Ok(fetched)
    }

    /// Requests the newest record of each topic, and reports the response to the oracle.
    pub async fn fetch_latest(&mut self, ctx: &ClientContext) -> Result<(), ConnectionLost> {
        let read = FreshRead::start(ctx);
        self.send(&[Command::Last { pattern: "#" }]).await?;
        let mut latest = Vec::new();
        loop {
            match Reply::decode(&self.read_response().await?) {
                Ok(Reply::End { .. }) => break,
                Ok(reply @ Reply::Message { .. }) => latest.extend(observed_record(&reply)),
                _ => return Ok(()),
            }
        }

        for observed in &latest {
            ctx.recorder.observe(&Event::Read(*observed));
        }

        // A run with queues skips this check, because retention may have deleted all records of a topic.
        if read.is_in_time(ctx) && !ctx.has_queues {
            let request_id = read.request_id;
            ctx.recorder
                .observe(&Event::LatestObserved { request_id, latest });
        }
        Ok(())
    }

    /// Returns the start and end offsets of the partitions as this broker knows them, or `None` if the broker refuses
    /// the CLUSTER command. Reports the end offsets to the oracle. A broker that cannot reach a majority responds from
    /// its own data, so the end offsets may be stale, but they are never too high.
    pub async fn fetch_offset_ranges(
        &mut self,
        ctx: &ClientContext,
    ) -> Result<Option<Vec<(PartitionId, Offset, Offset)>>, ConnectionLost> {
        self.send(&[Command::Cluster]).await?;
        let mut ends = Vec::new();
        loop {
            let line = self.read_response().await?;
            match Reply::decode(&line) {
                Ok(Reply::End { .. }) => break,
                Ok(Reply::Partition { id, start, end, .. }) => ends.push((id, start, end)),
                Ok(Reply::Broker { .. }) => {}
                _ => return Ok(None),
            }
        }

        for (partition, _, end) in &ends {
            self.report_end_offset(ctx, *partition, *end, None);
        }
        Ok(Some(ends))
    }

    /// Reports the current end offsets of the partitions to the oracle. To get the offsets, this function registers a
    /// non-persistent consumer, because such a consumer begins at the current end offsets.
    pub async fn report_fresh_end_offsets(
        &mut self,
        ctx: &ClientContext,
    ) -> Result<(), ConnectionLost> {
        let request_id = ctx.recorder.request_end_offsets();
        let id = format!("r{}", self.number);
        self.send(&[Command::RegisterConsumer {
            id: &id,
            persistent: false,
        }])
        .await?;

        let line = self.read_response().await?;
        if let Ok(Reply::OkPositions(ends)) = Reply::decode(&line) {
            for (partition, end) in ends {
                self.report_end_offset(ctx, partition, end, Some(request_id));
            }
        }
        Ok(())
    }

    fn report_end_offset(
        &self,
        ctx: &ClientContext,
        partition: PartitionId,
        end: Offset,
        request_id: Option<u64>,
    ) {
        let broker = BrokerId(self.broker);
        let incarnation = self.incarnation;
        ctx.recorder.observe(&Event::EndOffsetObserved {
            broker,
            incarnation,
            partition,
            end,
            request_id,
        });
    }
}
