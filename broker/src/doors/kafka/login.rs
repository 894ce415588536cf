//! The beginning of a connection: ApiVersions, and the login with SASL/PLAIN (RFC 4616).
//!
//! A client of an open broker may log in too. Any other request ends this phase. A closed broker refuses such a
//! request, because the client has not logged in.

use std::io;
use std::net::IpAddr;

use aklight_auth::{CountedConnection, Denial};
use aklight_store::Access;

use super::code::{
    NONE, SASL_AUTHENTICATION_FAILED, UNSUPPORTED_SASL_MECHANISM, UNSUPPORTED_VERSION,
};
use super::request::{self, Header, OFFERED, Request};
use super::wire::Out;
use crate::doors::framed::{Common, Frame, Input, Output};

const PLAIN: &str = "PLAIN";

/// Decodes a request, or returns the error that ends the connection.
pub(super) fn decode(frame: &[u8]) -> io::Result<(Header<'_>, Request<'_>)> {
    request::decode(frame).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
}

/// Begins the response to a request.
pub(super) fn response(header: Header<'_>) -> Out {
    let mut out = Out::new(header.version);
    out.i32(header.correlation);
    out
}

/// Writes a response.
pub(super) async fn send(output: &mut Output, out: Out) -> io::Result<()> {
    let too_large =
        || io::Error::new(io::ErrorKind::InvalidData, "the response would be too large");
    output.send_only(out.finish().ok_or_else(too_large)?).await
}

/// Answers ApiVersions. If the request's version is too new (`is_known` is false), the answer is written in the format
/// of version 0. The client then asks again with an older version.
pub(super) fn api_versions(is_known: bool, out: &mut Out) {
    out.i16(if is_known { NONE } else { UNSUPPORTED_VERSION }).count(OFFERED.len());
    for (key, lowest, highest) in OFFERED {
        out.i16(key).i16(lowest).i16(highest);
    }
    if is_known {
        out.throttle(1);
    }
}

/// Admits a client. Also returns its first request, if it has sent one without logging in.
pub(super) async fn admit(
    common: &Common,
    from: IpAddr,
    input: &mut Input,
    output: &mut Output,
) -> io::Result<((Access, CountedConnection), Option<Frame>)> {
    let refused = |denial| io::Error::new(io::ErrorKind::PermissionDenied, denial);
    loop {
        let frame = input.next().await?;
        let (header, request) = decode(&frame.bytes)?;
        let mut out = response(header);
        match request {
            Request::ApiVersions { is_known } => api_versions(is_known, &mut out),
            Request::SaslHandshake(mechanism) => {
                let code = if mechanism == PLAIN { NONE } else { UNSUPPORTED_SASL_MECHANISM };
                out.i16(code).count(1).string(PLAIN);
                // After a handshake of version 0, the SASL token and its answer are sent as frames without a header.
                if header.version == 0 && code == NONE {
                    send(output, out).await?;
                    let token = input.next().await?.bytes;
                    let admitted = plain(common, from, &token[4..]).await.map_err(refused)?;
                    return send(output, Out::new(0)).await.map(|()| (admitted, None));
                }
            }
            Request::SaslAuthenticate(token) => {
                let admitted = plain(common, from, token).await;
                match &admitted {
                    Ok(_) => out.i16(NONE).nullable_string(None),
                    // A temporary refusal closes the connection without a reply. Clients then try again, whereas they
                    // give up after a failed login.
                    Err(denial @ (Denial::Unavailable(_) | Denial::TooMany { .. })) => {
                        return Err(refused(denial.clone()));
                    }
                    Err(denial) => out.i16(SASL_AUTHENTICATION_FAILED).string(&denial.to_string()),
                };
                out.bytes(&[]).since(1).i64(0);
                send(output, out).await?;
                return Ok((admitted.map_err(refused)?, None));
            }
            _ => {
                let admitted = common.admit(from, "send a Kafka request without SASL", None).await;
                return Ok((admitted.map_err(refused)?, Some(frame)));
            }
        }
        send(output, out).await?;
    }
}

async fn plain(
    common: &Common,
    from: IpAddr,
    token: &[u8],
) -> Result<(Access, CountedConnection), Denial> {
    let mut parts = token.splitn(3, |byte| *byte == 0).skip(1);
    let user = parts.next().and_then(|user| std::str::from_utf8(user).ok());
    common.admit(from, "log in with SASL/PLAIN", user.zip(parts.next())).await
}
