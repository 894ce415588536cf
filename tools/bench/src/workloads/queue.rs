//! Measures work queues: the rate of sending, the rate of receiving and acknowledging, the latency of a
//! single message, and memory use.
//!
//! The sender writes a batch and waits for all its acknowledgements. Sending ends at a time limit, so a slow system
//! gets fewer messages. The worker connects afterwards, so that sending and receiving are measured separately.

use std::net::SocketAddr;
use std::sync::Arc;
use std::thread::sleep;
use std::time::Duration;

use anyhow::{Context, Result};
use hdrhistogram::Histogram;

use super::{
    MESSAGE_CPU, Measurement, Unit, WorkloadContext, costs, measure, megabytes, percentiles, to_f64,
};
use crate::clock::{now_ns, seconds_since};
use crate::queue_consumer::QueueConsumer;
use crate::record_generator::RecordGenerator;
use crate::sender::{RecordSender, SendStats, new_histogram, send_pipelined};
use crate::server::ServerGroup;
use crate::systems::aklight::{MessageGrouping, QueueSender};
use crate::systems::{BATCH_SIZE, QUEUE_NAME, QueueDriver};
use crate::usage::own_cpu_seconds;

/// The maximum number of in-flight messages of an AKLight queue.
pub const IN_FLIGHT_MAX: u64 = 100_000;

/// The maximum number of messages that the bench queues when each has a message group of its own. A partition of
/// AKLight accepts about twice as many.
const GROUPS_MAX: u64 = 500_000;

/// The pause before a single message is sent. It lets the worker's request reach the server first, and is not measured.
const PAUSE: Duration = Duration::from_micros(500);

/// The servers of one measurement, and the work queue that was created on them.
struct QueueFixture<'a> {
    servers: ServerGroup<'a>,
    queue: &'a dyn QueueDriver,
    load: Arc<RecordGenerator>,
    // The server that clients connect to.
    address: SocketAddr,
}

impl<'a> QueueFixture<'a> {
    fn start(ctx: &WorkloadContext<'a>, server_count: usize) -> Result<Self> {
        let queue = ctx.driver.queue().context("it has no work queue")?;
        let load = Arc::new(RecordGenerator::with_topic(
            QUEUE_NAME,
            ctx.sizes.payload_bytes,
        )?);
        let servers = ctx.start(server_count)?;
        let address = servers.address(0);
        queue.create(address).context("creating the queue")?;
        Ok(Self {
            servers,
            queue,
            load,
            address,
        })
    }

    fn sender(&self) -> Result<RecordSender> {
        RecordSender::connect(self.address, self.queue.sender(&self.load))
    }

    fn worker(&self) -> Result<QueueConsumer> {
        QueueConsumer::connect(self.address, self.queue.worker())
    }

    /// Fills the queue. Returns the number of its messages, and the measured rate and costs of sending them.
    fn fill(&self, ctx: &WorkloadContext<'_>) -> Result<(u64, Vec<Measurement>)> {
        let mut sender = self.sender()?;
        let sizes = ctx.sizes;
        // The first batch creates files and buffers, and is not measured.
        send_batches(&mut sender, BATCH_SIZE, f64::INFINITY)?;
        let measurements = self
            .measure_work(|| send_batches(&mut sender, sizes.ingest_records, sizes.seconds_max))?;
        Ok((sender.acknowledged(), measurements))
    }

    /// Empties the queue. Returns the measured rate and costs of receiving and acknowledging its messages.
    fn drain(&self, messages: u64) -> Result<Vec<Measurement>> {
        let mut worker = self.worker()?;
        self.measure_work(|| {
            worker.drain(messages)?;
            Ok(messages)
        })
    }

    /// Runs `work`, which returns how many messages it handled. Returns the message rate, the CPU time per
    /// message, and the server's peak memory.
    fn measure_work(&self, work: impl FnOnce() -> Result<u64>) -> Result<Vec<Measurement>> {
        let before = self.servers.cpu();
        let client_before = own_cpu_seconds();
        let begin_ns = now_ns();
        let records = work()?;
        let seconds = seconds_since(begin_ns);
        let sent = SendStats {
            records,
            seconds,
            client_cpu_seconds: own_cpu_seconds() - client_before,
        };
        let [server, client, memory] = costs(&self.servers, &before, &sent);
        let rate = measure("messages", to_f64(records) / seconds, Unit::PerSecond);
        Ok(vec![
            rate,
            Measurement {
                name: MESSAGE_CPU,
                ..server
            },
            server,
            client,
            memory,
        ])
    }
}

/// Sends `messages` messages in batches, or fewer if `seconds_max` passes first. Returns how many were sent.
fn send_batches(sender: &mut RecordSender, messages: u64, seconds_max: f64) -> Result<u64> {
    let begin_ns = now_ns();
    let mut sent = 0;
    while sent < messages && seconds_since(begin_ns) < seconds_max {
        let batch = BATCH_SIZE.min(messages - sent);
        sent += send_pipelined(
            std::slice::from_mut(sender),
            batch,
            BATCH_SIZE,
            f64::INFINITY,
        )?
        .records;
    }
    Ok(sent)
}

/// Measures how fast one server accepts messages.
pub fn send(ctx: &mut WorkloadContext<'_>) -> Result<Vec<Measurement>> {
    let (_, measurements) = QueueFixture::start(ctx, 1)?.fill(ctx)?;
    Ok(measurements)
}

/// Measures how fast one server delivers queued messages and processes their acknowledgements.
pub fn receive(ctx: &mut WorkloadContext<'_>) -> Result<Vec<Measurement>> {
    let fixture = QueueFixture::start(ctx, 1)?;
    let (messages, _) = fixture.fill(ctx)?;
    fixture.drain(messages)
}

/// Measures sending and receiving on three brokers. The clients connect to the leader of the queue if `leader_distance`
/// is 0, and otherwise to a broker that forwards their requests.
pub fn cluster(ctx: &WorkloadContext<'_>, leader_distance: usize) -> Result<Vec<Measurement>> {
    const BROKERS: usize = 3;

    let mut fixture = QueueFixture::start(ctx, BROKERS)?;
    let leader = ctx.wait_for_leader(fixture.address)?;
    fixture.address = fixture
        .servers
        .address((leader + leader_distance) % BROKERS);

    let (messages, sending) = fixture.fill(ctx)?;
    let acking = fixture.drain(messages)?;
    // Of both sending and acknowledging, only the rate and the CPU time are kept. Each figure gets a distinct name.
    let sending = sending.into_iter().zip(["sent", "CPU to send"]);
    let acking = acking.into_iter().zip(["acked", "CPU to ack"]);
    Ok(sending
        .chain(acking)
        .map(|(measurement, name)| Measurement {
            name,
            ..measurement
        })
        .collect())
}

/// Measures the time from sending one message until the worker has acknowledged it.
///
/// If a worker is already waiting, AKLight and Redis can store the message and its delivery with one sync. So the time
/// is measured twice: with a waiting worker, and with a worker that sends its request only after the message is
/// acknowledged.
pub fn round_trip(ctx: &mut WorkloadContext<'_>) -> Result<Vec<Measurement>> {
    let fixture = QueueFixture::start(ctx, 1)?;
    let mut sender = fixture.sender()?;
    let mut worker = fixture.worker()?;
    let seconds = ctx.sizes.single_seconds;
    // The first cycles create files and buffers, and are not measured.
    run_cycles(
        &mut sender,
        &mut worker,
        RequestTime::BeforeSend,
        seconds / 4.0,
    )?;

    let [p50, p99, _] = percentiles(&run_cycles(
        &mut sender,
        &mut worker,
        RequestTime::BeforeSend,
        seconds,
    )?);
    let [late_request, ..] = percentiles(&run_cycles(
        &mut sender,
        &mut worker,
        RequestTime::AfterSend,
        seconds,
    )?);
    Ok(vec![
        p50,
        p99,
        Measurement {
            name: "p50 if the worker polls later",
            ..late_request
        },
    ])
}

/// When a worker requests the next message.
#[derive(Clone, Copy, PartialEq, Eq)]
enum RequestTime {
    /// The worker is waiting when the message arrives.
    BeforeSend,
    AfterSend,
}

fn run_cycles(
    sender: &mut RecordSender,
    worker: &mut QueueConsumer,
    request_time: RequestTime,
    seconds: f64,
) -> Result<Histogram<u64>> {
    let mut latencies = new_histogram();
    let begin_ns = now_ns();
    while seconds_since(begin_ns) < seconds {
        if request_time == RequestTime::BeforeSend {
            worker.request(1)?;
        }
        sleep(PAUSE);
        let sent_ns = now_ns();
        sender.send_one()?;
        if request_time == RequestTime::AfterSend {
            worker.request(1)?;
        }
        worker.await_and_ack()?;
        latencies.saturating_record(now_ns() - sent_ns);
    }
    Ok(latencies)
}

/// Measures how much the anonymous memory grows while messages are sent, and then while a worker takes some of them.
pub fn memory(ctx: &WorkloadContext<'_>, grouping: MessageGrouping) -> Result<Vec<Measurement>> {
    let waiting_messages = ctx.sizes.waiting_messages;
    let messages = if grouping == MessageGrouping::GroupPerMessage {
        waiting_messages.min(GROUPS_MAX)
    } else {
        waiting_messages
    };
    let fixture = QueueFixture::start(ctx, 1)?;

    // A first pass fills the broker's caches and buffers, whose size does not depend on the length of the queue.
    let (warm_up_messages, _) = fixture.fill(ctx)?;
    fixture.drain(warm_up_messages)?;

    let publisher = Box::new(QueueSender::new(&fixture.load, grouping));
    let mut sender = RecordSender::connect(fixture.address, publisher)?;
    let mut worker = fixture.worker()?;
    let empty = fixture.servers.memory().anonymous;
    send_batches(&mut sender, messages, f64::INFINITY)?;

    let waiting = fixture.servers.memory().anonymous;
    let in_flight_count = messages.min(IN_FLIGHT_MAX);
    worker.receive_without_ack(in_flight_count)?;
    let in_flight = fixture.servers.memory();
    let per_message =
        |after: u64, before, count| to_f64(after.saturating_sub(before)) / to_f64(count);
    Ok(vec![
        measure(
            "per waiting message",
            per_message(waiting, empty, messages),
            Unit::Bytes,
        ),
        measure(
            "extra per in-flight message",
            per_message(in_flight.anonymous, waiting, in_flight_count),
            Unit::Bytes,
        ),
        megabytes("memory", in_flight.resident),
    ])
}
