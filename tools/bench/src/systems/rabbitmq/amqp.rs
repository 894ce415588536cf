//! The frames of AMQP 0-9-1, as far as the bench needs them.
//!
//! A frame is a type (1 byte), a channel (2), a length (4), the content and an end byte (section 4.2.3 of the
//! specification). The content of a method frame is a class (2), a method (2) and the arguments. Numbers are
//! big-endian. The bench uses channel 0 for the connection and channel 1 for all else.

use anyhow::{Context, Result, bail, ensure};

/// Identifies an AMQP method by its class id and its method id.
pub type Method = (u8, u8);

pub const START: Method = (10, 10);
pub const START_OK: Method = (10, 11);
pub const TUNE: Method = (10, 30);
pub const TUNE_OK: Method = (10, 31);
pub const OPEN: Method = (10, 40);
const CLOSE: Method = (10, 50);
pub const CHANNEL_OPEN: Method = (20, 10);
const CHANNEL_CLOSE: Method = (20, 40);
pub const QUEUE_DECLARE: Method = (50, 10);
pub const QOS: Method = (60, 10);
pub const CONSUME: Method = (60, 20);
pub const PUBLISH: Method = (60, 40);
pub const DELIVER: Method = (60, 60);
pub const ACK: Method = (60, 80);
pub const CONFIRM_SELECT: Method = (85, 10);

/// The types of frames.
const METHOD: u8 = 1;
const HEADER: u8 = 2;
const BODY: u8 = 3;

const FRAME_HEADER_BYTES: usize = 7;
const FRAME_END: u8 = 0xce;

/// A frame from the server.
#[derive(Debug, PartialEq, Eq)]
pub enum Frame<'a> {
    /// A method with its arguments.
    Method(Method, &'a [u8]),
    /// The properties of a message.
    Header,
    /// The payload of a message. The bench's payloads fit into one frame.
    Body(&'a [u8]),
}

/// Returns the method with which the server confirms `request`. For every request that the bench sends, the
/// confirmation has the next method id.
pub const fn ok_method(request: Method) -> Method {
    let (class, number) = request;
    (class, number + 1)
}

/// Parses the first frame. Returns it with its length in bytes, or `None` if it is incomplete.
///
/// # Errors
/// When the server closes the channel or the connection, or speaks another protocol.
pub fn parse_frame(bytes: &[u8]) -> Result<Option<(Frame<'_>, usize)>> {
    let Some(([kind, _, _, length @ ..], rest)) = bytes.split_first_chunk::<FRAME_HEADER_BYTES>()
    else {
        return Ok(None);
    };
    ensure!(
        (METHOD..=BODY).contains(kind),
        "not a frame of AMQP: type {kind}"
    );

    let length = usize::try_from(u32::from_be_bytes(*length))?;
    let Some(end) = rest.get(length) else {
        return Ok(None);
    };
    ensure!(*end == FRAME_END, "a frame without its end");

    let parsed = match (*kind, &rest[..length]) {
        (METHOD, [0, class, 0, number, arguments @ ..]) => {
            let method = (*class, *number);
            let is_close = method == CLOSE || method == CHANNEL_CLOSE;
            ensure!(
                !is_close,
                "the server reports: {}",
                arguments.escape_ascii()
            );
            Frame::Method(method, arguments)
        }
        (HEADER, _) => Frame::Header,
        (BODY, payload) => Frame::Body(payload),
        (_, content) => bail!("not a method: {}", content.escape_ascii()),
    };
    Ok(Some((parsed, FRAME_HEADER_BYTES + length + 1)))
}

/// Parses the delivery tag at the beginning of `arguments`, and returns it with the bytes after it.
///
/// # Errors
/// When the arguments are too short.
pub fn parse_tag(arguments: &[u8]) -> Result<(u64, &[u8])> {
    let (tag, rest) = arguments
        .split_first_chunk()
        .context("a method without a delivery tag")?;
    Ok((u64::from_be_bytes(*tag), rest))
}

/// Appends a method frame.
pub fn put_method(out: &mut Vec<u8>, method: Method, arguments: &[&[u8]]) {
    let (class, number) = method;
    let (connection_class, _) = OPEN;
    let channel = if class == connection_class { 0 } else { 1 };
    put_frame(out, METHOD, channel, |out| {
        out.extend_from_slice(&[0, class, 0, number]);
        for argument in arguments {
            out.extend_from_slice(argument);
        }
    });
}

/// Appends the header frame of a persistent message.
pub fn put_header(out: &mut Vec<u8>, payload_bytes: usize) {
    put_frame(out, HEADER, 1, |out| {
        out.extend_from_slice(&[0, PUBLISH.0, 0, 0]);
        out.extend_from_slice(&(payload_bytes as u64).to_be_bytes());
        // The property flags (0x1000) indicate that only the delivery mode follows. Mode 2 means persistent.
        out.extend_from_slice(&[0x10, 0, 2]);
    });
}

/// Appends the body frame of a message. `put` must append the payload.
pub fn put_body(out: &mut Vec<u8>, put: impl FnOnce(&mut Vec<u8>)) {
    put_frame(out, BODY, 1, put);
}

/// Encodes a short string. The bench's names are far below the limit of 255 bytes.
pub fn short_string(text: &str) -> Vec<u8> {
    [&[text.len() as u8], text.as_bytes()].concat()
}

/// Encodes a long string. Also encodes a table, if `bytes` holds the table's encoded fields.
pub fn long_string(bytes: &[u8]) -> Vec<u8> {
    [&(bytes.len() as u32).to_be_bytes(), bytes].concat()
}

fn put_frame(out: &mut Vec<u8>, kind: u8, channel: u8, put: impl FnOnce(&mut Vec<u8>)) {
    out.extend_from_slice(&[kind, 0, channel, 0, 0, 0, 0]);
    let begin = out.len();
    put(out);
    let length = (out.len() - begin) as u32;
    out[begin - 4..begin].copy_from_slice(&length.to_be_bytes());
    out.push(FRAME_END);
}
