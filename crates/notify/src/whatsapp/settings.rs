//! The settings for Twilio.

use crate::http::{HttpClientError, parse_url};
use crate::notification::mask_number;
use crate::secret::{RedactedString, SecretFileError, all_or_none, non_empty, read_secret};

/// The variable that holds the sender's number.
pub(crate) const TWILIO_FROM_VARIABLE: &str = "TWILIO_FROM_NUMBER";

/// The Twilio settings, as given on the command line or in the environment. Empty values count as absent, because
/// Docker Compose files pass on variables that are not set.
#[derive(Debug, Clone, Default, clap::Args)]
#[command(next_help_heading = "WhatsApp, by Twilio")]
pub struct TwilioArgs {
    /// The account; WhatsApp is off if this, the token and the numbers are not set
    #[arg(
        long,
        env = "TWILIO_ACCOUNT_SID",
        hide_env_values = true,
        value_name = "AC…"
    )]
    pub twilio_account_sid: Option<String>,
    /// The account's token. Pass it in the environment or a file, because other users can see the command line
    #[arg(
        long,
        env = "TWILIO_AUTH_TOKEN",
        value_name = "TOKEN",
        hide_env_values = true
    )]
    pub twilio_auth_token: Option<RedactedString>,
    /// A file that holds the token; takes precedence over --twilio-auth-token
    #[arg(long, env = "TWILIO_AUTH_TOKEN_FILE", value_name = "FILE")]
    pub twilio_auth_token_file: Option<String>,
    /// The number to send from
    #[arg(
        long,
        env = "TWILIO_FROM_NUMBER",
        hide_env_values = true,
        value_name = "+NUMBER"
    )]
    pub twilio_from_number: Option<String>,
    /// The numbers to send to, separated by commas
    #[arg(
        long,
        env = "TWILIO_TO_NUMBER",
        hide_env_values = true,
        value_name = "+NUMBER,…"
    )]
    pub twilio_to_number: Option<String>,
    /// The approved template to use outside WhatsApp's 24-hour window. Its variables: 1 FIRING or
    /// RESOLVED, 2 rule, 3 severity, 4 what happened, 5 reference
    #[arg(long, env = "TWILIO_CONTENT_SID", value_name = "HX…")]
    pub twilio_content_sid: Option<String>,
    /// The address of Twilio, if not api.twilio.com; for tests with your own server
    #[arg(
        long,
        env = "TWILIO_BASE_URL",
        value_name = "URL",
        hide_env_values = true
    )]
    pub twilio_base_url: Option<String>,
    /// Maximum number of messages per minute
    // The default is the limit of Twilio's sandbox: one message in three seconds. Nobody would read more messages.
    #[arg(long, env = "AKLIGHT_WHATSAPP_PER_MINUTE", default_value_t = PER_MINUTE_DEFAULT, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=4800))]
    pub whatsapp_per_minute: u32,
}

/// The default for the maximum number of messages per minute. Twilio's WhatsApp sandbox accepts one message in three
/// seconds.
const PER_MINUTE_DEFAULT: u32 = 20;

const BASE_URL_DEFAULT: &str = "https://api.twilio.com";

/// The checked settings for Twilio.
#[derive(Debug, Clone)]
pub struct TwilioSettings {
    pub account_sid: String,
    pub auth_token: RedactedString,
    /// The sender, as `whatsapp:+…`.
    pub from: String,
    /// The recipients, as `whatsapp:+…`.
    pub to: Vec<String>,
    /// Twilio's id (SID) of a message template. WhatsApp requires a template if the recipient has sent no message in
    /// the last 24 hours.
    pub content_sid: Option<String>,
    /// The base URL of Twilio, without a slash at the end.
    pub base_url: String,
    /// The maximum number of messages per minute.
    pub per_minute: u32,
}

/// Why the settings of WhatsApp are invalid.
#[derive(Debug, thiserror::Error)]
pub enum TwilioSettingsError {
    /// Some of the required variables are not set.
    #[error("WhatsApp is only partly set up: set {0} too, or none of the TWILIO_ variables")]
    Missing(String),
    /// A variable does not hold a phone number.
    #[error("{variable} holds '{masked}', which is not a phone number: write +34600000000")]
    Number {
        /// The name of the variable.
        variable: &'static str,
        /// Its value, masked.
        masked: String,
    },
    /// The file with the token cannot be used.
    #[error(transparent)]
    SecretFile(#[from] SecretFileError),
    /// The base URL is not an HTTP or HTTPS URL. It is not shown, because it may contain a password.
    #[error("TWILIO_BASE_URL is not an http:// or https:// URL")]
    Url,
    /// The HTTP client cannot be created.
    #[error(transparent)]
    Http(#[from] HttpClientError),
}

impl TwilioArgs {
    /// Returns the checked settings, or `None` if no required variable is set.
    pub fn resolve(&self) -> Result<Option<TwilioSettings>, TwilioSettingsError> {
        let token = read_secret(
            "the Twilio token",
            &self.twilio_auth_token,
            &self.twilio_auth_token_file,
        )?;
        let required = [
            ("TWILIO_ACCOUNT_SID", non_empty(&self.twilio_account_sid)),
            (
                "TWILIO_AUTH_TOKEN",
                token.map(|secret| secret.expose().to_owned()),
            ),
            (TWILIO_FROM_VARIABLE, non_empty(&self.twilio_from_number)),
            ("TWILIO_TO_NUMBER", non_empty(&self.twilio_to_number)),
        ];
        let required = all_or_none(required).map_err(TwilioSettingsError::Missing)?;
        let Some([account_sid, token, from, to]) = required else {
            return Ok(None);
        };

        let base_url =
            non_empty(&self.twilio_base_url).unwrap_or_else(|| BASE_URL_DEFAULT.to_owned());
        parse_url(&base_url).ok_or(TwilioSettingsError::Url)?;
        Ok(Some(TwilioSettings {
            account_sid,
            auth_token: RedactedString::new(token),
            from: parse_number(TWILIO_FROM_VARIABLE, &from)?,
            to: to
                .split(',')
                .map(|number| parse_number("TWILIO_TO_NUMBER", number))
                .collect::<Result<_, _>>()?,
            content_sid: non_empty(&self.twilio_content_sid),
            base_url: base_url.trim_end_matches('/').to_owned(),
            per_minute: self.whatsapp_per_minute,
        }))
    }
}

/// Returns a phone number in Twilio's form for WhatsApp addresses. Numbers have 7 to 15 digits (E.164).
fn parse_number(variable: &'static str, text: &str) -> Result<String, TwilioSettingsError> {
    let number = text.trim();
    let number = number.strip_prefix("whatsapp:").unwrap_or(number);
    let digits = number.strip_prefix('+').unwrap_or_default();
    if !(7..=15).contains(&digits.len()) || !digits.bytes().all(|byte| byte.is_ascii_digit()) {
        return Err(TwilioSettingsError::Number {
            variable,
            masked: mask_number(number),
        });
    }
    Ok(format!("whatsapp:{number}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn args(sid: &str, token: &str, from: &str, to: &str) -> TwilioArgs {
        TwilioArgs {
            twilio_account_sid: Some(sid.to_owned()),
            twilio_auth_token: token.parse().ok(),
            twilio_from_number: Some(from.to_owned()),
            twilio_to_number: Some(to.to_owned()),
            whatsapp_per_minute: 20,
            ..TwilioArgs::default()
        }
    }

    #[test]
    fn recipients_are_parsed_and_the_token_is_redacted() {
        let settings = args(
            "AC1",
            "s3cret",
            "+14155238886",
            "+34600000001, whatsapp:+34600000002",
        )
        .resolve()
        .expect("valid")
        .expect("set");
        assert_eq!(settings.from, "whatsapp:+14155238886");
        assert_eq!(
            settings.to,
            ["whatsapp:+34600000001", "whatsapp:+34600000002"]
        );
        assert!(!format!("{settings:?}").contains("s3cret"));
    }

    #[test]
    fn no_settings_disable_whatsapp_and_partial_settings_are_an_error() {
        assert!(args("", "", "", "").resolve().expect("off").is_none());
        let error = args("AC1", "", "+14155238886", "")
            .resolve()
            .expect_err("a part");
        assert!(
            error
                .to_string()
                .contains("TWILIO_AUTH_TOKEN and TWILIO_TO_NUMBER"),
            "{error}"
        );

        let error = args("AC1", "t", "+14155238886", "600000001")
            .resolve()
            .expect_err("no +");
        assert!(error.to_string().contains("TWILIO_TO_NUMBER"), "{error}");
        assert!(!error.to_string().contains("600000001"), "{error}");
    }

    #[test]
    fn the_token_file_takes_precedence() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("token");
        std::fs::write(&path, "from-file\n").expect("written");
        let mut args = args("AC1", "typed", "+14155238886", "+34600000001");
        args.twilio_auth_token_file = Some(path.display().to_string());

        let settings = args.resolve().expect("valid").expect("set");
        assert_eq!(settings.auth_token.expose(), "from-file");
        std::fs::write(&path, "\n").expect("written");
        assert!(
            args.resolve()
                .expect_err("empty")
                .to_string()
                .contains("set TWILIO_AUTH_TOKEN too")
        );

        args.twilio_auth_token_file = Some("/nowhere".to_owned());
        assert!(
            args.resolve()
                .expect_err("no file")
                .to_string()
                .contains("/nowhere")
        );
    }
}
