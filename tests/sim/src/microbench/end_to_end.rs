//! Measures a whole broker, from the lines of its clients to its responses.

use std::sync::Arc;

use aklight_line::serve_connection;
use aklight_net::connection_limit::ConnectionPermit;
use anyhow::ensure;
use tokio::io::AsyncWriteExt as _;

use super::broker::InMemoryBroker;
use super::fake_connection::{RepeatReader, TailWriter};
use super::load::{self, QUARTER_PATTERN};

/// The number of records that are stored before a measurement of reading begins.
const STORED_RECORDS: u64 = 10_000;

/// The number of records that are sent in a round.
const ROUND_RECORDS: u64 = 5_000;

/// The number of bytes at the end of a log that the broker keeps in memory: enough for all stored records.
const TAIL_CACHE_BYTES: usize = 64 << 20;

/// Sends records to a broker, which stores them and acknowledges each with a separate line. Returns the number of
/// records.
pub fn ingest(rounds: u64) -> anyhow::Result<u64> {
    let broker = InMemoryBroker::start(TAIL_CACHE_BYTES)?;
    send(&broker, ROUND_RECORDS, rounds)?;
    Ok(rounds * ROUND_RECORDS)
}

/// Measures a FETCH of all stored records from the segment files.
pub fn deliver(rounds: u64) -> anyhow::Result<u64> {
    fetch("metrics/#", STORED_RECORDS, rounds)
}

/// Measures a FETCH from the segment files. Its pattern matches a quarter of the stored records.
pub fn filter(rounds: u64) -> anyhow::Result<u64> {
    fetch(QUARTER_PATTERN, STORED_RECORDS / 4, rounds)
}

fn fetch(pattern: &str, matching: u64, rounds: u64) -> anyhow::Result<u64> {
    let broker = InMemoryBroker::start(0)?;
    send(&broker, STORED_RECORDS, 1)?;
    let request = RepeatReader::new(format!("FETCH|{pattern}|0|*|{STORED_RECORDS}|0\n"), rounds);
    let output = run_session(&broker, request)?;
    let is_complete = output.last_line().starts_with(&format!("END|{matching}|"));
    ensure!(is_complete, "the last response is {}", output.last_line());
    Ok(rounds * STORED_RECORDS)
}

/// Measures how a broker pushes records from memory to a consumer that was disconnected when they were stored.
pub fn push(rounds: u64) -> anyhow::Result<u64> {
    let broker = InMemoryBroker::start(TAIL_CACHE_BYTES)?;
    const REGISTER: &str = "REGISTER_CONSUMER|reader|1\n";

    run_session(&broker, RepeatReader::new(REGISTER, 1))?;
    send(&broker, STORED_RECORDS, 1)?;
    let pushed = &broker.store.stats().records_pushed;
    for round in 1..=rounds {
        broker.runtime.block_on(async {
            let (mut client, server_end) = tokio::io::duplex(1024);
            let session = serve_connection(
                Box::new(server_end),
                Box::new(TailWriter::default()),
                broker.server.clone(),
                Arc::new(ConnectionPermit::unlimited()),
            );
            let session = tokio::spawn(session);
            client
                .write_all(format!("{REGISTER}SUBSCRIBE|metrics/#\n").as_bytes())
                .await?;
            while pushed.get() < round * STORED_RECORDS {
                tokio::task::yield_now().await;
            }
            drop(client);
            session.await?
        })?;
    }

    ensure!(
        pushed.get() == rounds * STORED_RECORDS,
        "{} records were pushed",
        pushed.get()
    );
    Ok(rounds * STORED_RECORDS)
}

fn send(broker: &InMemoryBroker, records: u64, times: u64) -> anyhow::Result<()> {
    run_session(broker, RepeatReader::new(load::lines(records), times))?;
    let stored = broker.store.stats().records_stored.get();
    ensure!(stored == records * times, "{stored} records were stored");
    Ok(())
}

fn run_session(broker: &InMemoryBroker, lines: RepeatReader) -> anyhow::Result<TailWriter> {
    let output = TailWriter::default();
    let session = serve_connection(
        Box::new(lines),
        Box::new(output.clone()),
        broker.server.clone(),
        Arc::new(ConnectionPermit::unlimited()),
    );
    broker.runtime.block_on(session)?;

    let refused = broker.store.stats().commands_refused.get();
    ensure!(
        refused == 0,
        "{refused} lines were refused: {}",
        output.last_line()
    );
    Ok(output)
}
