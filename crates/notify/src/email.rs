//! Sends notifications by SMTP, with a separate e-mail for each recipient.
//!
//! The e-mails are separate because nobody would get a shared e-mail if the server refused one of its recipients.
//!
//! The server's URL defines how the connection is protected. `smtps://` is implicit TLS. `smtp://` with a password or
//! with `?tls=required` is STARTTLS. With `?tls=opportunistic`, STARTTLS is used only if the server offers it, which is
//! the only way to send a password in clear text. `smtp://` alone is not protected. The certificate must be signed by a
//! CA that the host trusts, or by one in the file that `SSL_CERT_FILE` names.
//!
//! Delivery is at least once: if the server's response is lost, the e-mail is resent. Every attempt has the same
//! `Message-ID`, by which mail clients deduplicate.
//!
//! Many servers reject an EHLO without a fully qualified domain name (FQDN). Containers and many hosts have none, so
//! the domain of the sender's address is used instead. If that is no FQDN either (`root@localhost`), an address literal
//! is used (RFC 5321, section 4.1.4).
//!
//! An e-mail that the server accepted has the status `sent` and not `delivered`, because the consumer does not learn
//! what the next server does with the e-mail.

use std::net::Ipv4Addr;
use std::time::Duration;

use aklight_outbound::TlsFailure;
use lettre::Message;
use lettre::message::Mailbox;
use lettre::message::header::ContentType;
use lettre::transport::smtp::authentication::Credentials;
use lettre::transport::smtp::extension::ClientId;
use lettre::transport::smtp::{SMTP_PORT, SUBMISSION_PORT, SUBMISSIONS_PORT};
use percent_encoding::percent_decode_str;
use reqwest::Url;

use crate::delivery::{DeliveryError, DeliveryReceipt, OutgoingMessage};
use crate::http::describe_certificate_error;
use crate::notification::Destination;
use crate::render::{format_lines, format_title};
use crate::retry_policy::RetryPolicy;
use crate::secret::{RedactedString, SecretFileError, all_or_none, non_empty, read_secret};
use crate::smtp::{SmtpError, SmtpServer, TlsMode};

type MailError = Box<dyn std::error::Error + Send + Sync>;

/// The maximum number of e-mails per minute to each recipient. Nobody would read more e-mails, and mail servers may
/// treat a higher rate as spam.
const EMAILS_PER_MINUTE: u32 = 20;

/// The timeout for a mail server, as a multiple of the timeout for other delivery services. The timeout covers the time
/// from connecting until the response. Mail servers get more time, because many check an e-mail for spam and viruses
/// before they respond. A timeout that is too short causes duplicates: the server still accepts the e-mail, but the
/// consumer sends it again.
const TIMEOUT_FACTOR: u32 = 6;

/// The e-mail settings, as given on the command line or in the environment.
#[derive(Debug, Clone, Default, clap::Args)]
#[command(next_help_heading = "E-mail")]
pub struct EmailArgs {
    /// The mail server: smtps://user:password@host (TLS), smtp://user:password@host:587 (STARTTLS), or smtp://host
    /// (neither); e-mail is off if this and the addresses are not set
    #[arg(
        long,
        env = "AKLIGHT_SMTP_URL",
        value_name = "URL",
        hide_env_values = true
    )]
    pub smtp_url: Option<RedactedString>,
    /// A file that holds the mail server's address; takes precedence over --smtp-url
    #[arg(long, env = "AKLIGHT_SMTP_URL_FILE", value_name = "FILE")]
    pub smtp_url_file: Option<String>,
    /// The sender
    #[arg(long, env = "AKLIGHT_SMTP_FROM", value_name = "ADDRESS")]
    pub smtp_from: Option<String>,
    /// The recipients, separated by commas
    #[arg(long, env = "AKLIGHT_SMTP_TO", value_name = "ADDRESS,…")]
    pub smtp_to: Option<String>,
    /// The name by which this host greets the server (EHLO). If it is not set, the host's own name is used if that is a
    /// full host name, otherwise the domain of the sender
    #[arg(long, env = "AKLIGHT_SMTP_HELLO", value_name = "HOST")]
    pub smtp_hello: Option<String>,
}

/// The variable that holds the sender's address.
pub(crate) const SMTP_FROM_VARIABLE: &str = "AKLIGHT_SMTP_FROM";

/// Why e-mail cannot be used as it is configured.
#[derive(Debug, thiserror::Error)]
pub enum EmailError {
    #[error("e-mail is only partly set up: set {0} too, or none of the AKLIGHT_SMTP_ variables")]
    Missing(String),
    #[error(transparent)]
    SecretFile(#[from] SecretFileError),
    /// The value is not an SMTP URL. It is not shown, because it contains a password.
    #[error(
        "AKLIGHT_SMTP_URL is not a mail server's address: write smtps://user:password@host, smtp://user:password@host:587, or smtp://host"
    )]
    Url,
    /// A character of the password ends the host, so a part of the password would be used as something else.
    #[error(
        "the password in AKLIGHT_SMTP_URL must be percent-encoded: write %2F for /, %3F for ? and %23 for #"
    )]
    Password,
    /// TLS cannot be set up, because there are no root certificates.
    #[error("cannot set up TLS for the mail server")]
    Tls(#[from] aklight_outbound::TlsError),
    #[error("{variable} holds '{value}', which is not a mail address: write alerts@example.org")]
    Address {
        variable: &'static str,
        value: String,
    },
    #[error("AKLIGHT_SMTP_HELLO is '{0}', which is not a host name: write mon.example.org")]
    Hello(String),
}

impl EmailArgs {
    /// Returns the client for the mail server, or `None` if e-mail is not configured.
    pub fn resolve(&self, policy: &RetryPolicy) -> Result<Option<EmailClient>, EmailError> {
        let url = read_secret(
            "the mail server's address",
            &self.smtp_url,
            &self.smtp_url_file,
        )?;
        let required = [
            ("AKLIGHT_SMTP_URL", url.map(|url| url.expose().to_owned())),
            (SMTP_FROM_VARIABLE, non_empty(&self.smtp_from)),
            ("AKLIGHT_SMTP_TO", non_empty(&self.smtp_to)),
        ];
        let Some([url, from, to]) = all_or_none(required).map_err(EmailError::Missing)? else {
            return Ok(None);
        };

        let from = parse_mailbox(SMTP_FROM_VARIABLE, &from)?;
        let url = Url::parse(&url).map_err(|_| EmailError::Url)?;
        let (tls_mode, default_port) = tls_mode_and_port(&url)?;
        if tls_mode != TlsMode::None {
            aklight_outbound::check_system_roots()?;
        }

        let decode = |text| percent_decode_str(text).decode_utf8_lossy().into_owned();
        let server = SmtpServer {
            host: url.host_str().ok_or(EmailError::Url)?.to_owned(),
            port: url.port().unwrap_or(default_port),
            tls_mode,
            credentials: url
                .password()
                .map(|password| Credentials::new(decode(url.username()), decode(password))),
            ehlo_name: self.ehlo_name(&url, &from)?,
            connect_timeout: policy.connect_timeout,
        };

        let mut recipients = Vec::new();
        for to in to.split(',') {
            let to = parse_mailbox("AKLIGHT_SMTP_TO", to)?;
            if !recipients.contains(&to) {
                recipients.push(to);
            }
        }

        let timeout = policy.request_timeout * TIMEOUT_FACTOR;
        Ok(Some(EmailClient {
            server,
            from,
            recipients,
            timeout,
        }))
    }

    /// Returns the EHLO name. The URL may contain it: `smtp://server/name`.
    fn ehlo_name(&self, url: &Url, from: &Mailbox) -> Result<ClientId, EmailError> {
        if let Some(name) = non_empty(&self.smtp_hello) {
            let name = name.trim().to_owned();
            let is_printable = name.chars().all(|c| c.is_ascii_graphic());
            return if is_printable {
                Ok(ClientId::Domain(name))
            } else {
                Err(EmailError::Hello(name))
            };
        }

        Ok(match url.path().trim_matches('/') {
            "" => choose_ehlo_name([&ClientId::default().to_string(), from.email.domain()]),
            name => ClientId::Domain(name.to_owned()),
        })
    }
}

/// Returns how the URL protects the connection, and the port that applies if it names none.
fn tls_mode_and_port(url: &Url) -> Result<(TlsMode, u16), EmailError> {
    let parts_after_host = [Some(url.path()), url.query(), url.fragment()];
    if parts_after_host
        .iter()
        .flatten()
        .any(|part| part.contains('@'))
    {
        return Err(EmailError::Password);
    }

    let tls = url
        .query_pairs()
        .find(|(name, _)| name == "tls")
        .map(|(_, value)| value);
    Ok(match (url.scheme(), tls.as_deref()) {
        ("smtps", _) => (TlsMode::Implicit, SUBMISSIONS_PORT),
        ("smtp", Some("required")) => (TlsMode::Required, SUBMISSION_PORT),
        ("smtp", Some("opportunistic")) => (TlsMode::Opportunistic, SUBMISSION_PORT),
        ("smtp", None) if url.password().is_some() => (TlsMode::Required, SMTP_PORT),
        ("smtp", None) => (TlsMode::None, SMTP_PORT),
        _ => return Err(EmailError::Url),
    })
}

/// Returns the first FQDN in `names`, or 127.0.0.1 if there is none.
fn choose_ehlo_name(names: [&str; 2]) -> ClientId {
    match names.into_iter().find(|name| is_fqdn(name)) {
        Some(fqdn) => ClientId::Domain(fqdn.to_owned()),
        None => ClientId::Ipv4(Ipv4Addr::LOCALHOST),
    }
}

/// Returns whether `name` is an FQDN. A name that ends in `.localdomain` is rejected, because that is only a default on
/// some systems.
fn is_fqdn(name: &str) -> bool {
    let is_label = |label: &str| {
        !label.is_empty() && label.chars().all(|c| c.is_ascii_alphanumeric() || c == '-')
    };
    name.contains('.') && name.split('.').all(is_label) && !name.ends_with(".localdomain")
}

fn parse_mailbox(variable: &'static str, text: &str) -> Result<Mailbox, EmailError> {
    let value = text.trim();
    value.parse().map_err(|_| EmailError::Address {
        variable,
        value: value.to_owned(),
    })
}

/// A mail server, the sender's address and the recipients.
#[derive(Clone)]
pub struct EmailClient {
    server: SmtpServer,
    from: Mailbox,
    recipients: Vec<Mailbox>,
    timeout: Duration,
}

impl EmailClient {
    pub fn per_minute(&self) -> u32 {
        let recipients = u32::try_from(self.recipients.len()).unwrap_or(u32::MAX);
        EMAILS_PER_MINUTE.saturating_mul(recipients)
    }

    pub fn recipients(&self) -> &[Mailbox] {
        &self.recipients
    }

    pub async fn send(
        &self,
        outgoing: OutgoingMessage<'_>,
    ) -> Result<DeliveryReceipt, DeliveryError> {
        let mail = self
            .build_email(outgoing)
            .map_err(|error| DeliveryError::Permanent {
                reason: format!("the mail cannot be created: {error}"),
            })?;

        match tokio::time::timeout(self.timeout, Box::pin(self.server.send(&mail))).await {
            Ok(Ok(())) => Ok(DeliveryReceipt {
                sid: None,
                confirmed: false,
            }),
            Ok(Err(error)) => Err(classify_error(&error)),
            Err(_) => Err(timeout_error()),
        }
    }

    fn build_email(&self, outgoing: OutgoingMessage<'_>) -> Result<Message, MailError> {
        let Destination::Email { to } = &outgoing.notification.destination else {
            return Err("this message has no mail address".into());
        };

        let lines = format_lines(outgoing.notification).replace('\n', "\r\n");
        let link = outgoing
            .link
            .map(|link| format!("{link}\r\n\r\n"))
            .unwrap_or_default();
        let body = format!("{lines}\r\n\r\n{link}{}\r\n", outgoing.reference);

        let mail = Message::builder()
            .from(self.from.clone())
            .to(to.parse()?)
            .subject(format_title(outgoing.notification))
            .message_id(Some(message_id(outgoing.reference)))
            .header(ContentType::TEXT_PLAIN);
        Ok(mail.body(body)?)
    }
}

/// Returns the Message-ID for a notification with the reference `reference`: `<c1-7-2026-11-21T02-52-12Z@aklight>`.
/// Characters that a Message-ID may not contain are replaced.
fn message_id(reference: &str) -> String {
    let id: String = reference
        .trim_matches(['[', ']'])
        .chars()
        .map(|c| {
            if c.is_ascii_alphanumeric() || matches!(c, '.' | '_') {
                c
            } else {
                '-'
            }
        })
        .collect();
    format!("<{id}@aklight>")
}

fn timeout_error() -> DeliveryError {
    DeliveryError::Unknown {
        reason: "the mail server does not respond in time".to_owned(),
    }
}

fn classify_error(error: &SmtpError) -> DeliveryError {
    match error {
        SmtpError::Connection(error) => classify_connection_error(error, &error.to_string()),
        SmtpError::NoStarttls => {
            let reason = format!(
                "the mail server cannot be used: {error}. Use its port for STARTTLS (587), or smtps:// (465). With ?tls=opportunistic, the mail and the password are sent in clear text"
            );
            DeliveryError::Permanent { reason }
        }
        SmtpError::Protocol(error) => classify_protocol_error(error),
    }
}

fn classify_protocol_error(error: &lettre::transport::smtp::Error) -> DeliveryError {
    let source = std::error::Error::source(error);
    let mut cause = source.map_or_else(|| error.to_string(), ToString::to_string);
    if let Some(code) = error.status() {
        cause = format!("{code} {cause}");
    }

    if error.is_client() {
        // A client error means that the mail server lacks a feature that the user's settings require.
        return DeliveryError::Permanent {
            reason: format!("the mail server cannot be used: {cause}"),
        };
    }
    if error.is_permanent() {
        return DeliveryError::Permanent {
            reason: format!("the mail server refuses the mail: {cause}"),
        };
    }
    if error.is_transient() {
        return DeliveryError::Transient {
            reason: format!("the mail server refuses the mail for now: {cause}"),
            retry_after: None,
            is_outage: false,
        };
    }
    if error.is_timeout() {
        return timeout_error();
    }
    classify_connection_error(error, &cause)
}

/// Classifies an error that is not a reply of the server. `cause` is its text for the user.
fn classify_connection_error(
    error: &(dyn std::error::Error + 'static),
    cause: &str,
) -> DeliveryError {
    if let Some(reason) = describe_certificate_error("the mail server", error) {
        return DeliveryError::Permanent { reason };
    }
    if matches!(TlsFailure::find(error), Some(TlsFailure::InvalidMessage)) {
        let reason = format!(
            "the mail server does not begin with TLS on this port ({cause}): write smtp://user:password@host:port, which uses STARTTLS, instead of smtps://"
        );
        return DeliveryError::Permanent { reason };
    }

    DeliveryError::Transient {
        reason: format!("the mail server cannot be reached ({cause})"),
        retry_after: None,
        is_outage: true,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn args(url: &str, from: &str, to: &str) -> EmailArgs {
        EmailArgs {
            smtp_url: url.parse().ok(),
            smtp_from: Some(from.to_owned()),
            smtp_to: Some(to.to_owned()),
            ..EmailArgs::default()
        }
    }

    #[test]
    fn ehlo_uses_a_fully_qualified_name() {
        for fqdn in ["mon.example.org", "raspberrypi.lan"] {
            assert!(is_fqdn(fqdn), "{fqdn}");
        }
        for invalid in [
            "vm",
            "3f2a9c",
            "localhost.localdomain",
            "my_vm.example.org",
            "vm.",
            "[::1]",
        ] {
            assert!(!is_fqdn(invalid), "{invalid}");
        }

        for (names, expect) in [
            (["mon.example.org", "example.com"], "mon.example.org"),
            (["vm", "example.com"], "example.com"),
            (["vm", "localhost"], "[127.0.0.1]"),
        ] {
            assert_eq!(choose_ehlo_name(names).to_string(), expect);
        }

        let from = "AKLight <alerts@example.org>".parse().expect("an address");
        let mut args = args("", "", "");
        let name = |args: &EmailArgs, url| args.ehlo_name(&Url::parse(url).expect("a URL"), &from);
        assert_eq!(
            name(&args, "smtp://mail/a.example.org")
                .expect("valid")
                .to_string(),
            "a.example.org"
        );

        args.smtp_hello = Some("mon.example.org".to_owned());
        assert_eq!(
            name(&args, "smtp://mail").expect("valid").to_string(),
            "mon.example.org"
        );
        args.smtp_hello = Some("x\r\nRCPT TO:<a@b.c>".to_owned());
        assert!(name(&args, "smtp://mail").is_err());
    }

    #[tokio::test]
    async fn no_settings_disable_email_and_partial_settings_are_an_error() {
        let resolve = |args: EmailArgs| args.resolve(&RetryPolicy::default());
        assert!(resolve(args("", "", "")).expect("off").is_none());
        let invalid = resolve(args("smtp://localhost", "", "a@b.c"))
            .err()
            .expect("a part");
        assert!(
            invalid.to_string().contains("set AKLIGHT_SMTP_FROM too"),
            "{invalid}"
        );

        let url = resolve(args("http://u:s3cret@h", "a@b.c", "a@b.c"))
            .err()
            .expect("no server");
        assert!(!url.to_string().contains("s3cret"), "{url}");

        let address = resolve(args("smtp://h", "a@b.c", "a@b.c, nobody"))
            .err()
            .expect("nobody");
        assert!(address.to_string().contains("'nobody'"), "{address}");

        for url in [
            "smtps://u:p@h",
            "smtp://u:p@h?tls=required",
            "smtp://h?tls=opportunistic",
            "smtp://h:2525",
        ] {
            assert!(
                resolve(args(url, "A <a@b.c>", "a@b.c,d@e.f"))
                    .expect(url)
                    .is_some()
            );
        }
    }

    #[test]
    fn the_message_id_contains_the_reference() {
        assert_eq!(
            message_id("[c 1-7 2026-11-21T02:52:12Z]"),
            "<c-1-7-2026-11-21T02-52-12Z@aklight>"
        );
    }
}
