//! Translates between Kafka's topic names and AKLight's topics and patterns.
//!
//! Kafka allows only letters, digits, `.`, `_` and `-`. So `a/b` is spelled `a.b`, `+` is `_any_`, `#` is `_all_`, and
//! any other byte is `_xHH_`. A name that contains `/`, `+` or `#` is taken as it is.

use std::fmt::Write as _;

use aklight_common::Pattern;

use super::error::{INVALID_TOPIC, KafkaError};

/// The maximum length of a name that Kafka's clients accept, in bytes.
pub(super) const NAME_BYTES_MAX: usize = 249;

const WILDCARDS: [(&str, &str); 2] = [("+", "_any_"), ("#", "_all_")];

/// Translates a Kafka topic name into an AKLight topic or pattern.
pub(super) fn to_pattern(name: &str) -> Result<Pattern, KafkaError> {
    let invalid =
        |reason: &dyn std::fmt::Display| KafkaError::new(INVALID_TOPIC, reason.to_string());
    if name.contains(['/', '+', '#']) {
        return Pattern::new(name).map_err(|error| invalid(&error));
    }

    let mut text = Vec::with_capacity(name.len() + 1);
    for level in name.split('.') {
        let wildcard = WILDCARDS.iter().find(|(_, alias)| *alias == level);
        let mut rest = wildcard.map_or(level, |(symbol, _)| symbol).as_bytes();
        while let Some(first) = rest.first() {
            let (byte, length) = parse_escape(rest).map_or((*first, 1), |byte| (byte, 5));
            text.push(byte);
            rest = &rest[length..];
        }
        text.push(b'/');
    }

    text.pop();
    let text = std::str::from_utf8(&text).map_err(|error| invalid(&error))?;
    Pattern::new(text).map_err(|error| invalid(&error))
}

/// If `text` begins with an escape of the form `_xHH_`, returns the byte that it encodes.
fn parse_escape(text: &[u8]) -> Option<u8> {
    let [b'_', b'x', high, low, b'_', ..] = text else {
        return None;
    };
    let digit = |digit: &u8| char::from(*digit).to_digit(16);
    u8::try_from(digit(high)? * 16 + digit(low)?).ok()
}

/// Translates an AKLight topic or pattern into a name that has only the characters that Kafka allows.
pub(super) fn to_kafka_name(pattern: &str) -> String {
    let mut name = String::with_capacity(pattern.len() + 1);
    for level in pattern.split('/') {
        if let Some((_, alias)) = WILDCARDS.iter().find(|(symbol, _)| *symbol == level) {
            name.push_str(alias);
        } else {
            put_level(&mut name, level);
        }
        name.push('.');
    }
    name.pop();
    name
}

fn put_level(name: &mut String, level: &str) {
    let is_plain = |byte: &u8| byte.is_ascii_alphanumeric() || *byte == b'-';
    let like_wildcard = WILDCARDS.iter().any(|(_, alias)| *alias == level);
    for (index, byte) in level.bytes().enumerate() {
        // An underscore must be escaped if the output would otherwise read as `_xHH_`. Any byte that is not plain
        // supplies the final `_`, because it is either `_` or becomes an escape that begins with `_`.
        let like_escape = || match level.as_bytes()[index..] {
            [_, b'x', high, low, next, ..] => {
                high.is_ascii_hexdigit() && low.is_ascii_hexdigit() && !is_plain(&next)
            }
            _ => false,
        };
        if is_plain(&byte) || byte == b'_' && !(like_wildcard && index == 0 || like_escape()) {
            name.push(char::from(byte));
        } else {
            // Writing to a `String` cannot fail.
            let _ = write!(name, "_x{byte:02x}_");
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn both_spellings_name_the_same_topic() {
        for (native, kafka) in [
            ("metrics/docker/+/cpu", "metrics.docker._any_.cpu"),
            ("metrics/#", "metrics._all_"),
            ("logs/my.app/a_b", "logs.my_x2e_app.a_b"),
            ("a/_all_", "a._x5f_all_"),
        ] {
            assert_eq!(to_kafka_name(native), kafka);
            assert_eq!(to_pattern(kafka), to_pattern(native));
            assert_eq!(to_pattern(kafka).expect("valid").as_str(), native);
        }
        assert_eq!(
            to_pattern("a..b").map_err(|error| error.code),
            Err(INVALID_TOPIC)
        );
    }

    proptest! {
        #[test]
        fn a_topic_round_trips_through_its_kafka_name(topic in "(_x2e|_all_|[_x2e.é$ ]){1,6}(/(_x2e|_any_|[_xa.]){1,4}){0,2}") {
            let name = to_kafka_name(&topic);
            prop_assert!(name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte)));
            let pattern = to_pattern(&name).expect("valid");
            prop_assert_eq!(pattern.as_str(), topic);
        }
    }
}
