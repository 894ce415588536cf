//! MQTT over WebSockets (MQTT 5.0, section 6), on the same port as plain MQTT.
//!
//! A browser lets any page open a WebSocket to any address, and only names the page in `Origin`. So a page is accepted
//! only if it comes from the broker's own host, or if `--mqtt-origins` lists it. Other programs send no `Origin`.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use aklight_auth::AuthError;
use aklight_net::framed::{ClientConnection, LOGIN_TIMEOUT};
use aklight_net::{host_of, is_private_host};
use bytes::Bytes;
use futures_util::future::ready;
use futures_util::{SinkExt, StreamExt, TryStreamExt};
use tokio::io::AsyncReadExt;
use tokio::time::timeout;
use tokio_tungstenite::accept_hdr_async_with_config;
use tokio_tungstenite::tungstenite::handshake::server::{ErrorResponse, Request, Response};
use tokio_tungstenite::tungstenite::http::{HeaderName, HeaderValue, StatusCode, header};
use tokio_tungstenite::tungstenite::protocol::WebSocketConfig;
use tokio_tungstenite::tungstenite::{Error, Message};
use tokio_util::io::{CopyToBytes, ReaderStream, SinkWriter, StreamReader};

use super::server::MqttServer;

/// How much a client may send before the broker has responded to its CONNECT. A WebSocket message is buffered as a
/// whole, before the limits on MQTT's packets can apply.
const LOGIN_BYTES_MAX: usize = 64 << 10;

/// The size of each buffer that an idle connection keeps.
const BUFFER_BYTES: usize = 4 << 10;

/// Returns a connection that carries MQTT's packets. If the client begins with an HTTP request, it is a WebSocket.
pub(super) async fn detect(
    mut connection: ClientConnection,
    server: &MqttServer,
) -> io::Result<ClientConnection> {
    let first = timeout(LOGIN_TIMEOUT, connection.reader.read_u8())
        .await
        .map_err(io::Error::other)??;
    connection.reader = Box::new(io::Cursor::new([first]).chain(connection.reader));
    if first != b'G' {
        return Ok(connection);
    }
    timeout(LOGIN_TIMEOUT, Box::pin(upgrade(connection, server)))
        .await
        .map_err(io::Error::other)?
}

async fn upgrade(
    connection: ClientConnection,
    server: &MqttServer,
) -> io::Result<ClientConnection> {
    let has_responded = Arc::new(AtomicBool::new(false));
    let is_unlimited = has_responded.clone();
    let mut received = 0_usize;
    let limited = ReaderStream::with_capacity(connection.reader, BUFFER_BYTES).map(move |chunk| {
        received = received.saturating_add(chunk.as_ref().map_or(0, Bytes::len));
        if received > LOGIN_BYTES_MAX && !is_unlimited.load(Ordering::Relaxed) {
            return Err(io::Error::new(
                io::ErrorKind::FileTooLarge,
                "it sent too much before CONNACK",
            ));
        }
        chunk
    });
    let socket = tokio::io::join(StreamReader::new(limited), connection.writer);

    // One message may hold several packets.
    let message_bytes_max = Some(server.config.packet_bytes_max + LOGIN_BYTES_MAX);
    let config = WebSocketConfig::default()
        .read_buffer_size(BUFFER_BYTES)
        .write_buffer_size(0)
        .max_message_size(message_bytes_max)
        .max_frame_size(message_bytes_max);
    let respond = |request: &Request, mut response: Response| {
        if let Err(error) = check_origin(request, server) {
            let authenticator = server.shared.store.authenticator();
            authenticator.record_denial(connection.permit.peer_ip(), "open a WebSocket", &error);
            let mut refusal = ErrorResponse::new(Some(error.to_string()));
            *refusal.status_mut() = StatusCode::FORBIDDEN;
            return Err(refusal);
        }
        choose_subprotocol(request, &mut response);
        Ok(response)
    };

    let socket = accept_hdr_async_with_config(socket, respond, Some(config)).await;
    let (sink, stream) = socket.map_err(to_io_error)?.split();
    let stream = stream.map_err(to_io_error).try_filter_map(|message| {
        ready(match message {
            Message::Binary(bytes) => Ok(Some(bytes)),
            Message::Text(_) => Err(io::Error::new(
                io::ErrorKind::InvalidData,
                "MQTT needs binary frames",
            )),
            _ => Ok(None),
        })
    });

    let sink = sink.sink_map_err(to_io_error).with(move |bytes: Bytes| {
        has_responded.store(true, Ordering::Relaxed);
        ready(Ok::<_, io::Error>(Message::Binary(bytes)))
    });
    let reader = StreamReader::new(stream);
    let writer = SinkWriter::new(CopyToBytes::new(sink));
    Ok(ClientConnection {
        reader: Box::new(reader),
        writer: Box::new(writer),
        ..connection
    })
}

/// Returns the value of a header. It is empty if it is not visible ASCII.
fn header_text(request: &Request, name: HeaderName) -> Option<&str> {
    let value = request.headers().get(name)?;
    Some(value.to_str().unwrap_or_default())
}

fn check_origin(request: &Request, server: &MqttServer) -> Result<(), AuthError> {
    let Some(origin) = header_text(request, header::ORIGIN) else {
        return Ok(());
    };
    let host = header_text(request, header::HOST).unwrap_or_default();
    let allows_anonymous = server.shared.store.authenticator().allows_anonymous();
    if is_allowed(origin, host, &server.config.origins, allows_anonymous) {
        return Ok(());
    }
    Err(AuthError::Forbidden(
        "the origin of the page is not in --mqtt-origins".into(),
    ))
}

/// Names MQTT as the subprotocol in `response`, if the client has offered it.
fn choose_subprotocol(request: &Request, response: &mut Response) {
    let headers = request.headers().get_all(header::SEC_WEBSOCKET_PROTOCOL);
    let is_offered = |name: &&str| {
        headers
            .iter()
            .flat_map(|offered| offered.to_str().unwrap_or_default().split(','))
            .any(|protocol| protocol.trim() == *name)
    };
    if let Some(name) = ["mqtt", "mqttv3.1"].into_iter().find(is_offered) {
        response.headers_mut().insert(
            header::SEC_WEBSOCKET_PROTOCOL,
            HeaderValue::from_static(name),
        );
    }
}

/// Whether the page at `origin` may connect to `host`. Without authentication, the name of the host must be one that no
/// attacker can resolve to the broker's address (DNS rebinding).
fn is_allowed(origin: &str, host: &str, listed: &[String], allows_anonymous: bool) -> bool {
    let name = host_of(
        origin
            .split_once("://")
            .map_or("", |(_, authority)| authority),
    );
    let is_same_host = !name.is_empty() && name.eq_ignore_ascii_case(host_of(host));
    listed
        .iter()
        .any(|allowed| allowed == "*" || allowed.eq_ignore_ascii_case(origin))
        || is_same_host && (!allows_anonymous || is_private_host(name))
}

fn to_io_error(error: Error) -> io::Error {
    match error {
        Error::Io(error) => error,
        Error::Capacity(_) => io::Error::new(io::ErrorKind::FileTooLarge, error),
        Error::Http(_) => io::Error::new(
            io::ErrorKind::InvalidData,
            "the origin of its page is not in --mqtt-origins",
        ),
        _ => io::Error::other(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_page_must_come_from_the_same_host_or_be_listed() {
        let listed = ["https://dash.example.com".to_owned()];
        for (origin, host, without_login, with_login) in [
            ("http://nas.lan:8080", "nas.lan:1883", true, true),
            ("http://[::1]:3000", "[::1]:1883", true, true),
            ("https://dash.example.com", "10.0.0.5:1883", true, true),
            ("http://dash.example.com", "10.0.0.5:1883", false, false),
            (
                "http://rebound.example.com",
                "rebound.example.com:1883",
                false,
                true,
            ),
            ("null", "", false, false),
        ] {
            let allowed = [true, false].map(|is_open| is_allowed(origin, host, &listed, is_open));
            assert_eq!(allowed, [without_login, with_login], "{origin}");
        }
    }
}
