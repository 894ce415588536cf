//! Checks that no content of a block's file makes the series store panic.
//!
//! A checksum would reject almost every mutation before it reaches a decoder. So the input changes bytes of a valid
//! block, and the checksums of its frames are then corrected. `FUZZ_SECONDS` sets the duration.
#![allow(clippy::disallowed_methods, reason = "tests use real files and time")]

use std::io::IoSlice;
use std::ops::{Range, RangeInclusive};
use std::panic::AssertUnwindSafe;
use std::path::Path;
use std::sync::Arc;

use aklight_common::budget::Budget;
use aklight_common::labels::{Labels, NAME};
use aklight_log::disk::{read_exact_at, write_all_at};
use aklight_log::{Disk, MemoryDisk};
use aklight_tsdb::{BlockCache, DAY_MS, Manifest, SeriesSet, TOPIC, Tsdb, TsdbError};

/// The day of the block, with which the checksums of its frames begin.
const DAY: u32 = 1;

const DIR: &str = "/p";
const ALL: RangeInclusive<i64> = i64::MIN..=i64::MAX;

fn open(disk: &MemoryDisk) -> Tsdb {
    disk.create_dir_all(Path::new(DIR)).expect("a directory");
    Tsdb::new(
        disk.shared(),
        DIR.into(),
        Arc::new(BlockCache::new(1 << 16)),
    )
}

/// Returns a block with each kind of column.
fn valid_block() -> (Manifest, Vec<u8>) {
    let disk = MemoryDisk::new();
    let tsdb = open(&disk);
    let mut appender = tsdb.appender();
    appender.begin_record(0, DAY_MS);
    let series = |name| Labels::new([(NAME, name), (TOPIC, "t")]);
    for nth in 0..300_i32 {
        let ms = i64::from(DAY) * DAY_MS + i64::from(nth * 15_000 + nth % 7);
        let number = f64::from(nth);
        for (name, value) in [
            ("constant", 1.0),
            ("decimal", number / 10.0),
            ("float", (number - 1.0).sqrt()),
        ] {
            appender.append(series(name).encoded(), ms, value);
        }
        appender.append_object(series("text").encoded(), ms, &[b'a'; 3][..nth as usize % 4]);
    }

    drop(appender);
    tsdb.flush(DAY_MS, &|| false).expect("in memory");
    let manifest = tsdb.manifest();
    let path = Path::new(DIR).join(manifest.blocks[0].file_name());
    let mut bytes = vec![0; manifest.blocks[0].bytes as usize];
    disk.open(&path)
        .and_then(|file| read_exact_at(&*file, &mut bytes, 0))
        .expect("it exists");
    (manifest, bytes)
}

/// Returns the contents of the frames. Each follows its checksum.
fn find_frames(block: &[u8]) -> Vec<Range<usize>> {
    let mut frames = Vec::new();
    let mut start = 4;
    for end in 5..=block.len() {
        if start < end
            && block[start - 4..start]
                == crc32c::crc32c_append(DAY, &block[start..end]).to_le_bytes()
        {
            frames.push(start..end);
            start = end + 4;
        }
    }
    frames
}

/// Reads everything, and merges the block with a late sample.
fn read_all(tsdb: &Tsdb) -> Result<(), TsdbError> {
    let mut set = SeriesSet::new(ALL.into(), Budget::unlimited());
    tsdb.label_texts(None, ALL, &Budget::unlimited(), &mut |_| {})?;
    tsdb.select(&[], &mut set)?;
    for series in set.into_series() {
        let samples = series.samples(&ALL)?;
        for (_, value) in samples.iter() {
            _ = samples.object(value);
        }
        series.last(&ALL)?;
    }

    let mut appender = tsdb.appender();
    appender.begin_record(1, DAY_MS);
    appender.append(
        Labels::new([(NAME, "decimal"), (TOPIC, "t")]).encoded(),
        DAY_MS + 1,
        0.0,
    );
    drop(appender);
    tsdb.flush(DAY_MS, &|| false)?;
    for compaction in tsdb.compactions(i64::MAX) {
        compaction.run(&|| false)?;
    }
    Ok(())
}

#[test]
fn mutated_blocks() {
    let (manifest, valid) = valid_block();
    let frames = find_frames(&valid);
    assert_eq!(frames.last().map(|frame| frame.end + 8), Some(valid.len()));
    let manifest = AssertUnwindSafe(manifest);
    bolero::check!()
        .with_test_time(crate::duration())
        .with_max_len(12)
        .for_each(|input: &[u8]| {
            let mut block = valid.clone();
            for &[high, low, byte] in input.as_chunks().0 {
                block[usize::from(u16::from_be_bytes([high, low])) % valid.len()] = byte;
            }
            for frame in &frames {
                let crc = crc32c::crc32c_append(DAY, &block[frame.clone()]);
                block[frame.start - 4..frame.start].copy_from_slice(&crc.to_le_bytes());
            }

            let disk = MemoryDisk::new();
            let tsdb = open(&disk);
            let file = disk
                .create(&Path::new(DIR).join(manifest.blocks[0].file_name()))
                .expect("in memory");
            write_all_at(&*file, &mut [IoSlice::new(&block)], 0).expect("in memory");
            tsdb.restore(&manifest);
            let result = read_all(&tsdb);
            assert!(result.is_ok() || block != valid, "{result:?}");
        });
}
