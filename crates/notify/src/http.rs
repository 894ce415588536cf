//! HTTP functions that the clients of several delivery services share. This module also explains TLS
//! errors for all delivery services.

use std::error::Error;
use std::time::Duration;

pub(super) use aklight_outbound::root_cause;
use aklight_outbound::{
    InvalidProxy, TlsError, TlsFailure, TlsSettings, check_proxy_variables, check_system_roots,
    http_client,
};
use reqwest::Url;
use reqwest::header::{DATE, HeaderMap, RETRY_AFTER};
use serde::de::DeserializeOwned;

use crate::retry_policy::RetryPolicy;

/// The cap on `Retry-After`, because an alert that arrives much later is of no use.
const RETRY_AFTER_MAX: Duration = Duration::from_secs(600);

/// The maximum length of an HTTP response, in bytes. This is four times the size of Twilio's response
/// when it lists 200 messages of 1,600 characters each.
const RESPONSE_BYTES_MAX: usize = 4 << 20;

#[derive(Debug, thiserror::Error)]
#[error("cannot set up HTTPS")]
pub enum HttpClientError {
    Tls(#[from] TlsError),
    Client(#[from] reqwest::Error),
    #[error(transparent)]
    Proxy(#[from] InvalidProxy),
}

/// Parses a URL with the scheme `http` or `https`.
pub(super) fn parse_url(text: &str) -> Option<Url> {
    Url::parse(text)
        .ok()
        .filter(|url| matches!(url.scheme(), "http" | "https"))
}

/// Creates an HTTP client for `url` that has timeouts and does not follow redirects.
pub(super) fn build_client(
    url: &str,
    policy: &RetryPolicy,
) -> Result<reqwest::Client, HttpClientError> {
    check_proxy_variables()?;
    if url.starts_with("https:") {
        check_system_roots()?;
    }
    let builder = http_client(
        &TlsSettings::default(),
        policy.connect_timeout,
        policy.request_timeout,
    )?;
    Ok(builder.build()?)
}

/// Explains why a server's certificate is not trusted, and what to do. Returns `None` if the error has another cause.
/// Callers treat an untrusted certificate as a permanent failure.
pub(super) fn describe_certificate_error(
    service: &str,
    error: &(dyn Error + 'static),
) -> Option<String> {
    let TlsFailure::UntrustedCertificate(reason) = TlsFailure::find(error)? else {
        return None;
    };
    Some(format!(
        "{service} presents an untrusted certificate ({reason}): name the PEM file of its CA, or the certificate itself if it is self-signed, in SSL_CERT_FILE, and the system's certificates in SSL_CERT_DIR, as docs/reference/alerting.md describes"
    ))
}

/// Reads the JSON of a response, unless it is too long.
pub(super) async fn read_json<T: DeserializeOwned>(
    mut response: reqwest::Response,
) -> Result<T, String> {
    let mut body = Vec::new();
    while let Some(chunk) = response.chunk().await.map_err(|error| root_cause(&error))? {
        if body.len() + chunk.len() > RESPONSE_BYTES_MAX {
            return Err(format!("it is longer than {RESPONSE_BYTES_MAX} bytes"));
        }
        body.extend_from_slice(&chunk);
    }
    serde_json::from_slice(&body).map_err(|error| error.to_string())
}

/// Returns the delay from `Retry-After`. The header holds seconds or a date. A date is compared with the `Date` header
/// of the same response, or with the local clock if there is no such header.
pub(super) fn parse_retry_after(headers: &HeaderMap, now_ms: u64) -> Option<Duration> {
    let text = headers.get(RETRY_AFTER)?.to_str().ok()?.trim();
    let wait = match text.parse() {
        Ok(seconds) => Duration::from_secs(seconds),
        Err(_) => {
            let until_ms = parse_date_ms(text)?;
            let sent_ms = headers
                .get(DATE)
                .and_then(|date| parse_date_ms(date.to_str().ok()?));
            let from_ms = sent_ms.unwrap_or(i64::try_from(now_ms).ok()?);
            Duration::from_millis(u64::try_from(until_ms - from_ms).unwrap_or(0))
        }
    };
    Some(wait.min(RETRY_AFTER_MAX))
}

/// Parses a date in the format of RFC 2822, and returns it in Unix milliseconds.
pub(super) fn parse_date_ms(text: &str) -> Option<i64> {
    let date = jiff::fmt::rfc2822::parse(text).ok()?;
    Some(date.timestamp().as_millisecond())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retry_after_is_seconds_or_a_date_and_has_a_limit() {
        let check = |value: &str, expect: Option<u64>| {
            let mut headers = HeaderMap::new();
            headers.insert(RETRY_AFTER, value.parse().expect("a header"));
            headers.insert(
                DATE,
                "Sat, 21 Nov 2026 02:52:07 GMT".parse().expect("a header"),
            );
            assert_eq!(
                parse_retry_after(&headers, 0),
                expect.map(Duration::from_secs),
                "{value}"
            );
        };
        check("3", Some(3));
        check("Sat, 21 Nov 2026 02:52:37 GMT", Some(30));
        check("Sat, 21 Nov 2026 02:52:00 GMT", Some(0));
        check("86400", Some(600));
        check("soon", None);
    }
}
