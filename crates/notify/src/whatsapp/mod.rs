//! Sends WhatsApp messages through Twilio.
//!
//! Twilio has no idempotency keys. After a timeout it is unknown whether Twilio accepted a message, so the message is
//! looked up by recipient, sender and day before it is resent. The reply `201 queued` does not mean that a message was
//! delivered: its status is polled until Twilio reports the final result.
//!
//! Status callbacks are not supported, because the consumer would need an address that Twilio can reach.
//!
//! Only this module interprets Twilio's replies. Transient failures are status 429 and code 20429 (too many requests),
//! code 63018 (WhatsApp's own limit), 5xx, and connections that could not be opened. Every other 4xx is treated as
//! permanent, whatever its error code, because Twilio advises against handling each code separately. After a timeout or
//! an incomplete reply, the result is unknown.

mod settings;

use std::time::Duration;

use aklight_common::boxed;
use aklight_common::clock::SharedClock;
use reqwest::{Client, Response, StatusCode, Url};
use serde::Deserialize;

pub(crate) use self::settings::TWILIO_FROM_VARIABLE;
use self::settings::TwilioSettings;
pub use self::settings::{TwilioArgs, TwilioSettingsError};
use crate::delivery::{DeliveryError, DeliveryReceipt};
use crate::http::{
    build_client, describe_certificate_error, parse_date_ms, parse_retry_after, read_json,
    root_cause,
};
use crate::retry_policy::RetryPolicy;

/// The content of a WhatsApp message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MessageContent {
    /// Free text, which is allowed only within 24 hours of the recipient's last message.
    Body(String),
    /// A message template that WhatsApp has approved. It may be sent at any time.
    Template {
        /// Twilio's id of the template.
        sid: String,
        /// The variables of the template, as a JSON object.
        variables: String,
    },
}

/// The Twilio error codes that are handled specially.
mod code {
    /// The message is not a template. WhatsApp refuses it, because the recipient has sent no message in the last 24
    /// hours.
    pub(super) const OUTSIDE_WINDOW: u32 = 63016;
    /// The sender has reached WhatsApp's limit on messages.
    pub(super) const CHANNEL_LIMIT: u32 = 63018;
    pub(super) const TOO_MANY_REQUESTS: u32 = 20429;
}

/// The number of recent messages that are searched to find out whether Twilio has accepted a message.
/// Twilio lists the newest messages first. The search need not go further back, because the consumer
/// never sends this many other messages while the result of one message is unknown.
const LOOKUP_PAGE_SIZE: &str = "200";

/// A client for one Twilio account.
#[derive(Clone)]
pub struct TwilioClient {
    http: Client,
    settings: TwilioSettings,
    clock: SharedClock,
}

#[derive(Debug, Default, Deserialize)]
struct MessageJson {
    sid: Option<String>,
    status: Option<String>,
    error_code: Option<u32>,
    body: Option<String>,
    direction: Option<String>,
    from: Option<String>,
    /// In the format of RFC 2822.
    date_created: Option<String>,
}

/// A message that a recipient has sent to the sender's number.
#[derive(Debug)]
pub struct InboundMessage {
    /// Twilio's id of the message.
    pub sid: String,
    /// The recipient, as `whatsapp:+…`.
    pub from: String,
    /// The text of the message.
    pub body: String,
    /// When Twilio received it, in Unix milliseconds; 0 if that is not known.
    pub sent_ms: u64,
}

impl InboundMessage {
    /// The number of the newest messages that are listed.
    pub const LISTED_MAX: usize = 50;
}

#[derive(Debug, Deserialize)]
struct ListJson {
    messages: Vec<MessageJson>,
}

#[derive(Debug, Default, Deserialize)]
struct ErrorJson {
    code: Option<u32>,
    message: Option<String>,
}

impl TwilioArgs {
    /// Returns the client for the account, or `None` if no required variable is set.
    pub(crate) fn resolve_client(
        &self,
        policy: &RetryPolicy,
        clock: &SharedClock,
    ) -> Result<Option<TwilioClient>, TwilioSettingsError> {
        let Some(settings) = self.resolve()? else {
            return Ok(None);
        };
        let client = TwilioClient::new(settings, policy, clock.clone())?;
        Ok(Some(client))
    }
}

impl TwilioClient {
    /// Fails if HTTPS cannot be set up on this host.
    pub fn new(
        settings: TwilioSettings,
        policy: &RetryPolicy,
        clock: SharedClock,
    ) -> Result<Self, TwilioSettingsError> {
        // The client follows no redirects, so that the token is never sent to another server. Twilio uses none.
        let http = build_client(&settings.base_url, policy)?;
        Ok(Self {
            http,
            settings,
            clock,
        })
    }

    /// Returns the settings of the account.
    pub fn settings(&self) -> &TwilioSettings {
        &self.settings
    }

    /// Sends one message to the number `to`.
    #[boxed]
    pub async fn send(
        &self,
        to: &str,
        content: &MessageContent,
    ) -> Result<DeliveryReceipt, DeliveryError> {
        let mut form = vec![("To", to), ("From", self.settings.from.as_str())];
        match content {
            MessageContent::Body(body) => form.push(("Body", body)),
            MessageContent::Template { sid, variables } => {
                form.extend([
                    ("ContentSid", sid.as_str()),
                    ("ContentVariables", variables),
                ]);
            }
        }

        let request = self.http.post(self.url("Messages.json", &[])).form(&form);
        let response = self.execute(request).await?;
        // Twilio has accepted the message, even if the body of the reply cannot be read.
        match read_json::<MessageJson>(response).await {
            Ok(message) => delivery_status(&message),
            Err(_) => Ok(DeliveryReceipt {
                sid: None,
                confirmed: false,
            }),
        }
    }

    /// Searches the messages that were sent to the recipient `to` on `day` (YYYY-MM-DD) or later. Returns
    /// the status of the message whose text contains `reference`. An error in the outer `Result` means that
    /// the search failed. An error in the inner `Result` means that the message could not be delivered.
    pub(crate) async fn lookup(
        &self,
        to: &str,
        reference: &str,
        day: &str,
    ) -> Result<Option<Result<DeliveryReceipt, DeliveryError>>, DeliveryError> {
        let query = [
            ("To", to),
            ("From", &self.settings.from),
            // The URL joins name and value with `=`, which gives `DateSent>=day`: sent on `day` or later.
            ("DateSent>", day),
            ("PageSize", LOOKUP_PAGE_SIZE),
        ];
        let url = self.url("Messages.json", &query);
        let response = self.execute(self.http.get(url)).await?;
        let list: ListJson = read_json(response).await.map_err(unreadable_response)?;

        let has_reference = |message: &&MessageJson| {
            message
                .body
                .as_ref()
                .is_some_and(|body| body.contains(reference))
        };
        Ok(list
            .messages
            .iter()
            .find(has_reference)
            .map(delivery_status))
    }

    /// Returns the newest messages that the recipients have sent, the newest first. Those of other numbers are left
    /// out. Source: <https://www.twilio.com/docs/messaging/api/message-resource#read-multiple-message-resources>.
    #[boxed]
    pub async fn inbound_messages(&self) -> Result<Vec<InboundMessage>, DeliveryError> {
        let page_size = InboundMessage::LISTED_MAX.to_string();
        let url = self.url(
            "Messages.json",
            &[("To", &self.settings.from), ("PageSize", &page_size)],
        );
        let response = self.execute(self.http.get(url)).await?;
        let list: ListJson = read_json(response).await.map_err(unreadable_response)?;

        Ok(list
            .messages
            .into_iter()
            .take(InboundMessage::LISTED_MAX)
            .filter_map(|message| self.parse_inbound(message))
            .collect())
    }

    /// Returns `None` unless one of the recipients has sent the message.
    fn parse_inbound(&self, message: MessageJson) -> Option<InboundMessage> {
        if message.direction.as_deref() != Some("inbound") {
            return None;
        }
        let from = message
            .from
            .filter(|from| self.settings.to.contains(from))?;
        let sent_ms = message
            .date_created
            .as_deref()
            .and_then(parse_date_ms)
            .and_then(|sent_ms| u64::try_from(sent_ms).ok())
            .unwrap_or_default();
        Some(InboundMessage {
            sid: message.sid?,
            from,
            body: message.body.unwrap_or_default(),
            sent_ms,
        })
    }

    /// Requests the status of a message. An error in the outer `Result` means that the request failed. An
    /// error in the inner `Result` means that the message could not be delivered.
    pub(crate) async fn poll_status(
        &self,
        sid: &str,
    ) -> Result<Result<DeliveryReceipt, DeliveryError>, DeliveryError> {
        let url = self.url(&format!("Messages/{sid}.json"), &[]);
        let response = self.execute(self.http.get(url)).await?;
        let message: MessageJson = read_json(response).await.map_err(unreadable_response)?;
        Ok(delivery_status(&message))
    }

    fn url(&self, resource: &str, query: &[(&str, &str)]) -> Url {
        let TwilioSettings {
            base_url,
            account_sid,
            ..
        } = &self.settings;
        let text = format!("{base_url}/2010-04-01/Accounts/{account_sid}/{resource}");
        let mut url = Url::parse(&text)
            .unwrap_or_else(|error| unreachable!("the base was checked when it was read: {error}"));
        if !query.is_empty() {
            url.query_pairs_mut().extend_pairs(query);
        }
        url
    }

    async fn execute(&self, request: reqwest::RequestBuilder) -> Result<Response, DeliveryError> {
        let TwilioSettings {
            account_sid,
            auth_token,
            ..
        } = &self.settings;
        let response = request
            .basic_auth(account_sid, Some(auth_token.expose()))
            .send()
            .await
            .map_err(|error| classify_error(&error))?;
        let status = response.status();
        if status.is_success() {
            return Ok(response);
        }

        let retry_after = parse_retry_after(response.headers(), self.clock.wall_ms());
        let ErrorJson { code, message } = read_json(response).await.unwrap_or_default();
        let code_text = code
            .map(|code| format!(", code {code}"))
            .unwrap_or_default();
        let message = message.unwrap_or_default();
        let reason = format!("Twilio returned {}{code_text}: {message}", status.as_u16());
        Err(match status {
            // A proxy or gateway between this client and Twilio timed out.
            StatusCode::REQUEST_TIMEOUT | StatusCode::GATEWAY_TIMEOUT => {
                DeliveryError::Unknown { reason }
            }
            status if status.is_server_error() => DeliveryError::Transient {
                reason,
                retry_after,
                is_outage: true,
            },
            StatusCode::TOO_MANY_REQUESTS => DeliveryError::Transient {
                reason,
                retry_after,
                is_outage: false,
            },
            _ => classify_code(code, reason, retry_after),
        })
    }
}

fn classify_code(
    code: Option<u32>,
    reason: String,
    retry_after: Option<Duration>,
) -> DeliveryError {
    match code {
        Some(code::OUTSIDE_WINDOW) => DeliveryError::OutsideWindow { reason },
        Some(code::CHANNEL_LIMIT | code::TOO_MANY_REQUESTS) => DeliveryError::Transient {
            reason,
            retry_after,
            is_outage: false,
        },
        _ => DeliveryError::Permanent { reason },
    }
}

/// Interprets the delivery status of a message that Twilio accepted.
fn delivery_status(message: &MessageJson) -> Result<DeliveryReceipt, DeliveryError> {
    let status = message.status.as_deref().unwrap_or_default();
    let failed = matches!(status, "failed" | "undelivered" | "canceled");
    if failed || message.error_code.is_some() {
        let code = message.error_code;
        let code_text = match code {
            Some(code) => format!("code {code}"),
            None => "without a code".to_owned(),
        };
        let reason = format!("Twilio accepted the message but reports '{status}', {code_text}");
        return Err(classify_code(code, reason, None));
    }

    let confirmed = matches!(status, "delivered" | "read");
    Ok(DeliveryReceipt {
        sid: message.sid.clone(),
        confirmed,
    })
}

fn classify_error(error: &reqwest::Error) -> DeliveryError {
    // The error's own text is left out of the reason, because it contains the URL, which identifies the
    // Twilio account.
    let reason = |what: &str| format!("{what} ({})", root_cause(error));
    if let Some(reason) = describe_certificate_error("Twilio", error) {
        return DeliveryError::Permanent { reason };
    }
    if error.is_builder() {
        return DeliveryError::Permanent {
            reason: reason("the request cannot be made"),
        };
    }
    if error.is_connect() {
        let reason = reason("Twilio cannot be reached");
        return DeliveryError::Transient {
            reason,
            retry_after: None,
            is_outage: true,
        };
    }
    if error.is_timeout() {
        return DeliveryError::Unknown {
            reason: "Twilio does not respond in time".to_owned(),
        };
    }

    DeliveryError::Unknown {
        reason: reason("the connection to Twilio broke"),
    }
}

fn unreadable_response(cause: String) -> DeliveryError {
    DeliveryError::Unknown {
        reason: format!("Twilio's response cannot be read ({cause})"),
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[test]
    fn an_accepted_message_may_still_fail() {
        let check = |status: &str, error_code: Option<u32>| {
            let sid = Some("SM1".to_owned());
            let status = Some(status.to_owned());
            delivery_status(&MessageJson {
                sid,
                status,
                error_code,
                ..MessageJson::default()
            })
        };

        let receipt = |confirmed| DeliveryReceipt {
            sid: Some("SM1".to_owned()),
            confirmed,
        };
        assert_eq!(check("queued", None), Ok(receipt(false)));
        assert_eq!(check("read", None), Ok(receipt(true)));
        assert_matches!(
            check("failed", Some(63016)),
            Err(DeliveryError::OutsideWindow { .. })
        );
        assert_matches!(
            check("undelivered", Some(63018)),
            Err(DeliveryError::Transient { .. })
        );
        assert_matches!(check("failed", None), Err(DeliveryError::Permanent { .. }));
    }
}
