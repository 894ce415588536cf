//! Stores the metrics that OpenTelemetry (`otlp`) and Prometheus (`remote_write`) send, and the logs of the former.
//!
//! Each protocol decodes its request into a [`SampleBatch`], which checks the samples and turns them into records.

pub(super) mod otlp;
pub(super) mod remote_write;

use std::sync::Arc;
use std::time::Duration;

use aklight_common::budget::{Budget, DEPTH_MAX};
use aklight_store::StoreHandle;
use aklight_store::account_semaphore::{AccountPermit, AccountSemaphore};
use aklight_store::history::{Point, RejectedPoints, SampleBatch};
use axum::http::StatusCode;
use bytes::Buf;
use otlp::StartTimes;
use prost::encoding::{WireType, decode_key, decode_varint};
use tokio::time::timeout;

use super::SharedState;
use super::problem::Problem;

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

/// The state that all OTLP and remote write requests share.
pub(super) struct IngestState {
    permits: AccountSemaphore,
    /// Logs have their own, so that a flood of lines delays no sample.
    log_permits: AccountSemaphore,
    start_times: StartTimes,
}

impl Default for IngestState {
    fn default() -> Self {
        Self {
            permits: AccountSemaphore::new(REQUESTS_MAX, ACCOUNT_REQUESTS_MAX),
            log_permits: AccountSemaphore::new(REQUESTS_MAX, ACCOUNT_REQUESTS_MAX),
            start_times: StartTimes::default(),
        }
    }
}

async fn acquire(
    permits: &AccountSemaphore,
    store: &StoreHandle,
) -> Result<AccountPermit, Problem> {
    timeout(QUEUE_TIMEOUT, permits.acquire(store.principal().name()))
        .await
        .map_err(|_| Problem::unavailable("too many concurrent ingest requests: try again"))
}

/// Stores the samples that `decode` adds to a batch. Returns the rejections. All other samples are stored.
async fn store(
    state: &SharedState,
    store: StoreHandle,
    decode: impl Fn(&mut SampleBatch) -> Result<(), Problem> + Send + 'static,
) -> Result<RejectedPoints, Problem> {
    let permit = acquire(&state.ingest.permits, &store).await?;

    // The decoder notices only after a moment that the client has left, so it holds the permit too.
    let permit = Arc::new(permit);
    let decoder_permit = permit.clone();
    let decode = move |batch: &mut SampleBatch| {
        let _permit = &decoder_permit;
        decode(batch)
    };
    store.series().store_samples(decode).await
}

/// Fails unless the budget has this many bytes left for a message that is freed before the next one is decoded.
fn check_memory(budget: &Budget, bytes: usize) -> Result<(), Problem> {
    budget
        .child(usize::MAX)
        .charge(bytes)
        .map_err(|_| too_large())
}

/// Adds the points of one series to a batch.
fn add<'a>(
    batch: &mut SampleBatch,
    labels: &mut Vec<(&'a str, &'a str)>,
    points: &[Point],
) -> Result<(), Problem> {
    batch.add(labels, points)?;
    if batch.is_too_large() {
        Err(too_large())
    } else {
        Ok(())
    }
}

fn too_large() -> Problem {
    Problem::new(
        StatusCode::PAYLOAD_TOO_LARGE,
        "the request is too large: send smaller batches",
    )
}

/// Fails if a protobuf request would take too much memory when it is decoded.
fn check_size(bytes: &[u8]) -> Result<(), Problem> {
    // The fields of a short body are not counted. Each takes at least two bytes, so they cannot exceed the limit.
    if bytes.len() > 2 * FIELDS_MAX && count_fields(bytes, DEPTH_MAX) > FIELDS_MAX {
        Err(too_large())
    } else {
        Ok(())
    }
}

fn decode<M: prost::Message + Default>(bytes: impl Buf) -> Result<M, Problem> {
    M::decode(bytes).map_err(Problem::bad_request)
}

/// Removes the next field of a protobuf message from `bytes`. Returns its number, and its content if it is a string or
/// a message. Unlike prost, this copies nothing.
#[inline]
fn next_field<'a>(bytes: &mut &'a [u8]) -> Option<(u32, Option<&'a [u8]>)> {
    // Nearly all fields are short strings or messages, whose key and length have one byte each.
    if let &[key @ 8..0x80, length @ ..0x80, ref rest @ ..] = *bytes
        && key & 7 == WireType::LengthDelimited as u8
    {
        let (content, after) = rest.split_at_checked(length.into())?;
        *bytes = after;
        return Some(((key >> 3).into(), Some(content)));
    }
    next_long_field(bytes)
}

fn next_long_field<'a>(bytes: &mut &'a [u8]) -> Option<(u32, Option<&'a [u8]>)> {
    let (number, kind) = decode_key(bytes).ok()?;
    let length = match kind {
        WireType::Varint => decode_varint(bytes).map(|_| 0).ok()?,
        WireType::LengthDelimited => decode_varint(bytes).ok()?,
        WireType::SixtyFourBit => 8,
        WireType::ThirtyTwoBit => 4,
        WireType::StartGroup | WireType::EndGroup => 0,
    };
    let content = bytes.split_off(..length.try_into().ok()?)?;
    let has_content = kind == WireType::LengthDelimited;
    Some((number, has_content.then_some(content)))
}

/// Returns an upper bound for the number of messages and strings in Protocol Buffers data. The encoding does not
/// distinguish the two, so the content of a string may be counted as nested fields.
fn count_fields(mut bytes: &[u8], depth: usize) -> usize {
    let mut count = 0;
    while depth > 0
        && !bytes.is_empty()
        && let Some((_, content)) = next_field(&mut bytes)
    {
        count += content.map_or(0, |content| 1 + count_fields(content, depth - 1));
    }
    count
}
