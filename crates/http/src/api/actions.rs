//! `POST /api/alerts/actions`: stores users' actions on alerts, such as acknowledging or silencing an alert.
//!
//! Each action becomes a record of the topic `actions/alerts`, which consumers read. As for every record, the response
//! is sent when a majority of the brokers has the record on disk.

use std::sync::Arc;

use aklight_common::Pattern;
use aklight_common::topic::check_topic;
use aklight_protocol::api::DoneResponse;
use aklight_protocol::monitoring::{
    ALL_RULES, ActionKind, ActionRecord, Payload as _, RULE_ACTION_MESSAGE, SilenceSchedule,
    SilenceScope, is_rule_action, topics,
};
use aklight_rules::silence::Silence;
use aklight_store::StoreHandle;
use axum::Json;
use axum::extract::{Query, State};
use serde::de::Error as _;
use serde::de::value::StringDeserializer;
use serde::{Deserialize, Deserializer, Serialize};

use super::{AuthenticatedStore, SharedState, UNIX_MILLIS_MAX, UnixMillis, strict_actions};
use crate::body::{JsonBody, done_response};
use crate::problem::Problem;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
enum AlertAction {
    Acknowledge,
    Silence,
    Unsilence,
    Test,
    Retry,
}

fn deserialize_action<'de, D: Deserializer<'de>>(deserializer: D) -> Result<AlertAction, D::Error> {
    let name = String::deserialize(deserializer)?;
    if is_rule_action(&name) {
        return Err(D::Error::custom(RULE_ACTION_MESSAGE));
    }
    AlertAction::deserialize(StringDeserializer::<D::Error>::new(name))
}

/// An action on alerts. With the broker's time in `ts`, it is also the payload of the record.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub(crate) struct Action {
    /// The client's time, in Unix milliseconds. With it, a silence has the intended length even if the client's clock
    /// is wrong.
    #[cfg_attr(test, schema(value_type = Option<u64>))]
    ts: Option<UnixMillis>,
    #[serde(deserialize_with = "deserialize_action")]
    #[cfg_attr(test, schema(inline))]
    action: AlertAction,
    /// The name of a rule, or `+` for all rules.
    #[cfg_attr(test, schema(example = "+"))]
    rule: String,
    /// The topic pattern of the samples.
    #[cfg_attr(test, schema(example = "metrics/#"))]
    r#match: String,
    /// The user's name. The default is `page`. When authentication is required, the account name is stored instead.
    #[serde(default = "default_user")]
    by: String,
    /// The end of a silence, in Unix milliseconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(test, schema(value_type = Option<u64>))]
    until: Option<UnixMillis>,
    #[serde(skip_serializing_if = "Option::is_none")]
    reason: Option<String>,
    /// The labels of the alerts, as in `{project="shop"}`.
    #[serde(skip_serializing_if = "Option::is_none")]
    selector: Option<String>,
    /// The start of a silence, in Unix milliseconds. With it, `ts` does not change `until`.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(test, schema(value_type = Option<u64>))]
    from: Option<UnixMillis>,
    /// The recurring window of a silence, which then needs no end.
    #[serde(skip_serializing_if = "Option::is_none")]
    schedule: Option<SilenceSchedule>,
}

/// The user name stored with an action when authentication is off and the request names no user.
pub(crate) fn default_user() -> String {
    "page".to_owned()
}

impl Action {
    /// Converts the times from the client's clock to the broker's.
    fn set_time(&mut self, now_ms: u64) {
        if let Some(client_now) = self.ts
            && self.from.is_none()
            && let Some(until) = &mut self.until
        {
            let duration_ms = until.0.saturating_sub(client_now.0);
            until.0 = UNIX_MILLIS_MAX.min(now_ms + duration_ms);
        }
        self.ts = Some(UnixMillis(now_ms));
    }

    fn check(&self, now_ms: u64) -> Result<(), String> {
        if self.rule != ALL_RULES
            && (self.rule.contains('/') || check_topic(self.rule.as_bytes()).is_err())
        {
            return Err("rule must be the name of a rule, or + for all rules".into());
        }

        Pattern::new(&self.r#match).map_err(|error| format!("match is not a pattern: {error}"))?;
        let has_times = self.from.is_some() || self.schedule.is_some();
        if has_times && !matches!(self.action, AlertAction::Silence | AlertAction::Unsilence) {
            return Err("from and schedule are only for silences".into());
        }
        let reason = match (self.action, self.until) {
            (AlertAction::Silence, None) if self.schedule.is_some() => return Ok(()),
            (AlertAction::Silence, None) => {
                "a silence needs an end: set until, in Unix milliseconds"
            }
            (AlertAction::Silence, Some(until)) if until.0 <= now_ms => "until is in the past",
            (AlertAction::Silence, Some(_)) | (_, None) => return Ok(()),
            (_, Some(_)) => "until is only for silences",
        };
        Err(reason.into())
    }

    fn summary(&self) -> String {
        let verb = match self.action {
            AlertAction::Acknowledge => "acknowledged",
            AlertAction::Silence => "silenced",
            AlertAction::Unsilence => "unsilenced",
            AlertAction::Test => "requested a test notification",
            AlertAction::Retry => return "what has not arrived is sent again now".to_owned(),
        };
        let rule = if self.rule == ALL_RULES {
            "every rule"
        } else {
            &self.rule
        };
        match &self.selector {
            Some(selector) => format!("{verb}: {rule} for {} with {selector}", self.r#match),
            None => format!("{verb}: {rule} for {}", self.r#match),
        }
    }
}

impl From<Action> for ActionRecord {
    fn from(request: Action) -> Self {
        let action = match request.action {
            AlertAction::Acknowledge => ActionKind::Acknowledge,
            AlertAction::Silence => ActionKind::Silence,
            AlertAction::Unsilence => ActionKind::Unsilence,
            AlertAction::Test => ActionKind::Test,
            AlertAction::Retry => ActionKind::Retry,
        };
        Self {
            ts: request.ts.map(|ts| ts.0),
            action,
            rule: request.rule,
            pattern: request.r#match,
            by: request.by,
            until: request.until.map(|until| until.0),
            reason: request.reason,
            channel: None,
            scope: SilenceScope {
                selector: request.selector,
                from: request.from.map(|from| from.0),
                schedule: request.schedule,
            },
        }
    }
}

#[derive(Debug, Deserialize)]
#[cfg_attr(test, derive(utoipa::IntoParams))]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, into_params(parameter_in = Query))]
pub(crate) struct ActionQuery {
    /// With `true`, an action that would have no effect is refused. The check needs the permission to read the topics,
    /// the alerts and the consumers.
    strict: Option<bool>,
}

/// Stores an action.
pub(crate) async fn write(store: &StoreHandle, action: &ActionRecord) -> Result<(), Problem> {
    store
        .write(
            topics::ACTIONS,
            topics::ACTIONS_KEY,
            action.to_json().as_bytes(),
        )
        .await?;
    Ok(())
}

/// Acknowledges, silences or unsilences alerts, sends a test notification, or retries those that have failed.
///
/// The action is stored as a record of `actions/alerts`.
#[cfg_attr(test, utoipa::path(post, path = "/api/alerts/actions", params(ActionQuery), request_body = Action,
    responses((status = 200, description = "Done", body = DoneResponse),
        (status = 404, description = "With `strict`: there is no such rule, topic, firing alert or silence"))))]
pub(crate) async fn handler(
    State(state): State<SharedState>,
    AuthenticatedStore(store): AuthenticatedStore,
    Query(query): Query<ActionQuery>,
    JsonBody(mut action): JsonBody<Action>,
) -> Result<Json<DoneResponse>, Problem> {
    let now_ms = store.now_ms();
    action.set_time(now_ms);
    action.check(now_ms).map_err(Problem::bad_request)?;

    let summary = action.summary();
    let record = ActionRecord::from(action);
    Silence::try_from(record.to_silence())?;
    if query.strict == Some(true) {
        let permit = Arc::new(state.api.acquire_read(&store).await);
        strict_actions::check(&store, &permit, &record).await?;
    }

    let payload = serde_json::to_vec(&record).map_err(Problem::bad_request)?;
    store
        .write(topics::ACTIONS, topics::ACTIONS_KEY, &payload)
        .await?;
    Ok(done_response(summary))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(body: &str) -> Result<(), String> {
        let mut action: Action = serde_json::from_str(body).map_err(|error| error.to_string())?;
        action.set_time(1000);
        action.check(1000)
    }

    #[test]
    fn a_silence_keeps_its_length_if_the_clock_of_the_client_is_wrong() {
        let body = r#"{"ts":90000,"action":"silence","rule":"+","match":"a","until":90500}"#;
        let mut action: Action = serde_json::from_str(body).expect("an action");
        action.set_time(1000);

        let record = ActionRecord::from(action);
        assert_eq!(record.ts, Some(1000));
        assert_eq!(record.until, Some(1500));
    }

    #[test]
    fn invalid_actions_are_rejected() {
        for valid in [
            r#"{"action":"acknowledge","rule":"cpu-high","match":"metrics/#"}"#,
            r#"{"action":"silence","rule":"+","match":"a/b","until":1001}"#,
        ] {
            assert_eq!(check(valid), Ok(()), "{valid}");
        }
        for (invalid, expected) in [
            (
                r#"{"action":"add_rule","rule":"a","match":"a","fire":"> 1"}"#,
                "aklight rules add",
            ),
            (
                r#"{"action":"remove_rule","rule":"a","match":"a"}"#,
                "aklight rules remove",
            ),
            (
                r#"{"action":"shout","rule":"a","match":"a"}"#,
                "unknown variant",
            ),
            (
                r#"{"action":"silence","rule":"a","match":"a"}"#,
                "set until",
            ),
            (
                r#"{"action":"silence","rule":"a","match":"a","until":1000}"#,
                "in the past",
            ),
            (
                r#"{"action":"silence","rule":"a","match":"a","until":18446744073709551615}"#,
                "9999",
            ),
            (
                r#"{"action":"unsilence","rule":"a","match":"a","until":2000}"#,
                "only for silences",
            ),
            (
                r#"{"action":"unsilence","rule":"a/b","match":"a"}"#,
                "rule must be",
            ),
            (
                r#"{"action":"unsilence","rule":"a","match":"a#"}"#,
                "not a pattern",
            ),
            (
                r#"{"action":"unsilence","rule":"a","match":"a","what":1}"#,
                "unknown field",
            ),
        ] {
            let error = check(invalid).expect_err(invalid);
            assert!(error.contains(expected), "{invalid}: {error}");
        }
    }
}
