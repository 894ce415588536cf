//! Measures the delivery rate from one producer to many subscribers. Each subscriber receives all records.

use anyhow::Result;

use super::pubsub::PubSubClients;
use super::{Measurement, Unit, WorkloadContext, costs, measure, to_f64};
use crate::clock::{now_ns, seconds_since};
use crate::sender::SendStats;
use crate::usage::own_cpu_seconds;

pub fn run(ctx: &WorkloadContext<'_>, subscribers: usize) -> Result<Vec<Measurement>> {
    let sizes = ctx.sizes;
    let servers = ctx.start(1)?;
    let mut clients = PubSubClients::connect(ctx, &servers, subscribers)?;
    let cpu = servers.cpu();
    let client_cpu = own_cpu_seconds();
    let begin_ns = now_ns();
    clients.run(sizes.ingest_records, sizes.seconds_max)?;

    let seconds = seconds_since(begin_ns);
    let sent = clients.sent;
    let deliveries = sent * subscribers as u64;
    let client_cpu_seconds = own_cpu_seconds() - client_cpu;
    let stats = SendStats {
        records: deliveries,
        seconds,
        client_cpu_seconds,
    };
    let mut measurements = vec![measure(
        "deliveries",
        to_f64(deliveries) / seconds,
        Unit::PerSecond,
    )];
    measurements.extend(costs(&servers, &cpu, &stats));
    Ok(measurements)
}
