//! The services that deliver messages: Twilio, a webhook, a mail server. The task that sends messages uses all of them
//! in the same way.
//!
//! Each service has its own client, which converts the answers of the service to a [`Found`] or a [`Failure`]. Only
//! Twilio can be asked whether it has a message and whether it delivered the message. With the other services, a
//! message is sent again if the result of an attempt is unknown, so it may arrive twice. To let the receiver recognize
//! the repeat, every attempt carries the same message id (`Idempotency-Key`, `Message-ID`).

use super::email::Email;
use super::figures::moment;
use super::letter::{Failure, Found, Letter};
use super::message;
use super::webhook::Webhook;
use super::whatsapp::{Content, Twilio};
use crate::alerts::{Destination, Notice};
use crate::rules::Channel;

/// A service that delivers messages.
#[derive(Clone)]
pub enum Carrier {
    /// WhatsApp.
    Twilio(Twilio),
    /// An HTTP POST.
    Webhook(Webhook),
    /// E-mail.
    Email(Email),
}

impl Carrier {
    /// Returns the channel for which this service delivers messages.
    #[must_use]
    pub const fn channel(&self) -> Channel {
        match self {
            Self::Twilio(_) => Channel::WhatsApp,
            Self::Webhook(_) => Channel::Webhook,
            Self::Email(_) => Channel::Email,
        }
    }

    /// Returns the name of the delivery service for logs.
    #[must_use]
    pub const fn name(&self) -> &'static str {
        match self {
            Self::Twilio(_) => "Twilio",
            Self::Webhook(_) => "the webhook",
            Self::Email(_) => "the mail server",
        }
    }

    /// Returns the recipients. Each gets a message of its own.
    #[must_use]
    pub fn destinations(&self) -> Vec<Destination> {
        match self {
            Self::Twilio(twilio) => {
                let to = twilio.settings().to.iter();
                to.map(|to| Destination::WhatsApp { to: to.clone() }).collect()
            }
            Self::Webhook(webhook) => {
                vec![Destination::Webhook { to: webhook.name().to_owned() }]
            }
            Self::Email(email) => {
                let to = email.recipients().iter();
                to.map(|to| Destination::Email { to: to.to_string() }).collect()
            }
        }
    }

    /// Returns the maximum number of messages a minute.
    #[must_use]
    pub fn per_minute(&self) -> u32 {
        match self {
            Self::Twilio(twilio) => twilio.settings().per_minute,
            Self::Webhook(webhook) => webhook.per_minute(),
            Self::Email(email) => email.per_minute(),
        }
    }

    /// Returns whether the delivery service can be asked if it has already received a given message.
    #[must_use]
    pub const fn looks_up(&self) -> bool {
        matches!(self, Self::Twilio(_))
    }

    /// Returns whether a message template is set up. WhatsApp requires a template if the recipient has sent
    /// no message in the last 24 hours.
    #[must_use]
    pub fn has_template(&self) -> bool {
        matches!(self, Self::Twilio(twilio) if twilio.settings().content_sid.is_some())
    }

    /// Sends a message. If `template` is true and a WhatsApp message template is configured, Twilio is asked to use
    /// that template.
    ///
    /// # Errors
    /// A [`Failure`] if the message could not be sent.
    pub async fn send(&self, letter: Letter<'_>, template: bool) -> Result<Found, Failure> {
        match self {
            Self::Twilio(twilio) => {
                let to = recipient(letter.notice)?;
                let template = twilio.settings().content_sid.clone().filter(|_| template);
                let content = match template {
                    Some(sid) => {
                        let variables = message::variables(letter.notice, letter.reference);
                        Content::Template { sid, variables }
                    }
                    None => Content::Body(message::body(letter)),
                };
                twilio.send(to, &content).await
            }
            Self::Webhook(webhook) => webhook.send(letter).await,
            Self::Email(email) => email.send(letter).await,
        }
    }

    /// Asks the delivery service whether it has already accepted a message. The outer error means that this request
    /// failed. The inner error means that the service has the message but failed to deliver it.
    ///
    /// # Errors
    /// [`Failure`].
    pub async fn find(
        &self,
        letter: Letter<'_>,
    ) -> Result<Option<Result<Found, Failure>>, Failure> {
        let Self::Twilio(twilio) = self else { return Ok(None) };
        let sent_at = moment(letter.notice.alert.at_ms);
        let day = sent_at.split('T').next().unwrap_or_default();
        twilio.find(recipient(letter.notice)?, letter.reference, day).await
    }

    /// Asks for the status of a message that the delivery service accepted. The inner error means that the service
    /// could not deliver the message.
    ///
    /// # Errors
    /// A [`Failure`] if the request for the status fails.
    pub async fn status(&self, sid: &str) -> Result<Result<Found, Failure>, Failure> {
        match self {
            Self::Twilio(twilio) => twilio.status(sid).await,
            _ => Ok(Ok(Found { sid: None, arrived: false })),
        }
    }
}

fn recipient(notice: &Notice) -> Result<&str, Failure> {
    match &notice.destination {
        Destination::WhatsApp { to } => Ok(to),
        _ => Err(Failure::Permanent { reason: "this message has no telephone number".to_owned() }),
    }
}
