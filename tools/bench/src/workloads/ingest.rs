//! Measures the highest rate at which servers accept records. The client keeps the maximum allowed number of
//! unacknowledged records in flight, and counts each acknowledgement.

use anyhow::Result;

use super::{Measurement, Unit, WorkloadContext, costs, measure, to_f64};
use crate::sender::send_pipelined;

/// The number of warm-up records that are sent to a new server. They ensure that connections, streams and
/// topics exist before the measurement begins.
const WARM_UP_RECORDS: u64 = 10_000;

/// Measures how many records per second new servers accept. In a cluster, a majority acknowledges each record.
pub fn run(ctx: &WorkloadContext<'_>, server_count: usize) -> Result<Vec<Measurement>> {
    let sizes = ctx.sizes;
    let servers = ctx.start(server_count)?;
    let mut senders = [ctx.sender(&servers)?];
    send_pipelined(
        &mut senders,
        WARM_UP_RECORDS,
        sizes.window,
        sizes.seconds_max,
    )?;

    let before = servers.cpu();
    let sent = send_pipelined(
        &mut senders,
        sizes.ingest_records,
        sizes.window,
        sizes.seconds_max,
    )?;
    let mut measurements = vec![measure(
        "records",
        to_f64(sent.records) / sent.seconds,
        Unit::PerSecond,
    )];
    measurements.extend(costs(&servers, &before, &sent));
    Ok(measurements)
}
