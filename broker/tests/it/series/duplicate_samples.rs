//! Tests the deduplication of samples: a sample is skipped only if it is already stored.

use prost::encoding::{bytes, double, uint64};
use serde_json::json;

use crate::series::{
    HOUR_MS, MINUTE_MS, export, flush, hour_start_ms, instant_query, orders_request, point,
    post_bytes, single_metric,
};
use crate::support::in_process::InProcessBroker;
use crate::support::{BrokerProcess, now_ms, start_broker};

/// Sends samples of the series `m` by remote write. Returns the status.
fn remote_write(broker: &BrokerProcess, samples: &[(u64, f64)]) -> u16 {
    let mut label = Vec::new();
    let mut series = Vec::new();
    let mut request = Vec::new();
    bytes::encode(1, &b"__name__".to_vec(), &mut label);
    bytes::encode(2, &b"m".to_vec(), &mut label);
    bytes::encode(1, &label, &mut series);
    for (ms, value) in samples {
        let mut sample = Vec::new();
        double::encode(1, value, &mut sample);
        uint64::encode(2, ms, &mut sample);
        bytes::encode(2, &sample, &mut series);
    }

    bytes::encode(1, &series, &mut request);
    let body = snap::raw::Encoder::new()
        .compress_vec(&request)
        .expect("in memory");
    post_bytes(
        broker.http,
        "/api/v1/write",
        "application/x-protobuf",
        &body,
    )
}

fn record_count(broker: &BrokerProcess) -> u64 {
    let topics = broker.connect().listing("TOPICS|metrics/series/#");
    topics[0]
        .rsplit('|')
        .next()
        .and_then(|count| count.parse().ok())
        .expect("a count")
}

#[test]
fn samples_before_the_newest_one_are_stored_and_their_retries_are_not() {
    let (dir, broker) = start_broker(&[]);
    let ms = now_ms();
    let samples: Vec<_> = (1..=101)
        .map(|n| (ms - 100_000 + n * 1000, n as f64))
        .collect();
    assert_eq!(remote_write(&broker, &samples[99..100]), 204);

    for _ in 0..2 {
        assert_eq!(remote_write(&broker, &samples[..100]), 204);
        assert_eq!(record_count(&broker), 100);
        assert_eq!(
            instant_query(broker.http, "count_over_time(m[5m])", ms),
            [100.0]
        );
        assert_eq!(instant_query(broker.http, "m", ms), [100.0]);
    }

    broker.kill();
    let broker = BrokerProcess::start(dir.path());
    for retry in [&samples[50..], &samples[..100], &samples[..]] {
        assert_eq!(
            (remote_write(&broker, retry), record_count(&broker)),
            (204, 101)
        );
    }

    assert_eq!(
        remote_write(&broker, &[(samples[7].0, -1.0)]),
        400,
        "another value for its time"
    );
}

#[test]
fn a_conflict_with_a_block_is_found_after_a_restart() {
    let (dir, broker) = start_broker(&[]);
    let ms = now_ms();
    assert_eq!(remote_write(&broker, &[(ms, 1.0)]), 204);
    flush(broker.http);
    broker.kill();
    let broker = BrokerProcess::start(dir.path());
    assert_eq!(remote_write(&broker, &[(ms - 2000, 1.0)]), 204);
    assert_eq!(remote_write(&broker, &[(ms, 99.0)]), 400);
}

#[test]
fn a_number_and_a_histogram_cannot_have_the_same_time() {
    let (_dir, broker) = start_broker(&[]);
    let ms = now_ms();
    let number = r#""gauge":{"dataPoints":[{NOW,"asDouble":7}]}"#;
    let histogram = r#""exponentialHistogram":{"dataPoints":[{NOW,"count":1,"zeroCount":1}]}"#;
    for (ms, first, second) in [(ms, number, histogram), (ms + 1, histogram, number)] {
        assert_eq!(export(broker.http, &single_metric(first, ms)), json!({}));
        let response = export(broker.http, &single_metric(second, ms));
        assert_eq!(
            response["partialSuccess"]["rejectedDataPoints"], 1,
            "{response}"
        );
    }
}

#[test]
fn deltas_before_a_repeated_one_are_added_once() {
    let (_dir, broker) = start_broker(&[]);
    let ms = hour_start_ms();
    let points: Vec<_> = (0..100)
        .map(|n| point(ms - 100_000 + n * 1000, 1, "a"))
        .collect();
    export(broker.http, &orders_request("shop", 1, &points[99..]));
    for _ in 0..2 {
        assert_eq!(
            export(broker.http, &orders_request("shop", 1, &points)),
            json!({})
        );
        assert_eq!(instant_query(broker.http, "orders_total", ms), [100.0]);
    }
}

#[test]
fn a_delta_that_is_not_finite_is_refused() {
    let (_dir, broker) = start_broker(&[]);
    let ms = hour_start_ms();
    let nan = json!({"timeUnixNano": format!("{ms}000000"), "asDouble": "NaN"});
    let response = export(broker.http, &orders_request("shop", 1, &[nan]));
    assert_eq!(
        response["partialSuccess"]["rejectedDataPoints"], 1,
        "{response}"
    );
}

#[test]
fn a_query_of_the_past_finds_samples_that_were_stored_long_after_newer_ones() {
    let dir = tempfile::tempdir().expect("a directory");
    let ms = hour_start_ms();
    let broker = InProcessBroker::start(dir.path(), -2 * HOUR_MS.cast_signed());
    let send = |received_ms, measured_ms, value| {
        broker.set_clock(received_ms);
        export(
            broker.http,
            &orders_request("shop", 2, &[point(measured_ms, value, "a")]),
        );
    };
    send(ms, ms, 2);

    // A search for late samples stops within these, because they are after the query's time.
    for minute in 1..=3 {
        let ms = ms + minute * MINUTE_MS;
        broker.set_clock(ms);
        let points: Vec<_> = (0..1000).map(|n| point(ms + n, 3, "a")).collect();
        export(broker.http, &orders_request("shop", 2, &points));
    }

    send(ms + 6 * MINUTE_MS, ms - MINUTE_MS, 1);
    send(ms + 7 * MINUTE_MS, ms + 7 * MINUTE_MS, 4);
    assert_eq!(
        instant_query(broker.http, "sum_over_time(orders_total[5m])", ms),
        [3.0]
    );
    broker.shutdown();
}
