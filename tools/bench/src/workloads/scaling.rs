//! Measures how the cost of a record grows with its size, the number of connections and the number of topics. No cost
//! should grow faster than the work that causes it.

use std::sync::Arc;

use anyhow::Result;

use super::{Measurement, SERVER_CPU, Unit, WorkloadContext, costs, measure, to_f64};
use crate::record_generator::RecordGenerator;
use crate::sender::{RecordSender, send_pipelined};
use crate::systems::LoadShard;

/// The maximum number of unacknowledged payload bytes, for any payload size. This is a quarter of the broker's default
/// limit on memory for records that are not written to disk yet.
const WINDOW_BYTES: u64 = 64 << 20;

/// The maximum number of bytes that are sent to measure one data point of a chart, such as one record size.
const POINT_BYTES: u64 = 4 << 30;

/// A point of a chart in the report: its position on the x-axis, and the names of its two results (the rate and the
/// server's CPU time).
struct DataPoint(usize, &'static str, &'static str);

const SIZES: [DataPoint; 7] = [
    DataPoint(16, "16 B", "16 B, CPU"),
    DataPoint(64, "64 B", "64 B, CPU"),
    DataPoint(256, "256 B", "256 B, CPU"),
    DataPoint(1 << 10, "1 KiB", "1 KiB, CPU"),
    DataPoint(4 << 10, "4 KiB", "4 KiB, CPU"),
    DataPoint(16 << 10, "16 KiB", "16 KiB, CPU"),
    DataPoint(64 << 10, "64 KiB", "64 KiB, CPU"),
];

const CONNECTIONS: [DataPoint; 4] = [
    DataPoint(1, "1", "1, CPU"),
    DataPoint(10, "10", "10, CPU"),
    DataPoint(100, "100", "100, CPU"),
    DataPoint(1_000, "1,000", "1,000, CPU"),
];

const TOPICS: [DataPoint; 7] = [
    DataPoint(1, "1", "1, CPU"),
    DataPoint(10, "10", "10, CPU"),
    DataPoint(100, "100", "100, CPU"),
    DataPoint(1_000, "1,000", "1,000, CPU"),
    DataPoint(10_000, "10,000", "10,000, CPU"),
    DataPoint(100_000, "100,000", "100,000, CPU"),
    DataPoint(1_000_000, "1,000,000", "1,000,000, CPU"),
];

/// Measures the rate and the CPU time for records of 16 bytes to 64 KiB.
pub fn sizes(ctx: &mut WorkloadContext<'_>) -> Result<Vec<Measurement>> {
    measure_series(ctx, &SIZES, |bytes| (ctx.sizes.topics, bytes, 1))
}

/// Measures the rate and the CPU time for 1 to 1,000 connections.
pub fn connections(ctx: &mut WorkloadContext<'_>) -> Result<Vec<Measurement>> {
    let sizes = ctx.sizes;
    measure_series(ctx, &CONNECTIONS, |count| {
        (sizes.topics, sizes.payload_bytes, count)
    })
}

/// Measures the rate and the CPU time for 1 to 1,000,000 topics.
pub fn topics(ctx: &mut WorkloadContext<'_>) -> Result<Vec<Measurement>> {
    measure_series(ctx, &TOPICS, |count| (count, ctx.sizes.payload_bytes, 1))
}

fn measure_series(
    ctx: &WorkloadContext<'_>,
    points: &[DataPoint],
    parameters: impl Fn(usize) -> (usize, usize, usize),
) -> Result<Vec<Measurement>> {
    let mut measurements = Vec::with_capacity(2 * points.len());
    for DataPoint(x, rate, cpu) in points {
        let (topics, payload_bytes, connections) = parameters(*x);
        let load = Arc::new(RecordGenerator::new(topics, payload_bytes)?);
        let servers = ctx.start(1)?;
        let step = connections as u64;
        let senders = (0..step).map(|first| {
            let publisher = ctx.driver.publisher(&load, LoadShard { first, step });
            RecordSender::connect(servers.address(0), publisher)
        });
        let mut senders = senders.collect::<Result<Vec<_>>>()?;
        let bytes = payload_bytes as u64;
        let window = ctx.sizes.window.min(WINDOW_BYTES / bytes / step).max(1);
        let records = ctx.sizes.ingest_records.min(POINT_BYTES / bytes);
        let before = servers.cpu();
        let sent = send_pipelined(&mut senders, records, window, ctx.sizes.seconds_max)?;
        measurements.push(measure(
            rate,
            to_f64(sent.records) / sent.seconds,
            Unit::PerSecond,
        ));

        let server = costs(&servers, &before, &sent)
            .into_iter()
            .find(|m| m.name == SERVER_CPU);
        measurements.extend(server.map(|m| measure(cpu, m.value, m.unit)));
    }
    Ok(measurements)
}
