//! Measures how the cost of a record grows with its size, the number of connections and the number of topics. No cost
//! should grow faster than the work that causes it.

use std::sync::Arc;

use anyhow::Result;

use super::{Measurement, Unit, WorkloadContext, costs, measure, to_f64};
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
struct DataPoint {
    x: usize,
    rate_name: &'static str,
    cpu_name: &'static str,
}

const fn point(x: usize, rate_name: &'static str, cpu_name: &'static str) -> DataPoint {
    DataPoint {
        x,
        rate_name,
        cpu_name,
    }
}

/// The parameters of the load. Each measurement varies one of them.
struct LoadParameters {
    topics: usize,
    payload_bytes: usize,
    connections: usize,
}

const SIZES: [DataPoint; 7] = [
    point(16, "16 B", "16 B, CPU"),
    point(64, "64 B", "64 B, CPU"),
    point(256, "256 B", "256 B, CPU"),
    point(1 << 10, "1 KiB", "1 KiB, CPU"),
    point(4 << 10, "4 KiB", "4 KiB, CPU"),
    point(16 << 10, "16 KiB", "16 KiB, CPU"),
    point(64 << 10, "64 KiB", "64 KiB, CPU"),
];

const CONNECTIONS: [DataPoint; 4] = [
    point(1, "1", "1, CPU"),
    point(10, "10", "10, CPU"),
    point(100, "100", "100, CPU"),
    point(1_000, "1,000", "1,000, CPU"),
];

const TOPICS: [DataPoint; 7] = [
    point(1, "1", "1, CPU"),
    point(10, "10", "10, CPU"),
    point(100, "100", "100, CPU"),
    point(1_000, "1,000", "1,000, CPU"),
    point(10_000, "10,000", "10,000, CPU"),
    point(100_000, "100,000", "100,000, CPU"),
    point(1_000_000, "1,000,000", "1,000,000, CPU"),
];

/// Measures the rate and the CPU time for records of 16 bytes to 64 KiB.
pub fn sizes(ctx: &mut WorkloadContext<'_>) -> Result<Vec<Measurement>> {
    measure_series(ctx, &SIZES, |load, bytes| load.payload_bytes = bytes)
}

/// Measures the rate and the CPU time for 1 to 1,000 connections.
pub fn connections(ctx: &mut WorkloadContext<'_>) -> Result<Vec<Measurement>> {
    measure_series(ctx, &CONNECTIONS, |load, count| load.connections = count)
}

/// Measures the rate and the CPU time for 1 to 1,000,000 topics.
pub fn topics(ctx: &mut WorkloadContext<'_>) -> Result<Vec<Measurement>> {
    measure_series(ctx, &TOPICS, |load, count| load.topics = count)
}

fn measure_series(
    ctx: &WorkloadContext<'_>,
    points: &[DataPoint],
    set_parameter: impl Fn(&mut LoadParameters, usize),
) -> Result<Vec<Measurement>> {
    let mut measurements = Vec::with_capacity(2 * points.len());
    for point in points {
        let mut parameters = LoadParameters {
            topics: ctx.sizes.topics,
            payload_bytes: ctx.sizes.payload_bytes,
            connections: 1,
        };
        set_parameter(&mut parameters, point.x);

        let load = Arc::new(RecordGenerator::new(
            parameters.topics,
            parameters.payload_bytes,
        )?);
        let servers = ctx.start(1)?;
        let step = parameters.connections as u64;
        let senders = (0..step).map(|first| {
            let publisher = ctx.driver.publisher(&load, LoadShard { first, step });
            RecordSender::connect(servers.address(0), publisher)
        });
        let mut senders = senders.collect::<Result<Vec<_>>>()?;

        let bytes = parameters.payload_bytes as u64;
        let window = ctx.sizes.window.min(WINDOW_BYTES / bytes / step).max(1);
        let records = ctx.sizes.ingest_records.min(POINT_BYTES / bytes);
        let before = servers.cpu();
        let sent = send_pipelined(&mut senders, records, window, ctx.sizes.seconds_max)?;

        let rate = to_f64(sent.records) / sent.seconds;
        let [server_cpu, ..] = costs(&servers, &before, &sent);
        measurements.push(measure(point.rate_name, rate, Unit::PerSecond));
        measurements.push(measure(point.cpu_name, server_cpu.value, server_cpu.unit));
    }
    Ok(measurements)
}
