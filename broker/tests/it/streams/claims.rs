//! A new stream takes over a topic, and then gets more partitions, while a producer writes to that topic.

use std::collections::{BTreeMap, BTreeSet};

use aklight_client::{ClientConfig, Producer};
use serde_json::json;

use super::{ack_with_retry, create, request};
use crate::support::LineClient;
use crate::support::cluster::Cluster;

const KEYS: u64 = 8;

/// The number of records of each key between two changes. With them, a partition needs more than one read, so a
/// subscriber that ignored the fences would get newer records first.
const ROUNDS: usize = 20;

/// A producer that has at most one unacknowledged record of each key, so that the records of a key have an order.
struct OrderedProducer {
    client: LineClient,
    /// The ACK of each record, by its sequence number.
    acks: BTreeMap<u64, String>,
}

fn command(sequence: u64) -> String {
    format!("PRODUCE_ONCE|{sequence}|orders/new|k{}|{sequence:04000}", sequence % KEYS)
}

fn connect_producer(cluster: &Cluster, id: u64) -> LineClient {
    let mut client = cluster.connect(id);
    assert_eq!(client.request("REGISTER_PRODUCER|p"), "OK");
    client
}

impl OrderedProducer {
    /// Stores one record of each key.
    fn produce_round(&mut self) {
        let first = self.acks.len() as u64 + 1;
        let sequences = first..first + KEYS;
        self.client.send(&sequences.clone().map(command).collect::<Vec<_>>().join("\n"));
        let replies: Vec<_> = (0..KEYS).map(|_| self.client.line().expect("a reply")).collect();
        for (sequence, mut reply) in sequences.zip(replies) {
            if !reply.starts_with("ACK|") {
                assert!(reply.starts_with("ERR|unavailable|"), "{reply}");
                reply = ack_with_retry(&mut self.client, &command(sequence));
            }
            self.acks.insert(sequence, reply);
        }
    }

    /// Stores records while `change` runs, and for [`ROUNDS`] rounds afterwards.
    fn produce_during(&mut self, change: impl FnOnce() + Send) {
        std::thread::scope(|scope| {
            let changing = scope.spawn(change);
            while !changing.is_finished() {
                self.produce_round();
            }
        });
        (0..ROUNDS).for_each(|_| self.produce_round());
    }
}

#[test]
fn a_takeover_and_new_partitions_lose_duplicate_and_reorder_no_record() {
    let cluster = Cluster::start(3, &["--slow-client-timeout=5m"]);
    let http = cluster.http_address(1);
    let [mut live, mut lagging] = [3, 1].map(|id| cluster.connect(id));
    assert_eq!(live.request("SUBSCRIBE|+/new"), "OK");
    assert_eq!(lagging.request("REGISTER_CONSUMER|lagging|1"), "OK|0:0,1:0");
    let mut producer =
        OrderedProducer { client: connect_producer(&cluster, 2), acks: BTreeMap::new() };
    producer.produce_during(|| {});
    producer.produce_during(|| drop(create(http, "orders", 2, json!({}))));
    // With the hash modulo three, keys would also move between the first two partitions, which no fence orders.
    producer.produce_during(|| {
        request(http, "PUT /streams/orders/partitions", json!({"count": 3}));
    });
    let partitions = producer.acks.values().filter_map(|ack| ack.rsplit('|').next());
    assert_eq!(BTreeSet::from_iter(partitions), ["0", "1", "4", "5", "6"].into());

    let mut repeating = connect_producer(&cluster, 3);
    for (sequence, ack) in &producer.acks {
        assert_eq!(ack_with_retry(&mut repeating, &command(*sequence)), *ack, "{sequence}");
    }
    // A repeat that was stored again would arrive before the last record of its key.
    producer.produce_round();
    assert_eq!(lagging.request("SUBSCRIBE|+/new"), "OK");
    for mut subscriber in [live, lagging] {
        let mut next: BTreeMap<_, _> = (1..=KEYS).map(|first| (first % KEYS, first)).collect();
        for _ in 0..producer.acks.len() {
            let line = subscriber.line().expect("a record");
            let fields: Vec<_> = line.split('|').collect();
            let sequence: u64 = fields[5].parse().expect("a number");
            assert_eq!(next.insert(sequence % KEYS, sequence + KEYS), Some(sequence));
            assert_eq!(format!("ACK|{}", fields[1..4].join("|")), producer.acks[&sequence]);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pipelined_record_does_not_overtake_one_that_a_fence_has_refused() {
    const STREAMS: usize = 8;
    let cluster = Cluster::start(3, &[]);
    let (http, config) =
        (cluster.http_address(1), ClientConfig::new(vec![cluster.client(3).to_string()], "p"));
    let producer = Producer::connect(config).await.expect("connected");
    for number in 0..STREAMS {
        let topic = format!("s{number}/t");
        let creating =
            std::thread::spawn(move || create(http, &format!("s{number}"), 1, json!({})));
        let mut deliveries = Vec::new();
        while !creating.is_finished() {
            deliveries.push(producer.enqueue(&topic, b"k", b"x").await);
            tokio::task::yield_now().await;
        }
        let mut positions = Vec::new();
        for delivery in deliveries {
            let stored = delivery.wait().await.expect("stored");
            positions.push((stored.partition, stored.offset));
        }
        // The new partition has a higher id than the old one.
        assert_eq!(positions.array_windows().find(|[first, second]| first >= second), None);
    }
}
