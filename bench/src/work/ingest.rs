//! Measures the highest rate at which servers accept records. The client keeps the maximum allowed number of
//! unacknowledged records in flight, and counts each acknowledgement.

use super::{Measure, Stage, Unit, costs, float, measure};
use crate::drive::pipelined;

/// The number of warm-up records that are sent to a new server. They ensure that connections, streams and
/// topics exist before the measurement begins.
const WARM_UP: u64 = 10_000;

/// Measures how many records per second a single new server accepts.
///
/// # Errors
/// When the measured system fails.
pub fn alone(stage: &mut Stage<'_>) -> anyhow::Result<Vec<Measure>> {
    into(stage, 1)
}

/// Measures how many records per second a new cluster of three servers accepts. A majority of the servers
/// acknowledges each record.
///
/// # Errors
/// When the measured system fails.
pub fn cluster(stage: &mut Stage<'_>) -> anyhow::Result<Vec<Measure>> {
    into(stage, 3)
}

fn into(stage: &Stage<'_>, servers: usize) -> anyhow::Result<Vec<Measure>> {
    let sizes = stage.sizes;
    let fleet = stage.start(servers)?;
    let mut senders = [stage.sender(&fleet)?];
    pipelined(&mut senders, WARM_UP, sizes.window, sizes.seconds_max)?;
    let before = fleet.cpu();
    let sent = pipelined(&mut senders, sizes.ingest_records, sizes.window, sizes.seconds_max)?;
    let mut measures =
        vec![measure("records", float(sent.records) / sent.seconds, Unit::PerSecond)];
    measures.extend(costs(&fleet, &before, &sent));
    Ok(measures)
}
