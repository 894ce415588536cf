//! Describes a chunk: up to 2,048 consecutive samples of a series in a block.
//!
//! ```text
//! chunk   = count first-time duration times kind values       the first time counts from the start of the day
//! times   = 0, if they are evenly spaced | frame              frame = length position
//! values  = number (kind 0) | frame (1) | frame summary (2) | frame size (3)
//! summary = first last min max sum reset-sum
//! ```
//!
//! The frame of kind 3 holds objects, in lz4: their number, each with its length, and the column of their indexes.
//! `size` is its length after decompression.

use aklight_common::sample::{ChunkInfo, Summary};
use aklight_common::varint::{VarintReader, put_float, put_varint};

use crate::DAY_MS;

/// The maximum number of samples in a chunk. Longer chunks hardly compress better, and a query decodes whole chunks.
pub const SAMPLES_MAX: usize = 2048;

/// A chunk ends with the sample at which its objects reach this size in bytes.
pub const OBJECTS_BYTES_MAX: usize = 1 << 20;

const KIND_CONSTANT: u64 = 0;
const KIND_NUMBERS: u64 = 1;
const KIND_NUMBERS_WITH_SUMMARY: u64 = 2;
const KIND_OBJECTS: u64 = 3;

/// Where a frame is in its file. The length includes the checksum.
#[derive(Debug, Clone, Copy)]
pub struct FrameRef {
    pub position: u64,
    pub length: u32,
}

#[derive(Debug, Clone, Copy)]
pub enum ChunkValues {
    Constant(f64),
    Numbers(FrameRef),
    Objects { frame: FrameRef, bytes: u32 },
}

#[derive(Debug, Clone, Copy)]
pub struct ChunkMeta {
    pub count: usize,
    pub info: ChunkInfo,
    pub(super) times: Option<FrameRef>,
    pub(super) values: ChunkValues,
}

impl FrameRef {
    fn encode(self, out: &mut Vec<u8>) {
        put_varint(out, self.length.into());
        put_varint(out, self.position);
    }

    /// Returns `Some(None)` for a length of 0.
    fn decode(reader: &mut VarintReader<'_>) -> Option<Option<Self>> {
        Some(match reader.unsigned()?.try_into().ok()? {
            0 => None,
            length => Some(Self {
                length,
                position: reader.unsigned()?,
            }),
        })
    }
}

impl ChunkMeta {
    /// Returns the memory that the decoded objects take, in bytes.
    pub const fn objects_bytes(&self) -> usize {
        match self.values {
            ChunkValues::Objects { bytes, .. } => bytes as usize,
            _ => 0,
        }
    }

    /// Makes the values decode as 0, without reading them.
    pub const fn omit_values(&mut self) {
        self.values = ChunkValues::Constant(0.0);
    }

    /// Returns the references to the frames that hold the samples.
    pub fn frames_mut(&mut self) -> impl Iterator<Item = &mut FrameRef> {
        let values = match &mut self.values {
            ChunkValues::Constant(_) => None,
            ChunkValues::Numbers(frame) | ChunkValues::Objects { frame, .. } => Some(frame),
        };
        self.times.iter_mut().chain(values)
    }

    pub fn encode(&self, out: &mut Vec<u8>) {
        let ChunkInfo {
            first_ms,
            last_ms,
            summary,
        } = self.info;
        put_varint(out, self.count as u64);
        put_varint(out, first_ms.rem_euclid(DAY_MS).cast_unsigned());
        put_varint(out, (last_ms - first_ms).cast_unsigned());

        match self.times {
            Some(frame) => frame.encode(out),
            None => out.push(0),
        }
        match self.values {
            ChunkValues::Constant(value) => {
                put_varint(out, KIND_CONSTANT);
                put_float(out, value);
            }
            ChunkValues::Numbers(frame) => {
                let kind = if summary.is_some() {
                    KIND_NUMBERS_WITH_SUMMARY
                } else {
                    KIND_NUMBERS
                };
                put_varint(out, kind);
                frame.encode(out);
                if let Some(summary) = summary {
                    put_float(out, summary.first);
                    put_float(out, summary.last);
                    put_float(out, summary.min);
                    put_float(out, summary.max);
                    put_float(out, summary.sum);
                    put_float(out, summary.reset_sum);
                }
            }
            ChunkValues::Objects { frame, bytes } => {
                put_varint(out, KIND_OBJECTS);
                frame.encode(out);
                put_varint(out, bytes.into());
            }
        }
    }

    pub fn decode(reader: &mut VarintReader<'_>, day: i64) -> Option<Self> {
        let mut below = |limit: i64| {
            let number = i64::try_from(reader.unsigned()?).ok()?;
            (number < limit).then_some(number)
        };
        let count = below(SAMPLES_MAX as i64 + 1).filter(|count| *count > 0)?;
        let start_ms = below(DAY_MS)?;
        let first_ms = day.checked_mul(DAY_MS)?.checked_add(start_ms)?;
        let last_ms = first_ms.checked_add(below(DAY_MS - start_ms)?)?;

        let times = FrameRef::decode(reader)?;
        let kind = reader.unsigned()?;
        let values = match kind {
            KIND_CONSTANT => ChunkValues::Constant(reader.float()?),
            KIND_NUMBERS | KIND_NUMBERS_WITH_SUMMARY => {
                ChunkValues::Numbers(FrameRef::decode(reader)??)
            }
            KIND_OBJECTS => ChunkValues::Objects {
                frame: FrameRef::decode(reader)??,
                bytes: reader.unsigned()?.try_into().ok()?,
            },
            _ => return None,
        };

        let summary = match values {
            ChunkValues::Constant(value) => Some(Summary {
                count: count as u64,
                first_ms,
                last_ms,
                first: value,
                last: value,
                min: value,
                max: value,
                sum: value * count as f64,
                reset_sum: 0.0,
            }),
            _ if kind == KIND_NUMBERS_WITH_SUMMARY => Some(Summary {
                count: count as u64,
                first_ms,
                last_ms,
                first: reader.float()?,
                last: reader.float()?,
                min: reader.float()?,
                max: reader.float()?,
                sum: reader.float()?,
                reset_sum: reader.float()?,
            }),
            _ => None,
        };

        let info = ChunkInfo {
            first_ms,
            last_ms,
            summary: summary.filter(Summary::is_reliable),
        };
        Some(Self {
            count: count as usize,
            info,
            times,
            values,
        })
    }
}
