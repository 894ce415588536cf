//! Measures how long a cluster stops acknowledging records after its leader is killed with `kill -9`. The
//! producer is connected to a server other than the leader, and retries until it gets a response.

use std::thread::sleep;
use std::time::Duration;

use anyhow::{Result, ensure};

use super::{Measurement, Unit, WorkloadContext, measure};
use crate::clock::{now_ns, seconds_since};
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

/// Measures the longest time without an acknowledgement.
///
/// # Errors
/// When the cluster does not recover.
pub fn downtime(ctx: &mut WorkloadContext<'_>) -> Result<Vec<Measurement>> {
    let mut servers = ctx.start(3)?;
    let leader = ctx.wait_for_leader(servers.address(0))?;
    let follower = usize::from(leader == 0);
    let mut sender = connect(ctx, &servers, follower)?;
    let begin_ns = now_ns();
    while seconds_since(begin_ns) < WARM_UP_SECONDS {
        sender.send_one()?;
    }

    servers.kill(leader)?;
    let killed_ns = now_ns();
    let mut last_ns = killed_ns;
    let mut longest_ns = 0;
    let mut consecutive_acks = 0;
    let mut sender = Some(sender);
    while consecutive_acks < RECOVERY_ACKS {
        ensure!(
            seconds_since(killed_ns) < DOWNTIME_SECONDS_MAX,
            "the cluster does not recover"
        );
        let connected = sender
            .take()
            .map_or_else(|| connect(ctx, &servers, follower), Ok);
        let succeeded = connected.and_then(|mut sender| sender.send_one().map(|()| sender));
        if let Ok(succeeded) = succeeded {
            let now = now_ns();
            longest_ns = longest_ns.max(now - last_ns);
            last_ns = now;
            consecutive_acks = consecutive_acks + 1;
            sender = Some(succeeded);
        } else {
            consecutive_acks = 0;
            sleep(RETRY_INTERVAL);
        }
    }

    Ok(vec![measure(
        "downtime",
        crate::clock::seconds(longest_ns) * 1e3,
        Unit::Millis,
    )])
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
