//! Measures how fast stored records are read back. There are three cases: all records, one topic out of a
//! thousand, and a quarter of the records selected by a wildcard.
//!
//! The servers are filled once and keep their records from round to round. Each round uses a new connection
//! and is measured from its first byte to the last record. Every record must arrive exactly once. To check
//! this, the bench counts the received records and adds up their record numbers. Both results must match
//! the records that were sent.

use anyhow::{Context, Result, ensure};

use super::{
    CLIENT_CPU, Measurement, PEAK_MEMORY, SERVER_CPU, Unit, WorkloadContext, measure, megabytes,
    to_f64,
};
use crate::clock::{now_ns, seconds_since};
use crate::receiver::RecordReceiver;
use crate::sender::send_pipelined;
use crate::systems::ReadSelection;
use crate::usage::own_cpu_seconds;

/// The index of the topic that the single-topic measurement reads. It is in the middle of the thousand topics.
const TOPIC: usize = 500;

/// Measures how fast all records are read.
pub fn read_all(ctx: &mut WorkloadContext<'_>) -> Result<Vec<Measurement>> {
    let read = read(ctx, ReadSelection::All, |_| true)?;
    Ok(read.measurements(measure(
        "records",
        to_f64(read.records) / read.seconds,
        Unit::PerSecond,
    )))
}

/// Measures how long it takes to read the records of one topic from a server that holds a thousand topics.
pub fn read_topic(ctx: &mut WorkloadContext<'_>) -> Result<Vec<Measurement>> {
    let topics = ctx.sizes.topics as u64;
    let topic = TOPIC.min(ctx.sizes.topics - 1);
    let read = read(ctx, ReadSelection::Topic(topic), |number| {
        number % topics == topic as u64
    })?;
    Ok(read.measurements(measure("time", read.seconds * 1e3, Unit::Millis)))
}

/// Measures how fast a quarter of all records is read, selected by a pattern.
pub fn read_quarter(ctx: &mut WorkloadContext<'_>) -> Result<Vec<Measurement>> {
    let read = read(ctx, ReadSelection::Quarter, |number| number % 4 == 0)?;
    Ok(read.measurements(measure(
        "records",
        to_f64(read.records) / read.seconds,
        Unit::PerSecond,
    )))
}

struct ReadStats {
    records: u64,
    seconds: f64,
    server_cpu_seconds: f64,
    client_cpu_seconds: f64,
    peak_bytes: u64,
    grown_bytes: u64,
}

impl ReadStats {
    fn measurements(&self, first: Measurement) -> Vec<Measurement> {
        let us_per_record = 1e6 / to_f64(self.records);
        vec![
            first,
            measure(
                SERVER_CPU,
                self.server_cpu_seconds * us_per_record,
                Unit::Micros,
            ),
            measure(
                CLIENT_CPU,
                self.client_cpu_seconds * us_per_record,
                Unit::Micros,
            ),
            megabytes(PEAK_MEMORY, self.peak_bytes),
            megabytes("memory added", self.grown_bytes),
        ]
    }
}

fn read(
    ctx: &mut WorkloadContext<'_>,
    selection: ReadSelection,
    matches: impl Fn(u64) -> bool,
) -> Result<ReadStats> {
    fill(ctx)?;
    let servers = ctx.servers.as_ref().context("it was filled")?;
    let codec = ctx
        .driver
        .read_codec(&ctx.load, selection)
        .context("it cannot read these records")?;
    let mut expected = 0;
    let mut sum = 0_u64;
    for number in (0..ctx.stored).filter(|number| matches(*number)) {
        expected += 1;
        sum = sum.wrapping_add(number);
    }

    let cpu = servers.cpu();
    let client_cpu = own_cpu_seconds();
    let memory = servers.memory();
    let begin_ns = now_ns();
    let mut receiver = RecordReceiver::connect(servers.address(0), codec)?;
    receiver.read_until(expected)?;

    let seconds = seconds_since(begin_ns);
    let client_cpu = own_cpu_seconds() - client_cpu;
    let after = servers.memory();
    ensure!(
        receiver.records == expected && receiver.sum == sum,
        "received {} records, but not each of the {expected} matching ones once",
        receiver.records
    );
    Ok(ReadStats {
        records: expected,
        seconds,
        server_cpu_seconds: servers.cpu().seconds_since(&cpu),
        client_cpu_seconds: client_cpu,
        peak_bytes: after.peak,
        grown_bytes: after.peak.saturating_sub(memory.peak),
    })
}

/// Starts a new server and fills it with the records to be read, unless this was done before.
fn fill(ctx: &mut WorkloadContext<'_>) -> Result<()> {
    if ctx.servers.is_none() {
        let servers = ctx.start(1)?;
        let mut sender = [ctx.sender(&servers)?];
        let records = ctx.sizes.stored_records;
        let sent = send_pipelined(&mut sender, records, ctx.sizes.window, f64::INFINITY)?;
        ctx.stored = sent.records;
        ctx.servers = Some(servers);
    }
    Ok(())
}
