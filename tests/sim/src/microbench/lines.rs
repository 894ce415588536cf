//! Measures how received bytes are split into lines, decoded, and collected into a batch of records for each partition.

use std::hint::black_box;

use aklight_common::partitioner::Partitioner;
use aklight_common::record::{Record, RecordBatchBuilder};
use aklight_protocol::wire::{Command, Line, LineDecoder};
use anyhow::ensure;

use super::load;

/// The number of bytes that one read from a busy sender's socket returns.
const READ_BYTES: usize = 256 << 10;

/// The maximum length of a line in bytes: a broker's default.
const LINE_BYTES_MAX: usize = 1 << 20;

/// The number of records that are processed in a round. It is large enough that receiving their protocol lines takes
/// several socket reads.
const RECORDS: u64 = 10_000;

/// The number of partitions in a new cluster.
const PARTITIONS: u32 = 2;

/// Splits the bytes of each read into lines, and decodes each line.
pub fn parse(rounds: u64) -> anyhow::Result<u64> {
    let bytes = load::lines(RECORDS);
    let mut decoder = LineDecoder::new(LINE_BYTES_MAX);
    let mut decoded = 0;
    for _ in 0..rounds {
        for read in bytes.chunks(READ_BYTES) {
            decoder.buffer().extend_from_slice(read);
            for line in decoder.lines().iter() {
                if let Line::Complete(line) = line
                    && let Ok(command) = Command::decode(line)
                {
                    decoded += u64::from(matches!(black_box(command), Command::Produce { .. }));
                }
            }
        }
    }
    ensure!(decoded == rounds * RECORDS, "{decoded} lines were decoded");
    Ok(decoded)
}

/// Assigns commands to their partitions. As in a broker, the records that one socket read would deliver are encoded as
/// one batch per partition.
pub fn route(rounds: u64) -> anyhow::Result<u64> {
    let bytes = load::lines(RECORDS);
    let lines = bytes
        .split(|byte| *byte == b'\n')
        .filter(|line| !line.is_empty());
    let commands: Vec<_> = lines.map(Command::decode).collect::<Result<_, _>>()?;
    let records_per_read = READ_BYTES * commands.len() / bytes.len();
    let partitioner = Partitioner::new(PARTITIONS);

    let mut routed = 0;
    for _ in 0..rounds {
        for read in commands.chunks(records_per_read) {
            let mut bodies = [RecordBatchBuilder::new(), RecordBatchBuilder::new()];
            // Reserve space in advance. A real connection does so too, because it knows how many bytes it has read.
            bodies
                .iter_mut()
                .for_each(|body| body.reserve(READ_BYTES / 2));

            for command in read {
                let Command::Produce {
                    topic,
                    key,
                    payload,
                } = command
                else {
                    continue;
                };

                let body = &mut bodies[partitioner.route(key).0 as usize];
                body.push(&Record {
                    time_us: routed,
                    ..Record::new(topic, key, payload)
                });
                routed += 1;
            }
            black_box(bodies.map(RecordBatchBuilder::finish));
        }
    }

    ensure!(
        routed == rounds * RECORDS,
        "{routed} records were routed to a partition"
    );
    Ok(routed)
}
