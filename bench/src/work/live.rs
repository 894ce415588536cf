//! Measures the latency from a producer to a subscriber, at a rate that all systems can keep up with.
//!
//! Latency is measured from a record's scheduled send time, not from the time at which it was really sent.
//! If a system stalls, the delay therefore counts for every record that had to wait (no coordinated
//! omission).
//!
//! The bench sleeps until it must send or receive a record, as real producers and subscribers do. Every
//! system's figures therefore include the bench's wake-up delay (a timer was 43 µs late on two virtual
//! cores). Polling without sleeping would be more exact, but would occupy one of the two processors, which
//! multi-threaded servers need. When polling was tried, the results depended on the operating system's
//! scheduler, and not on the servers.

use anyhow::{Context, ensure};

use super::{Measure, Stage, Unit, costs, float, measure, percentiles};
use crate::clock::{SECOND_NS, now_ns, seconds_since};
use crate::drive::{Sent, histogram};
use crate::peers::Wanted;
use crate::receive::Receiver;
use crate::usage::own_cpu_seconds;
use crate::wire::wait_ns;

/// The number of records a second.
const RATE: u64 = 10_000;

/// The time, in nanoseconds, from the start of the round to the scheduled send time of the first record.
const LEAD_NS: u64 = 1_000_000;

/// The round fails if nothing is received for `SILENCE_SECONDS` seconds.
const SILENCE_SECONDS: f64 = 10.0;

/// Measures the latency of records to one subscriber.
///
/// # Errors
/// When the measured system fails or loses a record.
pub fn one(stage: &mut Stage<'_>) -> anyhow::Result<Vec<Measure>> {
    let fleet = stage.start(1)?;
    let feed = stage.way.feed(&stage.load, Wanted::Live).context("it pushes no records")?;
    let mut receiver = Receiver::connect(fleet.address(0), feed)?;
    let mut sender = stage.sender(&fleet)?;
    let records = RATE * stage.sizes.live_seconds;
    // The first tenth of the records is a warm-up and is not counted.
    let counted_from = records / 10;
    let mut late = histogram()?;
    let (cpu, own_cpu) = (fleet.cpu(), own_cpu_seconds());
    let first_ns = now_ns() + LEAD_NS;
    let due_ns = |n: u64| first_ns + n * (SECOND_NS / RATE);
    let (mut sent, mut progress_ns) = (0, first_ns);
    while receiver.records < records {
        let now = now_ns();
        while sent < records && due_ns(sent) <= now {
            sender.publish();
            sent += 1;
        }
        sender.flush()?;
        sender.receive()?;
        let mut came_ns = None;
        let came = receiver.receive(&mut |n, _| {
            let at = *came_ns.get_or_insert_with(now_ns);
            if n >= counted_from {
                late.saturating_record(at.saturating_sub(due_ns(n)));
            }
        })?;
        if came {
            progress_ns = now;
        } else {
            let next_ns = if sent < records { due_ns(sent) } else { now + SECOND_NS };
            let left_ns = next_ns.saturating_sub(now_ns());
            wait_ns(&mut [receiver.poll_fd(), sender.poll_fd()], left_ns)?;
        }
        ensure!(
            now < progress_ns || seconds_since(progress_ns) < SILENCE_SECONDS,
            "{} of {sent} records were received, and then none",
            receiver.records
        );
    }
    let whole = receiver.records == records && receiver.sum == records * (records - 1) / 2;
    ensure!(whole, "not every record was received exactly once");
    let done = Sent {
        records,
        seconds: seconds_since(first_ns),
        client_cpu_seconds: own_cpu_seconds() - own_cpu,
    };
    let mut measures = percentiles(&late).to_vec();
    measures.push(measure("max", float(late.max()) / 1e3, Unit::Micros));
    measures.extend(costs(&fleet, &cpu, &done));
    Ok(measures)
}
