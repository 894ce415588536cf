//! Tests the deletion of old records. Readers get an error, counts stay correct, consumers
//! continue, and a restart changes nothing.

use crate::support::{BrokerProcess, LineClient, TWO_SEGMENTS, start_broker, wait_until};

/// The value of `--retention-size` in the flags.
const RETENTION_BYTES: u64 = 2 << 20;

/// Returns the number of records of each topic, counted by reading all records.
fn count_by_reading(client: &mut LineClient, start: u64) -> Vec<(String, u64)> {
    let mut counts = std::collections::BTreeMap::new();
    for record in client.fetch_all("#", 0, start, 10_000) {
        *counts.entry(record.topic).or_default() += 1;
    }
    counts.into_iter().collect()
}

fn topics(client: &mut LineClient) -> Vec<(String, u64)> {
    let mut listing = client.listing("TOPICS|#");
    listing.pop();
    let count = |line: String| {
        let mut fields = line.split('|').skip(1);
        let name = fields.next().expect("a name").to_owned();
        (
            name,
            fields
                .next()
                .and_then(|n| n.parse().ok())
                .expect("a number"),
        )
    };
    listing.into_iter().map(count).collect()
}

#[test]
fn records_beyond_the_limit_are_deleted_and_readers_get_an_error() {
    let (dir, broker) = start_broker(&TWO_SEGMENTS);
    let mut client = broker.connect();
    assert_eq!(client.request("REGISTER_CONSUMER|c|1"), "OK|0:0");
    let payload = "x".repeat(4000);
    client.acked(&format!("PRODUCE|early|k|{payload}"));
    for n in 0..2000 {
        client.acked(&format!("PRODUCE|t/{}|k|{payload}", n % 7));
    }

    let start = wait_until("8 MB exceed the limit", || {
        let response = client.listing("FETCH|#|0|0|1|0").swap_remove(0);
        let text = response.strip_prefix("ERR|offset_out_of_range|")?;
        let start: u64 = text
            .rsplit(' ')
            .next()
            .and_then(|n| n.parse().ok())
            .expect(text);
        // Retention may have run before the last records arrived. Its next run then deletes more.
        ((2001 - start) * payload.len() as u64 <= RETENTION_BYTES).then_some(start)
    });
    assert!(start > 500 && start < 2001, "{start}");

    let counts = count_by_reading(&mut client, start);
    assert_eq!(
        counts.iter().map(|(_, count)| count).sum::<u64>(),
        2001 - start
    );
    assert_eq!(
        topics(&mut client),
        counts,
        "TOPICS counts what is kept, and `early` is gone"
    );
    assert_eq!(client.listing("LAST|early"), ["END|0"]);

    // Readers see the new start before it is durable.
    broker.wait_for_log(&format!("partition 0 now starts at offset {start}"));
    broker.kill();
    let broker = BrokerProcess::start_with(dir.path(), &TWO_SEGMENTS);
    let mut client = broker.connect();
    assert_eq!(topics(&mut client), counts);

    // The record at the position of this consumer was deleted. So the consumer continues with the
    // first record that is kept.
    assert_eq!(client.request("REGISTER_CONSUMER|c|1"), "OK|0:0");
    assert_eq!(client.request("SUBSCRIBE|#"), "OK");

    let first = client.line().expect("a record");
    assert_eq!(first.split('|').nth(2), Some(start.to_string().as_str()));
    broker.terminate();
    let broker = BrokerProcess::start_with(dir.path(), &TWO_SEGMENTS);
    assert!(
        broker
            .connect()
            .request("PRODUCE|t/0|k|more")
            .starts_with("ACK|t/0|2001|")
    );
}
