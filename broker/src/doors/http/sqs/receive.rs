//! Answers the SQS action `ReceiveMessage`, which hands messages of a queue to a worker.
//!
//! The body of an SQS message is text, but other doors accept any bytes. A payload that is not UTF-8 is sent in Base64,
//! and the message then has the attribute `aklight.encoding`, whether or not the client asked for it.

use std::borrow::Cow;
use std::collections::BTreeMap;

use aklight_common::queue::{QueueName, header};
use aklight_store::{Task, Wanted};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde::{Deserialize, Serialize};

use super::attributes::{self, Attributes, Checksum, TRACE_NAME};
use super::batch::ENTRIES_MAX;
use super::call::{Call, SqsResult, nothing, reply};
use super::fault::{Fault, within};
use super::names::{self, Handle, MessageId};
use super::settings::{self, HOLD_SECONDS, WAIT_SECONDS};

/// The maximum number of attribute names in a request. The names stay in memory while the request waits, and each is
/// compared with the attributes of every message.
const NAMES_MAX: usize = 100;

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Receive<'a> {
    #[serde(borrow)]
    queue_url: Cow<'a, str>,
    max_number_of_messages: Option<i64>,
    visibility_timeout: Option<i64>,
    wait_time_seconds: Option<i64>,
    #[serde(default)]
    message_attribute_names: Vec<String>,
    #[serde(default)]
    message_system_attribute_names: Vec<String>,
    /// The older name of `MessageSystemAttributeNames`. The two lists are merged.
    #[serde(default)]
    attribute_names: Vec<String>,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct Received<'a> {
    messages: Vec<Message<'a>>,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct Message<'a> {
    message_id: MessageId<'a>,
    receipt_handle: Handle<'a>,
    #[serde(rename = "MD5OfBody")]
    body_md5: Checksum,
    body: Cow<'a, str>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    attributes: BTreeMap<&'static str, Cow<'a, str>>,
    #[serde(rename = "MD5OfMessageAttributes", skip_serializing_if = "Option::is_none")]
    attributes_md5: Option<Checksum>,
    #[serde(skip_serializing_if = "Attributes::is_empty")]
    message_attributes: Attributes<'a>,
}

pub(super) async fn answer(call: &Call<'_>) -> SqsResult {
    let mut request: Receive<'_> = call.read()?;
    request.attribute_names.append(&mut request.message_system_attribute_names);
    if request.attribute_names.len() + request.message_attribute_names.len() > NAMES_MAX {
        return Err(Fault::invalid(format!("Name at most {NAMES_MAX} attributes, or All.")));
    }
    let (queue, settings) = call.existing(&request.queue_url).await?;
    let max = request.max_number_of_messages.unwrap_or(1);
    let wait =
        request.wait_time_seconds.unwrap_or_else(|| settings::wait_seconds(&settings).into());
    let hold =
        request.visibility_timeout.map(|hold| within("VisibilityTimeout", hold, HOLD_SECONDS));
    let wanted = Wanted {
        max: within("MaxNumberOfMessages", max, 1..=ENTRIES_MAX)?,
        wait_ms: within("WaitTimeSeconds", wait, WAIT_SECONDS)? * 1000,
        hold_ms: hold.transpose()?.map(|seconds| seconds * 1000),
        whole_groups: names::is_fifo(queue.name()),
    };
    let (tasks, share) = call.unread.receive(&queue, wanted, call.lease.place()).await?;
    if tasks.is_empty() {
        return nothing();
    }
    let messages = tasks.iter().map(|task| request.message(call, queue.name(), &task)).collect();
    Ok(share.attach(reply(&Received { messages })?))
}

impl Receive<'_> {
    fn message<'a>(&self, call: &Call<'_>, queue: &'a QueueName, task: &Task<'a>) -> Message<'a> {
        let mut own = match self.message_attribute_names.as_slice() {
            [] => Attributes::default(),
            all => Attributes::read(task.extras, |name| all.iter().any(|one| selects(one, name))),
        };
        let body = std::str::from_utf8(task.payload).map(Cow::from).unwrap_or_else(|_| {
            own.add("aklight.encoding", "base64");
            STANDARD.encode(task.payload).into()
        });
        let mut system = BTreeMap::new();
        if !self.attribute_names.is_empty() {
            system = system_attributes(call, queue, task);
            system.retain(|name, _| self.attribute_names.iter().any(|one| selects(one, name)));
        }
        Message {
            message_id: MessageId(queue, task.receipt.id),
            receipt_handle: Handle(queue, task.receipt),
            body_md5: Checksum::of(body.as_bytes()),
            body,
            attributes: system,
            attributes_md5: own.md5(),
            message_attributes: own,
        }
    }
}

/// Whether `wanted` selects an attribute. `wanted` is `All`, a name, or a prefix followed by `.*`.
fn selects(wanted: &str, name: &str) -> bool {
    wanted == name
        || matches!(wanted, "All" | "*")
        || wanted.strip_suffix(".*").is_some_and(|prefix| name.starts_with(prefix))
}

fn system_attributes<'a>(
    call: &Call<'_>,
    queue: &QueueName,
    task: &Task<'a>,
) -> BTreeMap<&'static str, Cow<'a, str>> {
    let mut all = BTreeMap::new();
    all.insert("ApproximateFirstReceiveTimestamp", task.first_taken_ms.to_string().into());
    all.insert("ApproximateReceiveCount", task.receipt.attempt.to_string().into());
    all.insert("SenderId", names::ACCOUNT.into());
    all.insert("SentTimestamp", task.sent_ms.to_string().into());
    if names::is_fifo(queue) {
        all.insert("SequenceNumber", names::sequence_number(task.receipt.id).into());
    }
    let text = String::from_utf8_lossy;
    if !task.group.is_empty() {
        all.insert("MessageGroupId", text(task.group));
    }
    for (name, value) in task.extras.headers() {
        match name {
            attributes::GROUP => all.insert("MessageGroupId", text(value)),
            attributes::TRACE => all.insert(TRACE_NAME, text(value)),
            header::FROM => all.insert("DeadLetterQueueSourceArn", call.arn(&text(value)).into()),
            header::DEDUP => {
                let in_group = value.strip_prefix(task.group).and_then(|id| id.strip_prefix(b" "));
                all.insert("MessageDeduplicationId", text(in_group.unwrap_or(value)))
            }
            _ => None,
        };
    }
    all
}
