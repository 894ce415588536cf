//! The actions that create, find, list, describe, change, tag, purge and delete queues.
//!
//! They query the leader of the queue's partition, so a client sees its own changes through every broker.

use std::collections::HashMap;

use aklight_common::queue::{QueueName, QueueSettings, QueueView};
use aklight_store::StoreError;
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::{Value, json};

use super::error::{SqsError, SqsErrorCode, check_range};
use super::names;
use super::request::{QueueParams, SqsRequest, SqsResult, empty_response, json_response};
use super::settings::{self, StringMap};

/// The maximum number of queues in one response. Amazon SQS has the same limit.
const PAGE_MAX: u32 = 1000;

/// How long a second purge of a queue is rejected, as in Amazon SQS. A request that an SDK retries therefore does not
/// delete the messages that were sent in between.
const PURGE_SECONDS: u64 = 60;

/// The queues that were purged through this broker in the last [`PURGE_SECONDS`], with the time in Unix microseconds.
#[derive(Default)]
pub(super) struct RecentPurges(Mutex<HashMap<QueueName, u64>>);

impl RecentPurges {
    fn is_recent(&self, name: &QueueName, now_us: u64) -> bool {
        let mut purges = self.0.lock();
        purges.retain(|_, purged_us| purged_us.abs_diff(now_us) < PURGE_SECONDS * 1_000_000);
        purges.contains_key(name)
    }
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct CreateQueueRequest {
    queue_name: String,
    #[serde(default)]
    attributes: StringMap,
    #[serde(default, rename = "tags")]
    tags: StringMap,
}

/// Handles `CreateQueue`. If the queue exists already, the request succeeds only if its attributes match the queue's.
pub(super) async fn create(request: &SqsRequest<'_>) -> SqsResult {
    let CreateQueueRequest {
        queue_name,
        attributes,
        tags,
    } = request.read()?;
    let queue = request.store.queue(names::for_new_queue(&queue_name)?);
    let name = queue.name();
    let is_fifo_requested = attributes
        .get("FifoQueue")
        .is_some_and(|value| settings::is_true(value));
    if is_fifo_requested != names::is_fifo(name) {
        return Err(SqsError::invalid(
            "A FIFO queue needs both a name that ends with .fifo and the attribute FifoQueue=true.",
        ));
    }

    let mut new = validated_settings(request, name, &attributes).await?;
    apply_tags(name, &tags, &mut new)?;
    if !queue.create(new).await? {
        let mut view = queue.view().await?.ok_or_else(|| {
            let text = "The queue was deleted just now. Try again.";
            SqsError::new(SqsErrorCode::ServiceUnavailable, text)
        })?;
        let current = settings::describe(&view, str::to_owned);
        settings::apply(name, &attributes, &mut view.settings)?;

        let requested = settings::describe(&view, str::to_owned);
        if let Some(differing) = attributes
            .keys()
            .find(|key| current.get(*key) != requested.get(*key))
        {
            let text =
                format!("The queue exists, and has another value for the attribute {differing}.");
            return Err(SqsError::new(SqsErrorCode::QueueNameExists, text));
        }
    }
    json_response(&json!({"QueueUrl": request.url(name)}))
}

/// Returns the settings of a new queue with these attributes. A dead-letter queue that they name must exist.
async fn validated_settings(
    request: &SqsRequest<'_>,
    name: &QueueName,
    attributes: &StringMap,
) -> Result<QueueSettings, SqsError> {
    let mut new = settings::initial();
    settings::apply(name, attributes, &mut new)?;
    if let Some(dead) = &new.dead_letter_queue
        && request
            .store
            .queue(dead.clone())
            .settings()
            .await?
            .is_none()
    {
        return Err(SqsError::invalid(format!(
            "The dead-letter queue {dead} does not exist. Create it."
        )));
    }
    Ok(new)
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct SetAttributesRequest {
    queue_url: String,
    attributes: StringMap,
}

pub(super) async fn set_attributes(request: &SqsRequest<'_>) -> SqsResult {
    let SetAttributesRequest {
        queue_url,
        attributes,
    } = request.read()?;
    let (queue, _) = request.existing_queue(&queue_url).await?;
    validated_settings(request, queue.name(), &attributes).await?;

    let change = |settings: &mut QueueSettings| {
        let applied = settings::apply(queue.name(), &attributes, settings);
        applied.map_err(|error| StoreError::Invalid(error.text))
    };
    queue.configure(change).await?;
    empty_response()
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct GetAttributesRequest {
    queue_url: String,
    #[serde(default)]
    attribute_names: Vec<String>,
}

pub(super) async fn get_attributes(request: &SqsRequest<'_>) -> SqsResult {
    let GetAttributesRequest {
        queue_url,
        attribute_names: requested,
    } = request.read()?;
    let mut attributes =
        settings::describe(&request.view(&queue_url).await?, |name| request.arn(name));
    let is_known = |name: &str| {
        name == "All"
            || attributes.contains_key(name)
            || settings::OPTIONAL_ATTRIBUTES.contains(&name)
    };
    if let Some(unknown) = requested.iter().find(|name| !is_known(name)) {
        return Err(settings::unknown_attribute(unknown));
    }

    attributes.retain(|name, _| {
        requested
            .iter()
            .any(|requested| requested == "All" || requested == name)
    });
    if attributes.is_empty() {
        empty_response()
    } else {
        json_response(&json!({ "Attributes": attributes }))
    }
}

#[derive(Deserialize)]
struct GetQueueUrlRequest {
    #[serde(rename = "QueueName")]
    name: String,
    #[serde(rename = "QueueOwnerAWSAccountId")]
    owner: Option<String>,
}

pub(super) async fn get_url(request: &SqsRequest<'_>) -> SqsResult {
    let GetQueueUrlRequest { name, owner } = request.read()?;
    if owner.is_some_and(|owner| owner != names::ACCOUNT) {
        return Err(SqsError::policies_unsupported());
    }
    json_response(&json!({"QueueUrl": request.url(&request.view(&name).await?.name)}))
}

pub(super) async fn delete(request: &SqsRequest<'_>, purges: &RecentPurges) -> SqsResult {
    let queue = request.queue(&request.read::<QueueParams>()?.queue_url)?;
    queue.delete().await?;
    purges.0.lock().remove(queue.name());
    empty_response()
}

pub(super) async fn purge(request: &SqsRequest<'_>, purges: &RecentPurges) -> SqsResult {
    let (queue, _) = request
        .existing_queue(&request.read::<QueueParams>()?.queue_url)
        .await?;
    let name = queue.name();
    let now_us = request.store.now_us();
    if purges.is_recent(name, now_us) {
        let text = format!(
            "Only one PurgeQueue operation on {name} is allowed every {PURGE_SECONDS} seconds."
        );
        return Err(SqsError::new(SqsErrorCode::PurgeQueueInProgress, text));
    }
    queue.purge().await?;
    purges.0.lock().insert(name.clone(), now_us);
    empty_response()
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct ListQueuesRequest {
    #[serde(default)]
    queue_name_prefix: String,
    max_results: Option<i64>,
    /// The name of the last queue on the previous page.
    #[serde(default)]
    next_token: String,
}

pub(super) async fn list(request: &SqsRequest<'_>) -> SqsResult {
    let (urls, next) = list_page(request, |_| true).await?;
    // Amazon SQS omits an empty list.
    if urls.is_empty() {
        empty_response()
    } else {
        page_response(json!({"QueueUrls": urls}), next)
    }
}

/// Handles `ListDeadLetterSourceQueues`, which lists the queues that send their dead letters to a given queue.
pub(super) async fn list_sources(request: &SqsRequest<'_>) -> SqsResult {
    let (dead, _) = request
        .existing_queue(&request.read::<QueueParams>()?.queue_url)
        .await?;
    let is_source = |view: &QueueView| {
        view.settings.dead_letter_queue_for(&view.name).as_ref() == Some(dead.name())
    };
    let (urls, next) = list_page(request, is_source).await?;
    page_response(json!({"queueUrls": urls}), next)
}

/// Returns one page of the URLs of the matching queues, and the token for the next page.
async fn list_page(
    request: &SqsRequest<'_>,
    include: impl Fn(&QueueView) -> bool,
) -> Result<(Vec<String>, Option<QueueName>), SqsError> {
    let ListQueuesRequest {
        queue_name_prefix: prefix,
        max_results,
        next_token,
    } = request.read()?;
    let max = check_range(
        "MaxResults",
        max_results.unwrap_or(PAGE_MAX.into()),
        1..=PAGE_MAX,
    )?;
    let mut views = request.store.queues().await?;
    views.retain(|view| {
        let name = view.name.as_str();
        name.starts_with(&prefix) && name > next_token.as_str() && include(view)
    });

    let (page, rest) = views.split_at(views.len().min(max as usize));
    let urls = page.iter().map(|view| request.url(&view.name)).collect();
    let next = if max_results.is_some() && !rest.is_empty() {
        page.last().map(|view| view.name.clone())
    } else {
        None
    };
    Ok((urls, next))
}

fn page_response(mut response: Value, next: Option<QueueName>) -> SqsResult {
    if let Some(next) = next {
        response["NextToken"] = next.as_str().into();
    }
    json_response(&response)
}

/// A tag is stored as a label whose name is this prefix and the tag's key.
const TAG_PREFIX: &str = "tag:";

// These limits are those of Amazon SQS.
const TAGS_MAX: usize = 50;
const KEY_CHARS_MAX: usize = 128;
const VALUE_CHARS_MAX: usize = 256;

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct TagRequest {
    queue_url: String,
    #[serde(default)]
    tags: StringMap,
    #[serde(default)]
    tag_keys: Vec<String>,
}

pub(super) async fn tag(request: &SqsRequest<'_>) -> SqsResult {
    let TagRequest {
        queue_url, tags, ..
    } = request.read()?;
    let queue = request.queue(&queue_url)?;
    if tags.is_empty() {
        return Err(SqsError::missing("Tags"));
    }
    queue
        .configure(|settings| apply_tags(queue.name(), &tags, settings))
        .await?;
    empty_response()
}

pub(super) async fn untag(request: &SqsRequest<'_>) -> SqsResult {
    let TagRequest {
        queue_url,
        tag_keys,
        ..
    } = request.read()?;
    let queue = request.queue(&queue_url)?;
    if tag_keys.is_empty() {
        return Err(invalid_key().into());
    }

    let change = |settings: &mut QueueSettings| {
        for key in &tag_keys {
            settings.labels.remove(&format!("{TAG_PREFIX}{key}"));
        }
        Ok(())
    };
    queue.configure(change).await?;
    empty_response()
}

pub(super) async fn list_tags(request: &SqsRequest<'_>) -> SqsResult {
    let view = request
        .view(&request.read::<QueueParams>()?.queue_url)
        .await?;
    let tags: StringMap = tags_of(&view.settings)
        .map(|(key, value)| (key.into(), value.into()))
        .collect();
    if tags.is_empty() {
        empty_response()
    } else {
        json_response(&json!({ "Tags": tags }))
    }
}

/// Checks tags, and adds them to the settings of `queue`.
fn apply_tags(
    queue: &QueueName,
    tags: &StringMap,
    to: &mut QueueSettings,
) -> Result<(), StoreError> {
    for (key, value) in tags {
        if !(1..=KEY_CHARS_MAX).contains(&key.chars().count()) {
            return Err(invalid_key());
        }
        if value.chars().count() > VALUE_CHARS_MAX {
            let text =
                format!("The value of a tag must have at most {VALUE_CHARS_MAX} characters.");
            return Err(StoreError::Invalid(text));
        }
        to.labels
            .insert(format!("{TAG_PREFIX}{key}"), value.clone());
    }

    if tags_of(to).count() > TAGS_MAX {
        return Err(StoreError::Invalid(format!(
            "Too many tags added for queue {queue}."
        )));
    }
    Ok(())
}

fn tags_of(settings: &QueueSettings) -> impl Iterator<Item = (&str, &str)> {
    let labels = settings.labels.iter();
    labels.filter_map(|(label, value)| Some((label.strip_prefix(TAG_PREFIX)?, value.as_str())))
}

fn invalid_key() -> StoreError {
    StoreError::Invalid(format!(
        "Tag keys must be between 1 and {KEY_CHARS_MAX} characters in length."
    ))
}
