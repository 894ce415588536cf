//! Serializes a float as a JSON number, or as `"NaN"`, `"+Inf"`, `"-Inf"` or `"stale"`, for which JSON has none.

use std::fmt;

use serde::de::{Error, Visitor};
use serde::{Deserializer, Serializer};

use crate::float::{STALE, format_float, is_stale};

pub fn serialize<S: Serializer>(value: &f64, serializer: S) -> Result<S::Ok, S::Error> {
    match *value {
        value if (value as i64 as f64).to_bits() == value.to_bits() && value.abs() < 1e15 => {
            serializer.serialize_i64(value as i64)
        }
        value if value.is_finite() => serializer.serialize_f64(value),
        value if is_stale(value) => serializer.serialize_str("stale"),
        value => serializer.serialize_str(&format_float(value)),
    }
}

pub fn from_text(text: &str) -> Option<f64> {
    if text == "stale" {
        Some(STALE)
    } else {
        text.parse().ok()
    }
}

pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<f64, D::Error> {
    deserializer.deserialize_any(FloatVisitor)
}

struct FloatVisitor;

impl Visitor<'_> for FloatVisitor {
    type Value = f64;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a number")
    }

    fn visit_f64<E>(self, value: f64) -> Result<f64, E> {
        Ok(value)
    }

    fn visit_i64<E>(self, value: i64) -> Result<f64, E> {
        Ok(value as f64)
    }

    fn visit_u64<E>(self, value: u64) -> Result<f64, E> {
        Ok(value as f64)
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<f64, E> {
        from_text(text).ok_or_else(|| Error::custom("not a number"))
    }
}
