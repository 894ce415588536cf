//! The requests that read samples and records.

use std::ops::RangeInclusive;
use std::time::Duration;

use aklight_protocol::api::{
    ContainerOrder, History, LatestRecords, Overview, QueryResponse, RecordFilter, SearchCursor,
    SearchOrder, SearchPage,
};

use super::{AdminClient, with_query};
use crate::error::ClientError;

/// Which hosts and containers [`AdminClient::overview_with`] returns. The default lists none, and only counts them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct OverviewOptions {
    /// The maximum number of hosts, up to 1000.
    pub hosts: usize,
    /// The maximum number of containers, up to 1000.
    pub containers: usize,
    /// The number of containers to leave out at the beginning of the list.
    pub skip: usize,
    /// Only this host and its containers.
    pub host: Option<String>,
    /// Only containers of this name.
    pub container: Option<String>,
    /// Words that must occur in a container's name, host, image, state or labels; or a pattern of its topics.
    pub search: Option<String>,
    /// The order of the containers. By default, those with problems come first.
    pub sort: Option<ContainerOrder>,
    /// Whether `sort` is reversed.
    pub reverse: bool,
}

/// Which values [`AdminClient::history`] returns.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct HistoryOptions {
    /// The patterns of the topics.
    pub patterns: Vec<String>,
    /// The fields of the payloads. Without any, it is `value`.
    pub fields: Vec<String>,
    /// The start of the range, in Unix milliseconds.
    pub from_ms: u64,
    /// The end of the range.
    pub to_ms: u64,
    /// The maximum number of steps, from 1 to 1000.
    pub points: u64,
    /// How far the clock that set the timestamps is behind the broker's. Negative if it is ahead.
    pub clock_lag_ms: i64,
}

/// Which records [`AdminClient::search`] returns.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SearchOptions {
    /// The patterns of the topics, at most 16.
    pub patterns: Vec<String>,
    /// The conditions on keys and payloads.
    pub filter: RecordFilter,
    /// The start of the range, in Unix milliseconds.
    pub from_ms: u64,
    /// The end of the range, if it has one.
    pub to_ms: Option<u64>,
    /// Which records come first.
    pub order: SearchOrder,
    /// The maximum number of records, from 1 to 1000.
    pub limit: usize,
    /// The cursor of the previous page.
    pub cursor: Option<SearchCursor>,
}

impl AdminClient {
    /// Returns up to `hosts` hosts and `containers` containers with their status, those with problems first.
    ///
    /// # Errors
    /// Fails in the same cases as [`Self::get`].
    pub async fn overview(&self, hosts: usize, containers: usize) -> Result<Overview, ClientError> {
        self.get(&format!(
            "/api/overview?hosts={hosts}&containers={containers}"
        ))
        .await
    }

    /// Like [`Self::overview`], with a selection and an order.
    ///
    /// # Errors
    /// Fails in the same cases as [`Self::get`].
    pub async fn overview_with(&self, options: &OverviewOptions) -> Result<Overview, ClientError> {
        let hosts = options.hosts.to_string();
        let containers = options.containers.to_string();
        let skip = options.skip.to_string();
        let mut parameters = vec![
            ("hosts", hosts.as_str()),
            ("containers", containers.as_str()),
            ("skip", skip.as_str()),
        ];
        let optional = [
            ("host", options.host.as_deref()),
            ("container", options.container.as_deref()),
            ("search", options.search.as_deref()),
            ("sort", options.sort.map(ContainerOrder::as_str)),
            ("reverse", options.reverse.then_some("true")),
        ];
        for (name, value) in optional {
            if let Some(value) = value {
                parameters.push((name, value));
            }
        }
        self.get(&with_query("/api/overview", &parameters)).await
    }

    /// Returns values over time, reduced to steps.
    ///
    /// # Errors
    /// Fails in the same cases as [`Self::get`].
    pub async fn history(&self, options: &HistoryOptions) -> Result<History, ClientError> {
        let patterns = options.patterns.join("|");
        let fields = options.fields.join(",");
        let from = options.from_ms.to_string();
        let to = options.to_ms.to_string();
        let points = options.points.to_string();
        let behind = options.clock_lag_ms.to_string();
        let mut parameters = vec![
            ("match", patterns.as_str()),
            ("from", from.as_str()),
            ("to", to.as_str()),
            ("points", points.as_str()),
            ("behind", behind.as_str()),
        ];
        if !fields.is_empty() {
            parameters.push(("fields", fields.as_str()));
        }
        self.get(&with_query("/api/history", &parameters)).await
    }

    /// Returns the last sample of the first `limit` topics that match `pattern` but not `except`, and that have all
    /// words of `search` in their name or their labels.
    ///
    /// # Errors
    /// Fails in the same cases as [`Self::get`].
    pub async fn last_samples(
        &self,
        pattern: &str,
        except: &str,
        search: &str,
        limit: usize,
    ) -> Result<LatestRecords, ClientError> {
        let limit = limit.to_string();
        let parameters = [
            ("match", pattern),
            ("except", except),
            ("search", search),
            ("limit", limit.as_str()),
        ];
        self.get(&with_query("/api/series", &parameters)).await
    }

    /// Returns up to `limit` records since `from_ms`, the newest first. By default, those of the last day.
    ///
    /// # Errors
    /// Fails in the same cases as [`Self::get`].
    pub async fn recent_records(
        &self,
        pattern: &str,
        from_ms: Option<u64>,
        limit: usize,
    ) -> Result<LatestRecords, ClientError> {
        let limit = limit.to_string();
        let from = from_ms.map(|ms| ms.to_string());
        let mut parameters = vec![("match", pattern), ("limit", limit.as_str())];
        if let Some(from) = &from {
            parameters.push(("from", from.as_str()));
        }
        self.get(&with_query("/api/records", &parameters)).await
    }

    /// Returns a page of a search. Each payload is a string with its exact text.
    ///
    /// # Errors
    /// Fails in the same cases as [`Self::get`].
    pub async fn search(&self, options: &SearchOptions) -> Result<SearchPage, ClientError> {
        let filter = &options.filter;
        let order = match options.order {
            SearchOrder::Newest => "newest",
            SearchOrder::Oldest => "oldest",
        };
        let values = [
            ("match", Some(options.patterns.join("|"))),
            ("from", Some(options.from_ms.to_string())),
            ("to", options.to_ms.map(|ms| ms.to_string())),
            ("contains", filter.contains.clone()),
            ("regex", filter.regex.clone()),
            ("exclude", filter.exclude.clone()),
            ("ignore_case", Some(filter.ignore_case.to_string())),
            ("order", Some(order.to_owned())),
            ("limit", Some(options.limit.to_string())),
            ("cursor", options.cursor.as_ref().map(ToString::to_string)),
            ("payload", Some("text".to_owned())),
        ];
        let parameters: Vec<_> = values
            .iter()
            .filter_map(|(name, value)| Some((*name, value.as_deref()?)))
            .collect();
        self.get(&with_query("/api/records", &parameters)).await
    }

    /// Like [`Self::latest_records`], for the newest `limit` records since `from_ms` whose payload meets a condition,
    /// such as `state=firing` or `state!=ok`.
    ///
    /// # Errors
    /// Fails in the same cases as [`Self::get`].
    pub async fn latest_records_matching(
        &self,
        pattern: &str,
        condition: &str,
        from_ms: u64,
        limit: usize,
    ) -> Result<LatestRecords, ClientError> {
        let from = from_ms.to_string();
        let limit = limit.to_string();
        let parameters = [
            ("match", pattern),
            ("where", condition),
            ("from", from.as_str()),
            ("limit", limit.as_str()),
        ];
        self.get(&with_query("/api/last", &parameters)).await
    }

    /// Returns the newest record of each topic that matches a pattern.
    ///
    /// # Errors
    /// Fails in the same cases as [`Self::get`].
    pub async fn latest_records(&self, pattern: &str) -> Result<LatestRecords, ClientError> {
        self.get(&with_query("/api/last", &[("match", pattern)]))
            .await
    }

    /// Like [`Self::latest_records`], for the records that a broker has received since `from_ms`.
    ///
    /// # Errors
    /// Fails in the same cases as [`Self::get`].
    pub async fn latest_records_since(
        &self,
        pattern: &str,
        from_ms: u64,
    ) -> Result<LatestRecords, ClientError> {
        let from = from_ms.to_string();
        let parameters = [("match", pattern), ("from", from.as_str())];
        self.get(&with_query("/api/last", &parameters)).await
    }

    /// Evaluates a PromQL expression at a time in Unix milliseconds. The default is the broker's time.
    ///
    /// # Errors
    /// Fails in the same cases as [`Self::get`].
    pub async fn query(
        &self,
        expr: &str,
        time_ms: Option<u64>,
    ) -> Result<QueryResponse, ClientError> {
        let time = time_ms.map(seconds);
        let mut parameters = vec![("query", expr)];
        if let Some(time) = &time {
            parameters.push(("time", time));
        }
        self.get(&with_query("/api/v1/query", &parameters)).await
    }

    /// Evaluates a PromQL expression at every step of a range of Unix milliseconds.
    ///
    /// # Errors
    /// Fails in the same cases as [`Self::get`].
    pub async fn query_range(
        &self,
        expr: &str,
        range_ms: RangeInclusive<u64>,
        step: Duration,
    ) -> Result<QueryResponse, ClientError> {
        let start = seconds(*range_ms.start());
        let end = seconds(*range_ms.end());
        let step = step.as_secs_f64().to_string();
        let parameters = [
            ("query", expr),
            ("start", &start),
            ("end", &end),
            ("step", &step),
        ];
        self.get(&with_query("/api/v1/query_range", &parameters))
            .await
    }
}

fn seconds(ms: u64) -> String {
    (ms as f64 / 1000.0).to_string()
}
