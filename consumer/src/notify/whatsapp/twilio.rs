//! A client for Twilio's Messages resource: sends messages, looks them up and asks for their status.
//!
//! Only this module interprets Twilio's replies. Temporary failures are status 429 and code 20429 (too many requests),
//! code 63018 (WhatsApp's own limit), 5xx, and connections that could not be opened. Every other 4xx is treated as
//! permanent, whatever its error code, because Twilio advises against handling each code separately. After a timeout or
//! an incomplete reply, the result is unknown.

use std::time::Duration;

use aklight_common::clock::SharedClock;
use reqwest::{Client, Response, StatusCode, Url};
use serde::Deserialize;

use super::{Settings, SettingsError};
use crate::notify::http::{client, distrusted, json, retry_after, source_text};
use crate::notify::letter::{Failure, Found};
use crate::notify::sender::Patience;

/// The content of a message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Content {
    /// Free text, which is allowed only within 24 hours of the recipient's last message.
    Body(String),
    /// A message template that WhatsApp has approved. It may be sent at any time.
    Template {
        /// Twilio's id (SID) of the template.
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
    /// Too many requests.
    pub(super) const TOO_MANY: u32 = 20429;
}

/// The number of recent messages that are searched to find out whether Twilio has accepted a message.
/// Twilio lists the newest messages first. The search need not go further back, because the consumer
/// never sends this many other messages while the result of one message is unknown.
const LOOKED_THROUGH: &str = "200";

/// A client for one Twilio account.
#[derive(Clone)]
pub struct Twilio {
    http: Client,
    settings: Settings,
    clock: SharedClock,
}

#[derive(Debug, Deserialize)]
struct MessageJson {
    sid: Option<String>,
    status: Option<String>,
    error_code: Option<u32>,
    body: Option<String>,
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

impl Twilio {
    /// Creates a client for the account in `settings`.
    ///
    /// # Errors
    /// When HTTPS cannot be set up on this machine.
    pub fn new(
        settings: Settings,
        patience: &Patience,
        clock: SharedClock,
    ) -> Result<Self, SettingsError> {
        // The client follows no redirects, so that the token is never sent to another server. This restriction does no
        // harm, because Twilio does not use redirects.
        let http = client(patience).map_err(SettingsError::Http)?;
        Ok(Self { http, settings, clock })
    }

    /// Returns the settings, which include the recipients.
    #[must_use]
    pub fn settings(&self) -> &Settings {
        &self.settings
    }

    /// Sends a message to Twilio.
    ///
    /// # Errors
    /// [`Failure`].
    pub async fn send(&self, to: &str, content: &Content) -> Result<Found, Failure> {
        let mut form = vec![("To", to), ("From", self.settings.from.as_str())];
        match content {
            Content::Body(body) => form.push(("Body", body)),
            Content::Template { sid, variables } => {
                form.extend([("ContentSid", sid.as_str()), ("ContentVariables", variables)]);
            }
        }
        let request = self.http.post(self.url("Messages.json", &[])).form(&form);
        let answer = self.ask(request).await?;
        // Twilio has accepted the message, even if the body of the reply cannot be read.
        match json::<MessageJson>(answer).await {
            Ok(message) => fate(&message),
            Err(_) => Ok(Found { sid: None, arrived: false }),
        }
    }

    /// Searches the messages that were sent to the recipient `to` on `day` (YYYY-MM-DD) or later. Returns
    /// the status of the message whose text contains `reference`. An error in the outer `Result` means that
    /// the search failed. An error in the inner `Result` means that the message could not be delivered.
    ///
    /// # Errors
    /// [`Failure`].
    pub async fn find(
        &self,
        to: &str,
        reference: &str,
        day: &str,
    ) -> Result<Option<Result<Found, Failure>>, Failure> {
        let query = [
            ("To", to),
            ("From", &self.settings.from),
            // The URL joins name and value with `=`, which gives `DateSent>=day`: sent on `day` or later.
            ("DateSent>", day),
            ("PageSize", LOOKED_THROUGH),
        ];
        let answer = self.ask(self.http.get(self.url("Messages.json", &query))).await?;
        let list: ListJson = json(answer).await.map_err(unreadable)?;
        let is_it = |message: &&MessageJson| {
            message.body.as_ref().is_some_and(|body| body.contains(reference))
        };
        Ok(list.messages.iter().find(is_it).map(fate))
    }

    /// Asks for the status of a message. An error in the outer `Result` means that the request failed. An
    /// error in the inner `Result` means that the message could not be delivered.
    ///
    /// # Errors
    /// [`Failure`].
    pub async fn status(&self, sid: &str) -> Result<Result<Found, Failure>, Failure> {
        let url = self.url(&format!("Messages/{sid}.json"), &[]);
        let answer = self.ask(self.http.get(url)).await?;
        let message: MessageJson = json(answer).await.map_err(unreadable)?;
        Ok(fate(&message))
    }

    fn url(&self, resource: &str, query: &[(&str, &str)]) -> Url {
        let Settings { base_url, account_sid, .. } = &self.settings;
        let text = format!("{base_url}/2010-04-01/Accounts/{account_sid}/{resource}");
        let mut url = Url::parse(&text)
            .unwrap_or_else(|error| unreachable!("the base was checked when it was read: {error}"));
        if !query.is_empty() {
            url.query_pairs_mut().extend_pairs(query);
        }
        url
    }

    async fn ask(&self, request: reqwest::RequestBuilder) -> Result<Response, Failure> {
        let Settings { account_sid, auth_token, .. } = &self.settings;
        let request = request.basic_auth(account_sid, Some(auth_token.reveal()));
        let answer = request.send().await.map_err(|error| unsent(&error))?;
        let status = answer.status();
        if status.is_success() {
            return Ok(answer);
        }
        let after = retry_after(answer.headers(), self.clock.wall_ms());
        let ErrorJson { code, message } = json(answer).await.unwrap_or_default();
        let code_text = code.map(|code| format!(", code {code}")).unwrap_or_default();
        let message = message.unwrap_or_default();
        let reason = format!("Twilio answers {}{code_text}: {message}", status.as_u16());
        Err(match status {
            // A proxy or gateway between this client and Twilio timed out.
            StatusCode::REQUEST_TIMEOUT | StatusCode::GATEWAY_TIMEOUT => {
                Failure::Unknown { reason }
            }
            status if status.is_server_error() => Failure::Passing { reason, after, outage: true },
            StatusCode::TOO_MANY_REQUESTS => Failure::Passing { reason, after, outage: false },
            _ => by_code(code, reason, after),
        })
    }
}

fn by_code(code: Option<u32>, reason: String, after: Option<Duration>) -> Failure {
    match code {
        Some(code::OUTSIDE_WINDOW) => Failure::OutsideWindow { reason },
        Some(code::CHANNEL_LIMIT | code::TOO_MANY) => {
            Failure::Passing { reason, after, outage: false }
        }
        _ => Failure::Permanent { reason },
    }
}

/// Interprets the delivery status of a message that Twilio accepted.
fn fate(message: &MessageJson) -> Result<Found, Failure> {
    let status = message.status.as_deref().unwrap_or_default();
    let failed = matches!(status, "failed" | "undelivered" | "canceled");
    if failed || message.error_code.is_some() {
        let code = message.error_code;
        let shown = code.map_or_else(|| "without a code".to_owned(), |code| format!("code {code}"));
        return Err(by_code(
            code,
            format!("Twilio accepted the message but reports '{status}', {shown}"),
            None,
        ));
    }
    Ok(Found { sid: message.sid.clone(), arrived: matches!(status, "delivered" | "read") })
}

fn unsent(error: &reqwest::Error) -> Failure {
    // The error's own text is left out of the reason, because it contains the URL, which identifies the
    // Twilio account.
    let reason = |what: &str| format!("{what} ({})", source_text(error));
    if let Some(reason) = distrusted("Twilio", &source_text(error)) {
        Failure::Permanent { reason }
    } else if error.is_builder() {
        Failure::Permanent { reason: reason("the request cannot be made") }
    } else if error.is_connect() {
        Failure::Passing { reason: reason("Twilio cannot be reached"), after: None, outage: true }
    } else if error.is_timeout() {
        Failure::Unknown { reason: "Twilio does not answer in time".to_owned() }
    } else {
        Failure::Unknown { reason: reason("the connection to Twilio broke") }
    }
}

fn unreadable(why: String) -> Failure {
    Failure::Unknown { reason: format!("Twilio's answer cannot be read ({why})") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_message_that_was_taken_may_still_have_failed() {
        let check = |status: &str, error_code: Option<u32>| {
            fate(&MessageJson {
                sid: Some("SM1".to_owned()),
                status: Some(status.to_owned()),
                error_code,
                body: None,
            })
        };
        let sid = Some("SM1".to_owned());
        assert_eq!(check("queued", None), Ok(Found { sid: sid.clone(), arrived: false }));
        assert_eq!(check("read", None), Ok(Found { sid, arrived: true }));
        assert!(matches!(check("failed", Some(63016)), Err(Failure::OutsideWindow { .. })));
        assert!(matches!(check("undelivered", Some(63018)), Err(Failure::Passing { .. })));
        assert!(matches!(check("failed", None), Err(Failure::Permanent { .. })));
    }
}
