//! The request that hides a host or a consumer.

use aklight_protocol::api::{DoneResponse, ForgetRequest};
use serde_json::json;

use super::AdminClient;
use crate::error::ClientError;

impl AdminClient {
    /// Hides a host or a consumer until it reports again, and ends its alerts.
    ///
    /// # Errors
    /// Fails in the same cases as [`Self::mutate`]. The status is 409 while the consumer runs, and 404 for an unknown
    /// [`ForgetRequest::Name`].
    pub async fn forget(&self, request: &ForgetRequest) -> Result<DoneResponse, ClientError> {
        self.post("/api/forget", &json!(request)).await
    }
}
