//! Measures a whole broker, from the lines of its clients to its answers.

use std::sync::Arc;

use aklight_broker::doors::line::converse;
use aklight_broker::places::Place;
use anyhow::ensure;
use tokio::io::AsyncWriteExt as _;

use super::broker::Broker;
use super::load::{self, QUARTER};
use super::stream::{Again, Heard};

/// The number of records that are stored before a measurement of reading begins.
const STORED: u64 = 10_000;

/// The number of records that are sent in a round.
const SENT: u64 = 5_000;

/// The number of bytes at the end of a log that the broker keeps in memory: enough for all stored records.
const WHOLE_TAIL: usize = 64 << 20;

/// Sends records to a broker, which stores them and acknowledges each with a separate line. Returns the number of
/// records.
pub fn ingest(rounds: u64) -> anyhow::Result<u64> {
    let broker = Broker::start(WHOLE_TAIL)?;
    send(&broker, SENT, rounds)?;
    Ok(rounds * SENT)
}

/// Measures a FETCH of all stored records from the segment files.
pub fn deliver(rounds: u64) -> anyhow::Result<u64> {
    fetch("metrics/#", STORED, rounds)
}

/// Measures a FETCH from the segment files. Its pattern matches a quarter of the stored records.
pub fn filter(rounds: u64) -> anyhow::Result<u64> {
    fetch(QUARTER, STORED / 4, rounds)
}

fn fetch(pattern: &str, matching: u64, rounds: u64) -> anyhow::Result<u64> {
    let broker = Broker::start(0)?;
    send(&broker, STORED, 1)?;
    let ask = Again::new(format!("FETCH|{pattern}|0|*|{STORED}|0\n"), rounds);
    let heard = say(&broker, ask)?;
    let is_all = heard.last_line().starts_with(&format!("END|{matching}|"));
    ensure!(is_all, "the last answer is {}", heard.last_line());
    Ok(rounds * STORED)
}

/// Measures how a broker pushes records from memory to a consumer that was disconnected when they were stored.
pub fn push(rounds: u64) -> anyhow::Result<u64> {
    let broker = Broker::start(WHOLE_TAIL)?;
    const REGISTER: &str = "REGISTER_CONSUMER|reader|1\n";
    say(&broker, Again::new(REGISTER, 1))?;
    send(&broker, STORED, 1)?;
    let pushed = &broker.store.stats().records_pushed;
    for round in 1..=rounds {
        broker.runtime.block_on(async {
            let (mut client, here) = tokio::io::duplex(1024);
            let talk =
                converse(Box::new(here), Box::new(Heard::default()), broker.door.clone(), place());
            let talk = tokio::spawn(talk);
            client.write_all(format!("{REGISTER}SUBSCRIBE|metrics/#\n").as_bytes()).await?;
            while pushed.get() < round * STORED {
                tokio::task::yield_now().await;
            }
            drop(client);
            talk.await?
        })?;
    }
    ensure!(pushed.get() == rounds * STORED, "{} records were pushed", pushed.get());
    Ok(rounds * STORED)
}

fn place() -> Arc<Place> {
    Arc::new(Place::alone())
}

fn send(broker: &Broker, records: u64, times: u64) -> anyhow::Result<()> {
    say(broker, Again::new(load::lines(records), times))?;
    let stored = broker.store.stats().records_stored.get();
    ensure!(stored == records * times, "{stored} records were stored");
    Ok(())
}

fn say(broker: &Broker, lines: Again) -> anyhow::Result<Heard> {
    let heard = Heard::default();
    let talk = converse(Box::new(lines), Box::new(heard.clone()), broker.door.clone(), place());
    broker.runtime.block_on(talk)?;
    let refused = broker.store.stats().commands_refused.get();
    ensure!(refused == 0, "{refused} lines were refused: {}", heard.last_line());
    Ok(heard)
}
