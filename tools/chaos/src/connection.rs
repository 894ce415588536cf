//! One connection of a producer or consumer to a broker: sends commands, receives replies, and limits how long it waits
//! for them.
//!
//! The client library reconnects transparently. This module uses the protocol directly instead, because the oracle must
//! see every reply and every lost connection.

use std::time::Duration;

use aklight_client::PartitionInfo;
use aklight_common::clock::SharedClock;
use aklight_common::limits::LINE_BYTES_MAX;
use aklight_common::{Offset, PartitionId};
use aklight_protocol::wire::{Command, Line, LineDecoder, Reply};
use bytes::{Buf, Bytes, BytesMut};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

/// The connect timeout. It is short, because on loopback and in a container's
/// network a connection opens at once or not at all.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// The buffer space that is reserved for each read from the socket.
const CHUNK_BYTES: usize = 64 << 10;

/// A connection with its buffers.
pub struct LineConnection {
    stream: TcpStream,
    decoder: LineDecoder,
    out: BytesMut,
    clock: SharedClock,
    timeout_ms: u64,
    /// When bytes last arrived, or the wait for a reply began.
    last_activity_ms: u64,
}

impl LineConnection {
    /// Connects to a broker. The connection fails if a reply takes longer than `reply_timeout`.
    ///
    /// # Errors
    /// The reason why there is no connection, as readable text.
    pub async fn open(
        address: &str,
        reply_timeout: Duration,
        clock: &SharedClock,
    ) -> Result<Self, String> {
        let stream = match timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await {
            Ok(Ok(stream)) => stream,
            Ok(Err(error)) => return Err(format!("{address}: {error}")),
            Err(_) => {
                return Err(format!(
                    "{address}: no connection within {CONNECT_TIMEOUT:?}"
                ));
            }
        };
        stream
            .set_nodelay(true)
            .map_err(|error| format!("{address}: {error}"))?;
        Ok(Self {
            stream,
            decoder: LineDecoder::new(2 * LINE_BYTES_MAX),
            out: BytesMut::new(),
            timeout_ms: u64::try_from(reply_timeout.as_millis()).unwrap_or(u64::MAX / 2),
            last_activity_ms: clock.monotonic_ms(),
            clock: clock.clone(),
        })
    }

    /// Appends a command to the output buffer; [`LineConnection::drive_io`] sends it.
    pub fn enqueue(&mut self, command: &Command<'_>) {
        let mut line = Vec::new();
        command.encode(&mut line);
        self.out.extend_from_slice(&line);
    }

    /// Starts the timer for a reply. Must be called when a command is sent while no other reply is expected.
    pub fn start_reply_timer(&mut self) {
        self.last_activity_ms = self.clock.monotonic_ms();
    }

    /// Returns the next line, if a complete one has arrived.
    ///
    /// # Errors
    /// When a line is too long to be a reply.
    pub fn next_line(&mut self) -> Result<Option<Bytes>, String> {
        match self.decoder.next_line() {
            None => Ok(None),
            Some(Line::Complete(line)) => Ok(Some(line)),
            Some(Line::TooLong) => Err("a line is too long to be a reply".to_owned()),
        }
    }

    /// Reads from or writes to the socket once. Cancel safe.
    ///
    /// # Errors
    /// The reason why the connection was lost.
    pub async fn drive_io(&mut self) -> Result<(), String> {
        self.decoder.buffer().reserve(CHUNK_BYTES);
        let (mut reader, mut writer) = self.stream.split();
        tokio::select! {
            read = reader.read_buf(self.decoder.buffer()) => match read {
                Ok(0) => return Err("the broker closed the connection".to_owned()),
                Ok(_) => self.last_activity_ms = self.clock.monotonic_ms(),
                Err(error) => return Err(error.to_string()),
            },
            written = writer.write_buf(&mut self.out), if self.out.has_remaining() => {
                written.map_err(|error| error.to_string())?;
            }
        }
        Ok(())
    }

    /// Checks the reply timeout. Must be called regularly while a reply is expected.
    ///
    /// # Errors
    /// When the timeout has expired.
    pub fn check_timeout(&self) -> Result<(), String> {
        let waited_ms = self
            .clock
            .monotonic_ms()
            .saturating_sub(self.last_activity_ms);
        if waited_ms >= self.timeout_ms {
            return Err(format!("no reply for {waited_ms} ms"));
        }
        Ok(())
    }

    /// Sends a command and passes each line of the reply to `on_reply`, until `on_reply` returns true.
    ///
    /// # Errors
    /// When the connection is lost or times out, or when the broker does not follow the protocol.
    pub async fn request(
        &mut self,
        command: &Command<'_>,
        mut on_reply: impl FnMut(Reply<'_>) -> Result<bool, String>,
    ) -> Result<(), String> {
        self.enqueue(command);
        self.start_reply_timer();
        let reply_timeout = Duration::from_millis(self.timeout_ms);
        loop {
            while let Some(line) = self.next_line()? {
                let reply = Reply::decode(&line).map_err(|error| error.to_string())?;
                if on_reply(reply)? {
                    return Ok(());
                }
            }
            match timeout(reply_timeout, self.drive_io()).await {
                Ok(done) => done?,
                Err(_) => return Err(format!("no reply for {reply_timeout:?}")),
            }
        }
    }

    /// Like [`LineConnection::request`], for a reply of one line. Fails if `parse` returns `None` for it.
    pub async fn call<T>(
        &mut self,
        command: &Command<'_>,
        parse: impl Fn(&Reply<'_>) -> Option<T>,
    ) -> Result<T, String> {
        let mut parsed = None;
        self.request(command, |reply| {
            parsed = parse(&reply);
            match parsed {
                Some(_) => Ok(true),
                None => Err(format!("unexpected reply to {command:?}: {reply:?}")),
            }
        })
        .await?;
        Ok(parsed.expect("the request succeeds only with a parsed reply"))
    }

    /// Requests the first offset, the end offset and the leader of each partition.
    ///
    /// # Errors
    /// Fails in the same cases as [`LineConnection::request`], or when the broker rejects the request.
    pub async fn partitions(&mut self) -> Result<Vec<PartitionInfo>, String> {
        let mut partitions = Vec::new();
        self.request(&Command::Cluster, |reply| match reply {
            Reply::Broker { .. } => Ok(false),
            Reply::Partition {
                id,
                leader,
                start,
                end,
            } => {
                partitions.push(PartitionInfo {
                    id,
                    leader,
                    start,
                    end,
                });
                Ok(false)
            }
            Reply::End { .. } => Ok(true),
            other => Err(format!("unexpected reply to CLUSTER: {other:?}")),
        })
        .await?;
        Ok(partitions)
    }
}

/// Returns `None` for any reply but OK.
pub fn parse_ok(reply: &Reply<'_>) -> Option<()> {
    matches!(reply, Reply::Ok).then_some(())
}

/// Returns the position in an ACK, or `None` for any other reply.
pub fn parse_ack(reply: &Reply<'_>) -> Option<(PartitionId, Offset)> {
    let Reply::Ack {
        partition, offset, ..
    } = reply
    else {
        return None;
    };
    Some((*partition, *offset))
}
