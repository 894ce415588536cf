//! A client's connection: sends commands, and receives lines with a timeout.

use std::collections::VecDeque;
use std::io;

use aklight_common::{BrokerId, Offset, PartitionId};
use aklight_oracle::{Event, ObservedRecord};
use aklight_protocol::wire::{
    Command, Line, LineDecoder, ProduceOptions, ProducerMode, Reply, batch,
};
use bytes::Bytes;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::time::{Duration, timeout};

use crate::{ClientHarness, EventRecorder};

/// Why a client leaves its connection.
#[derive(Debug, thiserror::Error)]
pub enum ConnectionError {
    /// The connection cannot be opened, or is broken.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// The broker has closed the connection.
    #[error("the broker closed the connection")]
    Closed,
    /// The broker has not responded in time.
    #[error("no reply for {0:?}")]
    TimedOut(Duration),
    /// A line exceeds the limit of the connection.
    #[error("a line is too long to be a reply")]
    LineTooLong,
    /// The broker has sent this line, which is an error or does not fit the request.
    #[error("unexpected reply: {}", .0.escape_ascii())]
    UnexpectedReply(Bytes),
    /// The broker refuses a FETCH at this offset, or returns no higher offset.
    #[error("FETCH does not get past offset {0}")]
    FetchStalled(Offset),
}

trait Transport: AsyncRead + AsyncWrite + Send + Sync + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Sync + Unpin> Transport for T {}

/// The identity and the limits of a connection.
#[derive(Debug, Clone, Copy)]
pub struct ConnectionInfo {
    /// The id of the broker.
    pub broker: u64,
    /// A number that changes whenever the broker restarts. It may change more often.
    pub incarnation: u32,
    /// The number that identifies this connection within the run.
    pub number: u32,
    /// How long the client waits for a response.
    pub response_timeout: Duration,
    /// The maximum length of a received line, in bytes.
    pub line_bytes_max: usize,
}

/// A partition as one broker knows it.
#[derive(Debug, Clone, Copy)]
pub struct OffsetRange {
    /// The id of the partition.
    pub partition: PartitionId,
    /// Whether the broker knows a leader.
    pub has_leader: bool,
    /// The first offset that retention has kept.
    pub start: Offset,
    /// The offset after the last record.
    pub end: Offset,
}

/// The result of a FETCH.
#[derive(Debug, Default)]
pub struct FetchResult {
    /// The records, in the order of the response.
    pub observed_records: Vec<ObservedRecord>,
    /// The offset at which the next FETCH continues.
    pub next: Option<Offset>,
}

/// The value of the header that makes a record compressible.
pub const PADDING: [u8; 256] = [b'-'; 256];

/// Adds [`PADDING`] to the record of a command.
fn with_padding(command: Command<'_>) -> Command<'_> {
    let sequence = match command {
        Command::ProduceOnce { sequence, .. } => Some(sequence),
        _ => None,
    };
    let (Command::Produce {
        topic,
        key,
        payload,
    }
    | Command::ProduceOnce {
        topic,
        key,
        payload,
        ..
    }) = command
    else {
        return command;
    };

    let mut options = Box::new(ProduceOptions {
        sequence,
        ..ProduceOptions::default()
    });
    options.attributes.push("padding", &PADDING);
    Command::ProduceWith {
        options,
        topic,
        key,
        payload,
    }
}

/// A connection to one broker.
pub struct Connection {
    stream: Box<dyn Transport>,
    decoder: LineDecoder,
    lines: VecDeque<Bytes>,
    /// The number of BATCH commands whose OK has not arrived.
    batches: usize,
    info: ConnectionInfo,
}

impl Connection {
    /// Wraps a stream that is connected to a broker's port for the line protocol.
    pub fn new(
        stream: impl AsyncRead + AsyncWrite + Send + Sync + Unpin + 'static,
        info: ConnectionInfo,
    ) -> Self {
        Self {
            stream: Box::new(stream),
            decoder: LineDecoder::new(info.line_bytes_max),
            lines: VecDeque::new(),
            batches: 0,
            info,
        }
    }

    /// Connects to a random broker. The broker `avoid` is chosen only if no other broker is available.
    pub async fn connect_any(ctx: &mut impl ClientHarness, avoid: Option<u64>) -> Option<Self> {
        let mut brokers = ctx.brokers();
        if brokers.len() > 1 {
            brokers.retain(|broker| Some(*broker) != avoid);
        }
        let broker = *ctx.rng().pick(&brokers)?;
        ctx.connect(broker).await.ok()
    }

    /// Returns the id of the broker.
    pub fn broker(&self) -> u64 {
        self.info.broker
    }

    /// Returns the number that identifies this connection within the run.
    pub fn number(&self) -> u32 {
        self.info.number
    }

    /// Sends several commands at once.
    pub async fn send(&mut self, commands: &[Command<'_>]) -> Result<(), ConnectionError> {
        let mut lines = Vec::new();
        for command in commands {
            command.encode(&mut lines);
        }
        self.write(&lines).await
    }

    /// Sends commands that produce records. Every second connection sends them as one compressed batch, and gives each
    /// record a header that makes compression worthwhile for the broker too.
    pub async fn send_records(
        &mut self,
        commands: Vec<Command<'_>>,
    ) -> Result<(), ConnectionError> {
        if self.info.number.is_multiple_of(2) {
            return self.send(&commands).await;
        }

        let mut lines = Vec::new();
        for command in commands {
            with_padding(command).encode(&mut lines);
        }
        if let Some(line) = batch::encode(&lines) {
            self.batches += 1;
            lines = line;
        }
        self.write(&lines).await
    }

    async fn write(&mut self, lines: &[u8]) -> Result<(), ConnectionError> {
        let limit = self.info.response_timeout;
        match timeout(limit, self.stream.write_all(lines)).await {
            Ok(written) => Ok(written?),
            Err(_) => Err(ConnectionError::TimedOut(limit)),
        }
    }

    /// Returns the next line, or `None` if no line arrives in time.
    pub async fn read_line(&mut self, wait: Duration) -> Result<Option<Bytes>, ConnectionError> {
        loop {
            if let Some(line) = self.lines.pop_front() {
                return Ok(Some(line));
            }
            while let Some(line) = self.decoder.next_line() {
                match line {
                    Line::Complete(line) if self.batches > 0 && line == "OK" => self.batches -= 1,
                    Line::Complete(line) => self.lines.push_back(line),
                    Line::TooLong => return Err(ConnectionError::LineTooLong),
                }
            }
            if !self.lines.is_empty() {
                continue;
            }

            match timeout(wait, self.stream.read_buf(self.decoder.buffer())).await {
                Ok(Ok(0)) => return Err(ConnectionError::Closed),
                Ok(Ok(_)) => {}
                Ok(Err(error)) => return Err(error.into()),
                Err(_) => return Ok(None),
            }
        }
    }

    /// Returns the response to a command. A missing response is an error.
    pub async fn read_response(&mut self) -> Result<Bytes, ConnectionError> {
        let limit = self.info.response_timeout;
        self.read_line(limit)
            .await?
            .ok_or(ConnectionError::TimedOut(limit))
    }

    /// Sends a command, and returns the first line of the response.
    pub async fn request(&mut self, command: &Command<'_>) -> Result<Bytes, ConnectionError> {
        self.send(std::slice::from_ref(command)).await?;
        self.read_response().await
    }

    /// Sends a command, and returns an error if the response is not OK.
    pub async fn request_ok(&mut self, command: &Command<'_>) -> Result<(), ConnectionError> {
        let line = self.request(command).await?;
        if !matches!(Reply::decode(&line), Ok(Reply::Ok)) {
            return Err(ConnectionError::UnexpectedReply(line));
        }
        Ok(())
    }

    /// Registers a producer, so that it can send PRODUCE_ONCE.
    pub async fn register_producer(&mut self, id: &str) -> Result<(), ConnectionError> {
        let mode = ProducerMode::PerRecord;
        self.request_ok(&Command::RegisterProducer { id, mode })
            .await
    }

    /// Registers a consumer, and returns its position in each partition.
    pub async fn register_consumer(
        &mut self,
        id: &str,
        persistent: bool,
    ) -> Result<Vec<(PartitionId, Offset)>, ConnectionError> {
        let line = self
            .request(&Command::RegisterConsumer { id, persistent })
            .await?;
        if let Ok(Reply::OkPositions(positions)) = Reply::decode(&line) {
            return Ok(positions);
        }
        Err(ConnectionError::UnexpectedReply(line))
    }

    /// Fetches records from one partition. Returns `None` if the broker refuses.
    pub async fn fetch(
        &mut self,
        ctx: &impl ClientHarness,
        pattern: &str,
        partition: PartitionId,
        offset: Offset,
        max: u64,
        wait_ms: u64,
    ) -> Result<Option<FetchResult>, ConnectionError> {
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
                    fetched.next = next.and_then(|next| next.first().map(|(_, offset)| *offset));
                    return Ok(Some(fetched));
                }
                Ok(reply @ Reply::Message { .. }) => {
                    fetched.observed_records.extend(ctx.parse_record(&reply));
                }
                _ => return Ok(None),
            }
        }
    }

    /// Returns the partitions as this broker knows them. A broker that cannot reach a majority responds from its own
    /// data, so the end offsets may be stale, but they are never too high.
    pub async fn offset_ranges(&mut self) -> Result<Vec<OffsetRange>, ConnectionError> {
        self.send(&[Command::Cluster]).await?;

        let mut ranges = Vec::new();
        loop {
            let line = self.read_response().await?;
            match Reply::decode(&line) {
                Ok(Reply::End { .. }) => return Ok(ranges),
                Ok(Reply::Partition {
                    id,
                    leader,
                    start,
                    end,
                }) => {
                    ranges.push(OffsetRange {
                        partition: id,
                        has_leader: leader.is_some(),
                        start,
                        end,
                    });
                }
                Ok(Reply::Broker { .. }) => {}
                _ => return Err(ConnectionError::UnexpectedReply(line.clone())),
            }
        }
    }

    /// Like [`Self::offset_ranges`], and reports the end offsets to the oracle.
    pub async fn report_offset_ranges(
        &mut self,
        ctx: &impl ClientHarness,
    ) -> Result<Vec<OffsetRange>, ConnectionError> {
        let ranges = self.offset_ranges().await?;
        for range in &ranges {
            self.report_end_offset(ctx, range.partition, range.end, None);
        }
        Ok(ranges)
    }

    /// Reports an end offset that the broker has returned. `request_id` is `None` if the offset may be stale.
    pub fn report_end_offset(
        &self,
        ctx: &impl ClientHarness,
        partition: PartitionId,
        end: Offset,
        request_id: Option<u64>,
    ) {
        ctx.recorder().observe(&Event::EndOffsetObserved {
            broker: BrokerId(self.info.broker),
            incarnation: self.info.incarnation,
            partition,
            end,
            request_id,
        });
    }
}
