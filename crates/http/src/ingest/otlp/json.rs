//! Reads OTLP's JSON into the types of opentelemetry-proto.
//!
//! Their own `Deserialize` cannot be given a client's JSON directly:
//!
//! - A `Metric` whose data has any error becomes a metric without data, so the request would succeed and store
//!   nothing. [`parse_metric`] reads the data itself.
//! - It rejects valid input: a double as a string (the only way to write NaN), the name of an enum value, `null`, and
//!   an omitted empty field. [`JsonField`] converts these.
//! - It copies the content of a message that has a `oneof`, again at each level of nesting. [`JsonField`] limits the
//!   size and the depth of such messages.

use std::fmt;
use std::str::FromStr;

use bytes::Bytes;
use opentelemetry_proto::tonic::logs::v1::{LogRecord, SeverityNumber};
use opentelemetry_proto::tonic::metrics::v1::metric::Data;
use opentelemetry_proto::tonic::metrics::v1::{
    AggregationTemporality, ExponentialHistogram, Gauge, Histogram, Metric, Sum, Summary,
};
use opentelemetry_proto::tonic::resource::v1::Resource;
use serde::de::value::{MapDeserializer, SeqDeserializer};
use serde::de::{Error as _, IntoDeserializer, MapAccess, Visitor};
use serde::{Deserialize, Deserializer, forward_to_deserialize_any};
use serde_json::Error;
use serde_json::value::RawValue;

/// The maximum nesting of objects and arrays in a metric or a resource. It allows six levels within an attribute.
const DEPTH_MAX: usize = 32;

/// The maximum number of JSON values in a message that has a `oneof`: a number data point, or an attribute's value.
const ONEOF_VALUES_MAX: usize = 1 << 16;

/// The fields that the broker does not store. They are skipped, so that their form cannot make a request fail.
const IGNORED_FIELDS: [&str; 5] = [
    "droppedAttributesCount",
    "entityRefs",
    "exemplars",
    "max",
    "min",
];

/// The fields that hold doubles. Some other fields with these names hold objects.
const DOUBLE_FIELDS: [&str; 6] = [
    "doubleValue",
    "explicitBounds",
    "quantile",
    "sum",
    "value",
    "zeroThreshold",
];

/// Reads a `Metric`.
pub fn parse_metric(json: &[u8]) -> Result<Metric, Error> {
    #[derive(Default, Deserialize)]
    #[serde(default, rename_all = "camelCase")]
    struct MetricFields {
        name: String,
        description: String,
        unit: String,
        gauge: Option<Gauge>,
        sum: Option<Sum>,
        histogram: Option<Histogram>,
        exponential_histogram: Option<ExponentialHistogram>,
        summary: Option<Summary>,
    }

    let json = str::from_utf8(json).map_err(Error::custom)?;
    let fields = MetricFields::deserialize(JsonField {
        name: "metrics",
        json,
        depth: 0,
    })?;
    let data = [
        fields.gauge.map(Data::Gauge),
        fields.sum.map(Data::Sum),
        fields.histogram.map(Data::Histogram),
        fields.exponential_histogram.map(Data::ExponentialHistogram),
        fields.summary.map(Data::Summary),
    ];
    let mut data = data.into_iter().flatten();
    let (data, None) = (data.next(), data.next()) else {
        return Err(Error::custom(
            "a metric must have only one kind of data, such as gauge or sum",
        ));
    };

    Ok(Metric {
        name: fields.name,
        description: fields.description,
        unit: fields.unit,
        data,
        ..Metric::default()
    })
}

/// Reads a `LogRecord`.
pub fn parse_log_record(json: &[u8]) -> Result<LogRecord, Error> {
    LogRecord::deserialize(JsonField {
        name: "logRecords",
        json: str::from_utf8(json).map_err(Error::custom)?,
        depth: 0,
    })
}

pub fn resource<'de, D: Deserializer<'de>>(json: D) -> Result<Option<Resource>, D::Error> {
    let field = |json: &'de RawValue| JsonField {
        name: "resource",
        json: json.get(),
        depth: 0,
    };
    let resource = Option::deserialize(json)?
        .map(field)
        .map(Resource::deserialize);
    resource.transpose().map_err(D::Error::custom)
}

/// Reads a string for which an encoder may write `null`.
pub fn text<'de, D: Deserializer<'de>>(json: D) -> Result<String, D::Error> {
    Option::deserialize(json).map(Option::unwrap_or_default)
}

/// Returns the unparsed text of each object in an array.
pub fn objects<'de, D: Deserializer<'de>>(json: D) -> Result<Vec<Bytes>, D::Error> {
    Ok(Vec::<RawObject>::deserialize(json)?
        .into_iter()
        .map(|RawObject(text)| text)
        .collect())
}

/// The unparsed text of a JSON object. Other JSON values are rejected at once, because they could bypass `FIELDS_MAX`,
/// which counts only objects and arrays.
struct RawObject(Bytes);

impl<'de> Deserialize<'de> for RawObject {
    fn deserialize<D: Deserializer<'de>>(json: D) -> Result<Self, D::Error> {
        let text = <&RawValue>::deserialize(json)?.get();
        if !text.starts_with('{') {
            return Err(D::Error::custom("expected an object"));
        }
        Ok(Self(text.to_owned().into()))
    }
}

/// A deserializer for the value of a field, or for one element if that value is an array.
#[derive(Clone, Copy)]
struct JsonField<'a, 'de> {
    name: &'a str,
    json: &'de str,
    depth: usize,
}

impl<'de> JsonField<'_, 'de> {
    fn error(self, text: impl fmt::Display) -> Error {
        Error::custom(format_args!("{}: {text}", self.name))
    }

    /// Parses a number, which may be in quotes. Unlike serde_json, `FromStr` keeps the last digit of every double.
    fn parse_number<T: FromStr>(self) -> Result<T, Error> {
        let number = self.json.trim_matches('"').parse();
        number.map_err(|_| self.error("expected a number of the field's type"))
    }

    fn visit_object<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let mut members =
            serde_json::Deserializer::from_str(self.json).deserialize_map(MembersVisitor)?;
        // Encoders omit these fields if they are empty, but the generated types require them.
        let required = match self.name {
            "arrayValue" | "kvlistValue" => Some(("values", "[]")),
            "attributes" | "values" => Some(("key", r#""""#)),
            _ => None,
        };
        if let Some((key, json)) = required
            && members.iter().all(|(name, _)| name != key)
        {
            members.push((key.to_owned(), json));
        }

        let depth = self.depth + 1;
        let fields = members
            .iter()
            .map(|(name, json)| (&**name, JsonField { name, json, depth }));
        MapDeserializer::new(fields).deserialize_any(visitor)
    }
}

impl<'de> Deserializer<'de> for JsonField<'_, 'de> {
    type Error = Error;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match (self.name, self.json.bytes().next()) {
            _ if self.depth > DEPTH_MAX => Err(self.error("nested too deeply")),
            // These two come first, because the generated type would drop a value that it cannot read.
            ("asDouble", _) => visitor.visit_f64(self.parse_number()?),
            ("asInt", _) => visitor.visit_i64(self.parse_number()?),
            (_, Some(b'{')) => self.visit_object(visitor),
            (_, Some(b'[')) => {
                let items: Vec<&RawValue> = serde_json::from_str(self.json)?;
                let depth = self.depth + 1;
                let items = items.into_iter().map(|item| Self {
                    json: item.get(),
                    depth,
                    ..self
                });
                SeqDeserializer::new(items).deserialize_any(visitor)
            }
            ("aggregationTemporality", _) => {
                // OTLP requires the number, but generic protobuf encoders write the name.
                let named = AggregationTemporality::from_str_name(self.json.trim_matches('"'));
                let number: i32 = match named {
                    Some(temporality) => temporality.into(),
                    None => self.parse_number()?,
                };
                visitor.visit_i32(number)
            }
            ("severityNumber", _) => {
                match SeverityNumber::from_str_name(self.json.trim_matches('"')) {
                    Some(severity) => visitor.visit_i32(severity.into()),
                    None => visitor.visit_i32(self.parse_number()?),
                }
            }
            (name, _) if DOUBLE_FIELDS.contains(&name) => visitor.visit_f64(self.parse_number()?),
            _ => serde_json::Deserializer::from_str(self.json)
                .deserialize_any(visitor)
                .map_err(|error| self.error(error)),
        }
    }

    /// Reads a message that has a `oneof`. For other messages, serde calls `deserialize_struct`.
    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match memchr::memchr3_iter(b'{', b'[', b',', self.json.as_bytes()).nth(ONEOF_VALUES_MAX) {
            Some(_) => Err(self.error(format_args!("more than {ONEOF_VALUES_MAX} values"))),
            None => self.deserialize_any(visitor),
        }
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_some(self)
    }

    fn deserialize_ignored_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_unit()
    }

    forward_to_deserialize_any! {
        bool i8 i16 i32 i64 u8 u16 u32 u64 f32 f64 char str string bytes byte_buf unit unit_struct
        newtype_struct seq tuple tuple_struct struct enum identifier
    }
}

impl<'de> IntoDeserializer<'de, Error> for JsonField<'_, 'de> {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}

/// Lists the members of an object, except for null and unused ones. A map would hide a duplicate name.
struct MembersVisitor;

impl<'de> Visitor<'de> for MembersVisitor {
    type Value = Vec<(String, &'de str)>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Self::Value, A::Error> {
        let mut members = Vec::new();
        while let Some((name, json)) = map.next_entry::<String, &RawValue>()? {
            if json.get() != "null" && !IGNORED_FIELDS.contains(&name.as_str()) {
                members.push((name, json.get()));
            }
        }
        Ok(members)
    }
}
