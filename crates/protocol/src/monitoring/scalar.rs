//! Reads the numbers, texts and flags in the records of a producer.
//!
//! These records are frequent. So unlike [`or_default`](super::or_default), the functions here do not copy the JSON of
//! a field, and allocate only for a text.

use std::fmt;

use serde::Deserializer;
use serde::de::{DeserializeOwned, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde_json::Value;

/// Reads a number or a text, or returns the default if the value has another type. If an integer is expected, the
/// fraction of a number is dropped.
pub(super) fn scalar<'de, D, T>(field: D) -> Result<T, D::Error>
where
    D: Deserializer<'de>,
    T: DeserializeOwned + Default,
{
    let value = field.deserialize_any(ScalarVisitor)?;
    Ok(convert(value).unwrap_or_default())
}

fn convert<T: DeserializeOwned>(value: Value) -> Option<T> {
    let number = value.as_f64();
    if let Ok(converted) = T::deserialize(value) {
        return Some(converted);
    }

    let truncated = number? as i64;
    T::deserialize(Value::from(truncated)).ok()
}

/// Reads a boolean, or returns the default if the value has another type. A producer writes it as 1 or 0, because
/// alert rules compare numbers.
pub(super) fn flag<'de, D, T>(field: D) -> Result<T, D::Error>
where
    D: Deserializer<'de>,
    T: From<bool> + Default,
{
    Ok(match field.deserialize_any(ScalarVisitor)? {
        Value::Bool(is_set) => T::from(is_set),
        Value::Number(number) => T::from(number.as_f64() != Some(0.0)),
        _ => T::default(),
    })
}

/// Reads any value, but returns null for a list or an object, so that their size does not matter.
struct ScalarVisitor;

impl<'de> Visitor<'de> for ScalarVisitor {
    type Value = Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("any value")
    }

    fn visit_unit<E>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }

    fn visit_bool<E>(self, is_set: bool) -> Result<Value, E> {
        Ok(Value::from(is_set))
    }

    fn visit_i64<E>(self, number: i64) -> Result<Value, E> {
        Ok(Value::from(number))
    }

    fn visit_u64<E>(self, number: u64) -> Result<Value, E> {
        Ok(Value::from(number))
    }

    fn visit_f64<E>(self, number: f64) -> Result<Value, E> {
        Ok(Value::from(number))
    }

    fn visit_str<E>(self, text: &str) -> Result<Value, E> {
        Ok(Value::from(text))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, items: A) -> Result<Value, A::Error> {
        IgnoredAny.visit_seq(items)?;
        Ok(Value::Null)
    }

    fn visit_map<A: MapAccess<'de>>(self, fields: A) -> Result<Value, A::Error> {
        IgnoredAny.visit_map(fields)?;
        Ok(Value::Null)
    }
}
