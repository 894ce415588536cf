//! `GET /api/live?match=PATTERN`: sends records as they are committed, as server-sent events.
//!
//! ```text
//! event: hello      {"now": …, "page": …}  the stream has begun: records committed from now on are sent
//! event: records    [{"topic": …}, …]    some records, in the order of their partitions
//! event: alive      {"now": …}           no records were sent for a while
//! event: gap        {"error": …}         some records could not be read: request the current state again
//! event: cut        {"error": …}         the stream ends for this reason
//! ```
//!
//! A stream keeps a position in the log, but no records. If a browser reads slowly, this position falls behind the end
//! of the log. If it is too far behind, the broker sends the reason and ends the stream. The browser can then request
//! the current state and start a new stream. If a browser reads nothing at all, its connection is closed (see
//! `limits`).
//!
//! A stream also ends when its credential expires or is revoked.

use std::convert::Infallible;
use std::time::Duration;

use aklight_auth::ConnectionGuard;
use aklight_common::record::Record;
use aklight_net::connection_limit::ConnectionPermit;
use aklight_store::StoreError;
use aklight_store::reading::ReadScope;
use axum::extract::Query;
use axum::response::sse::{Event, Sse};
use axum::response::{IntoResponse, Response};
use futures_util::stream;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::time::sleep;

use super::record_json::{PayloadFormat, RecordList};
use super::{Patterns, ReadContext};
use crate::assets;
use crate::limits::STREAMS_MAX;
use crate::problem::Problem;
use crate::sse_wait::{SseWaiter, WakeReason};

/// How long a stream waits between two reads. Records that are committed in this time are sent together.
const BATCH_INTERVAL: Duration = Duration::from_millis(250);

/// How long a stream may be idle before it sends an `alive` event. Without this event, the web UI would not notice
/// that the broker has become unreachable.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);

/// The maximum number of records by which a stream may lag behind the end of the log. Fifty containers
/// produce this many records in two minutes. A client that is further behind catches up faster by
/// requesting the current state.
const LAG_MAX: u64 = 50_000;

#[derive(Debug, Deserialize)]
#[cfg_attr(test, derive(utoipa::IntoParams))]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, into_params(parameter_in = Query))]
pub(crate) struct LiveQuery {
    /// Topic patterns, separated by `|`. `+` matches one level, and `#` all remaining levels.
    #[cfg_attr(test, param(value_type = String, example = "metrics/#"))]
    r#match: Patterns,
    /// With `text`, each payload is a string with its exact text, even if it is JSON.
    #[serde(default)]
    #[cfg_attr(test, param(inline, required = false))]
    payload: PayloadFormat,
}

/// Sends records as they are committed, as server-sent events.
///
/// The events are `hello`, `records` (a list as in `/api/last`), `alive`, `gap` and `cut`.
#[cfg_attr(test, utoipa::path(get, path = "/api/live", params(LiveQuery),
    responses((status = 200, description = "Events", body = String, content_type = "text/event-stream"))))]
pub(crate) async fn handler(
    ReadContext { state, store, conn }: ReadContext,
    Query(query): Query<LiveQuery>,
) -> Result<Response, Problem> {
    let Patterns(patterns) = query.r#match;
    store.authorize_read(&patterns)?;
    let quota = store.principal().open_event_stream(STREAMS_MAX)?;
    let permit = state
        .api
        .streams
        .try_acquire(conn.peer_ip())
        .ok_or_else(|| {
            Problem::unavailable(format!(
                "{STREAMS_MAX} streams are open already: try again later"
            ))
        })?;

    conn.move_to_stream_pool();
    store.read_barrier(ReadScope::Patterns(&patterns)).await?;
    let ends = store.ends(&patterns);
    let commits = store.commits();
    let waiter = SseWaiter::new(store, &patterns, &ends, KEEPALIVE_INTERVAL)?;
    let session = SseSession {
        waiter,
        commits,
        phase: SessionPhase::Hello,
        format: query.payload,
        permit,
        _quota: quota,
    };

    let events = stream::unfold(session, |mut session| async {
        let event = session.next().await?;
        session.waiter.reset_idle_timer();
        Some((Ok::<_, Infallible>(event), session))
    });
    // This header tells nginx not to buffer the response.
    Ok(([("x-accel-buffering", "no")], Sse::new(events)).into_response())
}

/// What the event stream does next.
enum SessionPhase {
    Hello,
    /// More records can be read immediately.
    Read,
    Wait,
    End,
}

struct SseSession {
    waiter: SseWaiter,
    commits: watch::Receiver<u64>,
    phase: SessionPhase,
    format: PayloadFormat,
    permit: ConnectionPermit,
    _quota: ConnectionGuard,
}

impl SseSession {
    /// Returns the next event, or `None` when the stream is over.
    async fn next(&mut self) -> Option<Event> {
        loop {
            match std::mem::replace(&mut self.phase, SessionPhase::Wait) {
                SessionPhase::Hello => {
                    self.phase = SessionPhase::Read;
                    let hello = json!({ "now": self.now_ms(), "page": assets::version() });
                    return Some(status_event("hello", &hello));
                }
                SessionPhase::End => return None,
                SessionPhase::Read => {}
                SessionPhase::Wait => {
                    let wait = self.waiter.wait(self.commits.changed());
                    match self.permit.evicted().run_until_cancelled(wait).await {
                        Some(WakeReason::Records) => {
                            sleep(BATCH_INTERVAL).await;
                            self.commits.mark_unchanged();
                        }
                        Some(WakeReason::Idle) => {
                            return Some(status_event("alive", &json!({ "now": self.now_ms() })));
                        }
                        Some(WakeReason::End(reason)) => return self.close(&reason),
                        None => return self.close(
                            "the stream limit was reached, and your address has more streams than others",
                        ),
                    }
                }
            }
            if let Some(event) = self.read() {
                return Some(event);
            }
        }
    }

    fn read(&mut self) -> Option<Event> {
        let SseWaiter {
            store,
            subscriptions,
            ..
        } = &mut self.waiter;
        let lag = store.lag(subscriptions);
        if lag > LAG_MAX {
            return self.close(&format!(
                "the stream is {lag} records behind: the client reads too slowly"
            ));
        }

        let mut records = RecordList::default();
        let mut add = |partition, offset, record: &Record<'_>| {
            records.push(Some((partition, offset)), record, self.format)
        };
        let pushed = match store.push(subscriptions, &mut add) {
            Ok(pushed) => pushed,
            // A denial is not reported here. The next wait notices the invalid credential and ends the stream.
            Err(StoreError::Denied(_)) => return None,
            Err(error) => return Some(status_event("gap", &json!({ "error": error.to_string() }))),
        };
        if pushed.has_more {
            self.phase = SessionPhase::Read;
        }
        if let Some(gap) = pushed.gaps.first() {
            return Some(status_event("gap", &json!({ "error": gap.text })));
        }

        if records.omitted > 0 {
            let error = "the new records are too large for one event";
            return Some(status_event("gap", &json!({ "error": error })));
        }
        if records.is_empty() {
            return None;
        }

        // The records' JSON is valid UTF-8, so the conversion loses nothing. It has no line breaks, so it fits on one
        // `data` line of the event.
        let list = String::from_utf8_lossy(&records.into_list()).into_owned();
        Some(Event::default().event("records").data(list))
    }

    fn close(&mut self, reason: &str) -> Option<Event> {
        self.phase = SessionPhase::End;
        Some(status_event("cut", &json!({ "error": reason })))
    }

    fn now_ms(&self) -> u64 {
        self.waiter.store.now_us() / 1000
    }
}

fn status_event(event: &str, data: &Value) -> Event {
    Event::default().event(event).data(data.to_string())
}
