//! The beginning of a connection: reads CONNECT, authenticates the client, takes over its session, and sends CONNACK.

use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use aklight_auth::{AuthError, ConnectionGuard};
use aklight_common::record::Record;
use aklight_net::framed::{FrameReader, FrameWriter, LOGIN_TIMEOUT, millis};
use aklight_store::{StoreError, StoreHandle, Will};
use tokio::time::timeout;

use super::codec::packet::{ConnectPacket, DecodedConnect, Message, decode_connect};
use super::codec::properties::{
    ASSIGNED_CLIENT_ID, AUTHENTICATION_METHOD, MAXIMUM_PACKET_SIZE, PropertyValue, RECEIVE_MAXIMUM,
    SERVER_KEEP_ALIVE, SESSION_EXPIRY, TOPIC_ALIAS_MAXIMUM, WILL_DELAY, put_property,
};
use super::codec::reply::{ALIASES_MAX, PacketEncoder};
use super::delivery::MessageSender;
use super::publish::RECEIVE_MAX;
use super::reason::{
    BAD_AUTHENTICATION_METHOD, BAD_USER_NAME_OR_PASSWORD, CLIENT_IDENTIFIER_NOT_VALID,
    NOT_AUTHORIZED, Reason, SERVER_UNAVAILABLE,
};
use super::server::MqttServer;
use super::session::Session;
use super::session_owner::OwnedSession;
use super::{headers, topic_names};

/// The maximum length of a client id in bytes.
const CLIENT_ID_BYTES_MAX: usize = 512;

/// A client that was accepted.
pub(super) struct AcceptedClient {
    pub(super) handle: StoreHandle,
    pub(super) connection_guard: ConnectionGuard,
    pub(super) client_id: String,
    pub(super) owner: OwnedSession,
    pub(super) session: Session,
    pub(super) sender: MessageSender,
    /// The longest time without a packet from the client, or `None` if there is no limit.
    pub(super) keep_alive_timeout: Option<Duration>,
}

/// Returns how long a session with this expiry interval is kept, in milliseconds.
pub(super) fn session_ttl_ms(handle: &StoreHandle, expiry_seconds: u32) -> u64 {
    let requested = if expiry_seconds == u32::MAX {
        u64::MAX
    } else {
        u64::from(expiry_seconds) * 1000
    };
    requested.min(millis(handle.client_states().consumer_expiry()))
}

/// Accepts a client, and leaves its CONNACK in `output`.
pub(super) async fn open(
    server: &Arc<MqttServer>,
    peer_ip: IpAddr,
    input: &mut FrameReader,
    output: &mut FrameWriter,
) -> io::Result<(PacketEncoder, AcceptedClient)> {
    let frame = timeout(LOGIN_TIMEOUT, input.next())
        .await
        .map_err(io::Error::other)??;
    let not_mqtt = || {
        io::Error::new(
            io::ErrorKind::InvalidData,
            "its first packet is not MQTT's CONNECT",
        )
    };
    let DecodedConnect { is_v5, connect } = decode_connect(&frame.bytes).ok_or_else(not_mqtt)?;
    let encoder = PacketEncoder::new(is_v5, connect.as_ref().ok());
    let accepted = async {
        accept(
            server,
            peer_ip,
            &encoder,
            connect?,
            input,
            &mut output.bytes,
        )
        .await
    };

    match accepted.await {
        Ok(accepted) => Ok((encoder, accepted)),
        Err(mut reason) => {
            if reason.is_temporary() {
                reason.code = SERVER_UNAVAILABLE;
            }
            encoder.refuse(&mut output.bytes, &reason);
            output.close().await?;

            // A refused login needs no warning, because the audit log has already recorded it.
            let is_login = matches!(reason.code, BAD_USER_NAME_OR_PASSWORD | NOT_AUTHORIZED);
            let kind = if is_login {
                io::ErrorKind::PermissionDenied
            } else {
                io::ErrorKind::InvalidData
            };
            Err(io::Error::new(kind, reason))
        }
    }
}

async fn accept(
    server: &Arc<MqttServer>,
    peer_ip: IpAddr,
    encoder: &PacketEncoder,
    connect: ConnectPacket<'_>,
    input: &mut FrameReader,
    out: &mut Vec<u8>,
) -> Result<AcceptedClient, Reason> {
    check_connect(&connect, encoder.is_v5)?;

    let ConnectPacket {
        clean_start,
        mut keep_alive,
        properties,
        ..
    } = connect;
    let is_id_empty = connect.client_id.is_empty();

    let login = connect
        .password
        .map(|password| (connect.user.unwrap_or_default(), password));
    let authenticated = server
        .shared
        .authenticate(peer_ip, "connect with MQTT", login)
        .await;
    let (handle, connection_guard) = authenticated.map_err(|auth_error| match auth_error {
        AuthError::Unauthorized(text) if login.is_some() => {
            Reason::new(BAD_USER_NAME_OR_PASSWORD, text)
        }
        other => StoreError::from(other).into(),
    })?;
    input.set_authenticated(server.config.packet_bytes_max);

    let client_id = if is_id_empty {
        format!("{:016x}", rand::random::<u64>())
    } else {
        connect.client_id.to_owned()
    };
    let will = connect
        .will
        .map(|will| build_will(&handle, &will))
        .transpose()?;
    let is_persistent = !encoder.is_v5 && !clean_start;
    let expiry = if is_persistent {
        u32::MAX
    } else {
        properties.number(SESSION_EXPIRY).unwrap_or(0)
    };
    let ttl_ms = session_ttl_ms(&handle, expiry);
    let (owner, resumed) =
        OwnedSession::acquire(server, &handle, &client_id, clean_start, ttl_ms, will).await?;

    let mut connack_properties = Vec::new();
    let mut put_number =
        |id, number| put_property(&mut connack_properties, id, PropertyValue::Number(number));
    put_number(RECEIVE_MAXIMUM, RECEIVE_MAX as u32);
    put_number(MAXIMUM_PACKET_SIZE, server.config.packet_bytes_max as u32);
    put_number(TOPIC_ALIAS_MAXIMUM, ALIASES_MAX);
    if ttl_ms / 1000 < expiry.into() {
        put_number(SESSION_EXPIRY, (ttl_ms / 1000) as u32);
    }
    if encoder.is_v5
        && server.config.keep_alive_max > 0
        && !(1..=server.config.keep_alive_max).contains(&keep_alive)
    {
        keep_alive = server.config.keep_alive_max;
        put_number(SERVER_KEEP_ALIVE, keep_alive.into());
    }
    if is_id_empty {
        let assigned = PropertyValue::Bytes(client_id.as_bytes());
        put_property(&mut connack_properties, ASSIGNED_CLIENT_ID, assigned);
    }

    let is_resumed = resumed.is_some();
    let mut session = resumed.unwrap_or_default();
    let mut resent = Vec::new();
    let sender = MessageSender::resume(&handle, &mut session, encoder, &mut resent)?;
    encoder.accept(out, is_resumed, &connack_properties);
    out.extend(resent);
    if session.name == 0 {
        session.name = rand::random();
    }

    let keep_alive_timeout =
        (keep_alive > 0).then(|| Duration::from_millis(u64::from(keep_alive) * 1500));
    Ok(AcceptedClient {
        handle,
        connection_guard,
        client_id,
        owner,
        session,
        sender,
        keep_alive_timeout,
    })
}

/// Refuses a CONNECT with an authentication method or an invalid client id.
fn check_connect(connect: &ConnectPacket<'_>, is_v5: bool) -> Result<(), Reason> {
    if connect.properties.has(AUTHENTICATION_METHOD) {
        return Err(Reason::new(
            BAD_AUTHENTICATION_METHOD,
            "send a key as the password instead",
        ));
    }
    if connect.client_id.len() > CLIENT_ID_BYTES_MAX
        || connect.client_id.is_empty() && !connect.clean_start && !is_v5
    {
        let text = format!("a client id must have 1 to {CLIENT_ID_BYTES_MAX} bytes");
        return Err(Reason::new(CLIENT_IDENTIFIER_NOT_VALID, text));
    }
    Ok(())
}

fn build_will(handle: &StoreHandle, will: &Message<'_>) -> Result<Will, Reason> {
    let topic = topic_names::to_topic(will.topic)?;
    let attributes = headers::from_message(will, None)?;
    let record = Record {
        attributes: attributes.get(),
        ..Record::new(&topic, b"", will.payload)
    };
    let delay_ms = u64::from(will.properties.number(WILL_DELAY).unwrap_or_default()) * 1000;
    Ok(handle.client_states().will(&record, delay_ms)?)
}
