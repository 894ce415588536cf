//! Stores the metrics that OpenTelemetry (`otlp`) and Prometheus (`remote_write`) send, each series in a topic.
//!
//! A request is decoded into a [`SampleBatch`], which is compared with the newest stored sample of each series:
//!
//! - A sender retries a request whose response it has not received. A sample is skipped only if the log has it. For
//!   samples that are older than the newest one, the log is searched backwards.
//! - A delta is added to the newest value, because PromQL expects cumulative counters. Each total is stored with
//!   the ids of its latest deltas, so that no delta is added twice.
//! - A series without a stored sample is new, and is rejected if a limit is reached.
//!
//! These checks use only the log. So they still work after a restart, and when the sender switches to another broker.

mod batch;
pub(super) mod otlp;
mod out_of_order;
pub(super) mod remote_write;

use std::collections::HashMap;
use std::time::Duration;

use aklight_common::record::Record;
use aklight_common::{Pattern, series};
use aklight_net::account_semaphore::AccountSemaphore;
use aklight_store::StoreHandle;
use aklight_store::reading::ReadScope;
use axum::http::StatusCode;
use batch::{Rejections, SampleBatch, SeriesSamples};
use bytes::{Buf, Bytes};
pub(super) use out_of_order::OutOfOrderRange;
use prost::encoding::{WireType, decode_key, decode_varint};
use tokio::sync::Mutex;
use tokio::time::timeout;

use super::SharedState;
use super::problem::Problem;
use crate::HttpConfig;

/// The maximum number of requests that are decoded or stored at a time. Each may take a few hundred megabytes.
const REQUESTS_MAX: usize = 4;

/// How many of these requests one account may have, so that its expensive requests do not block other senders.
const ACCOUNT_REQUESTS_MAX: usize = REQUESTS_MAX - 1;

/// How long a request waits while `REQUESTS_MAX` others are running. Senders time out after ten seconds.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(3);

/// The maximum size of a body after decompression. Ten thousand points take about a tenth of it.
const DECODED_BYTES_MAX: usize = 16 << 20;

/// The maximum number of messages and strings in a body. An empty message takes two bytes in the body, but over a
/// hundred bytes in memory.
const FIELDS_MAX: usize = 1_000_000;

/// The nesting depth up to which fields are counted. prost rejects messages that are nested more deeply.
const NESTING_MAX: usize = 100;

/// The records of a request are stored in chunks of about this size, so that other clients are served between them.
const CHUNK_BYTES: usize = 4 << 20;

/// The limits and locks that all OTLP and remote write requests share.
pub(super) struct IngestState {
    permits: AccountSemaphore,
    /// The lock that is held while new series are counted and stored. It covers only this broker, so brokers that
    /// create series at the same time can exceed a limit.
    create_lock: Mutex<()>,
    /// The lock that is held while deltas are added to their totals. It covers only this broker, so the deltas of one
    /// series must be sent to one broker at a time.
    delta_lock: Mutex<()>,
    series_max: usize,
    source_series_max: usize,
}

impl IngestState {
    pub(super) fn new(config: &HttpConfig) -> Self {
        Self {
            permits: AccountSemaphore::new(REQUESTS_MAX, ACCOUNT_REQUESTS_MAX),
            create_lock: Mutex::default(),
            delta_lock: Mutex::default(),
            series_max: config.series_max,
            source_series_max: config.source_series_max,
        }
    }

    async fn store(
        &self,
        store: &StoreHandle,
        decode: impl FnOnce(&mut SampleBatch) -> Result<(), Problem> + Send + 'static,
    ) -> Result<Rejections, Problem> {
        let mut batch = run_blocking(store, move |store| {
            let mut batch = SampleBatch::new(store.now_us() / 1000);
            decode(&mut batch).map(|()| batch)
        })
        .await?;
        let _delta_guard =
            if batch.has_deltas() { Some(self.delta_lock.lock().await) } else { None };
        let topics = [Pattern::new(&format!("{}#", series::PREFIX)).map_err(Problem::internal)?];
        store.strict_read_barrier(ReadScope::Patterns(&topics)).await?;
        batch = run_blocking(store, move |store| batch.deduplicate(store).map(|()| batch)).await?;
        let has_new = |batch: &SampleBatch| batch.series.iter().any(|points| points.is_new);
        let mut create_guard = None;
        if has_new(&batch) {
            create_guard = Some(self.create_lock.lock().await);
            let limits = (self.series_max, self.source_series_max);
            batch = run_blocking(store, move |store| Ok(apply_series_limits(batch, store, limits)))
                .await?;
        }
        let _create_guard = create_guard.filter(|_| has_new(&batch));
        write(store, &batch.series).await?;
        // Freeing ten thousand series takes a few milliseconds, for which the sender need not wait.
        tokio::task::spawn_blocking(move || drop(batch.series));
        Ok(batch.rejections)
    }
}

/// Stores the samples that `decode` adds to a batch. Returns the rejections. All other samples are stored.
async fn store(
    state: SharedState,
    store: StoreHandle,
    decode: impl FnOnce(&mut SampleBatch) -> Result<(), Problem> + Send + 'static,
) -> Result<Rejections, Problem> {
    let permit =
        timeout(QUEUE_TIMEOUT, state.ingest.permits.acquire(store.principal().name())).await;
    let permit = permit
        .map_err(|_| Problem::unavailable("too many concurrent ingest requests: try again"))?;
    // The task continues if the client disconnects, so the permit and the locks are held until the store is done.
    let task = tokio::spawn(async move {
        let _permit = permit;
        state.ingest.store(&store, decode).await
    });
    task.await.map_err(|_| Problem::shutting_down())?
}

/// Runs `work` on a blocking thread.
async fn run_blocking(
    store: &StoreHandle,
    work: impl FnOnce(&StoreHandle) -> Result<SampleBatch, Problem> + Send + 'static,
) -> Result<SampleBatch, Problem> {
    let store = store.clone();
    tokio::task::spawn_blocking(move || work(&store)).await.map_err(|_| Problem::shutting_down())?
}

/// Rejects the new series that exceed a limit.
fn apply_series_limits(
    mut batch: SampleBatch,
    store: &StoreHandle,
    (total_max, source_max): (usize, usize),
) -> SampleBatch {
    let (mut total, mut sources) = (store.series_count(None), HashMap::new());
    let total_limit_reason = format!("the log has {total_max} series (--max-series)");
    let source_limit_reason = format!("their source has {source_max} series (--max-source-series)");
    batch.reject_new(|topic| {
        if total >= total_max {
            return Some(&total_limit_reason);
        }
        let source = series::source(topic);
        let count = sources.entry(source.map(str::to_owned));
        let count = count.or_insert_with(|| store.series_count(source));
        if *count >= source_max {
            return Some(&source_limit_reason);
        }
        (total, *count) = (total + 1, *count + 1);
        None
    });
    batch
}

/// Stores the samples. The samples of one series go into one batch, so they are stored atomically.
async fn write(store: &StoreHandle, samples: &[SeriesSamples]) -> Result<(), Problem> {
    let mut rest = samples.iter().peekable();
    let mut payloads = Vec::with_capacity(
        samples.iter().map(SeriesSamples::bytes).sum::<usize>().min(CHUNK_BYTES),
    );
    while rest.peek().is_some() {
        let (mut chunk, mut bytes) = (Vec::new(), 0);
        let now_ms = store.now_us() / 1000;
        payloads.clear();
        while let Some(points) = rest.next_if(|_| bytes < CHUNK_BYTES) {
            let topic = points.series.topic();
            let key = series::source(topic).unwrap_or_default().as_bytes();
            chunk.extend(
                points.put_payloads(now_ms, &mut payloads).map(|range| (topic, key, range)),
            );
            bytes += points.bytes();
        }
        let records =
            chunk.into_iter().map(|(topic, key, range)| Record::new(topic, key, &payloads[range]));
        // Without the box, the type of this future is too deep for the compiler's limit.
        Box::pin(store.write_all(&records.collect::<Vec<_>>())).await?;
    }
    Ok(())
}

fn too_large() -> Problem {
    Problem::new(StatusCode::PAYLOAD_TOO_LARGE, "the request is too large: send smaller batches")
}

/// Decodes a protobuf request, unless it would take too much memory. Its metrics stay encoded, and are
/// decoded one at a time. That is faster, because each metric reuses memory that is still in the CPU cache.
fn decode_request<M: prost::Message + Default>(bytes: Bytes) -> Result<M, Problem> {
    // The fields of a short body are not counted. Each takes at least two bytes, so they cannot exceed the limit.
    if bytes.len() > 2 * FIELDS_MAX && count_fields(&bytes, NESTING_MAX) > FIELDS_MAX {
        Err(too_large())
    } else {
        decode(bytes)
    }
}

fn decode<M: prost::Message + Default>(bytes: impl Buf) -> Result<M, Problem> {
    M::decode(bytes).map_err(Problem::bad_request)
}

/// Returns an upper bound for the number of messages and strings in Protocol Buffers data. The encoding does not
/// distinguish the two, so the content of a string may be counted as nested fields.
fn count_fields(mut bytes: &[u8], depth: usize) -> usize {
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
            count += 1 + count_fields(inner, depth - 1);
        }
        bytes = rest;
    }
    count
}
