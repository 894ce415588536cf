//! Generated batches for property tests.

use aklight_common::record::{Record, RecordBatchBuilder};
use aklight_common::{Offset, RaftIndex, Term};
use aklight_log::{Batch, BatchHeader, BatchKind};
use proptest::collection::vec;
use proptest::prelude::*;

/// Generates records with a topic, a key and a payload. The payloads range from empty to long, and some contain
/// bytes that need an escape.
pub fn records() -> impl Strategy<Value = Vec<(String, Vec<u8>, Vec<u8>)>> {
    let topic = prop_oneof![
        3 => prop::sample::select(vec!["a/b", "a/c", "a", "c", "$x/b"]).prop_map(str::to_owned),
        1 => (0..200).prop_map(|n| format!("a/{n}")),
    ];
    let byte = || prop_oneof![4 => Just(b'x'), 1 => any::<u8>()];
    // A long payload is made by repeating 100 random bytes, because generating every byte separately would be slow.
    let long = vec(byte(), 100).prop_map(|bytes| bytes.repeat(50));
    let payload = prop_oneof![9 => vec(byte(), 0..80), 1 => long];
    vec((topic, vec(byte(), 0..3), payload), 0..40)
}

/// Returns the log entry `index` of `term` with these records, the first of which has the offset `base`.
pub fn batch(index: u64, term: u64, base: u64, records: &[(String, Vec<u8>, Vec<u8>)]) -> Batch {
    let mut builder = RecordBatchBuilder::new();
    for (n, (topic, key, payload)) in (0..).zip(records) {
        builder.push(&Record {
            time_us: 1000 + n,
            ..Record::new(topic, key, payload)
        });
    }

    let body = builder.finish();
    let header = BatchHeader {
        index: RaftIndex(index),
        term: Term(term),
        kind: BatchKind::Records,
        base_offset: Offset(base),
        records: body.records,
        first_time_us: body.first_time_us,
        last_time_us: body.last_time_us,
        body_len: u32::try_from(body.bytes.len()).expect("short"),
    };
    Batch::from_stored(header, body.bytes)
}
