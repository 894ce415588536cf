//! Kills a server with `kill -9` during ingest, and checks that each acknowledged record is stored once, at the
//! acknowledged position.
//!
//! A server receives records at its highest rate, is killed at a random time, and is started again on its data
//! directory. This is repeated a few times; the record numbers continue after each restart. Then all stored records are
//! read back. Even a server that acknowledges records before it syncs them must pass this test, because the page cache
//! survives when only the process dies.
//!
//! ```text
//! acknowledged ≤ found ≤ sent
//! ```
//!
//! A record that was sent but not acknowledged may be stored or not, but must not be stored twice.

use std::thread::{sleep, spawn};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::{Measurement, Unit, WorkloadContext, measure, to_f64};
use crate::clock::now_ns;
use crate::connection::{is_io_error, wait};
use crate::record_generator::RecordGenerator;
use crate::sender::{RecordSender, UNLIMITED_RECORDS};
use crate::systems::{LoadShard, ReadSelection, ReceivedRecord, RecordPosition, SystemDriver};

/// The number of times that the server is killed.
const KILLS: u64 = 3;

/// The upper limit, in nanoseconds, of the random delay before the server is killed. The delay begins when
/// enough records are acknowledged. The server processes several hundred batches in this time, so the
/// signal may interrupt any step of its work.
const KILL_DELAY_MAX_NS: u64 = 20_000_000;

/// What happened to one sent record: whether it was acknowledged, at which position, and whether it was read back.
#[derive(Debug, Clone, Copy, Default)]
struct RecordStatus {
    is_acknowledged: bool,
    position: Option<RecordPosition>,
    is_found: bool,
}

/// Measures how many acknowledged records a server has lost after it was killed several times.
///
/// # Errors
/// When the measured system fails, or has stored a record twice or at the wrong position.
pub fn during_ingest(ctx: &mut WorkloadContext<'_>) -> Result<Vec<Measurement>> {
    let mut servers = ctx.start(1)?;
    let mut statuses: Vec<RecordStatus> = Vec::new();
    for _ in 0..KILLS {
        let shard = LoadShard {
            first: statuses.len() as u64,
            step: 1,
        };
        let mut publisher = ctx.driver.publisher(&ctx.load, shard);
        publisher.track_positions();

        let mut sender = RecordSender::connect(servers.address(0), publisher)?;
        let pid = servers.pid(0).context("the server is not running")?;
        let min_acked = ctx.sizes.stored_records / (KILLS + 1);
        send_until_killed(&mut sender, ctx.sizes.window, min_acked, pid)?;
        servers.kill(0)?;
        record_acks(&mut statuses, &sender);
        drop(sender);
        servers.restart(0)?;
    }

    let mut receiver = ctx.receiver(&servers, ReadSelection::All)?;
    let mut error = None;
    receiver.read_to_end(&mut |number, record| {
        let checked = check_record(&mut statuses, ctx.driver, &ctx.load, number, record);
        error = error.take().or(checked.err());
    })?;
    if let Some(error) = error {
        return Err(error);
    }

    let count = |predicate: fn(&&RecordStatus) -> bool| {
        to_f64(statuses.iter().filter(predicate).count() as u64)
    };
    Ok(vec![
        measure(
            "lost",
            count(|status| status.is_acknowledged && !status.is_found),
            Unit::Lost,
        ),
        measure(
            "acknowledged",
            count(|status| status.is_acknowledged),
            Unit::Records,
        ),
        measure("found", count(|status| status.is_found), Unit::Records),
        measure("sent", to_f64(statuses.len() as u64), Unit::Records),
    ])
}

/// Sends records until the connection breaks. The server's process is killed a short time after `min_acked` records
/// were acknowledged. Responses that the server sent before it died are still read.
fn send_until_killed(
    sender: &mut RecordSender,
    window: u64,
    min_acked: u64,
    pid: u32,
) -> Result<()> {
    let pid = Pid::from_raw(i32::try_from(pid)?);
    let mut killer = None;
    sender.set_remaining(UNLIMITED_RECORDS);
    let broken = loop {
        if killer.is_none() && sender.acknowledged() >= min_acked {
            let delay = Duration::from_nanos(now_ns() % KILL_DELAY_MAX_NS);
            killer = Some(spawn(move || {
                sleep(delay);
                kill(pid, Signal::SIGKILL)
            }));
        }
        match sender.pump(window) {
            Ok(true) => {}
            Ok(false) => wait(&mut [sender.poll_fd()])?,
            Err(error) => break error,
        }
    };

    let Some(killer) = killer else {
        return Err(broken).context("before the server was killed");
    };
    if !matches!(killer.join(), Ok(Ok(()))) {
        bail!("the server could not be killed: {broken:#}");
    }

    // Read the responses that the server sent before it died. Some may be left, because a write can fail (`broken`)
    // before everything is read.
    let mut last = broken;
    while is_io_error(&last) {
        match sender.receive() {
            Ok(true) => {}
            Ok(false) => wait(&mut [sender.poll_fd()])?,
            Err(error) if is_io_error(&error) => return Ok(()),
            Err(error) => last = error,
        }
    }
    Err(last)
}

// Notes for each sent record whether it was acknowledged, and where it was stored. Acknowledgements arrive in the order
// of the records, so their count shows which records were acknowledged.
fn record_acks(statuses: &mut Vec<RecordStatus>, sender: &RecordSender) {
    let positions = sender.publisher().positions();
    statuses.extend((0..sender.sent()).map(|index| {
        RecordStatus {
            is_acknowledged: index < sender.acknowledged(),
            position: usize::try_from(index)
                .ok()
                .and_then(|index| positions.get(index).copied()),
            is_found: false,
        }
    }));
}

fn check_record(
    statuses: &mut [RecordStatus],
    driver: &dyn SystemDriver,
    load: &RecordGenerator,
    number: u64,
    record: ReceivedRecord<'_>,
) -> Result<()> {
    let status = usize::try_from(number)
        .ok()
        .and_then(|number| statuses.get_mut(number));
    let status = status.with_context(|| format!("record {number} was never sent"))?;
    ensure!(!status.is_found, "record {number} is stored twice");
    status.is_found = true;

    let Some((position, topic)) = driver.parse_position(record.header) else {
        return Ok(());
    };
    let expected = load.topic(load.topic_index(number));
    ensure!(
        topic == expected,
        "record {number} of topic {} is stored under topic {}",
        expected.escape_ascii(),
        topic.escape_ascii()
    );
    if let Some(acked_at) = status.position {
        ensure!(
            acked_at == position,
            "record {number} was acknowledged at {acked_at:?} but is at {position:?}"
        );
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::systems::aklight::Aklight;

    /// Checks the records in `found` as if they had been read back from a server. The check assumes that two records
    /// were acknowledged, at offsets 7 and 8 of partition 0.
    fn read(found: &[(u64, &str)]) -> Result<()> {
        let driver = Aklight::new(Path::new("aklight"));
        let load = RecordGenerator::new(4, 16)?;
        let acked_at = |offset| {
            Some(RecordPosition {
                partition: 0,
                offset,
            })
        };
        let status = |position| RecordStatus {
            is_acknowledged: true,
            position,
            is_found: false,
        };
        let mut statuses = [
            status(acked_at(7)),
            status(acked_at(8)),
            RecordStatus::default(),
        ];
        found.iter().try_for_each(|(number, header)| {
            let record = ReceivedRecord {
                payload: b"",
                header: header.as_bytes(),
            };
            check_record(&mut statuses, &driver, &load, *number, record)
        })
    }

    const FIRST: (u64, &str) = (0, "MESSAGE|metrics/docker/web0/cpu|7|0|");
    const SECOND: (u64, &str) = (1, "MESSAGE|metrics/docker/web0/mem|8|0|");

    #[test]
    fn records_at_their_acknowledged_positions_pass() {
        let unacked = (2, "MESSAGE|metrics/docker/web0/net|3|1|");
        read(&[SECOND, unacked, FIRST]).expect("valid");
    }

    #[test]
    fn misplaced_duplicate_and_unsent_records_fail() {
        assert!(read(&[FIRST, FIRST]).is_err());
        assert!(read(&[(0, "MESSAGE|metrics/docker/web0/cpu|8|0|")]).is_err());
        assert!(read(&[(0, "MESSAGE|metrics/docker/web0/cpu|7|1|")]).is_err());
        assert!(read(&[(1, "MESSAGE|metrics/docker/web0/cpu|8|0|")]).is_err());
        assert!(read(&[(3, "MESSAGE|metrics/docker/web0/disk|9|0|")]).is_err());
    }
}
