//! The services that deliver messages: Twilio, a webhook, a mail server. The task that sends messages uses all of them
//! in the same way.
//!
//! Each service has its own client, which converts the responses of the service to a [`DeliveryReceipt`] or a
//! [`DeliveryError`]. Only Twilio supports looking up a message and its delivery status. With the other services, a
//! message is sent again if the result of an attempt is unknown, so it may arrive twice. To let the receiver detect the
//! duplicate, every attempt carries the same message id (`Idempotency-Key`, `Message-ID`).

use aklight_app::format::format_time;

use super::delivery::{DeliveryError, DeliveryReceipt, OutgoingMessage};
use super::email::EmailClient;
use super::message;
use super::webhook::{self, WebhookClient};
use super::whatsapp::{MessageContent, TwilioClient};
use crate::alerts::{Destination, PendingNotification};
use crate::rules::Channel;

/// A service that delivers messages.
#[derive(Clone)]
pub enum Notifier {
    /// WhatsApp.
    Twilio(TwilioClient),
    /// An HTTP POST.
    Webhook(WebhookClient),
    /// E-mail.
    Email(EmailClient),
}

impl Notifier {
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
    pub(crate) fn per_minute(&self) -> u32 {
        match self {
            Self::Twilio(twilio) => twilio.settings().per_minute,
            Self::Webhook(_) => webhook::PER_MINUTE,
            Self::Email(email) => email.per_minute(),
        }
    }

    /// Returns whether the delivery service supports looking up a message.
    pub(crate) const fn supports_lookup(&self) -> bool {
        matches!(self, Self::Twilio(_))
    }

    /// Returns whether a message template is set up. WhatsApp requires a template if the recipient has sent
    /// no message in the last 24 hours.
    pub(crate) fn has_template(&self) -> bool {
        matches!(self, Self::Twilio(twilio) if twilio.settings().content_sid.is_some())
    }

    /// Sends a message. If `template` is true and a WhatsApp message template is configured, that template is used.
    pub(crate) async fn send(
        &self,
        outgoing: OutgoingMessage<'_>,
        template: bool,
    ) -> Result<DeliveryReceipt, DeliveryError> {
        match self {
            Self::Twilio(twilio) => {
                let to = recipient(outgoing.notification)?;
                let template = twilio.settings().content_sid.clone().filter(|_| template);
                let content = match template {
                    Some(sid) => {
                        let variables =
                            message::variables(outgoing.notification, outgoing.reference);
                        MessageContent::Template { sid, variables }
                    }
                    None => MessageContent::Body(message::body(outgoing)),
                };
                twilio.send(to, &content).await
            }
            Self::Webhook(webhook) => webhook.send(outgoing).await,
            Self::Email(email) => email.send(outgoing).await,
        }
    }

    /// Looks up whether the delivery service has already accepted a message. The outer error means that this request
    /// failed. The inner error means that the service has the message but failed to deliver it.
    pub(crate) async fn find(
        &self,
        outgoing: OutgoingMessage<'_>,
    ) -> Result<Option<Result<DeliveryReceipt, DeliveryError>>, DeliveryError> {
        let Self::Twilio(twilio) = self else { return Ok(None) };
        let sent_at = format_time(outgoing.notification.alert.at_ms);
        let day = sent_at.split('T').next().unwrap_or_default();
        twilio.find(recipient(outgoing.notification)?, outgoing.reference, day).await
    }

    /// Requests the status of a message that the delivery service accepted. The inner error means that the service
    /// could not deliver the message.
    pub(crate) async fn status(
        &self,
        sid: &str,
    ) -> Result<Result<DeliveryReceipt, DeliveryError>, DeliveryError> {
        match self {
            Self::Twilio(twilio) => twilio.status(sid).await,
            _ => Ok(Ok(DeliveryReceipt { sid: None, confirmed: false })),
        }
    }
}

fn recipient(notification: &PendingNotification) -> Result<&str, DeliveryError> {
    match &notification.destination {
        Destination::WhatsApp { to } => Ok(to),
        _ => {
            Err(DeliveryError::Permanent { reason: "this message has no phone number".to_owned() })
        }
    }
}
