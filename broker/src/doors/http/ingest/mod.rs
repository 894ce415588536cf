//! Stores the metrics that OpenTelemetry (`otlp`) and Prometheus (`remote_write`) send, each series in a topic.
//!
//! A request is decoded into a [`Batch`], which is compared with the newest stored sample of each series:
//!
//! - A sender repeats a request whose answer it has not received. A sample is skipped only if the log has it. For
//!   samples that are older than the newest one, the log is searched backwards.
//! - A delta is added to the newest value, because PromQL expects counters that keep growing. Each total is stored with
//!   the ids of its latest deltas, so that no delta is added twice.
//! - A series without a stored sample is new, and is refused if a limit is reached.
//!
//! These checks use only the log. So they still work after a restart, and when the sender changes to another broker.

mod backfill;
mod batch;
pub(super) mod otlp;
pub(super) mod remote_write;

use std::collections::HashMap;
use std::time::Duration;

use aklight_common::record::Record;
use aklight_common::series;
use aklight_store::Access;
use axum::http::{HeaderMap, HeaderName, StatusCode};
use bytes::{Buf, Bytes};
use prost::encoding::{WireType, decode_key, decode_varint};
use tokio::sync::Mutex;
use tokio::time::timeout;

use super::Shared;
use super::problem::Problem;
use crate::config::HttpConfig;
use crate::doors::permits::AccountSemaphore;
pub(super) use backfill::Backfill;
use batch::{Batch, Points, Refusals};

/// The maximum number of requests that are decoded or stored at a time. Each may take some hundred megabytes.
const REQUESTS_MAX: usize = 4;

/// How many of these requests one account may have, so that its expensive requests do not block other senders.
const ACCOUNT_REQUESTS_MAX: usize = REQUESTS_MAX - 1;

/// How long a request waits while `REQUESTS_MAX` others are running. Senders give up after ten seconds.
const TURN_WAIT: Duration = Duration::from_secs(3);

/// The maximum size of a body after decompression. Ten thousand points take about a tenth of it.
const DECODED_BYTES_MAX: usize = 16 << 20;

/// The maximum number of messages and strings in a body. An empty message takes two bytes in the body, but over a
/// hundred bytes in memory.
const FIELDS_MAX: usize = 1_000_000;

/// The nesting depth up to which fields are counted. The decoder (prost) refuses messages that are nested more deeply.
const NESTING_MAX: usize = 100;

/// The records of a request are stored in parts of about this size, so that other clients are served between them.
const PART_BYTES: usize = 4 << 20;

/// The limits and locks that all OTLP and remote write requests share.
pub(super) struct Ingest {
    turns: AccountSemaphore,
    /// The lock that is held while new series are counted and stored. It covers only this broker, so brokers that
    /// create series at the same time can exceed a limit.
    creating: Mutex<()>,
    /// The lock that is held while deltas are added to their totals. It covers only this broker, so the deltas of one
    /// series must be sent to one broker at a time.
    adding: Mutex<()>,
    series_max: usize,
    source_series_max: usize,
}

impl Ingest {
    pub(super) fn new(config: &HttpConfig) -> Self {
        Self {
            turns: AccountSemaphore::new(REQUESTS_MAX, ACCOUNT_REQUESTS_MAX),
            creating: Mutex::default(),
            adding: Mutex::default(),
            series_max: config.series_max,
            source_series_max: config.source_series_max,
        }
    }

    async fn store(
        &self,
        store: &Access,
        decode: impl FnOnce(&mut Batch) -> Result<(), Problem> + Send + 'static,
    ) -> Result<Refusals, Problem> {
        let mut batch = blocking(store, move |store| {
            let mut batch = Batch::new(store.now_us() / 1000);
            decode(&mut batch).map(|()| batch)
        })
        .await?;
        let _adding = if batch.has_deltas() { Some(self.adding.lock().await) } else { None };
        store.before_comparing().await?;
        batch = blocking(store, move |store| batch.compare(store).map(|()| batch)).await?;
        let has_new = |batch: &Batch| batch.series.iter().any(|points| points.is_new);
        let mut creating = None;
        if has_new(&batch) {
            creating = Some(self.creating.lock().await);
            let limits = (self.series_max, self.source_series_max);
            batch = blocking(store, move |store| Ok(limited(batch, store, limits))).await?;
        }
        let _creating = creating.filter(|_| has_new(&batch));
        write(store, &batch.series).await?;
        // Freeing ten thousand series takes some milliseconds, for which the sender need not wait.
        tokio::task::spawn_blocking(move || drop(batch.series));
        Ok(batch.refusals)
    }
}

/// Stores the samples that `decode` adds to a batch. Returns the refusals. All other samples are stored.
async fn store(
    shared: Shared,
    store: Access,
    decode: impl FnOnce(&mut Batch) -> Result<(), Problem> + Send + 'static,
) -> Result<Refusals, Problem> {
    let turn = timeout(TURN_WAIT, shared.ingest.turns.acquire(store.caller().name())).await;
    let turn = turn.map_err(|_| Problem::passing("too many metrics at the moment: try again"))?;
    // The task continues if the client leaves, so the permit (`turn`) and the locks are held until the store is done.
    let storing = tokio::spawn(async move {
        let _turn = turn;
        shared.ingest.store(&store, decode).await
    });
    storing.await.map_err(|_| stopping())?
}

fn stopping() -> Problem {
    Problem::passing("this broker is shutting down")
}

/// Runs `work` on a thread of its own.
async fn blocking(
    store: &Access,
    work: impl FnOnce(&Access) -> Result<Batch, Problem> + Send + 'static,
) -> Result<Batch, Problem> {
    let store = store.clone();
    tokio::task::spawn_blocking(move || work(&store)).await.map_err(|_| stopping())?
}

/// Refuses the new series that exceed a limit.
fn limited(mut batch: Batch, store: &Access, (all_max, source_max): (usize, usize)) -> Batch {
    let (mut all, mut sources) = (store.series_count(None), HashMap::new());
    let of_all = format!("the log has {all_max} series (--max-series)");
    let of_source = format!("their source has {source_max} series (--max-source-series)");
    batch.refuse_new(|topic| {
        if all >= all_max {
            return Some(&of_all);
        }
        let source = series::source(topic);
        let count = sources.entry(source.map(str::to_owned));
        let count = count.or_insert_with(|| store.series_count(source));
        if *count >= source_max {
            return Some(&of_source);
        }
        (all, *count) = (all + 1, *count + 1);
        None
    });
    batch
}

/// Stores the samples. The samples of one series go into one batch, so they are stored atomically.
async fn write(store: &Access, all: &[Points]) -> Result<(), Problem> {
    let mut rest = all.iter().peekable();
    let mut payloads =
        Vec::with_capacity(all.iter().map(Points::bytes).sum::<usize>().min(PART_BYTES));
    while rest.peek().is_some() {
        let (mut part, mut bytes) = (Vec::new(), 0);
        let now_ms = store.now_us() / 1000;
        payloads.clear();
        while let Some(points) = rest.next_if(|_| bytes < PART_BYTES) {
            let topic = points.series.topic();
            let key = series::source(topic).unwrap_or_default().as_bytes();
            part.extend(
                points.put_payloads(now_ms, &mut payloads).map(|place| (topic, key, place)),
            );
            bytes += points.bytes();
        }
        let records =
            part.into_iter().map(|(topic, key, place)| Record::new(topic, key, &payloads[place]));
        // Without the box, the type of this future is too deep for the compiler's limit.
        Box::pin(store.write_all(&records.collect::<Vec<_>>())).await?;
    }
    Ok(())
}

fn header<'a>(headers: &'a HeaderMap, name: &HeaderName) -> &'a str {
    headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default()
}

fn too_large() -> Problem {
    Problem::new(StatusCode::PAYLOAD_TOO_LARGE, "the request is too large: send smaller batches")
}

/// Decodes a request in Protocol Buffers, unless it would take too much memory. Its metrics stay encoded, and are
/// decoded one at a time. That is faster, because each metric reuses memory that is still in the processor's cache.
fn decode_request<M: prost::Message + Default>(bytes: Bytes) -> Result<M, Problem> {
    // The fields of a short body are not counted. Each takes at least two bytes, so they cannot exceed the limit.
    if bytes.len() > 2 * FIELDS_MAX && fields(&bytes, NESTING_MAX) > FIELDS_MAX {
        Err(too_large())
    } else {
        decode(bytes)
    }
}

fn decode<M: prost::Message + Default>(bytes: impl Buf) -> Result<M, Problem> {
    M::decode(bytes).map_err(|error| Problem::nonsense(error.to_string()))
}

/// Returns an upper bound for the number of messages and strings in Protocol Buffers data. The encoding does not
/// distinguish the two, so the content of a string may be counted as nested fields.
fn fields(mut bytes: &[u8], depth: usize) -> usize {
    let mut count = 0;
    while depth > 0
        && !bytes.is_empty()
        && let Ok((_, kind)) = decode_key(&mut bytes)
    {
        let length = match kind {
            WireType::Varint => decode_varint(&mut bytes).map(|_| 0),
            WireType::LengthDelimited => decode_varint(&mut bytes),
            WireType::SixtyFourBit => Ok(8),
            WireType::ThirtyTwoBit => Ok(4),
            WireType::StartGroup | WireType::EndGroup => Ok(0),
        };
        let split = length.ok().and_then(|length| bytes.split_at_checked(length.try_into().ok()?));
        let Some((inner, rest)) = split else { break };
        if kind == WireType::LengthDelimited {
            count += 1 + fields(inner, depth - 1);
        }
        bytes = rest;
    }
    count
}
