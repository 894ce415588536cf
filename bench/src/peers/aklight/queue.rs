//! AKLight's work queue over the line protocol: `PRODUCE`, `RECEIVE` and `DONE`.
//!
//! Each received message has a receipt, which `DONE` must name. The worker joins the receipts of consecutive messages
//! into ranges, as in `17-26.1`.

use std::io::Write as _;
use std::net::SocketAddr;
use std::sync::Arc;
use std::thread::sleep;

use anyhow::{Context, bail, ensure};
use memchr::{memchr, memrchr};

use super::{ASK_AGAIN, ASKS_MAX, Aklight, number, shown};
use crate::load::Load;
use crate::peers::{Found, Publisher, QUEUE, Queue, Taken, Worker};

/// How long a `RECEIVE` waits for its first message. The bench asks only for messages that it has already sent or is
/// about to send.
const WAIT_MS: u64 = 20_000;

impl Queue for Aklight {
    /// Waits until the cluster accepts messages for queues. That happens only after every broker has announced itself.
    /// The measured queue is created later, by its first message.
    fn create(&self, server: SocketAddr) -> anyhow::Result<()> {
        let (mut wire, mut answer) = (self.connect(server)?, String::new());
        for _ in 0..ASKS_MAX {
            wire.ask(b"PRODUCE|$queue/ready||\n", |bytes| {
                answer = shown(bytes);
                Ok(memchr(b'\n', bytes).map(|end| end + 1))
            })?;
            if answer.starts_with("ACK|") {
                return Ok(());
            }
            sleep(ASK_AGAIN);
        }
        bail!("the broker accepts no queue: {answer}")
    }

    fn sender(&self, load: &Arc<Load>) -> Box<dyn Publisher> {
        Box::new(QueueSender::new(load, false))
    }

    fn worker(&self) -> Box<dyn Worker> {
        Box::<QueueWorker>::default()
    }
}

/// A connection that sends messages to the queue. Each message gets an `ACK` of its own.
pub struct QueueSender {
    load: Arc<Load>,
    is_grouped: bool,
    produce: String,
    ack: String,
    sent: u64,
}

impl QueueSender {
    /// Creates the encoder and parser. If `is_grouped` is set, each message belongs to a different message group.
    pub fn new(load: &Arc<Load>, is_grouped: bool) -> Self {
        let (produce, ack) = (format!("PRODUCE|$queue/{QUEUE}|"), format!("ACK|$queue/{QUEUE}|"));
        Self { load: Arc::clone(load), is_grouped, produce, ack, sent: 0 }
    }
}

impl Publisher for QueueSender {
    fn begin(&mut self, _out: &mut Vec<u8>) {}

    fn is_ready(&self) -> bool {
        true
    }

    fn publish(&mut self, out: &mut Vec<u8>) {
        out.extend_from_slice(self.produce.as_bytes());
        if self.is_grouped {
            // Writing to a Vec cannot fail, here and below.
            let _ = write!(out, "group-{}", self.sent);
        }
        out.push(b'|');
        self.load.payload(self.sent, out);
        out.push(b'\n');
        self.sent += 1;
    }

    fn take(&mut self, bytes: &[u8], _out: &mut Vec<u8>) -> anyhow::Result<Taken> {
        let mut taken = Taken::default();
        while let Some(length) = memchr(b'\n', &bytes[taken.consumed..]) {
            let line = &bytes[taken.consumed..][..length];
            ensure!(line.starts_with(self.ack.as_bytes()), "the broker sent '{}'", shown(line));
            taken.acknowledged += 1;
            taken.consumed += length + 1;
        }
        Ok(taken)
    }
}

#[derive(Default)]
struct QueueWorker {
    // The messages that are received but not finished, as ranges. Each pair holds the first and the last id of a range.
    held: Vec<(u64, u64)>,
    unanswered: u64,
}

impl QueueWorker {
    // `task` is the part of a line after `TASK|`: `queue|receipt|attempt|group|payload`.
    fn hold<'a>(&mut self, task: &'a [u8]) -> anyhow::Result<&'a [u8]> {
        let receipt = &task[memchr(b'|', task).context("it has no receipt")? + 1..];
        let (id, rest) = receipt.split_at(memchr(b'.', receipt).context("it has no receipt")?);
        ensure!(rest.starts_with(b".1|"), "the message was handed out before");
        let (id, _) = number(id)?;
        match self.held.last_mut() {
            Some((_, last)) if *last + 1 == id => *last = id,
            _ => self.held.push((id, id)),
        }
        Ok(&rest[memrchr(b'|', rest).context("it has no payload")? + 1..])
    }
}

impl Worker for QueueWorker {
    fn request(&mut self, count: u64, out: &mut Vec<u8>) {
        let _ = writeln!(out, "RECEIVE|{QUEUE}|{count}|{WAIT_MS}");
        self.unanswered += 1;
    }

    fn finish(&mut self, out: &mut Vec<u8>) {
        let receipt = |(first, last)| {
            if first == last { format!("{first}.1") } else { format!("{first}-{last}.1") }
        };
        let receipts: Vec<_> = self.held.drain(..).map(receipt).collect();
        let _ = writeln!(out, "DONE|{QUEUE}|{}", receipts.join(","));
        self.unanswered += 1;
    }

    fn is_answered(&self) -> bool {
        self.unanswered == 0
    }

    fn take(
        &mut self,
        bytes: &[u8],
        _out: &mut Vec<u8>,
        sink: &mut dyn FnMut(Found<'_>),
    ) -> anyhow::Result<usize> {
        let mut consumed = 0;
        while let Some(length) = memchr(b'\n', &bytes[consumed..]) {
            let line = &bytes[consumed..][..length];
            let wrong = || format!("the broker sent '{}'", shown(line));
            if let Some(task) = line.strip_prefix(b"TASK|") {
                sink(Found::bare(self.hold(task).with_context(wrong)?));
            } else {
                ensure!(
                    self.unanswered > 0 && (line == b"OK" || line.starts_with(b"END|")),
                    wrong()
                );
                self.unanswered -= 1;
            }
            consumed += length + 1;
        }
        Ok(consumed)
    }
}
