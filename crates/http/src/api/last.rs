//! `GET /api/last?match=PATTERN&except=PATTERN&from=MS&limit=N&where=FIELD=TEXT`: returns the newest record
//! of each topic, sorted by topic.
//!
//! With `from`, only topics that have a record since that time are returned. With `where`, a record is
//! returned only if the field FIELD of its payload holds TEXT. For example, `state=firing` finds all alerts
//! that are firing, however old they are. If the records exceed `limit` or the maximum size of a response, only
//! the most recent ones are returned. `omitted` is then the number of records left out.

use std::cmp::Reverse;
use std::collections::HashMap;

use aklight_common::record::Record;
use axum::extract::Query;
use axum::response::Response;
use serde::Deserialize;

use super::record_json::{PayloadFormat, RecordList, RecordPage};
use super::{Patterns, ReadContext, UnixMillis};
use crate::problem::Problem;
#[cfg(test)]
use crate::schemas::Records;

/// The newest records are read from the store for this many topics at a time.
const TOPICS_PER_READ: usize = 1000;

#[derive(Debug, Deserialize)]
#[cfg_attr(test, derive(utoipa::IntoParams))]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, into_params(parameter_in = Query))]
pub(crate) struct LastQuery {
    /// Topic patterns, separated by `|`. `+` matches one level, and `#` all remaining levels.
    #[cfg_attr(test, param(value_type = String, example = "metrics/#"))]
    r#match: Patterns,
    /// Only topics that have a record since this time, in Unix milliseconds.
    #[cfg_attr(test, param(value_type = Option<u64>))]
    from: Option<UnixMillis>,
    /// The maximum number of topics that match the other parameters. Those with the newest records are returned.
    limit: Option<usize>,
    /// Only records in which a payload field equals a string, as in `state=firing`, or is another string: `state!=ok`.
    #[cfg_attr(test, param(value_type = Option<String>))]
    r#where: Option<FieldFilter>,
    /// Words separated by spaces. Each must occur in the topic or the payload, ignoring case. With this
    /// parameter, `limit` keeps the first topics by name.
    search: Option<String>,
    /// Topic patterns to exclude.
    #[cfg_attr(test, param(value_type = Option<String>))]
    except: Option<Patterns>,
}

/// The condition `where=FIELD=TEXT`: a field of the payload, and the text that the field must hold.
#[derive(Debug, Deserialize)]
#[serde(try_from = "String")]
struct FieldFilter {
    field: String,
    text: String,
    is_negated: bool,
}

impl TryFrom<String> for FieldFilter {
    type Error = &'static str;

    fn try_from(condition: String) -> Result<Self, Self::Error> {
        let (field, text) = condition
            .split_once('=')
            .ok_or("where must have the form FIELD=TEXT")?;
        let (field, is_negated) = match field.strip_suffix('!') {
            Some(field) => (field, true),
            None => (field, false),
        };
        Ok(Self {
            field: field.to_owned(),
            text: text.to_owned(),
            is_negated,
        })
    }
}

impl FieldFilter {
    fn matches(&self, payload: &[u8]) -> bool {
        let text = aklight_common::json::text_field(payload, &self.field);
        text.is_some_and(|text| (text == self.text) != self.is_negated)
    }
}

/// Whether each of the lowercase `words` occurs in the topic or the payload.
fn contains_words(record: &Record<'_>, words: &[String]) -> bool {
    if words.is_empty() {
        return true;
    }

    let payload = String::from_utf8_lossy(record.payload);
    let text = format!("{} {payload}", record.topic).to_lowercase();
    words.iter().all(|word| text.contains(word))
}

/// Returns the newest record of each topic, ordered by topic.
#[cfg_attr(test, utoipa::path(get, path = "/api/last", params(LastQuery),
    responses((status = 200, description = "The records", body = Records))))]
pub(crate) async fn handler(
    context: ReadContext,
    Query(query): Query<LastQuery>,
) -> Result<Response, Problem> {
    let LastQuery {
        r#match: Patterns(patterns),
        from,
        limit,
        r#where,
        search,
        except,
    } = query;
    let words = super::search_words(search.as_deref())?;
    let from_us = from.map_or(0, |UnixMillis(ms)| ms * 1000);

    context
        .read(patterns.clone(), move |store, cancelled| {
            let mut latest = store.blocking_latest(&patterns)?;
            let is_included =
                |topic: &str| except.as_ref().is_none_or(|except| !except.matches(topic));
            latest.retain(|newest| newest.time_us >= from_us && is_included(&newest.topic));

            // The records are sorted newest first. So if the response cannot hold them all, it omits the topics that
            // have been idle for longest.
            if search.is_none() {
                latest.sort_unstable_by_key(|newest| Reverse(newest.time_us));
            }

            let is_filtered = r#where.is_some() || !words.is_empty();
            // The key of a record is the index of its topic in `latest`.
            let mut page = RecordPage::new(limit.unwrap_or(usize::MAX));
            let mut matching = 0;
            for (start, chunk) in (0..)
                .step_by(TOPICS_PER_READ)
                .zip(latest.chunks(TOPICS_PER_READ))
            {
                if cancelled.is_cancelled() || (page.is_full() && !is_filtered) {
                    matching += chunk.len();
                    continue;
                }

                let indexes: HashMap<_, usize> = chunk
                    .iter()
                    .map(|newest| newest.topic.as_str())
                    .zip(start..)
                    .collect();
                let mut add = |_, _, record: &Record<'_>| {
                    if let Some(index) = indexes.get(record.topic)
                        && !cancelled.is_cancelled()
                        && r#where
                            .as_ref()
                            .is_none_or(|filter| filter.matches(record.payload))
                        && contains_words(record, &words)
                    {
                        matching += 1;
                        page.add(*index, None, record);
                    }
                };
                store.blocking_read_latest(chunk, &mut add)?;
            }

            let mut list = RecordList::default();
            let mut records = page.into_json(matching, PayloadFormat::Json);
            list.omitted += matching - records.len();
            records.sort_unstable_by_key(|(index, _)| &latest[*index].topic);
            for (_, json) in records {
                list.push_json(&json);
            }
            Ok(list.into_response_body(store.now_ms()))
        })
        .await
}
