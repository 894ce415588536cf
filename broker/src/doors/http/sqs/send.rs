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

use aklight_common::queue::{QueueName, Settings, header};
use aklight_common::record::ExtrasBuf;
use aklight_store::{Message, Queue};
use aws_lc_rs::digest::{SHA256, digest};
use serde::{Deserialize, Serialize};

use super::attributes::{self, Attributes, Checksum, Given, TRACE_NAME};
use super::batch::{Batch, Results};
use super::call::{Call, SqsResult, reply};
use super::fault::{Code, Fault, within};
use super::names::{self, MessageId};
use super::settings::{self, DELAY_SECONDS, MESSAGE_BYTES_MAX};

/// The maximum length of the id of a group, and of a deduplication id. Amazon SQS has the same limit.
const ID_BYTES_MAX: usize = 128;

/// The maximum length of a trace header, which does not count towards the message size. About 100 bytes is usual.
const TRACE_BYTES_MAX: usize = 4096;

/// A message as a client sends it. `SendMessage` sets `queue_url`, and an entry of `SendMessageBatch` sets `id`.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Draft<'a> {
    #[serde(borrow)]
    queue_url: Cow<'a, str>,
    #[serde(borrow)]
    id: Cow<'a, str>,
    #[serde(borrow)]
    message_body: Cow<'a, str>,
    delay_seconds: Option<i64>,
    message_group_id: Option<String>,
    message_deduplication_id: Option<String>,
    message_attributes: BTreeMap<String, Given>,
    message_system_attributes: BTreeMap<String, Given>,
}

/// A message that was checked.
struct Ready<'a> {
    draft: &'a Draft<'a>,
    group: &'a str,
    extras: ExtrasBuf,
    attributes_md5: Option<Checksum>,
    system_md5: Option<Checksum>,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct Sent<'a> {
    #[serde(skip_serializing_if = "str::is_empty")]
    id: &'a str,
    message_id: MessageId<'a>,
    #[serde(rename = "MD5OfMessageBody")]
    body_md5: Checksum,
    #[serde(rename = "MD5OfMessageAttributes", skip_serializing_if = "Option::is_none")]
    attributes_md5: Option<Checksum>,
    #[serde(rename = "MD5OfMessageSystemAttributes", skip_serializing_if = "Option::is_none")]
    system_md5: Option<Checksum>,
    #[serde(skip_serializing_if = "Option::is_none")]
    sequence_number: Option<String>,
}

/// Answers `SendMessage`, which adds one message to a queue.
pub(super) async fn one(call: &Call<'_>) -> SqsResult {
    let draft: Draft<'_> = call.read()?;
    if draft.queue_url.is_empty() {
        return Err(Fault::missing("QueueUrl"));
    }
    let (queue, settings) = call.writable(&draft.queue_url).await?;
    draft.check_kind(queue.name(), &settings)?;
    let ready = draft.prepare(queue.name(), &settings, &mut 0)?;
    reply(&store(&queue, &[ready]).await?.next())
}

/// Answers `SendMessageBatch`, which adds several messages to a queue and reports a result for each.
pub(super) async fn batch(call: &Call<'_>) -> SqsResult {
    let batch: Batch<Draft<'_>> = call.read()?;
    batch.check("SendMessageBatch", |draft| &draft.id)?;
    let (queue, settings) = call.writable(&batch.queue_url).await?;
    let (mut results, mut bytes) = (Results::new(), 0);
    let mut valid = Vec::with_capacity(batch.entries.len());
    for draft in &batch.entries {
        draft.check_kind(queue.name(), &settings)?;
        match draft.prepare(queue.name(), &settings, &mut bytes) {
            Ok(ready) => valid.push(ready),
            Err(fault) => results.fail(&draft.id, fault),
        }
    }
    if bytes > MESSAGE_BYTES_MAX as usize {
        let text = format!(
            "Batch requests cannot be longer than {MESSAGE_BYTES_MAX} bytes. You have sent {bytes} bytes."
        );
        return Err(Fault::new(Code::BatchRequestTooLong, text));
    }
    if !valid.is_empty() {
        store(&queue, &valid).await?.for_each(|sent| results.succeed(sent));
    }
    results.reply()
}

async fn store<'a>(
    queue: &'a Queue,
    all: &'a [Ready<'a>],
) -> Result<impl Iterator<Item = Sent<'a>>, Fault> {
    let messages: Vec<_> = all.iter().map(Ready::message).collect();
    let (ids, name) = (queue.send(&messages).await?, queue.name());
    Ok(all.iter().zip(ids).map(move |(ready, id)| Sent {
        id: &ready.draft.id,
        message_id: MessageId(name, id),
        body_md5: Checksum::of(ready.draft.message_body.as_bytes()),
        attributes_md5: ready.attributes_md5,
        system_md5: ready.system_md5,
        sequence_number: names::is_fifo(name).then(|| names::sequence_number(id)),
    }))
}

impl Ready<'_> {
    fn message(&self) -> Message<'_> {
        let (group, payload) = (self.group.as_bytes(), self.draft.message_body.as_bytes());
        Message { group, payload, extras: self.extras.get() }
    }
}

impl Draft<'_> {
    /// Checks that the message has the parameters that a FIFO queue requires. An error here fails a whole batch.
    fn check_kind(&self, queue: &QueueName, settings: &Settings) -> Result<(), Fault> {
        if !names::is_fifo(queue) {
            Ok(())
        } else if self.message_group_id.is_none() {
            Err(Fault::missing("MessageGroupId"))
        } else if self.message_deduplication_id.is_none()
            && !settings::deduplicates_by_content(settings)
        {
            Err(Fault::invalid(
                "The queue should either have ContentBasedDeduplication enabled or MessageDeduplicationId provided explicitly",
            ))
        } else {
            Ok(())
        }
    }

    /// Checks the message, and adds its size to `bytes`.
    fn prepare(
        &self,
        queue: &QueueName,
        settings: &Settings,
        bytes: &mut usize,
    ) -> Result<Ready<'_>, Fault> {
        let own = Attributes::check(&self.message_attributes)?;
        *bytes += self.message_body.len() + own.bytes();
        self.check_body(own.bytes(), settings::message_bytes_max(settings))?;
        let mut extras = ExtrasBuf::default();
        own.write(&mut extras);
        let system_md5 = self.write_trace(&mut extras)?;
        let is_fifo = names::is_fifo(queue);
        self.write_delay(is_fifo, &mut extras)?;
        let group = checked_id("MessageGroupId", self.message_group_id.as_deref())?;
        if let Some(group) = group.filter(|_| !is_fifo) {
            extras.push(attributes::GROUP, group.as_bytes());
        }
        let group = group.filter(|_| is_fifo).unwrap_or_default();
        self.write_deduplication_id(group, settings, &mut extras)?;
        Ok(Ready { draft: self, group, extras, attributes_md5: own.md5(), system_md5 })
    }

    fn check_body(&self, attributes_bytes: usize, max: u32) -> Result<(), Fault> {
        if self.message_body.is_empty() {
            Err(Fault::missing("MessageBody"))
        } else if self.message_body.len() + attributes_bytes > max as usize {
            Err(Fault::invalid(format!(
                "One or more parameters are invalid. Reason: Message must be shorter than {max} bytes."
            )))
        } else if !attributes::is_allowed_text(&self.message_body) {
            let text = "The body has a control character that SQS does not allow. Encode it, for example in Base64.";
            Err(Fault::new(Code::InvalidMessageContents, text))
        } else {
            Ok(())
        }
    }

    /// Adds the message's trace header to `extras`, if it has one. Returns the checksum of the system attributes.
    fn write_trace(&self, extras: &mut ExtrasBuf) -> Result<Option<Checksum>, Fault> {
        let system = Attributes::check(&self.message_system_attributes)?;
        match (self.message_system_attributes.len(), system.text(TRACE_NAME)) {
            (0, _) => {}
            (1, Some(trace)) if trace.len() <= TRACE_BYTES_MAX => {
                extras.push(attributes::TRACE, trace)
            }
            _ => {
                return Err(Fault::invalid(format!(
                    "The only system attribute is {TRACE_NAME}, a String of at most {TRACE_BYTES_MAX} bytes."
                )));
            }
        }
        Ok(system.md5())
    }

    fn write_delay(&self, is_fifo: bool, extras: &mut ExtrasBuf) -> Result<(), Fault> {
        match self.delay_seconds {
            None => {}
            // Some SDKs send a zero for a parameter that is not set. The delay of the FIFO queue then applies.
            Some(0) if is_fifo => {}
            Some(seconds) if is_fifo => {
                let reason = "The request include parameter that is not valid for this queue type";
                return Err(Fault::value("DelaySeconds", seconds, reason));
            }
            Some(seconds) => {
                let delay_ms = within("DelaySeconds", seconds, DELAY_SECONDS)? * 1000;
                extras.push(header::DELAY, delay_ms.to_string().as_bytes());
            }
        }
        Ok(())
    }

    fn write_deduplication_id(
        &self,
        group: &str,
        settings: &Settings,
        extras: &mut ExtrasBuf,
    ) -> Result<(), Fault> {
        let given = checked_id("MessageDeduplicationId", self.message_deduplication_id.as_deref())?;
        let mut id = match given {
            Some(id) => id.to_owned(),
            None if settings::deduplicates_by_content(settings) => sha256(&self.message_body),
            None => return Ok(()),
        };
        if settings::deduplicates_by_group(settings) {
            id = format!("{group} {id}");
        }
        extras.push(header::DEDUP, id.as_bytes());
        Ok(())
    }
}

fn checked_id<'a>(parameter: &str, id: Option<&'a str>) -> Result<Option<&'a str>, Fault> {
    let is_valid = |id: &str| {
        (1..=ID_BYTES_MAX).contains(&id.len()) && id.bytes().all(|byte| byte.is_ascii_graphic())
    };
    if id.is_none_or(is_valid) {
        return Ok(id);
    }
    Err(Fault::invalid(format!(
        "{parameter} has 1 to {ID_BYTES_MAX} letters, digits and punctuation marks."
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
    fn record(queue: &str, attribute: Option<(&str, &str)>, json: &str) -> (String, Vec<String>) {
        let (queue, mut settings) = (queue.parse().expect("a name"), settings::initial());
        let given =
            attribute.into_iter().map(|(name, value)| (name.into(), value.into())).collect();
        settings::apply(&queue, &given, &mut settings).expect("valid");
        let draft: Draft<'_> = serde_json::from_str(json).expect("a message");
        let ready = draft.prepare(&queue, &settings, &mut 0).expect("valid");
        let headers = ready.extras.get().headers();
        let headers = headers.map(|(name, value)| format!("{name}={}", value.escape_ascii()));
        (ready.group.to_owned(), headers.collect())
    }

    #[test]
    fn a_group_orders_messages_only_in_a_fifo_queue() {
        let message = r#"{"MessageBody": "a", "MessageGroupId": "g"}"#;
        assert_eq!(record("jobs", None, message), (String::new(), vec!["sqs:group=g".into()]));
        assert_eq!(record("jobs.fifo", None, message), ("g".into(), vec![]));
    }

    #[test]
    fn the_deduplication_id_follows_the_attributes_of_the_queue() {
        let by_content = Some(("ContentBasedDeduplication", "true"));
        assert_eq!(
            record("jobs.fifo", by_content, r#"{"MessageBody": "abc", "MessageGroupId": "g"}"#).1,
            ["$dedup=ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad"]
        );
        let named = r#"{"MessageBody": "a", "MessageGroupId": "g", "MessageDeduplicationId": "1"}"#;
        assert_eq!(record("jobs.fifo", by_content, named).1, ["$dedup=1"]);
        let by_group = Some(("DeduplicationScope", "messageGroup"));
        assert_eq!(record("jobs.fifo", by_group, named).1, ["$dedup=g 1"]);
    }
}
