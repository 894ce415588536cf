//! Tests of a mail server and a webhook with TLS. The consumer runs as a process, and its
//! environment names the certificate authorities that it trusts.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use rustls::{ServerConfig, ServerConnection, StreamOwned};
use tempfile::TempDir;

use crate::support::certificate::{Certificate, certificate};
use crate::support::mail::{MailServer, MailServerConfig, TlsMode};
use crate::support::twilio::twilio_env;
use crate::support::{
    ConsumerProcess, FIRED, FakeBroker, broker_and_dir, now_ms, until, write_rules,
};

const RULES: &str = r#"
[[rule]]
name = "hot"
match = "metrics/docker/+/cpu"
fire = "> 80"
notify = ["email", "webhook"]
"#;

/// A function that turns the socket address of a mail server into the URL that a user would write.
/// The form of the URL selects how the connection is protected, for example by STARTTLS.
type UrlBuilder = fn(SocketAddr) -> String;

const TLS: UrlBuilder = |address| format!("smtps://localhost:{}", address.port());
const STARTTLS: UrlBuilder = |address| format!("smtp://localhost:{}?tls=required", address.port());

/// Starts a consumer that trusts the certificate authority in `pem`, and causes an alert.
async fn start_with_alert(
    pem: &str,
    channel: &[(&str, &str)],
) -> (TempDir, FakeBroker, ConsumerProcess) {
    let (broker, dir) = broker_and_dir();
    let rules = write_rules(dir.path(), RULES);
    let roots = dir.path().join("roots.pem");
    std::fs::write(&roots, pem).expect("written");
    let mut env = vec![("SSL_CERT_FILE", roots.to_str().expect("text"))];
    env.extend(channel);
    let args = ["--group-wait", "0s", "--rules", &rules];
    let offsets = dir.path().join("offsets");
    let consumer = ConsumerProcess::register(&broker, &offsets, &args, &env).await;
    broker.sample("web", now_ms(), 90.0);
    (dir, broker, consumer)
}

fn smtp_env(url: &str) -> [(&str, &str); 3] {
    [
        ("AKLIGHT_SMTP_URL", url),
        ("AKLIGHT_SMTP_FROM", "alerts@example.org"),
        ("AKLIGHT_SMTP_TO", "anna@example.org"),
    ]
}

fn tls_modes(certificate: &Certificate) -> [(UrlBuilder, TlsMode); 2] {
    let config = || Arc::clone(&certificate.config);
    [
        (TLS, TlsMode::Tls(config())),
        (STARTTLS, TlsMode::StartTls(config())),
    ]
}

#[tokio::test]
async fn mail_is_sent_over_tls_and_starttls_with_a_private_ca() {
    let certificate = certificate();
    for (address, tls_mode) in tls_modes(&certificate) {
        let server = MailServer::start(MailServerConfig {
            tls_mode,
            ..Default::default()
        });
        let url = address(server.address);
        let (_dir, _broker, consumer) = start_with_alert(&certificate.pem, &smtp_env(&url)).await;
        until(&format!("a mail by {url}: {}", consumer.log()), || {
            !server.mails().is_empty()
        })
        .await;
        assert!(server.mails()[0].contains("FIRING"), "{:?}", server.mails());
    }
}

#[tokio::test]
async fn an_untrusted_mail_server_gets_no_mail_and_the_error_has_a_hint() {
    let trusted = certificate();
    let other = certificate();
    for (address, tls_mode) in tls_modes(&other) {
        let server = MailServer::start(MailServerConfig {
            tls_mode,
            ..Default::default()
        });
        let url = address(server.address);
        let (_dir, _broker, consumer) = start_with_alert(&trusted.pem, &smtp_env(&url)).await;
        consumer
            .until_line("the mail server presents an untrusted certificate")
            .await;
        assert!(
            consumer.count("SSL_CERT_FILE") > 0,
            "{:?}",
            consumer.lines()
        );

        // An alert that no channel can deliver is printed on the console.
        consumer.until_line(FIRED).await;
        assert!(server.mails().is_empty());
    }
}

/// An attacker who removes STARTTLS from the connection must not be able to read the e-mail.
#[tokio::test]
async fn no_email_is_sent_if_required_starttls_is_missing() {
    let server = MailServer::start(MailServerConfig::default());
    let url = STARTTLS(server.address);
    let (_dir, _broker, consumer) = start_with_alert(&certificate().pem, &smtp_env(&url)).await;
    consumer.until_line("STARTTLS is not supported").await;
    assert!(server.mails().is_empty());
}

#[tokio::test]
async fn a_password_is_sent_only_after_starttls_unless_the_user_allows_otherwise() {
    let certificate = certificate();
    let starttls = || TlsMode::StartTls(Arc::clone(&certificate.config));
    for (scheme, query, tls_mode, error) in [
        ("smtp", "", starttls(), None),
        ("smtp", "", TlsMode::Plain, Some("?tls=opportunistic")),
        ("smtp", "?tls=opportunistic", TlsMode::Plain, None),
        ("smtps", "", starttls(), Some("write smtp://")),
    ] {
        let server = MailServer::start(MailServerConfig {
            tls_mode,
            ..Default::default()
        });
        let url = format!(
            "{scheme}://ann:s3cret@localhost:{}{query}",
            server.address.port()
        );
        let (_dir, _broker, consumer) = start_with_alert(&certificate.pem, &smtp_env(&url)).await;
        until(&url, || {
            !server.mails().is_empty() || consumer.count("keeps trying") > 0
        })
        .await;
        match error {
            None => assert!(server.mails().concat().starts_with("AUTH PLAIN"), "{url}"),
            Some(advice) => {
                assert!(server.mails().is_empty(), "{url}");
                assert!(consumer.count(advice) > 0, "{:?}", consumer.lines());
            }
        }
        assert!(consumer.count("s3cret") == 0 && !consumer.log().contains("s3cret"));
    }
}

#[tokio::test]
async fn an_invalid_url_is_reported_without_its_credentials() {
    let twilio = twilio_env("htps://AC1:s3cret@h");
    let webhook = [("AKLIGHT_WEBHOOK_URL", "htps://h/s3cret?to=a+https://b")];
    let heartbeat = [("AKLIGHT_HEARTBEAT_URL", "htps://h/s3cret")];

    // The slash ends the host, so the rest of the password would be sent in the greeting.
    let mail = smtp_env("smtp://localhost:25/s3cret@h");
    for env in [&twilio[..], &webhook, &heartbeat, &mail] {
        let dir = tempfile::tempdir().expect("a directory");
        let consumer = ConsumerProcess::start(&FakeBroker::unreachable(), dir.path(), &[], env);
        until(&format!("{env:?} is refused"), || {
            consumer.log().contains("Error")
        })
        .await;
        let (_, _, log) = consumer.wait();
        assert!(!log.contains("s3cret"), "{log}");
    }
}

#[tokio::test]
async fn a_webhook_is_trusted_only_with_the_configured_ca() {
    let trusted = certificate();
    let other = certificate();
    for (pem, is_trusted) in [(&trusted.pem, true), (&other.pem, false)] {
        let (address, posts) = tls_webhook(Arc::clone(&trusted.config));
        let url = format!("https://localhost:{}/s3cret", address.port());
        let channel = [("AKLIGHT_WEBHOOK_URL", url.as_str())];
        let (_dir, _broker, consumer) = start_with_alert(pem, &channel).await;
        if is_trusted {
            until("a post", || posts.load(Ordering::SeqCst) > 0).await;
        } else {
            consumer
                .until_line("the webhook presents an untrusted certificate")
                .await;
            assert_eq!(posts.load(Ordering::SeqCst), 0);
        }
    }
}

/// Root certificates that cannot be read are reported at startup, and not only when the first alert fires.
#[tokio::test]
async fn unreadable_root_certificates_are_reported_at_startup() {
    let (broker, dir) = broker_and_dir();
    let env = [
        ("SSL_CERT_FILE", "/nowhere/roots.pem"),
        ("AKLIGHT_WEBHOOK_URL", "https://h/"),
    ];
    let env = [&env[..], &smtp_env("smtps://h")].concat();
    let (status, _, log) = ConsumerProcess::start(&broker, dir.path(), &[], &env).wait();
    assert!(!status.success());

    for part in [
        "cannot set up TLS for the mail server",
        "cannot set up HTTPS",
        "SSL_CERT_FILE",
    ] {
        assert!(log.contains(part), "{part}: {log}");
    }
}

/// Starts a webhook with TLS. Returns its address and a counter of the POSTs that it accepts.
fn tls_webhook(config: Arc<ServerConfig>) -> (SocketAddr, Arc<AtomicUsize>) {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let address = listener.local_addr().expect("an address");
    let posts = Arc::new(AtomicUsize::new(0));
    let accepted = Arc::clone(&posts);
    std::thread::spawn(move || {
        for tcp in listener.incoming().flatten() {
            let connection = ServerConnection::new(Arc::clone(&config)).expect("a connection");
            if handle_post(BufReader::new(StreamOwned::new(connection, tcp))).is_some() {
                accepted.fetch_add(1, Ordering::SeqCst);
            }
        }
    });
    (address, posts)
}

/// Reads a POST and responds to it.
fn handle_post(mut stream: BufReader<impl Read + Write>) -> Option<()> {
    let mut length = 0;
    loop {
        let mut line = String::new();
        stream.read_line(&mut line).ok().filter(|read| *read > 0)?;
        if let Some(text) = line.to_lowercase().strip_prefix("content-length:") {
            length = text.trim().parse().ok()?;
        }
        if line.trim().is_empty() {
            break;
        }
    }

    stream.read_exact(&mut vec![0; length]).ok()?;
    let ok = b"HTTP/1.1 204 No Content\r\nConnection: close\r\n\r\n";
    stream
        .get_mut()
        .write_all(ok)
        .and_then(|()| stream.get_mut().flush())
        .ok()
}
