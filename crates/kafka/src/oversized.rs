//! Refuses a Produce request that is too large to be buffered.
//!
//! Clients repeat a request after their connection was closed, but not after `MESSAGE_TOO_LARGE`. The response must
//! name each topic and partition of the request, so the request is read as a stream, and its records are skipped.

use std::io;

use tokio::io::{AsyncRead, AsyncReadExt};

use super::codec::api::ApiKey;
use super::codec::batch::NO_TIMESTAMP;
use super::codec::wire::Encoder;
use super::error::MESSAGE_TOO_LARGE;

/// The maximum size of the response. It leaves space for about 400 partitions.
const RESPONSE_BYTES_MAX: usize = 64 << 10;

/// Reads a whole frame, which is longer than `bytes_max`. Returns the response, or `None` if the connection must be
/// closed, because the request is not a Produce request that expects one.
pub(super) async fn refuse(
    mut frame: impl AsyncRead + Unpin,
    bytes_max: usize,
) -> io::Result<Option<Vec<u8>>> {
    let length = frame.read_u32().await?;
    let key = frame.read_i16().await?;
    let version = frame.read_i16().await?;
    if key != ApiKey::Produce as i16 || !(3..=8).contains(&version) {
        return Ok(None);
    }

    let mut out = Encoder::new(version);
    out.i32(frame.read_i32().await?);
    let _client_id = read_string(&mut frame).await?;
    let _transactional_id = read_string(&mut frame).await?;
    let acks = frame.read_i16().await?;
    let _timeout_ms = frame.read_i32().await?;
    let text = format!("the request has {length} bytes, and the limit is {bytes_max}");
    let topics = frame.read_u32().await?;
    out.count(topics as usize);

    for _ in 0..topics {
        let name = read_string(&mut frame).await?;
        let partitions = frame.read_u32().await?;
        out.string(&name).count(partitions as usize);
        for _ in 0..partitions {
            out.i32(frame.read_i32().await?)
                .i16(MESSAGE_TOO_LARGE)
                .i64(-1)
                .i64(NO_TIMESTAMP);
            out.since(5)
                .i64(-1)
                .since(8)
                .count(0)
                .since(8)
                .string(&text);

            let batch_bytes = u64::try_from(frame.read_i32().await?).unwrap_or(0);
            tokio::io::copy(&mut (&mut frame).take(batch_bytes), &mut tokio::io::sink()).await?;
            if out.bytes.len() > RESPONSE_BYTES_MAX {
                return Ok(None);
            }
        }

        if out.bytes.len() > RESPONSE_BYTES_MAX {
            return Ok(None);
        }
    }

    out.throttle(1);
    let is_at_end = frame.read(&mut [0]).await? == 0;
    if acks == 0 || !is_at_end {
        return Ok(None);
    }
    Ok(out.finish())
}

/// Reads a string. Null becomes the empty string.
async fn read_string(frame: &mut (impl AsyncRead + Unpin)) -> io::Result<String> {
    let length = u64::try_from(frame.read_i16().await?).unwrap_or(0);
    let mut text = String::new();
    frame.take(length).read_to_string(&mut text).await?;
    Ok(text)
}
