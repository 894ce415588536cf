//! Checks a setting before it is stored. Channels and rules are checked by the code that a consumer applies them with.

use std::net::IpAddr;

use aklight_common::budget::Budget;
use aklight_common::clock::SharedClock;
use aklight_notify::{ChannelArgs, Notifier, RetryPolicy};
use aklight_protocol::api::{
    ChannelSetting, ChartSetting, FieldError, RetentionSetting, SettingKind, SettingView,
    TargetSetting,
};
use aklight_rules::query::RULE_BYTES_MAX;
use aklight_rules::{Channel, stored};
use axum::http::Uri;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};

const NAME_BYTES_MAX: usize = 64;

/// The lowest limits of retention. A lower value is more likely a wrong unit, and would delete nearly all data.
const SERIES_MS_MIN: u64 = 86_400_000;
const LOG_MS_MIN: u64 = 60_000;
const BYTES_MIN: u64 = 16 << 20;

/// The fields that say who receives the secrets of a setting. A change of them could otherwise send a stored secret to
/// a server of the user who makes the change.
const RECIPIENT_FIELDS: [&str; 6] = ["type", "server", "username", "account_sid", "host", "url"];

/// Removes the fields that are null or empty, and adds the stored secrets that a change omits.
pub(super) fn complete(
    kind: SettingKind,
    fields: &mut Map<String, Value>,
    old: Option<&SettingView>,
) {
    fields.retain(|_, value| !value.is_null() && *value != "");
    let Some(old) = old else { return };

    let has_same_recipient = RECIPIENT_FIELDS
        .into_iter()
        .filter(|name| !kind.secret_fields().contains(name))
        .all(|name| fields.get(name) == old.value.get(name));
    if has_same_recipient {
        for name in &old.secrets {
            fields
                .entry(name)
                .or_insert_with(|| old.value[name].clone());
        }
    }
}

/// Parses the fields. The error quotes no value, which may be a secret.
fn parse<T: DeserializeOwned>(fields: &Value) -> Result<T, FieldError> {
    serde_path_to_error::deserialize(fields).map_err(|error| {
        let text = error.inner().to_string();
        let reason = match text.rsplit_once(", expected ") {
            Some((_, known)) if text.starts_with("unknown field") => {
                format!("there is no such field; write {known}")
            }
            Some((_, expected)) => format!(
                "the value must be {}",
                expected.replace("u64", "a whole number of 0 or more")
            ),
            None => "the value is not valid".to_owned(),
        };
        FieldError::new(&error.path().to_string(), reason)
    })
}

/// Checks a setting. It may block, because the client of a channel reads the system's certificates.
pub(super) fn check(
    kind: SettingKind,
    name: &str,
    fields: &Value,
    clock: &SharedClock,
) -> Result<(), FieldError> {
    let is_plain = (1..=NAME_BYTES_MAX).contains(&name.len())
        && name.starts_with(|c: char| c.is_ascii_alphanumeric())
        && name
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte));
    match kind {
        // A stored rule may replace one of a Prometheus file, which may have any name.
        SettingKind::Rules => stored::parse(name, fields).map(drop),
        _ if !is_plain => Err(FieldError::new(
            "name",
            format!(
                "begin with a letter or digit, and write at most {NAME_BYTES_MAX} letters, digits and the characters . _ -"
            ),
        )),
        SettingKind::Channels if name == Channel::Console.as_str() => Err(FieldError::new(
            "name",
            "console means the consumer's own output: choose another name",
        )),
        SettingKind::Channels => build_notifier(name, fields, clock).map(drop),
        SettingKind::Targets => check_target(&parse(fields)?),
        SettingKind::Checks => aklight_checks::validate(&parse(fields)?),
        SettingKind::Charts => check_chart(&parse(fields)?),
        SettingKind::Retention if name != RetentionSetting::NAME => {
            Err(FieldError::new("name", "the only name is default"))
        }
        SettingKind::Retention => check_retention(parse(fields)?),
    }
}

/// Returns the client of a channel. It may block, like [`check`].
pub(super) fn build_notifier(
    name: &str,
    fields: &Value,
    clock: &SharedClock,
) -> Result<Notifier, FieldError> {
    let setting: ChannelSetting = parse(fields)?;
    let (notifier, _) =
        ChannelArgs::default().resolve_stored(name, &setting, &RetryPolicy::default(), clock)?;
    Ok(notifier)
}

fn check_chart(chart: &ChartSetting) -> Result<(), FieldError> {
    let query = aklight_promql::Query::parse(&chart.expr, &Budget::from_bytes(RULE_BYTES_MAX))
        .map_err(|error| FieldError::new("expr", error))?;
    if !query.has_values_over_time() {
        return Err(FieldError::new(
            "expr",
            "the result must be a scalar or an instant vector",
        ));
    }
    if chart.title.trim().is_empty() {
        return Err(FieldError::new("title", "a chart needs a title"));
    }
    Ok(())
}

fn check_target(target: &TargetSetting) -> Result<(), FieldError> {
    let uri = target
        .url
        .parse::<Uri>()
        .ok()
        .filter(|uri| matches!(uri.scheme_str(), Some("http" | "https")));
    let authority = uri
        .as_ref()
        .and_then(Uri::authority)
        .filter(|authority| !authority.host().is_empty());
    let Some(authority) = authority else {
        return Err(FieldError::new(
            "url",
            "write a URL, as in http://localhost:9100/metrics",
        ));
    };
    if authority.as_str().contains('@') {
        return Err(FieldError::new(
            "url",
            "give the user and the password in their own fields",
        ));
    }
    if authority.port_u16().is_none() && authority.as_str() != authority.host() {
        return Err(FieldError::new("url", "the port is not valid"));
    }

    let missing_field = match (&target.username, &target.password) {
        (None, Some(_)) => "username",
        (Some(_), None) => "password",
        _ => return Ok(()),
    };
    Err(FieldError::new(
        missing_field,
        "give both a user and a password, or neither",
    ))
}

/// What determines the labels of a target's series.
#[derive(PartialEq, Eq)]
struct TargetIdentity {
    job: String,
    /// The host whose producer scrapes the target.
    host: String,
    address: String,
    port: u16,
}

fn target_identity(name: &str, fields: &Value) -> Option<TargetIdentity> {
    let host = fields["host"].as_str()?;
    let url = fields["url"].as_str()?.parse::<Uri>().ok()?;
    let address = url.host()?.to_ascii_lowercase();
    let ip = address.trim_matches(['[', ']']).parse::<IpAddr>();
    let is_local = matches!(&*address, "localhost" | "host.docker.internal")
        || ip.is_ok_and(|ip| ip.is_loopback());
    let default_port = if url.scheme_str() == Some("https") {
        443
    } else {
        80
    };

    Some(TargetIdentity {
        job: fields["job"].as_str().unwrap_or(name).to_owned(),
        host: host.to_owned(),
        address: if is_local { host.to_owned() } else { address },
        port: url.port_u16().unwrap_or(default_port),
    })
}

/// Refuses a target whose series would have the labels of another stored target. A producer would scrape only one of
/// them.
pub(super) fn check_target_is_unique(
    name: &str,
    fields: &Map<String, Value>,
    stored: &[SettingView],
) -> Result<(), FieldError> {
    let identity = target_identity(name, &Value::from(fields.clone()));
    for other in stored {
        if other.name != name && target_identity(&other.name, &other.value) == identity {
            let reason = format!(
                "the target {} has the same host, address and job: choose another job",
                other.name
            );
            return Err(FieldError::new("job", reason));
        }
    }
    Ok(())
}

fn check_retention(retention: RetentionSetting) -> Result<(), FieldError> {
    let limits = [
        ("series_ms", retention.series_ms, SERIES_MS_MIN, "one day"),
        ("series_bytes", retention.series_bytes, BYTES_MIN, "16 MiB"),
        ("log_ms", retention.log_ms, LOG_MS_MIN, "one minute"),
        ("log_bytes", retention.log_bytes, BYTES_MIN, "16 MiB"),
    ];
    for (field, limit, min, min_text) in limits {
        // JSON parsers that use floats would round a larger number.
        if let Some(limit) = limit
            && !(min..1 << 53).contains(&limit)
        {
            let reason = format!("the limit must be at least {min_text}, and below 2^53");
            return Err(FieldError::new(field, reason));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_stored_secret_is_kept_only_for_the_same_server() {
        let value =
            json!({"type": "email", "server": "smtps://a", "username": "u", "password": "p"});
        let old = SettingView {
            value,
            secrets: vec!["password".to_owned()],
            ..SettingView::default()
        };
        for (server, password) in [("smtps://a", Some(&json!("p"))), ("smtps://b", None)] {
            let change =
                json!({"type": "email", "server": server, "username": "u", "password": ""});
            let mut fields = serde_json::from_value(change).expect("an object");
            complete(SettingKind::Channels, &mut fields, Some(&old));
            assert_eq!(fields.get("password"), password);
        }
    }
}
