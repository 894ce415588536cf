//! `POST /api/alerts/actions`: stores users' actions on alerts and rules, such as acknowledging or muting an alert.
//!
//! Each action becomes a record of the topic `actions/alerts`, which consumers read. As for every record, the response
//! is sent when a majority of the brokers has the record on disk.

use aklight_common::Pattern;
use aklight_common::topic::check_topic;
use aklight_protocol::api::{DoneResponse, Severity};
use aklight_protocol::monitoring::{ALL_RULES, ActionKind, ActionRecord, Payload as _, topics};
use aklight_store::StoreHandle;
use axum::Json;
use axum::extract::{Query, State};
use serde::{Deserialize, Serialize};

use super::{AuthenticatedStore, SharedState, UnixMillis, strict_actions};
use crate::body::{JsonBody, done_response};
use crate::problem::Problem;

/// The maximum length of an alert rule's name that consumers accept, in bytes.
const RULE_BYTES_MAX: usize = 64;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
enum AlertAction {
    Acknowledge,
    Mute,
    Unmute,
    Test,
    AddRule,
    RemoveRule,
}

/// An action on alerts. With the field `ts` added, it is also the payload of the record.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub(crate) struct Action {
    #[serde(skip_deserializing)]
    ts: u64,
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
    /// The end of a mute, in Unix milliseconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(test, schema(value_type = Option<u64>))]
    until: Option<UnixMillis>,
    #[serde(skip_serializing_if = "Option::is_none")]
    reason: Option<String>,
    /// The condition of the new rule, as in `> 80`.
    #[serde(skip_serializing_if = "Option::is_none")]
    fire: Option<String>,
    /// How long the condition must hold, as in `5m`.
    #[serde(skip_serializing_if = "Option::is_none")]
    r#for: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    severity: Option<Severity>,
}

/// The user name stored with an action when authentication is off and the request names no user.
fn default_user() -> String {
    "page".to_owned()
}

impl Action {
    fn check(&self) -> Result<(), String> {
        self.check_rule()?;
        if self.rule != ALL_RULES
            && (self.rule.contains('/') || check_topic(self.rule.as_bytes()).is_err())
        {
            return Err("rule must be the name of a rule, or + for all rules".into());
        }

        Pattern::new(&self.r#match).map_err(|error| format!("match is not a pattern: {error}"))?;
        let reason = match (self.action, self.until) {
            (AlertAction::Mute, None) => "a mute needs an end: set until, in Unix milliseconds",
            (AlertAction::Mute, Some(until)) if until.0 <= self.ts => "until is in the past",
            (AlertAction::Mute, Some(_)) | (_, None) => return Ok(()),
            (_, Some(_)) => "until is only for mutes",
        };
        Err(reason.into())
    }

    /// Validates the fields of an alert rule from a form. Otherwise the user would not see the errors, because
    /// consumers only log them.
    fn check_rule(&self) -> Result<(), String> {
        let Self {
            action,
            rule,
            fire,
            r#for,
            severity,
            ..
        } = self;
        let Some(fire) = fire else {
            return match (action, r#for, severity) {
                (AlertAction::AddRule, ..) => {
                    Err("a rule needs a condition: set fire, as in > 80".into())
                }
                (_, None, None) => Ok(()),
                _ => Err("for and severity are only for rules that are added".into()),
            };
        };

        if *action != AlertAction::AddRule {
            return Err("fire is only for rules that are added".into());
        }
        if rule.len() > RULE_BYTES_MAX {
            return Err(format!(
                "a rule's name must have at most {RULE_BYTES_MAX} bytes: write this rule into a rules file, with a shorter name"
            ));
        }
        if rule == ALL_RULES {
            return Err("a rule that is added needs a name, not +".into());
        }

        let mut operators = [">=", "<=", "==", "!=", ">", "<"].into_iter();
        let number = operators.find_map(|operator| fire.trim_start().strip_prefix(operator));
        if !number.is_some_and(|number| number.trim().parse().is_ok_and(f64::is_finite)) {
            return Err("fire must be a comparison with a number, as in > 80".into());
        }

        let is_duration =
            |text| humantime::parse_duration(text).is_ok_and(|duration| duration.as_millis() > 0);
        if !r#for.as_deref().is_none_or(is_duration) {
            return Err("for must be a duration above 0, as in 5m".into());
        }
        Ok(())
    }

    fn summary(&self) -> String {
        let verb = match self.action {
            AlertAction::Acknowledge => "acknowledged",
            AlertAction::Mute => "muted",
            AlertAction::Unmute => "unmuted",
            AlertAction::Test => "requested a test notification",
            AlertAction::AddRule => "added",
            AlertAction::RemoveRule => "removed",
        };
        let rule = if self.rule == ALL_RULES {
            "every rule"
        } else {
            &self.rule
        };
        format!("{verb}: {rule} for {}", self.r#match)
    }
}

impl From<Action> for ActionRecord {
    fn from(request: Action) -> Self {
        let action = match request.action {
            AlertAction::Acknowledge => ActionKind::Acknowledge,
            AlertAction::Mute => ActionKind::Mute,
            AlertAction::Unmute => ActionKind::Unmute,
            AlertAction::Test => ActionKind::Test,
            AlertAction::AddRule => ActionKind::AddRule,
            AlertAction::RemoveRule => ActionKind::RemoveRule,
        };
        Self {
            ts: Some(request.ts),
            action,
            rule: request.rule,
            pattern: request.r#match,
            by: request.by,
            until: request.until.map(|until| until.0),
            reason: request.reason,
            fire: request.fire,
            r#for: request.r#for,
            severity: request
                .severity
                .map(|severity| severity.as_str().to_owned()),
            channel: None,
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

/// Stores an action that applies to all topics. `channel` is the only channel to test.
pub(crate) async fn write(
    store: &StoreHandle,
    kind: ActionKind,
    rule: &str,
    channel: Option<&str>,
) -> Result<(), Problem> {
    let action = ActionRecord {
        channel: channel.map(str::to_owned),
        ..ActionRecord::new(kind, rule, "#", &default_user(), store.now_us() / 1000)
    };
    store
        .write(
            topics::ACTIONS,
            topics::ACTIONS_KEY,
            action.to_json().as_bytes(),
        )
        .await?;
    Ok(())
}

/// Acknowledges, mutes or unmutes alerts, adds or removes a rule, or sends a test notification.
///
/// The action is stored as a record of `actions/alerts`.
#[cfg_attr(test, utoipa::path(post, path = "/api/alerts/actions", params(ActionQuery), request_body = Action,
    responses((status = 200, description = "Done", body = DoneResponse),
        (status = 404, description = "With `strict`: there is no such rule, topic, firing alert or mute"))))]
pub(crate) async fn handler(
    State(state): State<SharedState>,
    AuthenticatedStore(store): AuthenticatedStore,
    Query(query): Query<ActionQuery>,
    JsonBody(mut action): JsonBody<Action>,
) -> Result<Json<DoneResponse>, Problem> {
    action.ts = store.now_us() / 1000;
    action.check().map_err(Problem::bad_request)?;

    let summary = action.summary();
    let record = ActionRecord::from(action);
    if query.strict == Some(true) {
        let _permit = state.api.acquire_read(&store).await;
        strict_actions::check(&store, &record).await?;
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
        action.ts = 1000;
        action.check()
    }

    #[test]
    fn invalid_actions_are_rejected() {
        for valid in [
            r#"{"action":"acknowledge","rule":"cpu-high","match":"metrics/#"}"#,
            r#"{"action":"mute","rule":"+","match":"a/b","until":1001}"#,
            r#"{"action":"add_rule","rule":"a","match":"a/b","fire":"> 1.5","for":"5m"}"#,
            r#"{"action":"remove_rule","rule":"a","match":"a/b"}"#,
        ] {
            assert_eq!(check(valid), Ok(()), "{valid}");
        }
        for (invalid, expected) in [
            (
                r#"{"action":"add_rule","rule":"a","match":"a"}"#,
                "set fire",
            ),
            (
                r#"{"action":"add_rule","rule":"+","match":"a","fire":"> 1"}"#,
                "needs a name",
            ),
            (
                r#"{"action":"add_rule","rule":"a","match":"a","fire":"80"}"#,
                "comparison",
            ),
            (
                r#"{"action":"add_rule","rule":"a","match":"a","fire":"> many"}"#,
                "comparison",
            ),
            (
                r#"{"action":"add_rule","rule":"a","match":"a","fire":"> 1","for":"x"}"#,
                "duration",
            ),
            (
                r#"{"action":"mute","rule":"a","match":"a","until":2000,"fire":"> 1"}"#,
                "only for",
            ),
            (
                r#"{"action":"unmute","rule":"a","match":"a","for":"5m"}"#,
                "only for",
            ),
            (
                r#"{"action":"add_rule","rule":"a","match":"a","fire":"=> 1"}"#,
                "comparison",
            ),
            (
                r#"{"action":"add_rule","rule":"a","match":"a","fire":"> 1","for":"0s"}"#,
                "above 0",
            ),
            (
                r#"{"action":"add_rule","rule":"a","match":"a","fire":"> 1","severity":"x"}"#,
                "info",
            ),
            (
                r#"{"action":"shout","rule":"a","match":"a"}"#,
                "unknown variant",
            ),
            (r#"{"action":"mute","rule":"a","match":"a"}"#, "set until"),
            (
                r#"{"action":"mute","rule":"a","match":"a","until":1000}"#,
                "in the past",
            ),
            (
                r#"{"action":"mute","rule":"a","match":"a","until":18446744073709551615}"#,
                "9999",
            ),
            (
                r#"{"action":"unmute","rule":"a","match":"a","until":2000}"#,
                "only for mutes",
            ),
            (
                r#"{"action":"unmute","rule":"a/b","match":"a"}"#,
                "rule must be",
            ),
            (
                r#"{"action":"unmute","rule":"a","match":"a#"}"#,
                "not a pattern",
            ),
            (
                r#"{"action":"unmute","rule":"a","match":"a","what":1}"#,
                "unknown field",
            ),
        ] {
            let error = check(invalid).expect_err(invalid);
            assert!(error.contains(expected), "{invalid}: {error}");
        }
    }
}
