//! Checks a setting before it is stored. Channels and rules are checked by the code that a consumer applies them with.

use std::net::IpAddr;

use aklight_common::budget::Budget;
use aklight_common::clock::SharedClock;
use aklight_notify::{ChannelArgs, RetryPolicy};
use aklight_protocol::api::{
    ChannelSetting, ChartSetting, FieldError, RetentionSetting, SettingKind, SettingView,
    TargetSetting,
};
use aklight_rules::query::RULE_BYTES_MAX;
use aklight_rules::stored;
use axum::http::Uri;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};

const NAME_BYTES_MAX: usize = 64;

/// The lowest limits of retention. A lower value is more likely a wrong unit, and would delete nearly all data.
const SERIES_MS_MIN: u64 = 86_400_000;
const LOG_MS_MIN: u64 = 60_000;
const BYTES_MIN: u64 = 16 << 20;

/// The fields that say who receives the secrets of a setting. A change of them could otherwise send a stored secret to a
/// server of the user who makes the change.
const RECIPIENT_FIELDS: [&str; 6] = ["type", "server", "username", "account_sid", "host", "url"];

/// Removes the fields that are null or empty, and adds the stored secrets that a change omits.
pub(super) fn complete(
    kind: SettingKind,
    fields: &mut Map<String, Value>,
    old: Option<&SettingView>,
) {
    fields.retain(|_, value| !value.is_null() && *value != "");
    let Some(old) = old else { return };
    let mut recipient = RECIPIENT_FIELDS
        .into_iter()
        .filter(|name| !kind.secret_fields().contains(name));
    if recipient.all(|name| fields.get(name) == old.value.get(name)) {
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
        SettingKind::Channels => {
            let setting: ChannelSetting = parse(fields)?;
            ChannelArgs::default()
                .resolve_stored(name, &setting, &RetryPolicy::default(), clock)
                .map(drop)
        }
        SettingKind::Targets => check_target(&parse(fields)?),
        SettingKind::Charts => {
            let ChartSetting { title, expr } = parse(fields)?;
            let query = aklight_promql::Query::parse(&expr, &Budget::from_bytes(RULE_BYTES_MAX))
                .map_err(|error| FieldError::new("expr", error))?;
            if !query.has_values_over_time() {
                Err(FieldError::new(
                    "expr",
                    "the result must be a scalar or an instant vector",
                ))
            } else if title.trim().is_empty() {
                Err(FieldError::new("title", "a chart needs a title"))
            } else {
                Ok(())
            }
        }
        SettingKind::Retention if name != RetentionSetting::NAME => {
            Err(FieldError::new("name", "the only name is default"))
        }
        SettingKind::Retention => check_retention(parse(fields)?),
    }
}

fn check_target(
    TargetSetting {
        url,
        username,
        password,
        ..
    }: &TargetSetting,
) -> Result<(), FieldError> {
    let uri = url
        .parse()
        .ok()
        .filter(|it: &Uri| matches!(it.scheme_str(), Some("http" | "https")));
    let authority = uri
        .as_ref()
        .and_then(Uri::authority)
        .filter(|it| !it.host().is_empty());
    match authority {
        Some(it) if it.as_str().contains('@') => Err(FieldError::new(
            "url",
            "give the user and the password in their own fields",
        )),
        Some(it) if it.port_u16().is_none() && it.as_str() != it.host() => {
            Err(FieldError::new("url", "the port is not valid"))
        }
        None => Err(FieldError::new(
            "url",
            "write a URL, as in http://localhost:9100/metrics",
        )),
        _ if username.is_some() != password.is_some() => Err(FieldError::new(
            if username.is_none() {
                "username"
            } else {
                "password"
            },
            "give both a user and a password, or neither",
        )),
        _ => Ok(()),
    }
}

/// Refuses a target whose series would have the labels of another stored target. A producer would scrape only one of them.
pub(super) fn check_target_is_unique(
    name: &str,
    fields: &Map<String, Value>,
    stored: &[SettingView],
) -> Result<(), FieldError> {
    let labels = |name: &str, fields: &Value| {
        let host = fields["host"].as_str()?;
        let url = fields["url"].as_str()?.parse::<Uri>().ok()?;
        let address = url.host()?.to_ascii_lowercase();
        let ip = address.trim_matches(['[', ']']).parse::<IpAddr>();
        let is_local = matches!(&*address, "localhost" | "host.docker.internal")
            || ip.is_ok_and(|it| it.is_loopback());
        let port = url
            .port_u16()
            .unwrap_or(if url.scheme_str() == Some("https") {
                443
            } else {
                80
            });

        let job = fields["job"].as_str().unwrap_or(name).to_owned();
        Some((
            job,
            host.to_owned(),
            if is_local { host.to_owned() } else { address },
            port,
        ))
    };

    let own = labels(name, &Value::from(fields.clone()));
    match stored
        .iter()
        .find(|it| it.name != name && labels(&it.name, &it.value) == own)
    {
        Some(other) => Err(FieldError::new(
            "job",
            format!(
                "the target {} has the same host, address and job: choose another job",
                other.name
            ),
        )),
        None => Ok(()),
    }
}

fn check_retention(
    RetentionSetting {
        series_ms,
        series_bytes,
        log_ms,
        log_bytes,
    }: RetentionSetting,
) -> Result<(), FieldError> {
    let limits = [
        ("series_ms", series_ms, SERIES_MS_MIN, "one day"),
        ("series_bytes", series_bytes, BYTES_MIN, "16 MiB"),
        ("log_ms", log_ms, LOG_MS_MIN, "one minute"),
        ("log_bytes", log_bytes, BYTES_MIN, "16 MiB"),
    ];
    // JSON parsers that use floats would round a larger number.
    match limits
        .into_iter()
        .find(|(_, value, min, _)| value.is_some_and(|it| !(*min..1 << 53).contains(&it)))
    {
        Some((field, _, _, min)) => Err(FieldError::new(
            field,
            format!("the limit must be at least {min}, and below 2^53"),
        )),
        None => Ok(()),
    }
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
