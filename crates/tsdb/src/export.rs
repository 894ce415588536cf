//! Copies selected series to the [`SeriesSet`] of a query on another broker. The chunks of blocks are not decoded, so
//! they stay small and keep their summaries.
//!
//! ```text
//! export = frames series*                              numbers are varints; bytes have their length first
//! series = labels count (day chunk)* count sample*     a chunk is as in a block, with positions in `frames`
//! sample = time (0 bits | 1 object)
//! ```

use std::sync::Arc;

use aklight_common::varint::{VarintReader, put_length_prefixed, put_signed, put_varint};
use foldhash::HashMap;

use crate::block::{Block, ChunkMeta, FrameRef};
use crate::head_chunk::HeadChunk;
use crate::imported_chunks::{ImportedChunks, invalid};
use crate::select::SeriesPart;
use crate::{DAY_MS, Samples, SelectRange, SelectedSeries, SeriesSet, TsdbError};

/// Identifies a frame among those of all blocks.
#[derive(PartialEq, Eq, Hash)]
struct FrameKey {
    day: i64,
    block_crc: u32,
    position: u64,
}

/// Encodes series for [`SeriesSet::import`].
#[derive(Default)]
pub struct SeriesExporter {
    frames: Vec<u8>,
    /// The frames that were copied. The series of a scrape share times.
    copied: HashMap<FrameKey, FrameRef>,
    series: Vec<u8>,
}

impl SeriesExporter {
    /// Returns the size of the result so far, in bytes.
    #[must_use]
    pub const fn bytes(&self) -> usize {
        self.frames.len() + self.series.len()
    }

    /// Adds a series that was selected with `range` in one store.
    ///
    /// # Errors
    /// When a block cannot be read.
    pub fn add(&mut self, series: &SelectedSeries, range: &SelectRange) -> Result<(), TsdbError> {
        let mut chunks = Vec::new();
        let mut samples = Samples::default();
        if range.is_last_only {
            samples = series.last(&range.times)?;
        } else {
            for part in &series.parts {
                match part {
                    SeriesPart::Head(chunk) => chunk.decode(&mut samples),
                    SeriesPart::Block(block, id) => {
                        self.copy_chunks(block, *id, range, &mut chunks)?
                    }
                    SeriesPart::Imported(_) => return Err(invalid()),
                }
            }
        }
        samples.normalize();
        samples.retain(&range.times);

        let out = &mut self.series;
        put_length_prefixed(out, series.labels.encoded().as_bytes());
        put_varint(out, chunks.len() as u64);
        for chunk in chunks {
            put_signed(out, chunk.info.first_ms.div_euclid(DAY_MS));
            chunk.encode(out);
        }

        put_varint(out, samples.times.len() as u64);
        let mut previous_ms = 0;
        for (ms, value) in samples.iter() {
            put_signed(out, ms.wrapping_sub(previous_ms));
            previous_ms = ms;
            if samples.objects.is_empty() {
                out.push(0);
                out.extend(value.to_le_bytes());
            } else {
                out.push(1);
                put_length_prefixed(out, samples.object(value));
            }
        }
        Ok(())
    }

    /// Copies the frames of a series' chunks that overlap `range`, and appends the chunks to `out`.
    fn copy_chunks(
        &mut self,
        block: &Block,
        id: u32,
        range: &SelectRange,
        out: &mut Vec<ChunkMeta>,
    ) -> Result<(), TsdbError> {
        let mut cursor = block.cursor()?;
        let (_, encoded_chunks) = cursor.get(id)?;
        for chunk in block.chunks(encoded_chunks) {
            let mut chunk = chunk?;
            if !range.overlaps(chunk.info.first_ms, chunk.info.last_ms) {
                continue;
            }
            for frame in chunk.frames_mut() {
                *frame = self.copy_frame(block, *frame)?;
            }
            out.push(chunk);
        }
        Ok(())
    }

    /// Copies a frame, unless that was done before. Returns where the copy is.
    fn copy_frame(&mut self, block: &Block, frame: FrameRef) -> Result<FrameRef, TsdbError> {
        let key = FrameKey {
            day: block.meta.day(),
            block_crc: block.meta.crc,
            position: frame.position,
        };
        if let Some(copy) = self.copied.get(&key) {
            return Ok(*copy);
        }

        let content = block.frame_content(frame)?;
        let copy = FrameRef {
            position: self.frames.len() as u64,
            length: content.len() as u32,
        };
        self.frames.extend(content);
        self.copied.insert(key, copy);
        Ok(copy)
    }

    /// Returns the encoded series.
    #[must_use]
    pub fn finish(self) -> Vec<u8> {
        let mut out = Vec::with_capacity(self.bytes() + size_of::<u64>());
        put_length_prefixed(&mut out, &self.frames);
        out.extend(self.series);
        out
    }
}

/// One series of an export.
struct ExportedSeries<'a> {
    labels: &'a str,
    chunks: Vec<ChunkMeta>,
    head: HeadChunk,
}

fn read_series<'a>(reader: &mut VarintReader<'a>) -> Option<ExportedSeries<'a>> {
    let labels = reader.text()?;

    let mut chunks = Vec::new();
    for _ in 0..reader.unsigned()? {
        let day = reader.signed()?;
        chunks.push(ChunkMeta::decode(reader, day)?);
    }

    let mut head = HeadChunk::default();
    let mut ms = 0_i64;
    for _ in 0..reader.unsigned()? {
        ms = ms.wrapping_add(reader.signed()?);
        let is_number = reader.unsigned()? == 0;
        if is_number {
            let bytes = reader.take(size_of::<f64>())?.try_into().ok()?;
            head.push(ms, f64::from_le_bytes(bytes));
        } else {
            head.push_object(ms, reader.bytes()?);
        }
    }
    Some(ExportedSeries {
        labels,
        chunks,
        head,
    })
}

impl SeriesSet {
    /// Adds the series of a [`SeriesExporter`].
    ///
    /// # Errors
    /// When the set is full, or the bytes are not valid.
    pub fn import(&mut self, exported: &[u8]) -> Result<(), TsdbError> {
        let mut reader = VarintReader::new(exported);
        let frames = Arc::<[u8]>::from(reader.bytes().ok_or_else(invalid)?);
        self.budget.charge(frames.len())?;

        while !reader.is_empty() {
            let ExportedSeries {
                labels,
                chunks,
                head,
            } = read_series(&mut reader).ok_or_else(invalid)?;
            self.budget.charge(size_of_val(&chunks[..]))?;
            if !chunks.is_empty() || head.count == 0 {
                let imported = ImportedChunks {
                    frames: frames.clone(),
                    chunks,
                };
                self.add(labels, SeriesPart::Imported(Arc::new(imported)))?;
            }
            if head.count > 0 {
                self.add(labels, SeriesPart::Head(Arc::new(head)))?;
            }
        }
        Ok(())
    }
}
