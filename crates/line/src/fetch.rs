//! Handles the commands that read something once: FETCH, LAST, TOPICS and CLUSTER.
//!
//! The reply to such a command is sent one buffer at a time while the log is read, so memory use does not grow with its
//! length. An error in the middle ends the reply, and the client receives an ERR instead of the END.

use std::borrow::Cow;
use std::time::Duration;

use aklight_common::limits::{FETCH_RECORDS_MAX, FETCH_WAIT_MS_MAX};
use aklight_common::record::{Record, RecordAttributes};
use aklight_common::{BrokerId, Offset, PartitionId, PartitionOffsets, Pattern};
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
            let visible = covering.into_iter().filter(|id| store.is_visible(*id));
            let position = |id| (id, if next.contains(id) { next.get(id) } else { self.offset });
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
    let mut is_caught_up = request.partition.is_some_and(|id| store.partition(id).is_none());
    if is_caught_up {
        store.read_barrier(request.scope()).await;
    }
    // This receiver notices every commit from here on, so no commit is missed between a scan and the wait after it.
    let mut commits = store.commits();
    let start = store.start_positions(&request.pattern, request.partition, request.offset)?;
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
            let mut cursor = (partition, from);
            let scanned = scan(store, &filter, &mut cursor, max - sent, out).await;
            next.set(partition, cursor.1);
            match scanned {
                Ok(found) => {
                    sent += found;
                    if sent < max && !is_caught_up {
                        // The scan reached the end of this broker's replica, but other brokers may have more
                        // records. So wait until the replica is up to date, and scan again.
                        store.read_barrier(request.scope()).await;
                        is_caught_up = true;
                        request.update_partitions(store, &mut next);
                        continue 'pass;
                    }
                }
                // The stream was deleted during this pass.
                Err(CommandError::Refused(_))
                    if request.partition.is_none() && store.partition(partition).is_none() => {}
                Err(CommandError::Refused(error)) => refused = Some(error),
                Err(error) => return Err(error),
            }
        }
        // The error is returned only if no records were sent. Otherwise, the reply ends with the last record before the
        // error, and the next FETCH starts after that record and reports the error.
        if let Some(error) = refused.filter(|_| sent == 0) {
            return Err(error.into());
        }
        if sent > 0 || max == 0 || request.wait_ms == 0 {
            break;
        }
        // There are no records yet, so this FETCH must wait. The replies to earlier commands are sent first.
        out.flush().await?;
        tokio::select! {
            Ok(()) = commits.changed() => {}
            () = &mut deadline => break,
            () = closed.cancelled() => break,
        }
        // The permissions and the streams may have changed during the wait.
        filter = store.filter(&request.pattern)?;
        request.update_partitions(store, &mut next);
    }
    out.push(&Reply::End { count: sent, next: Some(next.iter().collect()) });
    Ok(())
}

/// Sends at most `max` matching records of one partition, starting at an offset, and moves the offset past the records
/// that were checked. Returns the number of records sent.
async fn scan(
    store: &StoreHandle,
    filter: &TopicFilter,
    (partition, next): &mut (PartitionId, Offset),
    max: u64,
    out: &mut WriteBuffer,
) -> Result<u64, CommandError> {
    let mut lines = MessageLineEncoder::new(*partition, out.shows_headers());
    let mut remaining = max;
    let mut scan = store.scan(*partition, *next, filter)?;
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

/// Handles a LAST, which reads the newest record of each topic.
///
/// # Errors
/// When the log cannot be read, or the client has disconnected.
pub(crate) async fn last(
    store: &StoreHandle,
    pattern: &Pattern,
    out: &mut WriteBuffer,
) -> Result<(), CommandError> {
    store.read_barrier(ReadScope::Patterns(std::slice::from_ref(pattern))).await;
    let mut count = 0;
    for latest in store.latest_yielding(pattern).await? {
        let mut send = |partition, offset, record: &Record<'_>| {
            let attributes =
                if out.shows_headers() { record.attributes } else { RecordAttributes::NONE };
            out.push(&message(partition, offset, &Record { attributes, ..*record }));
        };
        count += store.read_latest(std::slice::from_ref(&latest), &mut send)?;
        out.flush_when_large().await?;
        tokio::task::yield_now().await;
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
    store.read_barrier(ReadScope::Patterns(std::slice::from_ref(pattern))).await;
    let counts = store.topics(pattern).await?;
    let count = counts.len() as u64;
    for (name, records) in counts {
        out.push(&Reply::Topic { name: &name, records });
        out.flush_when_large().await?;
    }
    out.push(&Reply::End { count, next: None });
    Ok(())
}

/// Handles a CLUSTER, which lists brokers and partitions.
pub(crate) async fn cluster(store: &StoreHandle, out: &mut WriteBuffer) {
    let partitions = store.partitions_with_live_leaders().await;
    let mut brokers = store.cluster().brokers;
    // Brokers without an address are omitted. They are expected members that have not reported their
    // status yet.
    brokers.retain(|broker| !broker.address.is_empty());
    for broker in &brokers {
        let state = if broker.state == BrokerState::Alive { "alive" } else { "dead" };
        let (id, address) = (BrokerId(broker.id), &broker.address[..]);
        out.push(&Reply::Broker { id, address, state });
    }
    for &PartitionView { id, leader, start, end, .. } in &partitions {
        out.push(&Reply::Partition { id, leader, start, end });
    }
    let count = (brokers.len() + partitions.len()) as u64;
    out.push(&Reply::End { count, next: None });
}
