//! The beginning of a connection: reads CONNECT, admits the client, takes its session, and answers CONNACK.

use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use aklight_auth::{CountedConnection, Denial};
use aklight_common::limits::LINE_BYTES_MAX;
use aklight_common::record::Record;
use aklight_store::{Access, StoreError, Will};
use tokio::time::timeout;

use super::door::MqttDoor;
use super::held::Held;
use super::inbox::RECEIVE_MAX;
use super::packet::{Connect, Message, decode_connect};
use super::properties::{
    ASSIGNED_CLIENT_ID, AUTHENTICATION_METHOD, MAXIMUM_PACKET_SIZE, RECEIVE_MAXIMUM,
    SERVER_KEEP_ALIVE, SESSION_EXPIRY, TOPIC_ALIAS_MAXIMUM, Value, WILL_DELAY, put_property,
};
use super::reason::{
    BAD_AUTHENTICATION_METHOD, BAD_USER_NAME_OR_PASSWORD, CLIENT_IDENTIFIER_NOT_VALID,
    NOT_AUTHORIZED, Reason, SERVER_UNAVAILABLE,
};
use super::reply::{ALIASES_MAX, Peer};
use super::session::Session;
use super::{headers, names};
use crate::doors::framed::{Input, LOGIN_WAIT, Output, millis};

/// The maximum length of a packet after CONNECT, in bytes. It equals the limit for a record in every protocol.
pub(super) const PACKET_BYTES_MAX: usize = LINE_BYTES_MAX;

/// The maximum length of a client id in bytes.
const CLIENT_ID_BYTES_MAX: usize = 512;

/// A client that was accepted.
pub(super) struct Opened {
    pub(super) access: Access,
    pub(super) counted: CountedConnection,
    pub(super) client_id: String,
    pub(super) held: Held,
    pub(super) session: Session,
    /// How long the client may be silent, or `None` if there is no limit.
    pub(super) silence_max: Option<Duration>,
}

/// Returns how long a session with this expiry interval is kept, in milliseconds.
pub(super) fn keep_ms(access: &Access, expiry_seconds: u32) -> u64 {
    let wanted =
        if expiry_seconds == u32::MAX { u64::MAX } else { u64::from(expiry_seconds) * 1000 };
    wanted.min(millis(access.consumer_expiry()))
}

/// Accepts a client, and leaves its CONNACK in `output`.
pub(super) async fn open(
    door: &Arc<MqttDoor>,
    from: IpAddr,
    input: &mut Input,
    output: &mut Output,
) -> io::Result<(Peer, Opened)> {
    let frame = timeout(LOGIN_WAIT, input.next()).await.map_err(io::Error::other)??;
    let not_mqtt =
        || io::Error::new(io::ErrorKind::InvalidData, "its first packet is not MQTT's CONNECT");
    let (is_v5, connect) = decode_connect(&frame.bytes).ok_or_else(not_mqtt)?;
    let peer = Peer::new(is_v5, connect.as_ref().ok());
    let opened = async { accept(door, from, &peer, connect?, input, &mut output.bytes).await };
    match opened.await {
        Ok(opened) => Ok((peer, opened)),
        Err(mut reason) => {
            if reason.is_temporary() {
                reason.code = SERVER_UNAVAILABLE;
            }
            peer.refuse(&mut output.bytes, &reason);
            output.close().await?;
            // A refused login needs no warning, because the audit log has already recorded it.
            let is_login = matches!(reason.code, BAD_USER_NAME_OR_PASSWORD | NOT_AUTHORIZED);
            let kind =
                if is_login { io::ErrorKind::PermissionDenied } else { io::ErrorKind::InvalidData };
            Err(io::Error::new(kind, reason))
        }
    }
}

async fn accept(
    door: &Arc<MqttDoor>,
    from: IpAddr,
    peer: &Peer,
    connect: Connect<'_>,
    input: &mut Input,
    out: &mut Vec<u8>,
) -> Result<Opened, Reason> {
    let Connect { clean_start, mut keep_alive, properties, .. } = connect;
    if properties.has(AUTHENTICATION_METHOD) {
        return Err(Reason::new(BAD_AUTHENTICATION_METHOD, "send a key as the password instead"));
    }
    let is_nameless = connect.client_id.is_empty();
    if connect.client_id.len() > CLIENT_ID_BYTES_MAX || is_nameless && !clean_start && !peer.is_v5 {
        let text = format!("a client id has 1 to {CLIENT_ID_BYTES_MAX} bytes");
        return Err(Reason::new(CLIENT_IDENTIFIER_NOT_VALID, text));
    }
    let login = connect.password.map(|password| (connect.user.unwrap_or_default(), password));
    let (access, counted) = door.common.admit(from, "connect with MQTT", login).await.map_err(
        |denial| match denial {
            Denial::Unauthorized(text) if login.is_some() => {
                Reason::new(BAD_USER_NAME_OR_PASSWORD, text)
            }
            other => StoreError::from(other).into(),
        },
    )?;
    input.admit(PACKET_BYTES_MAX);
    let client_id = if is_nameless {
        format!("{:016x}", rand::random::<u64>())
    } else {
        connect.client_id.to_owned()
    };
    let will = connect.will.map(|will| will_of(&access, &will)).transpose()?;
    let is_lasting = !peer.is_v5 && !clean_start;
    let expiry =
        if is_lasting { u32::MAX } else { properties.number(SESSION_EXPIRY).unwrap_or_default() };
    let keep_ms = keep_ms(&access, expiry);
    let (held, present) =
        Held::take(door, &access, (&client_id, clean_start), keep_ms, will).await?;

    let mut said = Vec::new();
    let mut say = |id, number| put_property(&mut said, id, Value::Number(number));
    say(RECEIVE_MAXIMUM, RECEIVE_MAX as u32);
    say(MAXIMUM_PACKET_SIZE, PACKET_BYTES_MAX as u32);
    say(TOPIC_ALIAS_MAXIMUM, ALIASES_MAX);
    if keep_ms / 1000 < expiry.into() {
        say(SESSION_EXPIRY, (keep_ms / 1000) as u32);
    }
    if peer.is_v5 && door.keep_alive_max > 0 && !(1..=door.keep_alive_max).contains(&keep_alive) {
        keep_alive = door.keep_alive_max;
        say(SERVER_KEEP_ALIVE, keep_alive.into());
    }
    if is_nameless {
        put_property(&mut said, ASSIGNED_CLIENT_ID, Value::Bytes(client_id.as_bytes()));
    }
    peer.accept(out, present.is_some(), &said);
    let mut session = present.unwrap_or_default();
    if session.name == 0 {
        session.name = rand::random();
    }
    let silence_max = (keep_alive > 0).then(|| Duration::from_millis(u64::from(keep_alive) * 1500));
    Ok(Opened { access, counted, client_id, held, session, silence_max })
}

fn will_of(access: &Access, will: &Message<'_>) -> Result<Will, Reason> {
    let (topic, extras) = (names::topic_of(will.topic)?, headers::of(will, None)?);
    let record = Record { extras: extras.get(), ..Record::new(&topic, b"", will.payload) };
    let delay_ms = u64::from(will.properties.number(WILL_DELAY).unwrap_or_default()) * 1000;
    Ok(access.will(&record, delay_ms)?)
}
