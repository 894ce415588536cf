//! The failures of a login, including those of the TLS handshake.

use std::error::Error;
use std::io;

use aklight_protocol::wire::WireError;
use rustls::CertificateError;

/// The reason why a client cannot log in, or which permission its account lacks. An operator must correct this.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("cannot log in: {0}")]
pub struct LoginError(pub String);

impl LoginError {
    /// Returns the error for a request that a broker has rejected with `unauthorized` or `forbidden`.
    pub(super) fn rejected(error: &WireError) -> Self {
        Self(format!("the broker responds with {error}"))
    }

    /// Converts the error of a failed TLS handshake. Returns `None` if the cause was the network and not TLS.
    pub(crate) fn from_tls_error(error: &(dyn Error + 'static)) -> Option<Self> {
        describe_error(error).map(Self)
    }
}

/// If a TLS error caused `error`, returns a message with the cause and a remedy.
fn describe_error(error: &(dyn Error + 'static)) -> Option<String> {
    // `io::Error::source` skips the error that the `io::Error` wraps, so `get_ref` is used to reach that error.
    let mut causes = std::iter::successors(Some(error), |&error| {
        match error
            .downcast_ref::<io::Error>()
            .and_then(io::Error::get_ref)
        {
            Some(wrapped) => Some(wrapped as &(dyn Error + 'static)),
            None => error.source(),
        }
    });
    Some(match causes.find_map(|cause| cause.downcast_ref::<rustls::Error>())? {
        rustls::Error::InvalidCertificate(
            CertificateError::UnknownIssuer | CertificateError::BadSignature,
        ) => "the broker's certificate is not from a trusted authority: is --ca or the secret that of another cluster?"
            .to_owned(),
        error @ rustls::Error::InvalidCertificate(_) => error.to_string(),
        error => format!("TLS failed ({error}): is the broker still starting, or does it have no secret or certificate?"),
    })
}
