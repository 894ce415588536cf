//! Kills a server with `kill -9` during ingest, and checks that each acknowledged record is stored once, at the
//! acknowledged position.
//!
//! A server receives records at its highest rate, is killed at a random moment, and is started again on its folder.
//! This is repeated a few times; the record numbers continue after each restart. Then all stored records are read back.
//! Even a server that acknowledges records before it syncs them must pass this test, because the page cache survives
//! when only the process dies.
//!
//! ```text
//! acknowledged ≤ found ≤ sent
//! ```
//!
//! A record that was sent but not acknowledged may be stored or not, but must not be stored twice.

use std::thread::{sleep, spawn};
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::{Measure, Stage, Unit, float, measure};
use crate::clock::now_ns;
use crate::drive::Sender;
use crate::load::Load;
use crate::peers::{Found, Share, StoredAt, Wanted, Way};
use crate::receive::Receiver;
use crate::wire::{is_broken, wait};

/// The number of times that the server is killed.
const KILLS: u64 = 3;

/// The upper limit, in nanoseconds, of the random delay before the server is killed. The delay begins when
/// enough records are acknowledged. The server processes several hundred batches in this time, so the
/// signal may interrupt any step of its work.
const MOMENT_NS: u64 = 20_000_000;

/// What happened to one sent record: whether it was acknowledged, at which position, and whether it was read back.
#[derive(Debug, Clone, Copy, Default)]
struct Fate {
    is_acknowledged: bool,
    place: Option<StoredAt>,
    is_found: bool,
}

/// Measures how many acknowledged records a server has lost after it was killed several times.
///
/// # Errors
/// When the measured system fails, or has stored a record twice or at the wrong position.
pub fn midway(stage: &mut Stage<'_>) -> anyhow::Result<Vec<Measure>> {
    let mut fleet = stage.start(1)?;
    let mut fates: Vec<Fate> = Vec::new();
    for _ in 0..KILLS {
        let share = Share { first: fates.len() as u64, step: 1 };
        let mut publisher = stage.way.publisher(&stage.load, share);
        publisher.keep_places();
        let mut sender = Sender::connect(fleet.address(0), publisher)?;
        let pid = fleet.pid(0).context("the server is not running")?;
        let enough = stage.sizes.stored_records / (KILLS + 1);
        until_killed(&mut sender, stage.sizes.window, enough, pid)?;
        fleet.kill(0)?;
        remember(&mut fates, &sender);
        drop(sender);
        fleet.restart(0)?;
    }
    let feed = stage.way.feed(&stage.load, Wanted::All);
    let mut receiver = Receiver::connect(fleet.address(0), feed.context("it cannot read back")?)?;
    let mut wrong = None;
    receiver.until_over(&mut |number, record| {
        let found = look(&mut fates, stage.way, &stage.load, number, record);
        wrong = wrong.take().or(found.err());
    })?;
    if let Some(wrong) = wrong {
        return Err(wrong);
    }
    let count = |which: fn(&&Fate) -> bool| float(fates.iter().filter(which).count() as u64);
    Ok(vec![
        measure("lost", count(|fate| fate.is_acknowledged && !fate.is_found), Unit::Lost),
        measure("acknowledged", count(|fate| fate.is_acknowledged), Unit::Records),
        measure("found", count(|fate| fate.is_found), Unit::Records),
        measure("sent", float(fates.len() as u64), Unit::Records),
    ])
}

/// Sends records until the connection breaks. The server's process is killed a short time after `enough` records were
/// acknowledged. Answers that the server sent before it died are still read.
fn until_killed(sender: &mut Sender, window: u64, enough: u64, pid: u32) -> anyhow::Result<()> {
    let pid = Pid::from_raw(i32::try_from(pid)?);
    let mut killer = None;
    sender.owe(u64::MAX / 2);
    let broken = loop {
        if killer.is_none() && sender.acknowledged() >= enough {
            let moment = Duration::from_nanos(now_ns() % MOMENT_NS);
            killer = Some(spawn(move || {
                sleep(moment);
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
    if killer.join().map_or(true, |killed| killed.is_err()) {
        bail!("the server could not be killed: {broken:#}");
    }
    // Read the answers that the server sent before it died. Some may be left, because a write can fail (`broken`)
    // before everything is read.
    let mut last = broken;
    while is_broken(&last) {
        match sender.receive() {
            Ok(true) => {}
            Ok(false) => wait(&mut [sender.poll_fd()])?,
            Err(error) if is_broken(&error) => return Ok(()),
            Err(error) => last = error,
        }
    }
    Err(last)
}

// Notes for each sent record whether it was acknowledged, and where it was stored. Acknowledgements arrive in the order
// of the records, so their count tells which records were acknowledged.
fn remember(fates: &mut Vec<Fate>, sender: &Sender) {
    let places = sender.publisher().places();
    fates.extend((0..sender.sent()).map(|turn| Fate {
        is_acknowledged: turn < sender.acknowledged(),
        place: usize::try_from(turn).ok().and_then(|turn| places.get(turn).copied()),
        is_found: false,
    }));
}

fn look(
    fates: &mut [Fate],
    way: &dyn Way,
    load: &Load,
    number: u64,
    record: Found<'_>,
) -> anyhow::Result<()> {
    let fate = usize::try_from(number).ok().and_then(|number| fates.get_mut(number));
    let fate = fate.with_context(|| format!("record {number} was never sent"))?;
    ensure!(!fate.is_found, "record {number} is stored twice");
    fate.is_found = true;
    let Some((place, topic)) = way.place(record.head) else { return Ok(()) };
    let due = load.topic(load.topic_of(number));
    ensure!(
        topic == due,
        "record {number} of topic {} is stored under topic {}",
        due.escape_ascii(),
        topic.escape_ascii()
    );
    if let Some(told) = fate.place {
        ensure!(told == place, "record {number} was acknowledged at {told:?} but is at {place:?}");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::peers::aklight::Aklight;

    /// Checks the records in `found` as if they had been read back from a server. The check assumes that two records
    /// were acknowledged, at offsets 7 and 8 of partition 0.
    fn read(found: &[(u64, &str)]) -> anyhow::Result<()> {
        let (way, load) = (Aklight::new(Path::new("aklight")), Load::new(4, 16)?);
        let told = |offset| Some(StoredAt { partition: 0, offset });
        let fate = |place| Fate { is_acknowledged: true, place, is_found: false };
        let mut fates = [fate(told(7)), fate(told(8)), Fate::default()];
        found.iter().try_for_each(|(number, head)| {
            let record = Found { payload: b"", head: head.as_bytes() };
            look(&mut fates, &way, &load, *number, record)
        })
    }

    const FIRST: (u64, &str) = (0, "MESSAGE|metrics/docker/web0/cpu|7|0|");
    const SECOND: (u64, &str) = (1, "MESSAGE|metrics/docker/web0/mem|8|0|");

    #[test]
    fn what_is_where_it_was_said_to_be_is_well() {
        let unanswered = (2, "MESSAGE|metrics/docker/web0/net|3|1|");
        read(&[SECOND, unanswered, FIRST]).expect("all well");
    }

    #[test]
    fn what_is_elsewhere_or_twice_or_was_never_sent_is_not() {
        assert!(read(&[FIRST, FIRST]).is_err());
        assert!(read(&[(0, "MESSAGE|metrics/docker/web0/cpu|8|0|")]).is_err());
        assert!(read(&[(0, "MESSAGE|metrics/docker/web0/cpu|7|1|")]).is_err());
        assert!(read(&[(1, "MESSAGE|metrics/docker/web0/cpu|8|0|")]).is_err());
        assert!(read(&[(3, "MESSAGE|metrics/docker/web0/disk|9|0|")]).is_err());
    }
}
