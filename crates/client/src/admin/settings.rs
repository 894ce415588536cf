//! The requests about stored settings, such as channels and rules.

use std::time::Duration;

use aklight_protocol::api::{
    ChannelTest, ChannelTestResponse, CheckStatus, Checks, DoneResponse, SettingKind, SettingView,
    Settings,
};
use reqwest::Method;
use serde::Serialize;
use serde_json::json;

use super::{AdminClient, path_segment};
use crate::error::ClientError;

/// The broker waits up to 30 seconds for the result of a test.
const TEST_WAIT: Duration = Duration::from_secs(30);

fn setting_path(kind: SettingKind, name: &str) -> String {
    format!("/settings/{}/{}", kind.as_str(), path_segment(name))
}

impl AdminClient {
    /// Returns the settings of a kind, without their secrets.
    ///
    /// # Errors
    /// Fails in the same cases as [`Self::get`].
    pub async fn settings(&self, kind: SettingKind) -> Result<Vec<SettingView>, ClientError> {
        let response: Settings = self.get(&format!("/settings/{}", kind.as_str())).await?;
        Ok(response.settings)
    }

    /// Returns the states of all checks, ordered by name.
    ///
    /// # Errors
    /// Fails in the same cases as [`Self::get`].
    pub async fn checks(&self) -> Result<Vec<CheckStatus>, ClientError> {
        let response: Checks = self.get("/api/checks").await?;
        Ok(response.checks)
    }

    /// Stores a setting, whose `fields` have the type for its kind, such as `ChannelSetting`. With `revision`, it does
    /// so only if the setting has that revision; 0 means that it must not be stored yet.
    ///
    /// # Errors
    /// Fails in the same cases as [`Self::mutate`].
    pub async fn put_setting(
        &self,
        kind: SettingKind,
        name: &str,
        fields: &(impl Serialize + Sync),
        revision: Option<u64>,
    ) -> Result<DoneResponse, ClientError> {
        let mut path = setting_path(kind, name);
        if let Some(revision) = revision {
            path += &format!("?revision={revision}");
        }
        self.mutate(Method::PUT, &path, Some(&json!(fields))).await
    }

    /// Deletes a setting.
    ///
    /// # Errors
    /// Fails in the same cases as [`Self::mutate`].
    pub async fn delete_setting(
        &self,
        kind: SettingKind,
        name: &str,
    ) -> Result<DoneResponse, ClientError> {
        self.mutate(Method::DELETE, &setting_path(kind, name), None)
            .await
    }

    /// Sends a test notification through one channel or all, and waits for the result for each recipient.
    ///
    /// # Errors
    /// Fails in the same cases as [`Self::mutate`].
    pub async fn test_channels(
        &self,
        request: &ChannelTest,
    ) -> Result<ChannelTestResponse, ClientError> {
        let body = json!(request);
        self.mutate_with_wait(Method::POST, "/api/alerts/test", Some(&body), TEST_WAIT)
            .await
    }
}
