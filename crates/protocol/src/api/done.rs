//! The response to a change that has no other result.

use serde::{Deserialize, Serialize};

/// The response to a successful change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct DoneResponse {
    /// A human-readable description of the change.
    pub done: String,
}
