//! The webhook services that AKLight supports. For each service, this module defines the request body and recognizes
//! the service's URLs.
//!
//! Sources: <https://docs.slack.dev/reference/methods/chat.postMessage>,
//! <https://docs.discord.com/developers/resources/webhook#execute-webhook>, <https://docs.ntfy.sh/publish/>,
//! <https://core.telegram.org/bots/api#sendmessage>, <https://pushover.net/api>, <https://gotify.net/docs/pushmsg>,
//! <https://spec.matrix.org/latest/client-server-api/#sending-events-to-a-room>,
//! <https://learn.microsoft.com/microsoftteams/platform/webhooks-and-connectors/how-to/connectors-using>.

use reqwest::Url;

#[derive(Debug)]
pub struct WebhookService {
    /// The name of the service, as a value of `--webhook-template`.
    pub name: &'static str,
    pub template: &'static str,
    /// The query parameters that the webhook's URL must have for this service.
    pub required_params: &'static [&'static str],
    /// An example of a URL, which is shown if a parameter is missing.
    pub example: &'static str,
}

/// All supported webhook services. The first entry (`json`) is for programs that users write themselves.
pub const SERVICES: [WebhookService; 10] = [
    WebhookService {
        name: "json",
        template: r#"{"title": {{ title|tojson }}, "text": {{ text|tojson }}, "state": {{ state|tojson }}, "severity": {{ severity|tojson }}, "consumer": {{ consumer|tojson }}, "reference": {{ reference|tojson }}, "link": {{ link|tojson }}, "alerts": {{ alerts|tojson }}}"#,
        required_params: &[],
        example: "https://host/path",
    },
    // A message has at most 4,000 characters. Slack does not interpret markup if `mrkdwn` is false.
    WebhookService {
        name: "slack",
        template: r#"{"text": {{ ((title ~ "\n" ~ text)|slack|fit(3700) ~ more)|tojson }}, "mrkdwn": false, "link_names": false, "unfurl_links": false, "unfurl_media": false}"#,
        required_params: &[],
        example: "https://hooks.slack.com/services/T0/B0/X",
    },
    // A message has at most 2,000 characters. The empty list in `allowed_mentions` keeps a mention in the text, such as
    // `@everyone`, from notifying anybody.
    WebhookService {
        name: "discord",
        template: r#"{"content": {{ (("**" ~ title|discord ~ "**\n" ~ text|discord)|fit(1700) ~ more)|tojson }}, "allowed_mentions": {"parse": []}}"#,
        required_params: &[],
        example: "https://discord.com/api/webhooks/1/X",
    },
    // An ntfy server turns a message of more than 4,096 bytes into an attachment. A server without attachments refuses
    // the message.
    WebhookService {
        name: "ntfy",
        template: r#"{{ text|fit(4096, "bytes") }}"#,
        required_params: &[],
        example: "https://ntfy.sh/my-topic",
    },
    // Telegram allows at most 4,096 characters in a message.
    WebhookService {
        name: "telegram",
        template: r#"{"chat_id": {{ url.chat_id|tojson }}, "text": {{ ((title ~ "\n" ~ text)|fit(3800) ~ more)|tojson }}, "link_preview_options": {"is_disabled": true}}"#,
        required_params: &["chat_id"],
        example: "https://api.telegram.org/botTOKEN/sendMessage?chat_id=ID",
    },
    // Pushover allows 250 characters in the title and 1,024 in the message. Priority 1 is high, and -1 is quiet.
    WebhookService {
        name: "pushover",
        template: r#"{"token": {{ url.token|tojson }}, "user": {{ url.user|tojson }}, "title": {{ title|fit(250)|tojson }}, "message": {{ text|fit(1024)|tojson }}, {% if link %}"url": {{ link|tojson }}, {% endif %}"priority": {{ {"urgent": 1, "high": 0, "default": 0, "low": -1}[priority] }}}"#,
        required_params: &["token", "user"],
        example: "https://api.pushover.net/1/messages.json?token=APP&user=KEY",
    },
    WebhookService {
        name: "gotify",
        template: r#"{"title": {{ title|tojson }}, "message": {{ (text ~ more)|tojson }}, "priority": {{ {"urgent": 8, "high": 5, "default": 4, "low": 2}[priority] }}}"#,
        required_params: &["token"],
        example: "https://gotify.example.org/message?token=APP",
    },
    WebhookService {
        name: "matrix",
        template: r#"{"msgtype": "m.text", "body": {{ ((title ~ "\n" ~ text)|fit(16000) ~ more)|tojson }}}"#,
        required_params: &["access_token"],
        example: "https://matrix.org/_matrix/client/v3/rooms/!ROOM:matrix.org/send/m.room.message?access_token=TOKEN",
    },
    // A message has at most 28 KB. In the markdown of Teams, a line break needs a blank line.
    WebhookService {
        name: "teams",
        template: r#"{"type": "message", "attachments": [{"contentType": "application/vnd.microsoft.card.adaptive", "content": {"$schema": "http://adaptivecards.io/schemas/adaptive-card.json", "type": "AdaptiveCard", "version": "1.4", "body": [{"type": "TextBlock", "weight": "Bolder", "wrap": true, "text": {{ title|tojson }}}, {"type": "TextBlock", "wrap": true, "text": {{ ((text|fit(8000) ~ more)|replace("\n", "\n\n"))|tojson }}}]}}]}"#,
        required_params: &[],
        example: "the address that a workflow of Teams gives you",
    },
    // The module `alertmanager` builds the body.
    WebhookService {
        name: "alertmanager",
        template: "",
        required_params: &[],
        example: "http://alertmanager:9093",
    },
];

/// Returns the names of the services that a webhook can send to.
#[must_use]
pub fn service_names() -> Vec<&'static str> {
    SERVICES.iter().map(|service| service.name).collect()
}

/// Returns the name of the service at a URL, or `json` if the URL is not known.
pub fn detect_service(url: &Url) -> &'static str {
    let host = url.host_str().unwrap_or_default();
    let path = url.path();
    let is_in_domain = |domain: &str| host == domain || host.ends_with(&format!(".{domain}"));
    let teams_domains = ["office.com", "logic.azure.com", "powerplatform.com"];
    let services = [
        ("ntfy", is_in_domain("ntfy.sh") || host.starts_with("ntfy.")),
        ("slack", is_in_domain("slack.com")),
        (
            "discord",
            is_in_domain("discord.com") || is_in_domain("discordapp.com"),
        ),
        ("telegram", is_in_domain("telegram.org")),
        ("pushover", is_in_domain("pushover.net")),
        ("matrix", path.starts_with("/_matrix/")),
        (
            "alertmanager",
            path.ends_with(super::alertmanager::API_PATH),
        ),
        ("gotify", host.starts_with("gotify.")),
        ("teams", teams_domains.into_iter().any(is_in_domain)),
    ];
    services
        .into_iter()
        .find(|(_, matches)| *matches)
        .map_or("json", |(name, _)| name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_service_is_detected_by_its_url() {
        for service in &SERVICES[..8] {
            let url = Url::parse(service.example).expect("an address");
            assert_eq!(detect_service(&url), service.name, "{url}");
            let is_present = |name: &&str| url.query_pairs().any(|(key, _)| key == **name);
            assert!(service.required_params.iter().all(is_present), "{url}");
        }

        let teams = "https://prod-1.westeurope.logic.azure.com/workflows/x/triggers/manual";
        assert_eq!(
            detect_service(&Url::parse(teams).expect("an address")),
            "teams"
        );
        let other = Url::parse("https://notslack.com/hook").expect("an address");
        assert_eq!(detect_service(&other), "json");
    }
}
