//! Reads a block. Every frame is checked before it is decoded, and no content of a file causes a panic.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use aklight_common::budget::Budget;
use aklight_common::labels;
use aklight_common::varint::VarintReader;
use aklight_log::disk::read_exact_at;

use super::chunk::{ChunkMeta, ChunkValues, FrameRef};
use super::{Block, MAGIC, PAGE_ENTRY_BYTES, PageKey, SEPARATOR, TRAILER_BYTES, frame_crc};
use crate::codec::{get_integers, get_numbers};
use crate::index::{
    CandidateSeries, FEW_CANDIDATES, LabelMatcher, LabelValues, PostingsVisitor, intersection,
};
use crate::samples::Samples;
use crate::select::SelectRange;
use crate::{TOPIC, TsdbError};

/// The highest ratio that lz4 reaches. It limits the memory that a frame can claim.
const LZ4_RATIO_MAX: usize = 255;

/// The footer is cached like a page at this position.
const FOOTER_POSITION: u64 = u64::MAX;

type PageEntry = [u8; PAGE_ENTRY_BYTES];

/// Returns the number of a page's first entry.
fn first_number(entry: &PageEntry) -> u32 {
    u128::from_le_bytes(*entry) as u32
}

fn page_frame(entry: &PageEntry) -> FrameRef {
    let bits = u128::from_le_bytes(*entry);
    FrameRef {
        length: (bits >> 32) as u32,
        position: (bits >> 64) as u64,
    }
}

fn decompress(bytes: &[u8]) -> Option<Vec<u8>> {
    let (size, compressed) = lz4_flex::block::uncompressed_size(bytes).ok()?;
    if size > compressed.len() * LZ4_RATIO_MAX {
        return None;
    }
    lz4_flex::block::decompress(compressed, size).ok()
}

/// Replaces `ids` by the series ids that `differences` encodes. Returns the last id, or `None` if they are not valid.
fn decode_postings(differences: &[u8], ids: &mut Vec<u32>) -> Option<u32> {
    let mut differences = VarintReader::new(differences);
    let mut id = 0_u32;
    ids.clear();
    while !differences.is_empty() {
        id = id.checked_add(differences.unsigned()?.try_into().ok()?)?;
        ids.push(id);
    }
    Some(id)
}

/// Reads the series of a block in the order of their ids, and may skip some.
pub struct SeriesCursor<'a> {
    block: &'a Block,
    footer: Arc<[u8]>,
    page: Arc<[u8]>,
    /// The position and the id of the next entry in `page`, and the id after its last one.
    position: usize,
    next_id: u32,
    end_id: u32,
}

impl SeriesCursor<'_> {
    /// Returns the encoded labels and the encoded chunks of a series.
    pub fn get(&mut self, id: u32) -> Result<(&str, &[u8]), TsdbError> {
        let block = self.block;
        if !(self.next_id..self.end_id).contains(&id) {
            let pages = block.or_mark_corrupt(parse_tables(&self.footer))?.series;
            let after = pages.partition_point(|entry| first_number(entry) <= id);
            let entry = block.or_mark_corrupt(pages[..after].last())?;
            self.end_id = pages.get(after).map_or(block.meta.series, first_number);
            self.page = block.load_page(page_frame(entry))?;
            self.position = 0;
            self.next_id = first_number(entry);
        }

        let mut reader = VarintReader::new(&self.page[self.position..]);
        for _ in self.next_id..id {
            block.or_mark_corrupt(reader.bytes())?;
            block.or_mark_corrupt(reader.bytes())?;
        }
        let labels = block.or_mark_corrupt(reader.text())?;
        let chunks = block.or_mark_corrupt(reader.bytes())?;

        self.position = self.page.len() - reader.remaining().len();
        self.next_id = id.saturating_add(1);
        Ok((labels, chunks))
    }
}

/// The pages of the two tables of a block.
struct Tables<'a> {
    series: &'a [PageEntry],
    postings: &'a [PageEntry],
}

fn parse_tables(footer: &[u8]) -> Option<Tables<'_>> {
    let (count, entries) = footer.split_first_chunk()?;
    let (pages, _) = entries.as_chunks();
    let (series, postings) = pages.split_at_checked(u32::from_le_bytes(*count) as usize)?;
    Some(Tables { series, postings })
}

impl Block {
    /// Reports the block as corrupt unless `value` was decoded.
    fn or_mark_corrupt<T>(&self, value: Option<T>) -> Result<T, TsdbError> {
        value.ok_or_else(|| self.mark_corrupt())
    }

    fn mark_corrupt(&self) -> TsdbError {
        self.is_corrupt.store(true, Ordering::Relaxed);
        TsdbError::Corrupt(self.meta)
    }

    fn read(&self, position: u64, length: u64) -> Result<Vec<u8>, TsdbError> {
        let end = position.checked_add(length);
        self.or_mark_corrupt(end.filter(|end| *end <= self.meta.bytes))?;

        let open = || match &self.dir.open_remote {
            Some(open_remote) if self.meta.is_remote => Ok(open_remote(&self.meta)),
            _ => self
                .dir
                .disk
                .open_read(&self.dir.path.join(self.meta.file_name())),
        };
        let mut bytes = vec![0; length as usize];
        let file = self.dir.cache.files.get_or_insert_with(&self.id, open);
        match file.and_then(|file| read_exact_at(&*file, &mut bytes, position)) {
            Ok(()) => Ok(bytes),
            Err(error) if is_corruption(&error) => Err(self.mark_corrupt()),
            Err(error) => Err(error.into()),
        }
    }

    /// Reads a frame, and passes its content to `decode`.
    fn read_frame<T>(
        &self,
        frame: FrameRef,
        decode: impl FnOnce(&[u8]) -> Option<T>,
    ) -> Result<T, TsdbError> {
        let bytes = self.read(frame.position, frame.length.into())?;
        let checked = bytes
            .split_first_chunk()
            .filter(|(crc, bytes)| u32::from_le_bytes(**crc) == frame_crc(self.meta.day(), bytes));
        self.or_mark_corrupt(checked.and_then(|(_, bytes)| decode(bytes)))
    }

    fn load_page(&self, frame: FrameRef) -> Result<Arc<[u8]>, TsdbError> {
        let key = PageKey {
            block_id: self.id,
            position: frame.position,
        };
        self.dir
            .cache
            .pages
            .get_or_insert_with(&key, || self.read_frame(frame, decompress).map(Arc::from))
    }

    fn load_footer(&self) -> Result<Arc<[u8]>, TsdbError> {
        let key = PageKey {
            block_id: self.id,
            position: FOOTER_POSITION,
        };
        self.dir
            .cache
            .pages
            .get_or_insert_with(&key, || self.read_footer())
    }

    fn read_footer(&self) -> Result<Arc<[u8]>, TsdbError> {
        let end = self.meta.bytes.saturating_sub(TRAILER_BYTES);
        let trailer = self.read(end, TRAILER_BYTES)?;
        let length_bytes = self.or_mark_corrupt(trailer.strip_suffix(&MAGIC))?;
        let length = u32::from_le_bytes(self.or_mark_corrupt(length_bytes.try_into().ok())?);
        let position = self.or_mark_corrupt(end.checked_sub(length.into()))?;
        self.read_frame(FrameRef { position, length }, decompress)
            .map(Arc::from)
    }

    /// Passes the entries of a table to `visit`, from the first whose key is at least `from` until it breaks. It also
    /// gets the number of the entry, and returns `None` if the entry is corrupt.
    fn scan(
        &self,
        pages: &[PageEntry],
        from: &[u8],
        mut visit: impl FnMut(u32, &[u8], &[u8]) -> Option<ControlFlow<()>>,
    ) -> Result<(), TsdbError> {
        let mut low = 0;
        let mut high = pages.len();
        while high - low > 1 {
            let middle = low.midpoint(high);
            let page = self.load_page(page_frame(&pages[middle]))?;
            let first_key = self.or_mark_corrupt(VarintReader::new(&page).bytes())?;
            if first_key <= from {
                low = middle;
            } else {
                high = middle;
            }
        }

        for entry in &pages[low..] {
            let page = self.load_page(page_frame(entry))?;
            let mut reader = VarintReader::new(&page);
            let mut number = first_number(entry);
            while !reader.is_empty() {
                let key = self.or_mark_corrupt(reader.bytes())?;
                let value = self.or_mark_corrupt(reader.bytes())?;
                if key >= from && self.or_mark_corrupt(visit(number, key, value))?.is_break() {
                    return Ok(());
                }
                number = number.wrapping_add(1);
            }
        }
        Ok(())
    }

    /// Passes each value of a label and its postings to `visit`, from the value `from` on, until it breaks. It
    /// returns `None` if the postings are corrupt.
    fn scan_values(
        &self,
        name: &str,
        from: &str,
        mut visit: impl FnMut(&str, &[u8]) -> Option<ControlFlow<()>>,
    ) -> Result<(), TsdbError> {
        let footer = self.load_footer()?;
        let pages = self.or_mark_corrupt(parse_tables(&footer))?.postings;
        let from = [name.as_bytes(), &[SEPARATOR], from.as_bytes()].concat();
        self.scan(pages, &from, |_, key, ids| {
            match key.strip_prefix(&from[..=name.len()]) {
                Some(value) => visit(std::str::from_utf8(value).ok()?, ids),
                None => Some(ControlFlow::Break(())),
            }
        })
    }

    pub fn cursor(&self) -> Result<SeriesCursor<'_>, TsdbError> {
        Ok(SeriesCursor {
            block: self,
            footer: self.load_footer()?,
            page: Arc::default(),
            position: 0,
            next_id: 0,
            end_id: 0,
        })
    }

    /// Passes each value of a label and its postings to `visit`, from the value `from` on, while it returns true.
    fn scan_postings(
        &self,
        name: &str,
        from: &str,
        visit: PostingsVisitor<'_>,
    ) -> Result<(), TsdbError> {
        let mut postings = Vec::new();
        self.scan_values(name, from, |value, differences| {
            let last_id = decode_postings(differences, &mut postings)?;
            if last_id >= self.meta.series {
                return None;
            }
            if visit(value, &postings) {
                Some(ControlFlow::Continue(()))
            } else {
                Some(ControlFlow::Break(()))
            }
        })
    }

    fn candidates<'a>(
        &self,
        matchers: &[LabelMatcher<'a>],
        budget: &Budget,
    ) -> Result<CandidateSeries<'a>, TsdbError> {
        CandidateSeries::find(
            matchers,
            self.meta.series,
            budget,
            |_, _| None,
            |matcher, visit| self.scan_postings(matcher.name, matcher.prefix, visit),
        )
    }

    /// Whether a series with these encoded chunks may have samples in a range.
    pub fn may_overlap(&self, chunks: &[u8], range: &SelectRange) -> bool {
        let is_within =
            range.times.contains(&self.meta.min_ms) && range.times.contains(&self.meta.max_ms);
        is_within
            || self.chunks(chunks).any(|chunk| match chunk {
                Ok(chunk) => range.overlaps(chunk.info.first_ms, chunk.info.last_ms),
                // The error is reported when the series is read.
                Err(_) => true,
            })
    }

    /// Adds the values that a label has in the matching series with a chunk in a range.
    pub fn label_values(
        &self,
        name: &str,
        matchers: &[LabelMatcher<'_>],
        range: &SelectRange,
        values: &mut LabelValues,
    ) -> Result<(), TsdbError> {
        let candidates = self.candidates(matchers, values.budget())?;
        let mut cursor = self.cursor()?;
        let mut add_if_matching = |id: u32, values: &mut LabelValues| -> Result<bool, TsdbError> {
            values.budget().check()?;
            let (labels, chunks) = cursor.get(id)?;
            let is_match = candidates.matches(labels) && self.may_overlap(chunks, range);
            if is_match {
                values.insert(labels::value(labels, name))?;
            }
            Ok(is_match)
        };

        if candidates.ids.len() <= FEW_CANDIDATES {
            for id in &candidates.ids {
                add_if_matching(*id, values)?;
            }
            return Ok(());
        }

        // One matching series is enough for each value.
        let mut result = Ok(false);
        self.scan_postings(name, "", &mut |value, postings| {
            if !values.contains(value) {
                result = intersection(&candidates.ids, postings)
                    .map(|id| add_if_matching(*id, values))
                    .find(|is_match| !matches!(is_match, Ok(false)))
                    .unwrap_or(Ok(false));
            }
            result.is_ok()
        })?;
        result.map(drop)
    }

    /// Passes the id, the encoded labels and the encoded chunks of each matching series to `visit`.
    pub fn select(
        &self,
        matchers: &[LabelMatcher<'_>],
        budget: &Budget,
        mut visit: impl FnMut(u32, &str, &[u8]) -> Result<(), TsdbError>,
    ) -> Result<(), TsdbError> {
        let candidates = self.candidates(matchers, budget)?;
        let mut cursor = self.cursor()?;
        for id in &candidates.ids {
            budget.check()?;
            let (labels, chunks) = cursor.get(*id)?;
            if candidates.matches(labels) {
                visit(*id, labels, chunks)?;
            }
        }
        Ok(())
    }

    /// Returns how many bytes of the file each topic takes. A shared column counts for its first series, and the index
    /// is divided by the length of the series' entries.
    pub fn bytes_by_topic(&self) -> Result<BTreeMap<String, u64>, TsdbError> {
        #[derive(Default)]
        struct TopicBytes {
            columns: u64,
            entries: u64,
        }

        let mut topics = BTreeMap::<String, TopicBytes>::new();
        let mut counted = foldhash::HashSet::default();
        self.select(&[], &Budget::unlimited(), |_, encoded, chunks| {
            let bytes = topics
                .entry(labels::value(encoded, TOPIC).to_owned())
                .or_default();
            bytes.entries += (encoded.len() + chunks.len()) as u64;
            for chunk in self.chunks(chunks) {
                for frame in chunk?.frames_mut() {
                    if counted.insert(frame.position) {
                        bytes.columns += u64::from(frame.length);
                    }
                }
            }
            Ok(())
        })?;

        let column_bytes = topics.values().map(|bytes| bytes.columns).sum();
        let entry_bytes: u64 = topics.values().map(|bytes| bytes.entries).sum();
        let index_bytes = self.meta.bytes.saturating_sub(column_bytes);
        let ratio = index_bytes as f64 / entry_bytes as f64;
        let total = |bytes: TopicBytes| bytes.columns + (bytes.entries as f64 * ratio) as u64;
        Ok(topics
            .into_iter()
            .map(|(topic, bytes)| (topic, total(bytes)))
            .collect())
    }

    /// Returns the id of the series with these encoded labels.
    pub fn find(&self, encoded: &str) -> Result<Option<u32>, TsdbError> {
        let footer = self.load_footer()?;
        let pages = self.or_mark_corrupt(parse_tables(&footer))?.series;
        let mut matching_id = None;
        self.scan(pages, encoded.as_bytes(), |id, key, _| {
            matching_id = (key == encoded.as_bytes()).then_some(id);
            Some(ControlFlow::Break(()))
        })?;
        Ok(matching_id)
    }

    /// Passes the values of a label to `visit`, or the names of all labels if there is no `name`.
    pub fn label_texts(
        &self,
        name: Option<&str>,
        visit: &mut dyn FnMut(&str),
    ) -> Result<(), TsdbError> {
        if let Some(name) = name {
            return self.scan_values(name, "", |value, _| {
                visit(value);
                Some(ControlFlow::Continue(()))
            });
        }

        let footer = self.load_footer()?;
        let pages = self.or_mark_corrupt(parse_tables(&footer))?.postings;
        let mut from = Some(Vec::new());
        while let Some(key) = from.take() {
            self.scan(pages, &key, |_, next_key, _| {
                let name = next_key.split(|byte| *byte == SEPARATOR).next()?;
                visit(std::str::from_utf8(name).ok()?);
                let next = [name, &[SEPARATOR; 2]].concat();
                if next > key {
                    from = Some(next);
                }
                Some(ControlFlow::Break(()))
            })?;
        }
        Ok(())
    }

    /// Decodes the descriptions of a series' chunks.
    pub fn chunks(&self, encoded: &[u8]) -> impl Iterator<Item = Result<ChunkMeta, TsdbError>> {
        let mut reader = VarintReader::new(encoded);
        std::iter::from_fn(move || {
            (!reader.is_empty())
                .then(|| self.or_mark_corrupt(ChunkMeta::decode(&mut reader, self.meta.day())))
        })
    }

    /// Returns the content of a frame.
    pub fn frame_content(&self, frame: FrameRef) -> Result<Vec<u8>, TsdbError> {
        self.read_frame(frame, |bytes| Some(bytes.to_vec()))
    }

    /// Appends the samples of a chunk to `out`.
    pub fn decode(&self, chunk: &ChunkMeta, out: &mut Samples) -> Result<(), TsdbError> {
        decode_chunk(
            chunk,
            out,
            |frame, decode| self.read_frame(frame, decode),
            || self.mark_corrupt(),
        )
    }
}

/// Appends the samples of a chunk to `out`. `with_frame` passes the content of a frame to its second argument, and
/// fails if that cannot decode it. `invalid` returns the error for a chunk whose times are not valid.
pub fn decode_chunk(
    chunk: &ChunkMeta,
    out: &mut Samples,
    with_frame: impl Fn(FrameRef, &mut dyn FnMut(&[u8]) -> Option<()>) -> Result<(), TsdbError>,
    invalid: impl FnOnce() -> TsdbError,
) -> Result<(), TsdbError> {
    let start = out.times.len();
    let first_ms = chunk.info.first_ms;
    let last_ms = chunk.info.last_ms;
    let interval_ms = (last_ms - first_ms)
        .checked_div(chunk.count as i64 - 1)
        .unwrap_or_default();
    out.times
        .extend((0..chunk.count as i64).map(|index| first_ms + index * interval_ms));
    let initial_value = match chunk.values {
        ChunkValues::Constant(value) => value,
        _ => 0.0,
    };
    out.values.resize(start + chunk.count, initial_value);

    let times = &mut out.times[start..];
    let values = &mut out.values[start..];
    if let Some(frame) = chunk.times {
        with_frame(frame, &mut |bytes| get_integers(bytes, times))?;
    }
    let has_expected_ends = times[0] == first_ms && times[times.len() - 1] == last_ms;
    if !has_expected_ends || !times.is_sorted_by(|a, b| a < b) {
        return Err(invalid());
    }

    let mut objects = Vec::new();
    match chunk.values {
        ChunkValues::Constant(_) => {}
        ChunkValues::Numbers(frame) => with_frame(frame, &mut |bytes| get_numbers(bytes, values))?,
        ChunkValues::Objects { frame, .. } => with_frame(frame, &mut |bytes| {
            objects = get_objects(&decompress(bytes)?, values)?;
            Some(())
        })?,
    }
    out.add_objects(start, &objects);
    Ok(())
}

/// Returns the distinct objects of a chunk, and writes the index of each sample's object to `values`.
fn get_objects(bytes: &[u8], values: &mut [f64]) -> Option<Vec<Arc<[u8]>>> {
    let mut reader = VarintReader::new(bytes);
    let objects: Vec<_> = (0..reader.unsigned()?)
        .map(|_| reader.bytes().map(Arc::from))
        .collect::<Option<_>>()?;
    let mut indexes = vec![0; values.len()];
    if objects.len() > 1 {
        get_integers(reader.remaining(), &mut indexes)?;
    }

    for (value, index) in values.iter_mut().zip(&indexes) {
        *value = *index as f64;
    }
    let is_valid = indexes
        .iter()
        .all(|index| (0..objects.len() as i64).contains(index));
    is_valid.then_some(objects)
}

/// Whether an error means that the file is missing or too short. Other errors may be temporary.
fn is_corruption(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::NotFound | ErrorKind::UnexpectedEof)
}
