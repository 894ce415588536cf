//! Describes for OpenAPI the JSON that has no type of its own in this interface.
//!
//! Such JSON is written by hand for speed, or comes from a crate that does not know OpenAPI. All other schemas are
//! derived from the types that handlers read and write. The comments in this file are shown to users. `test_openapi.py`
//! compares these schemas with the responses of a broker.

#![expect(dead_code, reason = "these types describe JSON, and no value of them is made")]

use std::collections::BTreeMap;

use serde::Deserialize;
use serde_json::Value;
use utoipa::ToSchema;

#[derive(ToSchema)]
struct Record {
    topic: String,
    /// When a broker received the record, in Unix milliseconds.
    time: u64,
    /// The payload as JSON, or as a text if it is not JSON.
    payload: Value,
    /// Pairs of a name and a value. Left out if the list is empty.
    #[schema(nullable = false)]
    headers: Option<Vec<Vec<String>>>,
}

#[derive(ToSchema)]
pub(super) struct Records {
    /// The broker's time, in Unix milliseconds.
    now: u64,
    /// The number of records that did not fit into the response.
    left_out: u64,
    records: Vec<Record>,
    /// Only from `/api/records`: false if the search ended early, because a request may read only so much.
    #[schema(nullable = false)]
    whole: Option<bool>,
    /// Only from `/api/records`: if there may be older records, the value to give as `before`.
    next: Option<String>,
}

/// Times are Unix milliseconds.
#[derive(ToSchema)]
pub(super) struct History {
    now: u64,
    from: u64,
    to: u64,
    /// The length of a step, in milliseconds.
    step: u64,
    series: Vec<Series>,
}

#[derive(ToSchema)]
struct Series {
    topic: String,
    field: String,
    #[schema(required)]
    unit: Option<String>,
    #[schema(inline)]
    source: Source,
    /// For each step: where it begins, and the mean, the least and the greatest value.
    points: Vec<(u64, f64, f64, f64)>,
}

#[derive(ToSchema)]
#[schema(rename_all = "lowercase")]
enum Source {
    Samples,
    #[schema(rename = "rollup/1m")]
    Minutes,
    #[schema(rename = "rollup/5m")]
    FiveMinutes,
    #[schema(rename = "rollup/30d")]
    Hours,
    Sampled,
}

/// A number, or an object with a value. `ts` is its time in Unix milliseconds; the default is now.
#[derive(Deserialize, ToSchema)]
#[serde(untagged)]
pub(super) enum Sample {
    Number(f64),
    Object { value: f64, unit: Option<String>, ts: Option<u64> },
}

#[derive(ToSchema)]
#[schema(rename_all = "lowercase")]
pub(super) enum Severity {
    Info,
    Warning,
    Critical,
}

#[derive(ToSchema)]
#[schema(rename_all = "lowercase")]
pub(super) enum Kind {
    User,
    Key,
}

/// Roles (`admin`, `viewer`, `producer`, `consumer`) and permissions, such as `write metrics/shop/#` or `machine web1`.
#[derive(ToSchema)]
#[schema(examples("viewer"))]
pub(super) struct Permissions(Vec<String>);

/// The limits of an account at each broker.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct Limits {
    #[schema(minimum = 1)]
    requests_per_second: Option<u32>,
    #[schema(minimum = 1)]
    bytes_per_second: Option<u32>,
    #[schema(minimum = 1)]
    connections: Option<u32>,
}

/// A login of a browser. Times are Unix seconds.
#[derive(ToSchema)]
pub(super) struct Session {
    id: String,
    /// The name of the account.
    name: String,
    /// The address from which the account logged in.
    from: String,
    since: u64,
    until: u64,
}

#[derive(ToSchema)]
pub(super) struct TokenRequest {
    #[schema(inline)]
    grant_type: GrantType,
    /// The id of a key.
    #[schema(nullable = false)]
    client_id: Option<String>,
    #[schema(nullable = false)]
    client_secret: Option<String>,
}

#[derive(ToSchema)]
#[schema(rename_all = "snake_case")]
enum GrantType {
    ClientCredentials,
}

/// A queue. Times are Unix milliseconds.
#[derive(ToSchema)]
pub(super) struct Queue {
    name: String,
    /// The partition that holds the queue.
    partition: u32,
    settings: QueueSettings,
    created_ms: u64,
    /// When the settings were last changed.
    changed_ms: u64,
    counts: QueueCounts,
    /// The space that the unfinished messages count for.
    bytes: u64,
    /// When the oldest unfinished message was sent.
    #[schema(required)]
    oldest_ms: Option<u64>,
}

#[derive(ToSchema)]
struct QueueSettings {
    /// The visibility timeout for workers that specify none.
    hold_ms: u32,
    /// The delay of messages that specify none.
    delay_ms: u32,
    /// The time after which a message is deleted, or null for never.
    #[schema(required)]
    ttl_ms: Option<u64>,
    /// The number of attempts after which a message becomes a dead letter, or null for no limit.
    #[schema(required)]
    attempts: Option<u32>,
    /// The queue for dead letters, or null for the queue's name with `.dead`.
    #[schema(required)]
    dead: Option<String>,
    /// Values that the broker only stores, such as the tags of an SQS queue.
    labels: BTreeMap<String, String>,
}

/// The numbers of messages: `sent = waiting + delayed + in_hand + moving + done`.
#[derive(ToSchema)]
struct QueueCounts {
    sent: u64,
    waiting: u64,
    delayed: u64,
    /// In flight: received by a worker, and not yet acknowledged.
    in_hand: u64,
    /// Being moved to another queue.
    moving: u64,
    /// Acknowledged, moved, expired or purged.
    done: u64,
}
