//! The output of a connection, which is collected and written one buffer at a time.
//!
//! The broker disconnects a client that reads nothing for longer than the configured limit. If the client
//! resumes reading within a few seconds, it still gets the rest of the current line and an error with the
//! reason. A stalled client does not delay other clients.

use std::io::{self, IoSlice};
use std::ops::Range;
use std::time::Duration;

use aklight_common::Offset;
use aklight_common::record::{RawRecords, RecordAttributes};
use aklight_net::fanout_cache::{FLUSH_BYTES, reserve_aligned};
use aklight_protocol::wire::{AckLineEncoder, ErrorCode, MessageLineEncoder, Reply, put_task};
use aklight_store::reading::{ScanChunk, TopicFilter};
use aklight_store::{DeliveredMessage, StoreError};
use bytes::Bytes;
use tokio::io::{AsyncWrite, AsyncWriteExt};
use tokio::time::timeout;

/// The maximum capacity that the buffer of an idle connection keeps, in bytes.
const IDLE_CAPACITY_MAX: usize = 256 << 10;

/// The minimum size, in bytes, of a range of lines that is sent directly from the buffer that all
/// subscribers share. Shorter ranges are copied, because that is faster.
const SHARED_MIN: usize = 4 << 10;

/// The maximum number of buffers in one vectored write: Linux's `IOV_MAX`.
const SLICES_MAX: usize = 1024;

/// The time that a stalled client gets to read the final error message.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// The destination of the bytes for a client: a socket, or its replacement in a simulation.
pub(crate) type BoxedWriter = Box<dyn AsyncWrite + Send + Sync + Unpin>;

/// The output that is waiting to be written to a client.
pub(crate) struct WriteBuffer {
    socket: BoxedWriter,
    /// The output that is not shared with other connections. It begins at the index `start`.
    bytes: Vec<u8>,
    start: usize,
    /// The pieces of output that are shared with other connections. Each is paired with the position in `bytes` where
    /// it belongs.
    shared: Vec<(usize, Bytes)>,
    shared_bytes: usize,
    stall_timeout: Duration,
    acks: u64,
    shows_headers: bool,
    shows_timestamps: bool,
}

impl WriteBuffer {
    pub(crate) fn new(socket: BoxedWriter, stall_timeout: Duration) -> Self {
        Self {
            socket,
            bytes: Vec::new(),
            start: 0,
            shared: Vec::new(),
            shared_bytes: 0,
            stall_timeout,
            acks: 0,
            shows_headers: false,
            shows_timestamps: false,
        }
    }

    /// Turns on the output of headers for all records that are added after this call.
    pub(crate) fn show_headers(&mut self) {
        self.shows_headers = true;
    }

    /// Turns on a TIME line before each record that [`Self::push_records`] adds.
    pub(crate) fn show_timestamps(&mut self) {
        self.shows_timestamps = true;
    }

    /// Whether records are shown with their headers.
    pub(crate) const fn shows_headers(&self) -> bool {
        self.shows_headers
    }

    /// Adds the line of a reply.
    pub(crate) fn push(&mut self, reply: &Reply<'_>) {
        self.flush_cumulative_acks();
        reply.encode(&mut self.bytes);
    }

    /// Adds the line that acknowledges one record.
    #[inline]
    pub(crate) fn push_ack(&mut self, lines: &mut AckLineEncoder, topic: &[u8], offset: Offset) {
        self.flush_cumulative_acks();
        lines.put(&mut self.bytes, topic, offset);
    }

    /// Adds the line of a message of a queue.
    pub(crate) fn push_task(&mut self, queue: &str, task: &DeliveredMessage<'_>) {
        self.flush_cumulative_acks();
        let attributes = if self.shows_headers {
            task.attributes
        } else {
            RecordAttributes::NONE
        };
        put_task(
            &mut self.bytes,
            queue,
            task.receipt,
            task.group,
            task.payload,
            attributes,
        );
    }

    /// Adds one line for each record, until the output is large enough to be written. `remaining` is the number of
    /// records that may still be added, and is reduced accordingly.
    ///
    /// # Errors
    /// When the stored data cannot be decoded.
    pub(crate) fn push_records(
        &mut self,
        records: &mut FilteredRecords<'_>,
        lines: &mut MessageLineEncoder,
        from: Offset,
        remaining: &mut u64,
    ) -> Result<WriteProgress, StoreError> {
        self.flush_cumulative_acks();
        let bytes_max = self.start + FLUSH_BYTES;
        let out = &mut self.bytes;
        if self.shows_timestamps {
            records.write_lines::<true>(lines, from, remaining, bytes_max, out)
        } else {
            records.write_lines::<false>(lines, from, remaining, bytes_max, out)
        }
    }

    /// Adds lines that other clients receive too.
    pub(crate) fn push_shared(&mut self, text: &Bytes, lines: Range<usize>) {
        self.flush_cumulative_acks();
        if lines.len() < SHARED_MIN {
            self.bytes.extend_from_slice(&text[lines]);
        } else {
            self.shared_bytes += lines.len();
            self.shared.push((self.bytes.len(), text.slice(lines)));
        }
    }

    /// Increments the number of records that the next `ACKS` line acknowledges.
    pub(crate) fn push_cumulative_ack(&mut self) {
        self.acks += 1;
    }

    /// Writes the collected output if it is at least `FLUSH_BYTES` bytes long.
    ///
    /// # Errors
    /// When the client has disconnected, or has stalled.
    pub(crate) async fn flush_when_large(&mut self) -> io::Result<()> {
        if self.len() < FLUSH_BYTES {
            return Ok(());
        }
        self.flush().await
    }

    /// Writes the collected output.
    ///
    /// # Errors
    /// When the client has disconnected, or has stalled ([`io::ErrorKind::TimedOut`]).
    pub(crate) async fn flush(&mut self) -> io::Result<()> {
        self.flush_cumulative_acks();
        let mut written = 0;
        while written < self.len() {
            let mut slices = io_slices(&self.bytes, self.start, &self.shared);
            let mut slices = &mut slices[..];
            IoSlice::advance_slices(&mut slices, written);
            let slices = &slices[..slices.len().min(SLICES_MAX)];
            match timeout(self.stall_timeout, self.socket.write_vectored(slices)).await {
                Ok(Ok(0)) => return Err(io::ErrorKind::WriteZero.into()),
                Ok(Ok(bytes)) => written += bytes,
                Ok(Err(error)) => return Err(error),
                Err(_) => return self.disconnect_stalled(written).await,
            }
        }

        // The TLS layer buffers the bytes that the socket has not accepted yet, so it must be flushed.
        match timeout(self.stall_timeout, self.socket.flush()).await {
            Ok(flushed) => flushed?,
            Err(_) => return self.disconnect_stalled(written).await,
        }
        self.reset();
        Ok(())
    }

    fn len(&self) -> usize {
        self.bytes.len() - self.start + self.shared_bytes
    }

    fn reset(&mut self) {
        self.shared.clear();
        self.shared_bytes = 0;
        self.bytes.clear();
        self.bytes.shrink_to(IDLE_CAPACITY_MAX);
        reserve_aligned(&mut self.bytes, 0);
        self.start = self.bytes.len();
    }

    /// Ends the output. The client reads everything that was written, then the end of the stream.
    pub(crate) async fn close(&mut self) {
        // This fails if the client has closed the connection first. Then there is nothing to close.
        let _ = timeout(CLOSE_TIMEOUT, self.socket.shutdown()).await;
    }

    fn flush_cumulative_acks(&mut self) {
        let count = std::mem::take(&mut self.acks);
        if count > 0 {
            Reply::Acks(count).encode(&mut self.bytes);
        }
    }

    async fn disconnect_stalled(&mut self, written: usize) -> io::Result<()> {
        let slices = io_slices(&self.bytes, self.start, &self.shared);
        let output: Vec<_> = slices
            .iter()
            .flat_map(|slice| slice.iter().copied())
            .collect();
        let (sent, unsent) = output.split_at(written);

        // If the last write ended within a line, the rest of that line is sent first, so that the error message below
        // begins on a new line.
        let in_line = sent.last().is_some_and(|byte| *byte != b'\n');
        let line = if in_line {
            memchr::memchr(b'\n', unsent).map_or(0, |position| position + 1)
        } else {
            0
        };
        let mut last_bytes = unsent[..line].to_vec();
        let seconds = self.stall_timeout.as_secs();
        let error = ErrorCode::Busy.with_message(&format!(
            "cut off: the client read nothing for {seconds} s; read faster, or subscribe to less, and connect again"
        ));
        Reply::Err(error).encode(&mut last_bytes);
        self.reset();

        let sent = async {
            self.socket
                .write_all(&last_bytes)
                .await
                .and(self.socket.flush().await)
        };
        let _ = timeout(CLOSE_TIMEOUT, sent).await;
        Err(io::ErrorKind::TimedOut.into())
    }
}

/// The stored records that match a FETCH, in order.
pub(crate) struct FilteredRecords<'a> {
    filter: &'a TopicFilter,
    records: RawRecords<'a, Option<&'a [u8]>>,
    next_offset: Offset,
}

/// How much of a batch was written to the output for a client.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum WriteProgress {
    /// Writing stopped early, so the batch may have more records.
    Partial,
    /// The end of the batch was reached.
    Complete,
}

impl<'a> FilteredRecords<'a> {
    /// Returns the records of `chunk` whose topics match `filter`. `chunk` is a batch or a part of a batch.
    pub(crate) fn new(chunk: &'a ScanChunk, filter: &'a TopicFilter) -> Self {
        Self {
            filter,
            records: chunk.records(),
            next_offset: chunk.base_offset(),
        }
    }

    /// Returns the offset after the last record that was read, whether or not its topic matched.
    pub(crate) const fn position(&self) -> Offset {
        self.next_offset
    }

    /// Writes records, starting at the offset `from`, until `remaining` records are written or `out` is `bytes_max`
    /// bytes long. Subtracts the number of written records from `remaining`.
    ///
    /// # Errors
    /// When the stored data cannot be decoded.
    fn write_lines<const WITH_TIMESTAMPS: bool>(
        &mut self,
        lines: &mut MessageLineEncoder,
        from: Offset,
        remaining: &mut u64,
        bytes_max: usize,
        out: &mut Vec<u8>,
    ) -> Result<WriteProgress, StoreError> {
        let filter = self.filter;
        while *remaining > 0 && out.len() < bytes_max {
            let name = |name| Some(filter.matches(name).then_some(name));
            let Some(record) = self.records.next(name) else {
                return Ok(WriteProgress::Complete);
            };
            let record = record?;
            let offset = self.next_offset;
            self.next_offset = offset.next();

            if let Some(topic) = record.topic
                && offset >= from
            {
                if WITH_TIMESTAMPS {
                    Reply::Time(record.time_us / 1000).encode(out);
                }
                lines.put(
                    out,
                    topic,
                    offset,
                    record.key,
                    record.payload,
                    record.attributes,
                );
                *remaining -= 1;
            }
        }
        Ok(WriteProgress::Partial)
    }
}

/// Returns the slices to write to the socket, in order: `bytes` from `start` on, with each buffer of `shared` inserted
/// at its position.
fn io_slices<'a>(bytes: &'a [u8], start: usize, shared: &'a [(usize, Bytes)]) -> Vec<IoSlice<'a>> {
    let mut slices = Vec::with_capacity(2 * shared.len() + 1);
    let mut from = start;
    for (position, shared) in shared {
        slices.push(IoSlice::new(&bytes[from..*position]));
        slices.push(IoSlice::new(shared));
        from = *position;
    }
    slices.push(IoSlice::new(&bytes[from..]));
    slices
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, duplex};
    use tokio::time::sleep;

    use super::*;

    const STALL_TIMEOUT: Duration = Duration::from_secs(30);

    /// 1,000 lines of 10 bytes.
    fn lines() -> Bytes {
        (0..1000)
            .map(|n| format!("line {n:04}\n"))
            .collect::<String>()
            .into()
    }

    #[tokio::test]
    async fn shared_output_keeps_its_position() {
        let (mut client, socket) = duplex(1 << 20);
        let mut out = WriteBuffer::new(Box::new(socket), STALL_TIMEOUT);
        let lines = lines();
        let mut expected = String::new();
        for round in 0..3 {
            out.push_shared(&lines, 0..50);
            out.push_cumulative_ack();
            out.push_shared(&lines, 100..9_000);
            out.push(&Reply::Ok);
            out.push_shared(&lines, 10..(20 * round).max(10));
            out.push_cumulative_ack();
            out.flush().await.expect("the client is there");
            for part in [&lines[..50], b"ACKS|1\n", &lines[100..9_000], b"OK\n"] {
                expected += std::str::from_utf8(part).expect("ASCII");
            }
            expected += std::str::from_utf8(&lines[10..(20 * round).max(10)]).expect("ASCII");
            expected += "ACKS|1\n";
        }

        drop(out);
        let mut actual = String::new();
        client.read_to_string(&mut actual).await.expect("it ends");
        assert_eq!(actual, expected);
    }

    #[tokio::test(start_paused = true)]
    async fn a_client_that_stalls_in_a_shared_line_gets_the_rest_of_it() {
        // The client stalls after `accepted` bytes. Lines have 10 bytes, so two of the cases deliberately stall in the
        // middle of a line. That line must be completed before the error is sent.
        for accepted in [6_005, 6_010, 9_999] {
            let (mut client, socket) = duplex(3 + accepted);
            let mut out = WriteBuffer::new(Box::new(socket), STALL_TIMEOUT);
            let lines = lines();
            out.push(&Reply::Ok);
            out.push_shared(&lines, 0..lines.len());

            let flushed = tokio::spawn(async move { out.flush().await.map_err(|e| e.kind()) });
            sleep(STALL_TIMEOUT + CLOSE_TIMEOUT / 2).await;
            let mut actual = String::new();
            client.read_to_string(&mut actual).await.expect("it ends");
            assert_eq!(
                flushed.await.expect("no panic"),
                Err(io::ErrorKind::TimedOut)
            );

            let whole =
                std::str::from_utf8(&lines[..accepted.next_multiple_of(10)]).expect("ASCII");
            let rest = actual
                .strip_prefix("OK\n")
                .and_then(|actual| actual.strip_prefix(whole));
            assert!(
                rest.is_some_and(|rest| rest.starts_with("ERR|busy|cut off")),
                "{accepted}"
            );
        }
    }
}
