//! Measures how fast stored records are read back. There are three cases: all records, one topic out of a
//! thousand, and a quarter of the records selected by a wildcard.
//!
//! The servers are filled once and keep their records from round to round. Each round uses a new connection
//! and is measured from its first byte to the last record. Every record must arrive exactly once. To check
//! this, the bench counts the received records and adds up their record numbers. Both results must match
//! the records that were sent.

use anyhow::{Context, ensure};

use super::{CLIENT_CPU, Measure, PEAK_MEMORY, SERVER_CPU, Stage, Unit, float, measure};
use crate::clock::{now_ns, seconds_since};
use crate::drive::pipelined;
use crate::peers::Wanted;
use crate::receive::Receiver;
use crate::usage::own_cpu_seconds;

/// The index of the topic that the single-topic measurement reads. It is in the middle of the thousand topics.
const TOPIC: usize = 500;

/// Measures how fast all records are read.
///
/// # Errors
/// When the measured system fails.
pub fn all(stage: &mut Stage<'_>) -> anyhow::Result<Vec<Measure>> {
    let read = read(stage, Wanted::All, |_| true)?;
    Ok(read.measures(measure("records", float(read.records) / read.seconds, Unit::PerSecond)))
}

/// Measures how long it takes to read the records of one topic from a server that holds a thousand topics.
///
/// # Errors
/// When the measured system fails.
pub fn topic(stage: &mut Stage<'_>) -> anyhow::Result<Vec<Measure>> {
    let topics = stage.sizes.topics as u64;
    let number = TOPIC.min(stage.sizes.topics - 1);
    let read = read(stage, Wanted::Topic(number), |n| n % topics == number as u64)?;
    Ok(read.measures(measure("time", read.seconds * 1e3, Unit::Millis)))
}

/// Measures how fast a quarter of all records is read, selected by a pattern.
///
/// # Errors
/// When the measured system fails.
pub fn quarter(stage: &mut Stage<'_>) -> anyhow::Result<Vec<Measure>> {
    let read = read(stage, Wanted::Quarter, |n| n % 4 == 0)?;
    Ok(read.measures(measure("records", float(read.records) / read.seconds, Unit::PerSecond)))
}

struct Read {
    records: u64,
    seconds: f64,
    server_cpu_seconds: f64,
    client_cpu_seconds: f64,
    peak_bytes: u64,
    grown_bytes: u64,
}

impl Read {
    fn measures(&self, first: Measure) -> Vec<Measure> {
        let each = 1e6 / float(self.records);
        vec![
            first,
            measure(SERVER_CPU, self.server_cpu_seconds * each, Unit::Micros),
            measure(CLIENT_CPU, self.client_cpu_seconds * each, Unit::Micros),
            measure(PEAK_MEMORY, float(self.peak_bytes) / 1e6, Unit::Megabytes),
            measure("reading adds", float(self.grown_bytes) / 1e6, Unit::Megabytes),
        ]
    }
}

fn read(
    stage: &mut Stage<'_>,
    wanted: Wanted,
    matches: impl Fn(u64) -> bool,
) -> anyhow::Result<Read> {
    fill(stage)?;
    let fleet = stage.fleet.as_ref().context("it was filled")?;
    let feed = stage.way.feed(&stage.load, wanted).context("it cannot read these records")?;
    let matching = (0..stage.stored).filter(|n| matches(*n));
    let (due, sum) = matching.fold((0, 0_u64), |(due, sum), n| (due + 1, sum.wrapping_add(n)));
    let (cpu, own_cpu, memory) = (fleet.cpu(), own_cpu_seconds(), fleet.memory());
    let begin_ns = now_ns();
    let mut receiver = Receiver::connect(fleet.address(0), feed)?;
    receiver.until(due)?;
    let seconds = seconds_since(begin_ns);
    let (own_cpu, after) = (own_cpu_seconds() - own_cpu, fleet.memory());
    ensure!(
        receiver.records == due && receiver.sum == sum,
        "received {} records, but not each of the {due} matching ones once",
        receiver.records
    );
    Ok(Read {
        records: due,
        seconds,
        server_cpu_seconds: fleet.cpu().seconds_since(&cpu),
        client_cpu_seconds: own_cpu,
        peak_bytes: after.peak,
        grown_bytes: after.peak.saturating_sub(memory.peak),
    })
}

/// Starts a new server and fills it with the records to be read, unless this was done before.
///
/// # Errors
/// When the measured system fails.
pub fn fill(stage: &mut Stage<'_>) -> anyhow::Result<()> {
    if stage.fleet.is_none() {
        let fleet = stage.start(1)?;
        let mut sender = [stage.sender(&fleet)?];
        let records = stage.sizes.stored_records;
        let sent = pipelined(&mut sender, records, stage.sizes.window, f64::INFINITY)?;
        (stage.stored, stage.fleet) = (sent.records, Some(fleet));
    }
    Ok(())
}
