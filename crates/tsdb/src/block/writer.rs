//! Writes a block, one series at a time.

use std::collections::BTreeMap;
use std::io::{self, IoSlice};
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;

use aklight_common::labels;
use aklight_common::sample::{ChunkInfo, Summary};
use aklight_common::varint::{put_length_prefixed, put_varint};
use aklight_log::DiskFile;
use aklight_log::disk::{remove_if_exists, write_all_at};
use foldhash::HashMap;

use super::chunk::{ChunkMeta, ChunkValues, FrameRef, OBJECTS_BYTES_MAX, SAMPLES_MAX};
use super::{BlockDir, BlockMeta, MAGIC, PAGE_ENTRY_BYTES, SEPARATOR, frame_crc};
use crate::codec::{put_differences, put_integers, put_numbers};
use crate::samples::Samples;

/// A page is full at this size. Larger pages compress better, and each lookup decompresses a whole one.
pub const PAGE_BYTES: usize = 16 << 10;

/// A chunk is the longest of these periods that has at most [`SAMPLES_MAX`] samples, in minutes. Each divides the one
/// before it, so chunks are aligned with each other and with the steps of charts.
const CHUNK_MINUTES: [i64; 7] = [1440, 720, 360, 120, 60, 30, 10];

/// A shorter chunk has no summary, because decoding it is cheap and the summary would be much of its size.
const SUMMARY_SAMPLES_MIN: usize = 100;

/// The memory for recognizing repeated columns of times, and as much for those of values, in bytes.
const KNOWN_COLUMNS_BYTES: usize = 4 << 20;

const WRITE_BYTES: usize = 256 << 10;

/// Appends frames to a file.
struct FrameWriter {
    file: Arc<dyn DiskFile>,
    buffer: Vec<u8>,
    written: u64,
    crc: u32,
    day: i64,
}

/// The frames of recently written columns, by a cheap encoding of their content.
#[derive(Default)]
struct KnownColumns {
    frames: HashMap<Box<[u8]>, FrameRef>,
    bytes: usize,
    key: Vec<u8>,
}

#[derive(Default)]
struct TableWriter {
    page: Vec<u8>,
    entries: u32,
    /// The number of the first entry in `page`.
    page_start: u32,
    /// The entries of the footer.
    pages: Vec<u8>,
}

/// The ids of the series that have one label.
#[derive(Default)]
struct Postings {
    last_id: u32,
    /// The differences between the ids, as varints.
    encoded: Vec<u8>,
}

/// Writes a block under a temporary name. Dropping it removes that file.
pub struct BlockWriter {
    dir: Arc<BlockDir>,
    path: PathBuf,
    frames: FrameWriter,
    series: TableWriter,
    postings: HashMap<Box<[u8]>, Postings>,
    times: KnownColumns,
    values: KnownColumns,
    /// The encoded chunks of the current series.
    chunks: Vec<u8>,
    meta: BlockMeta,
}

impl FrameWriter {
    fn push(&mut self, bytes: &[u8]) -> io::Result<FrameRef> {
        let length = u32::try_from(bytes.len() + 4).map_err(io::Error::other)?;
        let frame = FrameRef {
            position: self.written + self.buffer.len() as u64,
            length,
        };
        self.buffer.extend(frame_crc(self.day, bytes).to_le_bytes());
        self.buffer.extend_from_slice(bytes);
        if self.buffer.len() >= WRITE_BYTES {
            self.write()?;
        }
        Ok(frame)
    }

    fn write(&mut self) -> io::Result<()> {
        write_all_at(&*self.file, &mut [IoSlice::new(&self.buffer)], self.written)?;
        self.crc = crc32c::crc32c_append(self.crc, &self.buffer);
        self.written += self.buffer.len() as u64;
        self.buffer.clear();
        Ok(())
    }
}

impl KnownColumns {
    /// Returns the frame of the column that `describe` identifies. If it is new, `encode` is called with the
    /// description.
    fn find_or_write(
        &mut self,
        frames: &mut FrameWriter,
        describe: impl FnOnce(&mut Vec<u8>),
        encode: impl FnOnce(&[u8], &mut Vec<u8>),
    ) -> io::Result<FrameRef> {
        self.key.clear();
        describe(&mut self.key);
        if let Some(frame) = self.frames.get(&self.key[..]) {
            return Ok(*frame);
        }

        let mut bytes = Vec::new();
        encode(&self.key, &mut bytes);
        let frame = frames.push(&bytes)?;

        self.bytes += self.key.len() + size_of::<(Box<[u8]>, FrameRef)>();
        if self.bytes > KNOWN_COLUMNS_BYTES {
            self.frames = HashMap::default();
            self.bytes = 0;
        }
        self.frames.insert(self.key[..].into(), frame);
        Ok(frame)
    }
}

impl TableWriter {
    fn push(&mut self, frames: &mut FrameWriter, key: &[u8], value: &[u8]) -> io::Result<()> {
        // A large entry gets its own page, so that lookups of its neighbours need not decompress it.
        if value.len() > PAGE_BYTES {
            self.finish_page(frames)?;
        }
        put_length_prefixed(&mut self.page, key);
        put_length_prefixed(&mut self.page, value);
        self.entries += 1;
        if self.page.len() >= PAGE_BYTES {
            self.finish_page(frames)?;
        }
        Ok(())
    }

    fn finish_page(&mut self, frames: &mut FrameWriter) -> io::Result<()> {
        if !self.page.is_empty() {
            let frame = frames.push(&lz4_flex::block::compress_prepend_size(&self.page))?;
            self.pages.extend(self.page_start.to_le_bytes());
            self.pages.extend(frame.length.to_le_bytes());
            self.pages.extend(frame.position.to_le_bytes());
            self.page_start = self.entries;
            self.page.clear();
        }
        Ok(())
    }
}

impl BlockWriter {
    pub fn create(
        dir: &Arc<BlockDir>,
        temporary_name: &str,
        day: i64,
        flushed_ms: i64,
    ) -> io::Result<Self> {
        let path = dir.path.join(temporary_name);
        let frames = FrameWriter {
            file: dir.disk.create(&path)?,
            buffer: Vec::new(),
            written: 0,
            crc: 0,
            day,
        };
        let meta = BlockMeta {
            is_remote: false,
            min_ms: i64::MAX,
            max_ms: i64::MIN,
            series: 0,
            samples: 0,
            bytes: 0,
            crc: 0,
            flushed_ms,
        };

        Ok(Self {
            dir: dir.clone(),
            path,
            frames,
            series: TableWriter::default(),
            postings: HashMap::default(),
            times: KnownColumns::default(),
            values: KnownColumns::default(),
            chunks: Vec::new(),
            meta,
        })
    }

    /// Adds the samples at `indexes` to the current series. They are ordered by time, follow those that were added
    /// before, and belong to the block's day.
    pub fn add_samples(&mut self, samples: &Samples, indexes: Range<usize>) -> io::Result<()> {
        self.split(samples, indexes, &CHUNK_MINUTES[1..])
    }

    fn split(
        &mut self,
        samples: &Samples,
        indexes: Range<usize>,
        minutes: &[i64],
    ) -> io::Result<()> {
        let mut start = indexes.start;
        while start < indexes.end {
            let times = &samples.times[start..indexes.end];
            let values = &samples.values[start..indexes.end];
            if indexes.len() > SAMPLES_MAX
                && let Some((period, shorter)) = minutes.split_first()
            {
                let period_of = |ms: &i64| ms.div_euclid(period * 60_000);
                let length = times.partition_point(|ms| period_of(ms) == period_of(&times[0]));
                self.split(samples, start..start + length, shorter)?;
                start += length;
            } else {
                let length = chunk_length(samples, values);
                self.add_chunk(samples, &times[..length], &values[..length])?;
                start += length;
            }
        }
        Ok(())
    }

    /// Writes a column of times, unless they are evenly spaced.
    fn write_times(&mut self, times: &[i64]) -> io::Result<Option<FrameRef>> {
        let is_even = times
            .array_windows()
            .all(|[a, b]| b - a == times[1] - times[0]);
        if is_even {
            return Ok(None);
        }

        let describe = |key: &mut _| put_differences(times.iter().copied(), key);
        let encode = |_: &[u8], out: &mut Vec<u8>| put_integers(times, out);
        self.times
            .find_or_write(&mut self.frames, describe, encode)
            .map(Some)
    }

    /// Writes a column of values of `samples`, unless they are all the same number.
    fn write_values(&mut self, samples: &Samples, values: &[f64]) -> io::Result<ChunkValues> {
        if !samples.objects.is_empty() {
            let describe =
                |key: &mut _| put_objects(values.iter().map(|value| samples.object(*value)), key);
            let encode = |key: &[u8], out: &mut Vec<u8>| {
                *out = lz4_flex::block::compress_prepend_size(&key[1..])
            };
            let frame = self
                .values
                .find_or_write(&mut self.frames, describe, encode)?;
            let bytes = self.values.key[1..].len() as u32;
            return Ok(ChunkValues::Objects { frame, bytes });
        }

        let is_constant = values
            .iter()
            .all(|value| value.to_bits() == values[0].to_bits());
        if is_constant {
            return Ok(ChunkValues::Constant(values[0]));
        }

        let describe = |key: &mut Vec<u8>| {
            key.push(0);
            for value in values {
                key.extend(value.to_le_bytes());
            }
        };
        let encode = |_: &[u8], out: &mut Vec<u8>| put_numbers(values, out);
        let frame = self
            .values
            .find_or_write(&mut self.frames, describe, encode)?;
        Ok(ChunkValues::Numbers(frame))
    }

    fn add_chunk(&mut self, samples: &Samples, times: &[i64], values: &[f64]) -> io::Result<()> {
        let time_frame = self.write_times(times)?;
        let chunk_values = self.write_values(samples, values)?;

        let has_summary =
            matches!(chunk_values, ChunkValues::Numbers(_)) && values.len() >= SUMMARY_SAMPLES_MIN;
        let summary = if has_summary {
            Summary::from_samples(times.iter().copied().zip(values.iter().copied()))
        } else {
            None
        };
        let info = ChunkInfo {
            first_ms: times[0],
            last_ms: times[times.len() - 1],
            summary: summary.filter(Summary::is_reliable),
        };
        let chunk = ChunkMeta {
            count: times.len(),
            info,
            times: time_frame,
            values: chunk_values,
        };
        chunk.encode(&mut self.chunks);

        self.meta.min_ms = self.meta.min_ms.min(info.first_ms);
        self.meta.max_ms = self.meta.max_ms.max(info.last_ms);
        self.meta.samples += times.len() as u64;
        Ok(())
    }

    /// Ends the current series, which has these encoded labels. They follow those of the previous series.
    pub fn finish_series(&mut self, encoded: &str) -> io::Result<()> {
        let id = self.series.entries;
        let mut key = Vec::new();
        for (name, value) in labels::decode(encoded) {
            key.clear();
            key.extend(name.bytes().chain([SEPARATOR]).chain(value.bytes()));
            let postings = match self.postings.get_mut(&key[..]) {
                Some(known) => known,
                None => self.postings.entry(key[..].into()).or_default(),
            };
            put_varint(&mut postings.encoded, (id - postings.last_id).into());
            postings.last_id = id;
        }

        self.series
            .push(&mut self.frames, encoded.as_bytes(), &self.chunks)?;
        self.chunks.clear();
        Ok(())
    }

    /// Writes the index, and syncs the file.
    pub fn finish(&mut self) -> io::Result<BlockMeta> {
        self.series.finish_page(&mut self.frames)?;

        let mut postings = TableWriter::default();
        for (key, ids) in BTreeMap::from_iter(std::mem::take(&mut self.postings)) {
            postings.push(&mut self.frames, &key, &ids.encoded)?;
        }
        postings.finish_page(&mut self.frames)?;

        let series_pages = (self.series.pages.len() / PAGE_ENTRY_BYTES) as u32;
        let footer = [
            &series_pages.to_le_bytes()[..],
            &self.series.pages,
            &postings.pages,
        ]
        .concat();
        let footer = self
            .frames
            .push(&lz4_flex::block::compress_prepend_size(&footer))?;
        self.frames.buffer.extend(footer.length.to_le_bytes());
        self.frames.buffer.extend(MAGIC);
        self.frames.write()?;
        self.frames.file.sync()?;

        self.times = KnownColumns::default();
        self.values = KnownColumns::default();
        self.meta = BlockMeta {
            series: self.series.entries,
            bytes: self.frames.written,
            crc: self.frames.crc,
            ..self.meta
        };
        Ok(self.meta)
    }

    /// Gives a finished file its name. The caller syncs the directory.
    pub fn rename(self) -> io::Result<BlockMeta> {
        let path = self.dir.path.join(self.meta.file_name());
        self.dir.disk.rename(&self.path, &path)?;
        Ok(self.meta)
    }
}

impl Drop for BlockWriter {
    fn drop(&mut self) {
        // If this fails, the next flush or compaction replaces the file.
        let _ = remove_if_exists(&*self.dir.disk, &self.path);
    }
}

/// Returns how many of these values of `samples` fit into one chunk.
fn chunk_length(samples: &Samples, values: &[f64]) -> usize {
    let mut length = 0;
    let mut bytes = 0;
    for value in values.iter().take(SAMPLES_MAX) {
        if bytes >= OBJECTS_BYTES_MAX {
            break;
        }
        length += 1;
        bytes += samples.object(*value).len();
    }
    length
}

/// Appends a byte that sets the column apart from one of numbers, the distinct objects, and the index of each sample.
fn put_objects<'a>(objects: impl Iterator<Item = &'a [u8]>, out: &mut Vec<u8>) {
    let mut object_indexes = HashMap::default();
    let mut distinct = Vec::new();
    let index = |object| {
        let count = object_indexes.len() as i64;
        *object_indexes.entry(object).or_insert_with(|| {
            put_length_prefixed(&mut distinct, object);
            count
        })
    };
    let indexes: Vec<_> = objects.map(index).collect();

    out.push(1);
    put_varint(out, object_indexes.len() as u64);
    out.extend(distinct);
    if object_indexes.len() > 1 {
        put_integers(&indexes, out);
    }
}
