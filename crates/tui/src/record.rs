//! Reads the names of containers, and the measured values in the payloads of a broker's response.
//!
//! docs/reference/monitoring.md describes the format. Unknown fields are ignored, because a producer of a later version
//! may send more fields. Malformed fields are ignored too, because a faulty producer must not crash this
//! program. Does no I/O.

use aklight_cli_support::output::printable;
use serde_json::Value;

/// Identifies a container by the producer that measures it and by its name. Both are spelled as in topic names.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct ContainerKey {
    /// The name of the producer. It identifies the container's host.
    pub producer: String,
    /// The container's name, escaped for use as a level of a topic.
    pub container: String,
}

impl ContainerKey {
    pub fn new(producer: &str, container: &str) -> Self {
        Self {
            producer: producer.to_owned(),
            container: container.to_owned(),
        }
    }

    /// Returns the topic of one of the container's metrics.
    pub fn topic(&self, metric: &str) -> String {
        format!(
            "metrics/docker/{}/{}/{metric}",
            self.producer, self.container
        )
    }

    /// Returns the container's name without escapes.
    pub fn name(&self) -> String {
        unescape(&self.container)
    }
}

/// A record's payload.
#[derive(Debug, Clone, Copy)]
pub struct JsonPayload<'a> {
    fields: &'a Value,
}

impl<'a> JsonPayload<'a> {
    pub fn new(fields: &'a Value) -> Self {
        Self { fields }
    }

    /// Returns a field as a finite number. A bool counts as 0 or 1.
    pub fn number(&self, field: &str) -> Option<f64> {
        match self.fields.get(field)? {
            Value::Bool(value) => Some(f64::from(u8::from(*value))),
            value => value.as_f64().filter(|number| number.is_finite()),
        }
    }

    /// Returns a field as a number, and 0 if the field is missing or negative.
    pub fn amount(&self, field: &str) -> f64 {
        self.number(field).unwrap_or(0.0).max(0.0)
    }

    /// Returns a field as a number above 0. Producers write 0 for a limit or a count that they do not have.
    pub fn positive(&self, field: &str) -> Option<f64> {
        self.number(field).filter(|number| *number > 0.0)
    }

    /// Returns a field as an unsigned integer; 0 if there is none.
    pub fn count(&self, field: &str) -> u64 {
        let value = self.fields.get(field);
        value
            .and_then(Value::as_u64)
            .unwrap_or_else(|| self.amount(field) as u64)
    }

    /// Returns a field as text that is safe to print in a terminal; empty if there is none.
    pub fn text(&self, field: &str) -> String {
        match self.fields.get(field) {
            Some(Value::String(text)) => printable(text.as_bytes()),
            Some(Value::Null) | None => String::new(),
            Some(other) => printable(other.to_string().as_bytes()),
        }
    }

    /// Whether a field is `true` or a number other than 0.
    pub fn flag(&self, field: &str) -> bool {
        self.number(field).is_some_and(|number| number != 0.0)
    }

    /// Returns the numbers in an array field. Only the first `max` elements are read, and those that are not numbers
    /// are skipped.
    pub fn numbers(&self, field: &str, max: usize) -> Vec<f64> {
        let list = self.fields.get(field).and_then(Value::as_array);
        list.into_iter()
            .flatten()
            .take(max)
            .filter_map(Value::as_f64)
            .collect()
    }
}

/// Decodes a name that was escaped for use in a topic. Control characters are made visible.
pub fn unescape(level: &str) -> String {
    printable(aklight_common::topic::unescape(level))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_unescaped_with_control_characters_made_visible() {
        assert_eq!(unescape("a%2Fb%25"), "a/b%");
        assert_eq!(unescape("a%1B[2J"), "a\\u{1b}[2J");
        assert_eq!(unescape("100%"), "100%");
        assert_eq!(unescape("%zz%+1"), "%zz%+1");
        assert_eq!(unescape("%C3%A9"), "é");
    }
}
