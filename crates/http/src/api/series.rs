//! `GET /api/series` lists what the series store has, and `POST /api/series/flush` writes its head to blocks.

use aklight_common::Pattern;
use aklight_common::labels::Labels;
use aklight_common::record::Record;
use aklight_protocol::api::DoneResponse;
use axum::Json;
use axum::extract::Query;
use axum::response::Response;
use serde::Deserialize;

use super::record_json::{PayloadFormat, RecordList};
use super::{AuthenticatedStore, Patterns, ReadContext, UnixMillis};
use crate::body::done_response;
use crate::problem::Problem;
#[cfg(test)]
use crate::schemas::Records;

/// By default, a topic is listed for this long after its last sample.
const DEFAULT_RANGE_MS: u64 = 7 * 86_400_000;

/// The end of a range that is open. It leaves space for the margins that the series store adds to a range.
pub(crate) const RANGE_END_MS_MAX: i64 = i64::MAX / 2;

#[derive(Debug, Deserialize)]
#[cfg_attr(test, derive(utoipa::IntoParams))]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, into_params(parameter_in = Query))]
pub(crate) struct SeriesQuery {
    /// One topic pattern. `+` matches one level, and `#` all remaining levels.
    #[cfg_attr(test, param(example = "metrics/series/#"))]
    r#match: String,
    /// Only topics that have a sample since this time, in Unix milliseconds. The default is seven days ago.
    #[cfg_attr(test, param(value_type = Option<u64>))]
    from: Option<UnixMillis>,
    /// The maximum number of topics. The first ones by name are returned.
    limit: Option<usize>,
    /// Words separated by spaces. Each must occur in the topic or in a label, ignoring case.
    search: Option<String>,
    /// Topic patterns to exclude, separated by `|`.
    #[cfg_attr(test, param(value_type = Option<String>))]
    except: Option<Patterns>,
}

/// Returns the last sample of each topic below `metrics/`, ordered by topic.
///
/// Each series of an application or an exporter has a topic of its own here. `time` is the time of the sample.
#[cfg_attr(test, utoipa::path(get, path = "/api/series", params(SeriesQuery),
    responses((status = 200, description = "The samples", body = Records),
        (status = 409, description = "The query needs too much memory or time"))))]
pub(crate) async fn list(
    context: ReadContext,
    Query(query): Query<SeriesQuery>,
) -> Result<Response, Problem> {
    let SeriesQuery {
        r#match,
        from,
        limit,
        search,
        except,
    } = query;
    let pattern = Pattern::new(&r#match)
        .map_err(|error| Problem::bad_request(format!("'{match}' is not a pattern: {error}")))?;
    context.authorize_series(std::slice::from_ref(&pattern))?;

    let now_ms = context.store.now_ms();
    let words = super::search_words(search.as_deref())?;
    let from_ms = from.map_or(now_ms.saturating_sub(DEFAULT_RANGE_MS), |UnixMillis(ms)| ms);
    let is_listed = move |topic: &str, labels: Option<&Labels>| {
        except.as_ref().is_none_or(|except| !except.matches(topic))
            && (words.is_empty() || has_words(topic, labels, &words))
    };

    context
        .query(move |reader| {
            let mut rows = reader.last_rows(
                &pattern,
                from_ms.cast_signed()..=RANGE_END_MS_MAX,
                &is_listed,
            )?;
            let mut list = RecordList::default();
            let mut left = limit.unwrap_or(usize::MAX);
            if left > 0 {
                rows.read(&mut |topic, ms, payload| {
                    let record = Record {
                        time_us: ms.cast_unsigned() * 1000,
                        ..Record::new(topic, b"", payload)
                    };
                    list.push(None, &record, PayloadFormat::Json);
                    left -= 1;
                    left > 0 && list.omitted == 0
                })?;
            }
            list.omitted += rows.topics_left();
            Ok(list.into_response_body(now_ms))
        })
        .await
}

/// Whether each of the words, which are in lower case, occurs in the topic or in a label. Quotes are ignored.
fn has_words(topic: &str, labels: Option<&Labels>, words: &[String]) -> bool {
    let text = format!(
        "{topic} {}",
        labels.map(Labels::to_string).unwrap_or_default()
    )
    .to_lowercase()
    .replace('"', "");
    words
        .iter()
        .all(|word| text.contains(&word.replace('"', "")))
}

#[derive(Debug, Deserialize)]
#[cfg_attr(test, derive(utoipa::IntoParams))]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, into_params(parameter_in = Query))]
pub(crate) struct FlushQuery {
    /// Whether the blocks of each day are then merged into one.
    compact: Option<bool>,
}

/// Writes the samples that this broker has in memory to blocks.
///
/// A broker does this by itself, and the log has the samples meanwhile. The request shortens the next start.
#[cfg_attr(test, utoipa::path(post, path = "/api/series/flush", params(FlushQuery), responses((status = 200, description = "Done", body = DoneResponse))))]
pub(crate) async fn flush(
    AuthenticatedStore(store): AuthenticatedStore,
    Query(query): Query<FlushQuery>,
) -> Result<Json<DoneResponse>, Problem> {
    store
        .series()
        .flush(query.compact.unwrap_or_default())
        .await?;
    Ok(done_response("the samples of this broker are in blocks"))
}
