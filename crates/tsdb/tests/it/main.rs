//! Tests the store on a disk in memory, which can fail and lose power.

mod faults;
mod model;
mod reads;

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use aklight_common::budget::Budget;
use aklight_common::labels::{Labels, NAME};
use aklight_log::{Disk, MemoryDisk};
use aklight_tsdb::{
    BlockCache, DAY_MS, LabelMatcher, SelectedSeries, SeriesSet, TOPIC, Tsdb, TsdbError,
};

/// The start of 2026-12-01.
const START_MS: i64 = 20_788 * DAY_MS;
const ALL: std::ops::RangeInclusive<i64> = i64::MIN..=i64::MAX;

/// The bits of each value, by series and time.
type Content = BTreeMap<(Labels, i64), u64>;

fn open(disk: &MemoryDisk) -> Tsdb {
    disk.create_dir_all(Path::new("/p"))
        .and_then(|()| disk.sync_dir(Path::new("/")))
        .expect("a directory");
    Tsdb::new(
        disk.shared(),
        "/p".into(),
        Arc::new(BlockCache::new(1 << 20)),
    )
}

fn labels(name: &str, instance: usize) -> Labels {
    Labels::new([
        (NAME, name),
        ("instance", &instance.to_string()),
        (TOPIC, "t"),
    ])
}

/// Appends samples of one series as one record.
fn append(tsdb: &Tsdb, labels: &Labels, samples: impl IntoIterator<Item = (i64, f64)>) {
    let mut appender = tsdb.appender();
    appender.begin_record(appender.next_offset(), START_MS);
    samples
        .into_iter()
        .for_each(|(ms, value)| appender.append(labels.encoded(), ms, value));
}

fn flush(tsdb: &Tsdb) {
    tsdb.flush(START_MS, &|| false).expect("the disk works");
}

fn compact(tsdb: &Tsdb) -> Result<(), TsdbError> {
    tsdb.compactions(i64::MAX)
        .into_iter()
        .try_for_each(|compaction| Ok(tsdb.install(compaction.run(&|| false)?)?))
}

fn select(tsdb: &Tsdb, matchers: &[LabelMatcher<'_>]) -> Result<Vec<SelectedSeries>, TsdbError> {
    let mut set = SeriesSet::new(ALL.into(), Budget::unlimited());
    tsdb.select(matchers, &mut set).map(|()| set.into_series())
}

/// Reads everything, chunk by chunk. An object stands for the number that it spells.
fn content(tsdb: &Tsdb) -> Result<Content, TsdbError> {
    let mut content = Content::new();
    let mut samples = aklight_tsdb::Samples::default();
    for series in select(tsdb, &[])? {
        let chunks = series.chunks(&ALL)?;
        let mut previous_ms = i64::MIN;
        for (index, info) in chunks.infos.iter().enumerate() {
            chunks.decode(index, &mut samples)?;
            assert_eq!(
                (samples.times.first(), samples.times.last()),
                (Some(&info.first_ms), Some(&info.last_ms))
            );

            if let Some(summary) = info.summary {
                let expected =
                    aklight_common::sample::Summary::from_samples(samples.iter()).expect("samples");
                assert!((summary.sum - expected.sum).abs() <= 1e-12 * expected.sum.abs());
                assert_eq!(
                    aklight_common::sample::Summary {
                        sum: expected.sum,
                        ..summary
                    },
                    expected
                );
            }

            for (ms, value) in samples.iter() {
                assert!(std::mem::replace(&mut previous_ms, ms) < ms);
                let object = samples.object(value).try_into().map(f64::from_le_bytes);
                content.insert(
                    (series.labels.clone(), ms),
                    object.unwrap_or(value).to_bits(),
                );
            }
        }
    }
    Ok(content)
}
