//! Tests reading a topic that has only a few records within large batches. All records of the topic must be found,
//! whatever the offset at which the reader begins.

use crate::support::{LineClient, start_broker};

const COUNT: u64 = 60_000;
const TOPICS: u64 = 1_000;

fn produce(client: &mut LineClient) {
    for from in (0..COUNT).step_by(5_000) {
        let lines = (from..from + 5_000)
            .map(|n| format!("PRODUCE|metrics/servers/web{}/cpu||{n:0>80}\n", n % TOPICS));
        client.send(&lines.collect::<String>());
        for n in from..from + 5_000 {
            assert_eq!(
                client.line(),
                Some(format!("ACK|metrics/servers/web{}/cpu|{n}|0", n % TOPICS))
            );
        }
    }
}

/// Returns the offsets of a topic's records from `next` on. Each request returns at most `max`
/// records.
fn offsets(client: &mut LineClient, topic: &str, next: u64, max: usize) -> Vec<u64> {
    let records = client.fetch_all(topic, 0, next, max);
    for record in &records {
        assert_eq!(
            (record.topic.as_str(), record.payload.parse()),
            (topic, Ok(record.offset))
        );
    }
    records.iter().map(|record| record.offset).collect()
}

#[test]
fn a_sparse_topic_is_read_completely_from_any_offset() {
    // The segment size is chosen so that the records fill more than two segments. The reads then cover sealed segments
    // as well as the newest records, which are still in memory.
    let (_dir, broker) = start_broker(&["--partitions", "1", "--segment-size", "3145728"]);
    let mut client = broker.connect();
    produce(&mut client);

    let topic = "metrics/servers/web700/cpu";
    let expect = |from: u64| {
        (0..COUNT)
            .filter(|n| n % TOPICS == 700 && *n >= from)
            .collect::<Vec<_>>()
    };
    assert_eq!(expect(0).len() as u64, COUNT / TOPICS);

    for (from, max) in [
        (0, 10_000),
        (0, 1),
        (0, 7),
        (700, 3),
        (701, 3),
        (20_123, 100),
        (59_701, 5),
    ] {
        assert_eq!(
            offsets(&mut client, topic, from, max),
            expect(from),
            "from {from}, {max} each"
        );
    }

    assert!(offsets(&mut client, "metrics/servers/web1000/cpu", 0, 10).is_empty());
    let sparse = client.listing("FETCH|metrics/servers/+/cpu|31234|0|4|0");
    assert_eq!(sparse.len(), 5, "four records and an END: {sparse:?}");
    assert!(
        sparse[0].starts_with("MESSAGE|metrics/servers/web234/cpu|31234|0|"),
        "{sparse:?}"
    );
}
