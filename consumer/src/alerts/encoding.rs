//! Encodes and decodes the state file, a text file in which a consumer keeps its state between runs.
//!
//! Each line begins with a tag that gives its type. The fields after it are separated by `|`, which no topic contains.
//! In some lines, a JSON object takes the whole rest of the line.
//!
//! ```text
//! AKLIGHT-CONSUMER|5
//! # …what the lines mean, for humans…
//! consumer|consumer1
//! producer|consumer1.alerts.1795229527000|next sequence number|next notification id
//! partition|number|next offset
//! topic|name of the topic|partition|last processed offset
//! labels|{JSON}         the labels of a container that define rules
//! name|{JSON}           the last known name of a container
//! state|{JSON}          the state of a topic under a rule
//! mute|{JSON}           a mute that a user set
//! print|{JSON}          an alert that the console has yet to show
//! notified|{JSON}       an alert, and what each recipient knows of it
//! event|{JSON}          an alert event that the broker has not stored yet
//! end|CRC-32C of all bytes before this line, in hexadecimal digits
//! ```
//!
//! A user can find the line of a topic with `grep 'topic|NAME'`. The last line holds a checksum, because a changed
//! digit in an offset would otherwise make the consumer silently skip or repeat records.
//!
//! The watchdog's file holds some of the same types, so it has the same format version.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use aklight_common::{Offset, PartitionId, Topic};
use serde_json::{Value, json};

use super::ConsumerState;

/// The format version of a consumer's files. Files of any other version are refused, and left unchanged.
const VERSION: u32 = 5;
/// The first line of the state file, without the version.
const HEADER: &str = "AKLIGHT-CONSUMER|";
const COMMENT: &str = "\
# State of aklight-consumer: the records that it has processed, and the messages that it must send.
# partition|number|next offset to process
# topic|name|partition|last offset processed
# To edit this file, stop the consumer first, and replace the last line with 'end|edited'.
";
/// The marker that a user writes in place of the checksum after editing the file.
const EDITED: &str = "edited";

/// Why a text is not a valid state file.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    /// The first line is not the header of a state file.
    #[error("it does not begin with '{HEADER}'")]
    Header,
    /// The file is intact, but has another format version.
    #[error("it has format version {0}, and this program reads only version {VERSION}")]
    Version(u32),
    #[error("it is not UTF-8 text")]
    NotText,
    /// The last line is missing, or its checksum is wrong.
    #[error("its checksum does not match its content")]
    Checksum,
    #[error("line {0} cannot be read")]
    Line(usize),
}

/// Returns the state of a consumer as the content of its state file.
pub(super) fn encode(state: &ConsumerState) -> Vec<u8> {
    let mut text = format!("{HEADER}{VERSION}\n{COMMENT}");
    // Writing to a string cannot fail.
    let _ = writeln!(text, "consumer|{}", state.consumer);
    let _ = writeln!(
        text,
        "producer|{}|{}|{}",
        state.producer, state.next_sequence, state.next_notification_id
    );
    for (partition, next) in &state.next_offsets {
        let _ = writeln!(text, "partition|{partition}|{next}");
    }
    for ((topic, partition), offset) in BTreeMap::from_iter(&state.processed) {
        let _ = writeln!(text, "topic|{topic}|{partition}|{offset}");
    }
    write_json_lines(&mut text, "labels", &state.labels);
    write_json_lines(&mut text, "name", &state.names);
    write_json_lines(&mut text, "state", &state.alert_states);
    write_json_lines(&mut text, "mute", &state.mutes);
    write_json_lines(&mut text, "print", &state.unprinted);
    write_json_lines(&mut text, "notified", &state.notification_log);
    write_json_lines(&mut text, "event", &state.alert_events);

    let checksum = crc32c::crc32c(text.as_bytes());
    let _ = writeln!(text, "end|{checksum:08x}");
    text.into_bytes()
}

fn write_json_lines<'a, T: serde::Serialize + 'a>(
    text: &mut String,
    kind: &str,
    values: impl IntoIterator<Item = &'a T>,
) {
    for value in values {
        let json = serde_json::to_string(value)
            .unwrap_or_else(|error| unreachable!("plain structs are always JSON: {error}"));
        let _ = writeln!(text, "{kind}|{json}");
    }
}

/// Reads the state of a consumer from the content of its state file.
pub(super) fn decode(content: &[u8]) -> Result<ConsumerState, DecodeError> {
    let text = std::str::from_utf8(content).map_err(|_| DecodeError::NotText)?;
    let version = text
        .lines()
        .next()
        .and_then(|line| line.strip_prefix(HEADER)?.parse().ok());
    let version: u32 = version.ok_or(DecodeError::Header)?;

    let body_end = text.trim_end().rfind('\n').ok_or(DecodeError::Checksum)? + 1;
    let (body, end) = text.split_at(body_end);
    let checksum = format!("{:08x}", crc32c::crc32c(body.as_bytes()));
    match end.trim_end().strip_prefix("end|") {
        Some(EDITED) => {}
        Some(stored) if stored == checksum => {}
        _ => return Err(DecodeError::Checksum),
    }

    // The checksum comes first, so that a corrupt digit is not taken for another version.
    if version != VERSION {
        return Err(DecodeError::Version(version));
    }

    let mut state = ConsumerState::new("", 0);
    for (index, line) in body.lines().enumerate().skip(1) {
        if !line.is_empty() && !line.starts_with('#') {
            parse_line(&mut state, line).ok_or(DecodeError::Line(index + 1))?;
        }
    }
    Ok(state)
}

fn parse_line(state: &mut ConsumerState, line: &str) -> Option<()> {
    let (kind, rest) = line.split_once('|')?;
    let mut fields = rest.split('|');
    match kind {
        "consumer" => state.consumer = rest.to_owned(),
        "producer" => {
            state.producer = fields.next()?.to_owned();
            state.next_sequence = fields.next()?.parse().ok()?;
            state.next_notification_id = fields.next()?.parse().ok()?;
        }
        "partition" => {
            let partition = PartitionId(fields.next()?.parse().ok()?);
            state
                .next_offsets
                .insert(partition, Offset(fields.next()?.parse().ok()?));
        }
        "topic" => {
            let topic = Topic::new(fields.next()?).ok()?;
            let partition = PartitionId(fields.next()?.parse().ok()?);
            let offset = Offset(fields.next()?.parse().ok()?);
            state.processed.insert((topic, partition), offset);
        }
        "labels" => state.labels.push(serde_json::from_str(rest).ok()?),
        "name" => state.names.push(serde_json::from_str(rest).ok()?),
        "mute" => state.mutes.push(serde_json::from_str(rest).ok()?),
        "print" => state.unprinted.push(serde_json::from_str(rest).ok()?),
        "state" => state.alert_states.push(serde_json::from_str(rest).ok()?),
        "notified" => state
            .notification_log
            .push(serde_json::from_str(rest).ok()?),
        "event" => state
            .alert_events
            .push_back(serde_json::from_str(rest).ok()?),
        _ => return None,
    }
    Some(())
}

/// Encodes a struct as a JSON object with the additional field `version`.
pub(crate) fn to_versioned_json(value: &impl serde::Serialize) -> Vec<u8> {
    let mut object = json!(value);
    object["version"] = json!(VERSION);
    object.to_string().into_bytes()
}

/// Whether `content` is valid JSON, but lacks the version that [`to_versioned_json`] writes.
pub(crate) fn has_other_version(content: &[u8]) -> bool {
    serde_json::from_slice::<Value>(content).is_ok_and(|object| object["version"] != VERSION)
}

#[cfg(test)]
pub(super) mod tests {
    use aklight_protocol::monitoring::MuteStatus;
    use aklight_rules::alert::{Alert, ValueKind};
    use aklight_rules::container_names::ContainerNames;
    use aklight_rules::evaluator::ContainerLabels;
    use aklight_rules::sample::Sample;
    use aklight_rules::state_machine::{AlertInstanceState, AlertPhase};
    use aklight_rules::{ChangeKind, Container, CounterIncrease, WindowMean};

    use super::*;
    use crate::alerts::notification_log::{Delivery, LoggedAlert, PendingDelivery};
    use crate::alerts::state::{AlertEvent, AlertState};

    fn example_increase() -> CounterIncrease {
        let mut increase = CounterIncrease::default();
        increase.push(1, 1.0, 1000);
        increase.push(2, 3.5, 1000);
        increase
    }

    fn alert(kind: ChangeKind) -> Alert {
        Alert {
            kind,
            rule: "cpu-high".to_owned(),
            topic: "metrics/docker/web/cpu".to_owned(),
            value: 93.14,
            measure: "CPU use".to_owned(),
            limit: "> 80".to_owned(),
            since_ms: Some(1_795_229_527_000),
            at_ms: 1_795_229_532_900,
            ..Alert::example()
        }
    }

    pub(in crate::alerts) fn example_state() -> ConsumerState {
        let mut state = ConsumerState::new("consumer1", 1_795_229_527_000);
        let topic = Topic::new("metrics/docker/producer 1/cpu").expect("a topic");
        state.mark_processed(&topic, PartitionId(1), Offset(41));
        state.alert_states.push(AlertState {
            rule: "cpu-high".to_owned(),
            topic: topic.to_string(),
            state: AlertInstanceState {
                phase: AlertPhase::Firing { since_ms: 7 },
                late: true,
                sample_ms: 8,
                last_seen_ms: 9,
                absent_ms: 10,
                checked_ms: 0,
                interval_ms: 60_000,
                irregular: true,
                skipped: 0,
                missed: 0,
                value: 0.1 + 0.2,
                clear_since_ms: 11,
                ended_ms: 12,
                recurrence_clear_ms: 13,
                removed_ms: 14,
                increase: example_increase(),
                details: None,
                mean: WindowMean::default(),
            },
        });

        let alert = Alert {
            value_kind: ValueKind::Increase,
            context: "exit code 137".to_owned(),
            ..alert(ChangeKind::Fired)
        };
        state.unprinted.push(alert.clone());

        let mut delivery = Delivery::default();
        delivery.mark_notified(ChangeKind::Fired, 11);
        delivery.mark_failed("404", false, 12);
        delivery.pending = Some(PendingDelivery {
            id: 2,
            reference: Some("[consumer1-2 x]".to_owned()),
            kind: ChangeKind::Reminder,
            sid: Some("SM1".to_owned()),
        });
        let mut logged = LoggedAlert::new(alert, 10);
        logged.handling.acknowledged_by = Some("anna".to_owned());
        logged
            .deliveries
            .insert("phone/ntfy.sh".to_owned(), delivery);
        state.notification_log.push(logged);

        let web = Container::new("p", "web");
        state.labels.push(ContainerLabels {
            container: web.clone(),
            labels: [("aklight.alert.memory".to_owned(), "> 90 | \n".to_owned())].into(),
        });

        let mut names = ContainerNames::default();
        names.on_info(
            &web,
            &Sample::parse(br#"{"value":1,"id":"a"}"#).expect("a sample"),
        );
        state.names = names.iter().collect();
        let mute = MuteStatus {
            rule: "+".to_owned(),
            r#match: "metrics/#".to_owned(),
            until: Some(13),
            ..MuteStatus::default()
        };
        state.mutes.push(mute.try_into().expect("a mute"));
        state.alert_events.push_back(AlertEvent {
            sequence: 1,
            topic: "alerts/cpu-high/x".to_owned(),
            payload: "{\"a\":\"|\\n\"}".to_owned(),
        });
        state.next_sequence = 2;
        state
    }

    #[test]
    fn the_state_round_trips() {
        let state = example_state();
        assert_eq!(decode(&encode(&state)), Ok(state));
    }

    #[test]
    fn topic_partition_and_offset_are_human_readable() {
        let text = String::from_utf8(encode(&example_state())).expect("text");
        assert!(
            text.contains("\ntopic|metrics/docker/producer 1/cpu|1|41\n"),
            "{text}"
        );
        assert!(text.contains("\npartition|1|42\n"), "{text}");
    }

    #[test]
    fn every_bit_flip_and_truncation_is_detected() {
        let good = encode(&example_state());
        for index in 0..good.len() {
            // The last byte is skipped, because the file is valid without its final newline.
            let mut bad = good.clone();
            bad[index] ^= 1 << (index % 8);
            if index + 1 < good.len() {
                assert!(decode(&bad).is_err(), "bit flipped in byte {index}");
                assert!(decode(&good[..index]).is_err(), "truncated at {index}");
            }
        }
    }

    #[test]
    fn an_edited_file_is_accepted_only_if_marked() {
        let text = String::from_utf8(encode(&example_state())).expect("text");
        let (body, _) = text.rsplit_once("end|").expect("an end");
        let edited = body.replace("partition|1|42", "partition|1|50") + "end|edited\n";
        let state = decode(edited.as_bytes()).expect("read");
        assert_eq!(state.next_offsets[&PartitionId(1)], Offset(50));
        let unmarked = text.replace("partition|1|42", "partition|1|50");
        assert_eq!(decode(unmarked.as_bytes()), Err(DecodeError::Checksum));
    }
}
