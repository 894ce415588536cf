//! Reads the parameters of a request. The types below [`QueryParams`] describe them for OpenAPI.

use std::ops::RangeInclusive;
use std::time::Duration;

use aklight_common::budget::Budget;
use aklight_promql::{Error, LOOKBACK_MS, Matcher, Query, duration_ms};

use crate::api::series::RANGE_END_MS_MAX;

/// The maximum number of `match[]` parameters. The index is searched once for each.
const SELECTORS_MAX: usize = 16;

/// The names and the values of the parameters. Unknown ones are ignored, as in Prometheus.
pub(super) struct QueryParams(pub(super) Vec<(String, String)>);

impl QueryParams {
    pub(super) fn get_all<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a str> {
        self.0
            .iter()
            .filter(move |(key, value)| key == name && !value.is_empty())
            .map(|(_, value)| value.as_str())
    }

    fn parse_param<T>(
        &self,
        name: &str,
        expected: &str,
        parse: fn(&str) -> Option<T>,
    ) -> Result<Option<T>, Error> {
        let Some(text) = self.get_all(name).next() else {
            return Ok(None);
        };
        let invalid = || Error::Invalid(format!("the parameter {name} must be {expected}"));
        parse(text).map(Some).ok_or_else(invalid)
    }

    pub(super) fn query(&self, budget: &Budget) -> Result<Query, Error> {
        self.refuse(&["stats"])?;
        self.parse_param(
            "lookback_delta",
            "5m, because no other value is supported",
            |text| {
                parse_seconds(text)
                    .or_else(|| duration_ms(text))
                    .filter(|ms| [0, LOOKBACK_MS].contains(ms))
            },
        )?;
        Query::parse(required("query", self.get_all("query").next())?, budget)
    }

    /// Returns a time in Unix milliseconds.
    pub(super) fn time(&self, name: &str) -> Result<Option<i64>, Error> {
        self.parse_param(
            name,
            "Unix seconds or a time as in 2026-01-31T12:00:00Z",
            |text| {
                parse_seconds(text)
                    .or_else(|| text.parse().ok().map(jiff::Timestamp::as_millisecond))
            },
        )
    }

    /// Returns the times from `start` to `end` in Unix milliseconds. Both are optional.
    pub(super) fn time_range(&self) -> Result<RangeInclusive<i64>, Error> {
        let start = self.time("start")?.unwrap_or(0);
        let end = self.time("end")?.unwrap_or(RANGE_END_MS_MAX);
        Ok(start.clamp(0, RANGE_END_MS_MAX)..=end.clamp(0, RANGE_END_MS_MAX))
    }

    pub(super) fn timeout(&self) -> Result<Option<Duration>, Error> {
        self.parse_param("timeout", "seconds or a duration as in 10s", |text| {
            let ms = parse_seconds(text).or_else(|| duration_ms(text))?;
            Some(Duration::from_millis(ms.try_into().ok()?))
        })
    }

    /// Fails if the request has one of these parameters of Prometheus, which are not supported.
    pub(super) fn refuse(&self, names: &[&str]) -> Result<(), Error> {
        match names
            .iter()
            .find(|name| self.get_all(name).next().is_some())
        {
            Some(name) => Err(Error::Invalid(format!(
                "the parameter {name} is not supported: remove it"
            ))),
            None => Ok(()),
        }
    }

    /// Returns `step` in milliseconds.
    pub(super) fn step(&self) -> Result<Option<i64>, Error> {
        self.parse_param("step", "seconds or a duration as in 5m", |text| {
            parse_seconds(text).or_else(|| duration_ms(text))
        })
    }

    /// Returns `limit`. Zero and negative numbers stand for no limit.
    pub(super) fn limit(&self) -> Result<usize, Error> {
        let limit = self.parse_param("limit", "a whole number", |text| text.parse::<i64>().ok())?;
        let limit = limit.and_then(|limit| usize::try_from(limit).ok());
        Ok(limit.filter(|limit| *limit > 0).unwrap_or(usize::MAX))
    }

    /// Returns the matchers of each `match[]`.
    pub(super) fn selectors(&self, budget: &Budget) -> Result<Vec<Vec<Matcher>>, Error> {
        if self.get_all("match[]").count() > SELECTORS_MAX {
            return Err(Error::Invalid(format!(
                "a request must have at most {SELECTORS_MAX} match[] parameters"
            )));
        }

        let invalid =
            || Error::Invalid("match[] must be a selector, as in up{job=\"web\"}".to_owned());
        self.get_all("match[]")
            .map(|text| {
                Query::parse(text, budget)?
                    .into_matchers()
                    .ok_or_else(invalid)
            })
            .collect()
    }
}

pub(super) fn required<T>(name: &str, value: Option<T>) -> Result<T, Error> {
    value.ok_or_else(|| Error::Invalid(format!("the parameter {name} is missing")))
}

/// Parses seconds into milliseconds.
fn parse_seconds(text: &str) -> Option<i64> {
    let seconds: f64 = text.parse().ok()?;
    seconds
        .is_finite()
        .then(|| (seconds * 1000.0).round() as i64)
}

/// Defines a struct that only documents request parameters for OpenAPI. `QueryParams` does the actual parsing.
macro_rules! openapi_params {
    ($name:ident { $($fields:tt)* }) => {
        #[cfg_attr(test, derive(utoipa::IntoParams, utoipa::ToSchema))]
        #[cfg_attr(test, into_params(parameter_in = Query))]
        #[expect(dead_code, reason = "it describes parameters that `QueryParams` reads")]
        pub(super) struct $name { $($fields)* }
    };
}

openapi_params!(InstantParams {
    /// PromQL.
    #[cfg_attr(test, param(example = "up"))]
    #[cfg_attr(test, schema(example = "up"))]
    query: String,
    /// Unix seconds or RFC 3339. The default is now.
    time: Option<String>,
});

openapi_params!(RangeParams {
    /// PromQL.
    #[cfg_attr(test, param(example = "up"))]
    #[cfg_attr(test, schema(example = "up"))]
    query: String,
    /// Unix seconds or RFC 3339.
    #[cfg_attr(test, param(example = "1766750400"))]
    #[cfg_attr(test, schema(example = "1766750400"))]
    start: String,
    /// Unix seconds or RFC 3339.
    #[cfg_attr(test, param(example = "1766754000"))]
    #[cfg_attr(test, schema(example = "1766754000"))]
    end: String,
    /// Seconds, or a duration such as `5m`.
    #[cfg_attr(test, param(example = "60"))]
    #[cfg_attr(test, schema(example = "60"))]
    step: String,
});

openapi_params!(SeriesParams {
    /// Only the series that match one of these selectors.
    #[cfg_attr(test, param(rename = "match[]", example = json!(["up"])))]
    #[cfg_attr(test, schema(rename = "match[]", example = json!(["up"])))]
    selectors: Option<Vec<String>>,
    /// Only the series with a sample since this time, in Unix seconds or RFC 3339.
    start: Option<String>,
    /// Only the series with a sample until this time.
    end: Option<String>,
    /// The maximum number of results.
    limit: Option<i64>,
});

openapi_params!(MetadataParams {
    /// Only this metric.
    metric: Option<String>,
    /// The maximum number of metrics.
    limit: Option<i64>,
});

openapi_params!(RulesParams {
    /// `alert` or `record`.
    #[cfg_attr(test, param(pattern = "^(alert|record)$"))]
    #[cfg_attr(test, schema(pattern = "^(alert|record)$"))]
    r#type: Option<String>,
    /// Only the rules with these names.
    #[cfg_attr(test, param(rename = "rule_name[]"))]
    #[cfg_attr(test, schema(rename = "rule_name[]"))]
    names: Option<Vec<String>>,
    /// Only the groups with these names.
    #[cfg_attr(test, param(rename = "rule_group[]"))]
    #[cfg_attr(test, schema(rename = "rule_group[]"))]
    groups: Option<Vec<String>>,
    /// Only the groups of these files.
    #[cfg_attr(test, param(rename = "file[]"))]
    #[cfg_attr(test, schema(rename = "file[]"))]
    files: Option<Vec<String>>,
});

openapi_params!(TargetsParams {
    /// `active`, `dropped` or `any`.
    state: Option<String>,
    /// Only the targets of this job.
    #[cfg_attr(test, param(rename = "scrapePool"))]
    #[cfg_attr(test, schema(rename = "scrapePool"))]
    pool: Option<String>,
});

openapi_params!(CardinalityParams {
    /// The length of each list. The default is 10.
    limit: Option<i64>,
});
