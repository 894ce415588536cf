//! Ends a run of `aklight chaos`. This module first waits until the repaired cluster has settled: all
//! clients are served, and all brokers hold the same records. It then reads these records, and compares
//! them with the replies that clients received.
//!
//! ```text
//!  healed ─► producers get their last answers ─► a new record in each partition ─► consumers reach it
//!         ─► all brokers report the same end offsets ─► settled ─► every broker is read from start to end
//! ```

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use aklight_common::client::PartitionInfo;
use aklight_common::limits::FETCH_RECORDS_DEFAULT;
use aklight_common::wire::{Command, Reply};
use aklight_common::{BrokerId, Offset, PartitionId};
use aklight_oracle::{Outcome, Seen};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::consumers::Reached;
use super::course::{Course, Stage};
use super::link::Link;
use super::producers::fields;
use super::story::Story;
use super::witness::{SETTLE_MAX_S, Sending, Topics};

/// How long a broker may take to answer while no fault is active.
const PATIENCE: Duration = Duration::from_secs(10);

/// The interval between two checks while the run waits for a condition.
const LOOK_EVERY: Duration = Duration::from_millis(100);

/// The number of records that are requested at once when the brokers' copies are read.
const READ_AT_ONCE: u64 = 5 * FETCH_RECORDS_DEFAULT;

/// The topics that a consumer follows, and the offsets that it has reached.
pub type Follower = (Topics, watch::Receiver<Reached>);

/// Called after all faults have ended. Waits until the cluster has answered all clients and all brokers report the same
/// end offsets. Reports an error if this takes too long.
pub async fn settle(
    course: &Course,
    stage: &watch::Sender<Stage>,
    producers: &mut JoinSet<()>,
    followers: &[Follower],
    story: &Story,
) {
    course.witness.healed();
    stage.send_replace(Stage::Draining);
    let mut waits_for = "the last answers to producers and workers".to_owned();
    let steps = async {
        while producers.join_next().await.is_some() {}
        "acknowledgements of new records".clone_into(&mut waits_for);
        let probes = probe(course).await;
        "consumers to catch up".clone_into(&mut waits_for);
        for (topics, reached) in followers {
            catches_up(*topics, reached.clone(), &probes).await;
        }
        "all brokers to report the same ends".clone_into(&mut waits_for);
        while !ends_agree(course).await {
            sleep(LOOK_EVERY).await;
        }
        course.witness.settled();
    };
    let settled = timeout(Duration::from_secs(SETTLE_MAX_S), steps).await;
    if settled.is_err() {
        let text = format!("{SETTLE_MAX_S} s after the repair: still waiting for {waits_for}");
        story.tell(&text);
        course.witness.wrong(text);
    }
    stage.send_replace(Stage::Over);
}

type Probes = BTreeMap<(PartitionId, bool), Offset>;

/// Appends two marker records (probes) to each partition, and returns their offsets. One has an even-numbered topic and
/// one an odd-numbered topic, because a consumer may subscribe to only one of these two sets.
async fn probe(course: &Course) -> Probes {
    let mut probes = Probes::new();
    let mut broker = 0;
    loop {
        match probe_at(course, broker, &mut probes).await {
            Ok(()) => return probes,
            Err(reason) => tracing::debug!(%reason, "the probe failed, trying the next broker"),
        }
        broker = (broker + 1) % course.addresses.len();
        sleep(LOOK_EVERY).await;
    }
}

async fn probe_at(course: &Course, broker: usize, probes: &mut Probes) -> Result<(), String> {
    let mut link = Link::open(&course.addresses[broker], PATIENCE, &course.clock).await?;
    let partitions = link.partitions().await?;
    let connection = course.witness.connection();
    for topic in [0_u16, 1] {
        // `key: 0` means that the record has no key. The broker assigns such records to the partitions in turn, so this
        // loop reaches every partition.
        while partitions.iter().any(|p| !probes.contains_key(&(p.id, topic == 1))) {
            let record = course.witness.sends(Sending { connection, key: 0, topic, once: None });
            let ((key, payload), name) = (fields(0, record), course.witness.topic(topic));
            let (key, payload) = (key.into(), payload.into());
            let mut outcome = Outcome::Unknown;
            let asked = link
                .ask(&Command::Produce { topic: &name, key, payload }, |reply| match reply {
                    Reply::Ack { offset, partition, .. } => {
                        outcome = Outcome::Acked(partition, offset);
                        Ok(true)
                    }
                    other => Err(format!("the broker answers PRODUCE with {other:?}")),
                })
                .await;
            course.witness.answered(record, outcome);
            asked?;
            if let Outcome::Acked(partition, offset) = outcome {
                probes.insert((partition, topic == 1), offset);
            }
        }
    }
    Ok(())
}

/// Waits until a consumer has received the marker records (probes) that were written to its topics at the end of the
/// run. The consumer has then also received all earlier records.
async fn catches_up(topics: Topics, mut reached: watch::Receiver<Reached>, probes: &Probes) {
    let is_there = |reached: &Reached| {
        probes
            .iter()
            .filter(|((_, odd), _)| topics.holds(u16::from(*odd)))
            .all(|((partition, _), probe)| reached.get(partition).is_some_and(|at| at >= probe))
    };
    // An error means that the consumer has ended. The consumer reports the reason itself.
    let _ = reached.wait_for(is_there).await;
}

async fn ends_agree(course: &Course) -> bool {
    let mut all: Vec<Vec<(PartitionId, Offset)>> = Vec::new();
    for address in course.addresses.iter() {
        match partitions(course, address).await {
            Ok(found) => all.push(found.iter().map(|p| (p.id, p.end)).collect()),
            Err(reason) => {
                tracing::debug!(%reason, "a broker did not report where its partitions end");
                return false;
            }
        }
    }
    all.windows(2).all(|pair| pair[0] == pair[1])
}

async fn partitions(course: &Course, address: &str) -> Result<Vec<PartitionInfo>, String> {
    Link::open(address, PATIENCE, &course.clock).await?.partitions().await
}

/// Reads every broker's copy of every partition, and reports the records to the oracle, which compares them with the
/// replies that clients received. Returns the number of records that each broker holds.
pub async fn read_copies(course: &Course) -> Vec<u64> {
    let mut all = Vec::new();
    for (n, address) in course.addresses.iter().enumerate() {
        let broker = BrokerId(n as u64 + 1);
        let mut records = 0;
        if let Err(reason) = read_copy(course, address, broker, &mut records).await {
            course.witness.wrong(format!("broker{broker} cannot be read at the end: {reason}"));
        }
        all.push(records);
    }
    all
}

async fn read_copy(
    course: &Course,
    address: &str,
    broker: BrokerId,
    records: &mut u64,
) -> Result<(), String> {
    let mut link = Link::open(address, PATIENCE, &course.clock).await?;
    for PartitionInfo { id, start, end, .. } in link.partitions().await? {
        let (mut all, end) = fetch(course, &mut link, "#", id, start..end).await?;
        // The pattern `#` does not match the topics of queues.
        let (of_queues, _) = fetch(course, &mut link, "$queue/#", id, start..end).await?;
        if !of_queues.is_empty() {
            all.extend(of_queues.into_iter().filter(|seen| seen.offset < end));
            all.sort_by_key(|seen| seen.offset);
        }
        *records += all.len() as u64;
        course.witness.copy_begins(broker, id, start);
        all.into_iter().for_each(|seen| course.witness.stored(broker, seen));
        course.witness.copy_ends(broker, id, end);
    }
    Ok(())
}

/// Reads the records in the range `offsets` of partition `id` that match `pattern`. The last request may read past the
/// end of the range. Returns the records, and the offset at which reading ended.
async fn fetch(
    course: &Course,
    link: &mut Link,
    pattern: &str,
    id: PartitionId,
    offsets: Range<Offset>,
) -> Result<(Vec<Seen>, Offset), String> {
    let (mut all, mut at) = (Vec::new(), offsets.start);
    while at < offsets.end {
        let (partition, max) = (Some(id), READ_AT_ONCE);
        let mut next = None;
        link.ask(&Command::Fetch { pattern, offset: at, partition, max, wait_ms: 0 }, |reply| {
            if let Some(seen) = course.witness.read(&reply) {
                all.push(seen);
                return Ok(false);
            }
            match reply {
                Reply::End { next: told, .. } => {
                    next = told.unwrap_or_default().into_iter().find(|(p, _)| *p == id);
                    Ok(true)
                }
                other => Err(format!("FETCH at offset {at} of partition {id}: {other:?}")),
            }
        })
        .await?;
        at = match next {
            Some((_, next)) if next > at => next,
            _ => return Err(format!("FETCH does not get past offset {at} of partition {id}")),
        };
    }
    Ok((all, at))
}
