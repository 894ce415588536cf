//! Sends each notification to a webhook as one POST, whose body is rendered from a template.
//!
//! Delivery is at least once: after a crash or a timeout, a webhook offers no way to find out whether it accepted a
//! request. Every attempt carries the same `Idempotency-Key`, by which the receiver can deduplicate.
//!
//! A response of 2xx means that the notification was accepted. After 408, 429 and 5xx it is retried (after the time in
//! `Retry-After`, if it is given). Every other response is final. Redirects are not followed, because the notification
//! is meant only for the configured URL.

mod alertmanager;
mod services;
mod template;

use aklight_common::clock::SharedClock;
use aklight_common::text::with_causes;
use aklight_protocol::api::FieldError;
use reqwest::header::{CONTENT_TYPE, HeaderName, HeaderValue};
use reqwest::{RequestBuilder, StatusCode, Url};

use self::services::detect_service;
pub use self::services::service_names;
use self::template::{RenderedRequest, TemplateError, WebhookTemplate};
use crate::delivery::{DeliveryError, DeliveryReceipt, OutgoingMessage};
use crate::http::{
    HttpClientError, build_client, describe_certificate_error, parse_retry_after, parse_url,
    root_cause,
};
use crate::retry_policy::RetryPolicy;
use crate::secret::{RedactedString, SecretFileError, non_empty, read_secret};

/// The maximum number of notifications per minute. Chat services usually accept one notification a second.
pub(super) const PER_MINUTE: u32 = 60;

/// The header that holds the idempotency key. Source: draft-ietf-httpapi-idempotency-key-header.
const IDEMPOTENCY_KEY: HeaderName = HeaderName::from_static("idempotency-key");

/// The webhook settings, as given on the command line or in the environment.
#[derive(Debug, Clone, Default, clap::Args)]
#[command(next_help_heading = "Webhook")]
pub struct WebhookArgs {
    /// Where to POST alerts; webhooks are off if this is not set. Separate several addresses with spaces. If an address
    /// holds a token, pass it in the environment or a file
    #[arg(
        long,
        env = "AKLIGHT_WEBHOOK_URL",
        value_name = "URL…",
        hide_env_values = true
    )]
    pub webhook_url: Option<RedactedString>,
    /// A file that holds the addresses; takes precedence over --webhook-url
    #[arg(long, env = "AKLIGHT_WEBHOOK_URL_FILE", value_name = "FILE")]
    pub webhook_url_file: Option<String>,
    /// What to POST: ntfy, telegram, slack, discord, teams, matrix, pushover, gotify, alertmanager, json, or a file with a template
    /// (Jinja). If it is not set, the address decides, with json for unknown services. To set it for one of several
    /// addresses, write it before that address: gotify+https://…
    #[arg(long, env = "AKLIGHT_WEBHOOK_TEMPLATE", value_name = "NAME|FILE")]
    pub webhook_template: Option<String>,
}

#[derive(Debug, thiserror::Error)]
pub enum WebhookError {
    #[error(transparent)]
    SecretFile(#[from] SecretFileError),
    /// The value is not an HTTP URL. The error message does not show the value, because the value may contain a token.
    #[error(
        "a webhook's URL is not an http:// or https:// URL: write AKLIGHT_WEBHOOK_URL=https://host/path"
    )]
    Url,
    #[error(transparent)]
    Template(#[from] TemplateError),
    #[error(transparent)]
    Http(#[from] HttpClientError),
}

impl WebhookArgs {
    /// Returns the webhooks. The list is empty if no URL is given.
    pub fn resolve(
        &self,
        policy: &RetryPolicy,
        clock: &SharedClock,
    ) -> Result<Vec<WebhookClient>, WebhookError> {
        let urls = read_secret(
            "the webhook's URL",
            &self.webhook_url,
            &self.webhook_url_file,
        )?;
        let Some(urls) = urls else {
            return Ok(Vec::new());
        };

        let mut webhooks: Vec<WebhookClient> = Vec::new();
        for entry in urls.expose().split_whitespace() {
            let (prefix, url) = split_service(entry);
            let service_name = prefix
                .map(str::to_owned)
                .or_else(|| non_empty(&self.webhook_template));
            let url = parse_url(url).ok_or(WebhookError::Url)?;
            let service = service_name.unwrap_or_else(|| detect_service(&url).to_owned());
            let template = WebhookTemplate::load(&service, &url)?;

            let host = url.host_str().unwrap_or_default();
            let same_host = webhooks
                .iter()
                .filter(|webhook| webhook.url.host_str() == Some(host))
                .count();
            let name = if same_host == 0 {
                host.to_owned()
            } else {
                format!("{host} {}", same_host + 1)
            };

            webhooks.push(WebhookClient {
                http: build_client(url.as_str(), policy)?,
                name,
                url,
                template,
                api: ServiceApi::of(&service),
                clock: clock.clone(),
            });
        }
        Ok(webhooks)
    }
}

/// Splits `ntfy+https://…` into the service and the URL.
fn split_service(entry: &str) -> (Option<&str>, &str) {
    match entry.split_once("+http") {
        // A URL may contain `+http` itself. Its beginning must not become a file name, which errors show.
        Some((name, _)) if !name.contains("://") => (Some(name), &entry[name.len() + 1..]),
        _ => (None, entry),
    }
}

/// Returns the client of a stored webhook. Its service must be a built-in one.
pub(super) fn build_stored_client(
    name: &str,
    url: &str,
    service: Option<&str>,
    policy: &RetryPolicy,
    clock: &SharedClock,
) -> Result<WebhookClient, FieldError> {
    let (prefix, url) = split_service(url);
    if let Some(prefix) = prefix
        && let Some(service) = service
        && prefix != service
    {
        return Err(FieldError::new(
            "service",
            "the URL begins with another service",
        ));
    }

    let url = parse_url(url)
        .ok_or_else(|| FieldError::new("url", "write a URL with http:// or https://"))?;
    let service = service.or(prefix).unwrap_or_else(|| detect_service(&url));
    let service_names = service_names();
    if !service_names.contains(&service) {
        return Err(FieldError::new(
            "service",
            format!("write one of {}", service_names.join(", ")),
        ));
    }

    let template =
        WebhookTemplate::load(service, &url).map_err(|error| FieldError::new("url", error))?;
    let http = build_client(url.as_str(), policy)
        .map_err(|error| FieldError::new("url", with_causes(&error)))?;
    Ok(WebhookClient {
        http,
        name: name.to_owned(),
        url,
        template,
        api: ServiceApi::of(service),
        clock: clock.clone(),
    })
}

/// How a service is called.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ServiceApi {
    /// A POST of the rendered template.
    Template,
    Matrix,
    Alertmanager,
}

impl ServiceApi {
    fn of(service: &str) -> Self {
        match service {
            "matrix" => Self::Matrix,
            "alertmanager" => Self::Alertmanager,
            _ => Self::Template,
        }
    }
}

#[derive(Clone)]
pub struct WebhookClient {
    http: reqwest::Client,
    /// The name of a stored channel. Otherwise the host in the webhook's URL, followed by a number if several webhooks
    /// have the same host.
    name: String,
    url: Url,
    template: WebhookTemplate,
    api: ServiceApi,
    clock: SharedClock,
}

impl WebhookClient {
    /// Returns the name that distinguishes this webhook from the others. The name contains no secret, so it
    /// is safe to show.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Whether the webhook is an Alertmanager, which decides itself who is notified and when.
    pub fn is_forwarding(&self) -> bool {
        self.api == ServiceApi::Alertmanager
    }

    pub async fn send(
        &self,
        outgoing: OutgoingMessage<'_>,
    ) -> Result<DeliveryReceipt, DeliveryError> {
        let permanent = |reason: String| DeliveryError::Permanent { reason };
        let RenderedRequest { text, headers } = if self.is_forwarding() {
            RenderedRequest {
                text: alertmanager::render(outgoing, self.clock.wall_ms()),
                headers: Vec::new(),
            }
        } else {
            self.template
                .render(outgoing)
                .map_err(|error| permanent(error.to_string()))?
        };
        let key = outgoing.reference.trim_matches(['[', ']']);
        let key = HeaderValue::from_bytes(key.as_bytes())
            .map_err(|_| permanent("the consumer's id is not valid in a header".to_owned()))?;
        let content_type = if text.starts_with(['{', '[']) {
            "application/json"
        } else {
            "text/plain; charset=utf-8"
        };

        let request = match self.api {
            ServiceApi::Template => self.http.post(self.url.clone()),
            ServiceApi::Matrix => self.matrix_request(outgoing.reference),
            ServiceApi::Alertmanager => self.http.post(alertmanager::api_url(&self.url)),
        };

        let mut request = request.header(CONTENT_TYPE, content_type);
        for (name, value) in headers {
            request = request.header(name, value);
        }

        let response = request.header(IDEMPOTENCY_KEY, key).body(text).send().await;
        let response = response.map_err(|error| classify_error(&error))?;
        let status = response.status();
        if status.is_success() {
            return Ok(DeliveryReceipt {
                sid: None,
                confirmed: true,
            });
        }

        let retry_after = parse_retry_after(response.headers(), self.clock.wall_ms());
        let reason = format!("the webhook returned {}", status.as_u16());
        Err(match status {
            StatusCode::TOO_MANY_REQUESTS => DeliveryError::Transient {
                reason,
                retry_after,
                is_outage: false,
            },
            // A gateway in front of the webhook stopped waiting for the response, so the webhook may have accepted the
            // notification.
            StatusCode::GATEWAY_TIMEOUT => DeliveryError::Unknown { reason },
            status if status == StatusCode::REQUEST_TIMEOUT || status.is_server_error() => {
                DeliveryError::Transient {
                    reason,
                    retry_after,
                    is_outage: true,
                }
            }
            status if status.is_redirection() => DeliveryError::Permanent {
                reason: format!(
                    "{reason}, a redirect, which is not followed: give the channel (or AKLIGHT_WEBHOOK_URL) the URL to which it leads"
                ),
            },
            _ => DeliveryError::Permanent { reason },
        })
    }

    /// Creates the request for Matrix. The URL ends with the idempotency key, which Matrix uses as the transaction id.
    fn matrix_request(&self, reference: &str) -> RequestBuilder {
        let mut url = self.url.clone();
        let token = url
            .query_pairs()
            .find(|(name, _)| name == "access_token")
            .map(|(_, token)| token.into_owned())
            .unwrap_or_default();
        url.set_query(None);
        if let Ok(mut path) = url.path_segments_mut() {
            path.push(reference.trim_matches(['[', ']']));
        }
        self.http.put(url).bearer_auth(token)
    }
}

/// Converts an HTTP error to a failure. The error's own text is left out, because it contains the URL, which may hold a
/// token.
fn classify_error(error: &reqwest::Error) -> DeliveryError {
    if let Some(reason) = describe_certificate_error("the webhook", error) {
        return DeliveryError::Permanent { reason };
    }
    if error.is_connect() {
        let reason = format!("the webhook cannot be reached ({})", root_cause(error));
        return DeliveryError::Transient {
            reason,
            retry_after: None,
            is_outage: true,
        };
    }
    if error.is_timeout() {
        return DeliveryError::Unknown {
            reason: "the webhook does not respond in time".to_owned(),
        };
    }

    let reason = format!(
        "the connection to the webhook broke ({})",
        root_cause(error)
    );
    DeliveryError::Unknown { reason }
}
