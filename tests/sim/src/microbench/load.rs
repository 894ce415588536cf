//! The test records for the measurements, and the options of the log that stores them. The records resemble the
//! metrics of a host's containers: they cycle through a thousand topics, and their payloads have a hundred bytes.

use std::fmt::Write as _;

use aklight_common::record::{Record, RecordBatchBuilder};
use aklight_common::{RaftIndex, Term};
use aklight_log::{Batch, BatchKind, Fsync, LogOptions};
use bytes::Bytes;

use crate::frozen_clock::START_S;

/// The number of topics. The records use them in turn.
pub const TOPICS: u64 = 1000;

const PAYLOAD_BYTES: usize = 100;

/// The names of the metrics that each simulated container reports.
const METRICS: [&str; 4] = ["cpu", "mem", "net", "disk"];

/// A topic pattern that matches a quarter of the records. The pattern deliberately matches many topics, to keep the
/// measured cost stable. The log's index tests its topics one by one until one matches. Their order comes from a hash
/// table, and differs between builds. With many matching topics, this search ends early in every build.
pub const QUARTER_PATTERN: &str = "metrics/docker/+/cpu";

/// The number of records in a batch. For comparison, a real broker gets about ten times as many records per partition
/// with one read from a busy socket.
pub const BATCH_RECORDS: u64 = 100;

/// Returns the default options of a log, but without preallocation. The in-memory disk fills preallocated
/// space with zeros, which would add a cost that real disks do not have.
pub fn log_options() -> LogOptions {
    LogOptions {
        preallocate_bytes: 0,
        ..LogOptions::default()
    }
}

/// Returns the options of `log_options`, but without syncs, because a disk in memory would copy the data at each sync.
pub fn no_fsync_options() -> LogOptions {
    LogOptions {
        fsync: Fsync::Never,
        ..log_options()
    }
}

pub fn topic(n: u64) -> String {
    let topic = n % TOPICS;
    format!(
        "metrics/docker/web{}/{}",
        topic / 4,
        METRICS[topic as usize % 4]
    )
}

/// Returns the key of record `n`. It is empty if `n` is even. The other records cycle through `web0`, `web1` and so on.
pub fn key(n: u64) -> String {
    if n.is_multiple_of(2) {
        String::new()
    } else {
        format!("web{}", n % TOPICS / 4)
    }
}

pub fn payload(n: u64) -> String {
    let mut text = format!("{n:016x}");
    while text.len() < PAYLOAD_BYTES {
        // Writing to a String cannot fail.
        let _ = write!(text, " usage={}", n.wrapping_mul(7919) % 100_000);
    }
    text.truncate(PAYLOAD_BYTES);
    text
}

/// Returns the given number of records as PRODUCE lines.
pub fn lines(records: u64) -> Bytes {
    let lines = (0..records).map(|n| format!("PRODUCE|{}|{}|{}\n", topic(n), key(n), payload(n)));
    Bytes::from(lines.collect::<String>())
}

/// Returns consecutive batches that together contain one record for each topic. The first batch is entry 0 of
/// the log.
pub fn batches() -> Vec<Batch> {
    (0..TOPICS / BATCH_RECORDS).map(batch).collect()
}

fn batch(index: u64) -> Batch {
    let mut builder = RecordBatchBuilder::new();
    for n in index * BATCH_RECORDS..(index + 1) * BATCH_RECORDS {
        let topic = topic(n);
        let key = key(n);
        let payload = payload(n);

        // All records get the same timestamp, because the batches are appended repeatedly. Otherwise the time
        // would go back at each repetition, and the log would begin a new segment.
        let time_us = u64::from(START_S) * 1_000_000;
        let topic = topic.as_str();
        let key = key.as_bytes();
        let payload = payload.as_bytes();
        builder.push(&Record {
            time_us,
            ..Record::new(topic, key, payload)
        });
    }

    let index = RaftIndex(index);
    let term = Term(1);
    Batch::new(index, term, BatchKind::Records, builder.finish())
}
