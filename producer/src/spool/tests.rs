//! Tests of the spool in a real directory.

use std::assert_matches;

use super::*;

fn open(dir: &tempfile::TempDir) -> Spool {
    Spool::open(dir.path(), SPOOL_BYTES_MIN).expect("opened")
}

fn append(spool: &mut Spool, sequences: impl IntoIterator<Item = u64>) -> u64 {
    for n in sequences {
        spool.append(&OutgoingRecord::example(n)).expect("written");
    }
    spool
        .take_evicted()
        .iter()
        .map(|evicted| evicted.unloaded)
        .sum()
}

fn load_all(spool: &mut Spool) -> Vec<u64> {
    let mut sequences = Vec::new();
    loop {
        let records = spool.load_next();
        if records.is_empty() {
            return sequences;
        }
        sequences.extend(records.iter().map(|record| record.sequence));
    }
}

fn count_segments(dir: &tempfile::TempDir) -> usize {
    let paths = fs::read_dir(dir.path())
        .expect("listed")
        .map(|entry| entry.expect("an entry").path());
    paths
        .filter(|path| {
            path.extension()
                .is_some_and(|extension| extension == EXTENSION)
        })
        .count()
}

#[test]
fn a_restart_finds_unacknowledged_records_in_order() {
    let dir = tempfile::tempdir().expect("a directory");
    append(&mut open(&dir), 1..=3);
    append(&mut open(&dir), 10..=12);
    let mut spool = open(&dir);
    assert_eq!(spool.unloaded(), 6);
    assert_eq!(spool.last_sequence(), Some(12));
    assert_eq!(load_all(&mut spool), [1, 2, 3, 10, 11, 12]);
}

#[test]
fn a_segment_is_deleted_only_when_fully_acknowledged() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut spool = open(&dir);
    append(&mut spool, 1..=3);
    assert_eq!(load_all(&mut spool), [1, 2, 3]);

    append(&mut spool, [4]);
    spool.ack(1);
    spool.ack(3);
    assert_eq!(count_segments(&dir), 2);

    spool.ack(2);
    assert_eq!(
        count_segments(&dir),
        1,
        "record 4 is in a segment of its own"
    );
    drop(spool);
    assert_eq!(load_all(&mut open(&dir)), [4]);
}

#[test]
fn a_full_spool_evicts_and_counts_its_oldest_records() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut spool = open(&dir);
    let lost = append(&mut spool, 1..=5000);
    assert!(lost > 0);
    assert!(spool.bytes() <= SPOOL_BYTES_MIN, "{}", spool.bytes());

    let remaining = load_all(&mut spool);
    assert_eq!(remaining, (lost + 1..=5000).collect::<Vec<_>>());
    assert!(
        remaining.len() > 500,
        "an eviction takes an eighth at most: {}",
        remaining.len()
    );
}

#[test]
fn evicting_a_loaded_segment_reports_its_last_sequence() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut spool = open(&dir);
    append(&mut spool, 1..=10);
    assert_eq!(spool.load_next().len(), 10);

    for n in 11..=2000 {
        spool.append(&OutgoingRecord::example(n)).expect("written");
    }
    assert_eq!(
        spool.take_evicted().first(),
        Some(&EvictedSegment {
            last: 10,
            unloaded: 0
        })
    );
}

#[test]
fn the_sequences_of_a_segment_stay_within_half_the_window() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut spool = open(&dir);
    append(&mut spool, [1, SEGMENT_SPAN_MAX, SEGMENT_SPAN_MAX + 1]);
    assert_eq!(count_segments(&dir), 2);
}

#[test]
fn in_flight_records_are_loaded_only_after_a_restart() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut spool = open(&dir);
    append(&mut spool, [20, 21]);
    spool
        .save_in_flight(&[7, 9].map(OutgoingRecord::example))
        .expect("written");
    append(&mut spool, [22]);
    assert_eq!(load_all(&mut spool), [20, 21, 22]);

    drop(spool);
    let mut spool = open(&dir);
    assert_eq!(load_all(&mut spool), [7, 9, 20, 21, 22]);
    for n in [7, 9, 20, 21, 22] {
        spool.ack(n);
    }
    assert_eq!(count_segments(&dir), 0);
}

#[test]
fn the_directory_is_locked_by_one_process() {
    let dir = tempfile::tempdir().expect("a directory");
    let _first = open(&dir);
    let error = Spool::open(dir.path(), SPOOL_BYTES_MIN).expect_err("locked");
    assert_matches!(error, SpoolError::Locked(_), "{error}");
}

#[test]
fn an_unusable_directory_is_named_in_the_error() {
    let dir = tempfile::tempdir().expect("a directory");
    let file = dir.path().join("file");
    fs::write(&file, "").expect("written");
    let error = Spool::open(&file.join("spool"), SPOOL_BYTES_MIN).expect_err("no directory");
    assert_matches!(&error, SpoolError::Unusable { .. }, "{error}");
    assert!(error.to_string().contains("file/spool"), "{error}");
}

#[test]
fn a_torn_tail_is_skipped_and_a_corrupt_file_is_renamed() {
    let dir = tempfile::tempdir().expect("a directory");
    append(&mut open(&dir), 1..=3);
    let path = dir.path().join(file_name(1, "p.1"));
    let bytes = fs::read(&path).expect("read");
    fs::write(&path, &bytes[..bytes.len() - 1]).expect("truncated");
    fs::write(
        dir.path().join("00000000000000000009.p.1.spool"),
        "garbage!",
    )
    .expect("written");
    let mut spool = open(&dir);
    assert_eq!(load_all(&mut spool), [1, 2]);
    assert!(dir.path().join("00000000000000000009.p.1.damaged").exists());
}

#[test]
fn segments_keep_their_producer_id() {
    let dir = tempfile::tempdir().expect("a directory");
    let record_from = |producer_id: &str, sequence| OutgoingRecord {
        producer_id: producer_id.into(),
        ..OutgoingRecord::example(sequence)
    };
    let mut spool = open(&dir);
    for (producer_id, sequence) in [("p.1", 1), ("p.1", 2), ("p.2", 3), ("p.3", 4)] {
        spool
            .append(&record_from(producer_id, sequence))
            .expect("written");
    }

    drop(spool);
    let mut spool = open(&dir);
    spool.reassign_producer_id("p.2", &"p.9".into());
    drop(spool);
    let mut spool = open(&dir);
    let loaded: Vec<_> = std::iter::from_fn(|| Some(spool.load_next()).filter(|l| !l.is_empty()))
        .flatten()
        .map(|record| (record.producer_id.to_string(), record.sequence))
        .collect();
    let expect = [("p.1", 1), ("p.1", 2), ("p.9", 3), ("p.3", 4)];
    assert_eq!(
        loaded,
        expect.map(|(producer_id, sequence)| (producer_id.to_owned(), sequence))
    );
}
