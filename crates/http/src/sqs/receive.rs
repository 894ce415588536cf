//! The SQS action `ReceiveMessage`, which delivers messages of a queue to a worker.
//!
//! The body of an SQS message is text, but other protocols accept any bytes. A payload that is not UTF-8 is sent in
//! Base64, and the message then has the attribute `aklight.encoding`, whether or not the client requested it.

use std::borrow::Cow;
use std::collections::BTreeMap;

use aklight_common::queue::{QueueName, header};
use aklight_store::{DeliveredMessage, ReceiveRequest};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde::{Deserialize, Serialize};

use super::attributes::{self, Attributes, Md5Digest, TRACE_NAME};
use super::batch::ENTRIES_MAX;
use super::error::{SqsError, check_range};
use super::names::{self, MessageId, ReceiptHandle};
use super::request::{SqsRequest, SqsResult, empty_response, json_response};
use super::settings::{self, VISIBILITY_TIMEOUT_SECONDS, WAIT_SECONDS};
use super::xml::is_xml_char;

/// The maximum number of attribute names in a request. The names stay in memory while the request waits, and each is
/// compared with the attributes of every message.
const NAMES_MAX: usize = 100;

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct ReceiveMessageRequest<'a> {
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
struct ReceiveMessageResponse<'a> {
    messages: Vec<Message<'a>>,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct Message<'a> {
    /// A dead letter keeps the id that its sender got.
    message_id: String,
    receipt_handle: ReceiptHandle<'a>,
    #[serde(rename = "MD5OfBody")]
    body_md5: Md5Digest,
    body: Cow<'a, str>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    attributes: BTreeMap<&'static str, Cow<'a, str>>,
    #[serde(
        rename = "MD5OfMessageAttributes",
        skip_serializing_if = "Option::is_none"
    )]
    attributes_md5: Option<Md5Digest>,
    #[serde(skip_serializing_if = "Attributes::is_empty")]
    message_attributes: Attributes<'a>,
}

pub(super) async fn handler(request: &SqsRequest<'_>) -> SqsResult {
    let mut params: ReceiveMessageRequest<'_> = request.read()?;
    params
        .attribute_names
        .append(&mut params.message_system_attribute_names);
    if params.attribute_names.len() + params.message_attribute_names.len() > NAMES_MAX {
        return Err(SqsError::invalid(format!(
            "Name at most {NAMES_MAX} attributes, or All."
        )));
    }

    let (queue, settings) = request.existing_queue(&params.queue_url).await?;
    let max = params.max_number_of_messages.unwrap_or(1);
    let wait = params
        .wait_time_seconds
        .unwrap_or_else(|| settings::wait_seconds(&settings).into());
    let timeout = params
        .visibility_timeout
        .map(|timeout| check_range("VisibilityTimeout", timeout, VISIBILITY_TIMEOUT_SECONDS));
    let receive_request = ReceiveRequest {
        max: check_range("MaxNumberOfMessages", max, 1..=ENTRIES_MAX)?,
        wait_ms: check_range("WaitTimeSeconds", wait, WAIT_SECONDS)? * 1000,
        visibility_timeout_ms: timeout.transpose()?.map(|seconds| seconds * 1000),
        whole_groups: names::is_fifo(queue.name()),
    };
    let (deliveries, budget_permit) = request
        .response_budget
        .receive(&queue, receive_request, request.conn.permit())
        .await?;
    if deliveries.is_empty() {
        return empty_response();
    }

    let messages = deliveries
        .iter()
        .map(|delivery| params.to_message(request, queue.name(), &delivery))
        .collect();
    Ok(budget_permit.attach(json_response(&ReceiveMessageResponse { messages })?))
}

impl ReceiveMessageRequest<'_> {
    fn to_message<'a>(
        &self,
        request: &SqsRequest<'_>,
        queue: &'a QueueName,
        delivery: &DeliveredMessage<'a>,
    ) -> Message<'a> {
        let mut user_attributes = match self.message_attribute_names.as_slice() {
            [] => Attributes::default(),
            selectors => Attributes::read(delivery.attributes, |name| {
                selectors
                    .iter()
                    .any(|selector| selector_matches(selector, name))
            }),
        };
        let body: Cow<'a, str> = match std::str::from_utf8(delivery.payload) {
            Ok(text) if !request.is_query || text.chars().all(is_xml_char) => text.into(),
            _ => {
                user_attributes.add("aklight.encoding", "base64");
                STANDARD.encode(delivery.payload).into()
            }
        };

        let mut system = BTreeMap::new();
        if !self.attribute_names.is_empty() {
            system = system_attributes(request, queue, delivery);
            system.retain(|name, _| {
                self.attribute_names
                    .iter()
                    .any(|selector| selector_matches(selector, name))
            });
        }

        let origin = delivery
            .attributes
            .header(header::ORIGIN)
            .and_then(|origin| {
                let (queue, id) = std::str::from_utf8(origin).ok()?.split_once('/')?;
                Some(MessageId(&queue.parse().ok()?, id.parse().ok()?).to_string())
            });
        Message {
            message_id: origin.unwrap_or_else(|| MessageId(queue, delivery.receipt.id).to_string()),
            receipt_handle: ReceiptHandle(queue, delivery.receipt),
            body_md5: Md5Digest::compute(body.as_bytes()),
            body,
            attributes: system,
            attributes_md5: user_attributes.md5(),
            message_attributes: user_attributes,
        }
    }
}

/// Whether a selector matches an attribute. A selector is `All`, a name, or a prefix followed by `.*`.
fn selector_matches(selector: &str, name: &str) -> bool {
    selector == name
        || matches!(selector, "All" | "*")
        || selector
            .strip_suffix(".*")
            .is_some_and(|prefix| name.starts_with(prefix))
}

fn system_attributes<'a>(
    request: &SqsRequest<'_>,
    queue: &QueueName,
    delivery: &DeliveredMessage<'a>,
) -> BTreeMap<&'static str, Cow<'a, str>> {
    let mut values = BTreeMap::new();
    values.insert(
        "ApproximateFirstReceiveTimestamp",
        delivery.first_received_ms.to_string().into(),
    );
    values.insert(
        "ApproximateReceiveCount",
        delivery.receipt.attempt.to_string().into(),
    );
    values.insert("SenderId", names::ACCOUNT.into());
    values.insert("SentTimestamp", delivery.sent_ms.to_string().into());
    if names::is_fifo(queue) {
        values.insert(
            "SequenceNumber",
            names::sequence_number(delivery.receipt.id).into(),
        );
    }

    let text = String::from_utf8_lossy;
    if !delivery.group.is_empty() {
        values.insert("MessageGroupId", text(delivery.group));
    }
    for (name, value) in delivery.attributes.headers() {
        match name {
            attributes::GROUP_HEADER => values.insert("MessageGroupId", text(value)),
            attributes::TRACE_HEADER => values.insert(TRACE_NAME, text(value)),
            header::FROM => {
                values.insert("DeadLetterQueueSourceArn", request.arn(&text(value)).into())
            }
            header::DEDUP => {
                let in_group = value
                    .strip_prefix(delivery.group)
                    .and_then(|id| id.strip_prefix(b" "));
                values.insert("MessageDeduplicationId", text(in_group.unwrap_or(value)))
            }
            _ => None,
        };
    }
    values
}
