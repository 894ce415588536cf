//! One connection of a producer or consumer to a broker: sends commands, receives replies, and limits how long it waits
//! for them.
//!
//! The clients in `common` reconnect by themselves and hide how they do it. This module uses the
//! protocol directly instead, because the oracle (the checker that finds lost records) must see every
//! reply and every lost connection.

use std::time::Duration;

use aklight_common::client::PartitionInfo;
use aklight_common::clock::SharedClock;
use aklight_common::limits::LINE_BYTES_MAX;
use aklight_common::wire::{Command, Line, LineCutter, Reply};
use bytes::{Buf, Bytes, BytesMut};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

/// How long opening a connection may take. The limit is short, because on loopback and in a container's
/// network a connection opens at once or not at all.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// The buffer space that is reserved for each read from the socket.
const CHUNK_BYTES: usize = 64 << 10;

/// A connection with its buffers.
pub struct Link {
    stream: TcpStream,
    cutter: LineCutter,
    out: BytesMut,
    clock: SharedClock,
    patience_ms: u64,
    /// The start of the broker's current silence: the time at which bytes last arrived or the wait for a
    /// reply began.
    heard_ms: u64,
}

impl Link {
    /// Connects to a broker. The connection is given up if the broker is silent for `patience` while a reply is
    /// expected.
    ///
    /// # Errors
    /// The reason why there is no connection, as text for people.
    pub async fn open(
        address: &str,
        patience: Duration,
        clock: &SharedClock,
    ) -> Result<Self, String> {
        let stream = match timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await {
            Ok(Ok(stream)) => stream,
            Ok(Err(error)) => return Err(format!("{address}: {error}")),
            Err(_) => return Err(format!("{address}: no connection within {CONNECT_TIMEOUT:?}")),
        };
        stream.set_nodelay(true).map_err(|error| format!("{address}: {error}"))?;
        Ok(Self {
            stream,
            cutter: LineCutter::new(2 * LINE_BYTES_MAX),
            out: BytesMut::new(),
            patience_ms: u64::try_from(patience.as_millis()).unwrap_or(u64::MAX / 2),
            heard_ms: clock.monotonic_ms(),
            clock: clock.clone(),
        })
    }

    /// Appends a command to the output buffer; [`Link::step`] sends it.
    pub fn say(&mut self, command: &Command<'_>) {
        let mut line = Vec::new();
        command.encode(&mut line);
        self.out.extend_from_slice(&line);
    }

    /// Starts the timer for a reply. Must be called when a command is sent while no other reply is expected.
    pub fn begins_to_wait(&mut self) {
        self.heard_ms = self.clock.monotonic_ms();
    }

    /// Returns the next line, if a complete one has arrived.
    ///
    /// # Errors
    /// When a line is too long to be a reply.
    pub fn next_line(&mut self) -> Result<Option<Bytes>, String> {
        match self.cutter.next_line() {
            None => Ok(None),
            Some(Line::Whole(line)) => Ok(Some(line)),
            Some(Line::TooLong) => Err("a line is too long to be a reply".to_owned()),
        }
    }

    /// Reads from or writes to the socket once. Safe to be cancelled.
    ///
    /// # Errors
    /// The reason why the connection was lost.
    pub async fn step(&mut self) -> Result<(), String> {
        self.cutter.buffer().reserve(CHUNK_BYTES);
        let (mut reader, mut writer) = self.stream.split();
        tokio::select! {
            read = reader.read_buf(self.cutter.buffer()) => match read {
                Ok(0) => return Err("the broker closed the connection".to_owned()),
                Ok(_) => self.heard_ms = self.clock.monotonic_ms(),
                Err(error) => return Err(error.to_string()),
            },
            written = writer.write_buf(&mut self.out), if self.out.has_remaining() => {
                written.map_err(|error| error.to_string())?;
            }
        }
        Ok(())
    }

    /// Checks whether a reply is overdue. Must be called regularly while a reply is expected.
    ///
    /// # Errors
    /// When the reply is overdue.
    pub fn check_patience(&self) -> Result<(), String> {
        let waited_ms = self.clock.monotonic_ms().saturating_sub(self.heard_ms);
        if waited_ms >= self.patience_ms {
            return Err(format!("no reply for {waited_ms} ms"));
        }
        Ok(())
    }

    /// Sends a command and passes each line of the reply to `last`, until `last` returns true.
    ///
    /// # Errors
    /// When the connection is lost or silent, or when the broker does not follow the protocol.
    pub async fn ask(
        &mut self,
        command: &Command<'_>,
        mut last: impl FnMut(Reply<'_>) -> Result<bool, String>,
    ) -> Result<(), String> {
        self.say(command);
        self.begins_to_wait();
        let patience = Duration::from_millis(self.patience_ms);
        loop {
            while let Some(line) = self.next_line()? {
                let reply = Reply::decode(&line).map_err(|error| error.to_string())?;
                if last(reply)? {
                    return Ok(());
                }
            }
            match timeout(patience, self.step()).await {
                Ok(done) => done?,
                Err(_) => return Err(format!("no reply for {patience:?}")),
            }
        }
    }

    /// Asks for the first offset, the end offset and the leader of each partition.
    ///
    /// # Errors
    /// Fails in the same cases as [`Link::ask`], or when the broker refuses the request.
    pub async fn partitions(&mut self) -> Result<Vec<PartitionInfo>, String> {
        let mut found = Vec::new();
        self.ask(&Command::Cluster, |reply| match reply {
            Reply::Broker { .. } => Ok(false),
            Reply::Partition { id, leader, start, end } => {
                found.push(PartitionInfo { id, leader, start, end });
                Ok(false)
            }
            Reply::End { .. } => Ok(true),
            other => Err(format!("the broker answers CLUSTER with {other:?}")),
        })
        .await?;
        Ok(found)
    }
}
