//! `GET /messages/messages/topic/PATTERN`: sends the records of the matching topics as server-sent events.
//!
//! ```text
//! (no name)      a record (`events`)
//! event: hello   {"now": …}     the stream has begun
//! event: alive   {"now": …}     nothing was sent for a while
//! event: gap     {"error": …}   retention has deleted records before they were sent, or they are corrupt
//! event: cut     {"error": …}   the stream ends for this reason
//! ```
//!
//! Every event has an id. A client that sends it as `Last-Event-ID` resumes without loss or duplicates, also in
//! partitions that were created in the meantime.
//!
//! A stream is a position in the log, like a subscription of the line protocol. It reads only when its earlier events
//! were sent, so a slow client lags and delays nobody. A client that wants only recent records, such as the web UI,
//! sets `max_lag`. Its stream then ends when it lags, and it can begin a new one at the end of the log.

use std::sync::Arc;
use std::time::Duration;

use aklight_common::{Offset, PartitionId};
use aklight_net::fanout_cache::{FanoutCache, SubscriberGuard};
use aklight_store::reading::{Batch, PatternWatch, PendingRecords};
use aklight_store::{StartPosition, StoreError};
use axum::body::{Body, Bytes};
use axum::extract::{ConnectInfo, Path, Query, State};
use axum::http::HeaderMap;
use axum::response::{IntoResponse, Response};
use futures_util::stream;
use serde::Deserialize;
use serde_json::json;
use tokio::sync::Semaphore;
use tokio::task::yield_now;

use super::events::{ID_PARTITIONS_MAX, OVERFLOW_ID, SseBuffer};
use super::times::StartTime;
use super::topics::parse_pattern;
use crate::limits::ConnectionContext;
use crate::problem::Problem;
use crate::sse_wait::{SseWaiter, WakeReason};
use crate::{AuthenticatedStore, SharedState};

/// How long a stream may be idle before it sends `alive`. Proxies often close a connection that is idle for 30 s.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(15);

/// The maximum number of streams that may be in tokio's run queue at the same time. One record can wake thousands of
/// streams, and other tasks must not wait behind all of them. A stream that is scheduled late sends more events with
/// one write.
const RUNNABLE_STREAMS_MAX: usize = 32;

/// What all event streams share.
pub(crate) struct SseState {
    fanout: Arc<FanoutCache>,
    run_permits: Semaphore,
}

impl Default for SseState {
    fn default() -> Self {
        Self {
            fanout: Arc::default(),
            run_permits: Semaphore::new(RUNNABLE_STREAMS_MAX),
        }
    }
}

#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::IntoParams))]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, into_params(parameter_in = Query))]
pub(crate) struct StreamQuery {
    /// Begins at a time: `start`, a duration before now such as `2h`, a time such as `2026-12-24T18:00:00Z`, or Unix
    /// milliseconds.
    #[cfg_attr(test, param(value_type = Option<String>))]
    from: Option<StartTime>,
    /// Begins at this offset in every partition, or at those of a list such as `0:46,1:49`. A partition that the list
    /// does not name begins at its end if it belongs to the stream `default`, and otherwise at offset 0.
    offset: Option<String>,
    /// Ends the stream if it is more than this many records behind the end of the log, counting those of all topics.
    max_lag: Option<u64>,
}

/// Reads a list of positions, as in the id of an event.
fn parse_positions(text: &str) -> Option<StartPosition> {
    let read = |pair: &str| {
        let (partition, offset) = pair.split_once(':')?;
        Some((
            PartitionId(partition.parse().ok()?),
            Offset(offset.parse().ok()?),
        ))
    };
    text.split(',')
        .map(read)
        .collect::<Option<_>>()
        .map(StartPosition::Positions)
}

/// Decides where a stream begins. `Last-Event-ID` takes precedence over the query, because a browser repeats its
/// original query when it reconnects.
fn parse_start(
    params: &StreamQuery,
    headers: &HeaderMap,
    now_us: u64,
) -> Result<StartPosition, Problem> {
    if let Some(id) = headers.get("last-event-id").filter(|id| !id.is_empty()) {
        if id == OVERFLOW_ID {
            return Err(Problem::bad_request(format!(
                "a subscription to more than {ID_PARTITIONS_MAX} partitions with records cannot be resumed: use narrower patterns, or begin at a time with from"
            )));
        }

        let invalid =
            || Problem::bad_request("Last-Event-ID must be the id of an event, as in 0:46,1:49");
        return id
            .to_str()
            .ok()
            .and_then(parse_positions)
            .ok_or_else(invalid);
    }
    match (params.from, params.offset.as_deref()) {
        (None, None) => Ok(StartPosition::End),
        (Some(since), None) => Ok(StartPosition::Time(since.unix_us(now_us))),
        (None, Some(text)) => {
            let single = text
                .parse()
                .ok()
                .map(|offset| StartPosition::Offset(Offset(offset)));
            let invalid =
                || Problem::bad_request("offset must be a number, or a list as in 0:46,1:49");
            single.or_else(|| parse_positions(text)).ok_or_else(invalid)
        }
        (Some(_), Some(_)) => Err(Problem::bad_request("give either from or offset")),
    }
}

/// Sends the records of the matching topics as server-sent events.
///
/// By default, the stream begins with the next new record. An event without a name is a record, as JSON: `topic`,
/// `partition`, `offset`, `time`, `key`, `data`, and sometimes `headers` and `encoding`. The other events are `hello`,
/// `alive`, `gap` (records were deleted before they were sent) and `cut` (the stream ends).
#[cfg_attr(test, utoipa::path(get, path = "/messages/messages/topic/{name}",
    params(
        ("name" = String, Path, example = "shop/+",
            description = "A topic or a pattern. `+` matches one level, and `#` (`%23`) all remaining levels"),
        ("Last-Event-ID" = Option<String>, Header, nullable = false,
            description = "Resumes after the event with this id"),
        StreamQuery),
    responses((status = 200, description = "Events", body = String, content_type = "text/event-stream"))))]
pub(crate) async fn subscribe(
    State(state): State<SharedState>,
    AuthenticatedStore(store): AuthenticatedStore,
    ConnectInfo(conn): ConnectInfo<ConnectionContext>,
    headers: HeaderMap,
    Path(name): Path<String>,
    Query(params): Query<StreamQuery>,
) -> Result<Response, Problem> {
    let patterns = [parse_pattern(&name)?];
    store.authorize_read(&patterns)?;
    let start = parse_start(&params, &headers, store.now_us())?;
    let mut positions = store.positions(&patterns, start).await?;

    // Ids do not name the partitions in which the principal may read nothing, so these begin at their end.
    let mut hidden = store.ends(&patterns);
    hidden.retain(|id, _| !store.partitions().is_visible(id));
    for (id, end) in hidden.iter() {
        positions.raise(id, end);
    }

    let mut session = Box::new(SseSession {
        watch: store.watch(patterns[0].clone()),
        waiter: SseWaiter::new(store, &patterns, &positions, KEEPALIVE_INTERVAL)?,
        events: SseBuffer::new(positions, hidden),
        _subscriber: state.streams.fanout.register(),
        state,
        max_lag: params.max_lag,
        has_more: true,
        has_ended: false,
    });
    session.push_time_event("hello");
    conn.begin_stream();

    let chunks = stream::unfold(session, |mut session| async {
        Some((Ok::<_, !>(session.next().await?), session))
    });

    // `x-accel-buffering` tells nginx not to buffer the response. The connection is not reused, because it now has the
    // time limit of a stream.
    let response_headers = [
        ("content-type", "text/event-stream"),
        ("x-accel-buffering", "no"),
        ("connection", "close"),
    ];
    Ok((response_headers, Body::from_stream(chunks)).into_response())
}

struct SseSession {
    waiter: SseWaiter,
    watch: PatternWatch,
    events: SseBuffer,
    state: SharedState,
    _subscriber: SubscriberGuard,
    max_lag: Option<u64>,
    /// Whether the log has more records that can be read without waiting.
    has_more: bool,
    has_ended: bool,
}

impl SseSession {
    /// Returns the next bytes, or `None` when the stream is over.
    async fn next(&mut self) -> Option<Bytes> {
        loop {
            if let Some(chunk) = self.events.pop() {
                self.waiter.reset_idle_timer();
                return Some(chunk);
            }
            if self.has_ended {
                return None;
            }

            let ready = async {
                if !self.has_more {
                    self.watch.changed().await;
                }
                let _permit = self.state.streams.run_permits.acquire().await;
                yield_now().await;
            };
            match self.waiter.wait(ready).await {
                WakeReason::Records => self.read(),
                WakeReason::Idle => {
                    // An idle stream reads too, to advance its event id past the records of other topics. Otherwise the
                    // id could point to records that retention has deleted.
                    self.read();
                    self.push_time_event("alive");
                }
                WakeReason::End(reason) => self.close(&reason),
            }
        }
    }

    fn read(&mut self) {
        let Self {
            waiter:
                SseWaiter {
                    store,
                    subscriptions,
                    ..
                },
            watch,
            events,
            state,
            ..
        } = self;
        events.begin_read();

        let fanout = &state.streams.fanout;
        let mut deliver = |pending: &PendingRecords<'_>, batch: &Batch| {
            events.push_batch(pending, batch, store, fanout)
        };
        match store.push_watched(subscriptions, std::slice::from_mut(watch), &mut deliver) {
            Ok(pushed) => {
                events.end_read(subscriptions, store);
                for gap in &pushed.gaps {
                    events.push_status("gap", &json!({ "error": gap.text }));
                }
                self.has_more = pushed.has_more;
                self.close_if_lagging();
            }
            // The principal's credential was revoked. The next call of `SseWaiter::wait` notices that, ends the stream,
            // and writes an audit log entry.
            Err(StoreError::Denied(_)) => {}
            Err(error) => self.close(&error.to_string()),
        }
    }

    /// Must be called after a read. Before it, the lag includes the records of other topics that the read skips.
    fn close_if_lagging(&mut self) {
        if self.has_more
            && let Some(max_lag) = self.max_lag
        {
            let lag = self.waiter.store.lag(&self.waiter.subscriptions);
            if lag > max_lag {
                self.close(&format!(
                    "the stream is {lag} records behind: the client reads too slowly"
                ));
            }
        }
    }

    fn push_time_event(&mut self, name: &str) {
        if !self.has_ended {
            self.events
                .push_status(name, &json!({ "now": self.waiter.store.now_ms() }));
        }
    }

    fn close(&mut self, reason: &str) {
        self.events.push_status("cut", &json!({ "error": reason }));
        self.has_ended = true;
    }
}
