//! A new stream takes over a topic, and then gets more partitions, while a producer writes to that topic.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::json;

use super::{ack_with_retry, create, request};
use crate::support::cluster::Cluster;
use crate::support::{LineClient, wait_until};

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
    format!(
        "PRODUCE_ONCE|{sequence}|orders/new|k{}|{sequence:04000}",
        sequence % KEYS
    )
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
        self.client.send(
            &sequences
                .clone()
                .map(command)
                .collect::<Vec<_>>()
                .join("\n"),
        );

        let replies: Vec<_> = (0..KEYS)
            .map(|_| self.client.line().expect("a reply"))
            .collect();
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

    let mut producer = OrderedProducer {
        client: connect_producer(&cluster, 2),
        acks: BTreeMap::new(),
    };
    producer.produce_during(|| {});
    producer.produce_during(|| drop(create(http, "orders", 2, json!({}))));

    // With the hash modulo three, keys would also move between the first two partitions, which no fence orders.
    producer.produce_during(|| {
        request(http, "PUT /streams/orders/partitions", json!({"count": 3}));
    });
    let partitions = producer
        .acks
        .values()
        .filter_map(|ack| ack.rsplit('|').next());
    assert_eq!(
        BTreeSet::from_iter(partitions),
        ["0", "1", "8", "9", "10"].into()
    );

    let mut repeating = connect_producer(&cluster, 3);
    for (sequence, ack) in &producer.acks {
        assert_eq!(
            ack_with_retry(&mut repeating, &command(*sequence)),
            *ack,
            "{sequence}"
        );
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
            assert_eq!(
                next.insert(sequence % KEYS, sequence + KEYS),
                Some(sequence)
            );
            assert_eq!(
                format!("ACK|{}", fields[1..4].join("|")),
                producer.acks[&sequence]
            );
        }
    }
}

#[test]
fn a_pipelined_record_does_not_overtake_one_that_a_fence_has_refused() {
    let cluster = Cluster::start(3, &["--allow-faults"]);
    let inject = |fault| cluster.post_ok(3, "/fault", &json!({"broker": 3, "fault": fault}));
    let mut client = connect_producer(&cluster, 3);

    // The isolated broker routes the first record by the old table, and delivers it after the fence or never.
    inject("isolate");
    client.send(&command(1));
    wait_until("the other brokers have elected leaders", || {
        ["metadata", "partition 0", "partition 1"]
            .iter()
            .all(|group| cluster.leader(1, group).is_some_and(|leader| leader != 3))
    });

    let partition = create(cluster.http_address(1), "orders", 1, json!({}))[0];
    inject("alive");
    wait_until("broker 3 knows the stream", || {
        cluster.get(3, "/streams/orders").0 == 200
    });
    client.send(&command(2));

    let replies = [1, 2].map(|_| client.line().expect("a reply"));
    assert!(
        replies
            .iter()
            .all(|reply| reply.starts_with("ERR|unavailable|")),
        "{replies:?}"
    );

    for (offset, sequence) in [1, 2].into_iter().enumerate() {
        let ack = ack_with_retry(&mut client, &command(sequence));
        assert_eq!(ack, format!("ACK|orders/new|{offset}|{partition}"));
    }
}
