//! The actions of users on alerts.

use aklight_protocol::api::DoneResponse;
use aklight_protocol::monitoring::ActionRecord;
use serde_json::json;

use super::AdminClient;
use crate::error::ClientError;

impl AdminClient {
    /// Stores an action on alerts, such as a silence. The broker converts its times to its own clock.
    ///
    /// # Errors
    /// Fails in the same cases as [`Self::mutate`].
    pub async fn submit_action(&self, action: &ActionRecord) -> Result<DoneResponse, ClientError> {
        self.post("/api/alerts/actions", &json!(action)).await
    }

    /// Like [`Self::submit_action`], but the broker refuses an action that would have no effect.
    ///
    /// # Errors
    /// Fails in the same cases as [`Self::mutate`]. The status is 404 if there is no such rule, topic, firing alert or
    /// silence.
    pub async fn submit_strict_action(
        &self,
        action: &ActionRecord,
    ) -> Result<DoneResponse, ClientError> {
        self.post("/api/alerts/actions?strict=true", &json!(action))
            .await
    }
}
