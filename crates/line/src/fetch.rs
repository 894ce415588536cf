//! Handles the commands that read something once: FETCH, LAST, TOPICS and CLUSTER.
//!
//! The reply to such a command is sent one buffer at a time while the log is read, so memory use does not grow with its
//! length. An error in the middle ends the reply, and the client receives an ERR instead of the END.

use std::borrow::Cow;
use std::collections::HashMap;
use std::time::Duration;

use aklight_common::limits::{FETCH_RECORDS_MAX, FETCH_WAIT_MS_MAX};
use aklight_common::record::{Record, RecordAttributes};
use aklight_common::{BrokerId, Offset, PartitionId, PartitionOffsets, Pattern};
use aklight_protocol::monitoring::log::LOGS_PREFIX;
use aklight_protocol::wire::{MessageLineEncoder, Reply, WireError};
use aklight_store::reading::{ReadScope, TopicFilter};
use aklight_store::{BrokerState, PartitionView, StoreError, StoreHandle};
use tokio_util::sync::CancellationToken;

use super::errors;
use super::write_buffer::{FilteredRecords, WriteBuffer, WriteProgress};

/// A decoded FETCH command.
pub(crate) struct FetchRequest {
    pub(crate) pattern: Pattern,
    /// The first offset to read.
    pub(crate) offset: Offset,
    /// The partition to read. `None` means all visible partitions that the pattern overlaps.
    pub(crate) partition: Option<PartitionId>,
    /// The maximum number of records.
    pub(crate) max: u64,
    /// How long to wait for the first record, in milliseconds.
    pub(crate) wait_ms: u64,
}

impl FetchRequest {
    fn scope(&self) -> ReadScope<'_> {
        match &self.partition {
            Some(partition) => ReadScope::Partitions(std::slice::from_ref(partition)),
            None => ReadScope::Patterns(std::slice::from_ref(&self.pattern)),
        }
    }

    /// Adds the partitions that have become visible to `next`, and removes those that no longer are.
    fn update_partitions(&self, store: &StoreHandle, next: &mut PartitionOffsets) {
        if self.partition.is_none() {
            let covering = store.covering_partitions(std::slice::from_ref(&self.pattern));
            let visible = covering
                .into_iter()
                .filter(|id| store.partitions().is_visible(*id));
            let position = |id| {
                let offset = if next.contains(id) {
                    next.get(id)
                } else {
                    self.offset
                };
                (id, offset)
            };
            *next = visible.map(position).collect();
        }
    }
}

/// Why the reply to a command such as FETCH ends early.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CommandError {
    /// The command is refused, and the client receives the reason.
    #[error(transparent)]
    Refused(#[from] WireError),
    /// The client has disconnected.
    #[error(transparent)]
    Disconnected(#[from] std::io::Error),
}

impl From<StoreError> for CommandError {
    fn from(error: StoreError) -> Self {
        Self::Refused(errors::from_store_error(&error))
    }
}

/// Handles a FETCH, which reads records starting at an offset.
///
/// # Errors
/// When the command is refused, or the client has disconnected.
pub(crate) async fn fetch(
    store: &StoreHandle,
    request: &FetchRequest,
    closed: &CancellationToken,
    out: &mut WriteBuffer,
) -> Result<(), CommandError> {
    let mut filter = store.filter(&request.pattern)?;
    // The client may know the partition from a broker that has learned of a new stream earlier than this one.
    // Of a partition on another broker, not even the start offset is known without a barrier.
    let mut is_caught_up = request
        .partition
        .is_some_and(|id| store.partitions().get(id).is_none())
        || !store.partitions().is_local(request.scope());
    if is_caught_up {
        store.read_barrier(request.scope()).await?;
    }

    // This receiver notices every commit from here on, so no commit is missed between a scan and the wait after it.
    let mut commits = store.commits();
    let start = store
        .start_positions(&request.pattern, request.partition, request.offset)
        .await?;
    let mut next: PartitionOffsets = start.into_iter().collect();
    let wait = Duration::from_millis(request.wait_ms.min(FETCH_WAIT_MS_MAX));
    let mut deadline = std::pin::pin!(tokio::time::sleep(wait));
    let max = request.max.min(FETCH_RECORDS_MAX);

    let mut sent = 0;
    'pass: loop {
        let mut refused = None;
        for (partition, from) in next.iter().collect::<Vec<_>>() {
            if sent == max {
                break;
            }
            let position = |older| next.contains(older).then(|| next.get(older));
            if request.partition.is_none() && !store.has_passed_fences(partition, position) {
                continue;
            }

            let mut cursor = from;
            let scanned = scan(store, &filter, partition, &mut cursor, max - sent, out).await;
            next.set(partition, cursor);
            match scanned {
                Ok(record_count) => {
                    sent += record_count;
                    if sent < max && !is_caught_up {
                        // The scan reached the end of this broker's replica, but other brokers may have more
                        // records. So wait until the replica is up to date, and scan again.
                        store.read_barrier(request.scope()).await?;
                        is_caught_up = true;
                        request.update_partitions(store, &mut next);
                        continue 'pass;
                    }
                }
                // The stream was deleted during this pass.
                Err(CommandError::Refused(_))
                    if request.partition.is_none()
                        && store.partitions().get(partition).is_none() => {}
                Err(CommandError::Refused(error)) => refused = Some(error),
                Err(error) => return Err(error),
            }
        }

        // The error is returned only if no records were sent. Otherwise, the reply ends with the last record before the
        // error, and the next FETCH starts after that record and reports the error.
        if sent == 0
            && let Some(error) = refused
        {
            return Err(error.into());
        }
        if sent > 0 || max == 0 || request.wait_ms == 0 {
            break;
        }

        // There are no records yet, so this FETCH must wait. The replies to earlier commands are sent first.
        out.flush().await?;
        store.poll_remote(&next);
        tokio::select! {
            Ok(()) = commits.changed() => {}
            () = &mut deadline => break,
            () = closed.cancelled() => break,
        }

        // The permissions and the streams may have changed during the wait.
        filter = store.filter(&request.pattern)?;
        request.update_partitions(store, &mut next);
    }

    out.push(&Reply::End {
        count: sent,
        next: Some(next.iter().collect()),
    });
    Ok(())
}

/// Sends at most `max` matching records of one partition, starting at an offset, and moves the offset past the records
/// that were checked. Returns the number of records sent.
async fn scan(
    store: &StoreHandle,
    filter: &TopicFilter,
    partition: PartitionId,
    next: &mut Offset,
    max: u64,
    out: &mut WriteBuffer,
) -> Result<u64, CommandError> {
    let mut lines = MessageLineEncoder::new(partition, out.shows_headers());
    let mut remaining = max;
    let mut scan = store.scan(partition, *next, filter)?;
    while remaining > 0 {
        let chunk = scan.next().await;
        *next = scan.position();
        let chunk = match chunk {
            Ok(Some(chunk)) => chunk,
            Ok(None) => break,
            // The next records were deleted or are corrupt (a gap). If the reply already has records (`remaining <
            // max`), it ends here, and the next FETCH reports the gap.
            Err(StoreError::Gap(_)) if remaining < max => break,
            Err(error) => return Err(error.into()),
        };
        let mut records = FilteredRecords::new(&chunk, filter);
        write_records(&mut records, &mut lines, chunk.from, &mut remaining, out).await?;
        if remaining == 0 {
            *next = records.position().max(chunk.from);
        }
    }
    Ok(max - remaining)
}

/// Sends records until none is left or `remaining` records have been sent.
async fn write_records(
    records: &mut FilteredRecords<'_>,
    lines: &mut MessageLineEncoder,
    from: Offset,
    remaining: &mut u64,
    out: &mut WriteBuffer,
) -> Result<(), CommandError> {
    while let WriteProgress::Partial = out.push_records(records, lines, from, remaining)? {
        if *remaining == 0 {
            break;
        }
        out.flush_when_large().await?;
    }
    Ok(out.flush_when_large().await?)
}

/// Returns a stored record as a MESSAGE reply.
pub(crate) fn message<'a>(
    partition: PartitionId,
    offset: Offset,
    record: &Record<'a>,
) -> Reply<'a> {
    Reply::Message {
        topic: record.topic,
        offset,
        partition,
        key: Cow::Borrowed(record.key),
        payload: Cow::Borrowed(record.payload),
        attributes: record.attributes.to_buf(),
    }
}

/// LAST reads the records of this many topics ahead, if they have at most `LAST_SMALL_BYTES`. That takes up to 10 MB.
const LAST_WINDOW_TOPICS: usize = 16_384;
const LAST_SMALL_BYTES: usize = 512;

/// LAST lets other tasks run after it has read this many records.
const LAST_STEP_TOPICS: usize = 256;

/// Handles a LAST, which reads the newest record of each topic.
///
/// # Errors
/// When the log cannot be read, or the client has disconnected.
pub(crate) async fn last(
    store: &StoreHandle,
    pattern: &Pattern,
    out: &mut WriteBuffer,
) -> Result<(), CommandError> {
    // An agent continues its logs after these records, so older ones would make it store lines again.
    if pattern.as_str().starts_with(LOGS_PREFIX) {
        let partitions = store.log_partitions(pattern);
        store
            .strict_read_barrier(ReadScope::Partitions(&partitions))
            .await?;
    } else {
        store
            .read_barrier(ReadScope::Patterns(std::slice::from_ref(pattern)))
            .await?;
    }

    let mut count = 0;
    let shows_headers = out.shows_headers();
    let attributes_of = |record: &Record<'_>| {
        if shows_headers {
            record.attributes.to_buf()
        } else {
            RecordAttributes::NONE.to_buf()
        }
    };

    let mut topics = store
        .latest(std::slice::from_ref(pattern))
        .await?
        .into_iter()
        .peekable();
    while topics.peek().is_some() {
        // The response has the order of the names, but reading in that order would decode a batch for each record.
        let mut window: Vec<_> = topics.by_ref().take(LAST_WINDOW_TOPICS).collect();
        window.sort_unstable_by_key(|latest| (latest.partition, latest.offset));
        let mut small = HashMap::new();
        for step in window.chunks(LAST_STEP_TOPICS) {
            let reading = store.read_latest(step, |partition, offset, record| {
                if record.key.len() + record.payload.len() + record.attributes.size()
                    <= LAST_SMALL_BYTES
                {
                    let parts = (
                        record.key.to_vec(),
                        record.payload.to_vec(),
                        attributes_of(record),
                    );
                    small.insert((partition, offset), parts);
                }
            });
            reading.await?;
            tokio::task::yield_now().await;
        }

        window.sort_unstable_by(|one, other| one.topic.cmp(&other.topic));
        for latest in window {
            if let Some((key, payload, attributes)) =
                small.remove(&(latest.partition, latest.offset))
            {
                let record = Record {
                    attributes: attributes.get(),
                    ..Record::new(&latest.topic, &key, &payload)
                };
                out.push(&message(latest.partition, latest.offset, &record));
                count += 1;
            } else {
                let latest = [latest];
                let reading = store.read_latest(&latest, |partition, offset, record| {
                    let attributes = attributes_of(record);
                    let record = Record {
                        attributes: attributes.get(),
                        ..*record
                    };
                    out.push(&message(partition, offset, &record));
                });
                count += reading.await?;
                tokio::task::yield_now().await;
            }
            out.flush_when_large().await?;
        }
    }
    out.push(&Reply::End { count, next: None });
    Ok(())
}

/// Handles a TOPICS, which lists topics and the number of their records.
///
/// # Errors
/// When the client has disconnected.
pub(crate) async fn topics(
    store: &StoreHandle,
    pattern: &Pattern,
    out: &mut WriteBuffer,
) -> Result<(), CommandError> {
    store
        .read_barrier(ReadScope::Patterns(std::slice::from_ref(pattern)))
        .await?;
    let counts = store.topics().with_records(pattern).await?;
    let count = counts.len() as u64;
    for (name, records) in counts {
        out.push(&Reply::Topic {
            name: &name,
            records,
        });
        out.flush_when_large().await?;
    }
    out.push(&Reply::End { count, next: None });
    Ok(())
}

/// Handles a CLUSTER, which lists brokers and partitions.
pub(crate) async fn cluster(store: &StoreHandle, out: &mut WriteBuffer) {
    let partitions = store.partitions().with_live_leaders().await;
    let mut brokers = store.cluster().view().brokers;
    // Brokers without an address are omitted. They are expected members that have not reported their
    // status yet.
    brokers.retain(|broker| !broker.address.is_empty());

    for broker in &brokers {
        let state = if broker.state == BrokerState::Alive {
            "alive"
        } else {
            "dead"
        };
        let id = BrokerId(broker.id);
        let address = &broker.address[..];
        out.push(&Reply::Broker { id, address, state });
    }

    for &PartitionView {
        id,
        leader,
        start,
        end,
        ..
    } in &partitions
    {
        out.push(&Reply::Partition {
            id,
            leader,
            start,
            end,
        });
    }
    let count = (brokers.len() + partitions.len()) as u64;
    out.push(&Reply::End { count, next: None });
}
