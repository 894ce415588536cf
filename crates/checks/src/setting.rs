//! What the settings of all types of checks have in common.

use std::ops::RangeInclusive;
use std::time::Duration;

use aklight_protocol::api::{CheckSetting, CheckType, FieldError};

use crate::heartbeat::Heartbeat;
use crate::probe::Probe;

/// Checks a setting with the code that later applies it.
///
/// # Errors
/// The first field that is missing, is not valid, or belongs to another type.
pub fn validate(setting: &CheckSetting) -> Result<(), FieldError> {
    if let Some(field) = unexpected_field(setting) {
        let type_name = setting.r#type.as_str();
        let reason = format!("a check of the type {type_name} has no such field");
        return Err(FieldError::new(field, reason));
    }

    if setting.r#type == CheckType::Heartbeat {
        Heartbeat::from_setting(setting).map(drop)
    } else {
        Probe::from_setting(setting).map(drop)
    }
}

fn unexpected_field(setting: &CheckSetting) -> Option<&'static str> {
    use CheckType::{Heartbeat, Http, Ping, Tcp, Tls};
    const PROBES: &[CheckType] = &[Http, Tcp, Tls, Ping];

    let skips_verification = setting.insecure_skip_verify.is_some();
    let fields: [(_, _, &[CheckType]); 17] = [
        ("hosts", setting.hosts.is_some(), PROBES),
        ("interval", setting.interval.is_some(), PROBES),
        ("timeout", setting.timeout.is_some(), PROBES),
        ("address", setting.address.is_some(), &[Tcp, Tls, Ping]),
        ("url", setting.url.is_some(), &[Http]),
        ("method", setting.method.is_some(), &[Http]),
        ("headers", setting.headers.is_some(), &[Http]),
        ("body", setting.body.is_some(), &[Http]),
        ("statuses", setting.statuses.is_some(), &[Http]),
        ("regex", setting.regex.is_some(), &[Http]),
        (
            "follow_redirects",
            setting.follow_redirects.is_some(),
            &[Http],
        ),
        ("ca", setting.ca.is_some(), &[Http, Tls]),
        ("insecure_skip_verify", skips_verification, &[Http, Tls]),
        ("period", setting.period.is_some(), &[Heartbeat]),
        ("schedule", setting.schedule.is_some(), &[Heartbeat]),
        ("zone", setting.zone.is_some(), &[Heartbeat]),
        ("grace", setting.grace.is_some(), &[Heartbeat]),
    ];
    fields
        .into_iter()
        .find(|(_, is_set, types)| *is_set && !types.contains(&setting.r#type))
        .map(|(name, ..)| name)
}

/// Parses the duration in a field, if it has one.
pub(crate) fn parse_duration(
    field: &str,
    text: Option<&str>,
    range: RangeInclusive<Duration>,
) -> Result<Option<Duration>, FieldError> {
    let Some(text) = text else {
        return Ok(None);
    };

    match humantime::parse_duration(text) {
        Ok(duration) if range.contains(&duration) => Ok(Some(duration)),
        _ => {
            let min = humantime::format_duration(*range.start());
            let max = humantime::format_duration(*range.end());
            let reason = format!("write a duration from {min} to {max}, with its unit");
            Err(FieldError::new(field, reason))
        }
    }
}

/// Returns the milliseconds of a duration that [`parse_duration`] has limited.
pub(crate) const fn milliseconds(duration: Duration) -> u64 {
    duration.as_millis() as u64
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn error_field(base: &Value, changes: &Value) -> Option<String> {
        let mut fields = base.as_object().expect("an object").clone();
        fields.extend(changes.as_object().expect("an object").clone());
        let setting = serde_json::from_value(fields.into()).expect("known fields");
        validate(&setting).err().map(|error| error.field)
    }

    #[test]
    fn an_invalid_value_is_refused_with_its_field() {
        let http = json!({"type": "http", "hosts": ["a"], "url": "https://example.org/"});
        let tcp = json!({"type": "tcp", "hosts": ["a"], "address": "[::1]:22"});
        let ping = json!({"type": "ping", "hosts": ["a"], "address": "::1"});
        let job = json!({"type": "heartbeat", "schedule": "0 3 * * *"});
        let cases = [
            (&http, "url", json!("ftp://example.org/")),
            (&http, "url", json!("https://user:secret@example.org/")),
            (&http, "url", json!(null)),
            (&http, "hosts", json!([])),
            (&http, "hosts", json!(["a", "a"])),
            (&http, "interval", json!("30")),
            (&http, "interval", json!("2h")),
            (&http, "timeout", json!("31s")),
            (&http, "method", json!("G ET")),
            (&http, "headers", json!("no colon")),
            (&http, "statuses", json!("299-200")),
            (&http, "statuses", json!("2xx")),
            (&http, "regex", json!("(")),
            (&http, "regex", json!("(a{1000}){1000}")),
            (&http, "ca", json!("not PEM")),
            (&http, "period", json!("1d")),
            (&tcp, "address", json!("example.org")),
            (&tcp, "address", json!("https://example.org:443")),
            (&tcp, "address", json!("example.org:0")),
            (&tcp, "headers", json!("A: b")),
            (&ping, "address", json!("example.org:80")),
            (&job, "schedule", json!("0 3 * *")),
            (&job, "schedule", json!("0 0 3 * * *")),
            (&job, "schedule", json!("0 0 31 2 *")),
            (&job, "schedule", json!(null)),
            (&job, "period", json!("1d")),
            (&job, "zone", json!("Mars/Olympus")),
            (&job, "hosts", json!(["a"])),
        ];
        for (base, field, value) in cases {
            assert_eq!(error_field(base, &json!({})), None, "{base}");
            let found = error_field(base, &json!({field: value}));
            assert_eq!(found.as_deref(), Some(field), "{base} with {value}");
        }
    }
}
