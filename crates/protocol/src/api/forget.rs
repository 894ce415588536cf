//! The request that hides a host or a consumer.

use serde::{Deserialize, Serialize};

/// One of `{"producer": "…"}`, `{"consumer": "…"}` and `{"name": "…"}`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "lowercase", deny_unknown_fields)]
#[cfg_attr(feature = "openapi", schema(as = Forget))]
pub enum ForgetRequest {
    /// A host, by the name of its producer.
    Producer(String),
    /// A consumer.
    Consumer(String),
    /// The host with this name or, if there is none, the consumer. A name that neither has is refused.
    Name(String),
}
