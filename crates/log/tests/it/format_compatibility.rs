//! Pins the format of the log's files, which is version 1. `tests/fixtures/v1` changes only with that version.
//!
//! It holds the entries 0 to 59 as [`entry`] returns them, in segments of 2 KiB. It is purged up to
//! entry 7, and has a vote, a saved committed position and a checkpoint.

use std::path::{Path, PathBuf};

use aklight_common::record::RecordBatch;
use aklight_common::{Offset, RaftIndex, Term};
use aklight_log::{Batch, BatchKind, LogOptions};

use crate::support::*;

const ENTRIES: u64 = 60;
const PURGED: u64 = 7;

fn fixture_dir() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures/v1")
}

/// Returns the batch that was appended as entry `index`.
fn entry(index: u64) -> Batch {
    let term = 1 + index / 20;
    let other = |kind, body| Batch::new(RaftIndex(index), Term(term), kind, body);
    match index % 10 {
        0 => blank(index, term),
        5 => other(
            BatchKind::Membership,
            RecordBatch::opaque(format!("members {index}")),
        ),
        7 => other(
            BatchKind::Command,
            RecordBatch {
                first_time_us: index * 1000,
                last_time_us: index * 1000,
                ..RecordBatch::opaque(format!("command {index}"))
            },
        ),
        n => records_on(&format!("fixture/topic{n}"), index, term, 3, 40),
    }
}

fn options() -> LogOptions {
    LogOptions {
        segment_bytes: 2048,
        preallocate_bytes: 0,
        ..LogOptions::default()
    }
}

fn records_before(index: u64) -> u64 {
    (0..index)
        .map(|index| u64::from(entry(index).header.records))
        .sum()
}

/// Copies the fixture to a directory of its own, because opening a log writes to it.
fn copy_fixture() -> tempfile::TempDir {
    let temp_dir = tempfile::tempdir().expect("a directory");
    for file in std::fs::read_dir(fixture_dir()).expect("the fixture is there") {
        let path = file.expect("readable").path();
        let name = path.file_name().expect("a file");
        std::fs::copy(&path, temp_dir.path().join(name)).expect("copied");
    }
    temp_dir
}

#[test]
fn a_version_1_directory_can_be_opened_read_and_appended_to() {
    let temp_dir = copy_fixture();
    let (log, report) = open_real(temp_dir.path(), options());
    assert!(report.is_clean() && report.torn.is_none(), "{report:?}");
    assert_eq!(
        report.indexes_rebuilt,
        Vec::<PathBuf>::new(),
        "its index files are used"
    );
    assert!(report.segments >= 3);

    let bounds = log.bounds();
    assert_eq!(bounds.purged, Some((Term(1), RaftIndex(PURGED))));
    assert_eq!(bounds.last, Some((Term(3), RaftIndex(ENTRIES - 1))));
    assert_eq!(bounds.start_offset, Offset(records_before(PURGED + 1)));
    assert_eq!(bounds.end_offset, Offset(records_before(ENTRIES)));

    let read = read_intact(&log);
    assert_eq!(read.len() as u64, ENTRIES - 1 - PURGED);
    for (index, batch) in (PURGED + 1..).zip(&read) {
        assert!(is_same(batch, &entry(index)), "entry {index}");
        assert_eq!(batch.header.base_offset, Offset(records_before(index)));
        assert_eq!(
            batch.records().count() as u64,
            u64::from(entry(index).header.records)
        );
    }

    assert_eq!(log.read_vote(), Some(b"vote of version 1".to_vec()));
    assert_eq!(log.read_committed(), Some(b"committed 59".to_vec()));
    let checkpoint = log.read_checkpoint().expect("readable");
    assert_eq!(
        checkpoint,
        Some((RaftIndex(50), b"checkpoint of version 1".to_vec()))
    );

    let counts = log
        .topic_counts_before(RaftIndex(ENTRIES))
        .expect("counted");
    assert_eq!(counts.get("fixture/topic3"), Some(&15));

    append(&log, (ENTRIES..ENTRIES + 40).map(entry).collect()).expect("appended");
    log.close();
    let (log, report) = open_real(temp_dir.path(), options());
    assert!(report.is_clean());
    assert_eq!(read_intact(&log).len() as u64, ENTRIES + 39 - PURGED);
}

#[test]
fn version_1_index_files_match_rebuilt_ones() {
    let rebuilt_dir = copy_fixture();
    let index_files = |dir: &Path| -> Vec<(PathBuf, Vec<u8>)> {
        let files = std::fs::read_dir(dir)
            .expect("exists")
            .map(|f| f.expect("readable").path());
        let mut found: Vec<_> = files
            .filter(|path| path.extension().is_some_and(|e| e == "index"))
            .map(|path| {
                (
                    path.file_name().expect("a file").into(),
                    std::fs::read(&path).expect("read"),
                )
            })
            .collect();
        found.sort();
        found
    };

    let before = index_files(&fixture_dir());
    assert!(before.len() >= 2);
    for (name, _) in &before {
        std::fs::remove_file(rebuilt_dir.path().join(name)).expect("removed");
    }

    let (_, report) = open_real(rebuilt_dir.path(), options());
    assert_eq!(report.indexes_rebuilt.len(), before.len());
    assert_eq!(index_files(rebuilt_dir.path()), before);
}
