//! Measures the effects when one of ten subscribers stops reading, both on that subscriber and on the other
//! nine.
//!
//! There are three phases. In the first, all ten subscribers read. In the second, the tenth subscriber reads
//! nothing. In the third, no more records are sent, and the tenth subscriber resumes reading. The other nine
//! are measured in the first two phases, and the slowest of them sets the pace.
//!
//! The latency of a record is measured from the time when it is written to the socket. The producer always sends as
//! far ahead as it may, so the latency includes the time that the record waits behind other records. This latency is
//! therefore useful only for comparing the first phase with the second. The row `live` measures latency at a
//! moderate rate.
//!
//! If a server keeps its records in memory, its measured memory growth includes these records, whether or
//! not subscribers read them.

use anyhow::{Result, ensure};
use hdrhistogram::Histogram;

use super::pubsub::PubSubClients;
use super::{Measurement, Unit, WorkloadContext, measure, megabytes, to_f64};
use crate::clock::{SECOND_NS, now_ns, seconds_since};
use crate::connection::wait_ns;
use crate::sender::new_histogram;

/// The number of subscribers that read all the time. There is one additional subscriber, which stops
/// reading.
const FAST_SUBSCRIBERS: usize = 9;

/// How long, in seconds, the bench waits for the slow subscriber's next record before it assumes that no more will
/// come. A server may send nothing while it reads the missed records from its storage, but every measured server does
/// that within this limit.
const STALL_TIMEOUT_SECONDS: f64 = 5.0;

/// Measures how one subscriber that stops reading affects nine others.
///
/// # Errors
/// When the measured system fails, or the other nine subscribers do not receive every record.
pub fn run(ctx: &mut WorkloadContext<'_>) -> Result<Vec<Measurement>> {
    let servers = ctx.start(1)?;
    let mut clients = PubSubClients::connect(ctx, &servers, FAST_SUBSCRIBERS + 1)?;
    let seconds = ctx.sizes.slow_seconds;
    let before = run_phase(&mut clients, FAST_SUBSCRIBERS + 1, seconds / 2.0)?;
    let memory = servers.memory();
    let during = run_phase(&mut clients, FAST_SUBSCRIBERS, seconds)?;
    let added = servers.memory().peak.saturating_sub(memory.peak);
    let is_complete = clients.receivers[..FAST_SUBSCRIBERS]
        .iter()
        .all(|receiver| receiver.received_each_once(clients.sent));
    ensure!(
        is_complete,
        "the nine subscribers did not receive each record once"
    );

    let mut measurements = vec![
        measure("deliveries", during.deliveries_per_second, Unit::PerSecond),
        measure(
            "deliveries before",
            before.deliveries_per_second,
            Unit::PerSecond,
        ),
        measure("p99", during.p99_us(), Unit::Micros),
        measure("p99 before", before.p99_us(), Unit::Micros),
        megabytes("memory added", added),
    ];
    measurements.extend(resume_slow_subscriber(&mut clients)?);
    Ok(measurements)
}

/// The results of one phase of the measurement. They cover the subscribers that keep reading.
struct PhaseStats {
    deliveries_per_second: f64,
    latencies: Histogram<u64>,
}

impl PhaseStats {
    fn p99_us(&self) -> f64 {
        to_f64(self.latencies.value_at_quantile(0.99)) / 1e3
    }
}

fn run_phase(clients: &mut PubSubClients, readers: usize, seconds: f64) -> Result<PhaseStats> {
    let begin_ns = now_ns();
    let first = clients.sent;
    let mut latencies = new_histogram();
    loop {
        let is_finished = seconds_since(begin_ns) > seconds;
        if is_finished && clients.min_received(readers) == clients.sent {
            break;
        }
        clients.step(readers, !is_finished, &mut |ns| {
            latencies.saturating_record(ns)
        })?;
    }

    let deliveries = (clients.sent - first) * FAST_SUBSCRIBERS as u64;
    Ok(PhaseStats {
        deliveries_per_second: to_f64(deliveries) / seconds_since(begin_ns),
        latencies,
    })
}

/// Lets the slow subscriber resume reading, and measures what happens to it: it receives the remaining records, is
/// disconnected, or receives nothing more.
fn resume_slow_subscriber(clients: &mut PubSubClients) -> Result<Vec<Measurement>> {
    let sent = clients.sent;
    let slow = &mut clients.receivers[FAST_SUBSCRIBERS];
    let begin_ns = now_ns();
    let mut last_received_ns = now_ns();
    let mut is_disconnected = false;
    while slow.records < sent && seconds_since(last_received_ns) < STALL_TIMEOUT_SECONDS {
        match slow.receive(&mut |_, _| {}) {
            Ok(true) => last_received_ns = now_ns(),
            Ok(false) => wait_ns(&mut [slow.poll_fd()], SECOND_NS)?,
            // The server may close the connection, reset it, or send a last error message.
            Err(_) => {
                is_disconnected = true;
                break;
            }
        }
    }

    let missed = sent - slow.records;
    let mut measurements = vec![
        measure("slow subscriber missed", to_f64(missed), Unit::Lost),
        measure(
            "slow subscriber disconnected",
            if is_disconnected { 1.0 } else { 0.0 },
            Unit::Times,
        ),
    ];
    if missed == 0 {
        ensure!(
            slow.received_each_once(sent),
            "the slow subscriber did not receive each record once"
        );
        measurements.push(measure(
            "slow subscriber catch-up",
            seconds_since(begin_ns) * 1e3,
            Unit::Millis,
        ));
    }
    Ok(measurements)
}
