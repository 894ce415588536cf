//! The outer messages of an OTLP request. Everything inside them has the generated types of opentelemetry-proto.
//!
//! The generated `ExportMetricsServiceRequest` would hold all metrics of a request in memory at once. Here they stay
//! encoded, and are decoded one at a time.

use bytes::Bytes;
use opentelemetry_proto::tonic::resource::v1::Resource;
use prost::Message;
use serde::Deserialize;

use super::json;

#[derive(Message, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ExportRequest {
    #[prost(message, repeated, tag = "1")]
    pub resource_metrics: Vec<ResourceMetrics>,
}

#[derive(Message, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ResourceMetrics {
    #[prost(message, optional, tag = "1")]
    #[serde(deserialize_with = "json::resource")]
    pub resource: Option<Resource>,
    #[prost(message, repeated, tag = "2")]
    pub scope_metrics: Vec<ScopeMetrics>,
}

#[derive(Message, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ScopeMetrics {
    /// The metrics, not decoded yet. Each holds a `Metric` as JSON or Protocol Buffers, like the request itself.
    #[prost(bytes = "bytes", repeated, tag = "2")]
    #[serde(deserialize_with = "json::objects")]
    pub metrics: Vec<Bytes>,
}

/// `google.rpc.Status`, the body of an error.
#[derive(Message)]
pub struct Status {
    #[prost(string, tag = "2")]
    pub message: String,
}
