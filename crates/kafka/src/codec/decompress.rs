//! Decompresses the records of a batch, up to a limit.

use std::borrow::Cow;
use std::io::{self, Read};

use ruzstd::decoding::StreamingDecoder;

use super::wire::Decoder;
use crate::error::{INVALID_RECORD, KafkaError, MESSAGE_TOO_LARGE, UNSUPPORTED_COMPRESSION_TYPE};

/// The magic bytes of xerial snappy framing. Two version numbers follow.
const XERIAL_MAGIC: &[u8] = b"\x82SNAPPY\0";

/// The largest window that a zstd frame may request, in bytes. The levels up to 19 need no more (RFC 8878, 3.1.1.1.2).
const ZSTD_WINDOW_MAX: u64 = 8 << 20;

/// Returns the uncompressed records. `codec` is the number in the attributes of the batch.
pub(super) fn decompress(
    codec: i16,
    compressed: &[u8],
    bytes_max: usize,
) -> Result<Cow<'_, [u8]>, KafkaError> {
    let mut decompressed = Vec::new();
    let mut read = |from: &mut dyn Read| {
        from.take(bytes_max as u64 + 1)
            .read_to_end(&mut decompressed)
    };
    let result = match codec {
        0 => return Ok(Cow::Borrowed(compressed)),
        1 => read(&mut flate2::read::MultiGzDecoder::new(compressed)),
        2 => decompress_snappy(compressed, bytes_max, &mut decompressed),
        3 => read(&mut lz4_flex::frame::FrameDecoder::new(compressed)),
        4 => StreamingDecoder::new_with_max_window_size(compressed, ZSTD_WINDOW_MAX)
            .map_err(io::Error::other)
            .and_then(|mut decoder| read(&mut decoder)),
        _ => {
            let text = "use gzip, snappy, lz4 or zstd";
            return Err(KafkaError::new(UNSUPPORTED_COMPRESSION_TYPE, text));
        }
    };

    let bytes = result.map_err(|error| {
        KafkaError::new(
            INVALID_RECORD,
            format!("the batch cannot be decompressed: {error}"),
        )
    })?;
    if bytes <= bytes_max {
        Ok(Cow::Owned(decompressed))
    } else {
        Err(too_large())
    }
}

/// Returns the cost of starting a decoder. The unit is the work of processing one byte of records. The decoder of lz4
/// clears a buffer of the block size that the frame declares, up to 4 MiB, even for one byte of records.
pub(super) fn decompress_cost(codec: i16, compressed: &[u8]) -> usize {
    match (codec, compressed.get(5)) {
        // Bits 4 to 6 of this byte encode the block size ("LZ4 Frame Format Description", BD byte).
        (3, Some(descriptor)) => (256 << (2 * (descriptor >> 4 & 7))) / 64,
        _ => 0,
    }
}

/// Returns the error for a request with too many records.
pub(crate) fn too_large() -> KafkaError {
    let text = "the request is too large without compression: lower batch.size";
    KafkaError {
        exceeds_request_limit: true,
        ..KafkaError::new(MESSAGE_TOO_LARGE, text)
    }
}

/// Decompresses snappy data into `decompressed`, and returns its size. Stops early if the size exceeds `bytes_max`.
fn decompress_snappy(
    compressed: &[u8],
    bytes_max: usize,
    decompressed: &mut Vec<u8>,
) -> io::Result<usize> {
    let framed = compressed
        .strip_prefix(XERIAL_MAGIC)
        .and_then(|rest| rest.get(8..));
    let mut blocks = Decoder::new(framed.unwrap_or(compressed));
    while !blocks.rest.is_empty() {
        let block = if framed.is_some() {
            blocks.bytes()
        } else {
            blocks.take(compressed.len())
        };
        let block = block.ok_or(io::ErrorKind::UnexpectedEof)?;
        let start = decompressed.len();
        let length = snap::raw::decompress_len(block)?;

        // An impossible length is refused before memory is allocated for it. Three bytes of snappy expand to at most
        // 64, which is a factor of less than 22.
        if length / 22 > block.len() {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        if start + length > bytes_max {
            return Ok(start + length);
        }
        decompressed.resize(start + length, 0);
        snap::raw::Decoder::new().decompress(block, &mut decompressed[start..])?;
    }
    Ok(decompressed.len())
}
