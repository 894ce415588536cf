//! Encodes and decodes the state file, a text file in which a consumer keeps its state between runs.
//!
//! Each line begins with a word that says what it holds. The fields after it are separated by `|`, which no topic
//! contains. In some lines, a JSON object takes the whole rest of the line.
//!
//! ```text
//! AKLIGHT-CONSUMER|2
//! # …what the lines mean, for people…
//! consumer|consumer1
//! producer|consumer1.alerts.1795229527000|next sequence number of a record|next id of a message
//! partition|number|next offset
//! topic|name of the topic|partition|last processed offset
//! labels|{JSON}         the labels of a container that define rules
//! name|{JSON}           the last known name of a container
//! state|{JSON}          the state of a topic under a rule
//! rule|{JSON}           a rule that a person added
//! mute|{JSON}           a mute that a person set
//! acknowledged|{JSON}   an alert that a person acknowledged
//! stand-in|{JSON}       a channel that sent the message about an alert because another channel had failed
//! notice|{JSON}         a message to a person that is not delivered yet
//! announcement|{JSON}   a record about an alert that the broker has not stored yet
//! end|CRC-32C of all bytes before this line, in hexadecimal digits
//! ```
//!
//! A person can find the line of a topic with `grep 'topic|NAME'`. The last line holds a checksum,
//! because a changed digit in an offset would otherwise make the consumer silently skip or repeat
//! records.
//!
//! Files of version 1 have no `labels`, `name`, `rule`, `mute`, `acknowledged` and `stand-in` lines. They are read in
//! the same way.

use std::fmt::Write as _;

use aklight_common::{Offset, PartitionId, Topic};

use super::Memory;

const HEADER: &str = "AKLIGHT-CONSUMER|2";
const HEADER_OF_1: &str = "AKLIGHT-CONSUMER|1";
const COMMENT: &str = "\
# State of aklight-consumer: the records that it has processed, and the messages that it must send.
# partition|number|next offset to process
# topic|name|partition|last offset processed
# To edit this file, stop the consumer first, and replace the last line with 'end|edited'.
";
/// The word that a person writes in place of the checksum after editing the file.
const EDITED: &str = "edited";

/// Why a text is not a valid state file.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    /// The first line is not the header of a known version of the file format.
    #[error("it does not begin with '{HEADER}'")]
    Header,
    /// The file is not valid UTF-8.
    #[error("it is not UTF-8 text")]
    NotText,
    /// The last line is missing, or its checksum is wrong.
    #[error("its checksum does not match its content")]
    Checksum,
    /// A line that cannot be read.
    #[error("line {0} cannot be read")]
    Line(usize),
}

/// Returns the state of a consumer as the content of its state file.
pub(super) fn encode(memory: &Memory) -> Vec<u8> {
    let mut text = format!("{HEADER}\n{COMMENT}");
    // Writing to a string cannot fail.
    let _ = writeln!(text, "consumer|{}", memory.consumer);
    let _ = writeln!(
        text,
        "producer|{}|{}|{}",
        memory.producer, memory.next_sequence, memory.next_notice
    );
    for (partition, next) in &memory.next {
        let _ = writeln!(text, "partition|{partition}|{next}");
    }
    for ((topic, partition), offset) in &memory.processed {
        let _ = writeln!(text, "topic|{topic}|{partition}|{offset}");
    }
    json_lines(&mut text, "labels", &memory.labels);
    json_lines(&mut text, "name", &memory.names);
    json_lines(&mut text, "state", &memory.standings);
    json_lines(&mut text, "rule", &memory.rules);
    json_lines(&mut text, "mute", &memory.mutes);
    json_lines(&mut text, "acknowledged", &memory.acknowledged);
    json_lines(&mut text, "stand-in", &memory.stand_ins);
    json_lines(&mut text, "notice", &memory.notices);
    json_lines(&mut text, "announcement", &memory.announcements);
    let checksum = crc32c::crc32c(text.as_bytes());
    let _ = writeln!(text, "end|{checksum:08x}");
    text.into_bytes()
}

fn json_lines<'a, T: serde::Serialize + 'a>(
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
pub(super) fn decode(content: &[u8]) -> Result<Memory, DecodeError> {
    let text = std::str::from_utf8(content).map_err(|_| DecodeError::NotText)?;
    if !matches!(text.lines().next(), Some(HEADER | HEADER_OF_1)) {
        return Err(DecodeError::Header);
    }
    let body_end = text.trim_end().rfind('\n').ok_or(DecodeError::Checksum)? + 1;
    let (body, end) = text.split_at(body_end);
    let checksum = format!("{:08x}", crc32c::crc32c(body.as_bytes()));
    match end.trim_end().strip_prefix("end|") {
        Some(EDITED) => {}
        Some(given) if given == checksum => {}
        _ => return Err(DecodeError::Checksum),
    }
    let mut memory = Memory::new("", 0);
    for (n, line) in body.lines().enumerate().skip(1) {
        if !line.is_empty() && !line.starts_with('#') {
            read_line(&mut memory, line).ok_or(DecodeError::Line(n + 1))?;
        }
    }
    Ok(memory)
}

fn read_line(memory: &mut Memory, line: &str) -> Option<()> {
    let (kind, rest) = line.split_once('|')?;
    let mut fields = rest.split('|');
    match kind {
        "consumer" => memory.consumer = rest.to_owned(),
        "producer" => {
            memory.producer = fields.next()?.to_owned();
            memory.next_sequence = fields.next()?.parse().ok()?;
            memory.next_notice = fields.next()?.parse().ok()?;
        }
        "partition" => {
            let partition = PartitionId(fields.next()?.parse().ok()?);
            memory.next.insert(partition, Offset(fields.next()?.parse().ok()?));
        }
        "topic" => {
            let topic = Topic::new(fields.next()?).ok()?;
            let partition = PartitionId(fields.next()?.parse().ok()?);
            let offset = Offset(fields.next()?.parse().ok()?);
            memory.processed.insert((topic, partition), offset);
        }
        "labels" => memory.labels.push(serde_json::from_str(rest).ok()?),
        "name" => memory.names.push(serde_json::from_str(rest).ok()?),
        "rule" => memory.rules.push(serde_json::from_str(rest).ok()?),
        "mute" => memory.mutes.push(serde_json::from_str(rest).ok()?),
        "acknowledged" => memory.acknowledged.push(serde_json::from_str(rest).ok()?),
        "stand-in" => memory.stand_ins.push_back(serde_json::from_str(rest).ok()?),
        "state" => memory.standings.push(serde_json::from_str(rest).ok()?),
        "notice" => memory.notices.push(serde_json::from_str(rest).ok()?),
        "announcement" => memory.announcements.push_back(serde_json::from_str(rest).ok()?),
        _ => return None,
    }
    Some(())
}

#[cfg(test)]
pub(super) mod tests {
    use aklight_common::Pattern;

    use super::*;
    use crate::alerts::actions::{Acknowledged, Mute};
    use crate::alerts::memory::{Announcement, Destination, Notice, StandIn, Standing};
    use crate::alerts::{Alert, Sense};
    use crate::rules::added::Added;
    use crate::rules::book::Labels;
    use crate::rules::condition::{Growth, Mean};
    use crate::rules::machine::{Phase, TopicState};
    use crate::rules::names::Names;
    use crate::rules::{Channel, Container, Kind, Severity};
    use crate::sample::Sample;

    fn grown() -> Growth {
        let mut growth = Growth::default();
        growth.take(1, 1.0, 1000);
        growth.take(2, 3.5, 1000);
        growth
    }

    pub(in crate::alerts) fn full() -> Memory {
        let mut memory = Memory::new("consumer1", 1_795_229_527_000);
        let topic = Topic::new("metrics/docker/producer 1/cpu").expect("a topic");
        memory.process(&topic, PartitionId(1), Offset(41));
        memory.standings.push(Standing {
            rule: "cpu-high".to_owned(),
            topic: topic.to_string(),
            state: TopicState {
                phase: Phase::Firing { since_ms: 7, said_ms: 9 },
                told: true,
                sample_ms: 8,
                heard_ms: 9,
                unheard_ms: 10,
                checked_ms: 0,
                interval_ms: 60_000,
                irregular: true,
                skipped: 0,
                missed: 0,
                value: 0.1 + 0.2,
                clear_since_ms: 11,
                ended_ms: 12,
                relapse_ms: 13,
                removed_ms: 14,
                reminder_owed: true,
                growth: grown(),
                mean: Mean::default(),
            },
        });
        let alert = Alert {
            kind: Kind::Fired,
            rule: "cpu-high".to_owned(),
            topic: topic.to_string(),
            severity: Severity::Critical,
            value: 93.5,
            unit: "%".to_owned(),
            measure: "used disk space".to_owned(),
            limit: "> 80".to_owned(),
            absence: false,
            since_ms: Some(7),
            at_ms: 8,
            late: false,
            sense: Sense::Growth,
            reason: String::new(),
            context: "exit code 137".to_owned(),
            said: String::new(),
        };
        memory.notify(Notice::new(0, Destination::Console, alert.clone()));
        let anna = Destination::WhatsApp { to: "whatsapp:+34600000089".to_owned() };
        memory.notify(Notice {
            more: vec![alert.clone()],
            due_ms: 12,
            fallback: vec![Channel::Email],
            reference: "[consumer1-2 x]".to_owned(),
            sid: Some("SM1".to_owned()),
            ..Notice::new(0, anna, alert)
        });
        memory.labels.push(Labels {
            container: Container { producer: "p".to_owned(), name: "web".to_owned() },
            labels: [("aklight.alert.memory".to_owned(), "> 90 | \n".to_owned())].into(),
        });
        let mut names = Names::default();
        let web = Container { producer: "p".to_owned(), name: "web".to_owned() };
        names.hear(&web, &Sample::parse(br#"{"value":1,"id":"a"}"#).expect("a sample"));
        memory.names = names.iter().collect();
        memory.rules.push(Added {
            rule: "shop-orders".to_owned(),
            r#match: "metrics/shop/orders".to_owned(),
            fire: "> 100".to_owned(),
            r#for: Some("5m".to_owned()),
            severity: None,
            by: "anna | \n".to_owned(),
        });
        memory.mutes.push(Mute {
            rule: "+".to_owned(),
            pattern: Pattern::new("metrics/#").expect("a pattern"),
            by: "anna".to_owned(),
            until_ms: 13,
            reason: String::new(),
        });
        memory.acknowledged.push(Acknowledged {
            rule: "cpu-high".to_owned(),
            topic: topic.clone(),
            by: "anna".to_owned(),
        });
        memory.stand_in(StandIn {
            rule: "cpu-high".to_owned(),
            topic: topic.to_string(),
            channel: Channel::Email,
            ended: true,
        });
        memory.announcements.push_back(Announcement {
            sequence: 1,
            topic: "alerts/cpu-high/x".to_owned(),
            payload: "{\"a\":\"|\\n\"}".to_owned(),
        });
        memory.next_sequence = 2;
        memory
    }

    #[test]
    fn what_is_written_is_read_back() {
        let memory = full();
        assert_eq!(decode(&encode(&memory)), Ok(memory));
    }

    /// The fixture is a state file that an earlier build wrote in version 1 of the format.
    #[test]
    fn a_file_of_version_1_is_read() {
        let memory = decode(include_bytes!("../../tests/fixtures/version1.offsets")).expect("read");
        assert_eq!((memory.next_sequence, memory.next_notice), (2, 3));
        assert_eq!(memory.next[&PartitionId(1)], Offset(42));
        assert_eq!(memory.standings[0].state.phase, Phase::Firing { since_ms: 7, said_ms: 9 });
        assert_eq!(memory.notices[0].destination, Destination::Console);
        assert_eq!(memory.notices[1].sid.as_deref(), Some("SM1"));
        assert_eq!((memory.notices[1].due_ms, memory.notices[1].alert.sense), (0, Sense::Value));
        assert_eq!(memory.announcements.len(), 1);
    }

    #[test]
    fn a_person_finds_topic_partition_and_offset() {
        let text = String::from_utf8(encode(&full())).expect("text");
        assert!(text.contains("\ntopic|metrics/docker/producer 1/cpu|1|41\n"), "{text}");
        assert!(text.contains("\npartition|1|42\n"), "{text}");
    }

    #[test]
    fn every_flipped_bit_and_every_cut_is_noticed() {
        let good = encode(&full());
        for at in 0..good.len() {
            // The test skips the last byte on purpose: it is only the final newline, and the file stays valid if that
            // is changed.
            let mut bad = good.clone();
            bad[at] ^= 1 << (at % 8);
            if at + 1 < good.len() {
                assert!(decode(&bad).is_err(), "bit flipped in byte {at}");
                assert!(decode(&good[..at]).is_err(), "cut at {at}");
            }
        }
    }

    #[test]
    fn an_edited_file_is_taken_where_it_says_so() {
        let text = String::from_utf8(encode(&full())).expect("text");
        let (body, _) = text.rsplit_once("end|").expect("an end");
        let edited = body.replace("partition|1|42", "partition|1|50") + "end|edited\n";
        let memory = decode(edited.as_bytes()).expect("read");
        assert_eq!(memory.next[&PartitionId(1)], Offset(50));
        let unmarked = text.replace("partition|1|42", "partition|1|50");
        assert_eq!(decode(unmarked.as_bytes()), Err(DecodeError::Checksum));
    }
}
