//! The requests that read a broker's series store.

use std::ops::RangeInclusive;
use std::time::Duration;

use aklight_common::labels::{self, Labels};
use aklight_common::sample::Value;
use aklight_common::series::value_from_json;
use aklight_common::{Pattern, Topic};
use aklight_protocol::wire::{Command, HISTORY_PAGE_BYTES, HistoryCursor, HistoryScope, Reply};

use super::{Client, ClientError};

/// How long a broker may work on a query. It is added to the timeout of the request.
const QUERY_TIMEOUT: Duration = Duration::from_secs(30);

const DAY_MS: u64 = 86_400_000;

/// A value in the result of a PromQL query.
#[derive(Debug, Clone, PartialEq)]
pub struct QuerySample {
    /// The labels of the series.
    pub labels: Labels,
    /// The time of the evaluation, in Unix milliseconds.
    pub ms: u64,
    /// The value.
    pub value: Value,
}

/// A summary of the samples in a range of time, by which replicas are compared.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct SampleDigest {
    /// The number of samples.
    pub samples: u64,
    /// A checksum of the samples.
    pub checksum: u64,
}

/// A request for rows: the JSON objects with the fields that a topic below `metrics/` had at one time.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HistoryRequest {
    /// The pattern of the topics.
    pub pattern: Pattern,
    /// The times of the samples, in Unix milliseconds.
    pub times: RangeInclusive<u64>,
    /// Which of these samples are returned.
    pub scope: HistoryScope,
    /// The last row that was received.
    after: Option<RowKey>,
}

/// The owned form of a [`HistoryCursor`].
#[derive(Debug, Clone, PartialEq, Eq)]
struct RowKey {
    topic: String,
    ms: u64,
}

/// The fields that a topic below `metrics/` had at one time.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HistoryRow {
    /// The topic.
    pub topic: Topic,
    /// The time, in Unix milliseconds.
    pub ms: u64,
    /// The fields, as a JSON object.
    pub payload: Vec<u8>,
}

impl HistoryRequest {
    /// Creates the request for the first page.
    #[must_use]
    pub const fn new(pattern: Pattern, times: RangeInclusive<u64>, scope: HistoryScope) -> Self {
        Self {
            pattern,
            times,
            scope,
            after: None,
        }
    }
}

/// Receives the name, the time and the payload of a row. Returns `None` if the row is not valid.
type RowVisitor<'a> = &'a mut (dyn FnMut(&str, u64, &[u8]) -> Option<()> + Send);

impl Client {
    pub(super) async fn request_rows(
        &mut self,
        command: &Command<'_>,
        visit: RowVisitor<'_>,
    ) -> Result<(), ClientError> {
        let mut on_line = |reply: Reply<'_>| {
            let Reply::Row { name, ms, payload } = reply else {
                return false;
            };
            std::str::from_utf8(&name)
                .ok()
                .and_then(|name| visit(name, ms, &payload))
                .is_some()
        };
        self.config.request_timeout += QUERY_TIMEOUT;
        let result = self.request_list(command, &mut on_line).await;
        self.config.request_timeout -= QUERY_TIMEOUT;
        result?;
        Ok(())
    }

    /// Evaluates a PromQL query at each step of a range of Unix milliseconds. The result is ordered by series and time.
    pub async fn query(
        &mut self,
        promql: &str,
        times: RangeInclusive<u64>,
        step_ms: u64,
    ) -> Result<Vec<QuerySample>, ClientError> {
        let mut samples = Vec::new();
        let mut series_name = String::new();
        let mut series_labels = Labels::default();
        let mut visit = |name: &str, ms, payload: &[u8]| {
            if series_name != name {
                let mut pairs = Vec::new();
                labels::parse_text(name, &mut pairs)?;
                name.clone_into(&mut series_name);
                series_labels = Labels::new(pairs.iter().map(|(name, value)| (&**name, &**value)));
            }

            // A computed histogram may be one that could not be stored, for example with negative counts.
            let value = value_from_json(std::str::from_utf8(payload).ok()?)
                .or_else(|| Some(Value::Histogram(serde_json::from_slice(payload).ok()?)))?;
            samples.push(QuerySample {
                labels: series_labels.clone(),
                ms,
                value,
            });
            Some(())
        };

        let command = Command::Query {
            times,
            step_ms,
            promql: promql.as_bytes().into(),
        };
        self.request_rows(&command, &mut visit).await?;
        Ok(samples)
    }

    /// Returns all rows that a request selects, ordered by topic and time.
    pub async fn history(
        &mut self,
        request: &HistoryRequest,
    ) -> Result<Vec<HistoryRow>, ClientError> {
        let mut rows = Vec::<HistoryRow>::new();
        let mut next = Some(request.clone());
        while let Some(request) = next {
            let mut visit = |topic: &str, ms, payload: &[u8]| {
                let topic = match rows.last() {
                    Some(previous) if previous.topic.as_str() == topic => {
                        Some(previous.topic.clone())
                    }
                    _ => Topic::new(topic).ok(),
                };
                if let Some(topic) = topic {
                    rows.push(HistoryRow {
                        topic,
                        ms,
                        payload: payload.to_vec(),
                    });
                }
            };
            next = self.history_page(&request, &mut visit).await?;
        }
        Ok(rows)
    }

    /// Passes the rows of one page to `visit`. Returns the request for the next page if there may be one.
    pub(super) async fn history_page(
        &mut self,
        request: &HistoryRequest,
        visit: &mut (dyn FnMut(&str, u64, &[u8]) + Send),
    ) -> Result<Option<HistoryRequest>, ClientError> {
        let HistoryRequest {
            pattern,
            times,
            scope,
            after,
        } = request;
        let after = after.as_ref().map(|row| HistoryCursor {
            topic: &row.topic,
            ms: row.ms,
        });
        let command = Command::History {
            pattern: pattern.as_str(),
            times: times.clone(),
            scope: scope.clone(),
            after,
        };
        let mut bytes = 0;
        let mut last = None;
        let mut visit = |topic: &str, ms, payload: &[u8]| {
            bytes += topic.len() + payload.len();
            last = (bytes >= HISTORY_PAGE_BYTES).then(|| RowKey {
                topic: topic.to_owned(),
                ms,
            });
            visit(topic, ms, payload);
            Some(())
        };
        self.request_rows(&command, &mut visit).await?;
        Ok(last.map(|last| HistoryRequest {
            after: Some(last),
            ..request.clone()
        }))
    }

    /// Returns the UTC days that may have samples, in ascending order. Each is a range of Unix milliseconds.
    pub async fn days(&mut self) -> Result<Vec<RangeInclusive<u64>>, ClientError> {
        let mut days = Vec::new();
        let mut visit = |_: &str, ms: u64, _: &[u8]| {
            let last_ms = ms.checked_add(DAY_MS - 1)?;
            days.push(ms..=last_ms);
            Some(())
        };
        self.request_rows(&Command::Days, &mut visit).await?;
        Ok(days)
    }

    /// Returns the number of samples in a range of Unix milliseconds, and a checksum of them.
    pub async fn digest(
        &mut self,
        times: RangeInclusive<u64>,
    ) -> Result<SampleDigest, ClientError> {
        let mut result = SampleDigest::default();
        let mut visit = |_: &str, _, payload: &[u8]| {
            let json: serde_json::Value = aklight_common::json::from_slice(payload).ok()?;
            result = SampleDigest {
                samples: json["samples"].as_u64()?,
                checksum: json["digest"].as_u64()?,
            };
            Some(())
        };
        self.request_rows(&Command::Digest { times }, &mut visit)
            .await?;
        Ok(result)
    }
}
