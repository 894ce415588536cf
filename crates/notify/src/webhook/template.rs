//! Renders the body of a webhook request from a user's template or a built-in template. Templates are written in Jinja
//! and rendered by minijinja.
//!
//! A template can use `title` (one line), `text` (one line for each alert), `state` (`firing` or `resolved`),
//! `severity` (the highest of the alerts that fire, or of all alerts if none fires), `priority` (`urgent`, `high`,
//! `default`, `low`), `consumer`, `reference` (the idempotency key), `link` (to the web UI), `more` (the link on a line
//! of its own, or nothing), `url` (the query parameters of the webhook's URL, by name), and `alerts`: a list, each with
//! `state`, `rule`, `topic`, `severity`, `value`, `unit`, `limit`, `text`, `since`, `ts`, and the `labels` and
//! `annotations` of a PromQL rule. A body that begins with `{` or `[` is sent as JSON, any other body as plain text.
//! Filters:
//!
//! - `tojson` writes a value as JSON.
//! - `fit(2000)` keeps the whole lines that fit into this number of characters, and adds how many lines were left out;
//!   `fit(4096, "bytes")` counts bytes. Write it after the filters that make a text longer, and before `tojson`.
//! - `slack` and `discord` escape what the service reads as markup.
//!
//! `title` and every `text` are sanitized, so that no service shows a part of them as a mention or a link
//! ([`crate::sanitize`]). The other values are inserted unchanged.
//!
//! When a template is loaded, it is rendered with an example alert. So errors in the template are found at startup, and
//! not when the first alert fires.

use std::collections::BTreeMap;
use std::path::PathBuf;

use aklight_rules::Severity;
use aklight_rules::alert::{Alert, describe};
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use minijinja::{Environment, ErrorKind, UndefinedBehavior};
use reqwest::Url;
use serde_json::{Value, json};

use super::services::{SERVICES, service_names};
use crate::delivery::OutgoingMessage;
use crate::notification::{Destination, PendingNotification};
use crate::render::{
    format_lines, format_title, highest_severity, overall_state, sorted_by_severity,
};
use crate::sanitize::{escape_chat, escape_discord, escape_slack};
use crate::truncate::{LengthUnit, truncate_parts};

/// A Jinja template for the body of a webhook request.
#[derive(Debug, Clone)]
pub struct WebhookTemplate {
    text: String,
    is_ntfy: bool,
    /// The query parameters of the webhook's URL.
    parameters: BTreeMap<String, String>,
}

/// The content of the HTTP request to a webhook.
#[derive(Debug, PartialEq, Eq)]
pub struct RenderedRequest {
    pub text: String,
    pub headers: Vec<(&'static str, String)>,
}

#[derive(Debug, thiserror::Error)]
pub enum TemplateError {
    #[error(
        "the webhook's template '{}' is neither one of {} nor a file that can be read",
        path.display(),
        service_names().join(", ")
    )]
    File {
        path: PathBuf,
        source: std::io::Error,
    },
    /// The URL lacks a parameter that the service needs.
    #[error("the URL of a {name} webhook needs {missing}=… in its query string: write {example}")]
    Parameter {
        name: &'static str,
        missing: &'static str,
        example: &'static str,
    },
    #[error("the webhook's template is invalid: {0:#}")]
    Render(#[source] minijinja::Error),
}

impl WebhookTemplate {
    /// Returns the template for the webhook at `url`. `name` is either the name of a service with a built-in
    /// template or the path of a template file.
    pub fn load(name: &str, url: &Url) -> Result<Self, TemplateError> {
        let parameters: BTreeMap<_, _> = url.query_pairs().into_owned().collect();
        let text = match SERVICES.iter().find(|service| service.name == name) {
            Some(service) => {
                let missing = service
                    .required_params
                    .iter()
                    .copied()
                    .find(|param| !parameters.contains_key(*param));
                if let Some(missing) = missing {
                    return Err(TemplateError::Parameter {
                        name: service.name,
                        missing,
                        example: service.example,
                    });
                }
                service.template.to_owned()
            }
            None => crate::user_files::load_template(name.as_ref()).map_err(|source| {
                TemplateError::File {
                    path: name.into(),
                    source,
                }
            })?,
        };

        let template = Self {
            text,
            is_ntfy: name == "ntfy",
            parameters,
        };
        let notification = PendingNotification::new(1, Destination::Console, Alert::example());
        template.render(OutgoingMessage {
            notification: &notification,
            consumer: "consumer1",
            reference: "[consumer1-1]",
            link: None,
        })?;
        Ok(template)
    }

    pub fn render(&self, outgoing: OutgoingMessage<'_>) -> Result<RenderedRequest, TemplateError> {
        let OutgoingMessage {
            notification,
            consumer,
            reference,
            link,
        } = outgoing;
        let alerts: Vec<Value> = sorted_by_severity(notification)
            .into_iter()
            .map(alert_json)
            .collect();
        let values = minijinja::value::Serde(json!({
            "title": format_title(notification),
            "text": format_lines(notification),
            "state": overall_state(notification),
            "severity": highest_severity(notification).as_str(),
            "consumer": consumer,
            "reference": reference.trim_matches(['[', ']']),
            "link": link,
            "more": link.map(|link| format!("\n{link}")).unwrap_or_default(),
            "priority": priority(notification),
            "url": self.parameters,
            "alerts": alerts,
        }));

        let mut environment = Environment::new();
        // A misspelt variable name is an error. Otherwise it would be rendered as empty text in every alert.
        environment.set_undefined_behavior(UndefinedBehavior::Strict);
        environment.add_filter("fit", fit_lines);
        environment.add_filter("slack", |text: &str| escape_slack(text));
        environment.add_filter("discord", |text: &str| escape_discord(text));

        let text = environment
            .render_str(&self.text, values)
            .map_err(TemplateError::Render)?;
        let headers = if self.is_ntfy {
            ntfy_headers(notification, link)
        } else {
            Vec::new()
        };
        Ok(RenderedRequest { text, headers })
    }
}

/// Implements the template filter `fit`. It keeps as many whole lines as fit into the length `max`, and appends the
/// number of lines that were omitted.
fn fit_lines(text: &str, max: usize, unit: Option<&str>) -> Result<String, minijinja::Error> {
    let length_unit = match unit {
        None | Some("characters") => LengthUnit::Characters,
        Some("bytes") => LengthUnit::Bytes,
        Some(other) => {
            let message = format!("fit counts \"characters\" or \"bytes\", not \"{other}\"");
            return Err(minijinja::Error::new(ErrorKind::InvalidOperation, message));
        }
    };
    Ok(truncate_parts(text, "\n", max, length_unit))
}

/// Returns the priority of a notification, by the names that ntfy uses.
fn priority(notification: &PendingNotification) -> &'static str {
    if overall_state(notification) == "resolved" {
        return "default";
    }
    match highest_severity(notification) {
        Severity::Critical => "urgent",
        Severity::Warning => "high",
        Severity::Info | Severity::None => "low",
    }
}

/// Returns the headers for ntfy. Source: <https://docs.ntfy.sh/publish/>.
fn ntfy_headers(
    notification: &PendingNotification,
    link: Option<&str>,
) -> Vec<(&'static str, String)> {
    let priority = priority(notification);
    let tag = match priority {
        "urgent" => "rotating_light",
        "high" => "warning",
        "low" => "information_source",
        _ => "white_check_mark",
    };
    let mut headers = vec![
        ("Title", header_value(&format_title(notification))),
        ("Priority", priority.to_owned()),
        ("Tags", tag.to_owned()),
    ];
    if let Some(link) = link {
        headers.push(("Click", header_value(link)));
    }
    headers
}

/// Returns a text as printable ASCII. Other text becomes an encoded word of RFC 2047, which ntfy decodes.
fn header_value(text: &str) -> String {
    if text.bytes().all(|byte| (b' '..=b'~').contains(&byte)) && !text.contains("=?") {
        return text.to_owned();
    }
    format!("=?UTF-8?B?{}?=", BASE64_STANDARD.encode(text))
}

fn alert_json(alert: &Alert) -> Value {
    let details = alert.details.as_deref().cloned().unwrap_or_default();
    json!({
        "state": alert.state(),
        "rule": alert.rule,
        "topic": alert.topic,
        "severity": alert.severity,
        "value": alert.value,
        "unit": alert.unit,
        "limit": alert.limit,
        "text": escape_chat(&describe(alert)),
        "since": alert.since_ms,
        "ts": alert.at_ms,
        "labels": alert.labels,
        "annotations": details.annotations,
    })
}

#[cfg(test)]
mod tests {
    use aklight_rules::ChangeKind;

    use super::*;
    use crate::render::tests::{alert, notification_of};

    const LINK: &str = "https://mon.example.org/#/alerts";

    fn outgoing(notification: &PendingNotification) -> OutgoingMessage<'_> {
        OutgoingMessage {
            notification,
            consumer: "c1",
            reference: "[c1-7 now]",
            link: Some(LINK),
        }
    }

    /// Returns the built-in template of the service `name`, created for that service's example URL.
    fn built_in(name: &str) -> WebhookTemplate {
        let service = SERVICES
            .iter()
            .find(|service| service.name == name)
            .expect(name);
        let url = service.example.parse().unwrap_or_else(|_| any_url());
        WebhookTemplate::load(name, &url).expect(name)
    }

    fn any_url() -> Url {
        Url::parse("https://host/hook").expect("an address")
    }

    fn rendered(name: &str) -> RenderedRequest {
        let quoted = Alert {
            rule: "quote \" and é".to_owned(),
            ..alert(ChangeKind::Resolved)
        };
        let notification = notification_of([alert(ChangeKind::Fired), quoted]);
        built_in(name).render(outgoing(&notification)).expect(name)
    }

    #[test]
    fn bodies_are_valid_json_for_any_names() {
        for service in SERVICES
            .iter()
            .filter(|service| !["ntfy", "alertmanager"].contains(&service.name))
        {
            let body = rendered(service.name);
            let json: Value = serde_json::from_str(&body.text).expect(&body.text);
            let text = json.to_string();
            assert!(
                text.contains("quote") && text.contains(LINK),
                "{}: {json}",
                service.name
            );
        }

        let json: Value = serde_json::from_str(&rendered("json").text).expect("JSON");
        assert_eq!(json["reference"], "c1-7 now");
        assert_eq!(
            (&json["state"], &json["severity"]),
            (&json!("firing"), &json!("critical"))
        );
        assert_eq!(
            (&json["alerts"][0]["rule"], &json["alerts"][1]["state"]),
            (&json!("cpu-high"), &json!("ok"))
        );
    }

    #[test]
    fn url_parameters_are_copied_into_the_body() {
        let body_of =
            |name: &str| -> Value { serde_json::from_str(&rendered(name).text).expect("JSON") };
        assert_eq!(body_of("telegram")["chat_id"], "ID");
        let pushover = body_of("pushover");
        assert_eq!(
            (&pushover["user"], &pushover["priority"]),
            (&json!("KEY"), &json!(1))
        );
        let error = WebhookTemplate::load("telegram", &any_url()).expect_err("no chat id");
        assert!(error.to_string().contains("needs chat_id=…"), "{error}");
    }

    #[test]
    fn ntfy_gets_text_and_ascii_headers() {
        let body = rendered("ntfy");
        assert_eq!(body.text.lines().count(), 2, "{}", body.text);
        for header in [
            ("Priority", "urgent".to_owned()),
            ("Click", LINK.to_owned()),
        ] {
            assert!(body.headers.contains(&header), "{header:?}");
        }
        assert!(body.headers.iter().all(|(_, value)| value.is_ascii()));
    }

    #[test]
    fn a_shortened_ntfy_title_arrives_intact() {
        let one = |n| Alert {
            topic: format!("metrics/docker/vm/café{n}/cpu"),
            ..alert(ChangeKind::Fired)
        };
        let notification = notification_of((0..30).map(one));
        let headers = built_in("ntfy")
            .render(outgoing(&notification))
            .expect("valid")
            .headers;
        let word = headers[0]
            .1
            .strip_prefix("=?UTF-8?B?")
            .and_then(|rest| rest.strip_suffix("?="));
        let decoded = BASE64_STANDARD
            .decode(word.expect(&headers[0].1))
            .expect("base64");
        let decoded = String::from_utf8(decoded).expect("text");
        assert!(
            decoded.contains("café0 on vm, ") && decoded.contains(", … and "),
            "{decoded}"
        );
    }

    #[test]
    fn a_template_error_is_reported_on_load() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("mine.jinja");
        let read = || WebhookTemplate::load(path.to_str().expect("text"), &any_url());
        std::fs::write(&path, "{{ tilte }}").expect("written");
        let error = read().expect_err("misspelt");
        assert!(error.to_string().contains("is invalid"), "{error}");

        std::fs::write(&path, "{{ title }}: {{ alerts|length }}").expect("written");
        let notification = notification_of([alert(ChangeKind::Fired)]);
        let body = read()
            .expect("valid")
            .render(outgoing(&notification))
            .expect("rendered");
        assert!(body.text.ends_with(": 1"));
        let error = WebhookTemplate::load("slakc", &any_url()).expect_err("no such service");
        assert!(error.to_string().contains("telegram"), "{error}");
    }

    /// Renders a notification that contains the given number of alerts. Each alert has the unit `unit`.
    fn render_many(template: &WebhookTemplate, alerts: usize, unit: &str) -> String {
        let one = |n: usize| Alert {
            topic: format!("metrics/docker/t{n}/cpu"),
            unit: unit.to_owned(),
            ..alert(ChangeKind::Fired)
        };
        let notification = notification_of((1..=alerts).map(one));
        let outgoing = OutgoingMessage {
            link: None,
            ..outgoing(&notification)
        };
        template.render(outgoing).expect("valid").text
    }

    fn custom(text: &str) -> WebhookTemplate {
        WebhookTemplate {
            text: text.to_owned(),
            is_ntfy: false,
            parameters: BTreeMap::new(),
        }
    }

    #[test]
    fn truncation_keeps_whole_lines_and_counts_the_rest() {
        const CUSTOM: &str = r#"{"content": {% filter fit(700)|tojson %}{% for alert in alerts %}{{ alert.text }}
{% endfor %}{% endfilter %}}"#;
        for (template, field, max) in [
            (built_in("discord"), "content", 2000),
            (built_in("slack"), "text", 4000),
            (built_in("telegram"), "text", 4096),
            (built_in("pushover"), "message", 1024),
            (custom(CUSTOM), "content", 700),
        ] {
            let body: Value = serde_json::from_str(&render_many(&template, 99, "%")).expect("JSON");
            let text = body[field].as_str().expect("a text");
            let kept = text.matches(": CPU use is").count();
            assert!(text.chars().count() <= max && kept > 5, "{text}");

            let lines = text
                .lines()
                .filter(|line| line.ends_with(" 80, for 5s"))
                .count();
            assert_eq!(lines, kept, "whole lines: {text}");

            let omitted = text
                .rsplit("… and ")
                .next()
                .and_then(|rest| rest.strip_suffix(" more"));
            let omitted: usize = omitted.expect(text).parse().expect("a number");
            assert!(
                omitted >= 99 - kept && omitted <= 100 - kept,
                "{kept} and {omitted}: {text}"
            );
        }
    }

    #[test]
    fn record_content_cannot_mention_users() {
        let mentions = "<!channel> @everyone";
        for name in SERVICES
            .iter()
            .map(|service| service.name)
            .filter(|name| *name != "json")
        {
            let text = render_many(&built_in(name), 2, mentions);
            assert!(
                !text.contains("<!") && !text.contains("@e"),
                "{name}: {text}"
            );
        }

        let custom = render_many(&custom("{{ title }} {{ text }}"), 2, mentions);
        assert!(!custom.contains("<!") && !custom.contains("@e"), "{custom}");
        let discord: Value =
            serde_json::from_str(&render_many(&built_in("discord"), 1, "")).expect("JSON");
        assert_eq!(discord["allowed_mentions"], json!({ "parse": [] }));
    }

    #[test]
    fn an_ntfy_body_stays_within_its_size_limit() {
        let notification = notification_of(vec![alert(ChangeKind::Fired); 80]);
        let text = built_in("ntfy")
            .render(outgoing(&notification))
            .expect("valid")
            .text;
        let kept = text.matches("FIRING").count();
        assert!(text.len() <= 4096 && kept > 30, "{} bytes", text.len());
        assert!(
            text.ends_with(&format!("\n… and {} more", 80 - kept)),
            "{text}"
        );

        let json_body = built_in("json")
            .render(outgoing(&notification))
            .expect("valid")
            .text;
        assert!(!json_body.contains(" more"), "{json_body}");
    }
}
