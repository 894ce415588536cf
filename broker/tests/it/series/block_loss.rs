//! Tests what happens while samples cannot be read where they are expected.

use std::fs;
use std::path::{Path, PathBuf};

use serde_json::{Value, json};

use crate::series::{HOUR_MS, export, flush, instant_query, orders_request, point, promql};
use crate::support::{BrokerProcess, now_ms, post, start_broker, try_http};

const DAY_MS: u64 = 24 * HOUR_MS;

/// Returns the blocks of the stream `series`, the oldest first.
fn blocks(dir: &Path) -> Vec<PathBuf> {
    let files = fs::read_dir(dir.join("partition_6.log"))
        .expect("a directory")
        .flatten();
    let mut blocks: Vec<_> = files.map(|file| file.path()).collect();
    blocks.retain(|path| {
        path.extension()
            .is_some_and(|extension| extension == "block")
    });
    blocks.sort();
    blocks
}

/// Returns a request with the delta of the second before `ms`.
fn delta(ms: u64, value: i64) -> String {
    let mut point = point(ms, value, "a");
    point["startTimeUnixNano"] = Value::from(format!("{}000000", ms - 1000));
    orders_request("shop", 1, &[point])
}

#[test]
fn the_block_of_another_day_is_an_error_only_for_queries_of_that_day() {
    let (dir, broker) = start_broker(&[]);
    let ms = now_ms();
    let points = [(3, 100), (2, 101), (1, 102), (0, 103)]
        .map(|(days, total)| point(ms - days * DAY_MS, total, "a"));
    export(broker.http, &orders_request("shop", 2, &points));
    flush(broker.http);
    broker.kill();

    let blocks = blocks(dir.path());
    let bytes = fs::metadata(&blocks[1]).expect("it exists").len();
    assert_eq!(fs::copy(&blocks[2], &blocks[1]).expect("copied"), bytes);
    let broker = BrokerProcess::start(dir.path());
    let path = format!(
        "GET /api/v1/query?query=orders_total&time={} HTTP/1.1\r\n",
        (ms - 2 * DAY_MS) / 1000 + 1
    );
    assert_eq!(try_http(broker.http, &path, "").expect("a response").0, 503);
    assert_eq!(instant_query(broker.http, "{job='shop'}", ms), [103.0]);
    assert_eq!(promql(broker.http, "query?", "ALERTS")["status"], "success");
}

#[test]
fn deltas_are_counted_once_if_their_total_is_lost_or_in_another_partition() {
    let (dir, broker) = start_broker(&[]);
    let ms = now_ms() - 10_000;
    export(broker.http, &delta(ms, 1000));
    export(broker.http, &delta(ms + 1000, 1));
    flush(broker.http);
    broker.kill();

    let saved: Vec<_> = blocks(dir.path())
        .into_iter()
        .map(|path| (fs::read(&path).expect("read"), path))
        .collect();
    saved
        .iter()
        .for_each(|(_, path)| fs::remove_file(path).expect("removed"));

    let broker = BrokerProcess::start(dir.path());
    export(broker.http, &delta(ms + 2000, 2));
    flush(broker.http);
    saved
        .iter()
        .for_each(|(bytes, path)| fs::write(path, bytes).expect("written"));

    let stream = json!({"name": "shop", "topics": ["metrics/series/shop/#"]});
    assert_eq!(post(broker.http, "/streams", &stream.to_string()).0, 201);
    export(broker.http, &delta(ms + 3000, 3));
    let query = "round(increase(orders_total[4s]))";
    assert_eq!(instant_query(broker.http, query, ms + 3000), [1006.0]);
}
