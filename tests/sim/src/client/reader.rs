//! A simulated reader. During the whole run it queries random brokers for records, for the end offsets of partitions,
//! and for the newest records.

use std::collections::BTreeMap;

use aklight_common::{Offset, PartitionId};
use aklight_oracle::Event;
use aklight_protocol::wire::{Command, Reply};
use aklight_store::reading::READ_TIMEOUT;
use aklight_workloads::{
    ClientHarness, Connection, ConnectionError, EventRecorder, FetchResult, OffsetRange,
};

use super::ClientContext;

/// Reads until the simulation ends.
pub async fn read(mut ctx: ClientContext) {
    let mut positions = BTreeMap::new();
    loop {
        if let Some(mut connection) = Connection::connect_any(&mut ctx, None).await {
            let _ = run_session(&mut ctx, &mut connection, &mut positions).await;
        }
        ctx.pause_ms(20, 400).await;
    }
}

async fn run_session(
    ctx: &mut ClientContext,
    connection: &mut Connection,
    positions: &mut BTreeMap<PartitionId, Offset>,
) -> Result<(), ConnectionError> {
    if ctx.rng.one_in(2) {
        report_fresh_end_offsets(ctx, connection).await?;
    }
    for _ in 0..ctx.rng.between(1, 10) {
        for range in connection.report_offset_ranges(ctx).await? {
            let OffsetRange {
                partition, start, ..
            } = range;
            // The reader usually continues where it stopped in the partition. Sometimes it goes back to an earlier
            // offset.
            let position = positions.entry(partition).or_insert(start);
            if ctx.rng.one_in(8) {
                *position = Offset(ctx.rng.between(start.0, position.0.max(start.0)));
            }

            let max = ctx.rng.between(1, 200);
            let wait_ms = ctx.rng.below(3) * 100;
            let fetched =
                fetch_checked(ctx, connection, partition, *position, max, wait_ms).await?;
            let Some(fetched) = fetched else { continue };
            for observed in fetched.observed_records {
                ctx.recorder.observe(&Event::Read(observed));
            }
            *position = fetched.next.unwrap_or(*position);
        }

        if ctx.rng.one_in(3) {
            fetch_latest(ctx, connection).await?;
        }
        ctx.pause_ms(5, 200).await;
    }
    Ok(())
}

/// A request for the newest data, with the time when it was sent. A response that is in time must include every record
/// that any client knew of before the request. A late response may be stale, because a broker that waits too long for a
/// leader replies from its own replica.
struct FreshRead {
    request_id: u64,
    at_us: u64,
}

impl FreshRead {
    fn start(ctx: &ClientContext) -> Self {
        Self {
            request_id: ctx.recorder.request_end_offsets(),
            at_us: ctx.recorder.now_us(),
        }
    }

    fn is_in_time(&self, ctx: &ClientContext) -> bool {
        u128::from(ctx.recorder.now_us() - self.at_us) < READ_TIMEOUT.as_micros()
    }
}

/// Fetches records as [`Connection::fetch`] does. If the response reached the end of the partition, reports this end to
/// the oracle.
async fn fetch_checked(
    ctx: &ClientContext,
    connection: &mut Connection,
    partition: PartitionId,
    offset: Offset,
    max: u64,
    wait_ms: u64,
) -> Result<Option<FetchResult>, ConnectionError> {
    let read = FreshRead::start(ctx);
    let fetched = connection
        .fetch(ctx, "#", partition, offset, max, wait_ms)
        .await?;
    if let Some(FetchResult { observed_records: records, next: Some(next) }) = &fetched
        && (records.len() as u64) < max
        // With queues, retention leaves gaps in the log, so a non-empty response may stop before the log's end.
        && (records.is_empty() || !ctx.has_queues)
        && read.is_in_time(ctx)
    {
        connection.report_end_offset(ctx, partition, *next, Some(read.request_id));
    }
    Ok(fetched)
}

/// Requests the newest record of each topic, and reports the response to the oracle.
async fn fetch_latest(
    ctx: &ClientContext,
    connection: &mut Connection,
) -> Result<(), ConnectionError> {
    let read = FreshRead::start(ctx);
    connection.send(&[Command::Last { pattern: "#" }]).await?;
    let mut latest = Vec::new();
    loop {
        match Reply::decode(&connection.read_response().await?) {
            Ok(Reply::End { .. }) => break,
            Ok(reply @ Reply::Message { .. }) => latest.extend(ctx.parse_record(&reply)),
            _ => return Ok(()),
        }
    }

    for observed in &latest {
        ctx.recorder.observe(&Event::Read(*observed));
    }

    // A run with queues skips this check, because retention may have deleted all records of a topic.
    if read.is_in_time(ctx) && !ctx.has_queues {
        let request_id = read.request_id;
        ctx.recorder
            .observe(&Event::LatestObserved { request_id, latest });
    }
    Ok(())
}

/// Reports the current end offsets of the partitions to the oracle. To get the offsets, this function registers a
/// non-persistent consumer, because such a consumer begins at the current end offsets.
async fn report_fresh_end_offsets(
    ctx: &ClientContext,
    connection: &mut Connection,
) -> Result<(), ConnectionError> {
    let request_id = ctx.recorder.request_end_offsets();
    let id = format!("r{}", connection.number());
    connection
        .send(&[Command::RegisterConsumer {
            id: &id,
            persistent: false,
        }])
        .await?;

    let line = connection.read_response().await?;
    if let Ok(Reply::OkPositions(ends)) = Reply::decode(&line) {
        for (partition, end) in ends {
            connection.report_end_offset(ctx, partition, end, Some(request_id));
        }
    }
    Ok(())
}
