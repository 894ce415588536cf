//! The tags of a queue. Each is a label whose name is `tag:` and the tag's key.

use aklight_common::queue::{QueueName, QueueSettings};
use aklight_store::StoreError;
use serde::Deserialize;
use serde_json::json;

use super::error::SqsError;
use super::request::{QueueParams, SqsRequest, SqsResult, empty_response, json_response};
use super::settings::Pairs;

const LABEL_PREFIX: &str = "tag:";

// These limits are those of Amazon SQS.
const TAGS_MAX: usize = 50;
const KEY_CHARS_MAX: usize = 128;
const VALUE_CHARS_MAX: usize = 256;

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct TagRequest {
    queue_url: String,
    #[serde(default)]
    tags: Pairs,
    #[serde(default)]
    tag_keys: Vec<String>,
}

/// Handles `TagQueue`, which adds tags to a queue or replaces their values.
pub(super) async fn add(call: &SqsRequest<'_>) -> SqsResult {
    let TagRequest { queue_url, tags, .. } = call.read()?;
    let queue = call.queue(&queue_url)?;
    if tags.is_empty() {
        return Err(SqsError::missing("Tags"));
    }
    queue.configure(|settings| apply(queue.name(), &tags, settings)).await?;
    empty_response()
}

/// Handles `UntagQueue`, which removes tags from a queue.
pub(super) async fn remove(call: &SqsRequest<'_>) -> SqsResult {
    let TagRequest { queue_url, tag_keys, .. } = call.read()?;
    let queue = call.queue(&queue_url)?;
    if tag_keys.is_empty() {
        return Err(invalid_key().into());
    }
    let change = |settings: &mut QueueSettings| {
        for key in &tag_keys {
            settings.labels.remove(&format!("{LABEL_PREFIX}{key}"));
        }
        Ok(())
    };
    queue.configure(change).await?;
    empty_response()
}

/// Handles `ListQueueTags`, which returns all tags of a queue.
pub(super) async fn list(call: &SqsRequest<'_>) -> SqsResult {
    let view = call.view(&call.read::<QueueParams>()?.queue_url).await?;
    let tags: Pairs =
        tags_of(&view.settings).map(|(key, value)| (key.into(), value.into())).collect();
    if tags.is_empty() { empty_response() } else { json_response(&json!({ "Tags": tags })) }
}

/// Checks tags, and adds them to the settings of `queue`.
pub(super) fn apply(
    queue: &QueueName,
    tags: &Pairs,
    to: &mut QueueSettings,
) -> Result<(), StoreError> {
    for (key, value) in tags {
        if !(1..=KEY_CHARS_MAX).contains(&key.chars().count()) {
            return Err(invalid_key());
        }
        if value.chars().count() > VALUE_CHARS_MAX {
            let text = format!("The value of a tag has at most {VALUE_CHARS_MAX} characters.");
            return Err(StoreError::Invalid(text));
        }
        to.labels.insert(format!("{LABEL_PREFIX}{key}"), value.clone());
    }
    if tags_of(to).count() > TAGS_MAX {
        return Err(StoreError::Invalid(format!("Too many tags added for queue {queue}.")));
    }
    Ok(())
}

fn tags_of(settings: &QueueSettings) -> impl Iterator<Item = (&str, &str)> {
    let labels = settings.labels.iter();
    labels.filter_map(|(label, value)| Some((label.strip_prefix(LABEL_PREFIX)?, value.as_str())))
}

fn invalid_key() -> StoreError {
    StoreError::Invalid(format!(
        "Tag keys must be between 1 and {KEY_CHARS_MAX} characters in length."
    ))
}
