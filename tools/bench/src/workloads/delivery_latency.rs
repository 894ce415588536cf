//! Measures the latency from a producer to a subscriber, at a rate that all systems can keep up with.
//!
//! Latency is measured from a record's scheduled send time, not from the time at which it was really sent.
//! If a system stalls, the delay therefore counts for every record that had to wait (no coordinated
//! omission).
//!
//! The bench sleeps until it must send or receive a record, as real producers and subscribers do. Every
//! system's figures therefore include the bench's wake-up delay (a timer was 43 µs late on two virtual
//! cores). Polling without sleeping would be more exact, but would occupy one of the two CPUs, which
//! multi-threaded servers need. When polling was tried, the results depended on the operating system's
//! scheduler, and not on the servers.

use anyhow::{Result, ensure};

use super::{Measurement, Unit, WorkloadContext, costs, measure, percentiles, to_f64};
use crate::clock::{SECOND_NS, now_ns, seconds_since};
use crate::connection::wait_ns;
use crate::sender::{SendStats, new_histogram};
use crate::systems::ReadSelection;
use crate::usage::own_cpu_seconds;

/// The number of records per second.
const RATE: u64 = 10_000;

/// The time, in nanoseconds, from the start of the round to the scheduled send time of the first record.
const START_DELAY_NS: u64 = 1_000_000;

/// The round fails if nothing is received for `STALL_TIMEOUT_SECONDS` seconds.
const STALL_TIMEOUT_SECONDS: f64 = 10.0;

/// Measures the latency of records to one subscriber.
pub fn run(ctx: &mut WorkloadContext<'_>) -> Result<Vec<Measurement>> {
    let servers = ctx.start(1)?;
    let mut receiver = ctx.receiver(&servers, ReadSelection::Live)?;
    let mut sender = ctx.sender(&servers)?;
    let records = RATE * ctx.sizes.live_seconds;
    // The first tenth of the records is a warm-up and is not counted.
    let counted_from = records / 10;
    let mut latencies = new_histogram();
    let cpu = servers.cpu();
    let client_cpu = own_cpu_seconds();
    let first_ns = now_ns() + START_DELAY_NS;
    let scheduled_ns = |n: u64| first_ns + n * (SECOND_NS / RATE);
    let mut sent = 0;
    let mut progress_ns = first_ns;
    while receiver.records < records {
        let now = now_ns();
        while sent < records && scheduled_ns(sent) <= now {
            sender.publish();
            sent += 1;
        }

        sender.flush()?;
        sender.receive()?;
        let mut received_ns = None;
        let received = receiver.receive(&mut |n, _| {
            let arrival_ns = *received_ns.get_or_insert_with(now_ns);
            if n >= counted_from {
                latencies.saturating_record(arrival_ns.saturating_sub(scheduled_ns(n)));
            }
        })?;
        if received {
            progress_ns = now;
        } else {
            let next_ns = if sent < records {
                scheduled_ns(sent)
            } else {
                now + SECOND_NS
            };
            let remaining_ns = next_ns.saturating_sub(now_ns());
            wait_ns(&mut [receiver.poll_fd(), sender.poll_fd()], remaining_ns)?;
        }

        ensure!(
            now < progress_ns || seconds_since(progress_ns) < STALL_TIMEOUT_SECONDS,
            "{} of {sent} records were received, and then none",
            receiver.records
        );
    }

    ensure!(
        receiver.received_each_once(records),
        "not every record was received exactly once"
    );
    let stats = SendStats {
        records,
        seconds: seconds_since(first_ns),
        client_cpu_seconds: own_cpu_seconds() - client_cpu,
    };
    let mut measurements = percentiles(&latencies).to_vec();
    measurements.push(measure("max", to_f64(latencies.max()) / 1e3, Unit::Micros));
    measurements.extend(costs(&servers, &cpu, &stats));
    Ok(measurements)
}
