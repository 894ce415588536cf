//! The Query protocol of SQS, which SDKs used until November 2023: a form as the request, and XML as the response.
//!
//! Both are converted from and to the JSON protocol, so that each action is implemented once. The names are the
//! `locationName`s in the SDKs' model of the API version 2012-11-05.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use serde_json::{Map, Value};

use super::error::SqsError;
use super::xml::escape;

/// The maximum number of parameters. A batch of ten messages with ten attributes each has about 400.
const PARAMETERS_MAX: usize = 2000;

/// The maximum number of parts of a name, as in `SendMessageBatchRequestEntry.1.MessageAttribute.1.Value.DataType`.
const NAME_PARTS_MAX: usize = 6;

const NUMBERS: [&str; 6] = [
    "DelaySeconds",
    "MaxNumberOfMessages",
    "MaxNumberOfMessagesPerSecond",
    "MaxResults",
    "VisibilityTimeout",
    "WaitTimeSeconds",
];

/// The parameters, as a tree of the parts of their names.
#[derive(Default)]
struct ParameterTree {
    value: String,
    children: BTreeMap<String, ParameterTree>,
}

/// Returns the action of a form, and its parameters in JSON. `queue` is the queue that the request's path names.
pub(super) fn to_json(form: &[u8], queue: Option<&str>) -> Result<(String, Vec<u8>), SqsError> {
    let mut root = ParameterTree::default();
    for (count, (name, value)) in form_urlencoded::parse(form).enumerate() {
        if count == PARAMETERS_MAX || name.split('.').nth(NAME_PARTS_MAX).is_some() {
            return Err(SqsError::invalid("The request has too many parameters."));
        }
        let mut node = &mut root;
        for part in name.split('.') {
            node = node.children.entry(part.to_owned()).or_default();
        }
        node.value = value.into_owned();
    }

    // The parser has replaced invalid UTF-8, which would change a message.
    if percent_encoding::percent_decode(form)
        .decode_utf8()
        .is_err()
    {
        return Err(SqsError::invalid("The parameters must be UTF-8."));
    }

    let action = root
        .children
        .remove("Action")
        .ok_or_else(|| SqsError::missing("Action"))?
        .value;
    if let Some(queue) = queue {
        let from_path = || ParameterTree {
            value: queue.to_owned(),
            ..ParameterTree::default()
        };
        root.children
            .entry("QueueUrl".to_owned())
            .or_insert_with(from_path);
    }
    let json = root.into_json("", &action).to_string();
    Ok((action, json.into_bytes()))
}

impl ParameterTree {
    fn into_json(self, name: &str, action: &str) -> Value {
        if self.children.is_empty() && !name.is_empty() {
            if NUMBERS.contains(&name)
                && let Ok(number) = self.value.parse::<i64>()
            {
                return number.into();
            }
            return self.value.into();
        }

        let fields = self
            .children
            .into_iter()
            .map(|(name, node)| Self::json_field(name, node, action));
        Value::Object(fields.collect())
    }

    /// Returns the name and the value that the parameter `name` has in the JSON protocol.
    fn json_field(name: String, node: Self, action: &str) -> (String, Value) {
        match &*name {
            "Attribute" | "MessageAttribute" | "MessageSystemAttribute" | "Tag" => {
                let is_lower_case = name == "Tag" && action == "CreateQueue";
                let name = if is_lower_case {
                    "tags".to_owned()
                } else {
                    name + "s"
                };
                let entries = node.into_items().map(|pair| pair.into_map_entry(action));
                (name, Value::Object(entries.collect()))
            }
            "AttributeName" | "MessageAttributeName" | "MessageSystemAttributeName" | "TagKey" => (
                name + "s",
                node.into_items().map(|child| child.value).collect(),
            ),
            _ if name.ends_with("BatchRequestEntry") => (
                "Entries".to_owned(),
                node.into_items()
                    .map(|child| child.into_json("", action))
                    .collect(),
            ),
            _ => (name.clone(), node.into_json(&name, action)),
        }
    }

    /// Returns the key and the value of an attribute or a tag.
    fn into_map_entry(mut self, action: &str) -> (String, Value) {
        let key = self
            .children
            .remove("Name")
            .or_else(|| self.children.remove("Key"));
        let value = self.children.remove("Value").unwrap_or_default();
        (
            key.unwrap_or_default().value,
            value.into_json("Value", action),
        )
    }

    /// Returns the items of a list in the order of their numbers. A single item may have no number.
    fn into_items(self) -> impl Iterator<Item = Self> {
        let is_numbered = self.children.keys().all(|key| key.parse::<u32>().is_ok());
        if !is_numbered || (self.children.is_empty() && !self.value.is_empty()) {
            return vec![self].into_iter();
        }
        let mut items: Vec<_> = self.children.into_iter().collect();
        items.sort_by_key(|(number, _)| number.parse::<u32>().ok());
        items
            .into_iter()
            .map(|(_, item)| item)
            .collect::<Vec<_>>()
            .into_iter()
    }
}

/// Converts the JSON result of an action.
pub(super) fn to_xml(action: &str, json: &[u8], request_id: u64) -> String {
    let mut out = format!(
        r#"<{action}Response xmlns="http://queue.amazonaws.com/doc/2012-11-05/"><{action}Result>"#
    );
    put_fields(
        &mut out,
        &aklight_common::json::from_slice(json).unwrap_or_default(),
        action,
    );
    let metadata =
        format!("<ResponseMetadata><RequestId>{request_id}</RequestId></ResponseMetadata>");
    out + &format!("</{action}Result>{metadata}</{action}Response>")
}

fn put_fields(out: &mut String, fields: &Map<String, Value>, action: &str) {
    for (name, value) in fields {
        let (element, key) = match &**name {
            "Attributes" => ("Attribute", Some("Name")),
            "MessageAttributes" => ("MessageAttribute", Some("Name")),
            "Tags" => ("Tag", Some("Key")),
            "Messages" => ("Message", None),
            "QueueUrls" | "queueUrls" => ("QueueUrl", None),
            "Failed" => ("BatchResultErrorEntry", None),
            "Successful" | "Results" => (&*format!("{action}ResultEntry"), None),
            name => (name, None),
        };
        match (value, key) {
            (Value::Object(map), Some(key)) => {
                for (name, value) in map {
                    put_element(
                        out,
                        element,
                        &serde_json::json!({ key: name, "Value": value }),
                        action,
                    );
                }
            }
            (Value::Array(items), _) => {
                for item in items {
                    put_element(out, element, item, action);
                }
            }
            (Value::Null, _) => {}
            _ => put_element(out, element, value, action),
        }
    }
}

fn put_element(out: &mut String, name: &str, value: &Value, action: &str) {
    let _ = write!(out, "<{name}>");
    match value {
        Value::Object(fields) => put_fields(out, fields, action),
        Value::String(text) => out.push_str(&escape(text)),
        other => out.push_str(&other.to_string()),
    }
    let _ = write!(out, "</{name}>");
}
