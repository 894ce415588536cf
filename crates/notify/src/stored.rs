//! Creates the clients of the channels that the cluster stores.
//!
//! A stored channel comes from the network, so it can name no file and no other server than Twilio for its token.

use aklight_common::clock::SharedClock;
use aklight_common::text::with_causes;
use aklight_protocol::api::{ChannelSetting, FieldError};
use aklight_rules::routing::ChannelRoute;

use crate::email::{EmailArgs, EmailError, SMTP_FROM_VARIABLE};
use crate::http::parse_url;
use crate::retry_policy::RetryPolicy;
use crate::secret::RedactedString;
use crate::whatsapp::{TWILIO_FROM_VARIABLE, TwilioArgs, TwilioSettingsError};
use crate::{ChannelArgs, Notifier, webhook};

/// The field `type` of a channel.
#[derive(Clone, Copy)]
enum ChannelType {
    Webhook,
    Email,
    WhatsApp,
}

impl ChannelType {
    fn parse(name: &str) -> Option<Self> {
        match name {
            "webhook" => Some(Self::Webhook),
            "email" => Some(Self::Email),
            "whatsapp" => Some(Self::WhatsApp),
            _ => None,
        }
    }

    /// Returns the first field that `setting` has although it belongs only to other types.
    fn unexpected_field(self, setting: &ChannelSetting) -> Option<&'static str> {
        let is_webhook = matches!(self, Self::Webhook);
        let is_email = matches!(self, Self::Email);
        let is_whatsapp = matches!(self, Self::WhatsApp);
        let fields = [
            ("url", &setting.url, is_webhook),
            ("service", &setting.service, is_webhook),
            ("server", &setting.server, is_email),
            ("username", &setting.username, is_email),
            ("password", &setting.password, is_email),
            ("from", &setting.from, is_email || is_whatsapp),
            ("to", &setting.to, is_email || is_whatsapp),
            ("account_sid", &setting.account_sid, is_whatsapp),
            ("auth_token", &setting.auth_token, is_whatsapp),
            ("content_sid", &setting.content_sid, is_whatsapp),
        ];
        fields
            .into_iter()
            .find(|(_, value, is_allowed)| value.is_some() && !is_allowed)
            .map(|(name, _, _)| name)
    }
}

fn required<'a>(field: &str, value: &'a Option<String>) -> Result<&'a str, FieldError> {
    value
        .as_deref()
        .map(str::trim)
        .filter(|text| !text.is_empty())
        .ok_or_else(|| FieldError::new(field, "this channel needs a value here"))
}

impl ChannelArgs {
    /// Returns the client and the route of a stored channel. Of these arguments, it uses Twilio's address and rate.
    ///
    /// # Errors
    /// The first field that is missing or not valid.
    pub fn resolve_stored(
        &self,
        name: &str,
        setting: &ChannelSetting,
        policy: &RetryPolicy,
        clock: &SharedClock,
    ) -> Result<(Notifier, ChannelRoute), FieldError> {
        let channel_type = ChannelType::parse(&setting.r#type)
            .ok_or_else(|| FieldError::new("type", "write webhook, email or whatsapp"))?;
        if let Some(field) = channel_type.unexpected_field(setting) {
            return Err(FieldError::new(
                field,
                format!("a channel of the type {} has no such field", setting.r#type),
            ));
        }

        if let Some(url) = &setting.link_url
            && (url.contains(char::is_whitespace) || parse_url(url).is_none())
        {
            return Err(FieldError::new(
                "link_url",
                "write the address of the web UI, with http:// or https://",
            ));
        }

        let notifier = match channel_type {
            ChannelType::Webhook => {
                let url = required("url", &setting.url)?;
                let service = setting.service.as_deref();
                webhook::build_stored_client(name, url, service, policy, clock)
                    .map(Notifier::Webhook)
            }
            ChannelType::Email => build_email_notifier(setting, policy),
            ChannelType::WhatsApp => build_whatsapp_notifier(&self.twilio, setting, policy, clock),
        }?;
        let route = ChannelRoute::from_setting(name, notifier.channel(), setting)?;
        Ok((notifier, route))
    }
}

fn build_email_notifier(
    setting: &ChannelSetting,
    policy: &RetryPolicy,
) -> Result<Notifier, FieldError> {
    let bad_server = || {
        FieldError::new(
            "server",
            "write smtps://host for TLS, or smtp://host:587 for STARTTLS",
        )
    };
    let mut url: reqwest::Url = required("server", &setting.server)?
        .parse()
        .map_err(|_| bad_server())?;
    if url.authority().contains('@') {
        return Err(FieldError::new(
            "server",
            "give the user and the password in their own fields",
        ));
    }

    if setting.username.is_some() || setting.password.is_some() {
        // The setters leave a percent sign as it is, and the client decodes both values.
        let escaped = |field, value| {
            required(field, value).map(|_| value.as_deref().unwrap_or_default().replace('%', "%25"))
        };
        url.set_username(&escaped("username", &setting.username)?)
            .map_err(|()| bad_server())?;
        url.set_password(Some(&escaped("password", &setting.password)?))
            .map_err(|()| bad_server())?;
    }

    let args = EmailArgs {
        smtp_url: Some(RedactedString::new(url.into())),
        smtp_from: Some(required("from", &setting.from)?.to_owned()),
        smtp_to: Some(required("to", &setting.to)?.to_owned()),
        ..EmailArgs::default()
    };
    let client = args.resolve(policy).map_err(|error| match error {
        EmailError::Address { variable, value } => {
            let field = if variable == SMTP_FROM_VARIABLE {
                "from"
            } else {
                "to"
            };
            FieldError::new(
                field,
                format!("'{value}' is not a mail address: write alerts@example.org"),
            )
        }
        EmailError::Tls(_) => FieldError::new("server", with_causes(&error)),
        _ => bad_server(),
    })?;
    client.map(Notifier::Email).ok_or_else(bad_server)
}

fn build_whatsapp_notifier(
    own: &TwilioArgs,
    setting: &ChannelSetting,
    policy: &RetryPolicy,
    clock: &SharedClock,
) -> Result<Notifier, FieldError> {
    let bad_account =
        || FieldError::new("account_sid", "write the Account SID, which begins with AC");
    let account = required("account_sid", &setting.account_sid)?;
    if !account.starts_with("AC") || !account.bytes().all(|byte| byte.is_ascii_alphanumeric()) {
        return Err(bad_account());
    }

    let args = TwilioArgs {
        twilio_account_sid: Some(account.to_owned()),
        twilio_auth_token: Some(RedactedString::new(
            required("auth_token", &setting.auth_token)?.to_owned(),
        )),
        twilio_auth_token_file: None,
        twilio_from_number: Some(required("from", &setting.from)?.to_owned()),
        twilio_to_number: Some(required("to", &setting.to)?.to_owned()),
        twilio_content_sid: setting.content_sid.clone(),
        ..own.clone()
    };
    let client = args.resolve_client(policy, clock).map_err(|error| match error {
        TwilioSettingsError::Number { variable, .. } => {
            let field = if variable == TWILIO_FROM_VARIABLE {
                "from"
            } else {
                "to"
            };
            FieldError::new(
                field,
                "write a phone number with its country code and without spaces, as in +34600000000",
            )
        }
        _ => FieldError::new("type", with_causes(&error)),
    })?;
    client.map(Notifier::Twilio).ok_or_else(bad_account)
}

#[cfg(test)]
mod tests {
    use aklight_common::clock::SystemClock;
    use serde_json::json;

    use super::*;

    #[test]
    fn an_error_names_its_field_and_quotes_no_secret() {
        let mail = |server, to| json!({"type": "email", "server": server, "username": "u", "password": "s3cret", "from": "a@b.c", "to": to});
        for (setting, field) in [
            (json!({"type": "sms"}), "type"),
            (json!({"type": "webhook", "url": "s3cret"}), "url"),
            (
                json!({"type": "webhook", "url": "http://a/s3cret", "service": "/etc/passwd"}),
                "service",
            ),
            (
                json!({"type": "webhook", "url": "http://a/s3cret", "service": "telegram"}),
                "url",
            ),
            (
                json!({"type": "webhook", "url": "http://a/", "to": "b"}),
                "to",
            ),
            (mail("mail.example.org", "d@e.f"), "server"),
            (mail("smtp://u:s3cret@a", "d@e.f"), "server"),
            (mail("smtp://a", "nobody"), "to"),
            (
                json!({"type": "whatsapp", "account_sid": "AC1/../x", "auth_token": "s3cret"}),
                "account_sid",
            ),
            (
                json!({"type": "whatsapp", "account_sid": "AC1", "auth_token": "s3cret", "from": "+34600000000", "to": "600"}),
                "to",
            ),
        ] {
            let parsed = serde_json::from_value(setting.clone()).expect("a channel");
            let resolved = ChannelArgs::default().resolve_stored(
                "c",
                &parsed,
                &RetryPolicy::default(),
                &SystemClock::shared(),
            );
            let error = resolved.err().expect("invalid");
            assert!(
                error.field == field && !error.reason.contains("s3cret"),
                "{setting}: {error}"
            );
        }
    }
}
