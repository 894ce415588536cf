//! Configures the notification channels. The settings of all channels are checked, and all errors are reported at once.

use aklight_common::clock::SharedClock;
use aklight_common::text::with_causes;

use crate::email::EmailArgs;
use crate::http::parse_url;
use crate::notifier::Notifier;
use crate::retry_policy::RetryPolicy;
use crate::secret::non_empty;
use crate::webhook::WebhookArgs;
use crate::whatsapp::TwilioArgs;

/// The settings of all channels, as given on the command line or in the environment.
#[derive(Debug, Clone, Default, clap::Args)]
pub struct ChannelArgs {
    /// WhatsApp.
    #[command(flatten)]
    pub twilio: TwilioArgs,
    /// A webhook.
    #[command(flatten)]
    pub webhook: WebhookArgs,
    /// E-mail.
    #[command(flatten)]
    pub email: EmailArgs,
    /// The address of the web UI, with http:// or https://, for a link in each message
    #[arg(long, env = "AKLIGHT_PUBLIC_URL", value_name = "URL")]
    pub public_url: Option<String>,
}

impl ChannelArgs {
    /// Returns the URL of the web UI (`--public-url`), if it is set.
    pub fn ui_url(&self) -> Option<String> {
        non_empty(&self.public_url)
    }

    /// Returns the host of `--public-url`, unless it is the loopback address, which every host has.
    pub fn public_host(&self) -> Option<String> {
        let url = parse_url(&self.ui_url()?)?;
        let host = url.host_str()?;
        let is_loopback = matches!(host, "localhost" | "127.0.0.1" | "[::1]");
        (!is_loopback).then(|| host.to_owned())
    }

    /// Whether any channel has a setting. The settings are not checked.
    #[must_use]
    pub fn is_any_configured(&self) -> bool {
        let Self {
            twilio,
            webhook,
            email,
            ..
        } = self;
        let texts = [
            &twilio.twilio_account_sid,
            &webhook.webhook_url_file,
            &email.smtp_url_file,
        ];
        let mut urls = webhook.webhook_url.iter().chain(&email.smtp_url);
        texts.into_iter().any(|text| non_empty(text).is_some())
            || urls.any(|url| !url.expose().trim().is_empty())
    }

    /// Returns the delivery services that are configured.
    ///
    /// # Errors
    /// When the settings are invalid. The error holds one entry for each invalid setting.
    pub fn resolve(
        &self,
        policy: &RetryPolicy,
        clock: &SharedClock,
    ) -> Result<Vec<Notifier>, Vec<String>> {
        let (notifiers, errors) = self.resolve_each(policy, clock);
        if errors.is_empty() {
            Ok(notifiers)
        } else {
            Err(errors)
        }
    }

    /// Returns the delivery services whose settings are valid, and the errors of the others.
    pub fn resolve_each(
        &self,
        policy: &RetryPolicy,
        clock: &SharedClock,
    ) -> (Vec<Notifier>, Vec<String>) {
        let mut notifiers = Vec::new();
        let mut errors = Vec::new();

        match self.twilio.resolve_client(policy, clock) {
            Ok(client) => notifiers.extend(client.map(Notifier::Twilio)),
            Err(error) => errors.push(with_causes(&error)),
        }
        match self.webhook.resolve(policy, clock) {
            Ok(clients) => notifiers.extend(clients.into_iter().map(Notifier::Webhook)),
            Err(error) => errors.push(with_causes(&error)),
        }
        match self.email.resolve(policy) {
            Ok(client) => notifiers.extend(client.map(Notifier::Email)),
            Err(error) => errors.push(with_causes(&error)),
        }

        (notifiers, errors)
    }
}
