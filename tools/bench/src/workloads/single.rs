//! Measures how long one record takes when a producer waits for each reply before it sends the next record.
//!
//! The bench sleeps until the reply arrives, as such a producer does. If the server acknowledges records without
//! syncing them to disk, most of the measured time is spent waking up the two idle CPU cores on which the server and
//! the bench run.

use anyhow::Result;

use super::{Measurement, WorkloadContext, costs, percentiles};
use crate::sender::one_in_flight;

/// How long records are sent before the measurement starts.
const WARM_UP_SECONDS: f64 = 0.1;

/// Measures how long each record takes.
pub fn run(ctx: &WorkloadContext<'_>, server_count: usize) -> Result<Vec<Measurement>> {
    let servers = ctx.start(server_count)?;
    let mut sender = ctx.sender(&servers)?;
    one_in_flight(&mut sender, WARM_UP_SECONDS)?;
    let before = servers.cpu();
    let (sent, latencies) = one_in_flight(&mut sender, ctx.sizes.single_seconds)?;
    let mut measures = percentiles(&latencies).to_vec();
    measures.extend(costs(&servers, &before, &sent));
    Ok(measures)
}
