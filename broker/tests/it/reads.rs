//! Tests that reads are linearizable. Once any client has received a record or its acknowledgement, every broker must
//! return that record.

use crate::support::cluster::Cluster;
use crate::support::{LineClient, wait_until};

/// How many times the test stores a record and reads it back at another broker. A broker that wrongly replies before
/// its replica has caught up misses only about one record in seven, so many rounds are needed.
const ROUNDS: u64 = 100;

/// Returns the number of records in a multi-line reply. This number is the field after the first
/// `|` of the last line.
fn count(listing: &[String]) -> u64 {
    let end = listing.last().expect("an END").split('|').nth(1);
    end.and_then(|count| count.parse().ok()).expect("a count")
}

#[test]
fn an_acknowledged_record_is_readable_at_every_broker() {
    let cluster = Cluster::start(3, &["--partitions", "2"]);
    let mut brokers: Vec<_> = cluster
        .ids()
        .into_iter()
        .map(|id| (id, cluster.connect(id)))
        .collect();
    for round in 0..ROUNDS {
        // The brokers' roles rotate in each round. So every broker must return a record that was
        // produced through another broker.
        brokers.rotate_left(1);
        let [(_, producer), (id, reader), (_, other)] = &mut brokers[..] else {
            panic!("three")
        };
        let acked = producer.request(&format!("PRODUCE|seen/t|key|{round}"));
        let fields: Vec<_> = acked.split('|').collect();
        let [_, _, offset, partition] = fields[..] else {
            panic!("{acked}")
        };

        let stored = format!("MESSAGE|seen/t|{offset}|{partition}|key|{round}");
        let has_record = |listing: &[String]| listing.contains(&stored);
        match round % 6 {
            0 => {
                let fetched = reader.listing(&format!("FETCH|seen/t|{offset}|{partition}|10|0"));
                assert!(has_record(&fetched), "{stored}: {fetched:?}");
            }
            1 => assert!(has_record(&reader.listing("FETCH|seen/#|0")), "{stored}"),
            2 => {
                let last = reader.listing("LAST|seen/+");
                assert!(has_record(&last), "{stored}: {last:?}");
                // A record that was returned to one reader is also returned to the next one.
                assert!(has_record(&other.listing("LAST|seen/t")), "{stored}");
            }
            3 => {
                let topics = reader.listing("TOPICS|seen/t");
                assert_eq!(topics[0], format!("TOPIC|seen/t|{}", round + 1));
            }
            4 => {
                let (status, last) = cluster.get(*id, "/api/last?match=seen/t");
                assert_eq!(status, 200, "{last}");
                assert!(
                    last.contains(&format!("\"payload\":{round}")),
                    "{round}: {last}"
                );
            }
            _ => {
                // A new subscription must begin after the record that was just stored, whichever broker serves it. So
                // its first message must be the next record.
                let mut live = LineClient::connect(cluster.client(*id));
                assert_eq!(live.request("SUBSCRIBE|seen/#"), "OK");
                let next = producer.request("PRODUCE|seen/other|key|next");
                let next = next.replace("ACK|", "MESSAGE|") + "|key|next";
                live.expect(&next);
            }
        }
    }
    assert_eq!(count(&brokers[0].1.listing("FETCH|seen/t|0")), ROUNDS);
}

#[test]
fn an_acknowledged_record_is_readable_during_an_election() {
    let mut cluster = Cluster::start(3, &["--partitions", "1"]);
    let leader = cluster.agreed_leader("partition 0");
    let mut followers = cluster.ids();
    followers.retain(|id| *id != leader);
    let mut readers: Vec<_> = followers.iter().map(|id| cluster.connect(*id)).collect();
    let mut producer = cluster.connect(leader);
    for n in 0..20 {
        producer.acked(&format!("PRODUCE|t|key|{n}"));
    }

    cluster.kill(leader);
    for reader in &mut readers {
        assert_eq!(count(&reader.listing("FETCH|t|0")), 20);
    }

    // After this kill only one broker is left. It still serves the records in its own replica.
    cluster.kill(followers[0]);
    wait_until("it is not ready", || {
        cluster.get(followers[1], "/readyz").0 == 503
    });
    assert_eq!(count(&readers[1].listing("FETCH|t|0")), 20);
    assert_eq!(count(&readers[1].listing("LAST|#")), 1);
}
