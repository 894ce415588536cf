//! Describes for OpenAPI the JSON that no Rust type reads or writes.
//!
//! Such JSON is written or parsed by hand, mostly for speed. All other schemas are derived from the types that handlers
//! read and write. The comments in this file are shown to users. An end-to-end test compares the schemas with the
//! responses of a broker.

#![expect(
    dead_code,
    reason = "these types describe JSON, and are never constructed"
)]

use serde::Deserialize;
use serde_json::Value;
use utoipa::ToSchema;

#[derive(ToSchema)]
struct Record {
    topic: String,
    /// When a broker received the record, in Unix milliseconds.
    time: u64,
    /// The payload as JSON, or as a string if it is not JSON.
    payload: Value,
    /// Pairs of a name and a value. Omitted if the list is empty.
    #[schema(nullable = false)]
    headers: Option<Vec<Vec<String>>>,
    /// Only from `/api/records`, like the following fields.
    #[schema(nullable = false)]
    partition: Option<u32>,
    #[schema(nullable = false)]
    offset: Option<u64>,
    #[schema(nullable = false)]
    key: Option<String>,
    /// The exact payload, if it is not UTF-8.
    #[schema(nullable = false)]
    payload_base64: Option<String>,
}

#[derive(ToSchema)]
pub(super) struct Records {
    /// The broker's time, in Unix milliseconds.
    now: u64,
    /// The number of records that did not fit into the response.
    omitted: u64,
    records: Vec<Record>,
}

#[derive(ToSchema, serde::Serialize)]
pub(super) struct FoundRecords {
    /// The broker's time, in Unix milliseconds.
    now: u64,
    /// Always 0: a record that does not fit begins the next page.
    omitted: u64,
    #[schema(value_type = Vec<Record>)]
    records: Vec<Value>,
    #[serde(flatten)]
    progress: aklight_protocol::api::SearchProgress,
}

/// A number, or an object with a value. `ts` is its time in Unix milliseconds; the default is now.
#[derive(Deserialize, ToSchema)]
#[serde(untagged)]
pub(super) enum Sample {
    Number(f64),
    Object {
        value: f64,
        unit: Option<String>,
        ts: Option<u64>,
    },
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
