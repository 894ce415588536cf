//! Tests a failing disk, corrupt files, and the removal of files.

use std::path::Path;

use aklight_common::budget::Budget;
use aklight_log::{Disk, MemoryDisk};
use aklight_tsdb::{DAY_MS, TsdbError};

use crate::{ALL, START_MS, append, compact, content, flush, labels, open, select};

fn wave(from: i64) -> impl Iterator<Item = (i64, f64)> {
    (from..from + 300).map(|n| (START_MS + n * DAY_MS / 200 + n % 3, (n * n % 97) as f64))
}

#[test]
fn a_flush_or_compaction_that_fails_at_any_step_loses_nothing() {
    for operations in 0.. {
        let disk = MemoryDisk::new();
        let tsdb = open(&disk);
        append(&tsdb, &labels("m", 1), wave(0));
        flush(&tsdb);
        append(&tsdb, &labels("m", 1), wave(100));

        let expected = content(&tsdb).expect("readable");
        let saved = tsdb.manifest();
        disk.stop_after(operations);
        let is_flushed = tsdb.flush(START_MS, &|| false).is_ok();
        let is_complete = is_flushed && compact(&tsdb).is_ok();
        disk.clear_faults();
        assert_eq!(content(&tsdb).expect("readable"), expected);
        assert_eq!(
            tsdb.manifest().next_offset,
            if is_flushed { 2 } else { saved.next_offset }
        );

        let restarted = open(&disk.crash(operations as u64));
        restarted.restore(&tsdb.manifest());
        let unflushed = if is_flushed {
            Vec::new()
        } else {
            wave(100).collect()
        };
        append(&restarted, &labels("m", 1), unflushed);
        assert_eq!(content(&restarted).expect("readable"), expected);

        flush(&tsdb);
        compact(&tsdb)
            .and_then(|()| Ok(tsdb.remove_unused()?))
            .expect("the disk works");
        assert_eq!(
            (content(&tsdb).expect("readable"), disk.files().len()),
            (expected, 2)
        );

        if is_complete {
            return assert!(operations > 10);
        }
    }
}

#[test]
fn a_flipped_bit_or_a_missing_file_is_an_error_that_names_the_day() {
    let disk = MemoryDisk::new();
    let tsdb = open(&disk);
    append(&tsdb, &labels("m", 1), wave(0).take(200));
    flush(&tsdb);
    let manifest = tsdb.manifest();
    let path = Path::new("/p").join(manifest.blocks[0].file_name());
    let check = || {
        let tsdb = open(&disk);
        tsdb.restore(&manifest);
        let error = content(&tsdb)
            .and_then(|_| tsdb.label_texts(None, ALL, &Budget::unlimited(), &mut |_| {}))
            .expect_err("corrupt");
        assert!(
            matches!(error, TsdbError::Corrupt(_))
                && error.to_string().contains("samples of 2026-12-01"),
            "{error}"
        );
        assert_eq!(tsdb.corrupt_blocks(), manifest.blocks);
    };

    for byte in 0..manifest.blocks[0].bytes as usize {
        disk.flip_bit(&path, 8 * byte + byte % 8);
        check();
        disk.flip_bit(&path, 8 * byte + byte % 8);
    }
    disk.remove(&path).expect("it exists");
    check();
}

#[test]
fn a_running_query_keeps_the_files_that_retention_has_removed() {
    let disk = MemoryDisk::new();
    let tsdb = open(&disk);
    append(&tsdb, &labels("m", 1), wave(0));
    flush(&tsdb);
    let selected = select(&tsdb, &[]).expect("readable");
    tsdb.replace(|block| block.day() == START_MS / DAY_MS, &[]);
    tsdb.remove_unused().expect("the disk works");
    assert_eq!(content(&tsdb).expect("readable").len(), 100);
    assert_eq!(
        (
            selected[0].samples(&ALL).expect("readable").times.len(),
            disk.files().len()
        ),
        (300, 2)
    );

    drop(selected);
    assert!(tsdb.may_have_unused_files());
    tsdb.remove_unused().expect("the disk works");
    assert_eq!(
        (disk.files().len(), tsdb.may_have_unused_files()),
        (1, false)
    );
}
