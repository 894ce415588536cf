//! Kills the broker with `kill -9` repeatedly under load. Every acknowledged record is still
//! stored, once and in order, and the offsets have no gaps.

use aklight_testkit::{free_port, repetitions};

use crate::support::BrokerProcess;
use crate::support::cluster::read_records;
use crate::support::load::LoadGenerator;

/// The minimum number of acknowledgements that each client gets between two kills.
const ACKS_PER_ROUND: usize = 100;

/// The number of records that a client sends before it waits for acknowledgements.
const WINDOW: u64 = 64;

#[test]
fn no_acknowledged_record_is_lost_duplicated_or_reordered_over_many_kills() {
    let kills = repetitions(50) as usize;
    let dir = tempfile::tempdir().expect("a directory");
    let port = free_port();
    let mut broker = BrokerProcess::start_on(port, dir.path(), &[]);
    let load = LoadGenerator::with_window(&[broker.address], WINDOW);
    for _ in 0..kills {
        load.wait_for_more(ACKS_PER_ROUND);
        broker.kill();
        broker = BrokerProcess::start_on(port, dir.path(), &[]);
    }

    load.wait_for_more(ACKS_PER_ROUND);
    let clients = load.stop();
    let stored = read_records(&mut broker.connect(), 0);
    for client in clients {
        client.check(&stored);
        assert!(client.count() >= kills * ACKS_PER_ROUND);
        // With one broker, a partition also keeps the order of records that were sent on different connections.
        let prefix = format!("load/{}|", client.name);
        let numbers = stored.iter().filter_map(|(partition, _, record)| {
            let (_key, number) = record.strip_prefix(&prefix)?.split_once('|')?;
            Some((*partition, number.parse::<u64>().expect("a number")))
        });
        assert!(
            numbers.is_sorted(),
            "{}: in the order in which they were sent",
            client.name
        );
    }
}
