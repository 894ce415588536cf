//! Tests that a chunk of a large batch can be read without reading the whole batch.

use aklight_common::record::{Record, RecordBatchBuilder};
use aklight_common::{Offset, RaftIndex, Term};
use aklight_log::ChunkTimestamps::Absolute;
use aklight_log::{Batch, BatchChunk, BatchKind, HEADER_BYTES, Log, LogOptions, MemoryDisk};

use crate::support::*;

const TOPICS: u64 = 300;

/// Returns a batch that is long enough to have several chunks. Its records cycle through many topics.
fn large_batch(index: u64, records: u32) -> Batch {
    let mut builder = RecordBatchBuilder::new();
    for n in 0..u64::from(records) {
        // Every tenth record has the topic `t/0`, so this topic occurs in every chunk of the batch.
        let topic = format!("t/{}", if n % 10 == 0 { 0 } else { n % TOPICS });
        let payload = vec![b'a' + (n % 26) as u8; 60 + (n % 7) as usize];
        let record = Record {
            time_us: index * 1_000_000 + n,
            ..Record::new(&topic, b"k", &payload)
        };
        builder.push(&record);
    }

    let index = RaftIndex(index);
    let term = Term(1);
    Batch::new(index, term, BatchKind::Records, builder.finish())
}

fn options() -> LogOptions {
    LogOptions {
        segment_bytes: 300_000,
        ..small_opts()
    }
}

/// Returns a log with large batches, and with small ones before, between and after them.
fn filled_log(options: &LogOptions) -> (MemoryDisk, Log) {
    let (disk, log) = new_log(options.clone());
    for index in 0..9 {
        let batch = match index {
            1 | 2 | 5 | 7 => large_batch(index, 1200),
            _ => records(index, 1, 3, 50),
        };
        append(&log, vec![batch]).expect("appended");
    }
    (disk, log)
}

type DecodedRecord = (Offset, String, (u64, Vec<u8>));

fn chunk_records(chunk: &BatchChunk) -> Vec<DecodedRecord> {
    let mut records = chunk.stored_records();
    let read = std::iter::from_fn(|| records.next(Some));
    let decoded = read.zip(chunk.base_offset.0..).map(|(record, offset)| {
        let record = record.expect("it decodes");
        let topic = String::from_utf8(record.topic.to_vec()).expect("a topic");
        (
            Offset(offset),
            topic,
            (record.time_us, record.payload.to_vec()),
        )
    });
    decoded.collect()
}

fn batch_records(batch: &Batch) -> Vec<DecodedRecord> {
    let records = batch.records().zip(batch.header.base_offset.0..);
    let decoded = records.map(|(record, offset)| {
        let record = record.expect("it decodes");
        (
            Offset(offset),
            record.topic.to_owned(),
            (record.time_us, record.payload.to_vec()),
        )
    });
    decoded.collect()
}

/// Reads each large batch one chunk at a time, and checks the records. Returns the number of chunks, and the length of
/// the longest one.
fn check(log: &Log) -> (usize, usize) {
    let bounds = log.bounds();
    let batches = log
        .read_offsets(bounds.start_offset, bounds.end_offset, usize::MAX)
        .expect("read");
    let mut chunks = 0;
    let mut longest = 0;
    for batch in &batches {
        let decoded = batch_records(batch);
        let mut pos = batch.header.base_offset;
        let end = batch.header.end_offset();
        while pos < end {
            let Some(chunk) = log.read_chunk(pos, end, Absolute) else {
                assert!(
                    decoded.len() < 100,
                    "a large batch has chunks, at {pos} too"
                );
                break;
            };
            let decoded: Vec<_> = decoded
                .iter()
                .filter(|(offset, ..)| (chunk.base_offset..chunk.end_offset).contains(offset))
                .cloned()
                .collect();
            assert_eq!(chunk.base_offset, pos);
            assert_eq!(chunk_records(&chunk), decoded);

            let last = Offset(chunk.end_offset.0 - 1);
            let again = log
                .read_chunk(last, end, Absolute)
                .expect("any offset of the chunk finds it");
            assert_eq!((again.base_offset, again.bytes), (pos, chunk.bytes.clone()));
            assert!(
                log.read_chunk(pos, last, Absolute).is_none(),
                "the chunk ends after the limit"
            );

            chunks += 1;
            longest = longest.max(chunk.bytes.len());
            pos = chunk.end_offset;
        }
    }

    assert!(
        log.read_chunk(bounds.end_offset, Offset(u64::MAX), Absolute)
            .is_none()
    );
    (chunks, longest)
}

#[test]
fn a_chunk_matches_its_range_of_the_batch() {
    let (disk, log) = filled_log(&options());
    let (chunks, longest) = check(&log);
    assert!(
        (20..40).contains(&chunks) && longest < 17 << 10,
        "{chunks} {longest}"
    );

    log.close();
    // First the stored index files are used. Then they are removed, and the indexes are built
    // again.
    let (log, _) = open(&disk, options());
    assert_eq!(check(&log), (chunks, longest));

    log.close();
    for path in paths_with(&disk, "index") {
        disk.shared().remove(&path).expect("removed");
    }
    let (log, report) = open(&disk, options());
    assert!(!report.indexes_rebuilt.is_empty());
    assert_eq!(check(&log), (chunks, longest));
    assert!(compress(&log).expect("compressed") > 0);
    assert_eq!(check(&log), (chunks, longest));

    truncate(&log, Some(5)).expect("truncated");
    let (fewer, _) = check(&log);
    assert!((1..chunks).contains(&fewer));
    append(&log, vec![large_batch(6, 1200)]).expect("appended");
    assert_eq!(check(&log).0, chunks);

    purge(&log, 2).expect("purged");
    assert!(
        log.read_chunk(Offset(5), Offset(u64::MAX), Absolute)
            .is_none(),
        "purged chunks are unreadable"
    );
    let (retained, _) = check(&log);
    assert!((1..chunks).contains(&retained));
}

#[test]
fn cached_batches_are_not_read_in_chunks() {
    let in_memory = LogOptions {
        tail_cache_bytes: 1 << 20,
        ..options()
    };
    let (_disk, log) = filled_log(&in_memory);
    assert!(
        log.read_chunk(Offset(5), Offset(u64::MAX), Absolute)
            .is_none()
    );
}

#[test]
fn a_topic_search_skips_chunks() {
    let (_disk, log) = filled_log(&options());
    let end = log.bounds().end_offset;
    let filter = |topic: &str| topic == "t/123";
    let mut search = log.topic_search(&filter).with_topic("t/123");
    let mut found = Vec::new();
    let mut read = 0;
    let mut next = search.next(Offset(0), end);
    while next < end {
        let chunk = log
            .read_chunk(next, end, Absolute)
            .expect("it is in a large batch");
        read += 1;
        found.extend(
            chunk_records(&chunk)
                .into_iter()
                .filter(|(_, topic, _)| filter(topic)),
        );
        next = search.next(chunk.end_offset, end);
    }

    let batches = log.read_offsets(Offset(0), end, usize::MAX).expect("read");
    let expected: Vec<_> = batches
        .iter()
        .flat_map(batch_records)
        .filter(|(_, topic, _)| filter(topic))
        .collect();
    assert_eq!((found.len(), &found), (16, &expected));
    let (chunks, _) = check(&log);
    assert!(read < chunks, "{read} of {chunks}: not every chunk has it");
}

#[test]
fn a_filter_that_matches_every_topic_skips_nothing() {
    let (_disk, log) = filled_log(&options());
    let end = log.bounds().end_offset;
    let match_all = |_: &str| true;
    for pos in (0..end.0).map(Offset) {
        assert_eq!(log.next_with_topics(pos, end, &match_all), pos);
    }
}

#[test]
fn a_corrupt_chunk_is_not_returned_and_its_batch_read_fails() {
    let (disk, log) = filled_log(&options());
    log.close();
    let path = dir().join(SEGMENT);

    // The segment begins with a small batch (`first` bytes), followed by a large one. The test corrupts only one chunk
    // of the large batch, to check that its other chunks can still be read separately.
    let first = records(0, 1, 3, 50).body.len() + HEADER_BYTES;
    disk.flip_bit(&path, (first + HEADER_BYTES + 40_000) * 8);
    let (log, _) = open(&disk, options());
    let end = log.bounds().end_offset;
    let mut good = 0;
    let mut bad = 0;
    let mut pos = 3;
    while pos < 1203 {
        match log.read_chunk(Offset(pos), end, Absolute) {
            Some(chunk) => (good, pos) = (good + 1, chunk.end_offset.0),
            None => (bad, pos) = (bad + 1, pos + 1),
        }
    }

    assert!(good >= 5 && (50..300).contains(&bad), "{good} {bad}");
    // When the whole batch is read, the log notices that the batch is corrupt. From then on, the log must refuse to
    // read even the intact chunks of this batch.
    assert!(log.read_offsets(Offset(3), end, 1).is_err());
    assert!((3..1203).all(|pos| log.read_chunk(Offset(pos), end, Absolute).is_none()));
    assert!(log.read_chunk(Offset(1203), end, Absolute).is_some());
}
