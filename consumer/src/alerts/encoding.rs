//! Encodes and decodes the state file, a text file in which a consumer keeps its state between runs.
//!
//! Each line begins with a tag that gives its type. The fields after it are separated by `|`, which no topic contains.
//! In some lines, a JSON object takes the whole rest of the line.
//!
//! ```text
//! AKLIGHT-CONSUMER|9
//! # …what the lines mean, for humans…
//! consumer|consumer1
//! producer|consumer1.alerts.1795229527000|next sequence number|next notification id
//! partition|number|next offset
//! topic|name of the topic|partition|last processed offset
//! labels|{JSON}         the labels of a container that define rules
//! name|{JSON}           the last known name of a container
//! state|{JSON}          the state of a topic under a rule
//! failure|time at which a job has last failed, in Unix milliseconds|name of its heartbeat
//! silence|{JSON}        a silence that a user set
//! print|{JSON}          an alert that the console has yet to show
//! notified|{JSON}       an alert, and what each recipient knows of it
//! event|{JSON}          an alert event that the broker has not stored yet
//! end|CRC-32C of all bytes before this line, in hexadecimal digits
//! ```
//!
//! A user can find the line of a topic with `grep 'topic|NAME'`. The last line holds a checksum, because a changed
//! digit in an offset would otherwise make the consumer silently skip or repeat records.
//!
//! A large file is not replaced at each write. An *update* is appended instead, which ends with a further `end` line.
//! It has the `labels`, `name`, `state` and `failure` lines that are new, `removed|LINE` for each that is gone, the
//! newest `topic` of each partition, and all lines of the other types. Whatever follows the last `end` line is an
//! interrupted update.
//!
//! The watchdog's file holds some of the same types, so it has the same format version.

use std::collections::{BTreeMap, HashSet};
use std::fmt::Write as _;

use aklight_common::{Offset, PartitionId, Topic};
use aklight_protocol::monitoring::SilenceStatus;
use aklight_rules::silence::Silence;
use serde_json::{Value, json};

use super::ConsumerState;

/// The format version of a consumer's files. Files of any other version are refused, and left unchanged.
const VERSION: u32 = 9;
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

/// The types of the lines that an update does not repeat. There are some for each container and each heartbeat.
const INCREMENTAL_KINDS: [&str; 4] = ["labels|", "name|", "state|", "failure|"];
const REMOVED: &str = "removed|";
const END: &str = "end|";

/// What a state file holds, as far as that is needed to append an update.
#[derive(Debug)]
pub(super) struct WrittenState {
    incremental_lines: HashSet<String>,
    /// The checksum of all its bytes.
    checksum: u32,
}

/// The text that is appended to a state file.
pub(super) struct StateUpdate {
    pub(super) lines: String,
    /// The last line, which makes the others valid.
    pub(super) end: String,
}

impl WrittenState {
    /// Describes a file with the result of [`encode`].
    pub(super) fn new(content: &[u8]) -> Self {
        let text = String::from_utf8_lossy(content);
        let incremental = text.lines().filter(|line| is_incremental(line));
        Self {
            incremental_lines: incremental.map(str::to_owned).collect(),
            checksum: crc32c::crc32c(content),
        }
    }

    /// Returns the update that makes the file hold `state`, and assumes that it is appended.
    pub(super) fn update(&mut self, state: &ConsumerState) -> StateUpdate {
        let is_newest = |partition: &PartitionId, offset: &Offset| {
            state.next_offsets.get(partition) == Some(&offset.next())
        };
        let mut lines = String::new();
        write_repeated_lines(&mut lines, state, is_newest);

        let mut incremental = String::new();
        write_incremental_lines(&mut incremental, state);
        let mut previous = std::mem::take(&mut self.incremental_lines);
        for line in incremental.lines() {
            let line = previous.take(line).unwrap_or_else(|| {
                let _ = writeln!(lines, "{line}");
                line.to_owned()
            });
            self.incremental_lines.insert(line);
        }
        for line in previous {
            let _ = writeln!(lines, "{REMOVED}{line}");
        }

        self.checksum = crc32c::crc32c_append(self.checksum, lines.as_bytes());
        let end = format!("{END}{:08x}\n", self.checksum);
        self.checksum = crc32c::crc32c_append(self.checksum, end.as_bytes());
        StateUpdate { lines, end }
    }
}

fn is_incremental(line: &str) -> bool {
    INCREMENTAL_KINDS.iter().any(|kind| line.starts_with(kind))
}

/// Returns the state of a consumer as the content of its state file.
pub(super) fn encode(state: &ConsumerState) -> Vec<u8> {
    let mut text = format!("{HEADER}{VERSION}\n{COMMENT}");
    write_repeated_lines(&mut text, state, |_, _| true);
    write_incremental_lines(&mut text, state);

    let checksum = crc32c::crc32c(text.as_bytes());
    let _ = writeln!(text, "{END}{checksum:08x}");
    text.into_bytes()
}

/// Writes the lines that are not incremental. `is_listed` selects topics by their partition and their offset.
fn write_repeated_lines(
    text: &mut String,
    state: &ConsumerState,
    is_listed: impl Fn(&PartitionId, &Offset) -> bool,
) {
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

    let listed = state
        .processed
        .iter()
        .filter(|((_, partition), offset)| is_listed(partition, offset));
    for ((topic, partition), offset) in listed.collect::<BTreeMap<_, _>>() {
        let _ = writeln!(text, "topic|{topic}|{partition}|{offset}");
    }
    write_json_lines(text, "silence", &state.silences);
    write_json_lines(text, "print", &state.unprinted);
    write_json_lines(text, "notified", &state.notification_log);
    write_json_lines(text, "event", &state.alert_events);
}

fn write_incremental_lines(text: &mut String, state: &ConsumerState) {
    write_json_lines(text, "labels", &state.labels);
    write_json_lines(text, "name", &state.names);
    write_json_lines(text, "state", &state.alert_states);
    for (heartbeat, failed_ms) in &state.job_failures_ms {
        let _ = writeln!(text, "failure|{failed_ms}|{heartbeat}");
    }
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
    let text = std::str::from_utf8(without_interrupted_update(content))
        .map_err(|_| DecodeError::NotText)?;
    let version = text
        .lines()
        .next()
        .and_then(|line| line.strip_prefix(HEADER)?.parse().ok());
    let version: u32 = version.ok_or(DecodeError::Header)?;

    let body_end = text.trim_end().rfind('\n').ok_or(DecodeError::Checksum)? + 1;
    let (body, end) = text.split_at(body_end);
    let checksum = format!("{:08x}", crc32c::crc32c(body.as_bytes()));
    match end.trim_end().strip_prefix(END) {
        Some(EDITED) => {}
        Some(stored) if stored == checksum => {}
        _ => return Err(DecodeError::Checksum),
    }

    // The checksum comes first, so that a corrupt digit is not taken for another version.
    if version != VERSION {
        return Err(DecodeError::Version(version));
    }

    let lines: Vec<_> = body.lines().collect();
    let last_update = lines.iter().rposition(|line| line.starts_with(END));
    let mut present = HashSet::new();
    for line in &lines {
        match line.strip_prefix(REMOVED) {
            Some(removed) => present.remove(removed),
            None => present.insert(*line),
        };
    }

    let mut state = ConsumerState::new("", 0);
    for (index, line) in lines.iter().enumerate().skip(1) {
        let is_current = if is_incremental(line) {
            present.remove(line)
        } else {
            line.starts_with("topic|") || last_update.is_none_or(|end| index > end)
        };
        if is_current && !line.is_empty() && !line.starts_with('#') && !line.starts_with(REMOVED) {
            parse_line(&mut state, line).ok_or(DecodeError::Line(index + 1))?;
        }
    }

    // An update may have moved the position in a partition back.
    if last_update.is_some() {
        let next_offsets = &state.next_offsets;
        state.processed.retain(|(_, partition), offset| {
            next_offsets
                .get(partition)
                .is_some_and(|next| *offset < *next)
        });
    }
    Ok(state)
}

/// Returns the content up to its last whole `end` line, or all of it if it has none.
fn without_interrupted_update(content: &[u8]) -> &[u8] {
    let mut position = 0;
    let mut length = content.len();
    for line in content.split_inclusive(|byte| *byte == b'\n') {
        position += line.len();
        let is_whole = line.ends_with(b"\n") || line.ends_with(EDITED.as_bytes());
        if line.starts_with(END.as_bytes()) && is_whole {
            length = position;
        }
    }
    &content[..length]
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
        "failure" => {
            let (failed_ms, heartbeat) = rest.split_once('|')?;
            state
                .job_failures_ms
                .insert(heartbeat.to_owned(), failed_ms.parse().ok()?);
        }
        "silence" => state
            .silences
            .extend(restore_silence(serde_json::from_str(rest).ok()?)),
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

/// A silence may have become invalid since it was saved, because an update of the host has removed its time zone. That
/// is no sign of a corrupt file.
fn restore_silence(definition: SilenceStatus) -> Option<Silence> {
    let rule = definition.rule.clone();
    Silence::try_from(definition)
        .inspect_err(|error| {
            tracing::warn!(rule, %error, "a silence is no longer valid, and has ended; create it again");
        })
        .ok()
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
                exited_ms: 15,
                resolved_ms: 0,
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
        state.job_failures_ms.insert("backup".to_owned(), 16);
        let silence = SilenceStatus {
            rule: "+".to_owned(),
            r#match: "metrics/#".to_owned(),
            until: Some(13),
            ..SilenceStatus::default()
        };
        state.silences.push(silence.try_into().expect("a silence"));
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
    fn a_silence_in_a_time_zone_that_the_host_lacks_costs_no_other_state() {
        let text = String::from_utf8(encode(&example_state())).expect("text");
        let (body, _) = text.rsplit_once("end|").expect("an end");
        let schedule = json!({"cron": "0 2 * * *", "duration": "1h", "zone": "Mars/Olympus"});
        let silence = json!({"rule": "+", "match": "#", "schedule": schedule});

        let edited = format!("{body}silence|{silence}\nend|edited\n");
        assert_eq!(decode(edited.as_bytes()), Ok(example_state()));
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
