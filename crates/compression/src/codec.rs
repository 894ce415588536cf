//! Decompresses the records of a Kafka batch, up to a limit.

use std::borrow::Cow;
use std::io::{self, Read};

use zstd::zstd_safe;

use crate::kafka::BatchError;

/// The magic bytes of xerial snappy framing. Two version numbers follow.
const XERIAL_MAGIC: &[u8] = b"\x82SNAPPY\0";

/// The magic bytes of an lz4 frame, and the bit of the next byte that declares its blocks independent ("LZ4 Frame
/// Format Description", FLG byte).
const LZ4_MAGIC: &[u8] = &[0x04, 0x22, 0x4d, 0x18];
const LZ4_INDEPENDENT_BLOCKS: u8 = 1 << 5;

/// The binary logarithm of the largest window that a zstd frame may request. The levels up to 19 need no more than
/// these 8 MiB (RFC 8878, 3.1.1.1.2).
const ZSTD_WINDOW_LOG_MAX: u32 = 23;

/// A compression codec of Kafka. The number is the one in the attributes of a batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[expect(
    missing_docs,
    reason = "the variants have the names of `compression.type`"
)]
pub enum Codec {
    None = 0,
    Gzip = 1,
    Snappy = 2,
    Lz4 = 3,
    Zstd = 4,
}

/// The records of a batch without their compression.
pub(crate) struct Decompressed<'a> {
    pub(crate) records: Cow<'a, [u8]>,
    /// Whether every client can decompress the same bytes. Some read only one frame, and Java's refuses lz4 blocks that
    /// depend on each other.
    pub(crate) is_portable: bool,
}

impl Codec {
    /// All codecs, in the order of their numbers.
    pub const ALL: [Self; 5] = [Self::None, Self::Gzip, Self::Snappy, Self::Lz4, Self::Zstd];

    /// Compresses the records of a batch, as a producer does.
    ///
    /// # Errors
    /// When the records are too large for the codec.
    pub fn compress(self, records: &[u8]) -> io::Result<Vec<u8>> {
        match self {
            Self::None => Ok(records.to_vec()),
            Self::Gzip => {
                let mut compressed = Vec::new();
                flate2::read::GzEncoder::new(records, flate2::Compression::fast())
                    .read_to_end(&mut compressed)?;
                Ok(compressed)
            }
            Self::Snappy => Ok(snap::raw::Encoder::new().compress_vec(records)?),
            Self::Lz4 => {
                let mut encoder = lz4_flex::frame::FrameEncoder::new(Vec::new());
                io::Write::write_all(&mut encoder, records)?;
                Ok(encoder.finish()?)
            }
            Self::Zstd => zstd::bulk::compress(records, crate::ZSTD_LEVEL),
        }
    }

    /// Decompresses the records of a batch, to at most `bytes_max` bytes.
    pub(crate) fn decompress(
        self,
        compressed: &[u8],
        bytes_max: usize,
    ) -> Result<Decompressed<'_>, BatchError> {
        let mut records = Vec::new();
        let mut rest = compressed;
        let mut is_portable = true;
        let mut read = |decoder: &mut dyn Read| {
            let limit = (bytes_max + 1).saturating_sub(records.len());
            decoder.take(limit as u64).read_to_end(&mut records)?;
            Ok(records.len())
        };

        let size: io::Result<usize> = match self {
            Self::None => {
                return Ok(Decompressed {
                    records: Cow::Borrowed(compressed),
                    is_portable,
                });
            }
            Self::Gzip => match read(&mut flate2::bufread::GzDecoder::new(&mut rest)) {
                Ok(size) if size <= bytes_max && !rest.is_empty() => {
                    read(&mut flate2::bufread::MultiGzDecoder::new(rest))
                }
                result => result,
            },
            Self::Snappy => decompress_snappy(std::mem::take(&mut rest), bytes_max, &mut records),
            Self::Lz4 => {
                let flags = compressed.strip_prefix(LZ4_MAGIC).and_then(<[u8]>::first);
                is_portable = flags.is_some_and(|flags| flags & LZ4_INDEPENDENT_BLOCKS != 0);
                read(&mut lz4_flex::frame::FrameDecoder::new(&mut rest))
            }
            Self::Zstd => match zstd_content_size(compressed) {
                Some(size) if size > bytes_max => Ok(size),
                // With a known size, the decoder needs no window of its own, which saves a copy.
                Some(size) => {
                    zstd::bulk::decompress(std::mem::take(&mut rest), size).map(|bytes| {
                        records = bytes;
                        records.len()
                    })
                }
                None => zstd_decoder(&mut rest).and_then(|mut decoder| read(&mut decoder)),
            },
        };

        let size = size.map_err(|error| {
            BatchError::Invalid(format!("the batch cannot be decompressed: {error}"))
        })?;
        if size > bytes_max {
            return Err(BatchError::TooLarge);
        }
        Ok(Decompressed {
            records: Cow::Owned(records),
            is_portable: is_portable && rest.is_empty(),
        })
    }

    /// Returns the cost of starting a decoder. The unit is the work of processing one byte of records. The decoder of
    /// lz4 clears a buffer of the block size that the frame declares, up to 4 MiB, even for one byte of records.
    pub(crate) fn decompress_cost(self, compressed: &[u8]) -> usize {
        match (self, compressed.get(5)) {
            // Bits 4 to 6 of this byte encode the block size ("LZ4 Frame Format Description", BD byte).
            (Self::Lz4, Some(descriptor)) => (256 << (2 * (descriptor >> 4 & 7))) / 64,
            _ => 0,
        }
    }
}

/// Returns the uncompressed size if the bytes are exactly one zstd frame that declares it.
fn zstd_content_size(compressed: &[u8]) -> Option<usize> {
    if zstd_safe::find_frame_compressed_size(compressed) != Ok(compressed.len()) {
        return None;
    }
    let size = zstd_safe::get_frame_content_size(compressed).ok()??;
    size.try_into().ok()
}

fn zstd_decoder<'a>(compressed: &'a mut &[u8]) -> io::Result<impl Read + 'a> {
    let mut decoder =
        zstd::Decoder::with_buffer(compressed as &mut dyn io::BufRead)?.single_frame();
    decoder.window_log_max(ZSTD_WINDOW_LOG_MAX)?;
    Ok(decoder)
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
    let mut rest = framed.unwrap_or(compressed);
    while !rest.is_empty() {
        let mut block_len = rest.len();
        if framed.is_some() {
            let mut prefix = [0; 4];
            rest.read_exact(&mut prefix)?;
            block_len = u32::from_be_bytes(prefix) as usize;
        }
        let block = rest
            .split_off(..block_len)
            .ok_or(io::ErrorKind::UnexpectedEof)?;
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_codec_stops_at_the_limit_and_refuses_a_truncated_input() {
        let records = b"0123456789".repeat(10_000);
        for codec in [Codec::Gzip, Codec::Snappy, Codec::Lz4, Codec::Zstd] {
            let compressed = codec.compress(&records).expect("valid");
            let whole = codec.decompress(&compressed, records.len()).expect("valid");
            assert!(whole.is_portable && *whole.records == records, "{codec:?}");

            let too_large = codec.decompress(&compressed, records.len() - 1);
            assert_eq!(too_large.err(), Some(BatchError::TooLarge), "{codec:?}");
            let truncated = codec.decompress(&compressed[..compressed.len() / 2], records.len());
            assert!(
                matches!(truncated, Err(BatchError::Invalid(_))),
                "{codec:?}"
            );
        }
    }

    #[test]
    fn a_second_frame_is_not_passed_on_to_consumers() {
        for codec in [Codec::Gzip, Codec::Lz4, Codec::Zstd] {
            let twice = codec.compress(b"record").expect("valid").repeat(2);
            assert!(
                !codec.decompress(&twice, 100).expect("valid").is_portable,
                "{codec:?}"
            );
        }
    }
}
