//! Measures the effects when one of ten subscribers stops reading, both on that subscriber and on the other
//! nine.
//!
//! There are three phases. In the first, all ten subscribers read. In the second, the tenth subscriber reads
//! nothing. In the third, no more records are sent, and the tenth subscriber resumes reading. The other nine
//! are measured in the first two phases, and the slowest of them sets the pace.
//!
//! The latency of a record is measured from the moment when it is handed to the socket. The producer always sends as
//! far ahead as it may, so the latency includes the time that the record waits behind other records. This latency is
//! therefore useful only for comparing the first phase with the second. The benchmark `live` measures latency at a
//! moderate rate.
//!
//! If a server keeps its records in memory, its measured memory growth includes these records, whether or
//! not subscribers read them.

use anyhow::ensure;
use hdrhistogram::Histogram;

use super::crowd::Crowd;
use super::{Measure, Stage, Unit, float, measure};
use crate::clock::{SECOND_NS, now_ns, seconds_since};
use crate::drive::histogram;
use crate::wire::wait_ns;

/// The number of subscribers that read all the time. There is one additional subscriber, which stops
/// reading.
const FAST: usize = 9;

/// How long, in seconds, the bench waits for the slow subscriber's next record before it assumes that no more will
/// come. A server may be silent while it reads the missed records from its storage, but every measured server does
/// that within this limit.
const SILENCE_SECONDS: f64 = 5.0;

/// Measures how one subscriber that stops reading affects nine others.
///
/// # Errors
/// When the measured system fails, or the other nine subscribers do not receive every record.
pub fn one_stops(stage: &mut Stage<'_>) -> anyhow::Result<Vec<Measure>> {
    let fleet = stage.start(1)?;
    let mut crowd = Crowd::gather(stage, &fleet, FAST + 1)?;
    let seconds = stage.sizes.slow_seconds;
    let before = phase(&mut crowd, FAST + 1, seconds / 2.0)?;
    let memory = fleet.memory();
    let during = phase(&mut crowd, FAST, seconds)?;
    let added = fleet.memory().peak.saturating_sub(memory.peak);
    let sum = crowd.sent * crowd.sent.saturating_sub(1) / 2;
    let mut fast = crowd.receivers[..FAST].iter();
    ensure!(
        fast.all(|r| r.sum == sum && r.records == crowd.sent),
        "the nine subscribers did not receive each record once"
    );
    let mut measures = vec![
        measure("deliveries", during.deliveries_a_second, Unit::PerSecond),
        measure("deliveries before", before.deliveries_a_second, Unit::PerSecond),
        measure("p99", during.p99_us(), Unit::Micros),
        measure("p99 before", before.p99_us(), Unit::Micros),
        measure("memory added", float(added) / 1e6, Unit::Megabytes),
    ];
    measures.extend(fate(&mut crowd)?);
    Ok(measures)
}

/// The results of one phase of the measurement. They cover the subscribers that keep reading.
struct Phase {
    deliveries_a_second: f64,
    took: Histogram<u64>,
}

impl Phase {
    fn p99_us(&self) -> f64 {
        float(self.took.value_at_quantile(0.99)) / 1e3
    }
}

fn phase(crowd: &mut Crowd, readers: usize, seconds: f64) -> anyhow::Result<Phase> {
    let (begin_ns, first) = (now_ns(), crowd.sent);
    let mut took = histogram()?;
    loop {
        let is_over = seconds_since(begin_ns) > seconds;
        if is_over && crowd.had_by(readers) == crowd.sent {
            break;
        }
        crowd.step(readers, !is_over, &mut |ns| took.saturating_record(ns))?;
    }
    let deliveries = (crowd.sent - first) * FAST as u64;
    Ok(Phase { deliveries_a_second: float(deliveries) / seconds_since(begin_ns), took })
}

/// Lets the slow subscriber resume reading, and measures what happens to it: it receives the remaining records, is
/// disconnected, or receives nothing more.
fn fate(crowd: &mut Crowd) -> anyhow::Result<Vec<Measure>> {
    let sent = crowd.sent;
    let slow = &mut crowd.receivers[FAST];
    let (begin_ns, mut heard_ns, mut is_cut_off) = (now_ns(), now_ns(), false);
    while slow.records < sent && seconds_since(heard_ns) < SILENCE_SECONDS {
        match slow.receive(&mut |_, _| {}) {
            Ok(true) => heard_ns = now_ns(),
            Ok(false) => wait_ns(&mut [slow.poll_fd()], SECOND_NS)?,
            // The server may close the connection, reset it, or send a last error message.
            Err(_) => {
                is_cut_off = true;
                break;
            }
        }
    }
    let missed = sent - slow.records;
    let mut measures = vec![
        measure("slow one missed", float(missed), Unit::Lost),
        measure("slow one cut off", float(u64::from(is_cut_off)), Unit::Times),
    ];
    if missed == 0 {
        let is_whole = slow.sum == sent * sent.saturating_sub(1) / 2;
        ensure!(is_whole, "the slow subscriber did not receive each record once");
        measures.push(measure("slow one back after", seconds_since(begin_ns) * 1e3, Unit::Millis));
    }
    Ok(measures)
}
