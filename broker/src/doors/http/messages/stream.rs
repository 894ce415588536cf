//! `GET /messages/messages/topic/PATTERN`: sends the records of the matching topics as server-sent events.
//!
//! ```text
//! (no name)      a record (`events`)
//! event: hello   {"now": …}     the stream has begun
//! event: alive   {"now": …}     nothing was sent for a while
//! event: gap     {"error": …}   retention has deleted records before they were sent, or they are damaged
//! event: cut     {"error": …}   the stream ends for this reason
//! ```
//!
//! Every event has an id. A client that sends it as `Last-Event-ID` continues without loss or repeat.
//!
//! A stream is a position in the log, like a subscription of the line protocol. It reads only when its earlier events
//! were sent, so a slow client lags and delays nobody. The stream of the web page (`api/live`) differs: it sends lists
//! of records, has no ids, and ends when it lags.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use aklight_common::{Offset, PartitionId};
use aklight_store::reading::{Batch, Due, Watch};
use aklight_store::{Start, StoreError};
use axum::body::{Body, Bytes};
use axum::extract::{ConnectInfo, Extension, Path, Query, State};
use axum::http::HeaderMap;
use axum::response::{IntoResponse, Response};
use futures_util::stream;
use serde::Deserialize;
use serde_json::json;
use tokio::sync::Semaphore;
use tokio::task::yield_now;
use utoipa::IntoParams;

use super::events::Events;
use super::times::Since;
use super::topics::pattern;
use crate::doors::http::detached::Detached;
use crate::doors::http::following::{Following, Woken};
use crate::doors::http::limited::Lease;
use crate::doors::http::problem::Problem;
use crate::doors::http::{Shared, Visitor};
use crate::doors::shared::{SharedLines, Subscriber};

/// How long a stream may be silent before it sends `alive`. Proxies often close a connection after 30 s of silence.
const ALIVE_EVERY: Duration = Duration::from_secs(15);

/// The maximum number of streams that may be in tokio's run queue at the same time. One record can wake thousands of
/// streams, and other tasks must not wait behind all of them. A stream that gets its turn late sends more events with
/// one write.
const READY_MAX: usize = 32;

/// What all event streams share.
pub(crate) struct Streams {
    lines: Arc<SharedLines>,
    turns: Semaphore,
}

impl Default for Streams {
    fn default() -> Self {
        Self { lines: Arc::default(), turns: Semaphore::new(READY_MAX) }
    }
}

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(crate) struct StreamQuery {
    /// Begins at a time: `start`, a duration before now such as `2h`, a time such as `2026-12-24T18:00:00Z`, or Unix
    /// milliseconds.
    #[param(value_type = Option<String>)]
    from: Option<Since>,
    /// Begins at this offset in every partition, or at those of a list such as `0:46,1:49`. A partition that the list
    /// does not name begins at its end.
    offset: Option<String>,
}

/// Reads a list of positions, as in the id of an event.
fn positions(text: &str) -> Option<Start> {
    let read = |pair: &str| {
        let (partition, offset) = pair.split_once(':')?;
        Some((PartitionId(partition.parse().ok()?), Offset(offset.parse().ok()?)))
    };
    text.split(',').map(read).collect::<Option<_>>().map(Start::Positions)
}

/// Decides where a stream begins. `Last-Event-ID` takes precedence over the query, because a browser repeats its
/// original query when it reconnects.
fn start(asked: &StreamQuery, headers: &HeaderMap, now_us: u64) -> Result<Start, Problem> {
    if let Some(id) = headers.get("last-event-id").filter(|id| !id.is_empty()) {
        let wrong =
            || Problem::nonsense("Last-Event-ID must be the id of an event, as in 0:46,1:49");
        return id.to_str().ok().and_then(positions).ok_or_else(wrong);
    }
    match (asked.from, asked.offset.as_deref()) {
        (None, None) => Ok(Start::End),
        (Some(since), None) => Ok(Start::Time(since.us(now_us))),
        (None, Some(text)) => {
            let all = text.parse().ok().map(|offset| Start::Offset(Offset(offset)));
            let wrong = || Problem::nonsense("offset must be a number, or a list as in 0:46,1:49");
            all.or_else(|| positions(text)).ok_or_else(wrong)
        }
        (Some(_), Some(_)) => Err(Problem::nonsense("give either from or offset")),
    }
}

/// Sends the records of the matching topics as server-sent events.
///
/// By default, the stream begins with the next new record. An event without a name is a record, as JSON: `topic`,
/// `partition`, `offset`, `time`, `key`, `data`, and sometimes `headers` and `encoding`. The other events are `hello`,
/// `alive`, `gap` (records were deleted before they were sent) and `cut` (the stream ends).
#[utoipa::path(get, path = "/messages/messages/topic/{name}",
    params(
        ("name" = String, Path, example = "shop/+",
            description = "A topic or a pattern. `+` stands for one level, and `#` (`%23`) for all further levels"),
        ("Last-Event-ID" = Option<String>, Header, nullable = false,
            description = "Continues after the event with this id"),
        StreamQuery),
    responses((status = 200, description = "Events", body = String, content_type = "text/event-stream")))]
pub(crate) async fn subscribe(
    State(shared): State<Shared>,
    Visitor(store): Visitor,
    ConnectInfo(lease): ConnectInfo<Lease>,
    headers: HeaderMap,
    Path(name): Path<String>,
    Query(asked): Query<StreamQuery>,
) -> Result<Response, Problem> {
    let patterns = [pattern(&name)?];
    store.check_reading(&patterns)?;
    let positions = store.positions(start(&asked, &headers, store.now_us())?).await?;
    let mut streaming = Box::new(Streaming {
        watch: store.watch(patterns[0].clone()),
        following: Following::new(store, &patterns, &positions, ALIVE_EVERY),
        events: Events::new(positions),
        _counted: shared.streams.lines.join(),
        shared,
        has_more: true,
        has_ended: false,
    });
    streaming.say_time("hello");
    lease.begin_stream();
    let pieces = stream::unfold(streaming, |mut streaming| async {
        Some((Ok::<_, Infallible>(streaming.next().await?), streaming))
    });
    // The last header tells nginx not to buffer the reply.
    let head = [("content-type", "text/event-stream"), ("x-accel-buffering", "no")];
    Ok((head, Extension(Detached), Body::from_stream(pieces)).into_response())
}

struct Streaming {
    following: Following,
    watch: Watch,
    events: Events,
    shared: Shared,
    _counted: Subscriber,
    /// Whether the log has more records that can be read without waiting.
    has_more: bool,
    has_ended: bool,
}

impl Streaming {
    /// Returns the next bytes, or `None` when the stream is over.
    async fn next(&mut self) -> Option<Bytes> {
        loop {
            if let Some(piece) = self.events.pop() {
                self.following.note_sent();
                return Some(piece);
            }
            if self.has_ended {
                return None;
            }
            let turn = async {
                if !self.has_more {
                    self.watch.changed().await;
                }
                let _turn = self.shared.streams.turns.acquire().await;
                yield_now().await;
            };
            match self.following.wait(turn).await {
                Woken::Records => self.read(),
                Woken::Silence => {
                    // An idle stream reads too, to advance its event id past the records of other topics. Otherwise the
                    // id could point to records that retention has deleted.
                    self.read();
                    self.say_time("alive");
                }
                Woken::End(why) => self.cut(&why),
            }
        }
    }

    fn read(&mut self) {
        let Self { following: Following { store, live, .. }, watch, events, shared, .. } = self;
        events.begin_read();
        let lines = &shared.streams.lines;
        let mut take = |due: &Due<'_>, batch: &Batch| events.take(due, batch, store, lines);
        match store.push_watched(live, std::slice::from_mut(watch), &mut take) {
            Ok(pushed) => {
                events.end_read(live);
                for gap in &pushed.gaps {
                    events.say("gap", &json!({ "error": gap.text }));
                }
                self.has_more = pushed.more;
            }
            // The caller's credential was revoked. The next call of `Following::wait` notices that, ends the stream,
            // and writes an audit log entry.
            Err(StoreError::Denied(_)) => {}
            Err(error) => self.cut(&error.to_string()),
        }
    }

    fn say_time(&mut self, name: &str) {
        if !self.has_ended {
            self.events.say(name, &json!({ "now": self.following.store.now_us() / 1000 }));
        }
    }

    fn cut(&mut self, why: &str) {
        self.events.say("cut", &json!({ "error": why }));
        self.has_ended = true;
    }
}
