//! AKLight's work queue over the line protocol: `PRODUCE`, `RECEIVE` and `DONE`.
//!
//! Each received message has a receipt, which `DONE` must name. The worker joins the receipts of consecutive messages
//! into ranges, as in `17-26.1`.

use std::io::Write as _;
use std::net::SocketAddr;
use std::sync::Arc;
use std::thread::sleep;

use anyhow::{Context, Result, bail, ensure};
use memchr::{memchr, memrchr};

use super::{ATTEMPTS_MAX, Aklight, RETRY_INTERVAL, excerpt, first_line, parse_number, unexpected};
use crate::record_generator::RecordGenerator;
use crate::systems::{
    PublishCodec, QUEUE_NAME, QueueDriver, ReceivedRecord, RecordSink, WorkerCodec, parse_frames,
};

/// How long a `RECEIVE` waits for its first message. The bench requests only messages that it has already sent or is
/// about to send.
const WAIT_MS: u64 = 20_000;

impl QueueDriver for Aklight {
    /// Waits until the cluster accepts messages for queues. That happens only after every broker has announced itself.
    /// The measured queue is created later, by its first message.
    fn create(&self, server: SocketAddr) -> Result<()> {
        let mut conn = self.connect(server)?;
        let mut response = String::new();
        for _ in 0..ATTEMPTS_MAX {
            conn.round_trip(b"PRODUCE|$queue/ready||\n", |bytes| {
                response = excerpt(bytes);
                Ok(memchr(b'\n', bytes).map(|end| end + 1))
            })?;
            if response.starts_with("ACK|") {
                return Ok(());
            }
            sleep(RETRY_INTERVAL);
        }
        bail!("the broker accepts no queue: {response}")
    }

    fn sender(&self, load: &Arc<RecordGenerator>) -> Box<dyn PublishCodec> {
        Box::new(QueueSender::new(load, MessageGrouping::Ungrouped))
    }

    fn worker(&self) -> Box<dyn WorkerCodec> {
        Box::<QueueWorker>::default()
    }
}

/// Whether the messages of a queue belong to message groups.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MessageGrouping {
    Ungrouped,
    GroupPerMessage,
}

/// A connection that sends messages to the queue. Each message gets an `ACK` of its own.
pub struct QueueSender {
    load: Arc<RecordGenerator>,
    grouping: MessageGrouping,
    produce: String,
    ack: String,
    sent: u64,
}

impl QueueSender {
    /// Creates the encoder and parser.
    pub fn new(load: &Arc<RecordGenerator>, grouping: MessageGrouping) -> Self {
        let produce = format!("PRODUCE|$queue/{QUEUE_NAME}|");
        let ack = format!("ACK|$queue/{QUEUE_NAME}|");
        Self {
            load: Arc::clone(load),
            grouping,
            produce,
            ack,
            sent: 0,
        }
    }
}

impl PublishCodec for QueueSender {
    fn publish(&mut self, out: &mut Vec<u8>) {
        out.extend_from_slice(self.produce.as_bytes());
        if self.grouping == MessageGrouping::GroupPerMessage {
            // Writing to a Vec cannot fail, here and below.
            let _ = write!(out, "group-{}", self.sent);
        }
        out.push(b'|');
        self.load.payload(self.sent, out);
        out.push(b'\n');
        self.sent += 1;
    }

    fn parse(&mut self, bytes: &[u8], _out: &mut Vec<u8>, acked: &mut u64) -> Result<usize> {
        parse_frames(bytes, first_line, |line| {
            ensure!(line.starts_with(self.ack.as_bytes()), unexpected(line));
            *acked += 1;
            Ok(())
        })
    }
}

#[derive(Default)]
struct QueueWorker {
    // The messages that are received but not acknowledged, as ranges. Each pair holds the first and the last id of a
    // range.
    unacked: Vec<(u64, u64)>,
    outstanding: u64,
}

impl QueueWorker {
    // `task` is the part of a line after `TASK|`: `queue|receipt|attempt|group|payload`.
    fn parse_task<'a>(&mut self, task: &'a [u8]) -> Result<&'a [u8]> {
        let receipt = &task[memchr(b'|', task).context("it has no receipt")? + 1..];
        let (id, rest) = receipt.split_at(memchr(b'.', receipt).context("it has no receipt")?);
        ensure!(rest.starts_with(b".1|"), "the message was delivered before");
        let (id, _) = parse_number(id)?;
        match self.unacked.last_mut() {
            Some((_, last)) if *last + 1 == id => *last = id,
            _ => self.unacked.push((id, id)),
        }
        Ok(&rest[memrchr(b'|', rest).context("it has no payload")? + 1..])
    }
}

impl WorkerCodec for QueueWorker {
    fn request(&mut self, count: u64, out: &mut Vec<u8>) {
        let _ = writeln!(out, "RECEIVE|{QUEUE_NAME}|{count}|{WAIT_MS}");
        self.outstanding += 1;
    }

    fn ack(&mut self, out: &mut Vec<u8>) {
        let receipt = |(first, last)| {
            if first == last {
                format!("{first}.1")
            } else {
                format!("{first}-{last}.1")
            }
        };
        let receipts: Vec<_> = self.unacked.drain(..).map(receipt).collect();
        let _ = writeln!(out, "DONE|{QUEUE_NAME}|{}", receipts.join(","));
        self.outstanding += 1;
    }

    fn is_idle(&self) -> bool {
        self.outstanding == 0
    }

    fn parse(&mut self, bytes: &[u8], _out: &mut Vec<u8>, sink: RecordSink<'_>) -> Result<usize> {
        parse_frames(bytes, first_line, |line| {
            if let Some(task) = line.strip_prefix(b"TASK|") {
                let payload = self.parse_task(task).with_context(|| unexpected(line))?;
                sink(ReceivedRecord::from_payload(payload));
            } else {
                let is_end = line == b"OK" || line.starts_with(b"END|");
                ensure!(self.outstanding > 0 && is_end, unexpected(line));
                self.outstanding -= 1;
            }
            Ok(())
        })
    }
}
