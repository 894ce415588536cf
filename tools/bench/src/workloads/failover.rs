//! Measures how long a cluster stops acknowledging records after its leader is killed with `kill -9`. The
//! producer is connected to a server other than the leader, and retries until it gets a response.

use std::thread::sleep;
use std::time::Duration;

use anyhow::{Result, ensure};

use super::{Measurement, Unit, WorkloadContext, measure, to_f64};
use crate::clock::{now_ns, seconds, seconds_since};
use crate::connection::Connection;
use crate::sender::RecordSender;
use crate::server::ServerGroup;
use crate::systems::LoadShard;

/// How long the producer waits for a response before it connects again, in milliseconds.
const TIMEOUT_MS: u16 = 250;

/// How long the producer waits after a failed attempt before it connects again.
const RETRY_INTERVAL: Duration = Duration::from_millis(5);

/// How long records are sent before the leader is killed.
const WARM_UP_SECONDS: f64 = 1.0;

/// The maximum time in which the cluster must recover.
const DOWNTIME_SECONDS_MAX: f64 = 60.0;

/// The number of records that must be acknowledged without a failure before the cluster counts as recovered.
const RECOVERY_ACKS: u64 = 100;

/// Measures the longest time without an acknowledgement, the time from the kill to the first one, and the number of
/// attempts that were rejected or timed out.
///
/// # Errors
/// When the cluster does not recover.
pub fn downtime(ctx: &mut WorkloadContext<'_>) -> Result<Vec<Measurement>> {
    let mut servers = ctx.start(3)?;
    let leader = ctx.wait_for_leader(servers.address(0))?;
    let follower = if leader == 0 { 1 } else { 0 };
    let mut sender = connect(ctx, &servers, follower)?;
    let begin_ns = now_ns();
    while seconds_since(begin_ns) < WARM_UP_SECONDS {
        sender.send_one()?;
    }

    servers.kill(leader)?;
    let killed_ns = now_ns();
    let mut last_ns = killed_ns;
    let mut longest_ns = 0;
    let mut first_ack_ns = None;
    let mut failed_attempts = 0;
    let mut consecutive_acks = 0;
    let mut sender = Some(sender);
    while consecutive_acks < RECOVERY_ACKS {
        ensure!(
            seconds_since(killed_ns) < DOWNTIME_SECONDS_MAX,
            "the cluster does not recover"
        );
        let connected = match sender.take() {
            Some(sender) => Ok(sender),
            None => connect(ctx, &servers, follower),
        };
        if let Ok(mut connected) = connected
            && connected.send_one().is_ok()
        {
            let now = now_ns();
            first_ack_ns.get_or_insert(now);
            longest_ns = longest_ns.max(now - last_ns);
            last_ns = now;
            consecutive_acks += 1;
            sender = Some(connected);
        } else {
            failed_attempts += 1;
            consecutive_acks = 0;
            sleep(RETRY_INTERVAL);
        }
    }

    let until_first_ack_ns = first_ack_ns.unwrap_or(last_ns) - killed_ns;
    Ok(vec![
        measure("downtime", seconds(longest_ns) * 1e3, Unit::Millis),
        measure("first ACK", seconds(until_first_ack_ns) * 1e3, Unit::Millis),
        measure("failed attempts", to_f64(failed_attempts), Unit::Times),
    ])
}

fn connect(
    ctx: &WorkloadContext<'_>,
    servers: &ServerGroup<'_>,
    number: usize,
) -> Result<RecordSender> {
    // Pretend that two connections share the load (`step: 2`), so that the publisher accepts gaps in the acknowledged
    // offsets. Gaps can occur after a retry, because unacknowledged records may have been stored too.
    let shard = LoadShard { first: 0, step: 2 };
    let publisher = ctx.driver.publisher(&ctx.load, shard);
    let mut conn = Connection::connect(servers.address(number))?;
    conn.timeout_ms = TIMEOUT_MS;
    RecordSender::handshake(conn, publisher)
}
