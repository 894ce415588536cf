//! `SendMessage` and `SendMessageBatch`. The valid messages of a request are stored as one batch.
//!
//! | parameter | in the record |
//! |---|---|
//! | `MessageBody` | the payload |
//! | `MessageGroupId` | the key in a FIFO queue, and the header `sqs:group` in a standard queue |
//! | `MessageDeduplicationId` | the header `$dedup`; after the group and a space if its scope is the group |
//! | `DelaySeconds` | the header `$delay` |
//! | attributes | see `attributes` |

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fmt::Write;

use aklight_common::queue::{QueueName, QueueSettings, header};
use aklight_common::record::RecordAttributesBuf;
use aklight_store::{OutgoingMessage, QueueHandle};
use aws_lc_rs::digest::{SHA256, digest};
use serde::{Deserialize, Serialize};

use super::attributes::{self, Attributes, Md5Digest, MessageAttributeValue, TRACE_NAME};
use super::batch::{BatchRequest, BatchResults};
use super::error::{SqsError, SqsErrorCode, check_range};
use super::names::{self, MessageId};
use super::request::{SqsRequest, SqsResult, json_response};
use super::settings::{self, DELAY_SECONDS, MESSAGE_BYTES_MAX};

/// The maximum length of the id of a group, and of a deduplication id. Amazon SQS has the same limit.
const ID_BYTES_MAX: usize = 128;

/// The maximum length of a trace header, which does not count towards the message size. About 100 bytes is usual.
const TRACE_BYTES_MAX: usize = 4096;

/// A message as a client sends it. `SendMessage` sets `queue_url`, and an entry of `SendMessageBatch` sets `id`.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct SendEntry<'a> {
    #[serde(borrow)]
    queue_url: Cow<'a, str>,
    #[serde(borrow)]
    id: Cow<'a, str>,
    #[serde(borrow)]
    message_body: Cow<'a, str>,
    delay_seconds: Option<i64>,
    message_group_id: Option<String>,
    message_deduplication_id: Option<String>,
    message_attributes: BTreeMap<String, MessageAttributeValue>,
    message_system_attributes: BTreeMap<String, MessageAttributeValue>,
}

struct ValidatedMessage<'a> {
    entry: &'a SendEntry<'a>,
    group: &'a str,
    record_attributes: RecordAttributesBuf,
    attributes_md5: Option<Md5Digest>,
    system_md5: Option<Md5Digest>,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct SendResult<'a> {
    #[serde(skip_serializing_if = "str::is_empty")]
    id: &'a str,
    message_id: MessageId<'a>,
    #[serde(rename = "MD5OfMessageBody")]
    body_md5: Md5Digest,
    #[serde(
        rename = "MD5OfMessageAttributes",
        skip_serializing_if = "Option::is_none"
    )]
    attributes_md5: Option<Md5Digest>,
    #[serde(
        rename = "MD5OfMessageSystemAttributes",
        skip_serializing_if = "Option::is_none"
    )]
    system_md5: Option<Md5Digest>,
    #[serde(skip_serializing_if = "Option::is_none")]
    sequence_number: Option<String>,
}

pub(super) async fn send(request: &SqsRequest<'_>) -> SqsResult {
    let entry: SendEntry<'_> = request.read()?;
    if entry.queue_url.is_empty() {
        return Err(SqsError::missing("QueueUrl"));
    }
    let (queue, settings) = request.writable_queue(&entry.queue_url).await?;
    entry.check_fifo_params(queue.name(), &settings)?;
    let validated = entry.prepare(queue.name(), &settings, &mut 0)?;
    json_response(&enqueue(&queue, &[validated]).await?.next())
}

pub(super) async fn send_batch(request: &SqsRequest<'_>) -> SqsResult {
    let batch: BatchRequest<SendEntry<'_>> = request.read()?;
    batch.check("SendMessageBatch", |entry| &entry.id)?;
    let (queue, settings) = request.writable_queue(&batch.queue_url).await?;
    let mut results = BatchResults::new();
    let mut bytes = 0;
    let mut valid = Vec::with_capacity(batch.entries.len());
    for entry in &batch.entries {
        entry.check_fifo_params(queue.name(), &settings)?;
        match entry.prepare(queue.name(), &settings, &mut bytes) {
            Ok(validated) => valid.push(validated),
            Err(error) => results.fail(&entry.id, error),
        }
    }

    if bytes > MESSAGE_BYTES_MAX as usize {
        let text = format!(
            "Batch requests cannot be longer than {MESSAGE_BYTES_MAX} bytes. You have sent {bytes} bytes."
        );
        return Err(SqsError::new(SqsErrorCode::BatchRequestTooLong, text));
    }

    if !valid.is_empty() {
        for sent in enqueue(&queue, &valid).await? {
            results.succeed(sent);
        }
    }
    json_response(&results)
}

async fn enqueue<'a>(
    queue: &'a QueueHandle,
    batch: &'a [ValidatedMessage<'a>],
) -> Result<impl Iterator<Item = SendResult<'a>>, SqsError> {
    let messages: Vec<_> = batch.iter().map(ValidatedMessage::message).collect();
    let ids = queue.send(&messages).await?;
    let name = queue.name();
    Ok(batch
        .iter()
        .zip(ids)
        .map(move |(validated, id)| SendResult {
            id: &validated.entry.id,
            message_id: MessageId(name, id),
            body_md5: Md5Digest::compute(validated.entry.message_body.as_bytes()),
            attributes_md5: validated.attributes_md5,
            system_md5: validated.system_md5,
            sequence_number: names::is_fifo(name).then(|| names::sequence_number(id)),
        }))
}

impl ValidatedMessage<'_> {
    fn message(&self) -> OutgoingMessage<'_> {
        let group = self.group.as_bytes();
        let payload = self.entry.message_body.as_bytes();
        OutgoingMessage {
            group,
            payload,
            attributes: self.record_attributes.get(),
        }
    }
}

impl SendEntry<'_> {
    /// Checks that the message has the parameters that a FIFO queue requires. An error here fails a whole batch.
    fn check_fifo_params(
        &self,
        queue: &QueueName,
        settings: &QueueSettings,
    ) -> Result<(), SqsError> {
        if !names::is_fifo(queue) {
            return Ok(());
        }
        if self.message_group_id.is_none() {
            return Err(SqsError::missing("MessageGroupId"));
        }
        if self.message_deduplication_id.is_none() && !settings::deduplicates_by_content(settings) {
            return Err(SqsError::invalid(
                "The queue should either have ContentBasedDeduplication enabled or MessageDeduplicationId provided explicitly",
            ));
        }
        Ok(())
    }

    /// Checks the message, and adds its size to `bytes`.
    fn prepare(
        &self,
        queue: &QueueName,
        settings: &QueueSettings,
        bytes: &mut usize,
    ) -> Result<ValidatedMessage<'_>, SqsError> {
        let user_attributes = Attributes::check(&self.message_attributes)?;
        *bytes += self.message_body.len() + user_attributes.bytes();
        self.check_body(
            user_attributes.bytes(),
            settings::message_bytes_max(settings),
        )?;

        let mut record_attributes = RecordAttributesBuf::default();
        user_attributes.write(&mut record_attributes);
        let system_md5 = self.write_trace(&mut record_attributes)?;
        let is_fifo = names::is_fifo(queue);
        self.write_delay(is_fifo, &mut record_attributes)?;

        let group = match checked_id("MessageGroupId", self.message_group_id.as_deref())? {
            Some(group) if is_fifo => group,
            Some(group) => {
                record_attributes.push(attributes::GROUP_HEADER, group.as_bytes());
                ""
            }
            None => "",
        };
        self.write_deduplication_id(group, settings, &mut record_attributes)?;
        Ok(ValidatedMessage {
            entry: self,
            group,
            record_attributes,
            attributes_md5: user_attributes.md5(),
            system_md5,
        })
    }

    fn check_body(&self, attributes_bytes: usize, max: u32) -> Result<(), SqsError> {
        if self.message_body.is_empty() {
            return Err(SqsError::missing("MessageBody"));
        }
        if self.message_body.len() + attributes_bytes > max as usize {
            return Err(SqsError::invalid(format!(
                "One or more parameters are invalid. Reason: Message must be shorter than {max} bytes."
            )));
        }
        if !attributes::is_allowed_text(&self.message_body) {
            let text = "The body has a control character that SQS does not allow. Encode it, for example in Base64.";
            return Err(SqsError::new(SqsErrorCode::InvalidMessageContents, text));
        }
        Ok(())
    }

    /// Adds the message's trace header to `record_attributes`, if it has one. Returns the checksum of the system
    /// attributes.
    fn write_trace(
        &self,
        record_attributes: &mut RecordAttributesBuf,
    ) -> Result<Option<Md5Digest>, SqsError> {
        let system = Attributes::check(&self.message_system_attributes)?;
        match (
            self.message_system_attributes.len(),
            system.text(TRACE_NAME),
        ) {
            (0, _) => {}
            (1, Some(trace)) if trace.len() <= TRACE_BYTES_MAX => {
                record_attributes.push(attributes::TRACE_HEADER, trace)
            }
            _ => {
                return Err(SqsError::invalid(format!(
                    "The only system attribute is {TRACE_NAME}, a String of at most {TRACE_BYTES_MAX} bytes."
                )));
            }
        }
        Ok(system.md5())
    }

    fn write_delay(
        &self,
        is_fifo: bool,
        record_attributes: &mut RecordAttributesBuf,
    ) -> Result<(), SqsError> {
        match self.delay_seconds {
            None => {}
            // Some SDKs send a zero for a parameter that is not set. The delay of the FIFO queue then applies.
            Some(0) if is_fifo => {}
            Some(seconds) if is_fifo => {
                let reason = "The request include parameter that is not valid for this queue type";
                return Err(SqsError::invalid_value("DelaySeconds", seconds, reason));
            }
            Some(seconds) => {
                let delay_ms = check_range("DelaySeconds", seconds, DELAY_SECONDS)? * 1000;
                record_attributes.push(header::DELAY, delay_ms.to_string().as_bytes());
            }
        }
        Ok(())
    }

    fn write_deduplication_id(
        &self,
        group: &str,
        settings: &QueueSettings,
        record_attributes: &mut RecordAttributesBuf,
    ) -> Result<(), SqsError> {
        let explicit = checked_id(
            "MessageDeduplicationId",
            self.message_deduplication_id.as_deref(),
        )?;
        let mut id = match explicit {
            Some(id) => id.to_owned(),
            None if settings::deduplicates_by_content(settings) => sha256(&self.message_body),
            None => return Ok(()),
        };
        if settings::deduplicates_by_group(settings) {
            id = format!("{group} {id}");
        }
        record_attributes.push(header::DEDUP, id.as_bytes());
        Ok(())
    }
}

fn checked_id<'a>(parameter: &str, id: Option<&'a str>) -> Result<Option<&'a str>, SqsError> {
    let is_valid = |id: &str| {
        (1..=ID_BYTES_MAX).contains(&id.len()) && id.bytes().all(|byte| byte.is_ascii_graphic())
    };
    if id.is_none_or(is_valid) {
        return Ok(id);
    }
    Err(SqsError::invalid(format!(
        "{parameter} must have 1 to {ID_BYTES_MAX} letters, digits and punctuation marks."
    )))
}

fn sha256(body: &str) -> String {
    let mut hex = String::new();
    for byte in digest(&SHA256, body.as_bytes()).as_ref() {
        // Writing to a string cannot fail.
        let _ = write!(hex, "{byte:02x}");
    }
    hex
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the key and the headers of the record for a message.
    fn encode(queue: &str, attribute: Option<(&str, &str)>, json: &str) -> (String, Vec<String>) {
        let queue = queue.parse().expect("a name");
        let mut settings = settings::initial();
        let explicit = attribute
            .into_iter()
            .map(|(name, value)| (name.into(), value.into()))
            .collect();
        settings::apply(&queue, &explicit, &mut settings).expect("valid");

        let entry: SendEntry<'_> = serde_json::from_str(json).expect("a message");
        let validated = entry.prepare(&queue, &settings, &mut 0).expect("valid");
        let headers = validated.record_attributes.get().headers();
        let headers = headers.map(|(name, value)| format!("{name}={}", value.escape_ascii()));
        (validated.group.to_owned(), headers.collect())
    }

    #[test]
    fn a_group_orders_messages_only_in_a_fifo_queue() {
        let message = r#"{"MessageBody": "a", "MessageGroupId": "g"}"#;
        assert_eq!(
            encode("jobs", None, message),
            (String::new(), vec!["sqs:group=g".into()])
        );
        assert_eq!(encode("jobs.fifo", None, message), ("g".into(), vec![]));
    }

    #[test]
    fn the_deduplication_id_follows_the_attributes_of_the_queue() {
        let by_content = Some(("ContentBasedDeduplication", "true"));
        assert_eq!(
            encode(
                "jobs.fifo",
                by_content,
                r#"{"MessageBody": "abc", "MessageGroupId": "g"}"#
            )
            .1,
            ["$dedup=ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad"]
        );

        let named = r#"{"MessageBody": "a", "MessageGroupId": "g", "MessageDeduplicationId": "1"}"#;
        assert_eq!(encode("jobs.fifo", by_content, named).1, ["$dedup=1"]);
        let by_group = Some(("DeduplicationScope", "messageGroup"));
        assert_eq!(encode("jobs.fifo", by_group, named).1, ["$dedup=g 1"]);
    }
}
