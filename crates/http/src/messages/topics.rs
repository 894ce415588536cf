//! `/messages/topics` and `POST /messages/messages/topic/NAME`: lists, creates and deletes topics, and publishes.
//!
//! A topic exists as soon as it has a record. A topic that is created before that gets a stream of its own, and is
//! deleted with it. Deleting any other topic hides its records from this interface. They stay in the log until
//! retention removes them.

use aklight_common::limits::HEADERS_MAX;
use aklight_common::record::Record;
use aklight_common::{Pattern, Topic};
use aklight_protocol::api::{DoneResponse, Encoding, NewStream};
use aklight_protocol::monitoring::log::LOGS_PREFIX;
use aklight_store::ChangeMode;
use axum::Json;
use axum::body::Bytes;
use axum::extract::{Path, Query};
use axum::http::StatusCode;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use super::content::{MessageContent, one_or_many, parse_object};
use crate::AuthenticatedStore;
use crate::body::done_response;
use crate::problem::Problem;

/// The maximum number of topics in a list. The response then has at most 16 MiB, like those of `/api`.
const LISTED_MAX: usize = 30_000;

#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::IntoParams))]
#[cfg_attr(test, into_params(parameter_in = Path))]
pub(crate) struct TopicPath {
    /// The name of the topic: levels with `/` between them.
    #[cfg_attr(test, param(example = "shop/orders"))]
    name: String,
}

/// Checks the name of a topic that a client wants to create, delete or publish to.
fn parse_topic(name: &str) -> Result<Topic, Problem> {
    if name.starts_with('$') && !name.starts_with(LOGS_PREFIX) {
        return Err(Problem::bad_request(
            "topics that begin with '$' are the broker's own: for a queue, use /messages/messages/queue/NAME",
        ));
    }
    Topic::new(name).map_err(Problem::bad_request)
}

pub(super) fn parse_pattern(text: &str) -> Result<Pattern, Problem> {
    Pattern::new(text).map_err(Problem::bad_request)
}

#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::IntoParams))]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, into_params(parameter_in = Query))]
pub(crate) struct TopicsQuery {
    /// A pattern. `+` matches one level, and `#` all remaining levels.
    #[cfg_attr(test, param(default = "#"))]
    r#match: Option<String>,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct Topics {
    topics: Vec<ListedTopic>,
    /// The number of topics that did not fit into the response. A narrower pattern shows them.
    omitted: usize,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct ListedTopic {
    name: String,
    /// The number of records that the topic has.
    records: u64,
}

/// Lists the topics that the account may read.
#[cfg_attr(test, utoipa::path(get, path = "/messages/topics", params(TopicsQuery),
    responses((status = 200, description = "The topics, ordered by name", body = Topics))))]
pub(crate) async fn list(
    AuthenticatedStore(store): AuthenticatedStore,
    Query(params): Query<TopicsQuery>,
) -> Result<Json<Topics>, Problem> {
    let listed = store
        .topics()
        .list(&parse_pattern(params.r#match.as_deref().unwrap_or("#"))?)
        .await?;
    let omitted = listed.len().saturating_sub(LISTED_MAX);
    let topics = listed
        .into_iter()
        .map(|(name, records)| ListedTopic { name, records });
    Ok(Json(Topics {
        topics: topics.take(LISTED_MAX).collect(),
        omitted,
    }))
}

#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
struct NewTopic {
    #[cfg_attr(test, schema(example = "shop/orders"))]
    name: String,
}

/// Creates a topic with a stream of its own.
///
/// The stream has as many partitions as the stream `default`. The first record also creates its topic, but no stream.
#[cfg_attr(test, utoipa::path(post, path = "/messages/topics", request_body = NewTopic,
    responses((status = 201, description = "The new topic", body = ListedTopic),
        (status = 409, description = "The topic exists, or its stream cannot be created"))))]
pub(crate) async fn create(
    AuthenticatedStore(store): AuthenticatedStore,
    body: Bytes,
) -> Result<(StatusCode, Json<ListedTopic>), Problem> {
    let NewTopic { name } = parse_object(&body)?;
    let topic = parse_topic(&name)?;
    let stream = NewStream {
        partitions: Some(store.streams().default_partition_count()),
        ..NewStream::default()
    };
    if !store
        .topics()
        .create(&topic, stream, ChangeMode::Apply)
        .await?
    {
        let text = format!("the topic '{name}' exists already");
        return Err(Problem::new(StatusCode::CONFLICT, text));
    }
    Ok((StatusCode::CREATED, Json(ListedTopic { name, records: 0 })))
}

/// Removes a topic from the list, and its existing records from the event streams of `/messages`.
///
/// If the topic has a stream of its own, that is deleted with its records. Records in other streams are not erased. The
/// line protocol, `/api` and backups have them until retention removes them.
#[cfg_attr(test, utoipa::path(delete, path = "/messages/topics/{name}", params(TopicPath),
    responses((status = 200, description = "Done", body = DoneResponse),
        (status = 409, description = "A shared stream claims the topic by name, or the cluster has reached its limit of deleted topics"))))]
pub(crate) async fn delete(
    AuthenticatedStore(store): AuthenticatedStore,
    Path(TopicPath { name }): Path<TopicPath>,
) -> Result<Json<DoneResponse>, Problem> {
    if !store.topics().delete(&parse_topic(&name)?).await? {
        return Err(Problem::new(
            StatusCode::NOT_FOUND,
            format!("there is no topic '{name}'"),
        ));
    }
    Ok(done_response(format!(
        "the topic '{name}' is deleted; any records of it in a shared stream stay there until retention removes them"
    )))
}

#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
struct NewRecord {
    /// A string, or any other JSON, which is then stored as it was sent.
    #[cfg_attr(test, schema(value_type = Value, example = "order 17"))]
    data: Box<RawValue>,
    /// Records with the same key keep their order. The default is the name of the topic.
    key: Option<String>,
    /// Pairs of a name and a value. Names may repeat.
    #[serde(default)]
    headers: Vec<(String, String)>,
    #[serde(default)]
    encoding: Encoding,
}

#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(untagged)]
#[expect(
    dead_code,
    reason = "only describes the body, which `one_or_many` reads"
)]
enum NewRecords {
    One(NewRecord),
    Many(Vec<NewRecord>),
}

impl NewRecord {
    fn into_content(self, topic: &Topic) -> Result<MessageContent, Problem> {
        if self.headers.len() > HEADERS_MAX {
            return Err(Problem::bad_request(format!(
                "a record must have at most {HEADERS_MAX} headers"
            )));
        }

        let has_key = self.key.is_some();
        let mut content = MessageContent::read(self.encoding, self.key, &self.data, self.headers)?;
        if !has_key {
            content.key = topic.as_str().into();
        }
        Ok(content)
    }
}

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct PublishResponse {
    /// Where each record is stored, in the order of the request.
    records: Vec<RecordLocation>,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct RecordLocation {
    partition: u32,
    offset: u64,
}

/// Publishes one record, or an array of them.
///
/// After status 503, some of the records may be stored.
#[cfg_attr(test, utoipa::path(post, path = "/messages/messages/topic/{name}", params(TopicPath),
    request_body = NewRecords,
    responses((status = 200, description = "A majority of the brokers has the records", body = PublishResponse),
        (status = 409, description = "The cluster has too many topics"))))]
pub(crate) async fn publish(
    AuthenticatedStore(store): AuthenticatedStore,
    Path(TopicPath { name }): Path<TopicPath>,
    body: Bytes,
) -> Result<Json<PublishResponse>, Problem> {
    let topic = parse_topic(&name)?;
    store.authorize_write(&name)?;
    let contents = one_or_many(&body, |record: NewRecord| record.into_content(&topic))?;
    let records: Vec<_> = contents
        .iter()
        .map(|content| Record {
            attributes: content.attributes.get(),
            ..Record::new(&name, &content.key, &content.payload)
        })
        .collect();

    let stored = store.write_all(&records).await?.into_iter();
    let records = stored.map(|(partition, offset)| RecordLocation {
        partition: partition.0,
        offset: offset.0,
    });
    Ok(Json(PublishResponse {
        records: records.collect(),
    }))
}
