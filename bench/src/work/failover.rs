//! Measures how long a cluster stops acknowledging records after its leader is killed with `kill -9`. The
//! producer is connected to a server other than the leader, and retries until it gets an answer.

use std::thread::sleep;
use std::time::Duration;

use anyhow::{Context, ensure};

use super::{Measure, Stage, Unit, measure};
use crate::clock::{now_ns, seconds_since};
use crate::drive::Sender;
use crate::peers::Share;
use crate::server::Fleet;

/// How long the producer waits for an answer before it connects again, in milliseconds.
const PATIENCE_MS: u16 = 250;

/// How long the producer waits after a failed attempt before it connects again.
const ASK_AGAIN: Duration = Duration::from_millis(5);

/// How long records are sent before the leader is killed.
const BEFORE_SECONDS: f64 = 1.0;

/// The maximum time in which the cluster must recover.
const SILENCE_SECONDS_MAX: f64 = 60.0;

/// The number of records that must be acknowledged without a failure before the cluster counts as recovered.
const STEADY: u64 = 100;

/// Measures the longest time without an acknowledgement.
///
/// # Errors
/// When the cluster does not recover.
pub fn silence(stage: &mut Stage<'_>) -> anyhow::Result<Vec<Measure>> {
    let mut fleet = stage.start(3)?;
    let leader = stage.way.leader(fleet.address(0))?.context("the cluster has no leader")?;
    let other = usize::from(leader == 0);
    let mut sender = connect(stage, &fleet, other)?;
    let begin_ns = now_ns();
    while seconds_since(begin_ns) < BEFORE_SECONDS {
        sender.send_one()?;
    }
    fleet.kill(leader)?;
    let killed_ns = now_ns();
    let (mut last_ns, mut longest_ns, mut steady) = (killed_ns, 0, 0);
    let mut sender = Some(sender);
    while steady < STEADY {
        ensure!(seconds_since(killed_ns) < SILENCE_SECONDS_MAX, "the cluster does not recover");
        let asked = sender.take().map_or_else(|| connect(stage, &fleet, other), Ok);
        let answered = asked.and_then(|mut sender| sender.send_one().map(|()| sender));
        if let Ok(answered) = answered {
            let now = now_ns();
            longest_ns = longest_ns.max(now - last_ns);
            (last_ns, steady, sender) = (now, steady + 1, Some(answered));
        } else {
            steady = 0;
            sleep(ASK_AGAIN);
        }
    }
    Ok(vec![measure("silence", crate::clock::seconds(longest_ns) * 1e3, Unit::Millis)])
}

fn connect(stage: &Stage<'_>, fleet: &Fleet<'_>, number: usize) -> anyhow::Result<Sender> {
    // Pretend that two connections share the load (`step: 2`), so that the publisher accepts gaps in the acknowledged
    // offsets. Gaps can occur after a retry, because unacknowledged records may have been stored too.
    let share = Share { first: 0, step: 2 };
    let publisher = stage.way.publisher(&stage.load, share);
    Sender::connect_for(fleet.address(number), publisher, PATIENCE_MS)
}
