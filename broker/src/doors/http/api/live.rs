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
//! `limited`).
//!
//! A stream also ends when its credential expires or is revoked.

use std::time::Duration;

use aklight_common::record::Record;
use aklight_store::StoreError;
use axum::extract::{ConnectInfo, State};
use axum::response::sse::{Event, Sse};
use axum::response::{IntoResponse, Response};
use futures_util::stream;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::time::sleep;
use utoipa::IntoParams;

use super::shown::Listing;
use super::{Api, Asked, Patterns, Visitor, parameters};
use crate::doors::http::following::{Following, Woken};
use crate::doors::http::limited::{Lease, STREAMS_MAX};
use crate::doors::http::page;
use crate::doors::http::problem::Problem;
use crate::places::Place;

/// How long a stream waits between two reads. Records that are committed in this time are sent together.
const PAUSE: Duration = Duration::from_millis(250);

/// How long a stream may be silent before it sends an `alive` event. Without this event, the web page would not notice
/// that the broker has become unreachable.
const ALIVE_EVERY: Duration = Duration::from_secs(5);

/// The maximum number of records by which a stream may lag behind the end of the log. Fifty containers
/// produce this many records in two minutes. A web page that is further behind catches up faster by
/// requesting the current state.
const BEHIND_MAX: u64 = 50_000;

#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(crate) struct LiveQuery {
    /// Patterns of topics, with `|` between them. `+` stands for one level, and `#` for all further levels.
    #[param(value_type = String, example = "metrics/#")]
    r#match: Patterns,
}

/// Sends records as they are committed, as server-sent events.
///
/// The events are `hello`, `records` (a list as in `/api/last`), `alive`, `gap` and `cut`.
#[utoipa::path(get, path = "/api/live", params(LiveQuery),
    responses((status = 200, description = "Events", body = String, content_type = "text/event-stream")))]
pub(crate) async fn answer(
    State(api): State<Api>,
    Visitor(store): Visitor,
    ConnectInfo(lease): ConnectInfo<Lease>,
    asked: Asked<LiveQuery>,
) -> Result<Response, Problem> {
    let Patterns(patterns) = parameters(asked)?.r#match;
    store.check_reading(&patterns)?;
    let place = api.streams.take(lease.from()).ok_or_else(|| {
        Problem::passing(format!("{STREAMS_MAX} streams are open already: try again later"))
    })?;
    lease.extend();
    store.before_reading(None).await;
    let ends = store.ends();
    let commits = store.commits();
    let following = Following::new(store, &patterns, &ends, ALIVE_EVERY);
    let streaming = Streaming { following, commits, step: Step::Hello, place };
    let events = stream::unfold(streaming, |mut streaming| async {
        let event = streaming.next().await?;
        streaming.following.note_sent();
        Some((Ok::<_, std::convert::Infallible>(event), streaming))
    });
    // This header tells nginx not to buffer the reply.
    Ok(([("x-accel-buffering", "no")], Sse::new(events)).into_response())
}

/// What the event stream does next.
enum Step {
    Hello,
    /// More records can be read immediately.
    Read,
    Wait,
    End,
}

struct Streaming {
    following: Following,
    commits: watch::Receiver<u64>,
    step: Step,
    place: Place,
}

impl Streaming {
    /// Returns the next event, or `None` when the stream is over.
    async fn next(&mut self) -> Option<Event> {
        loop {
            match std::mem::replace(&mut self.step, Step::Wait) {
                Step::Hello => {
                    self.step = Step::Read;
                    let begun = json!({ "now": self.now_ms(), "page": page::version() });
                    return Some(said("hello", &begun));
                }
                Step::End => return None,
                Step::Read => {}
                Step::Wait => {
                    let waiting = self.following.wait(self.commits.changed());
                    match self.place.lost().run_until_cancelled(waiting).await {
                        Some(Woken::Records) => {
                            sleep(PAUSE).await;
                            self.commits.mark_unchanged();
                        }
                        Some(Woken::Silence) => {
                            return Some(said("alive", &json!({ "now": self.now_ms() })));
                        }
                        Some(Woken::End(why)) => return self.cut(&why),
                        None => return self.cut(
                            "your address has more streams than another address, which needed one",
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
        let Following { store, live, .. } = &mut self.following;
        let behind = store.behind(live);
        if behind > BEHIND_MAX {
            return self.cut(&format!(
                "the stream is {behind} records behind: the client reads too slowly"
            ));
        }
        let mut listing = Listing::default();
        let mut add = |_, _, record: &Record<'_>| listing.push(record);
        let pushed = match store.push(live, &mut add) {
            Ok(pushed) => pushed,
            // A denial is not reported here. The next wait notices the invalid credential and ends the stream.
            Err(StoreError::Denied(_)) => return None,
            Err(error) => return Some(said("gap", &json!({ "error": error.to_string() }))),
        };
        if pushed.more {
            self.step = Step::Read;
        }
        if let Some(gap) = pushed.gaps.first() {
            return Some(said("gap", &json!({ "error": gap.text })));
        }
        if listing.left_out > 0 {
            let error = "the new records are too large for one event";
            return Some(said("gap", &json!({ "error": error })));
        }
        if listing.is_empty() {
            return None;
        }
        // The records' JSON is valid UTF-8, so the conversion loses nothing. It has no line breaks, so it fits on one
        // `data` line of the event.
        let list = String::from_utf8_lossy(&listing.into_list()).into_owned();
        Some(Event::default().event("records").data(list))
    }

    fn cut(&mut self, why: &str) -> Option<Event> {
        self.step = Step::End;
        Some(said("cut", &json!({ "error": why })))
    }

    fn now_ms(&self) -> u64 {
        self.following.store.now_us() / 1000
    }
}

fn said(event: &str, data: &Value) -> Event {
    Event::default().event(event).data(data.to_string())
}
