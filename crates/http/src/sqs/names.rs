//! The SQS identifiers of queues, messages and receipts.
//!
//! | identifier | example |
//! |---|---|
//! | a queue's URL | `http://localhost:7070/123456789012/jobs` |
//! | its ARN | `arn:aws:sqs:us-east-1:123456789012:jobs` |
//! | the id of message 17 | `5d0f3a4c-0000-8000-8000-000000000011` |
//! | a receipt handle | `jobs/17.1` |
//!
//! Only the last part of a URL or ARN is read. So a client may name any host, region and account in it.

use std::fmt;

use aklight_common::queue::{NAME_BYTES_MAX, QueueName, Receipt};
use serde::{Serialize, Serializer};

use super::error::SqsError;

/// The account in every URL and ARN. The documentation of AWS uses this number in its examples.
pub(super) const ACCOUNT: &str = "123456789012";

const FIFO_SUFFIX: &str = ".fifo";

pub(super) fn is_fifo(name: &QueueName) -> bool {
    name.as_str().ends_with(FIFO_SUFFIX)
}

/// Whether a text has only letters, digits, `-` and `_`, and has a length that is valid for a queue's name.
pub(super) fn is_identifier(text: &str) -> bool {
    (1..=NAME_BYTES_MAX).contains(&text.len())
        && text
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
}

/// Checks the name for a new queue. SQS allows a dot only in the suffix `.fifo`.
pub(super) fn for_new_queue(name: &str) -> Result<QueueName, SqsError> {
    if is_identifier(name.strip_suffix(FIFO_SUFFIX).unwrap_or(name))
        && let Ok(name) = name.parse()
    {
        return Ok(name);
    }
    Err(SqsError::invalid(
        "Can only include alphanumeric characters, hyphens, or underscores. 1 to 80 in length",
    ))
}

/// Returns the name in a queue's URL. A name alone is accepted too.
pub(super) fn parse_queue_url(url: &str) -> Option<QueueName> {
    url.trim_end_matches('/').rsplit('/').next()?.parse().ok()
}

pub(super) fn parse_queue_arn(arn: &str) -> Option<QueueName> {
    arn.strip_prefix("arn:")?.rsplit_once(':')?.1.parse().ok()
}

/// The id of a message, formatted as a UUID of version 8 (RFC 9562) because some client libraries parse it as one. It
/// begins with a checksum of the queue's name, because the store's ids are unique only within a partition.
pub(super) struct MessageId<'a>(pub(super) &'a QueueName, pub(super) u64);

impl fmt::Display for MessageId<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let queue = crc32c::crc32c(self.0.as_str().as_bytes());
        let id = self.1;
        write!(
            f,
            "{queue:08x}-{:04x}-8000-8000-{:012x}",
            id >> 48,
            id & 0xffff_ffff_ffff
        )
    }
}

impl Serialize for MessageId<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

/// A receipt with the name of its queue. Without the name, it could delete a message of another queue by accident.
pub(super) struct ReceiptHandle<'a>(pub(super) &'a QueueName, pub(super) Receipt);

impl Serialize for ReceiptHandle<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(&format_args!("{}/{}", self.0, self.1))
    }
}

/// Returns the receipt in a handle, if the handle is for one message of this queue.
pub(super) fn parse_receipt_handle(queue: &QueueName, handle: &str) -> Option<Receipt> {
    let receipt = handle.strip_prefix(queue.as_str())?.strip_prefix('/')?;
    receipt
        .parse::<Receipt>()
        .ok()
        .filter(|receipt| receipt.count == 1)
}

/// Returns the sequence number of a message. All have the same length, so they can be compared as strings too.
pub(super) fn sequence_number(id: u64) -> String {
    format!("{id:020}")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn name(text: &str) -> QueueName {
        text.parse().expect("a name")
    }

    #[test]
    fn a_handle_is_valid_for_one_message_of_its_own_queue() {
        let jobs = name("jobs");
        let receipt = Receipt::new(17, 2);
        let handle = serde_json::to_value(ReceiptHandle(&jobs, receipt)).expect("JSON");
        assert_eq!(
            parse_receipt_handle(&jobs, handle.as_str().expect("a text")),
            Some(receipt)
        );
        for invalid in ["17.2", "job/17.2", "jobs2/17.2", "jobs/17-26.2", "jobs/"] {
            assert_eq!(parse_receipt_handle(&jobs, invalid), None, "{invalid}");
        }
    }

    #[test]
    fn the_id_of_a_message_differs_between_queues_and_can_name_a_batch_entry() {
        let [one, other] = ["a", "b"].map(|queue| MessageId(&name(queue), u64::MAX).to_string());
        assert!(
            one != other && one.len() == 36 && is_identifier(&one),
            "{one} {other}"
        );
    }

    #[test]
    fn a_new_queue_name_allows_a_dot_only_in_the_fifo_suffix() {
        assert!(for_new_queue("a-b_c.fifo").is_ok() && for_new_queue(&"x".repeat(80)).is_ok());
        for invalid in [
            "",
            ".fifo",
            "a.b",
            "a.dead",
            "a/b",
            &format!("{}.fifo", "x".repeat(76)),
        ] {
            assert!(for_new_queue(invalid).is_err(), "{invalid}");
        }
    }
}
