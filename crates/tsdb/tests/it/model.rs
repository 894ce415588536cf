//! Compares the store with a map, through random appends, flushes, compactions and losses of power.

use aklight_common::sample::STALE;
use aklight_log::MemoryDisk;
use aklight_tsdb::{DAY_MS, Manifest, Tsdb};
use proptest::prelude::*;

use crate::{Content, START_MS, compact, content, flush, labels, open};

/// Samples of one series. The series 0 holds objects.
#[derive(Debug, Clone)]
struct Record {
    series: usize,
    first_ms: i64,
    interval_ms: i64,
    jitter_ms: i64,
    count: i64,
    /// The values are repeated, and grow by `slope`.
    values: Vec<f64>,
    slope: f64,
}

#[derive(Debug, Clone)]
enum Action {
    Append(Record),
    Flush,
    Compact,
    SaveManifest,
    LosePower(u64),
}

impl Record {
    fn samples(&self) -> impl Iterator<Item = (i64, f64)> {
        (0..self.count)
            .zip(self.values.iter().cycle())
            .map(|(n, value)| {
                let ms = self.first_ms + n * self.interval_ms + n * n % 7 * self.jitter_ms;
                (
                    ms,
                    if self.slope == 0.0 {
                        *value
                    } else {
                        value + n as f64 * self.slope
                    },
                )
            })
    }

    fn append(&self, tsdb: &Tsdb, offset: u64) {
        let mut appender = tsdb.appender();
        let labels = labels("m", self.series);
        appender.begin_record(offset, START_MS);
        for (ms, value) in self.samples() {
            match self.series {
                0 => appender.append_object(labels.encoded(), ms, &value.to_le_bytes()),
                _ => appender.append(labels.encoded(), ms, value),
            }
        }
    }
}

fn action() -> impl Strategy<Value = Action> {
    let special = [
        STALE,
        f64::NAN,
        -0.0,
        f64::INFINITY,
        2.0_f64.powi(53) + 2.0,
        f64::MIN_POSITIVE,
        1e300,
    ];
    let value = prop_oneof![
        6 => (-100_000..100_000, 0..4).prop_map(|(n, digits)| f64::from(n) / 10_f64.powi(digits)),
        1 => prop::sample::select(special.to_vec()),
        1 => any::<u64>().prop_map(f64::from_bits),
    ];
    let record = (
        (
            0..4_usize,
            prop_oneof![0..40_i64, -20_000..20_000_i64]
                .prop_map(|minutes| START_MS + minutes * 60_000),
        ),
        (
            prop::sample::select(vec![0, 1, 1000, 60_000, -60_000, DAY_MS / 50]),
            0..3_i64,
            prop_oneof![4 => 1..40_i64, 1 => 1..2500_i64],
        ),
        (
            prop::collection::vec(value, 1..4),
            prop::sample::select(vec![0.0, 1.0, 0.25, 0.1]),
        ),
    );

    let record = record.prop_map(
        |((series, first_ms), (interval_ms, jitter_ms, count), (values, slope))| Record {
            series,
            first_ms,
            interval_ms,
            jitter_ms,
            count,
            values,
            slope,
        },
    );
    prop_oneof![
        6 => record.prop_map(Action::Append),
        3 => Just(Action::Flush),
        1 => Just(Action::Compact),
        1 => Just(Action::SaveManifest),
        1 => any::<u64>().prop_map(Action::LosePower),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(60))]

    #[test]
    fn the_store_has_the_first_sample_of_each_series_and_time(actions in prop::collection::vec(action(), 1..25)) {
        let mut disk = MemoryDisk::new();
        let (mut tsdb, mut saved, mut log, mut expected) = (open(&disk), Manifest::default(), Vec::new(), Content::new());
        for action in actions {
            match action {
                Action::Append(record) => {
                    record.append(&tsdb, log.len() as u64);
                    for (ms, value) in record.samples() {
                        expected.entry((labels("m", record.series), ms)).or_insert(value.to_bits());
                    }
                    log.push(record);
                    continue;
                }
                Action::Flush => flush(&tsdb),
                Action::Compact => compact(&tsdb)?,
                Action::SaveManifest => {
                    saved = tsdb.manifest();
                    tsdb.remove_unused()?;
                    prop_assert_eq!(disk.files().len(), saved.blocks.len());
                }
                Action::LosePower(seed) => {
                    disk = disk.crash(seed);
                    tsdb = open(&disk);
                    tsdb.restore(&saved);
                    (0..).zip(&log).skip(saved.next_offset as usize).for_each(|(offset, entry)| entry.append(&tsdb, offset));
                }
            }
            prop_assert!(content(&tsdb)? == expected);
        }

        // A replica that has flushed only once ends with the same files.
        let replica = open(&MemoryDisk::new());
        (0..).zip(&log).for_each(|(offset, record)| record.append(&replica, offset));
        [&tsdb, &replica].into_iter().for_each(flush);
        compact(&tsdb)?;
        prop_assert_eq!(tsdb.manifest(), replica.manifest());
    }
}
