//! Tests the index, the summaries, the active series, and when work is due.

use std::assert_matches;
use std::collections::BTreeSet;
use std::path::Path;
use std::sync::mpsc;
use std::time::Duration;

use aklight_common::budget::Budget;
use aklight_common::labels::NAME;
use aklight_log::MemoryDisk;
use aklight_tsdb::{DAY_MS, HashedSample, LabelMatcher, SelectRange, SeriesSet, TsdbError};
use parking_lot::Mutex;

use crate::{ALL, START_MS, append, compact, flush, labels, open, select};

const HOUR_MS: i64 = 3_600_000;

#[test]
fn the_head_and_a_block_find_the_same_series_and_labels() {
    let tsdb = open(&MemoryDisk::new());
    for instance in 0..6000 {
        append(
            &tsdb,
            &labels(["a", "b"][instance % 2], instance),
            [(START_MS, instance as f64)],
        );
    }

    for _ in ["head", "block"] {
        let count =
            |matchers: &[LabelMatcher<'_>]| select(&tsdb, matchers).expect("readable").len();
        let name = LabelMatcher::equals(NAME, "a");
        let ends_in_zero = |value: &str| value.ends_with('0');
        assert_eq!(
            [
                count(&[]),
                count(&[name]),
                count(&[LabelMatcher::equals(NAME, "c")])
            ],
            [6000, 3000, 0]
        );
        assert_eq!(count(&[name, LabelMatcher::equals("instance", "5998")]), 1);
        assert_eq!(count(&[name, LabelMatcher::equals("instance", "5999")]), 0);
        assert_eq!(
            count(&[
                name,
                LabelMatcher::satisfies("instance", "12", &ends_in_zero)
            ]),
            11
        );
        assert_eq!(count(&[name, LabelMatcher::equals("missing", "")]), 3000);
        assert_eq!(
            tsdb.samples(labels("b", 4321).encoded(), ALL)
                .expect("readable")
                .values,
            [4321.0]
        );

        let texts = |name, from_ms| {
            let mut texts = BTreeSet::new();
            tsdb.label_texts(
                name,
                from_ms..=i64::MAX,
                &Budget::unlimited(),
                &mut |text| _ = texts.insert(text.to_owned()),
            )
            .expect("readable");
            Vec::from_iter(texts)
        };
        assert_eq!(texts(None, 0), ["__name__", "__topic__", "instance"]);
        assert_eq!(
            (
                texts(Some("instance"), 0).len(),
                texts(Some(NAME), START_MS + 1).len()
            ),
            (6000, 0)
        );

        let full = tsdb.select(
            &[],
            &mut SeriesSet::new(ALL.into(), Budget::from_bytes(100_000)),
        );
        assert_matches!(full, Err(TsdbError::Budget(_)));
        flush(&tsdb);
    }
}

#[test]
fn chunks_are_aligned_and_a_late_sample_costs_only_its_chunk_the_summary() {
    let tsdb = open(&MemoryDisk::new());
    let series = labels("m", 1);
    append(
        &tsdb,
        &series,
        (0..2 * 43_200).map(|n| (START_MS + 2000 * n, (n % 100) as f64)),
    );
    flush(&tsdb);
    assert!(
        tsdb.stats().block_bytes < 2000,
        "equal columns are stored once"
    );

    append(
        &tsdb,
        &series,
        [(START_MS + 1, -1.0), (START_MS + 2 * DAY_MS, 5.0)],
    );

    let without_summary = || {
        let selected = select(&tsdb, &[]).expect("readable");
        let infos = selected[0].chunks(&ALL).expect("readable").infos;
        assert!(
            infos
                .iter()
                .map(|info| info.first_ms)
                .eq((0..=48).map(|hour| START_MS + hour * HOUR_MS))
        );
        infos.iter().filter(|info| info.summary.is_none()).count()
    };
    assert_eq!(without_summary(), 2);

    flush(&tsdb);
    compact(&tsdb).expect("the disk works");
    assert_eq!(without_summary(), 0);
}

#[test]
fn the_last_sample_is_found_wherever_it_is() {
    let tsdb = open(&MemoryDisk::new());
    let series = labels("m", 1);
    append(
        &tsdb,
        &series,
        [
            (START_MS + 5, 5.0),
            (START_MS + 9, 9.0),
            (START_MS + 9, 0.0),
            (START_MS + 7, 7.0),
        ],
    );

    for _ in ["head", "block"] {
        for (end, expected) in [(10, 9.0), (8, 7.0)] {
            let mut set = SeriesSet::new(
                SelectRange {
                    times: 0..=START_MS + end,
                    is_last_only: true,
                },
                Budget::unlimited(),
            );
            tsdb.select(&[], &mut set).expect("readable");
            assert_eq!(
                set.into_series()[0]
                    .last(&(0..=START_MS + end))
                    .expect("readable")
                    .values,
                [expected]
            );
        }

        assert_eq!(
            tsdb.appender()
                .last(series.encoded(), ALL)
                .expect("readable")
                .values,
            [9.0]
        );
        flush(&tsdb);
    }
}

#[test]
fn a_series_stops_counting_after_an_hour_and_leaves_the_head_at_a_flush() {
    let tsdb = open(&MemoryDisk::new());
    (0..3).for_each(|instance| append(&tsdb, &labels("m", instance), [(START_MS, 1.0)]));
    let mut appender = tsdb.appender();
    appender.begin_record(3, START_MS + HOUR_MS);
    appender.append(labels("m", 2).encoded(), START_MS + 1, 2.0);
    drop(appender);
    assert!(!tsdb.needs_flush(START_MS + HOUR_MS) && tsdb.needs_flush(START_MS + 2 * HOUR_MS));
    assert_eq!(tsdb.active_series("t").count, 3);

    tsdb.expire_series(START_MS + 3 * HOUR_MS / 2);
    assert_eq!(
        (
            tsdb.active_series("t").count,
            tsdb.stats().active_series.count
        ),
        (1, 1)
    );

    flush(&tsdb);
    append(&tsdb, &labels("m", 2), [(START_MS + 2, 3.0)]);
    let selected = select(&tsdb, &[LabelMatcher::equals("instance", "2")]).expect("readable");
    assert_eq!(
        selected[0].samples(&ALL).expect("readable").values,
        [1.0, 2.0, 3.0]
    );
    assert_eq!(
        [0, 2].map(|instance| tsdb.newest_ms(labels("m", instance).encoded())),
        [None, Some(START_MS + 2)]
    );
}

#[test]
fn a_day_is_compacted_when_it_is_complete_or_has_many_blocks() {
    let tsdb = open(&MemoryDisk::new());
    for count in 1..=16 {
        append(&tsdb, &labels("m", 1), [(START_MS + count, 1.0)]);
        flush(&tsdb);
        assert_eq!(
            tsdb.compactions(START_MS + DAY_MS - 1).len(),
            usize::from(count == 16)
        );
        assert_eq!(
            tsdb.compactions(START_MS + DAY_MS).len(),
            usize::from(count > 1)
        );
    }
}

#[test]
fn a_predicate_runs_while_the_store_accepts_samples() {
    let tsdb = open(&MemoryDisk::new());
    let series = labels("a", 1);
    append(&tsdb, &series, [(START_MS, 1.0)]);

    // This would wait for ever if the selection held the lock.
    let predicate = |_: &str| {
        append(&tsdb, &series, [(START_MS + 1, 2.0)]);
        true
    };
    assert_eq!(
        select(&tsdb, &[LabelMatcher::satisfies(NAME, "", &predicate)])
            .expect("readable")
            .len(),
        1
    );
}

#[test]
fn large_objects_are_compacted_and_read_in_pieces() {
    const COUNT: i64 = 130;

    let tsdb = open(&MemoryDisk::new());
    let object = vec![0; 1 << 20];
    for first in 0..2 {
        for index in (first..COUNT).step_by(2) {
            tsdb.appender()
                .append_object(labels("a", 1).encoded(), START_MS + index, &object);
        }
        flush(&tsdb);
    }

    compact(&tsdb).expect("the disk works");
    assert_eq!(tsdb.stats().block_samples, COUNT.cast_unsigned());

    let series = &select(&tsdb, &[]).expect("readable")[0];
    assert_matches!(series.samples(&ALL), Err(TsdbError::Budget(_)));
    let end_ms = series.window_end(&ALL, 10 << 20).expect("readable");
    assert_eq!(
        series
            .samples(&(START_MS..=end_ms))
            .expect("readable")
            .times
            .len(),
        9
    );
}

#[test]
fn only_the_samples_at_the_requested_times_are_returned() {
    let tsdb = open(&MemoryDisk::new());
    let series = labels("m", 1);
    let at_hour = |hour: i64| START_MS + hour * HOUR_MS;
    append(
        &tsdb,
        &series,
        (0..100).map(|hour| (at_hour(hour), hour as f64)),
    );

    let times = [
        at_hour(0) - 1,
        at_hour(0),
        at_hour(30) + 1,
        at_hour(99),
        at_hour(100),
    ];
    let expected = [0, 99].map(|hour| HashedSample {
        ms: at_hour(hour),
        value_hash: (hour as f64).to_bits(),
    });

    for place in ["head", "blocks"] {
        let found = tsdb.hashed_samples_at(series.encoded(), &times, &Budget::unlimited());
        assert_eq!(found.expect("readable"), expected, "{place}");

        let cancelled = Budget::unlimited();
        drop(cancelled.cancel_on_drop());
        let found = tsdb.hashed_samples_at(series.encoded(), &times, &cancelled);
        assert_matches!(found, Err(TsdbError::Budget(_)), "{place}");
        flush(&tsdb);
    }
}

#[test]
fn a_search_of_the_appender_does_not_hold_up_the_admission_of_samples() {
    let disk = MemoryDisk::new();
    let (started, has_started) = mpsc::channel();
    let (resume, may_resume) = mpsc::channel();
    let may_resume = Mutex::new(may_resume);
    let object_store = disk.shared();
    let tsdb = open(&disk).with_remote(move |block| {
        started.send(()).expect("the test waits");
        may_resume
            .lock()
            .recv_timeout(Duration::from_secs(30))
            .expect("the store is not locked");
        object_store
            .open_read(&Path::new("/p").join(block.file_name()))
            .expect("the block")
    });

    let series = labels("m", 1);
    append(&tsdb, &series, [(START_MS, 1.0)]);
    flush(&tsdb);
    tsdb.mark_remote(&tsdb.manifest().blocks[0]);

    std::thread::scope(|scope| {
        scope.spawn(|| {
            let mut appender = tsdb.appender();
            appender.begin_record(1, START_MS);
            assert_eq!(
                appender.last_ms(series.encoded(), ALL).expect("readable"),
                Some(START_MS)
            );
        });
        has_started.recv().expect("the search reads the block");
        assert_eq!(tsdb.newest_ms(series.encoded()), Some(START_MS));
        assert_eq!(
            tsdb.manifest().next_offset,
            1,
            "the record is not appended yet"
        );
        resume.send(()).expect("the search waits");
    });
    assert_eq!(tsdb.next_offset(), 2);
}

#[test]
fn the_appender_searches_only_the_last_chunks_of_samples_in_random_order() {
    let tsdb = open(&MemoryDisk::new());
    let series = labels("m", 1);
    let count = 100_000;
    // 7,919 is a prime, so each time occurs once.
    append(
        &tsdb,
        &series,
        (0..count).map(|index| (START_MS + index * 7919 % count, 1.0)),
    );

    let searched = tsdb
        .appender()
        .samples(series.encoded(), ALL)
        .expect("readable")
        .times;
    assert!(searched.len() < 10_000, "{}", searched.len());
    assert!(searched.contains(&(START_MS + (count - 1) * 7919 % count)));
    assert_eq!(
        tsdb.samples(series.encoded(), ALL)
            .expect("readable")
            .times
            .len(),
        count as usize
    );
}
