//! Renders the body of a webhook request from a user's template or a built-in template. Templates are written in
//! Jinja and rendered by the crate minijinja.
//!
//! A template can use `title` (one line), `text` (one line for each alert), `state` (`firing` or `resolved`),
//! `severity` (the highest of the alerts that fire, or of all alerts if none fires), `priority` (`urgent`, `high`,
//! `default`, `low`), `consumer`, `reference`, `link` (to the page), `more` (the link on a line of its own, or
//! nothing), `url` (the parameters after the `?` of the webhook's address, by name), and `alerts`: a list, each with
//! `state`, `rule`, `topic`, `severity`, `value`, `unit`, `limit`, `text`, `since`, `ts`. A body that begins with `{`
//! or `[` is sent as JSON, any other body as plain text. Filters:
//!
//! - `tojson` writes a value as JSON.
//! - `fit(2000)` keeps the whole lines that fit into this number of characters, and adds how many lines were left out;
//!   `fit(4096, "bytes")` counts bytes. Write it after the filters that make a text longer, and before `tojson`.
//! - `slack` and `discord` escape what the service reads as markup.
//!
//! `title` and every `text` are sanitized, so that no service shows a part of them as a mention or a link
//! ([`crate::notify::harmless`]). The other values are inserted unchanged.
//!
//! When a template is read, it is filled in with an example alert. So mistakes in the template are found at startup,
//! and not when the first alert fires.

use std::collections::BTreeMap;
use std::path::PathBuf;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use minijinja::{Environment, ErrorKind, UndefinedBehavior};
use reqwest::Url;
use serde_json::{Value, json};

use super::services::SERVICES;
use crate::alerts::what;
use crate::alerts::{Alert, Destination, Notice};
use crate::notify::fit::{Count, fit};
use crate::notify::harmless::{chat, discord, slack};
use crate::notify::letter::Letter;
use crate::notify::message::{lines, state, title, worst, worst_first};
use crate::rules::Severity;

/// A Jinja template for the body of a webhook request.
#[derive(Debug, Clone)]
pub struct Template {
    text: String,
    ntfy: bool,
    /// The parameters after the `?` of the webhook's address.
    parameters: BTreeMap<String, String>,
}

/// The content of the HTTP request to a webhook.
#[derive(Debug, PartialEq, Eq)]
pub struct Body {
    /// The body.
    pub text: String,
    /// The additional headers.
    pub headers: Vec<(&'static str, String)>,
}

/// Why a template is not valid.
#[derive(Debug, thiserror::Error)]
pub enum TemplateError {
    /// The file cannot be read.
    #[error("the webhook's template '{}' is neither one of {} nor a file that can be read", path.display(), names())]
    File {
        /// The file.
        path: PathBuf,
        /// The cause.
        source: std::io::Error,
    },
    /// The address lacks a parameter that the service needs.
    #[error("the address of a {name} webhook needs {missing}=… after the '?': write {example}")]
    Parameter {
        /// The name of the service that receives the webhook.
        name: &'static str,
        /// The missing parameter.
        missing: &'static str,
        /// An example of a complete address.
        example: &'static str,
    },
    /// The template has a mistake.
    #[error("the webhook's template has a mistake: {0:#}")]
    Mistake(#[source] minijinja::Error),
}

impl Template {
    /// Returns the template for the webhook at `url`. `name` is either the name of a service with a built-in
    /// template or the path of a template file.
    ///
    /// # Errors
    /// [`TemplateError`].
    pub fn named(name: &str, url: &Url) -> Result<Self, TemplateError> {
        let parameters: BTreeMap<_, _> = url.query_pairs().into_owned().collect();
        let text = match SERVICES.iter().find(|service| service.name == name) {
            Some(service) => {
                if let Some(missing) =
                    service.needs.iter().find(|it| !parameters.contains_key(**it))
                {
                    let (missing, example) = (*missing, service.example);
                    return Err(TemplateError::Parameter { name: service.name, missing, example });
                }
                service.template.to_owned()
            }
            None => crate::load::load_template(name.as_ref())
                .map_err(|source| TemplateError::File { path: name.into(), source })?,
        };
        let template = Self { text, ntfy: name == "ntfy", parameters };
        let notice = Notice::new(1, Destination::Console, Alert::example());
        let (notice, reference) = (&notice, "[consumer1-1]");
        template.render(Letter { notice, consumer: "consumer1", reference, link: None })?;
        Ok(template)
    }

    /// Fills in the template.
    ///
    /// # Errors
    /// [`TemplateError::Mistake`].
    pub fn render(&self, letter: Letter<'_>) -> Result<Body, TemplateError> {
        let Letter { notice, consumer, reference, link } = letter;
        let alerts: Vec<Value> = worst_first(notice).into_iter().map(alert_json).collect();
        let values = minijinja::value::Serde(json!({
            "title": title(notice),
            "text": lines(notice),
            "state": state(notice),
            "severity": worst(notice).as_str(),
            "consumer": consumer,
            "reference": reference.trim_matches(['[', ']']),
            "link": link,
            "more": link.map(|link| format!("\n{link}")).unwrap_or_default(),
            "priority": priority(notice),
            "url": self.parameters,
            "alerts": alerts,
        }));
        let mut environment = Environment::new();
        // A misspelt variable name is an error. Otherwise it would be rendered as empty text in every alert.
        environment.set_undefined_behavior(UndefinedBehavior::Strict);
        environment.add_filter("fit", fit_lines);
        environment.add_filter("slack", |text: &str| slack(text));
        environment.add_filter("discord", |text: &str| discord(text));
        let text = environment.render_str(&self.text, values).map_err(TemplateError::Mistake)?;
        let headers = if self.ntfy { ntfy_headers(notice, link) } else { Vec::new() };
        Ok(Body { text, headers })
    }
}

/// Implements the template filter `fit`. It keeps as many whole lines as fit into the length `max`, and
/// appends the number of lines that were left out.
fn fit_lines(text: &str, max: usize, unit: Option<&str>) -> Result<String, minijinja::Error> {
    let count = match unit {
        None | Some("characters") => Count::Characters,
        Some("bytes") => Count::Bytes,
        Some(other) => {
            let mistake = format!("fit counts \"characters\" or \"bytes\", not \"{other}\"");
            return Err(minijinja::Error::new(ErrorKind::InvalidOperation, mistake));
        }
    };
    Ok(fit(text, "\n", max, count))
}

/// Returns the priority of a message, by the names that ntfy uses.
fn priority(notice: &Notice) -> &'static str {
    match worst(notice) {
        _ if state(notice) == "resolved" => "default",
        Severity::Critical => "urgent",
        Severity::Warning => "high",
        Severity::Info => "low",
    }
}

/// Returns the headers for ntfy. Source: <https://docs.ntfy.sh/publish/>.
fn ntfy_headers(notice: &Notice, link: Option<&str>) -> Vec<(&'static str, String)> {
    let priority = priority(notice);
    let tag = match priority {
        "urgent" => "rotating_light",
        "high" => "warning",
        "low" => "information_source",
        _ => "white_check_mark",
    };
    let mut headers = vec![
        ("Title", header_value(&title(notice))),
        ("Priority", priority.to_owned()),
        ("Tags", tag.to_owned()),
    ];
    headers.extend(link.map(|link| ("Click", header_value(link))));
    headers
}

/// Returns a text as printable ASCII. Other text becomes an encoded word of RFC 2047, which ntfy decodes.
fn header_value(text: &str) -> String {
    if text.bytes().all(|byte| (b' '..=b'~').contains(&byte)) && !text.contains("=?") {
        return text.to_owned();
    }
    format!("=?UTF-8?B?{}?=", BASE64_STANDARD.encode(text))
}

/// Returns the names of the services that have a built-in template. The error about an unknown service lists them.
fn names() -> String {
    SERVICES.each_ref().map(|service| service.name).join(", ")
}

fn alert_json(alert: &Alert) -> Value {
    json!({
        "state": alert.state(),
        "rule": alert.rule,
        "topic": alert.topic,
        "severity": alert.severity,
        "value": alert.value,
        "unit": alert.unit,
        "limit": alert.limit,
        "text": chat(&what(alert)),
        "since": alert.since_ms,
        "ts": alert.at_ms,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::notify::message::tests::alert;
    use crate::rules::Kind;

    const LINK: &str = "https://mon.example.org/#/alerts";

    fn letter(notice: &Notice) -> Letter<'_> {
        Letter { notice, consumer: "c1", reference: "[c1-7 now]", link: Some(LINK) }
    }

    /// Returns the built-in template of the service `name`, created for that service's example address.
    fn ready(name: &str) -> Template {
        let service = SERVICES.iter().find(|service| service.name == name).expect(name);
        let url = service.example.parse().unwrap_or_else(|_| any());
        Template::named(name, &url).expect(name)
    }

    fn any() -> Url {
        Url::parse("https://host/hook").expect("an address")
    }

    fn rendered(name: &str) -> Body {
        let mut notice = Notice::new(7, Destination::Console, alert(Kind::Fired));
        notice.more.push(Alert { rule: "quote \" and é".to_owned(), ..alert(Kind::Resolved) });
        ready(name).render(letter(&notice)).expect(name)
    }

    #[test]
    fn what_a_service_is_sent_is_right_json_whatever_the_names_hold() {
        for service in SERVICES.iter().filter(|service| service.name != "ntfy") {
            let body = rendered(service.name);
            let json: Value = serde_json::from_str(&body.text).expect(&body.text);
            let text = json.to_string();
            assert!(text.contains("quote") && text.contains(LINK), "{}: {json}", service.name);
        }
        let json: Value = serde_json::from_str(&rendered("json").text).expect("JSON");
        assert_eq!(json["reference"], "c1-7 now");
        assert_eq!((&json["state"], &json["severity"]), (&json!("firing"), &json!("critical")));
        assert_eq!(
            (&json["alerts"][0]["rule"], &json["alerts"][1]["state"]),
            (&json!("cpu-high"), &json!("ok"))
        );
    }

    #[test]
    fn what_an_address_holds_goes_where_the_service_looks_for_it() {
        let of =
            |name: &str| -> Value { serde_json::from_str(&rendered(name).text).expect("JSON") };
        assert_eq!(of("telegram")["chat_id"], "ID");
        let pushover = of("pushover");
        assert_eq!((&pushover["user"], &pushover["priority"]), (&json!("KEY"), &json!(1)));
        let error = Template::named("telegram", &any()).expect_err("nobody to write to");
        assert!(error.to_string().contains("needs chat_id=…"), "{error}");
    }

    #[test]
    fn ntfy_gets_text_and_headers_that_are_headers() {
        let body = rendered("ntfy");
        assert_eq!(body.text.lines().count(), 2, "{}", body.text);
        for header in [("Priority", "urgent".to_owned()), ("Click", LINK.to_owned())] {
            assert!(body.headers.contains(&header), "{header:?}");
        }
        assert!(body.headers.iter().all(|(_, value)| value.is_ascii()));
    }

    #[test]
    fn a_shortened_ntfy_title_arrives_intact() {
        let one =
            |n| Alert { topic: format!("metrics/docker/vm/café{n}/cpu"), ..alert(Kind::Fired) };
        let mut notice = Notice::new(7, Destination::Console, one(0));
        notice.more = (1..30).map(one).collect();
        let headers = ready("ntfy").render(letter(&notice)).expect("right").headers;
        let word = headers[0].1.strip_prefix("=?UTF-8?B?").and_then(|it| it.strip_suffix("?="));
        let decoded = BASE64_STANDARD.decode(word.expect(&headers[0].1)).expect("base64");
        let decoded = String::from_utf8(decoded).expect("text");
        assert!(decoded.contains("café0 on vm, ") && decoded.contains(", … and "), "{decoded}");
    }

    #[test]
    fn a_mistake_in_a_template_is_told_when_it_is_read() {
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path().join("mine.jinja");
        let read = || Template::named(path.to_str().expect("text"), &any());
        std::fs::write(&path, "{{ tilte }}").expect("written");
        let error = read().expect_err("misspelt");
        assert!(error.to_string().contains("mistake"), "{error}");
        std::fs::write(&path, "{{ title }}: {{ alerts|length }}").expect("written");
        let notice = Notice::new(1, Destination::Console, alert(Kind::Fired));
        let body = read().expect("right").render(letter(&notice)).expect("filled in");
        assert!(body.text.ends_with(": 1"));
        let error = Template::named("slakc", &any()).expect_err("no such service");
        assert!(error.to_string().contains("telegram"), "{error}");
    }

    /// Renders a message that contains the given number of alerts. Each alert has the unit `unit`.
    fn many(template: &Template, alerts: usize, unit: &str) -> String {
        let one = |n: usize| Alert {
            topic: format!("metrics/docker/t{n}/cpu"),
            unit: unit.to_owned(),
            ..alert(Kind::Fired)
        };
        let mut notice = Notice::new(7, Destination::Console, one(1));
        notice.more = (2..=alerts).map(one).collect();
        template.render(Letter { link: None, ..letter(&notice) }).expect("right").text
    }

    fn own(text: &str) -> Template {
        Template { text: text.to_owned(), ntfy: false, parameters: BTreeMap::new() }
    }

    #[test]
    fn a_service_is_sent_whole_lines_and_how_many_more_there_are() {
        const OWN: &str = r#"{"content": {% filter fit(700)|tojson %}{% for alert in alerts %}{{ alert.text }}
{% endfor %}{% endfilter %}}"#;
        for (template, field, max) in [
            (ready("discord"), "content", 2000),
            (ready("slack"), "text", 4000),
            (ready("telegram"), "text", 4096),
            (ready("pushover"), "message", 1024),
            (own(OWN), "content", 700),
        ] {
            let body: Value = serde_json::from_str(&many(&template, 99, "%")).expect("JSON");
            let text = body[field].as_str().expect("a text");
            let shown = text.matches(": CPU use is").count();
            assert!(text.chars().count() <= max && shown > 5, "{text}");
            let lines = text.lines().filter(|line| line.ends_with(" 80, for 5s")).count();
            assert_eq!(lines, shown, "whole lines: {text}");
            let more = text.rsplit("… and ").next().and_then(|rest| rest.strip_suffix(" more"));
            let more: usize = more.expect(text).parse().expect("a number");
            assert!(more >= 99 - shown && more <= 100 - shown, "{shown} and {more}: {text}");
        }
    }

    #[test]
    fn nobody_is_called_by_what_records_hold() {
        let calls = "<!channel> @everyone";
        for name in SERVICES.iter().map(|service| service.name).filter(|name| *name != "json") {
            let text = many(&ready(name), 2, calls);
            assert!(!text.contains("<!") && !text.contains("@e"), "{name}: {text}");
        }
        let own = many(&own("{{ title }} {{ text }}"), 2, calls);
        assert!(!own.contains("<!") && !own.contains("@e"), "{own}");
        let discord: Value = serde_json::from_str(&many(&ready("discord"), 1, "")).expect("JSON");
        assert_eq!(discord["allowed_mentions"], json!({ "parse": [] }));
    }

    #[test]
    fn ntfy_is_sent_what_it_takes_as_a_message() {
        let mut notice = Notice::new(7, Destination::Console, alert(Kind::Fired));
        notice.more = vec![alert(Kind::Fired); 79];
        let text = ready("ntfy").render(letter(&notice)).expect("right").text;
        let shown = text.matches("FIRING").count();
        assert!(text.len() <= 4096 && shown > 30, "{} bytes", text.len());
        assert!(text.ends_with(&format!("\n… and {} more", 80 - shown)), "{text}");
        let all = ready("json").render(letter(&notice)).expect("right").text;
        assert!(!all.contains(" more"), "{all}");
    }
}
