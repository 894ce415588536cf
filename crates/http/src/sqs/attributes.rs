//! Message attributes: their validation, their MD5 digest, and the record headers that store them.
//!
//! An attribute is stored as a header with the same name and value, so clients of other protocols see it. By default, a
//! header is read as an attribute of the type `String`, or `Binary` if it is not UTF-8. Other types are listed in one
//! more header, `sqs:types`, as a JSON object. The name of an attribute cannot contain `:`, so it never collides with
//! the headers that begin with `sqs:`.

use std::borrow::Cow;
use std::collections::BTreeMap;

use aklight_common::limits::HEADER_NAME_BYTES_MAX;
use aklight_common::record::{RecordAttributes, RecordAttributesBuf};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use md5::{Digest, Md5};
use serde::ser::SerializeMap;
use serde::{Deserialize, Serialize, Serializer};

use super::error::SqsError;

/// The header that stores the `MessageGroupId` of a message in a standard queue. The record's key is not used for this,
/// because messages with the same key are delivered in order.
pub(super) const GROUP_HEADER: &str = "sqs:group";
/// The header with the system attribute [`TRACE_NAME`].
pub(super) const TRACE_HEADER: &str = "sqs:trace";
/// The only system attribute that a sender can set.
pub(super) const TRACE_NAME: &str = "AWSTraceHeader";

const TYPES_HEADER: &str = "sqs:types";
const RESERVED_PREFIX: &str = "sqs:";
const STRING: &str = "String";
const BINARY: &str = "Binary";

/// The maximum number of attributes of a message, and the maximum length of a type. Amazon SQS has the same limits.
const ATTRIBUTES_MAX: usize = 10;
const TYPE_BYTES_MAX: usize = 256;

/// An attribute as a client sends it.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct MessageAttributeValue {
    data_type: String,
    string_value: Option<String>,
    binary_value: Option<String>,
}

/// The attributes of a message, ordered by name.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Attributes<'a>(BTreeMap<&'a str, Attribute<'a>>);

/// The data type and the value of one attribute. The value is UTF-8 unless the type is binary.
#[derive(Debug, PartialEq, Eq)]
struct Attribute<'a> {
    kind: Cow<'a, str>,
    value: Cow<'a, [u8]>,
}

impl<'a> Attributes<'a> {
    /// Checks the attributes that a client has sent.
    pub(super) fn check(
        input: &'a BTreeMap<String, MessageAttributeValue>,
    ) -> Result<Self, SqsError> {
        if input.len() > ATTRIBUTES_MAX {
            return Err(SqsError::invalid(format!(
                "A message must have at most {ATTRIBUTES_MAX} attributes."
            )));
        }
        let mut attributes = BTreeMap::new();
        for (name, input) in input {
            check_name(name)?;
            attributes.insert(name.as_str(), input.check(name)?);
        }
        Ok(Self(attributes))
    }

    /// Returns the attributes that these headers store, if their names pass `is_selected`. If a name occurs twice, the
    /// last header wins.
    pub(super) fn read(
        record_attributes: RecordAttributes<'a>,
        is_selected: impl Fn(&str) -> bool,
    ) -> Self {
        let types = record_attributes
            .headers()
            .find(|(name, _)| *name == TYPES_HEADER);
        let types = types.and_then(|(_, json)| serde_json::from_slice(json).ok());
        let types: BTreeMap<String, String> = types.unwrap_or_default();
        let is_attribute =
            |name: &str| !name.starts_with('$') && !name.starts_with(RESERVED_PREFIX);
        let headers = record_attributes
            .headers()
            .filter(|(name, _)| is_attribute(name) && is_selected(name));
        let attributes = headers.map(|(name, value)| {
            let kind = types
                .get(name)
                .map_or(STRING.into(), |kind| kind.clone().into());
            let mut attribute = Attribute {
                kind,
                value: value.into(),
            };
            if !attribute.is_binary() && std::str::from_utf8(value).is_err() {
                attribute.kind = BINARY.into();
            }
            (name, attribute)
        });
        Self(attributes.collect())
    }

    /// Adds the headers that store these attributes.
    pub(super) fn write(&self, record_attributes: &mut RecordAttributesBuf) {
        let mut types = serde_json::Map::new();
        for (name, Attribute { kind, value }) in &self.0 {
            record_attributes.push(name, value);
            if kind != STRING {
                types.insert((*name).to_owned(), kind.as_ref().into());
            }
        }

        if !types.is_empty() {
            record_attributes.push(
                TYPES_HEADER,
                serde_json::Value::Object(types).to_string().as_bytes(),
            );
        }
    }

    /// Adds an attribute of the type `String`.
    pub(super) fn add(&mut self, name: &'a str, text: &'a str) {
        self.0.insert(
            name,
            Attribute {
                kind: STRING.into(),
                value: text.as_bytes().into(),
            },
        );
    }

    /// Returns the value of an attribute, unless it is binary.
    pub(super) fn text(&self, name: &str) -> Option<&[u8]> {
        self.0
            .get(name)
            .filter(|attribute| !attribute.is_binary())
            .map(|attribute| &*attribute.value)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the bytes that count towards the size of the message.
    pub(super) fn bytes(&self) -> usize {
        self.0
            .iter()
            .map(|(name, attribute)| name.len() + attribute.kind.len() + attribute.value.len())
            .sum()
    }

    /// Returns the checksum that SDKs verify, if there are attributes. Its input is described in "Calculating the MD5
    /// message digest for message attributes" in the Amazon SQS Developer Guide.
    pub(super) fn md5(&self) -> Option<Md5Digest> {
        if self.is_empty() {
            return None;
        }
        let mut md5 = Md5::new();
        let add = |md5: &mut Md5, bytes: &[u8]| {
            md5.update(u32::try_from(bytes.len()).unwrap_or(u32::MAX).to_be_bytes());
            md5.update(bytes);
        };
        for (name, attribute) in &self.0 {
            add(&mut md5, name.as_bytes());
            add(&mut md5, attribute.kind.as_bytes());
            md5.update([if attribute.is_binary() { 2_u8 } else { 1 }]);
            add(&mut md5, &attribute.value);
        }
        Some(Md5Digest(md5.finalize().into()))
    }
}

impl Serialize for Attributes<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.0.serialize(serializer)
    }
}

impl Attribute<'_> {
    fn is_binary(&self) -> bool {
        base_type(&self.kind) == BINARY
    }
}

impl Serialize for Attribute<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(Some(2))?;
        map.serialize_entry("DataType", &self.kind)?;
        if self.is_binary() {
            map.serialize_entry("BinaryValue", &STANDARD.encode(&self.value))?;
        } else {
            map.serialize_entry("StringValue", &String::from_utf8_lossy(&self.value))?;
        }
        map.end()
    }
}

impl MessageAttributeValue {
    fn check(&self, name: &str) -> Result<Attribute<'_>, SqsError> {
        let invalid = |what| SqsError::invalid(format!("The message attribute '{name}' {what}."));
        let kind = self.data_type.as_str();
        let text = self
            .string_value
            .as_deref()
            .filter(|text| is_allowed_text(text));
        let is_number = |text: &&str| text.parse::<f64>().is_ok_and(f64::is_finite);
        let (value, requirement): (Option<Cow<'_, [u8]>>, _) = match base_type(kind) {
            _ if kind.len() > TYPE_BYTES_MAX => return Err(invalid("has too long a type")),
            STRING => (
                text.map(|text| text.as_bytes().into()),
                "needs a StringValue that is not empty and has no control characters",
            ),
            "Number" => (
                text.filter(is_number).map(|text| text.as_bytes().into()),
                "needs a number as its StringValue",
            ),
            BINARY => (
                self.binary_value
                    .as_ref()
                    .and_then(|text| STANDARD.decode(text).ok())
                    .map(Cow::from),
                "needs a BinaryValue in Base64 that is not empty",
            ),
            _ => (
                None,
                "has an invalid message attribute type, the set of supported type prefixes is Binary, Number, and String",
            ),
        };

        let value = value
            .filter(|value| !value.is_empty())
            .ok_or_else(|| invalid(requirement))?;
        Ok(Attribute {
            kind: kind.into(),
            value,
        })
    }
}

/// Returns a type without its custom label: `Number` for `Number.float`.
fn base_type(kind: &str) -> &str {
    kind.split_once('.')
        .map_or(kind, |(base_type, _)| base_type)
}

fn check_name(name: &str) -> Result<(), SqsError> {
    let is_reserved = name.split_once('.').is_some_and(|(first, _)| {
        first.eq_ignore_ascii_case("aws") || first.eq_ignore_ascii_case("amazon")
    });
    let rule = if !name
        .bytes()
        .all(|byte| byte.is_ascii_alphanumeric() || b"_-.".contains(&byte))
    {
        "Attribute name can contain A-Z, a-z, 0-9, underscore (_), hyphen (-), and period (.) characters.".to_owned()
    } else if name.len() > HEADER_NAME_BYTES_MAX || name.split('.').any(str::is_empty) {
        format!(
            "It must have 1 to {HEADER_NAME_BYTES_MAX} characters, and a period only between others."
        )
    } else if is_reserved {
        "It must not begin with 'AWS.' or 'Amazon.'.".to_owned()
    } else {
        return Ok(());
    };
    Err(SqsError::invalid(format!(
        "The message attribute name '{name}' is invalid. {rule}"
    )))
}

/// Whether SQS allows a text in a message. It allows the characters of XML 1.0.
pub(super) fn is_allowed_text(text: &str) -> bool {
    text.chars()
        .all(|char| matches!(char, '\t' | '\n' | '\r' | ' '..='\u{fffd}' | '\u{10000}'..))
}

/// An MD5 digest, serialized as hexadecimal.
#[derive(Debug, Clone, Copy)]
pub(super) struct Md5Digest([u8; 16]);

impl Md5Digest {
    pub(super) fn compute(bytes: &[u8]) -> Self {
        Self(Md5::digest(bytes).into())
    }
}

impl Serialize for Md5Digest {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(&format_args!("{:032x}", u128::from_be_bytes(self.0)))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn parse_attributes(json: &Value) -> BTreeMap<String, MessageAttributeValue> {
        serde_json::from_value(json.clone()).expect("attributes")
    }

    fn all_types() -> Value {
        json!({
            "size": {"DataType": "Number.int", "StringValue": "17"},
            "Icon": {"DataType": "Binary", "BinaryValue": "AP8Q"},
            "name": {"DataType": "String", "StringValue": "Zoë"},
        })
    }

    #[test]
    fn the_checksums_are_those_that_sdks_compute() {
        let input = parse_attributes(&all_types());
        let md5 = Attributes::check(&input).expect("valid").md5();
        assert_eq!(json!(md5), "1c44ddea726929239c4168744e05dfdd");
        assert_eq!(
            json!(Md5Digest::compute(b"a")),
            "0cc175b9c0f1b6a831c399e269772661"
        );
    }

    #[test]
    fn attributes_are_received_as_they_were_sent_and_are_plain_headers() {
        let input = parse_attributes(&all_types());
        let mut record_attributes = RecordAttributesBuf::default();
        Attributes::check(&input)
            .expect("valid")
            .write(&mut record_attributes);
        assert_eq!(
            json!(Attributes::read(record_attributes.get(), |_| true)),
            all_types()
        );
        assert!(
            record_attributes
                .get()
                .headers()
                .any(|header| header == ("name", "Zoë".as_bytes()))
        );
    }

    #[test]
    fn headers_of_other_protocols_are_attributes() {
        let mut record_attributes = RecordAttributesBuf::default();
        record_attributes.push("$delay", b"5");
        record_attributes.push("text", b"a");
        record_attributes.push("bytes", b"\xff");
        record_attributes.push(TYPES_HEADER, br#"{"bytes": "Number"}"#);

        let expected = json!({
            "text": {"DataType": "String", "StringValue": "a"},
            "bytes": {"DataType": "Binary", "BinaryValue": "/w=="},
        });
        assert_eq!(
            json!(Attributes::read(record_attributes.get(), |_| true)),
            expected
        );
    }

    #[test]
    fn invalid_attributes_are_rejected() {
        for (name, kind, value) in [
            ("$delay", "String", "1"),
            ("sqs:types", "String", "1"),
            ("", "String", "1"),
            ("a..b", "String", "1"),
            ("aWs.b", "String", "1"),
            ("a", "Strings", "1"),
            ("a", "String", ""),
            ("a", "String", "\0"),
            ("a", "Number", "NaN"),
            ("a", "Binary", "AP8Q"),
        ] {
            let input = parse_attributes(&json!({name: {"DataType": kind, "StringValue": value}}));
            assert!(Attributes::check(&input).is_err(), "{name} {kind} {value}");
        }
    }
}
