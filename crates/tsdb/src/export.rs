//! Copies selected series to the [`SeriesSet`] of a query on another broker. The chunks of blocks are not decoded, so
//! they stay small and keep their summaries.
//!
//! ```text
//! export = frames series*                              numbers are varints; bytes have their length first
//! series = labels count (day chunk)* count sample*     a chunk is as in a block, with positions in `frames`
//! sample = time (0 bits | 1 object)
//! ```

use std::io;
use std::sync::Arc;

use aklight_common::varint::{VarintReader, put_length_prefixed, put_signed, put_varint};
use foldhash::HashMap;

use crate::block::{ChunkMeta, FrameRef, decode_chunk};
use crate::head_chunk::HeadChunk;
use crate::select::SeriesPart;
use crate::{DAY_MS, Samples, SelectRange, SelectedSeries, SeriesSet, TsdbError};

/// The chunks of a series that were in the blocks of another broker.
pub struct ImportedChunks {
    frames: Arc<[u8]>,
    pub chunks: Vec<ChunkMeta>,
}

fn invalid() -> TsdbError {
    io::Error::new(
        io::ErrorKind::InvalidData,
        "the series that another broker has sent are not valid",
    )
    .into()
}

impl ImportedChunks {
    pub fn decode(&self, chunk: &ChunkMeta, out: &mut Samples) -> Result<(), TsdbError> {
        let content = |frame: FrameRef| {
            self.frames
                .get(frame.position.try_into().ok()?..)?
                .get(..frame.length as usize)
        };
        decode_chunk(chunk, out, |frame, decode| {
            Ok(content(frame).and_then(decode))
        })?
        .ok_or_else(invalid)
    }
}

/// Encodes series for [`SeriesSet::import`].
#[derive(Default)]
pub struct SeriesExporter {
    frames: Vec<u8>,
    /// The frames that were copied, by the checksum of their block and their position. The series of a scrape share times.
    copied: HashMap<(i64, u32, u64), FrameRef>,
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
        for part in series.parts.iter().filter(|_| !range.is_last_only) {
            match part {
                SeriesPart::Head(chunk) => chunk.decode(&mut samples),
                SeriesPart::Block(block, id) => {
                    for chunk in block.chunks(block.cursor()?.get(*id)?.1) {
                        let mut chunk = chunk?;
                        if !range.overlaps(chunk.info.first_ms, chunk.info.last_ms) {
                            continue;
                        }

                        for frame in chunk.frames_mut() {
                            let key = (block.meta.day(), block.meta.crc, frame.position);
                            if !self.copied.contains_key(&key) {
                                let content = block.frame_content(*frame)?;
                                let position = self.frames.len() as u64;
                                self.copied.insert(
                                    key,
                                    FrameRef {
                                        position,
                                        length: content.len() as u32,
                                    },
                                );
                                self.frames.extend(content);
                            }
                            *frame = self.copied[&key];
                        }
                        chunks.push(chunk);
                    }
                }
                SeriesPart::Imported(_) => return Err(invalid()),
            }
        }

        if range.is_last_only {
            samples = series.last(&range.times)?;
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
            put_signed(
                out,
                ms.wrapping_sub(std::mem::replace(&mut previous_ms, ms)),
            );
            out.push((!samples.objects.is_empty()).into());
            match samples.objects.is_empty() {
                true => out.extend(value.to_le_bytes()),
                false => put_length_prefixed(out, samples.object(value)),
            }
        }
        Ok(())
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

fn read_series<'a>(reader: &mut VarintReader<'a>) -> Option<(&'a str, Vec<ChunkMeta>, HeadChunk)> {
    let labels = reader.text()?;
    let mut chunks = Vec::new();
    let mut head = HeadChunk::default();
    let mut ms = 0_i64;
    for _ in 0..reader.unsigned()? {
        let day = reader.signed()?;
        chunks.push(ChunkMeta::decode(reader, day)?);
    }

    for _ in 0..reader.unsigned()? {
        ms = ms.wrapping_add(reader.signed()?);
        match reader.unsigned()? {
            0 => head.push(
                ms,
                f64::from_le_bytes(reader.take(size_of::<f64>())?.try_into().ok()?),
            ),
            _ => drop(head.push_object(ms, reader.bytes()?)),
        }
    }
    Some((labels, chunks, head))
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
            let (labels, chunks, head) = read_series(&mut reader).ok_or_else(invalid)?;
            self.budget.charge(size_of_val(&chunks[..]))?;
            if !chunks.is_empty() || head.count == 0 {
                self.add(
                    labels,
                    SeriesPart::Imported(Arc::new(ImportedChunks {
                        frames: frames.clone(),
                        chunks,
                    })),
                )?;
            }

            if head.count > 0 {
                self.add(labels, SeriesPart::Head(Arc::new(head)))?;
            }
        }
        Ok(())
    }
}
