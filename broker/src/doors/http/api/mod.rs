//! Serves the records over HTTP, as JSON. The web page uses this interface, and scripts can use it too.
//!
//! - `GET /api/last`: the newest record of each topic (`last`)
//! - `GET /api/history`: values over a time range, reduced to a given number of time steps (`history`)
//! - `GET /api/records`: records of a time range, the newest first (`records`)
//! - `GET /api/live`: records as they are committed, as server-sent events (`live`)
//! - `POST /api/alerts/actions`: acknowledge, mute and unmute alerts (`actions`)
//! - `POST /api/forget`: hide a machine that was permanently removed (`forget`)
//! - `POST /metrics/TOPIC`: store a value of a custom metric (`own`)
//!
//! `match` takes one or more patterns, separated by `|`. A pattern cannot contain this character.
//!
//! A request may take a tenth of a second of processor time, but the broker's own work has priority. So
//! records are read on separate threads, and only a few requests read at once.

pub(super) mod actions;
pub(super) mod forget;
pub(super) mod history;
pub(super) mod last;
pub(super) mod live;
pub(super) mod own;
pub(super) mod records;
mod shown;

use std::sync::Arc;
use std::time::Duration;

use aklight_common::Pattern;
use aklight_common::clock::SharedClock;
use aklight_store::Access;
use axum::extract::rejection::QueryRejection;
use axum::extract::{FromRef, Query};
use axum::http::header;
use axum::response::{IntoResponse, Response};
use serde::{Deserialize, Serialize};
use tokio_util::sync::CancellationToken;

use super::limited::{Lease, STREAMS_MAX};
use super::problem::Problem;
use super::{Shared, Visitor};
use crate::doors::permits::AccountSemaphore;
use crate::doors::unread::Unread;
use crate::places::Places;

/// The maximum number of requests that read the log at the same time. If there were more, people who reload a page
/// would slow down producers.
const QUESTIONS_MAX: usize = 3;

/// How many of these requests one account may have, so that its slow queries do not block other accounts.
const ACCOUNT_QUESTIONS_MAX: usize = QUESTIONS_MAX - 1;

/// The maximum number of patterns in a request. The tree of topics is searched once for each pattern.
const PATTERNS_MAX: usize = 16;

/// The maximum size of the records in a reply, in bytes. This is enough for some thousand topics with samples of the
/// usual size.
const ANSWER_BYTES_MAX: usize = 16 << 20;

/// The limits that all API requests share: on concurrent reads of the log, on responses that clients have not read
/// yet, and on open event streams.
#[derive(Clone)]
pub(crate) struct Api {
    questions: Arc<AccountSemaphore>,
    pub(super) unread: Arc<Unread>,
    streams: Arc<Places>,
}

/// The parameters of a query, or the reason why they cannot be read.
type Asked<T> = Result<Query<T>, QueryRejection>;

impl FromRef<Shared> for Api {
    fn from_ref(shared: &Shared) -> Self {
        shared.api.clone()
    }
}

impl Api {
    pub(super) fn new(clock: SharedClock) -> Self {
        let streams = Places::new(STREAMS_MAX, Duration::ZERO, clock);
        let questions = Arc::new(AccountSemaphore::new(QUESTIONS_MAX, ACCOUNT_QUESTIONS_MAX));
        Self { questions, unread: Arc::default(), streams }
    }

    /// Replies with the JSON that `read` returns. `read` runs on a thread of its own, and sees all records that were
    /// acknowledged before the request. Its token is cancelled when the client leaves, and it should then return early.
    pub(super) async fn read<F>(
        &self,
        store: Access,
        lease: &Lease,
        read: F,
    ) -> Result<Response, Problem>
    where
        F: FnOnce(&Access, &CancellationToken) -> Result<Vec<u8>, Problem> + Send + 'static,
    {
        store.before_reading(None).await;
        let permit = self.questions.acquire(store.caller().name()).await;
        // This future is dropped when the connection ends.
        let cancelled = CancellationToken::new();
        let _cancel_on_drop = cancelled.clone().drop_guard();
        let reading = tokio::task::spawn_blocking(move || {
            // The permit is held until the read has ended, even if the client no longer waits for the reply.
            let _permit = permit;
            read(&store, &cancelled)
        });
        let bytes =
            reading.await.map_err(|_| Problem::passing("this broker is shutting down"))??;
        let body = self.unread.track(bytes.into(), lease.place());
        Ok(([(header::CONTENT_TYPE, "application/json")], body).into_response())
    }
}

/// Returns the query parameters, or an error that says why they are invalid.
fn parameters<T>(asked: Asked<T>) -> Result<T, Problem> {
    asked.map(|Query(asked)| asked).map_err(|rejection| Problem::nonsense(rejection.body_text()))
}

/// A time in a request, in Unix milliseconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "u64")]
struct Moment(u64);

/// The latest time that is accepted: the end of the year 9999. Every time up to this limit can be written as a date
/// and converted to microseconds.
const MOMENT_MAX: u64 = 253_402_300_799_999;

impl TryFrom<u64> for Moment {
    type Error = String;

    fn try_from(ms: u64) -> Result<Self, String> {
        if ms > MOMENT_MAX {
            return Err(format!(
                "{ms} is not a valid time: times are Unix milliseconds, at most {MOMENT_MAX}, the end of the year 9999"
            ));
        }
        Ok(Self(ms))
    }
}

/// The topic patterns of a query parameter such as `match`, in which they are separated by `|`.
#[derive(Debug, Clone, Deserialize)]
#[serde(try_from = "String")]
struct Patterns(Vec<Pattern>);

impl TryFrom<String> for Patterns {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        let patterns = text.split('|').map(|pattern| {
            Pattern::new(pattern).map_err(|error| format!("'{pattern}' is not a pattern: {error}"))
        });
        let patterns: Vec<_> = patterns.take(PATTERNS_MAX + 1).collect::<Result<_, _>>()?;
        if patterns.len() > PATTERNS_MAX {
            return Err(format!("at most {PATTERNS_MAX} patterns at once"));
        }
        Ok(Self(patterns))
    }
}

impl Patterns {
    fn matches(&self, topic: &str) -> bool {
        self.0.iter().any(|pattern| pattern.matches(topic))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_stand_with_bars_between() {
        let read = |text: &str| Patterns::try_from(text.to_owned());
        let both = read("metrics/+/cpu|alerts/#").expect("two patterns");
        assert!(both.matches("metrics/web/cpu") && both.matches("alerts/x/y"));
        assert!(!both.matches("metrics/web/memory"));
        for wrong in ["", "a||b", "a#", &["a"; PATTERNS_MAX + 1].join("|")] {
            assert!(read(wrong).is_err(), "{wrong}");
        }
    }
}
