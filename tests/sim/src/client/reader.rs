//! A simulated reader. During the whole run it queries random brokers for records, for the end offsets of partitions,
//! and for the newest records.

use std::collections::BTreeMap;

use aklight_common::{Offset, PartitionId};
use aklight_oracle::Event;

use super::ClientContext;
use super::connection::{Connection, ConnectionLost};

/// Reads until the simulation ends.
pub async fn read(mut ctx: ClientContext) {
    let mut positions = BTreeMap::new();
    loop {
        if let Some(mut connection) = Connection::connect_any(&mut ctx, None) {
            let _ = run_session(&mut ctx, &mut connection, &mut positions).await;
        }
        ctx.pause_ms(20, 400).await;
    }
}

async fn run_session(
    ctx: &mut ClientContext,
    connection: &mut Connection,
    positions: &mut BTreeMap<PartitionId, Offset>,
) -> Result<(), ConnectionLost> {
    if ctx.rng.one_in(2) {
        connection.report_fresh_end_offsets(ctx).await?;
    }
    for _ in 0..ctx.rng.between(1, 10) {
        let Some(ends) = connection.fetch_offset_ranges(ctx).await? else {
            return Ok(());
        };
        for (partition, start, _) in ends {
            // The reader usually continues where it stopped in the partition. Sometimes it goes back to an earlier
            // offset.
            let position = positions.entry(partition).or_insert(start);
            if ctx.rng.one_in(8) {
                *position = Offset(ctx.rng.between(start.0, position.0.max(start.0)));
            }

            let max = ctx.rng.between(1, 200);
            let wait_ms = ctx.rng.below(3) * 100;
            let fetched = connection
                .fetch_checked(ctx, partition, *position, max, wait_ms)
                .await?;
            let Some(fetched) = fetched else { continue };
            for observed in fetched.observed_records {
                ctx.recorder.observe(&Event::Read(observed));
            }
            *position = fetched.next.unwrap_or(*position);
        }

        if ctx.rng.one_in(3) {
            connection.fetch_latest(ctx).await?;
        }
        ctx.pause_ms(5, 200).await;
    }
    Ok(())
}
