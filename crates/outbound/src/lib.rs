//! Connections to servers that are not AKLight: exporters, webhooks and mail servers.
//!
//! Invariant: they all trust the same certificates (`aklight_common::tls`), and connecting is limited by a timeout.
//! Proxies are named as for curl: `HTTPS_PROXY`, `HTTP_PROXY`, `ALL_PROXY` and `NO_PROXY`, also in lower case.

mod expiry;
mod tcp;
mod tls;

use std::error::Error;
use std::io;
use std::time::Duration;

pub use expiry::ExpiryRecorder;
pub use tcp::{InvalidProxy, check_proxy_variables, connect};
pub use tls::{TlsError, TlsFailure, TlsSettings, check_system_roots, start_tls, start_tls_with};

/// The header `User-Agent`. Some web application firewalls refuse a request without it.
pub const USER_AGENT: &str = concat!("AKLight/", env!("CARGO_PKG_VERSION"));

/// Begins an HTTP client that follows no redirects and uses the proxies of the environment. `timeout` limits a whole
/// request. An `https://` URL uses `tls`.
///
/// # Errors
/// When a file of `tls` cannot be used.
pub fn http_client(
    tls: &TlsSettings,
    connect_timeout: Duration,
    timeout: Duration,
) -> Result<reqwest::ClientBuilder, TlsError> {
    Ok(reqwest::Client::builder()
        .tls_backend_preconfigured(tls.client_config()?)
        .user_agent(USER_AGENT)
        .connect_timeout(connect_timeout)
        .timeout(timeout)
        .redirect(reqwest::redirect::Policy::none()))
}

/// Returns the innermost cause, because "connection refused" says more than "error sending request". The outermost
/// error of reqwest is never used, because its URL may hold a secret.
#[must_use]
pub fn root_cause(error: &reqwest::Error) -> String {
    innermost(error).map_or_else(|| "no cause given".to_owned(), ToString::to_string)
}

fn innermost<'a>(error: &'a (dyn Error + 'static)) -> Option<&'a (dyn Error + 'static)> {
    std::iter::successors(error.source(), |&cause| cause.source()).last()
}

/// Returns an error and its causes, the innermost last.
pub fn causes<'a>(
    error: &'a (dyn Error + 'static),
) -> impl Iterator<Item = &'a (dyn Error + 'static)> {
    std::iter::successors(Some(error), |&error| direct_cause(error))
}

/// Returns the cause of an error. The `source` of an [`io::Error`] would skip the error that it wraps.
fn direct_cause<'a>(error: &'a (dyn Error + 'static)) -> Option<&'a (dyn Error + 'static)> {
    let Some(io_error) = error.downcast_ref::<io::Error>() else {
        return error.source();
    };
    let wrapped: &(dyn Error + 'static) = io_error.get_ref()?;
    Some(wrapped)
}

/// Whether a server has closed the connection without ending its TLS session. Many do, and Prometheus and curl accept
/// that at the end of a response without a length.
#[must_use]
pub fn is_unexpected_eof(error: &reqwest::Error) -> bool {
    causes(error)
        .filter_map(|cause| cause.downcast_ref::<io::Error>())
        .any(|cause| cause.kind() == io::ErrorKind::UnexpectedEof)
}
