//! Sets up the notification channels. The settings of all channels are checked, and all mistakes are reported at once.

use std::sync::Arc;

use aklight_common::clock::SharedClock;
use aklight_common::text::with_causes;

use super::carrier::Carrier;
use super::email::EmailArgs;
use super::secret::given;
use super::sender::Patience;
use super::webhook::WebhookArgs;
use super::whatsapp::{Twilio, TwilioArgs};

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
    /// The former name of --public-url. It takes precedence, so that an upgrade changes no link
    #[arg(long, env = "AKLIGHT_PAGE_URL", value_name = "URL", hide = true)]
    pub page_url: Option<String>,
}

fn list<T>(of: impl IntoIterator<Item = T>, carrier: fn(T) -> Carrier) -> Vec<Carrier> {
    of.into_iter().map(carrier).collect()
}

impl ChannelArgs {
    /// Returns the address of AKLight's web page (`--public-url`), if it is set.
    #[must_use]
    pub fn page(&self) -> Option<String> {
        given(&self.page_url).or_else(|| given(&self.public_url))
    }

    /// Whether any channel has a setting. The settings are not checked.
    #[must_use]
    pub fn is_any_set(&self) -> bool {
        let Self { twilio, webhook, email, .. } = self;
        let texts = [&twilio.twilio_account_sid, &webhook.webhook_url_file, &email.smtp_url_file];
        let mut urls = webhook.webhook_url.iter().chain(&email.smtp_url);
        texts.into_iter().any(|text| given(text).is_some())
            || urls.any(|url| !url.reveal().trim().is_empty())
    }

    /// Returns the delivery services that are set up.
    ///
    /// # Errors
    /// When the settings are invalid. The error holds one sentence for each mistake.
    pub fn resolve(
        &self,
        patience: &Patience,
        clock: &SharedClock,
    ) -> Result<Vec<Carrier>, Vec<String>> {
        let (carriers, mistakes) = self.resolve_each(patience, clock);
        if mistakes.is_empty() { Ok(carriers) } else { Err(mistakes) }
    }

    /// Returns the delivery services whose settings are valid, and one sentence for each mistake in the others.
    #[must_use]
    pub fn resolve_each(
        &self,
        patience: &Patience,
        clock: &SharedClock,
    ) -> (Vec<Carrier>, Vec<String>) {
        let twilio = self.twilio.resolve().and_then(|settings| {
            settings.map(|s| Twilio::new(s, patience, Arc::clone(clock))).transpose()
        });
        let webhooks = self.webhook.resolve(patience, clock);
        let email = self.email.resolve(patience);
        let carriers = [
            twilio.map(|it| list(it, Carrier::Twilio)).map_err(|error| with_causes(&error)),
            webhooks.map(|it| list(it, Carrier::Webhook)).map_err(|error| with_causes(&error)),
            email.map(|it| list(it, Carrier::Email)).map_err(|error| with_causes(&error)),
        ];
        let mistakes: Vec<String> =
            carriers.iter().filter_map(|carrier| carrier.as_ref().err().cloned()).collect();
        (carriers.into_iter().flatten().flatten().collect(), mistakes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_former_setting_for_links_still_applies_unless_it_is_empty() {
        let link = |page_url: &str| {
            let (public_url, page_url) = (Some("http://new".to_owned()), Some(page_url.to_owned()));
            ChannelArgs { public_url, page_url, ..ChannelArgs::default() }.page()
        };
        assert_eq!(link("http://old").as_deref(), Some("http://old"));
        assert_eq!(link("").as_deref(), Some("http://new"));
    }
}
