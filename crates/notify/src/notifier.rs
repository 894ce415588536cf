//! A common interface to the delivery services: Twilio, a webhook, a mail server.
//!
//! Each service has its own client, which converts the responses of the service to a [`DeliveryReceipt`] or a
//! [`DeliveryError`]. Only Twilio supports looking up a notification and its delivery status. With the other services,
//! a notification is resent if the result of an attempt is unknown, so it may arrive twice. Every attempt carries the
//! same idempotency key (`Idempotency-Key`, `Message-ID`).

use aklight_app::format::format_time;
use aklight_protocol::monitoring::topics;
use aklight_rules::alert::Alert;
use aklight_rules::{Channel, Severity};

use crate::delivery::{DeliveryError, DeliveryReceipt, OutgoingMessage};
use crate::email::EmailClient;
use crate::notification::{Destination, PendingNotification};
use crate::render;
use crate::webhook::{self, WebhookClient};
use crate::whatsapp::{MessageContent, TwilioClient};

/// The client of a delivery service.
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
    /// Returns the channel for which this service delivers notifications.
    #[must_use]
    pub const fn channel(&self) -> Channel {
        match self {
            Self::Twilio(_) => Channel::WhatsApp,
            Self::Webhook(_) => Channel::Webhook,
            Self::Email(_) => Channel::Email,
        }
    }

    /// Returns the name of the channel if it is not a stored one: the host of a webhook, or else the type.
    #[must_use]
    pub fn default_name(&self) -> &str {
        match self {
            Self::Webhook(webhook) => webhook.name(),
            other => other.channel().as_str(),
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

    /// Returns the recipients. Each gets a notification of its own.
    #[must_use]
    pub fn destinations(&self) -> Vec<Destination> {
        match self {
            Self::Twilio(twilio) => twilio
                .settings()
                .to
                .iter()
                .map(|to| Destination::WhatsApp { to: to.clone() })
                .collect(),
            Self::Webhook(webhook) => {
                vec![Destination::Webhook {
                    to: webhook.name().to_owned(),
                }]
            }
            Self::Email(email) => email
                .recipients()
                .iter()
                .map(|to| Destination::Email { to: to.to_string() })
                .collect(),
        }
    }

    /// Whether the service is an Alertmanager, which needs every firing alert again and again.
    #[must_use]
    pub fn is_forwarding(&self) -> bool {
        matches!(self, Self::Webhook(webhook) if webhook.is_forwarding())
    }

    /// Returns the maximum number of notifications per minute.
    pub(crate) fn per_minute(&self) -> u32 {
        match self {
            Self::Twilio(twilio) => twilio.settings().per_minute,
            Self::Webhook(_) => webhook::PER_MINUTE,
            Self::Email(email) => email.per_minute(),
        }
    }

    /// Returns whether the delivery service supports looking up a notification.
    pub(crate) const fn supports_lookup(&self) -> bool {
        matches!(self, Self::Twilio(_))
    }

    /// Returns whether a message template is configured. WhatsApp requires a template if the recipient has sent no
    /// message in the last 24 hours.
    pub(crate) fn has_template(&self) -> bool {
        matches!(self, Self::Twilio(twilio) if twilio.settings().content_sid.is_some())
    }

    /// Sends a notification. If `uses_whatsapp_template` is true and a WhatsApp message template is configured,
    /// that template is used.
    pub async fn send(
        &self,
        outgoing: OutgoingMessage<'_>,
        uses_whatsapp_template: bool,
    ) -> Result<DeliveryReceipt, DeliveryError> {
        match self {
            Self::Twilio(twilio) => {
                let to = phone_number(outgoing.notification)?;
                let content =
                    if uses_whatsapp_template && let Some(sid) = &twilio.settings().content_sid {
                        MessageContent::Template {
                            sid: sid.clone(),
                            variables: render::whatsapp_variables(
                                outgoing.notification,
                                outgoing.reference,
                            ),
                        }
                    } else {
                        MessageContent::Body(render::whatsapp_body(outgoing))
                    };
                twilio.send(to, &content).await
            }
            Self::Webhook(webhook) => webhook.send(outgoing).await,
            Self::Email(email) => email.send(outgoing).await,
        }
    }

    /// Makes one attempt to send a test notification to each recipient.
    ///
    /// # Errors
    /// The first attempt that the delivery service has not accepted.
    pub async fn send_test(&self, now_ms: u64) -> Result<(), String> {
        let text = "Test notification from AKLight, for a channel that is not saved yet";
        let alert = Alert::custom(
            "test",
            topics::ACTIONS,
            Severity::Info,
            text.to_owned(),
            now_ms,
        );
        for (id, destination) in (1..).zip(self.destinations()) {
            let notification = PendingNotification::new(id, destination, alert.clone());
            let outgoing = OutgoingMessage {
                notification: &notification,
                consumer: "test",
                reference: &notification.reference("test"),
                link: None,
            };
            self.send(outgoing, false)
                .await
                .map_err(|error| error.to_string())?;
        }
        Ok(())
    }

    /// Looks up whether the delivery service has already accepted a notification. The outer error means that this
    /// request failed. The inner error means that the service has the notification but failed to deliver it.
    pub(crate) async fn lookup(
        &self,
        outgoing: OutgoingMessage<'_>,
    ) -> Result<Option<Result<DeliveryReceipt, DeliveryError>>, DeliveryError> {
        let Self::Twilio(twilio) = self else {
            return Ok(None);
        };
        let sent_at = format_time(outgoing.notification.alert.at_ms);
        let day = sent_at.split('T').next().unwrap_or_default();
        let to = phone_number(outgoing.notification)?;
        twilio.lookup(to, outgoing.reference, day).await
    }

    /// Requests the status of a notification that the delivery service accepted. The inner error means that the service
    /// could not deliver the notification.
    pub(crate) async fn poll_status(
        &self,
        sid: &str,
    ) -> Result<Result<DeliveryReceipt, DeliveryError>, DeliveryError> {
        match self {
            Self::Twilio(twilio) => twilio.poll_status(sid).await,
            _ => Ok(Ok(DeliveryReceipt {
                sid: None,
                confirmed: false,
            })),
        }
    }
}

fn phone_number(notification: &PendingNotification) -> Result<&str, DeliveryError> {
    match &notification.destination {
        Destination::WhatsApp { to } => Ok(to),
        _ => Err(DeliveryError::Permanent {
            reason: "this message has no phone number".to_owned(),
        }),
    }
}
