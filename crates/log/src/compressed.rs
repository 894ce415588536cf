//! A compressed segment: the segment's bytes in compressed blocks, in a file of the same name.
//!
//! A sealed segment may be compressed (see `compress`) once Raft can no longer truncate any of its entries. Its readers
//! get a [`DiskFile`] that shows every batch at its original position. So positions, the index file and reports of
//! corruption stay valid. This is the file's format; all numbers are little-endian:
//!
//! ```text
//! at            size
//!  0             24   header
//! 24                  blocks, each a 12-byte header and the stored bytes:
//!                       4  number of the block, from 0
//!                       4  bytes of the segment in it: the codec's block size, fewer in the last one
//!                       4  bytes stored: the same number if uncompressed, else an lz4 block or a zstd frame
//! …     8 × blocks    block table: the position of each block
//! end-24         24   a copy of the header
//!
//! header:  4  magic "LZAK"    4  crc32c over the rest of the header
//!          8  bytes of the segment    4  blocks    4  codec: 1 for lz4, 2 for zstd
//! ```
//!
//! A block has no checksum, because every batch has its own. If a block can be decoded only in part, the rest of the
//! block reads as zeros, and readers treat this like any other corruption. If the header at one end of the file is
//! corrupt, the header at the other end is used. If a position in the table is wrong, the block is found from the end
//! of the block before it.

pub(crate) mod write;

use std::cell::RefCell;
use std::io::{self, IoSlice};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use crate::buffer::ReadBuffer;
use crate::disk::{DiskFile, read_exact_at};
use crate::format::MAGIC as BATCH_MAGIC;

/// How many bytes of a segment a block of lz4 holds. Larger blocks compress a little better: a producer's records
/// shrink to a quarter in blocks of 16 KiB, and to a fifth in blocks of 256 KiB. But small blocks are cheaper to read,
/// because reading even a single record means decoding the one or two whole blocks that hold it.
pub(crate) const BLOCK_BYTES: usize = 16 << 10;

/// The same for zstd. Text takes a fifth less space than in blocks of 64 KiB.
const ZSTD_BLOCK_BYTES: usize = 256 << 10;

/// The maximum number of bytes that one call decodes. It is about the size of a typical read request.
const READ_BYTES_MAX: usize = 256 << 10;

/// How the sealed segments of a log are compressed.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum SegmentCodec {
    /// For records that are read at any offset.
    #[default]
    Lz4 = 1,
    /// For text that is mostly scanned. It takes half the space, but reading one record decodes a large block.
    Zstd = 2,
}

impl SegmentCodec {
    const fn block_bytes(self) -> usize {
        match self {
            Self::Lz4 => BLOCK_BYTES,
            Self::Zstd => ZSTD_BLOCK_BYTES,
        }
    }

    /// Decodes the stored bytes of a block as far as possible, and fills the remaining bytes of `into` with zeros.
    fn decode(self, stored: &[u8], into: &mut [u8]) {
        if stored.len() == into.len() {
            into.copy_from_slice(stored);
            return;
        }
        let decode_into = |into: &mut [u8]| match self {
            Self::Lz4 => lz4_flex::block::decompress_into(stored, into).ok(),
            Self::Zstd => ZSTD_DECODER
                .with_borrow_mut(|decoder| decoder.decompress_to_buffer(stored, into).ok()),
        };
        if decode_into(into) != Some(into.len()) {
            // A corrupt block is decoded again over zeros, because the decoder does not report how much it wrote. The
            // checksums of the batches reveal the corruption.
            into.fill(0);
            decode_into(into);
        }
    }
}

/// The block of which a thread has last read a part. Its next read often needs another part.
#[derive(Default)]
struct DecodedBlock {
    /// See [`CompressedFile::cache_id`]. It is 0 while there is no block.
    cache_id: u64,
    block: u64,
    bytes: Vec<u8>,
}

thread_local! {
    static LAST_BLOCK: RefCell<DecodedBlock> = RefCell::default();
    /// Creating a decoder for each block would add a tenth to the time of a search.
    static ZSTD_DECODER: RefCell<zstd::bulk::Decompressor<'static>> = RefCell::default();
}

fn new_cache_id() -> u64 {
    static NEXT: AtomicU64 = AtomicU64::new(1);
    NEXT.fetch_add(1, Ordering::Relaxed)
}

/// The magic number at the start of a compressed segment. An uncompressed segment starts with the magic number of a
/// batch, and a single flipped bit cannot turn one into the other.
const MAGIC: [u8; 4] = *b"LZAK";
const HEADER_BYTES: usize = 24;
const BLOCK_HEADER_BYTES: usize = 12;
const POSITION_BYTES: usize = 8;

/// A segment's file. It reads as uncompressed data, even if it is compressed on disk.
#[derive(Clone)]
pub(crate) struct SegmentFile {
    /// The segment's uncompressed content. Each batch is at the same position whether or not the file is compressed.
    pub file: Arc<dyn DiskFile>,
    /// The size of the compressed file in bytes; `None` if the segment is not compressed.
    pub compressed_bytes: Option<u64>,
}

/// Opens a segment's file, compressed or not.
pub(crate) fn open(file: Arc<dyn DiskFile>) -> io::Result<SegmentFile> {
    let size = file.size()?;
    let raw = SegmentFile {
        file: file.clone(),
        compressed_bytes: None,
    };
    if size < 2 * HEADER_BYTES as u64 {
        return Ok(raw);
    }

    let header_at = |pos| -> io::Result<[u8; HEADER_BYTES]> {
        let mut bytes = [0; HEADER_BYTES];
        read_exact_at(&*file, &mut bytes, pos)?;
        Ok(bytes)
    };
    let first = header_at(0)?;
    if first.starts_with(&BATCH_MAGIC) {
        return Ok(raw);
    }
    let last = CompressedHeader::decode(&header_at(size - HEADER_BYTES as u64)?);
    let Some(header) = CompressedHeader::decode(&first).or(last) else {
        return Ok(raw);
    };

    let CompressedHeader {
        bytes,
        blocks,
        codec,
    } = header;
    // The table's position is computed from the file's size, so it is trusted only if the trailing header is intact.
    let table_position = if last == Some(header) {
        (size - HEADER_BYTES as u64).checked_sub(u64::from(blocks) * POSITION_BYTES as u64)
    } else {
        None
    };
    let blocks_end = table_position.unwrap_or(size);

    let file = Arc::new(CompressedFile {
        file,
        bytes,
        blocks,
        codec,
        cache_id: new_cache_id().into(),
        table_position,
        blocks_end,
        scanned_positions: OnceLock::new(),
    });
    Ok(SegmentFile {
        file,
        compressed_bytes: Some(size),
    })
}

/// The header of a compressed segment, which is stored at the beginning and at the end of its file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct CompressedHeader {
    bytes: u64,
    blocks: u32,
    codec: SegmentCodec,
}

impl CompressedHeader {
    /// Returns the header for a segment of this length, or `None` if the segment is too long to be compressed.
    fn for_len(bytes: u64, codec: SegmentCodec) -> Option<Self> {
        let blocks = u32::try_from(bytes.div_ceil(codec.block_bytes() as u64)).ok()?;
        Some(Self {
            bytes,
            blocks,
            codec,
        })
    }

    fn encode(self) -> [u8; HEADER_BYTES] {
        let mut header = [0; HEADER_BYTES];
        header[..4].copy_from_slice(&MAGIC);
        header[8..16].copy_from_slice(&self.bytes.to_le_bytes());
        header[16..20].copy_from_slice(&self.blocks.to_le_bytes());
        header[20..].copy_from_slice(&(self.codec as u32).to_le_bytes());
        let crc = crc32c::crc32c(&header[8..]);
        header[4..8].copy_from_slice(&crc.to_le_bytes());
        header
    }

    fn decode(header: &[u8; HEADER_BYTES]) -> Option<Self> {
        let is_intact =
            header.starts_with(&MAGIC) && read_u32(&header[4..]) == crc32c::crc32c(&header[8..]);
        let bytes = u64::from(read_u32(&header[8..])) | u64::from(read_u32(&header[12..])) << 32;
        let codec = [SegmentCodec::Lz4, SegmentCodec::Zstd]
            .into_iter()
            .find(|codec| *codec as u32 == read_u32(&header[20..]))?;
        let decoded = Self::for_len(bytes, codec)?;
        (is_intact && read_u32(&header[16..]) == decoded.blocks).then_some(decoded)
    }
}

/// Decodes the first four bytes as a little-endian `u32`; 0 if there are fewer.
fn read_u32(bytes: &[u8]) -> u32 {
    bytes
        .first_chunk()
        .map_or(0, |bytes| u32::from_le_bytes(*bytes))
}

/// A compressed segment file that decompresses on reading, so that readers see the original bytes.
struct CompressedFile {
    file: Arc<dyn DiskFile>,
    /// The length of the segment before compression.
    bytes: u64,
    blocks: u32,
    codec: SegmentCodec,
    /// Identifies this file in [`LAST_BLOCK`]. It changes when caches are evicted.
    cache_id: AtomicU64,
    /// The position of the block table; `None` if the end of the file is corrupt.
    table_position: Option<u64>,
    blocks_end: u64,
    /// The position of each block, found by scanning the file. Set only if the block table has turned out to be wrong.
    scanned_positions: OnceLock<Vec<Option<u64>>>,
}

impl CompressedFile {
    /// Returns the uncompressed size of a block in bytes.
    fn block_len(&self, block: u64) -> usize {
        let block_bytes = self.codec.block_bytes() as u64;
        (self.bytes - block * block_bytes).min(block_bytes) as usize
    }

    /// Returns the file positions of `blocks` consecutive blocks, starting with block number `from`, followed by the
    /// position where the last of them ends. The positions come from the block table. The result is empty if the table
    /// cannot be found.
    fn read_positions(&self, from: u64, blocks: u64) -> io::Result<Vec<u64>> {
        let Some(table_position) = self.table_position else {
            return Ok(Vec::new());
        };

        let has_next = from + blocks < u64::from(self.blocks);
        let mut count = usize::try_from(blocks).map_err(io::Error::other)?;
        if has_next {
            // The last block ends where the next one begins.
            count += 1;
        }
        let mut bytes = vec![0; count * POSITION_BYTES];
        read_exact_at(
            &*self.file,
            &mut bytes,
            table_position + from * POSITION_BYTES as u64,
        )?;

        let (entries, _) = bytes.as_chunks();
        let mut positions = Vec::with_capacity(entries.len() + 1);
        positions.extend(entries.iter().map(|entry| u64::from_le_bytes(*entry)));
        if !has_next {
            positions.push(self.blocks_end);
        }
        Ok(positions)
    }

    /// Returns the stored (compressed) size of block number `block`. The block is expected at the file
    /// position `position`. Returns `None` if it does not begin there.
    fn read_stored_len(&self, position: u64, block: u64) -> io::Result<Option<usize>> {
        let remaining = self
            .blocks_end
            .checked_sub(position.saturating_add(BLOCK_HEADER_BYTES as u64));
        let Some(remaining) = remaining else {
            return Ok(None);
        };

        let mut header = [0; BLOCK_HEADER_BYTES];
        read_exact_at(&*self.file, &mut header, position)?;
        Ok(self
            .stored_len(&header, block)
            .filter(|stored| *stored as u64 <= remaining))
    }

    /// Reads the stored (compressed) size of a block from the block header `header`. Returns `None` if `header` is not
    /// the header of the block with the number `block`.
    fn stored_len(&self, header: &[u8], block: u64) -> Option<usize> {
        let len = self.block_len(block);
        let stored = read_u32(header.get(8..)?) as usize;
        let is_match =
            u64::from(read_u32(header)) == block && read_u32(&header[4..]) as usize == len;
        (is_match && stored <= len).then_some(stored)
    }

    /// Finds the position of every block in the file. Each block is expected directly after the previous one. If it is
    /// not there, the position given in the block table is tried.
    fn scan_blocks(&self) -> io::Result<&[Option<u64>]> {
        if let Some(found) = self.scanned_positions.get() {
            return Ok(found);
        }

        let table = self.read_positions(0, u64::from(self.blocks))?;
        let mut found = Vec::new();
        let mut expected = Some(HEADER_BYTES as u64);
        for block in 0..u64::from(self.blocks) {
            let by_table = usize::try_from(block)
                .ok()
                .and_then(|block| table.get(block))
                .copied();
            let mut located = None;
            for position in [expected, by_table].into_iter().flatten() {
                if let Some(stored) = self.read_stored_len(position, block)? {
                    located = Some((position, stored));
                    break;
                }
            }

            found.push(located.map(|(position, _)| position));
            expected =
                located.map(|(position, stored)| position + (BLOCK_HEADER_BYTES + stored) as u64);
        }
        Ok(self.scanned_positions.get_or_init(|| found))
    }

    /// Decodes a block whose position in the block table is wrong or missing.
    fn decode_by_scan(&self, block: u64, into: &mut [u8]) -> io::Result<()> {
        let positions = self.scan_blocks()?;
        let position = usize::try_from(block)
            .ok()
            .and_then(|block| *positions.get(block)?);
        let stored = match position {
            Some(position) => self.read_stored_len(position, block)?,
            None => None,
        };
        let (Some(position), Some(stored)) = (position, stored) else {
            into.fill(0);
            return Ok(());
        };

        let mut bytes = vec![0; stored];
        read_exact_at(
            &*self.file,
            &mut bytes,
            position + BLOCK_HEADER_BYTES as u64,
        )?;
        self.codec.decode(&bytes, into);
        Ok(())
    }

    /// Decodes the blocks from `pos` on into `buffer`, and returns the number of bytes.
    fn decode_at(&self, buffer: &mut [u8], pos: u64) -> io::Result<usize> {
        let read_len = (buffer.len() as u64).min(self.bytes.saturating_sub(pos));
        if read_len == 0 {
            return Ok(0);
        }

        let block_bytes = self.codec.block_bytes();
        let first = pos / block_bytes as u64;
        let end_block = (pos + read_len)
            .div_ceil(block_bytes as u64)
            .min(first + (READ_BYTES_MAX / block_bytes) as u64);
        let positions = self.read_positions(first, end_block - first)?;
        let from = positions.first().copied().unwrap_or_default();
        let end = positions.last().copied().unwrap_or_default();
        let is_plausible = positions.is_sorted()
            && end <= self.blocks_end
            && end - from <= (end_block - first) * (BLOCK_HEADER_BYTES + block_bytes) as u64;
        let len = if is_plausible {
            usize::try_from(end - from).unwrap_or(0)
        } else {
            0
        };
        let mut encoded = ReadBuffer::new(len);
        read_exact_at(&*self.file, encoded.as_mut(), from)?;

        let mut filled = 0;
        let mut scratch = Vec::new();
        for (nth, block) in (first..end_block).enumerate() {
            let position = positions.get(nth).copied().unwrap_or(u64::MAX);
            let len = self.block_len(block);
            let skip = ((pos + filled as u64) % block_bytes as u64) as usize;
            let take = (len - skip).min(buffer.len() - filled);
            let target = if take == len {
                &mut buffer[filled..filled + take]
            } else {
                scratch.resize(len, 0);
                &mut scratch[..]
            };

            let start = usize::try_from(position.wrapping_sub(from)).unwrap_or(usize::MAX);
            let header = encoded
                .as_ref()
                .get(start..)
                .and_then(|rest| rest.split_at_checked(BLOCK_HEADER_BYTES));
            let stored =
                header.and_then(|(header, rest)| rest.get(..self.stored_len(header, block)?));
            match stored {
                Some(stored) => self.codec.decode(stored, target),
                None => self.decode_by_scan(block, target)?,
            }

            if take < len {
                buffer[filled..filled + take].copy_from_slice(&scratch[skip..skip + take]);
            }
            filled += take;
        }
        Ok(filled)
    }

    /// Like [`Self::decode_at`], but keeps the decoded block for the thread's next read.
    fn read_cached(&self, buffer: &mut [u8], pos: u64) -> io::Result<usize> {
        let block_bytes = self.codec.block_bytes() as u64;
        let block = pos / block_bytes;
        let cache_id = self.cache_id.load(Ordering::Relaxed);
        LAST_BLOCK.with_borrow_mut(|last| {
            if last.cache_id != cache_id || last.block != block {
                last.cache_id = 0;
                last.bytes.resize(self.block_len(block), 0);
                self.decode_at(&mut last.bytes, block * block_bytes)?;
                last.cache_id = cache_id;
                last.block = block;
            }

            let rest = &last.bytes[(pos % block_bytes) as usize..];
            let len = rest.len().min(buffer.len());
            buffer[..len].copy_from_slice(&rest[..len]);
            Ok(len)
        })
    }
}

impl DiskFile for CompressedFile {
    fn size(&self) -> io::Result<u64> {
        Ok(self.bytes)
    }

    fn read_at(&self, buffer: &mut [u8], pos: u64) -> io::Result<usize> {
        if self.codec == SegmentCodec::Zstd && pos < self.bytes {
            self.read_cached(buffer, pos)
        } else {
            self.decode_at(buffer, pos)
        }
    }

    fn evict_cache(&self) {
        self.cache_id.store(new_cache_id(), Ordering::Relaxed);
        self.file.evict_cache();
    }

    fn write_at(&self, _: &[IoSlice<'_>], _: u64) -> io::Result<usize> {
        Err(read_only_error())
    }

    fn sync(&self) -> io::Result<()> {
        self.file.sync()
    }

    fn set_size(&self, _: u64) -> io::Result<()> {
        Err(read_only_error())
    }

    fn preallocate(&self, _: u64, _: u64) -> io::Result<()> {
        Err(read_only_error())
    }
}

fn read_only_error() -> io::Error {
    io::Error::new(
        io::ErrorKind::ReadOnlyFilesystem,
        "a compressed segment cannot be written to",
    )
}

#[cfg(test)]
mod tests {
    use std::path::{Path, PathBuf};

    use proptest::prelude::*;

    use super::write::stage_compressed;
    use super::*;
    use crate::disk::MemoryDisk;

    const PATH: &str = "/d/00000000000000000000.log";

    fn staged_path() -> PathBuf {
        Path::new(PATH).with_extension("7.new")
    }

    /// Returns the content of a file, and a disk with a compressed copy of it. The content consists
    /// of `runs`, each given as a byte and a length. Most runs repeat their byte, which compresses
    /// well. Runs of a byte below 16 hold random bytes instead, which do not compress.
    fn compressed_copy(runs: &[(u8, usize)], codec: SegmentCodec) -> (Vec<u8>, MemoryDisk) {
        let mut content = Vec::new();
        for (byte, len) in runs {
            let mut noise = u32::from(*byte).wrapping_mul(2_654_435_761) + 1;
            for _ in 0..*len {
                noise = noise.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
                content.push(if *byte < 16 {
                    (noise >> 24) as u8
                } else {
                    *byte
                });
            }
        }

        let disk = MemoryDisk::new();
        let shared = disk.shared();
        let file = shared.create(Path::new(PATH)).expect("created");
        crate::disk::write_all_at(&*file, &mut [IoSlice::new(&content)], 0).expect("written");
        let len = content.len() as u64;
        stage_compressed(&*shared, Path::new(PATH), 7, &*file, len, codec).expect("compressed");
        (content, disk)
    }

    fn runs() -> impl Strategy<Value = Vec<(u8, usize)>> {
        prop::collection::vec((any::<u8>(), 1_usize..20_000), 1..30)
    }

    fn codecs() -> impl Strategy<Value = SegmentCodec> {
        prop_oneof![Just(SegmentCodec::Lz4), Just(SegmentCodec::Zstd)]
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 100, failure_persistence: None, ..ProptestConfig::default() })]

        #[test]
        fn every_range_round_trips(
            runs in runs(),
            codec in codecs(),
            ranges in prop::collection::vec((any::<prop::sample::Index>(), 1_usize..400_000), 1..20),
        ) {
            let (content, disk) = compressed_copy(&runs, codec);
            let Ok(file) = disk.shared().open(&staged_path()) else {
                // No compressed copy is made if it would save too little space. Such an input leaves nothing to check.
                return Ok(());
            };
            let opened = open(file).expect("opened");
            let on_disk = disk.contents(&staged_path()).map(|bytes| bytes.len() as u64);
            prop_assert_eq!(opened.compressed_bytes, on_disk);
            prop_assert_eq!(opened.file.size().expect("size"), content.len() as u64);
            for (pos, len) in ranges {
                let pos = pos.index(content.len());
                let len = len.min(content.len() - pos);
                let mut bytes = vec![1; len];
                read_exact_at(&*opened.file, &mut bytes, pos as u64).expect("read");
                prop_assert!(bytes == content[pos..pos + len]);
            }
            prop_assert_eq!(opened.file.read_at(&mut [0; 9], content.len() as u64).expect("read"), 0);
        }

        #[test]
        fn a_corrupt_file_reads_fully_and_deterministically(
            runs in runs(),
            codec in codecs(),
            corruption in prop::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 1..60),
            truncate_at in prop::option::of(any::<prop::sample::Index>()),
        ) {
            let (_, disk) = compressed_copy(&runs, codec);
            let path = staged_path();
            let Some(len) = disk.contents(&path).map(|bytes| bytes.len()) else { return Ok(()) };
            let file = disk.shared().open(&path).expect("exists");
            for (pos, byte) in corruption {
                file.write_at(&[IoSlice::new(&[byte])], pos.index(len) as u64).expect("written");
            }
            if let Some(truncate_at) = truncate_at {
                file.set_size(truncate_at.index(len) as u64).expect("cut");
            }
            let found = open(file).expect("opened");
            let size = found.file.size().expect("size");
            let mut whole = vec![0; usize::try_from(size).expect("fits usize")];
            read_exact_at(&*found.file, &mut whole, 0).expect("read");
            let mut halves = vec![0; whole.len()];
            let (one, other) = halves.split_at_mut(whole.len() / 2);
            read_exact_at(&*found.file, one, 0).expect("read");
            read_exact_at(&*found.file, other, size / 2).expect("read");
            prop_assert!(whole == halves);
        }
    }
}
