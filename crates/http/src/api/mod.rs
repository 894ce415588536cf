//! Serves the records over HTTP, as JSON. The web UI uses this interface, and scripts can use it too.
//!
//! - `GET /api/last`: the newest record of each topic (`last`)
//! - `GET /api/overview`: hosts and containers with their status (`overview`)
//! - `GET /api/server`, `/api/storage`: the addresses and the disk use of this broker (`server`)
//! - `GET /api/history`: values over a time range, reduced to a given number of time steps (`history`)
//! - `GET /api/updates`: when a container has got another image, and what has changed (`updates`)
//! - `GET /api/series`, `POST /api/series/flush`: the last sample of each series, and a flush on request (`series`)
//! - `GET /api/records`, `/api/records/counts`: a search of records by time and content (`records`)
//! - `POST /api/alerts/actions`: acknowledge, silence and unsilence alerts (`actions`, `strict_actions`)
//! - `POST /api/forget`: hide a host or a consumer that was permanently removed (`forget`)
//! - `POST /metrics/TOPIC`: store a value of a custom metric (`custom_metrics`)
//!
//! `match` takes one or more patterns, separated by `|`. A pattern cannot contain this character.
//!
//! A request may take a tenth of a second of CPU time, but the broker's own work has priority. So
//! records are read on separate threads, and only a few requests read at once.

pub(super) mod actions;
pub(super) mod custom_metrics;
pub(super) mod forget;
pub(super) mod history;
pub(super) mod last;
pub(super) mod latest;
mod lookup;
pub(super) mod overview;
mod record_json;
pub(super) mod records;
pub(super) mod series;
pub(super) mod server;
mod strict_actions;
pub(super) mod updates;

use std::sync::Arc;

use aklight_auth::Acl;
use aklight_common::Pattern;
use aklight_net::response_budget::ResponseBudget;
use aklight_store::StoreHandle;
use aklight_store::account_semaphore::{AccountPermit, AccountSemaphore};
use aklight_store::history::HistoryReader;
use aklight_store::reading::{ReadScope, Searcher};
use axum::extract::{ConnectInfo, FromRequestParts};
use axum::http::header;
use axum::http::request::Parts;
use axum::response::{IntoResponse, Response};
use serde::{Deserialize, Serialize};
use tokio_util::sync::CancellationToken;

use super::limits::ConnectionContext;
use super::problem::Problem;
use super::{AuthenticatedStore, SharedState};

/// The maximum number of requests that read the log at the same time. If there were more, users who reload a page
/// would slow down producers.
const CONCURRENT_READS_MAX: usize = 3;

/// How many of these requests one account may have, so that its slow queries do not block other accounts.
const ACCOUNT_READS_MAX: usize = CONCURRENT_READS_MAX - 1;

/// The maximum number of patterns in a request. The topic tree is searched once for each pattern.
const PATTERNS_MAX: usize = 16;

/// The maximum size of the records in a response, in bytes. This is enough for a few thousand topics with samples of
/// the usual size.
const RESPONSE_BYTES_MAX: usize = 16 << 20;

/// The limits that all API requests share: on concurrent reads of the log, and on responses that clients have not read
/// yet.
pub(crate) struct ApiLimits {
    reads: AccountSemaphore,
    pub(super) response_budget: Arc<ResponseBudget>,
}

impl ApiLimits {
    pub(super) fn new() -> Self {
        let reads = AccountSemaphore::new(CONCURRENT_READS_MAX, ACCOUNT_READS_MAX);
        Self {
            reads,
            response_budget: Arc::default(),
        }
    }

    /// Waits for one of the few permits with which a request may hold many records in memory.
    pub(crate) async fn acquire_read(&self, store: &StoreHandle) -> AccountPermit {
        self.reads.acquire(store.principal().name()).await
    }
}

/// What a request needs to read the log on behalf of its client.
pub(crate) struct ReadContext {
    state: SharedState,
    store: StoreHandle,
    conn: ConnectionContext,
}

impl FromRequestParts<SharedState> for ReadContext {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, state: &SharedState) -> Result<Self, Problem> {
        let AuthenticatedStore(store) =
            AuthenticatedStore::from_request_parts(parts, state).await?;
        let conn = ConnectInfo::<ConnectionContext>::from_request_parts(parts, state).await;
        let ConnectInfo(conn) = conn.map_err(Problem::internal)?;
        Ok(Self {
            state: state.clone(),
            store,
            conn,
        })
    }
}

impl ReadContext {
    /// Responds with the JSON that `read` returns. `read` runs on a blocking thread, and sees all records of `topics`
    /// that were acknowledged before the request. Its token is cancelled when the client disconnects, and it should
    /// then return early.
    pub(super) async fn read<F>(self, topics: Vec<Pattern>, read: F) -> Result<Response, Problem>
    where
        F: FnOnce(&StoreHandle, &CancellationToken) -> Result<Vec<u8>, Problem> + Send + 'static,
    {
        let state = &self.state;
        let store = self.store.clone();
        store.read_barrier(ReadScope::Patterns(&topics)).await?;
        let permit = state.api.acquire_read(&store).await;

        // This future is dropped when the connection ends.
        let cancelled = CancellationToken::new();
        let _cancel_on_drop = cancelled.clone().drop_guard();
        let task = aklight_store::spawn_blocking(move || {
            // The permit is held until the read has ended, even if the client no longer waits for the response.
            let _permit = permit;
            read(&store, &cancelled)
        });
        let json = task.await.map_err(|_| Problem::shutting_down())??;
        Ok(self.respond(json))
    }

    /// Like [`Self::read`], for a search. Searches have permits of their own.
    pub(super) async fn search(
        self,
        topics: &[Pattern],
        search: impl FnOnce(&Searcher) -> Result<Vec<u8>, Problem> + Send + 'static,
    ) -> Result<Response, Problem> {
        Ok(self.respond(self.store.search(topics, search).await?))
    }

    /// Like [`Self::read`], for the series store.
    pub(super) async fn query(
        self,
        query: impl FnOnce(&HistoryReader) -> Result<Vec<u8>, Problem> + Send + 'static,
    ) -> Result<Response, Problem> {
        Ok(self.respond(self.store.series().query("http", query).await?))
    }

    /// Fails unless the principal may read some of the topics in the series store that the patterns match.
    fn authorize_series(&self, patterns: &[Pattern]) -> Result<(), Problem> {
        let sources = patterns
            .iter()
            .filter_map(aklight_common::series::split_pattern)
            .map(|(sources, _)| sources);
        let all_patterns: Vec<_> = patterns.iter().cloned().chain(sources).collect();
        self.store.authorize_read(&all_patterns)?;
        Ok(())
    }

    fn respond(&self, json: Vec<u8>) -> Response {
        let body = self
            .state
            .api
            .response_budget
            .track(json.into(), self.conn.permit());
        ([(header::CONTENT_TYPE, "application/json")], body).into_response()
    }
}

/// The maximum number of words in a search. Each is compared with every topic.
const SEARCH_WORDS_MAX: usize = 16;

/// Returns the words of the parameter `search` in lowercase.
pub(crate) fn search_words(search: Option<&str>) -> Result<Vec<String>, Problem> {
    let words: Vec<_> = search
        .unwrap_or_default()
        .split_whitespace()
        .map(str::to_lowercase)
        .collect();
    if words.len() > SEARCH_WORDS_MAX {
        let text = format!("a search must have at most {SEARCH_WORDS_MAX} words");
        return Err(Problem::bad_request(text));
    }
    Ok(words)
}

/// Returns the parsed pattern if the ACL allows reading at least one of its topics.
pub(super) fn readable_pattern(acl: &Acl, pattern: &str) -> Option<Pattern> {
    Pattern::new(pattern)
        .ok()
        .filter(|pattern| !acl.readable(pattern).is_empty())
}

/// A time in a request, in Unix milliseconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "u64")]
struct UnixMillis(u64);

/// The latest time that is accepted: the end of the year 9999. Every time up to this limit can be written as a date
/// and converted to microseconds.
const UNIX_MILLIS_MAX: u64 = 253_402_300_799_999;

impl TryFrom<u64> for UnixMillis {
    type Error = String;

    fn try_from(ms: u64) -> Result<Self, String> {
        if ms > UNIX_MILLIS_MAX {
            return Err(format!(
                "{ms} is not a valid time: times are Unix milliseconds, at most {UNIX_MILLIS_MAX}, the end of the year 9999"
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
            return Err(format!(
                "a parameter must list at most {PATTERNS_MAX} patterns"
            ));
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
    fn patterns_are_separated_by_pipes() {
        let read = |text: &str| Patterns::try_from(text.to_owned());
        let both = read("metrics/+/cpu|alerts/#").expect("two patterns");
        assert!(both.matches("metrics/web/cpu") && both.matches("alerts/x/y"));
        assert!(!both.matches("metrics/web/memory"));
        for invalid in ["", "a||b", "a#", &["a"; PATTERNS_MAX + 1].join("|")] {
            assert!(read(invalid).is_err(), "{invalid}");
        }
    }
}
