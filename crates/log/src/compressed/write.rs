//! Compresses a segment, and decompresses one that must become writable again.
//!
//! Both operations write the new file next to the old one, sync it and then rename it. The rename is the only change to
//! the log. So a crash leaves either the old file or the new one, and both hold the same batches.

use std::io::{self, IoSlice};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::{BLOCK_HEADER_BYTES, CompressedHeader, HEADER_BYTES, SegmentCodec, SegmentFile, open};
use crate::disk::{Disk, DiskFile, read_exact_at, write_all_at};
use crate::double_write::temp_path;

/// The maximum size of a compressed segment, in percent of its original size. A segment that does not
/// shrink to this size stays uncompressed, because the space saved would not be worth the slower reads.
const COMPRESSED_PERCENT_MAX: u64 = 80;

/// About this many blocks, spread over the whole segment, are compressed first to estimate how much compression would
/// save.
const SAMPLE_BLOCKS: u64 = 16;

/// On logs, this level saves a tenth more than the default of 3, in three times the time. Decoding is as fast.
const ZSTD_LEVEL: i32 = 6;

/// About how many bytes are written at once.
const WRITE_BYTES: usize = 1 << 20;

/// A compressed segment that is written but has not yet replaced the original.
pub(crate) struct StagedSegment {
    file: SegmentFile,
    temp_path: PathBuf,
}

impl StagedSegment {
    pub(crate) fn file(&self) -> &dyn DiskFile {
        &*self.file.file
    }

    /// Returns the size of the compressed file in bytes.
    pub(crate) fn bytes(&self) -> u64 {
        self.file.compressed_bytes.unwrap_or(u64::MAX)
    }

    /// Replaces the original segment with the compressed one. The caller syncs the directory.
    pub(crate) fn install(self, disk: &dyn Disk, path: &Path) -> io::Result<SegmentFile> {
        disk.rename(&self.temp_path, path)
            .inspect_err(|_| discard(disk, &self.temp_path))?;
        Ok(self.file)
    }

    /// Removes the compressed file.
    pub(crate) fn discard(self, disk: &dyn Disk) {
        discard(disk, &self.temp_path);
    }
}

/// Removes a new file that is not yet part of the log. If that fails, the file is removed when the log is next opened.
fn discard(disk: &dyn Disk, temp_path: &Path) {
    let _ = disk.remove(temp_path);
}

/// Writes a compressed copy of a segment into the segment's directory, and syncs the copy. If compression saves too
/// little, returns `None` and leaves no file. `now_us` makes the file's name unique. This matters when a broker
/// restarts within the same process, because a compression from before the restart may still be running.
pub(crate) fn stage_compressed(
    disk: &dyn Disk,
    path: &Path,
    now_us: u64,
    source: &dyn DiskFile,
    bytes: u64,
    codec: SegmentCodec,
) -> io::Result<Option<StagedSegment>> {
    let Some(header) = CompressedHeader::for_len(bytes, codec) else {
        return Ok(None);
    };
    let temp_path = path.with_extension(format!("{now_us}.new"));
    let file =
        write(disk, &temp_path, source, header).inspect_err(|_| discard(disk, &temp_path))?;

    let staged = StagedSegment { file, temp_path };
    if saves_enough(staged.bytes(), bytes) {
        return Ok(Some(staged));
    }
    staged.discard(disk);
    Ok(None)
}

/// Replaces a compressed segment with an uncompressed file that can be written to. The file holds the first `bytes`
/// bytes of the segment.
pub(crate) fn decompress(
    disk: &dyn Disk,
    path: &Path,
    source: &dyn DiskFile,
    bytes: u64,
) -> io::Result<Arc<dyn DiskFile>> {
    let temp_path = temp_path(path);
    let file = copy(disk, &temp_path, source, bytes).inspect_err(|_| discard(disk, &temp_path))?;
    disk.rename(&temp_path, path)
        .inspect_err(|_| discard(disk, &temp_path))?;
    disk.sync_dir(path.parent().unwrap_or(Path::new(".")))?;
    Ok(file)
}

fn copy(
    disk: &dyn Disk,
    temp_path: &Path,
    source: &dyn DiskFile,
    bytes: u64,
) -> io::Result<Arc<dyn DiskFile>> {
    let file = disk.create(temp_path)?;
    let mut pos = 0;
    while pos < bytes {
        let len = usize::try_from(bytes - pos)
            .map_or(WRITE_BYTES, |remaining| remaining.min(WRITE_BYTES));
        let mut chunk = vec![0; len];
        read_exact_at(source, &mut chunk, pos)?;
        write_all_at(&*file, &mut [IoSlice::new(&chunk)], pos)?;
        pos += len as u64;
    }
    file.sync()?;
    Ok(file)
}

fn saves_enough(compressed: u64, bytes: u64) -> bool {
    compressed * 100 <= bytes * COMPRESSED_PERCENT_MAX
}

/// Estimates the compressed size of a segment from a few blocks spread over it. Returns `None` if compression saves too
/// little.
pub(crate) fn estimate_size(
    source: &dyn DiskFile,
    bytes: u64,
    codec: SegmentCodec,
) -> io::Result<Option<u64>> {
    let Some(header) = CompressedHeader::for_len(bytes, codec) else {
        return Ok(None);
    };

    let step = (u64::from(header.blocks) / SAMPLE_BLOCKS).max(1);
    let step = usize::try_from(step).unwrap_or(usize::MAX);
    let mut block = BlockEncoder::default();
    let mut raw_bytes = 0_u64;
    let mut stored_bytes = 0_u64;
    for number in (0..u64::from(header.blocks)).step_by(step) {
        let stored = block.encode(source, header, number)?.len() - BLOCK_HEADER_BYTES;
        raw_bytes += block.raw.len() as u64;
        stored_bytes += stored as u64;
    }

    let saves_enough = saves_enough(stored_bytes, raw_bytes);
    Ok(saves_enough.then(|| bytes.saturating_mul(stored_bytes) / raw_bytes.max(1)))
}

fn write(
    disk: &dyn Disk,
    temp_path: &Path,
    source: &dyn DiskFile,
    header: CompressedHeader,
) -> io::Result<SegmentFile> {
    let file = disk.create(temp_path)?;
    let mut out = header.encode().to_vec();
    let mut pos = 0;
    let mut table = Vec::new();
    let mut block = BlockEncoder::default();
    let mut flush = |out: &mut Vec<u8>| {
        write_all_at(&*file, &mut [IoSlice::new(out)], pos)?;
        pos += out.len() as u64;
        out.clear();
        io::Result::Ok(())
    };

    let mut position = HEADER_BYTES as u64;
    for number in 0..u64::from(header.blocks) {
        let stored = block.encode(source, header, number)?;
        table.extend_from_slice(&position.to_le_bytes());
        position += stored.len() as u64;
        out.extend_from_slice(stored);
        if out.len() >= WRITE_BYTES {
            flush(&mut out)?;
        }
    }

    out.extend_from_slice(&table);
    out.extend_from_slice(&header.encode());
    flush(&mut out)?;
    file.sync()?;
    open(file)
}

/// The buffers for encoding a block, which are reused for the next one.
#[derive(Default)]
struct BlockEncoder {
    raw: Vec<u8>,
    stored: Vec<u8>,
}

impl BlockEncoder {
    /// Reads block `number` from `source`, and returns it in the format of the compressed file, with the block's
    /// header.
    fn encode(
        &mut self,
        source: &dyn DiskFile,
        header: CompressedHeader,
        number: u64,
    ) -> io::Result<&[u8]> {
        let block_bytes = header.codec.block_bytes() as u64;
        let pos = number * block_bytes;
        let len = (header.bytes - pos).min(block_bytes) as usize;
        self.raw.resize(len, 0);
        read_exact_at(source, &mut self.raw, pos)?;
        self.stored.resize(
            BLOCK_HEADER_BYTES + lz4_flex::block::get_maximum_output_size(len),
            0,
        );

        let (block_header, body) = self.stored.split_at_mut(BLOCK_HEADER_BYTES);
        let compressed_len = match header.codec {
            SegmentCodec::Lz4 => lz4_flex::block::compress_into(&self.raw, body).ok(),
            SegmentCodec::Zstd => zstd::bulk::compress_to_buffer(&self.raw, body, ZSTD_LEVEL).ok(),
        };
        let compressed_len = compressed_len.unwrap_or(len);
        let stored = if compressed_len < len {
            compressed_len
        } else {
            body[..len].copy_from_slice(&self.raw);
            len
        };

        let values = [number, len as u64, stored as u64];
        for (field, value) in block_header.chunks_mut(4).zip(values) {
            // Each value fits into a `u32`: `CompressedHeader::for_len` limits the block's `number`, and the two
            // lengths are at most that of a block.
            field.copy_from_slice(&(value as u32).to_le_bytes());
        }
        Ok(&self.stored[..BLOCK_HEADER_BYTES + stored])
    }
}
