//! The actions that create, find, list, describe, change, purge and delete queues.
//!
//! They ask the leader of the queue's partition, so a client sees its own changes through every broker.

use std::collections::HashMap;

use aklight_common::queue::{QueueName, QueueView, Settings};
use aklight_store::StoreError;
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::{Value, json};

use super::call::{Call, OfQueue, SqsResult, nothing, reply};
use super::fault::{Code, Fault, within};
use super::settings::{self, Pairs};
use super::{names, tags};

/// The maximum number of queues in one answer. Amazon SQS has the same limit.
const PAGE_MAX: u32 = 1000;

/// How long a second purge of a queue is refused, as in Amazon SQS. A request that an SDK repeats therefore does not
/// delete the messages that were sent in between.
const PURGE_SECONDS: u64 = 60;

/// The queues that were purged through this broker in the last [`PURGE_SECONDS`], with the time in Unix microseconds.
#[derive(Default)]
pub(super) struct Purges(Mutex<HashMap<QueueName, u64>>);

impl Purges {
    fn is_recent(&self, name: &QueueName, now_us: u64) -> bool {
        let mut all = self.0.lock();
        all.retain(|_, at_us| at_us.abs_diff(now_us) < PURGE_SECONDS * 1_000_000);
        all.contains_key(name)
    }
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Create {
    queue_name: String,
    #[serde(default)]
    attributes: Pairs,
    #[serde(default, rename = "tags")]
    tags: Pairs,
}

/// Answers `CreateQueue`. If the queue exists already, the request succeeds only if its attributes match the queue's.
pub(super) async fn create(call: &Call<'_>) -> SqsResult {
    let Create { queue_name, attributes, tags } = call.read()?;
    let queue = call.access.queue(names::for_new_queue(&queue_name)?);
    let name = queue.name();
    if attributes.get("FifoQueue").is_some_and(|is| settings::is_true(is)) != names::is_fifo(name) {
        return Err(Fault::invalid(
            "A FIFO queue needs both a name that ends with .fifo and the attribute FifoQueue=true.",
        ));
    }
    let mut new = checked(call, name, &attributes).await?;
    tags::apply(name, &tags, &mut new)?;
    if !queue.create(new).await? {
        let mut view = queue.view().await?.ok_or_else(|| {
            Fault::new(Code::ServiceUnavailable, "The queue was deleted just now. Try again.")
        })?;
        let present = settings::describe(&view, str::to_owned);
        settings::apply(name, &attributes, &mut view.settings)?;
        let wanted = settings::describe(&view, str::to_owned);
        if let Some(other) = attributes.keys().find(|key| present.get(*key) != wanted.get(*key)) {
            let text =
                format!("The queue exists, and has another value for the attribute {other}.");
            return Err(Fault::new(Code::QueueNameExists, text));
        }
    }
    reply(&json!({"QueueUrl": call.url(name)}))
}

/// Returns the settings of a new queue with these attributes. A dead-letter queue that they name must exist.
async fn checked(call: &Call<'_>, name: &QueueName, attributes: &Pairs) -> Result<Settings, Fault> {
    let mut new = settings::initial();
    settings::apply(name, attributes, &mut new)?;
    if let Some(dead) = &new.dead
        && call.access.queue(dead.clone()).settings().await?.is_none()
    {
        return Err(Fault::invalid(format!(
            "The dead-letter queue {dead} does not exist. Create it."
        )));
    }
    Ok(new)
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Change {
    queue_url: String,
    attributes: Pairs,
}

/// Answers `SetQueueAttributes`, which changes a queue's settings.
pub(super) async fn change(call: &Call<'_>) -> SqsResult {
    let Change { queue_url, attributes } = call.read()?;
    let (queue, _) = call.existing(&queue_url).await?;
    checked(call, queue.name(), &attributes).await?;
    let change = |settings: &mut Settings| {
        let applied = settings::apply(queue.name(), &attributes, settings);
        applied.map_err(|fault| StoreError::Invalid(fault.text))
    };
    queue.configure(change).await?;
    nothing()
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Describe {
    queue_url: String,
    #[serde(default)]
    attribute_names: Vec<String>,
}

/// Answers `GetQueueAttributes`, which returns a queue's settings and its numbers of messages.
pub(super) async fn describe(call: &Call<'_>) -> SqsResult {
    let Describe { queue_url, attribute_names: wanted } = call.read()?;
    let mut all = settings::describe(&call.view(&queue_url).await?, |name| call.arn(name));
    let is_known =
        |name: &str| name == "All" || all.contains_key(name) || settings::OPTIONAL.contains(&name);
    if let Some(unknown) = wanted.iter().find(|name| !is_known(name)) {
        return Err(settings::unknown(unknown));
    }
    all.retain(|name, _| wanted.iter().any(|wanted| wanted == "All" || wanted == name));
    if all.is_empty() { nothing() } else { reply(&json!({ "Attributes": all })) }
}

#[derive(Deserialize)]
struct Find {
    #[serde(rename = "QueueName")]
    name: String,
    #[serde(rename = "QueueOwnerAWSAccountId")]
    owner: Option<String>,
}

/// Answers `GetQueueUrl`, which looks up a queue by its name.
pub(super) async fn find(call: &Call<'_>) -> SqsResult {
    let Find { name, owner } = call.read()?;
    if owner.is_some_and(|owner| owner != names::ACCOUNT) {
        return Err(Fault::permissions());
    }
    reply(&json!({"QueueUrl": call.url(&call.view(&name).await?.name)}))
}

/// Answers `DeleteQueue`, which deletes a queue with all its messages.
pub(super) async fn delete(call: &Call<'_>, purges: &Purges) -> SqsResult {
    let queue = call.queue(&call.read::<OfQueue>()?.queue_url)?;
    queue.delete().await?;
    purges.0.lock().remove(queue.name());
    nothing()
}

/// Answers `PurgeQueue`, which deletes all messages of a queue.
pub(super) async fn purge(call: &Call<'_>, purges: &Purges) -> SqsResult {
    let (queue, _) = call.existing(&call.read::<OfQueue>()?.queue_url).await?;
    let (name, now_us) = (queue.name(), call.access.now_us());
    if purges.is_recent(name, now_us) {
        let text = format!(
            "Only one PurgeQueue operation on {name} is allowed every {PURGE_SECONDS} seconds."
        );
        return Err(Fault::new(Code::PurgeQueueInProgress, text));
    }
    queue.purge().await?;
    purges.0.lock().insert(name.clone(), now_us);
    nothing()
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct List {
    #[serde(default)]
    queue_name_prefix: String,
    max_results: Option<i64>,
    /// The name of the last queue on the previous page.
    #[serde(default)]
    next_token: String,
}

/// Answers `ListQueues`, which returns one page of the URLs of the queues.
pub(super) async fn list(call: &Call<'_>) -> SqsResult {
    let (urls, next) = page(call, |_| true).await?;
    // Amazon SQS leaves an empty list out.
    if urls.is_empty() { nothing() } else { reply_with_token(json!({"QueueUrls": urls}), next) }
}

/// Answers `ListDeadLetterSourceQueues`, which lists the queues that send their dead letters to a given queue.
pub(super) async fn list_sources(call: &Call<'_>) -> SqsResult {
    let (dead, _) = call.existing(&call.read::<OfQueue>()?.queue_url).await?;
    let is_source =
        |view: &QueueView| view.settings.dead_of(&view.name).as_ref() == Some(dead.name());
    let (urls, next) = page(call, is_source).await?;
    reply_with_token(json!({"queueUrls": urls}), next)
}

/// Returns one page of the URLs of the `wanted` queues, and the token for the next page.
async fn page(
    call: &Call<'_>,
    wanted: impl Fn(&QueueView) -> bool,
) -> Result<(Vec<String>, Option<QueueName>), Fault> {
    let List { queue_name_prefix: prefix, max_results, next_token } = call.read()?;
    let max = within("MaxResults", max_results.unwrap_or(PAGE_MAX.into()), 1..=PAGE_MAX)?;
    let mut all = call.access.queues().await?;
    all.retain(|view| {
        let name = view.name.as_str();
        name.starts_with(&prefix) && name > next_token.as_str() && wanted(view)
    });
    let (page, rest) = all.split_at(all.len().min(max as usize));
    let last = page.last().filter(|_| max_results.is_some() && !rest.is_empty());
    Ok((page.iter().map(|view| call.url(&view.name)).collect(), last.map(|view| view.name.clone())))
}

fn reply_with_token(mut answer: Value, next: Option<QueueName>) -> SqsResult {
    if let Some(next) = next {
        answer["NextToken"] = next.as_str().into();
    }
    reply(&answer)
}
