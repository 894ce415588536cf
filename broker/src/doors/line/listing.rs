//! Answers the commands that read something once: FETCH, LAST, TOPICS and CLUSTER.
//!
//! The reply to such a command is called a listing. It is sent one buffer at a time while the log is read,
//! so memory use does not grow with its length. An error in the middle ends the listing, and the client
//! receives an ERR instead of the END.

use std::borrow::Cow;
use std::time::Duration;

use aklight_common::limits::{FETCH_RECORDS_MAX, FETCH_WAIT_MS_MAX};
use aklight_common::record::{Extras, Record};
use aklight_common::wire::{MessageLines, Reply, WireError};
use aklight_common::{BrokerId, Offset, PartitionId, Pattern};
use aklight_store::reading::TopicFilter;
use aklight_store::{Access, BrokerState, PartitionView, StoreError};
use tokio_util::sync::CancellationToken;

use super::lines::{WantedRecords, Written};
use super::outbox::Outbox;
use super::refusal;

/// A decoded FETCH command.
pub struct FetchRequest {
    /// The topics wanted.
    pub pattern: Pattern,
    /// The first offset wanted.
    pub offset: Offset,
    /// The partition wanted. `None` means all partitions.
    pub partition: Option<PartitionId>,
    /// The maximum number of records.
    pub max: u64,
    /// How long to wait for the first record, in milliseconds.
    pub wait_ms: u64,
}

/// Why the reply to a command such as FETCH ends early.
#[derive(Debug, thiserror::Error)]
pub enum ListingError {
    /// The command is refused, and the client is told the reason.
    #[error(transparent)]
    Refused(#[from] WireError),
    /// The client has disconnected.
    #[error(transparent)]
    Gone(#[from] std::io::Error),
}

impl From<StoreError> for ListingError {
    fn from(error: StoreError) -> Self {
        Self::Refused(refusal::of_store(&error))
    }
}

/// Answers a FETCH, which reads records starting at an offset.
///
/// # Errors
/// When the command is refused, or the client has disconnected.
pub async fn fetch(
    store: &Access,
    request: &FetchRequest,
    ended: &CancellationToken,
    out: &mut Outbox,
) -> Result<(), ListingError> {
    let mut wanted = store.filter(&request.pattern)?;
    let mut next = store.begin(request.partition, request.offset)?;
    // This receiver notices every commit from here on, so no commit is missed between a scan and the wait after it.
    let mut commits = store.commits();
    let wait = Duration::from_millis(request.wait_ms.min(FETCH_WAIT_MS_MAX));
    let mut out_of_time = std::pin::pin!(tokio::time::sleep(wait));
    let max = request.max.min(FETCH_RECORDS_MAX);
    let mut sent = 0;
    let mut is_current = false;
    loop {
        commits.borrow_and_update();
        let mut refused = None;
        for place in &mut next {
            let mut scanned = scan(store, &wanted, place, max - sent, out).await;
            if let Ok(found) = scanned
                && sent + found < max
                && !is_current
            {
                // The scan reached the end of this broker's copy of the log, but other brokers may have more
                // records. So wait until the copy is up to date, and scan again.
                sent += found;
                store.before_reading(request.partition).await;
                is_current = true;
                scanned = scan(store, &wanted, place, max - sent, out).await;
            }
            match scanned {
                Ok(found) => sent += found,
                Err(ListingError::Refused(error)) => refused = Some(error),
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
            () = &mut out_of_time => break,
            () = ended.cancelled() => break,
        }
        // The rights may have changed during the wait.
        wanted = store.filter(&request.pattern)?;
    }
    out.push(&Reply::End { count: sent, next: Some(next) });
    Ok(())
}

/// Sends at most `max` matching records of one partition, starting at an offset, and moves the offset past the records
/// that were checked. Returns the number of records sent.
async fn scan(
    store: &Access,
    wanted: &TopicFilter,
    (partition, next): &mut (PartitionId, Offset),
    max: u64,
    out: &mut Outbox,
) -> Result<u64, ListingError> {
    let mut lines = MessageLines::of(*partition, out.shows_headers());
    let mut room = max;
    let mut scan = store.scan(*partition, *next, wanted)?;
    while room > 0 {
        let piece = scan.next().await;
        *next = scan.position();
        let piece = match piece {
            Ok(Some(piece)) => piece,
            Ok(None) => break,
            // The next records were deleted or are damaged (a gap). If the reply already has records (`room < max`), it
            // ends here, and the next FETCH reports the gap.
            Err(StoreError::Gap(_)) if room < max => break,
            Err(error) => return Err(error.into()),
        };
        let mut records = WantedRecords::of(&piece, wanted);
        put(&mut records, &mut lines, piece.from, &mut room, out).await?;
        if room == 0 {
            *next = records.reached().max(piece.from);
        }
    }
    Ok(max - room)
}

/// Sends records until none is left or `room` records have been sent.
async fn put(
    records: &mut WantedRecords<'_>,
    lines: &mut MessageLines,
    from: Offset,
    room: &mut u64,
    out: &mut Outbox,
) -> Result<(), ListingError> {
    while let Written::Some = out.put(records, lines, from, room)? {
        if *room == 0 {
            break;
        }
        out.flush_when_large().await?;
    }
    Ok(out.flush_when_large().await?)
}

/// Returns a stored record as a MESSAGE reply.
#[must_use]
pub fn message<'a>(partition: PartitionId, offset: Offset, record: &Record<'a>) -> Reply<'a> {
    Reply::Message {
        topic: record.topic,
        offset,
        partition,
        key: Cow::Borrowed(record.key),
        payload: Cow::Borrowed(record.payload),
        extras: record.extras.to_buf(),
    }
}

/// Answers a LAST, which reads the newest record of each topic.
///
/// # Errors
/// When the log cannot be read, or the client has disconnected.
pub async fn last(store: &Access, pattern: &Pattern, out: &mut Outbox) -> Result<(), ListingError> {
    store.before_reading(None).await;
    let mut count = 0;
    for newest in store.newest_in_turns(pattern).await? {
        let mut send = |partition, offset, record: &Record<'_>| {
            let extras = if out.shows_headers() { record.extras } else { Extras::NONE };
            out.push(&message(partition, offset, &Record { extras, ..*record }));
        };
        count += store.show(std::slice::from_ref(&newest), &mut send)?;
        out.flush_when_large().await?;
        tokio::task::yield_now().await;
    }
    out.push(&Reply::End { count, next: None });
    Ok(())
}

/// Answers a TOPICS, which lists topics and the number of their records.
///
/// # Errors
/// When the client has disconnected.
pub async fn topics(
    store: &Access,
    pattern: &Pattern,
    out: &mut Outbox,
) -> Result<(), ListingError> {
    store.before_reading(None).await;
    let counts = store.topics(pattern).await?;
    let count = counts.len() as u64;
    for (name, records) in counts {
        out.push(&Reply::Topic { name: &name, records });
        out.flush_when_large().await?;
    }
    out.push(&Reply::End { count, next: None });
    Ok(())
}

/// Answers a CLUSTER, which lists brokers and partitions.
pub async fn cluster(store: &Access, out: &mut Outbox) {
    let partitions = store.partitions_led().await;
    let mut brokers = store.cluster().brokers;
    // Brokers without an address are left out. They are expected members that have not reported their
    // status yet.
    brokers.retain(|broker| !broker.address.is_empty());
    for broker in &brokers {
        let state = if broker.state == BrokerState::Alive { "alive" } else { "dead" };
        let (id, address) = (BrokerId(broker.id), &broker.address[..]);
        out.push(&Reply::Broker { id, address, state });
    }
    for PartitionView { id, leader, start, end, .. } in &partitions {
        let (id, leader, start, end) = (*id, *leader, *start, *end);
        out.push(&Reply::Partition { id, leader, start, end });
    }
    let count = (brokers.len() + partitions.len()) as u64;
    out.push(&Reply::End { count, next: None });
}
