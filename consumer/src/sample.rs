//! Parses a payload as a sample. The payload is either a flat JSON object with a numeric field `value`,
//! or just a number.

use serde_json::{Map, Value};

/// The field that a rule compares if the rule names no field. Source: MONITORING.md.
pub const VALUE: &str = "value";

/// The sampling interval, in milliseconds, that is assumed if a sample does not state one. Source: MONITORING.md.
pub const INTERVAL_MS_DEFAULT: u64 = 1_000;

/// A measured sample.
#[derive(Debug, Clone, PartialEq)]
pub struct Sample {
    /// When the sample was measured, by the clock of the machine that measured it, or `None` if the payload does not
    /// contain the time.
    pub at_ms: Option<u64>,
    /// Whether the sample could not be sent when it was measured.
    pub late: bool,
    /// Whether the sample was delayed before it arrived here, because it could not be sent or because no consumer was
    /// running.
    pub waited: bool,
    /// The time between two samples of the topic.
    pub interval_ms: u64,
    /// The number that a rule compares.
    pub value: f64,
    /// The unit of the number. It may be empty.
    pub unit: String,
    fields: Map<String, Value>,
}

/// The reason why a payload is not a sample.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SampleError {
    /// The payload is neither a JSON object nor a number.
    #[error("the payload is neither a JSON object nor a number ({0})")]
    NotJson(String),
    /// The payload has no number called `value`.
    #[error("the payload has no number called \"value\"")]
    NoValue,
}

impl Sample {
    /// Parses a payload.
    ///
    /// # Errors
    /// The reason why the payload is not a sample.
    pub fn parse(payload: &[u8]) -> Result<Self, SampleError> {
        let fields = match serde_json::from_slice(payload) {
            Ok(Value::Object(fields)) => fields,
            // People and scripts may send the value alone.
            Ok(Value::Number(value)) => Map::from_iter([(VALUE.to_owned(), value.into())]),
            Ok(other) => return Err(SampleError::NotJson(format!("it is {other}"))),
            Err(error) => return Err(SampleError::NotJson(error.to_string())),
        };
        let value = fields.get(VALUE).and_then(Value::as_f64).ok_or(SampleError::NoValue)?;
        let at_ms = fields.get("ts").and_then(Value::as_u64);
        let late = fields.get("late").and_then(Value::as_bool).unwrap_or(false);
        let interval_ms = fields.get("interval_ms").and_then(Value::as_u64);
        let interval_ms = interval_ms.unwrap_or(INTERVAL_MS_DEFAULT);
        let unit = fields.get("unit").and_then(Value::as_str).unwrap_or_default().to_owned();
        Ok(Self { at_ms, late, waited: late, interval_ms, value, unit, fields })
    }

    /// Returns the number in a field of the payload, if there is one.
    #[must_use]
    pub fn number(&self, field: &str) -> Option<f64> {
        self.fields.get(field).and_then(Value::as_f64)
    }

    /// Returns a copy of the sample in which the field `field` is set to `number`.
    #[must_use]
    pub fn with_number(&self, field: &str, number: usize) -> Self {
        let mut sample = self.clone();
        sample.fields.insert(field.to_owned(), number.into());
        sample
    }

    /// Returns the text in a field of the payload, if there is one. A boolean is returned as `true` or `false`.
    #[must_use]
    pub fn word(&self, field: &str) -> Option<&str> {
        match self.fields.get(field)? {
            Value::String(text) => Some(text),
            Value::Bool(true) => Some("true"),
            Value::Bool(false) => Some("false"),
            _ => None,
        }
    }

    /// Returns the boolean in a field of the payload, which may also be written as 1 or 0.
    #[must_use]
    pub fn flag(&self, field: &str) -> Option<bool> {
        let value = self.fields.get(field)?;
        value.as_bool().or(match value.as_f64() {
            Some(1.0) => Some(true),
            Some(0.0) => Some(false),
            _ => None,
        })
    }

    /// Returns the numbers of a list in the payload. The result is empty if there is no list of that name.
    pub fn numbers(&self, field: &str) -> impl Iterator<Item = f64> {
        let list = self.fields.get(field).and_then(Value::as_array);
        list.into_iter().flatten().filter_map(Value::as_f64)
    }

    /// Returns the name and the text of every field whose value is a text.
    pub fn words(&self) -> impl Iterator<Item = (&str, &str)> {
        self.fields.iter().filter_map(|(name, value)| Some((name.as_str(), value.as_str()?)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sample_has_a_value_and_perhaps_a_time_and_a_unit() {
        let sample =
            Sample::parse(br#"{"ts":5,"value":12,"unit":"%","fs_used_percent":3.5,"late":true}"#)
                .expect("a sample");
        assert_eq!((sample.at_ms, sample.value, sample.unit.as_str()), (Some(5), 12.0, "%"));
        assert_eq!((sample.late, sample.interval_ms), (true, 1_000));
        assert_eq!(sample.number("fs_used_percent"), Some(3.5));
        assert_eq!(sample.number("late"), None);
        assert_eq!((sample.word("late"), sample.word("unit")), (Some("true"), Some("%")));
        assert_eq!((sample.flag("late"), sample.flag("value")), (Some(true), None));
        assert_eq!((sample.word("value"), sample.word("none")), (None, None));
        let bare = Sample::parse(br#"{"value":1,"interval_ms":60000}"#).expect("a sample");
        assert_eq!((bare.at_ms, bare.late, bare.interval_ms), (None, false, 60_000));
    }

    #[test]
    fn what_is_no_sample_says_why() {
        assert_eq!(Sample::parse(b" 42").expect("a sample").value, 42.0);
        for broken in [&b""[..], b"{", b"[1]", b"\xff", b"null"] {
            assert!(matches!(Sample::parse(broken), Err(SampleError::NotJson(_))));
        }
        for broken in [&b"{}"[..], br#"{"value":"1"}"#, br#"{"value":null}"#] {
            assert_eq!(Sample::parse(broken), Err(SampleError::NoValue));
        }
    }
}
