//! The attributes of a queue, and the settings that store them.
//!
//! | attribute | setting |
//! |---|---|
//! | `VisibilityTimeout`, `DelaySeconds` | `visibility_timeout_ms`, `delay_ms` |
//! | `MessageRetentionPeriod` | `ttl_ms`. Without it, nothing expires, and the default of SQS is reported |
//! | `RedrivePolicy` | `max_attempts` and `dead_letter_queue`. Without it, the attempts are not limited |
//! | `FifoQueue` | none: the name ends with `.fifo` |
//! | all others | a label whose name is `sqs:` and the attribute's name |

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use aklight_common::budget::Budget;
use aklight_common::json::parse_value;
use aklight_common::queue::{QueueName, QueueSettings, QueueView, VISIBILITY_TIMEOUT_MS_MAX};
use serde_json::json;

use super::error::{SqsError, SqsErrorCode};
use super::names;

// These limits and defaults are those of Amazon SQS.
pub(super) const MESSAGE_BYTES_MAX: u32 = 1 << 20;
pub(super) const VISIBILITY_TIMEOUT_SECONDS: RangeInclusive<u32> =
    0..=VISIBILITY_TIMEOUT_MS_MAX / 1000;
pub(super) const DELAY_SECONDS: RangeInclusive<u32> = 0..=900;
pub(super) const WAIT_SECONDS: RangeInclusive<u32> = 0..=20;
const MESSAGE_BYTES: RangeInclusive<u32> = 1024..=MESSAGE_BYTES_MAX;
const KEY_REUSE_SECONDS: RangeInclusive<u32> = 60..=86_400;
const RECEIVE_COUNT: RangeInclusive<u32> = 1..=1000;
const RETENTION_SECONDS_DEFAULT: u64 = 4 * 86_400;

/// The allowed retention periods. The minimum in Amazon SQS is a minute. It is lower here, because the other protocols
/// allow shorter times.
const RETENTION_SECONDS: RangeInclusive<u32> = 1..=14 * 86_400;

const LABEL_PREFIX: &str = "sqs:";

/// The attributes that a queue has only if they were set, or only if it is a FIFO queue.
pub(super) const OPTIONAL_ATTRIBUTES: [&str; 9] = [
    "ContentBasedDeduplication",
    "DeduplicationScope",
    "FifoQueue",
    "FifoThroughputLimit",
    "KmsDataKeyReusePeriodSeconds",
    "KmsMasterKeyId",
    "Policy",
    "RedriveAllowPolicy",
    "RedrivePolicy",
];

/// A map of attributes or tags.
pub(super) type StringMap = BTreeMap<String, String>;

/// Returns the settings of a queue that is created without attributes.
pub(super) fn initial() -> QueueSettings {
    QueueSettings {
        max_attempts: None,
        ..QueueSettings::default()
    }
}

pub(super) fn message_bytes_max(settings: &QueueSettings) -> u32 {
    parse_label(settings, "sqs:MaximumMessageSize").unwrap_or(MESSAGE_BYTES_MAX)
}

/// Returns how long `ReceiveMessage` waits for a message if the request does not set `WaitTimeSeconds`.
pub(super) fn wait_seconds(settings: &QueueSettings) -> u32 {
    parse_label(settings, "sqs:ReceiveMessageWaitTimeSeconds")
        .unwrap_or(0)
        .min(*WAIT_SECONDS.end())
}

pub(super) fn deduplicates_by_content(settings: &QueueSettings) -> bool {
    settings
        .labels
        .get("sqs:ContentBasedDeduplication")
        .is_some_and(|value| value == "true")
}

pub(super) fn deduplicates_by_group(settings: &QueueSettings) -> bool {
    settings
        .labels
        .get("sqs:DeduplicationScope")
        .is_some_and(|value| value == "messageGroup")
}

fn parse_label(settings: &QueueSettings, label: &str) -> Option<u32> {
    settings.labels.get(label)?.parse().ok()
}

pub(super) fn is_true(value: &str) -> bool {
    value.eq_ignore_ascii_case("true")
}

/// Checks attributes, and writes them to the settings of `queue`.
pub(super) fn apply(
    queue: &QueueName,
    attributes: &StringMap,
    settings: &mut QueueSettings,
) -> Result<(), SqsError> {
    for (name, value) in attributes {
        apply_one(queue, name, value, settings)?;
    }
    Ok(())
}

fn apply_one(
    queue: &QueueName,
    name: &str,
    value: &str,
    settings: &mut QueueSettings,
) -> Result<(), SqsError> {
    let invalid = |allowed: &str| {
        let text = format!("Invalid value for the parameter {name}. It must be {allowed}.");
        SqsError::new(SqsErrorCode::InvalidAttributeValue, text)
    };
    let in_range = |range: RangeInclusive<u32>| {
        let number = value.parse().ok().filter(|number| range.contains(number));
        number.ok_or_else(|| invalid(&format!("from {} to {}", range.start(), range.end())))
    };
    let one_of = |allowed: [&str; 2]| {
        let matching = allowed
            .into_iter()
            .find(|allowed| allowed.eq_ignore_ascii_case(value));
        matching
            .map(str::to_owned)
            .ok_or_else(|| invalid(&allowed.join(" or ")))
    };

    let mut set_label = |value: String| {
        let label = format!("{LABEL_PREFIX}{name}");
        if value.is_empty() {
            settings.labels.remove(&label);
        } else {
            settings.labels.insert(label, value);
        }
    };
    let is_fifo = names::is_fifo(queue);
    match name {
        "VisibilityTimeout" => {
            settings.visibility_timeout_ms = in_range(VISIBILITY_TIMEOUT_SECONDS)? * 1000
        }
        "DelaySeconds" => settings.delay_ms = in_range(DELAY_SECONDS)? * 1000,
        "MessageRetentionPeriod" => {
            settings.ttl_ms = Some(u64::from(in_range(RETENTION_SECONDS)?) * 1000)
        }
        "RedrivePolicy" => {
            (settings.dead_letter_queue, settings.max_attempts) =
                parse_redrive_policy(queue, value)?.unzip()
        }
        "MaximumMessageSize" => set_label(in_range(MESSAGE_BYTES)?.to_string()),
        "ReceiveMessageWaitTimeSeconds" => set_label(in_range(WAIT_SECONDS)?.to_string()),
        "KmsDataKeyReusePeriodSeconds" => set_label(in_range(KEY_REUSE_SECONDS)?.to_string()),
        "KmsMasterKeyId" => set_label(value.to_owned()),
        "SqsManagedSseEnabled" => set_label(one_of(["true", "false"])?),
        "ContentBasedDeduplication" if is_fifo => set_label(one_of(["true", "false"])?),
        "DeduplicationScope" if is_fifo => set_label(one_of(["queue", "messageGroup"])?),
        "FifoThroughputLimit" if is_fifo => set_label(one_of(["perQueue", "perMessageGroupId"])?),
        "FifoQueue" if is_true(value) == is_fifo => {}
        "FifoQueue" => return Err(invalid("true if the name ends with .fifo, and only then")),
        // A policy is rejected unless it is empty. The broker does not enforce policies, so a stored one would only
        // seem to protect the queue.
        "Policy" | "RedriveAllowPolicy" if value.is_empty() => {}
        "Policy" | "RedriveAllowPolicy" => return Err(SqsError::policies_unsupported()),
        _ => return Err(unknown_attribute(name)),
    }
    Ok(())
}

pub(super) fn unknown_attribute(attribute: &str) -> SqsError {
    SqsError::new(
        SqsErrorCode::InvalidAttributeName,
        format!("Unknown Attribute {attribute}."),
    )
}

/// The memory for a parsed redrive policy, in bytes. It has two fields.
const POLICY_BYTES_MAX: usize = 64 << 10;

/// Returns the dead-letter queue and the number of attempts, or `None` if the policy is empty.
fn parse_redrive_policy(
    queue: &QueueName,
    text: &str,
) -> Result<Option<(QueueName, u32)>, SqsError> {
    let invalid = |reason: &str| SqsError::invalid_value("RedrivePolicy", text, reason);
    let policy = parse_value(text.as_bytes(), &Budget::from_bytes(POLICY_BYTES_MAX))
        .map_err(|_| invalid("The policy is too large"))?
        .unwrap_or_default();
    if text.is_empty() || policy == json!({}) {
        return Ok(None);
    }

    let dead = policy["deadLetterTargetArn"]
        .as_str()
        .and_then(names::parse_queue_arn);
    let dead = dead.ok_or_else(|| invalid("deadLetterTargetArn must be the ARN of a queue"))?;
    let count = &policy["maxReceiveCount"];
    let count = count
        .as_str()
        .map_or_else(|| count.to_string(), str::to_owned)
        .parse()
        .ok();
    let count = count
        .filter(|count| RECEIVE_COUNT.contains(count))
        .ok_or_else(|| {
            invalid(&format!(
                "maxReceiveCount must be from 1 to {}",
                RECEIVE_COUNT.end()
            ))
        })?;
    if names::is_fifo(&dead) != names::is_fifo(queue) {
        return Err(invalid("Both queues must be FIFO queues, or neither"));
    }
    Ok(Some((dead, count)))
}

/// Returns all attributes of a queue. `arn` returns the ARN for a queue's name.
pub(super) fn describe(view: &QueueView, arn: impl Fn(&str) -> String) -> StringMap {
    let QueueView {
        name,
        settings,
        counts,
        ..
    } = view;
    let retention = settings
        .ttl_ms
        .map_or(RETENTION_SECONDS_DEFAULT, |ms| ms.div_ceil(1000));
    let numbers = [
        ("ApproximateNumberOfMessages", counts.ready),
        ("ApproximateNumberOfMessagesDelayed", counts.delayed),
        (
            "ApproximateNumberOfMessagesNotVisible",
            counts.in_flight + counts.moving,
        ),
        ("CreatedTimestamp", view.created_ms / 1000),
        ("LastModifiedTimestamp", view.changed_ms / 1000),
        ("DelaySeconds", settings.delay_ms.div_ceil(1000).into()),
        (
            "VisibilityTimeout",
            settings.visibility_timeout_ms.div_ceil(1000).into(),
        ),
        ("MessageRetentionPeriod", retention),
        ("MaximumMessageSize", MESSAGE_BYTES_MAX.into()),
        ("ReceiveMessageWaitTimeSeconds", 0),
    ];

    let mut attributes =
        StringMap::from(numbers.map(|(name, value)| (name.to_owned(), value.to_string())));
    let mut set = |name: &str, value: &str| attributes.insert(name.to_owned(), value.to_owned());
    set("QueueArn", &arn(name.as_str()));
    set("SqsManagedSseEnabled", "false");
    if names::is_fifo(name) {
        set("FifoQueue", "true");
        set("ContentBasedDeduplication", "false");
        set("DeduplicationScope", "queue");
        set("FifoThroughputLimit", "perQueue");
    }

    if let (Some(dead), Some(count)) = (settings.dead_letter_queue_for(name), settings.max_attempts)
    {
        let dead = json!(arn(dead.as_str()));
        set(
            "RedrivePolicy",
            &format!(r#"{{"deadLetterTargetArn": {dead}, "maxReceiveCount": {count}}}"#),
        );
    }

    for (label, value) in &settings.labels {
        if let Some(name) = label.strip_prefix(LABEL_PREFIX) {
            set(name, value);
        }
    }
    attributes
}

#[cfg(test)]
mod tests {
    use super::*;

    fn applied(queue: &str, name: &str, value: &str) -> Result<QueueSettings, SqsErrorCode> {
        let queue = queue.parse().expect("a name");
        let mut settings = initial();
        apply_one(&queue, name, value, &mut settings)
            .map(|()| settings)
            .map_err(|error| error.code)
    }

    #[test]
    fn a_queue_drops_no_message_by_default() {
        assert_eq!((initial().max_attempts, initial().ttl_ms), (None, None));
        let policy = r#"{"deadLetterTargetArn": "arn:aws:sqs:r:1:dead", "maxReceiveCount": "3"}"#;
        let settings = applied("jobs", "RedrivePolicy", policy).expect("valid");
        assert_eq!(
            (settings.max_attempts, settings.dead_letter_queue),
            (Some(3), "dead".parse().ok())
        );
        assert_eq!(
            applied("jobs.fifo", "RedrivePolicy", policy),
            Err(SqsErrorCode::InvalidParameterValue)
        );
        assert_eq!(applied("jobs", "RedrivePolicy", ""), Ok(initial()));
    }

    #[test]
    fn attributes_round_trip_through_labels() {
        let set = |name, value| applied("jobs.fifo", name, value).expect("valid");
        assert_eq!(message_bytes_max(&set("MaximumMessageSize", "2000")), 2000);
        assert_eq!(wait_seconds(&set("ReceiveMessageWaitTimeSeconds", "7")), 7);
        assert!(deduplicates_by_content(&set(
            "ContentBasedDeduplication",
            "True"
        )));
        assert!(deduplicates_by_group(&set(
            "DeduplicationScope",
            "messageGroup"
        )));
    }

    #[test]
    fn invalid_attributes_are_rejected() {
        for (name, value, code) in [
            (
                "VisibilityTimeout",
                "43201",
                SqsErrorCode::InvalidAttributeValue,
            ),
            ("DelaySeconds", "-1", SqsErrorCode::InvalidAttributeValue),
            ("FifoQueue", "true", SqsErrorCode::InvalidAttributeValue),
            (
                "ContentBasedDeduplication",
                "true",
                SqsErrorCode::InvalidAttributeName,
            ),
            ("QueueArn", "arn:x", SqsErrorCode::InvalidAttributeName),
            ("RedrivePolicy", "[", SqsErrorCode::InvalidParameterValue),
            ("Policy", "{}", SqsErrorCode::UnsupportedOperation),
        ] {
            assert_eq!(applied("jobs", name, value), Err(code), "{name}");
        }
    }
}
