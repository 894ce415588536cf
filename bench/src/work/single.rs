//! Measures how long one record takes when a producer waits for each reply before it sends the next record.
//!
//! The bench sleeps until the reply arrives, as such a producer does. If the server acknowledges records without
//! syncing them to disk, most of the measured time is spent waking up the two idle CPU cores on which the server and
//! the bench run.

use super::{Measure, Stage, costs, percentiles};
use crate::drive::one_in_flight;

/// How long records are sent before the measurement starts.
const WARM_UP_SECONDS: f64 = 0.1;

/// Measures how long each record takes with one server.
///
/// # Errors
/// When the measured system fails.
pub fn alone(stage: &mut Stage<'_>) -> anyhow::Result<Vec<Measure>> {
    with(stage, 1)
}

/// Measures how long each record takes with a cluster of three servers.
///
/// # Errors
/// When the measured system fails.
pub fn cluster(stage: &mut Stage<'_>) -> anyhow::Result<Vec<Measure>> {
    with(stage, 3)
}

fn with(stage: &Stage<'_>, servers: usize) -> anyhow::Result<Vec<Measure>> {
    let fleet = stage.start(servers)?;
    let mut sender = stage.sender(&fleet)?;
    one_in_flight(&mut sender, WARM_UP_SECONDS)?;
    let before = fleet.cpu();
    let (sent, took) = one_in_flight(&mut sender, stage.sizes.single_seconds)?;
    let mut measures = percentiles(&took).to_vec();
    measures.extend(costs(&fleet, &before, &sent));
    Ok(measures)
}
