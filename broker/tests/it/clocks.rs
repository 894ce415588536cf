//! Tests a broker whose clock is skewed by days. Nothing is deleted, and recent records are found,
//! both while the clock is wrong and after it was corrected.

use std::ops::Range;

use aklight_client::{Client, ClientConfig, Message};
use aklight_testkit::{LONG_TIMEOUT, wait_within};
use serde_json::json;

use crate::streams::{create, offsets, request};
use crate::support::in_process::InProcessBroker;
use crate::support::{LineClient, get, json, now_ms, produce, wait_until};

const DAY_MS: i64 = 24 * 3600 * 1000;

impl InProcessBroker {
    /// Stores a sample. Its timestamp comes from the real clock, so it is correct even if the broker's clock is set
    /// wrong.
    fn produce(&self, topic: &str, value: u64) {
        let payload = json!({"ts": now_ms(), "value": value, "fill": "x".repeat(1000)});
        produce(&mut LineClient::connect(self.address), topic, &payload);
    }

    /// Returns the number of records in the response to a command of the line protocol.
    fn count_records(&self, command: &str) -> usize {
        let lines = LineClient::connect(self.address).listing(command);
        lines
            .iter()
            .filter(|line| line.starts_with("MESSAGE|"))
            .count()
    }

    /// Returns the sorted topics of the records that a search finds in a period, which is in Unix milliseconds.
    fn search(&self, stream: &str, period: &Range<u64>) -> Vec<String> {
        let Range { start, end } = period;
        let query = format!("match={stream}/%23&from={start}&to={end}");
        let page = json(self.http, &format!("/api/records?{query}"));
        let records = page["records"].as_array().expect("a list");
        let mut topics: Vec<_> = records
            .iter()
            .map(|record| record["topic"].as_str().expect("a topic").to_owned())
            .collect();
        topics.sort();
        topics
    }
}

fn time_of(message: &Message) -> Option<u64> {
    serde_json::from_slice::<serde_json::Value>(&message.payload).ok()?["ts"].as_u64()
}

#[test]
fn clock_skew_evicts_no_consumer_at_the_consumer_limit() {
    const CONSUMERS_MAX: usize = 10_000;

    let dir = tempfile::tempdir().expect("a directory");
    let broker = InProcessBroker::start(dir.path(), 0);
    let mut client = LineClient::connect(broker.address);
    let position = client.request("REGISTER_CONSUMER|first|1");
    broker.produce("unread", 1);

    // Each registration waits for a disk sync. Many clients register at once, so that one sync covers several
    // registrations.
    let address = broker.address;
    let ids = Vec::from_iter(1..CONSUMERS_MAX);
    std::thread::scope(|scope| {
        for ids in ids.chunks(200) {
            scope.spawn(move || {
                let mut client = LineClient::connect(address);
                for id in ids {
                    assert!(
                        client
                            .request(&format!("REGISTER_CONSUMER|c{id}|1"))
                            .starts_with("OK|")
                    );
                }
            });
        }
    });
    broker.shutdown();

    let broker = InProcessBroker::start(dir.path(), 40 * DAY_MS);
    let mut client = LineClient::connect(broker.address);
    client.refused("REGISTER_CONSUMER|newcomer|1", "busy");
    assert_eq!(client.request("REGISTER_CONSUMER|first|1"), position);
    broker.shutdown();
}

#[test]
fn a_clock_that_was_wrong_hides_and_deletes_nothing() {
    const CPU: &str = "metrics/docker/host/web/cpu";
    for skew_days in [1, 9, 4000, -9] {
        let dir = tempfile::tempdir().expect("a directory");
        let broker = InProcessBroker::start(dir.path(), 0);
        let mut client = LineClient::connect(broker.address);
        for n in 0..3000 {
            client.send(&format!("PRODUCE|old/{}|k|{}", n % 7, "x".repeat(1000)));
        }

        client.expect_acks(3000);
        broker.shutdown();

        let broker = InProcessBroker::start(dir.path(), skew_days * DAY_MS);
        broker.produce(CPU, 1);
        broker.produce("metrics/docker/host/gone/cpu", 1);

        // Retention runs as soon as the broker starts. If it had deleted any records, an event would report that.
        let events = get(broker.http, "/debug/events").1;
        assert!(!events.contains("now starts at"), "{skew_days}: {events}");
        broker.shutdown();

        let broker = InProcessBroker::start(dir.path(), 0);
        broker.produce(CPU, 2);
        broker.produce("events/x", 3);
        let first = LineClient::connect(broker.address).listing("FETCH|#|0|*|1|0");
        assert!(
            first[0].starts_with("MESSAGE|old/0|0|"),
            "{skew_days}: {first:?}"
        );

        let chart = json(broker.http, &format!("/api/history?match={CPU}"));
        assert!(
            chart["series"][0]["points"].to_string().contains(",2"),
            "{skew_days}: {chart}"
        );

        let newest = json(broker.http, "/api/records?match=%23&limit=1");
        assert_eq!(
            newest["records"][0]["topic"], "events/x",
            "{skew_days}: {newest}"
        );

        let time = newest["records"][0]["time"].as_u64().expect("a time");
        assert!(time.abs_diff(now_ms()) < 60_000, "{skew_days}: {newest}");
        wait_until("the container is shown", || {
            get(broker.http, "/metrics")
                .1
                .contains("container_name=\"web\"")
        });
        broker.shutdown();
    }
}

#[test]
fn a_record_with_a_timestamp_in_the_past_does_not_age_the_records_before_it() {
    let dir = tempfile::tempdir().expect("a directory");
    let broker = InProcessBroker::start(dir.path(), 0);
    // The grace period is a tenth of the retention, so it is over in the second round.
    for name in ["recent", "old"] {
        create(broker.http, name, 1, json!({"retention_ms": 90_000}));
    }

    broker.produce("recent/a", 1);
    broker.shutdown();

    let broker = InProcessBroker::start(dir.path(), -9 * DAY_MS);
    ["recent/a", "old/a"]
        .iter()
        .for_each(|topic| broker.produce(topic, 2));
    broker.shutdown();

    let broker = InProcessBroker::start(dir.path(), 0);
    // A round cleans the partitions in the order of their ids.
    wait_until("the stream `old` is emptied", || {
        offsets(broker.http, "old")[0].is_empty()
    });
    assert_eq!(offsets(broker.http, "recent").remove(0), 0..2);
    broker.shutdown();
}

#[test]
fn a_record_with_a_timestamp_in_the_past_does_not_shorten_the_compaction_lag() {
    let dir = tempfile::tempdir().expect("a directory");
    let broker = InProcessBroker::start(dir.path(), 0);
    let settings = json!({
        "cleanup": "compact",
        "compaction_lag_ms_min": 90_000,
        "compaction_lag_ms_max": 90_000,
    });
    for name in ["recent", "future", "old"] {
        create(broker.http, name, 1, settings.clone());
    }
    broker.produce("recent/a", 1);

    broker.set_clock(now_ms().saturating_add_signed(9 * DAY_MS));
    broker.produce("future/a", 1);

    broker.set_clock(now_ms().saturating_add_signed(-9 * DAY_MS));
    for topic in ["recent/a", "future/a", "old/a", "old/a"] {
        broker.produce(topic, 2);
    }

    broker.set_clock(now_ms());
    // A round cleans the partitions in the order of their ids.
    wait_within(LONG_TIMEOUT, "the stream `old` is compacted", || {
        broker.count_records("FETCH|old/a|0") == 1
    });
    assert_eq!(broker.count_records("FETCH|recent/a|0"), 2);
    // A timestamp in the future must not delay compaction until that time.
    assert_eq!(broker.count_records("FETCH|future/a|0"), 1);
    broker.shutdown();
}

#[test]
fn a_record_with_a_wrong_timestamp_hides_no_other_from_a_search() {
    const MINUTE_MS: u64 = 60_000;

    let dir = tempfile::tempdir().expect("a directory");
    let broker = InProcessBroker::start(dir.path(), 0);
    let compacted = json!({"cleanup": "compact", "compaction_lag_ms_max": 1000});
    create(broker.http, "plain", 1, json!({}));
    create(broker.http, "compacted", 1, compacted);
    let produce_in_both = |name: &str| {
        for stream in ["plain", "compacted"] {
            broker.produce(&format!("{stream}/{name}"), 1);
        }
    };

    let start_ms = now_ms();
    produce_in_both("a");
    broker.set_clock(start_ms.saturating_add_signed(-9 * DAY_MS));
    produce_in_both("past");
    broker.set_clock(start_ms + MINUTE_MS);
    produce_in_both("b");
    broker.set_clock(start_ms.saturating_add_signed(9 * DAY_MS));
    produce_in_both("future");
    broker.set_clock(start_ms + 3 * MINUTE_MS);
    produce_in_both("c");

    broker.set_clock(start_ms + 5 * MINUTE_MS);
    produce_in_both("twice");
    produce_in_both("twice");
    wait_within(LONG_TIMEOUT, "the records have left the log", || {
        broker.count_records("FETCH|compacted/twice|0") == 1
    });

    // The last record of a topic need not be its newest.
    broker.set_clock(start_ms.saturating_add_signed(-9 * DAY_MS));
    broker.produce("plain/a", 2);
    broker.set_clock(start_ms + 10 * MINUTE_MS);

    let period = start_ms - MINUTE_MS..start_ms + 4 * MINUTE_MS;
    let found = ["plain", "compacted"].map(|stream| {
        let mut topics = broker.search(stream, &period);
        // The time at which this record arrived can only be estimated.
        topics.retain(|topic| !topic.ends_with("/future"));
        topics.join(" ")
    });
    assert_eq!(
        found,
        [
            "plain/a plain/b plain/c",
            "compacted/a compacted/b compacted/c"
        ]
    );
    broker.shutdown();
}

#[test]
fn a_jump_of_the_clock_does_not_remove_a_silent_host() {
    let dir = tempfile::tempdir().expect("a directory");
    let broker = InProcessBroker::start(dir.path(), 0);
    let mut client = LineClient::connect(broker.address);
    for topic in ["metrics/docker/silent/cpu", "metrics/docker/silent/memory"] {
        produce(&mut client, topic, &json!({"value": 1}));
    }
    let settings = json!({"retention_ms": 90_000});
    request(broker.http, "PATCH /streams/containers", settings);

    broker.set_clock(now_ms().saturating_add_signed(500 * DAY_MS));
    wait_within(LONG_TIMEOUT, "the other sample is deleted", || {
        broker.count_records("LAST|metrics/docker/silent/memory") == 0
    });
    assert_eq!(broker.count_records("LAST|metrics/docker/silent/cpu"), 1);
    broker.shutdown();
}

#[test]
fn a_time_to_live_that_is_set_under_a_wrong_clock_deletes_no_message() {
    let dir = tempfile::tempdir().expect("a directory");
    let broker = InProcessBroker::start(dir.path(), 0);
    broker.produce("$queue/jobs", 1);

    broker.set_clock(now_ms().saturating_add_signed(500 * DAY_MS));
    let settings = json!({"ttl_ms": DAY_MS});
    request(broker.http, "PATCH /messages/queues/jobs", settings);
    // The leader removes expired messages in the round in which it serves a worker.
    let mut client = LineClient::connect(broker.address);
    assert_eq!(client.listing("RECEIVE|jobs|1|100"), ["END|0"]);

    broker.set_clock(now_ms());
    let tasks = client.listing("RECEIVE|jobs|1|5000");
    assert_eq!(tasks.last().map(String::as_str), Some("END|1"));
    broker.shutdown();
}

#[test]
fn the_newest_record_is_found_however_often_the_clock_was_set() {
    let dir = tempfile::tempdir().expect("a directory");
    for skew_days in [0, 8, -8, 400, -3000, 1, 0] {
        let broker = InProcessBroker::start(dir.path(), skew_days * DAY_MS);
        let topic = format!("days/{skew_days}");
        for value in 0..4 {
            broker.produce(&topic, value);
        }
        let newest = json(broker.http, "/api/records?match=%23&limit=4");
        let topics: Vec<_> = (0..4)
            .map(|n| newest["records"][n]["topic"].as_str())
            .collect();
        assert_eq!(topics, [Some(topic.as_str()); 4], "{skew_days}");
        broker.shutdown();
    }
}

#[test]
fn offset_for_time_tolerates_skewed_timestamps() {
    let dir = tempfile::tempdir().expect("a directory");
    let broker = InProcessBroker::start(dir.path(), 0);
    let now = now_ms();
    let mut line_client = LineClient::connect(broker.address);

    // There is one sample a second. Every fifth one comes from a host whose clock is a day behind or ahead. These
    // wrong timestamps must not mislead the search by time below.
    for n in 0..4000_u64 {
        let skew = [-DAY_MS, DAY_MS][usize::from(n % 10 == 0)];
        let ts = now - (4000 - n) * 1000;
        let ts = if n % 5 == 0 {
            ts.saturating_add_signed(skew)
        } else {
            ts
        };
        line_client.send(&format!("PRODUCE|m/{}|k|{{\"ts\":{ts}}}", n % 5));
    }

    line_client.expect_acks(4000);
    let config = ClientConfig::new(vec![broker.address.to_string()], "c");
    let found = broker.runtime.block_on(async {
        let mut client = Client::connect(config).await.expect("connected");
        let partitions = client.cluster().await.expect("a reply").partitions;
        let partition = partitions
            .iter()
            .find(|p| p.end.0 == 4000)
            .expect("one has all");
        let pattern = "m/#".parse().expect("a pattern");
        client
            .offset_for_time(&pattern, partition, now - 1_000_000, time_of)
            .await
            .expect("found")
    });

    // The record at offset 3000 has the requested timestamp. The search may return a slightly lower offset, because
    // some earlier samples come from a host whose clock is a day ahead.
    assert!((2985..=3000).contains(&found.0), "{found}");
    broker.shutdown();
}
