//! Measures work queues: the rate of sending, the rate of receiving and finishing (acknowledging), the latency of a
//! single message, and memory use.
//!
//! The sender writes a batch and waits for all its acknowledgements. Sending ends at a time limit, so a slow system
//! gets fewer messages. The worker connects afterwards, so that sending and receiving are measured separately.

use std::net::SocketAddr;
use std::sync::Arc;
use std::thread::sleep;
use std::time::Duration;

use anyhow::Context;
use hdrhistogram::Histogram;

use super::{MESSAGE_CPU, Measure, Stage, Unit, costs, float, measure, percentiles};
use crate::clock::{now_ns, seconds_since};
use crate::drive::{Sender, Sent, histogram, pipelined};
use crate::load::Load;
use crate::peers::aklight::QueueSender;
use crate::peers::{BATCH, QUEUE, Queue};
use crate::server::Fleet;
use crate::usage::own_cpu_seconds;
use crate::working::Working;

/// The maximum number of messages of an AKLight queue that can be received by workers but not yet finished.
pub const IN_HAND_MAX: u64 = 100_000;

/// The maximum number of messages that the bench queues when each has a message group of its own. A partition of
/// AKLight accepts about twice as many.
const GROUPS_MAX: u64 = 500_000;

/// The pause before a single message is sent. It lets the worker's request reach the server first, and is not measured.
const PAUSE: Duration = Duration::from_micros(500);

/// The servers of one measurement, and the work queue that was created on them.
struct Site<'a> {
    fleet: Fleet<'a>,
    queue: &'a dyn Queue,
    load: Arc<Load>,
    // The server that clients connect to.
    address: SocketAddr,
}

impl<'a> Site<'a> {
    fn start(stage: &Stage<'a>, servers: usize) -> anyhow::Result<Self> {
        let queue = stage.way.queue().context("it has no work queue")?;
        let load = Arc::new(Load::named(QUEUE, stage.sizes.payload_bytes)?);
        let fleet = stage.start(servers)?;
        let address = fleet.address(0);
        queue.create(address).context("creating the queue")?;
        Ok(Self { fleet, queue, load, address })
    }

    fn sender(&self) -> anyhow::Result<Sender> {
        Sender::connect(self.address, self.queue.sender(&self.load))
    }

    fn worker(&self) -> anyhow::Result<Working> {
        Working::connect(self.address, self.queue.worker())
    }

    /// Fills the queue. Returns the number of its messages, and the measured rate and costs of sending them.
    fn fill(&self, stage: &Stage<'_>) -> anyhow::Result<(u64, Vec<Measure>)> {
        let (mut sender, sizes) = (self.sender()?, stage.sizes);
        // The first batch creates files and buffers, and is not measured.
        send_batches(&mut sender, BATCH, f64::INFINITY)?;
        let measures =
            self.measured(|| send_batches(&mut sender, sizes.ingest_records, sizes.seconds_max))?;
        Ok((sender.acknowledged(), measures))
    }

    /// Empties the queue. Returns the measured rate and costs of receiving and finishing its messages.
    fn drain(&self, messages: u64) -> anyhow::Result<Vec<Measure>> {
        let mut worker = self.worker()?;
        self.measured(|| worker.drain(messages).map(|()| messages))
    }

    /// Runs `work`, which returns how many messages it handled. Returns the message rate, the processor time per
    /// message, and the server's peak memory.
    fn measured(&self, work: impl FnOnce() -> anyhow::Result<u64>) -> anyhow::Result<Vec<Measure>> {
        let (before, own_before, begin_ns) = (self.fleet.cpu(), own_cpu_seconds(), now_ns());
        let records = work()?;
        let seconds = seconds_since(begin_ns);
        let sent = Sent { records, seconds, client_cpu_seconds: own_cpu_seconds() - own_before };
        let [server, client, memory] = costs(&self.fleet, &before, &sent);
        let rate = measure("messages", float(records) / seconds, Unit::PerSecond);
        Ok(vec![rate, Measure { name: MESSAGE_CPU, ..server }, server, client, memory])
    }
}

/// Sends `messages` messages in batches, or fewer if `seconds_max` passes first. Returns how many were sent.
fn send_batches(sender: &mut Sender, messages: u64, seconds_max: f64) -> anyhow::Result<u64> {
    let (begin_ns, mut sent) = (now_ns(), 0);
    while sent < messages && seconds_since(begin_ns) < seconds_max {
        let batch = BATCH.min(messages - sent);
        sent += pipelined(std::slice::from_mut(sender), batch, BATCH, f64::INFINITY)?.records;
    }
    Ok(sent)
}

/// Measures how fast one server accepts messages.
///
/// # Errors
/// When the measured system fails.
pub fn send(stage: &mut Stage<'_>) -> anyhow::Result<Vec<Measure>> {
    Ok(Site::start(stage, 1)?.fill(stage)?.1)
}

/// Measures how fast one server hands out and finishes waiting messages.
///
/// # Errors
/// When the measured system fails.
pub fn receive(stage: &mut Stage<'_>) -> anyhow::Result<Vec<Measure>> {
    let site = Site::start(stage, 1)?;
    site.drain(site.fill(stage)?.0)
}

/// Measures sending and receiving on three brokers, with clients at the leader of the queue.
///
/// # Errors
/// When the measured system fails.
pub fn at_leader(stage: &mut Stage<'_>) -> anyhow::Result<Vec<Measure>> {
    cluster(stage, 0)
}

/// Measures sending and receiving on three brokers, with clients at a broker that forwards their requests.
///
/// # Errors
/// When the measured system fails.
pub fn at_follower(stage: &mut Stage<'_>) -> anyhow::Result<Vec<Measure>> {
    cluster(stage, 1)
}

fn cluster(stage: &Stage<'_>, after_leader: usize) -> anyhow::Result<Vec<Measure>> {
    const BROKERS: usize = 3;
    let mut site = Site::start(stage, BROKERS)?;
    let leader = stage.way.leader(site.address)?.context("the queue has no leader")?;
    site.address = site.fleet.address((leader + after_leader) % BROKERS);
    let (messages, sending) = site.fill(stage)?;
    let finishing = site.drain(messages)?;
    // Of both sending and finishing, only the rate and the processor time are kept. Each figure gets a distinct name.
    let sending = sending.into_iter().zip(["sent", "CPU to send"]);
    let finishing = finishing.into_iter().zip(["finished", "CPU to finish"]);
    Ok(sending.chain(finishing).map(|(figure, name)| Measure { name, ..figure }).collect())
}

/// Measures the time from sending one message until it is finished.
///
/// If a worker is already waiting, AKLight and Redis can store the message and its delivery with one sync. So the time
/// is measured twice: with a waiting worker, and with a worker that asks only after the message is acknowledged.
///
/// # Errors
/// When the measured system fails.
pub fn single(stage: &mut Stage<'_>) -> anyhow::Result<Vec<Measure>> {
    let site = Site::start(stage, 1)?;
    let (mut sender, mut worker) = (site.sender()?, site.worker()?);
    let seconds = stage.sizes.single_seconds;
    // The first cycles create files and buffers, and are not measured.
    cycles(&mut sender, &mut worker, true, seconds / 4.0)?;
    let [p50, p99, _] = percentiles(&cycles(&mut sender, &mut worker, true, seconds)?);
    let [asking, ..] = percentiles(&cycles(&mut sender, &mut worker, false, seconds)?);
    Ok(vec![p50, p99, Measure { name: "p50 if the worker asks later", ..asking }])
}

fn cycles(
    sender: &mut Sender,
    worker: &mut Working,
    is_waiting: bool,
    seconds: f64,
) -> anyhow::Result<Histogram<u64>> {
    let (mut took, begin_ns) = (histogram()?, now_ns());
    while seconds_since(begin_ns) < seconds {
        if is_waiting {
            worker.request(1)?;
        }
        sleep(PAUSE);
        let sent_ns = now_ns();
        sender.send_one()?;
        if !is_waiting {
            worker.request(1)?;
        }
        worker.complete()?;
        took.saturating_record(now_ns() - sent_ns);
    }
    Ok(took)
}

/// Measures AKLight's memory use for queued messages that belong to no message group.
///
/// # Errors
/// When the broker fails.
pub fn memory(stage: &mut Stage<'_>) -> anyhow::Result<Vec<Measure>> {
    growth(stage, stage.sizes.waiting_messages, false)
}

/// Measures AKLight's memory use for queued messages that each belong to a different message group.
///
/// # Errors
/// When the broker fails.
pub fn memory_of_groups(stage: &mut Stage<'_>) -> anyhow::Result<Vec<Measure>> {
    growth(stage, stage.sizes.waiting_messages.min(GROUPS_MAX), true)
}

/// Measures how much the anonymous memory grows while messages are sent, and then while a worker takes some of them.
fn growth(stage: &Stage<'_>, messages: u64, is_grouped: bool) -> anyhow::Result<Vec<Measure>> {
    let site = Site::start(stage, 1)?;
    // A first pass fills the broker's caches and buffers, whose size does not depend on the length of the queue.
    site.drain(site.fill(stage)?.0)?;
    let publisher = Box::new(QueueSender::new(&site.load, is_grouped));
    let (mut sender, mut worker) = (Sender::connect(site.address, publisher)?, site.worker()?);
    let empty = site.fleet.memory().anonymous;
    send_batches(&mut sender, messages, f64::INFINITY)?;
    let waiting = site.fleet.memory().anonymous;
    let held = messages.min(IN_HAND_MAX);
    worker.hold(held)?;
    let in_hand = site.fleet.memory();
    let each = |after: u64, before, count| float(after.saturating_sub(before)) / float(count);
    Ok(vec![
        measure("a waiting message", each(waiting, empty, messages), Unit::Bytes),
        measure("more in hand", each(in_hand.anonymous, waiting, held), Unit::Bytes),
        measure("memory", float(in_hand.now) / 1e6, Unit::Megabytes),
    ])
}
