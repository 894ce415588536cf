//! Measures how long one record takes when a producer waits for each reply before it sends the next record.
//!
//! The bench sleeps until the reply arrives, as such a producer does. If the server acknowledges records without
//! syncing them to disk, most of the measured time is spent waking up the two idle CPU cores on which the server and
//! the bench run.

use anyhow::Result;

use super::{Measurement, WorkloadContext, costs, percentiles};
use crate::sender::send_sequentially;

/// How long records are sent before the measurement starts.
const WARM_UP_SECONDS: f64 = 0.1;

/// Measures how long each record takes.
pub fn run(ctx: &WorkloadContext<'_>, server_count: usize) -> Result<Vec<Measurement>> {
    let servers = ctx.start(server_count)?;
    let mut sender = ctx.sender(&servers)?;
    send_sequentially(&mut sender, WARM_UP_SECONDS)?;
    let before = servers.cpu();
    let (sent, latencies) = send_sequentially(&mut sender, ctx.sizes.single_seconds)?;
    let mut measurements = percentiles(&latencies).to_vec();
    measurements.extend(costs(&servers, &before, &sent));
    Ok(measurements)
}
