//! The beginning of a connection: ApiVersions, and the login with SASL/PLAIN (RFC 4616).
//!
//! A client may log in even if authentication is off. Any other request ends this phase. If authentication is required,
//! the broker refuses such a request.

use std::io;
use std::net::IpAddr;

use aklight_auth::{AuthError, ConnectionGuard};
use aklight_net::framed::{Frame, FrameReader, FrameWriter, FramedServerState};
use aklight_store::StoreHandle;

use super::codec::api::SUPPORTED_APIS;
use super::codec::request::{self, Request, RequestHeader};
use super::codec::wire::Encoder;
use super::error::{
    NONE, SASL_AUTHENTICATION_FAILED, UNSUPPORTED_SASL_MECHANISM, UNSUPPORTED_VERSION,
};

const PLAIN: &str = "PLAIN";

/// Decodes a request, or returns the error that ends the connection.
pub(super) fn decode(frame: &[u8]) -> io::Result<(RequestHeader<'_>, Request<'_>)> {
    request::decode(frame).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
}

/// Begins the response to a request.
pub(super) fn begin_response(header: RequestHeader<'_>) -> Encoder {
    let mut out = Encoder::new(header.version);
    out.is_flexible = header.is_flexible;
    out.i32(header.correlation_id).tagged_fields();
    out
}

/// Writes a response.
pub(super) async fn send(output: &mut FrameWriter, out: Encoder) -> io::Result<()> {
    let too_large = || {
        io::Error::new(
            io::ErrorKind::InvalidData,
            "the response would be too large",
        )
    };
    output.send_only(out.finish().ok_or_else(too_large)?).await
}

/// Handles ApiVersions. If the request's version is too new (`is_supported` is false), the response is written in the
/// format of version 0. The client then retries with an older version.
pub(super) fn api_versions(is_supported: bool, out: &mut Encoder) {
    let code = if is_supported {
        NONE
    } else {
        UNSUPPORTED_VERSION
    };
    out.i16(code).count(SUPPORTED_APIS.len());
    for api in SUPPORTED_APIS {
        out.i16(api.key as i16)
            .i16(*api.versions.start())
            .i16(*api.versions.end());
    }

    if is_supported {
        out.throttle(1);
    }
}

/// Authenticates a client. Also returns its first request, if it has sent one without logging in.
pub(super) async fn authenticate(
    shared: &FramedServerState,
    peer_ip: IpAddr,
    input: &mut FrameReader,
    output: &mut FrameWriter,
) -> io::Result<((StoreHandle, ConnectionGuard), Option<Frame>)> {
    let to_io_error = |auth_error| io::Error::new(io::ErrorKind::PermissionDenied, auth_error);
    loop {
        let without_sasl =
            || shared.authenticate(peer_ip, "send a Kafka request without SASL", None);
        let frame = match input.next().await {
            // The frame stays unread, so that the connection can refuse it with a response.
            Err(error)
                if error.kind() == io::ErrorKind::FileTooLarge
                    && shared.store.authenticator().allows_anonymous() =>
            {
                return Ok((without_sasl().await.map_err(to_io_error)?, None));
            }
            frame => frame?,
        };
        let (header, request) = decode(&frame.bytes)?;
        let mut out = begin_response(header);
        match request {
            Request::ApiVersions { is_supported } => api_versions(is_supported, &mut out),
            Request::SaslHandshake(mechanism) => {
                let code = if mechanism == PLAIN {
                    NONE
                } else {
                    UNSUPPORTED_SASL_MECHANISM
                };
                out.i16(code).count(1).string(PLAIN);

                // After a handshake of version 0, the SASL token and its response are sent as frames without a header.
                if header.version == 0 && code == NONE {
                    send(output, out).await?;
                    let token = input.next().await?.bytes;
                    let authenticated = authenticate_plain(shared, peer_ip, &token[4..])
                        .await
                        .map_err(to_io_error)?;
                    send(output, Encoder::new(0)).await?;
                    return Ok((authenticated, None));
                }
            }
            Request::SaslAuthenticate(token) => {
                let authenticated = authenticate_plain(shared, peer_ip, token).await;
                match &authenticated {
                    Ok(_) => out.i16(NONE).nullable_string(None),
                    // A temporary refusal closes the connection without a reply. Clients retry after a disconnect, but
                    // treat a failed login as fatal.
                    Err(
                        auth_error @ (AuthError::Unavailable(_) | AuthError::RateLimited { .. }),
                    ) => {
                        return Err(to_io_error(auth_error.clone()));
                    }
                    Err(auth_error) => out
                        .i16(SASL_AUTHENTICATION_FAILED)
                        .string(&auth_error.to_string()),
                };

                out.bytes(&[]).since(1).i64(0);
                send(output, out).await?;
                return Ok((authenticated.map_err(to_io_error)?, None));
            }
            _ => return Ok((without_sasl().await.map_err(to_io_error)?, Some(frame))),
        }
        send(output, out).await?;
    }
}

async fn authenticate_plain(
    shared: &FramedServerState,
    peer_ip: IpAddr,
    token: &[u8],
) -> Result<(StoreHandle, ConnectionGuard), AuthError> {
    let mut parts = token.splitn(3, |byte| *byte == 0).skip(1);
    let user = parts.next().and_then(|user| std::str::from_utf8(user).ok());
    shared
        .authenticate(peer_ip, "log in with SASL/PLAIN", user.zip(parts.next()))
        .await
}
