//! `POST /metrics/TOPIC`: stores a custom metric: `curl -d 42 http://host:7070/metrics/shop/orders`.
//!
//! The body is a number, or the JSON object of a sample (`{"value":42,"unit":"orders"}`). It is stored under
//! `metrics/TOPIC`, like a sample from a producer. The timestamp defaults to this broker's time.

use std::collections::BTreeMap;

use aklight_common::topic::check_topic;
#[cfg(test)]
use aklight_protocol::api::DoneResponse;
use aklight_store::TIME_WINDOW_MS;
use axum::body::Bytes;
use axum::extract::Path;
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};
use serde_json::json;
use serde_json::value::RawValue;

use super::AuthenticatedStore;
use crate::body::done_response;
use crate::problem::Problem;
#[cfg(test)]
use crate::schemas::Sample;

/// Stores a custom metric under `metrics/{topic}`.
#[cfg_attr(test, utoipa::path(post, path = "/metrics/{topic}", request_body = Sample,
    params(("topic" = String, Path, description = "Levels with `/` between them", example = "shop/orders")),
    responses((status = 200, description = "Done", body = DoneResponse),
        (status = 409, description = "The topic has another value at this `ts`"))))]
pub(crate) async fn handler(
    AuthenticatedStore(store): AuthenticatedStore,
    Path(name): Path<String>,
    body: Bytes,
) -> Result<Response, Problem> {
    let topic = format!("metrics/{name}");
    check_topic(topic.as_bytes()).map_err(Problem::bad_request)?;
    store.authorize_write(&topic)?;

    let now_ms = store.now_ms().cast_signed();
    let Some(ParsedSample {
        payload,
        value,
        stated_ms,
    }) = parse_sample(&body, now_ms)
    else {
        return Err(Problem::bad_request(
            "send a number, as in 42, or an object with a value: {\"value\":42}. Its optional ts is a Unix time or one \
             as in 2026-01-31T12:00:00Z, at most ten years ago or two days ahead",
        ));
    };
    if let Some(ms) = stated_ms {
        store
            .series()
            .check_sample_conflict(&topic, ms, value)
            .await?;
    }

    store
        .write(&topic, topic.as_bytes(), payload.as_bytes())
        .await?;

    // The response ends with a line break, because users read it in a terminal.
    let response = json!(*done_response(format!("stored: {topic} is {value}")));
    Ok((
        [(CONTENT_TYPE, "application/json")],
        format!("{response}\n"),
    )
        .into_response())
}

struct ParsedSample {
    payload: String,
    value: f64,
    /// The time that the client has sent, in Unix milliseconds.
    stated_ms: Option<i64>,
}

/// Parses a request body. If the sample has no timestamp, it gets `now_ms`. The fields
/// are copied as text, because parsing and printing a number may change its last digits.
fn parse_sample(body: &[u8], now_ms: i64) -> Option<ParsedSample> {
    let body: &RawValue = serde_json::from_slice(body).ok()?;
    let mut fields: BTreeMap<String, &RawValue> = serde_json::from_str(body.get())
        .unwrap_or_else(|_| BTreeMap::from([("value".to_owned(), body)]));
    let value = serde_json::from_str(fields.get("value")?.get()).ok()?;
    let stated_ms = match fields.remove("ts") {
        Some(ts) => Some(parse_time(ts.get(), now_ms)?),
        None => None,
    };

    let ts = stated_ms.unwrap_or(now_ms);
    let other_fields = serde_json::to_string(&fields).ok()?;
    let payload = format!("{{\"ts\":{ts},{}", &other_fields[1..]);
    Some(ParsedSample {
        payload,
        value,
        stated_ms,
    })
}

/// Returns a time in Unix milliseconds that the series store accepts. The magnitude of a number shows its unit.
fn parse_time(json: &str, now_ms: i64) -> Option<i64> {
    let is_storable = |ms: &i64| TIME_WINDOW_MS.contains(&ms.saturating_sub(now_ms));
    let Ok(number) = json.parse::<f64>() else {
        let text: &str = serde_json::from_str(json).ok()?;
        let ms = text.parse::<jiff::Timestamp>().ok()?.as_millisecond();
        return is_storable(&ms).then_some(ms);
    };

    [number, number * 1e3, number / 1e3, number / 1e6]
        .map(|ms| ms as i64)
        .into_iter()
        .find(is_storable)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_number_or_an_object_with_a_value_is_a_sample() {
        let read = |body: &str| {
            let payload = parse_sample(body.as_bytes(), 7)?.payload;
            serde_json::from_str::<serde_json::Value>(&payload).ok()
        };
        assert_eq!(read(" 42\n"), Some(json!({ "ts": 7, "value": 42 })));

        let input = r#"{"value":1.5,"unit":"orders","ts":3}"#;
        assert_eq!(
            read(input),
            Some(json!({ "ts": 3, "value": 1.5, "unit": "orders" }))
        );
        assert_eq!(
            read(r#"{"value":1,"ts":"1970-01-01T00:00:02Z"}"#),
            Some(json!({ "ts": 2000, "value": 1 }))
        );

        for invalid in [
            r#"{"value":1,"ts":"noon"}"#,
            r#"{"value":1,"ts":1e30}"#,
            "",
            "x",
            "[1]",
            "{}",
            r#"{"value":"1"}"#,
            "1e999",
            "value=42",
        ] {
            assert_eq!(read(invalid), None, "{invalid}");
        }
    }
}
