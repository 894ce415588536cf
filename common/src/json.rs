//! Reads JSON that a client has written.
//!
//! A [`Value`] can take a hundred times the size of its text, and [`RESERVED_KEY`] defeats the parser's limit on depth.
//! So such JSON is read into a type that has no `Value`, by [`field`], by [`parse_value`] with a budget, or by
//! [`from_slice`].

use std::fmt;

use serde::de::{Error as _, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer};
use serde_json::Value;
use serde_json::value::RawValue;

use crate::budget::{Budget, BudgetError};

/// Upper bounds for the memory in a [`Value`], in bytes. An object allocates a node of `BTreeMap` for eleven fields,
/// and a list space for four items. Both may be half empty, and each name and each text is an allocation of its own.
const OBJECT_BYTES: usize = 700;
const FIELD_BYTES: usize = 100;
const LIST_BYTES: usize = 200;
const ITEM_BYTES: usize = 100;

/// The most memory that a [`Value`] may take without a budget, in bytes. It suffices for the longest string in a
/// record.
const VALUE_BYTES_MAX: usize = 64 << 20;

/// If an object begins with this key, serde_json reads its string into a [`Value`] as JSON, and begins to count the
/// depth again. So a short text could overflow the stack. The feature `raw_value` causes this, and axum needs it.
pub const RESERVED_KEY: &str = "$serde_json::private::RawValue";

/// Parses a text into a type that is or contains a [`Value`], within a fixed limit on memory.
///
/// # Errors
/// If the text is not valid for the type, has [`RESERVED_KEY`], or would take more than 64 MiB.
pub fn from_slice<'a, T: Deserialize<'a>>(json: &'a [u8]) -> serde_json::Result<T> {
    let may_be_too_large = json.len() > VALUE_BYTES_MAX / (OBJECT_BYTES + 1);
    if may_be_too_large && value_bytes(json) > VALUE_BYTES_MAX {
        return Err(serde_json::Error::custom("the JSON has too many values"));
    }
    check_keys(json)?;
    serde_json::from_slice(json)
}

/// Checks that a text does not have [`RESERVED_KEY`]. Most texts need not be parsed for that.
///
/// # Errors
/// If the text has the key. An invalid text may fail too.
pub fn check_keys(json: &[u8]) -> serde_json::Result<()> {
    if memchr::memchr2(b'$', b'\\', json).is_some() {
        serde_json::from_slice::<Depth>(json)?;
    }
    Ok(())
}

/// Parses a text, and charges the result to a budget first. Returns `None` if the text is not JSON.
///
/// # Errors
/// If the budget is exhausted.
pub fn parse_value(json: &[u8], budget: &Budget) -> Result<Option<Value>, BudgetError> {
    budget.charge(value_bytes(json))?;
    if check_keys(json).is_err() {
        return Ok(None);
    }
    Ok(serde_json::from_slice(json).ok())
}

/// Returns an upper bound for the memory that a text takes as a [`Value`], in bytes.
#[must_use]
pub fn value_bytes(json: &[u8]) -> usize {
    let mut bytes = json.len();
    for byte in structural_bytes(json) {
        bytes += match byte {
            b'{' => OBJECT_BYTES,
            b':' => FIELD_BYTES,
            b'[' => LIST_BYTES,
            b',' => ITEM_BYTES,
            _ => 0,
        };
    }
    bytes
}

/// Returns the number of levels of nesting, or `None` if [`parse_value`] would not accept the text. A number has 0.
#[must_use]
pub fn depth(json: &[u8]) -> Option<usize> {
    serde_json::from_slice(json).ok().map(|Depth(depth)| depth)
}

/// Unlike [`IgnoredAny`], it refuses numbers that are out of range and invalid escapes, on which other parsers fail
/// too.
struct Depth(usize);

impl<'de> Deserialize<'de> for Depth {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(Self(0))
    }
}

impl<'de> Visitor<'de> for Depth {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("any value")
    }

    fn visit_unit<E>(self) -> Result<Self, E> {
        Ok(self)
    }

    fn visit_bool<E>(self, _: bool) -> Result<Self, E> {
        Ok(self)
    }

    fn visit_i64<E>(self, _: i64) -> Result<Self, E> {
        Ok(self)
    }

    fn visit_u64<E>(self, _: u64) -> Result<Self, E> {
        Ok(self)
    }

    fn visit_f64<E>(self, _: f64) -> Result<Self, E> {
        Ok(self)
    }

    fn visit_str<E>(self, _: &str) -> Result<Self, E> {
        Ok(self)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Self, A::Error> {
        let mut deepest = 0;
        while let Some(Self(depth)) = items.next_element()? {
            deepest = deepest.max(depth);
        }
        Ok(Self(deepest + 1))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut fields: A) -> Result<Self, A::Error> {
        let mut deepest = 0;
        while let Some((AllowedKey, Self(depth))) = fields.next_entry()? {
            deepest = deepest.max(depth);
        }
        Ok(Self(deepest + 1))
    }
}

/// Any key but [`RESERVED_KEY`].
struct AllowedKey;

impl<'de> Deserialize<'de> for AllowedKey {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_str(Self)
    }
}

impl Visitor<'_> for AllowedKey {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a key")
    }

    fn visit_str<E: serde::de::Error>(self, key: &str) -> Result<Self, E> {
        if key == RESERVED_KEY {
            return Err(E::custom(format_args!("the key {key} is reserved")));
        }
        Ok(self)
    }
}

/// Returns the bytes that are not inside a string.
fn structural_bytes(json: &[u8]) -> impl Iterator<Item = u8> {
    let mut is_in_string = false;
    let mut is_escaped = false;
    json.iter().copied().filter(move |byte| {
        if is_escaped {
            is_escaped = false;
        } else if *byte == b'\\' {
            is_escaped = true;
        } else if *byte == b'"' {
            is_in_string = !is_in_string;
        }
        !is_in_string
    })
}

/// Returns a top-level field, if the text is a JSON object that has it. Of several with that name, the last one counts.
#[must_use]
pub fn field<'a>(json: &'a [u8], name: &str) -> Option<&'a RawValue> {
    let mut deserializer = serde_json::Deserializer::from_slice(json);
    let value = deserializer.deserialize_map(FieldVisitor { name }).ok()?;
    deserializer.end().ok()?;
    value
}

/// Like [`field`], if the field is a string.
#[must_use]
pub fn text_field(json: &[u8], name: &str) -> Option<String> {
    serde_json::from_str(field(json, name)?.get()).ok()
}

struct FieldVisitor<'a> {
    name: &'a str,
}

impl<'de> Visitor<'de> for FieldVisitor<'_> {
    type Value = Option<&'de RawValue>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Self::Value, A::Error> {
        let mut found = None;
        while let Some(name) = map.next_key::<String>()? {
            if name == self.name {
                found = Some(map.next_value()?);
            } else {
                map.next_value::<IgnoredAny>()?;
            }
        }
        Ok(found)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_small_objects_exceed_a_budget_that_a_text_of_their_size_does_not() {
        let objects = format!("[{}0]", r#"{"":0},"#.repeat(1000));
        let text = serde_json::to_string(&objects).expect("a string");
        let parse = |json: &str| parse_value(json.as_bytes(), &Budget::from_bytes(100_000));
        assert_eq!(parse(&objects), Err(BudgetError::Memory(100_000)));
        assert_eq!(parse(&text), Ok(Some(objects.into())));
        assert_eq!(parse("{"), Ok(None));
    }

    #[test]
    fn json_inside_a_string_is_never_parsed() {
        for key in [RESERVED_KEY, &RESERVED_KEY.replace('$', "\\u0024")] {
            let json = format!(r#"[{{"{key}":"[1]"}}]"#);
            let json = json.as_bytes();
            let unchecked: Value = serde_json::from_slice(json).expect("JSON");
            assert_eq!(
                unchecked,
                serde_json::json!([[1]]),
                "the key has lost its meaning"
            );

            assert!(from_slice::<Value>(json).is_err());
            assert_eq!(parse_value(json, &Budget::unlimited()), Ok(None));
            assert_eq!(depth(json), None);
        }

        let harmless = serde_json::json!({ "$ref": RESERVED_KEY });
        let parsed: Value = from_slice(harmless.to_string().as_bytes()).expect("JSON");
        assert_eq!(parsed, harmless);
    }

    #[test]
    fn values_without_a_budget_have_a_fixed_limit() {
        let objects = format!("[{}0]", r#"{"":0},"#.repeat(100_000));
        assert!(from_slice::<Value>(objects.as_bytes()).is_err());

        let text = serde_json::to_vec(&objects).expect("a string");
        assert_eq!(from_slice::<Value>(&text).expect("a string"), objects);
    }

    #[test]
    fn only_valid_json_has_a_depth() {
        assert_eq!(depth(br#""[""#), Some(0));
        assert_eq!(depth(br#"{"a":[null,true,-1,1,0.5,[]],"b":{}}"#), Some(3));
        for invalid in ["[", "1e999", r#""\ud800""#, &"[".repeat(100_000)] {
            assert_eq!(depth(invalid.as_bytes()), None);
        }
    }

    #[test]
    fn only_a_top_level_field_of_an_object_is_found() {
        let state = |json: &str| text_field(json.as_bytes(), "state");
        assert_eq!(
            state(r#"{"state":"a","x":{"state":"b"},"st\u0061te":"c"}"#).as_deref(),
            Some("c")
        );

        for other in [
            r#"["a"]"#,
            r#"{"state":1}"#,
            r#"{"x":{"state":"a"}}"#,
            r#"{"state":"a"} x"#,
        ] {
            assert_eq!(state(other), None, "{other}");
        }
    }
}
