//! Produce and InitProducerId.
//!
//! The records of a request are passed to their partitions at once, and the answer is built when they are stored. So a
//! client can have several requests in flight. A batch is checked completely before any of its records is added.
//!
//! Kafka numbers the records of an idempotent producer for each topic and partition. Each such pair is therefore a
//! producer of its own in the store, which refuses gaps in its sequence numbers. `firsts` handles the producers
//! that a partition may have forgotten.

use std::collections::HashMap;

use aklight_common::PartitionId;
use aklight_common::queue::TOPIC_PREFIX;
use aklight_common::record::{Once, Record};
use aklight_store::{GAPLESS, Outcome, Placed, Ticket, Writer, run_blocking};
use md5::{Digest as _, Md5};
use tokio::task::consume_budget;

use super::batch::{Batch, Producer};
use super::code::{
    self, DUPLICATE_SEQUENCE_NUMBER, INVALID_REQUIRED_ACKS, INVALID_TOPIC, KAFKA_STORAGE_ERROR,
    OUT_OF_ORDER_SEQUENCE_NUMBER, REQUEST_TIMED_OUT, Refusal,
};
use super::door::Client;
use super::names::pattern_of;
use super::request::Topics;
use super::unpack::too_much;
use super::wire::{List, Out};

/// The maximum size of a request's records when they are stored, in bytes. They may all go into one batch of the log,
/// which holds 32 MiB.
const STORED_BYTES_MAX: usize = 24 << 20;

/// Upper bounds for the log's overhead in bytes: for each record, and for each batch. The overhead of a batch holds the
/// names of its topic and its producer.
const RECORD_COST: usize = 24;
const BATCH_COST: usize = 400;

/// Kafka's sequence numbers begin again at 0 after this many records.
const LAP: u64 = 1 << 31;

/// The position of one Kafka batch among all the records that its request has added to a partition.
struct Added {
    partition: PartitionId,
    first: u32,
    count: u32,
    /// The id of an idempotent producer in the store, and the store's sequence number of the last record.
    producer: Option<(String, u64)>,
}

type Admission = Result<Added, Refusal>;

/// A request whose records are being stored.
pub(super) struct Produced {
    /// About how many bytes the records take without compression.
    pub(super) bytes: usize,
    /// When the request arrived, in Unix milliseconds. A client that seeks to this time finds the records.
    received_ms: i64,
    tickets: Vec<Ticket>,
    topics: Vec<(String, Vec<(i32, Admission)>)>,
}

struct Adding<'a> {
    client: &'a Client,
    writer: Writer,
    counts: HashMap<PartitionId, u32>,
    room: usize,
}

/// Passes the records of a request to their partitions.
pub(super) async fn begin(
    client: &Client,
    (is_transactional, acks): (bool, i16),
    asked: Topics<'_, (i32, &[u8])>,
) -> Produced {
    let received_ms = client.now_ms();
    let allowed = match acks {
        _ if is_transactional => Err(Refusal::of_transaction()),
        -1..=1 => client.access.allow_states().await.map_err(Refusal::from),
        _ => Err(Refusal::new(INVALID_REQUIRED_ACKS, "acks is 0, 1 or -1")),
    };
    let is_compressed =
        asked.clone().any(|(_, mut batches)| batches.any(|(_, bytes)| Batch::is_compressed(bytes)));
    let _decompression = match is_compressed {
        true => Some(client.door.decompressions.acquire(client.access.caller().name()).await),
        false => None,
    };
    let _unpacking = client.door.unpacking.acquire().await;
    let (writer, counts) = (client.access.writer(), HashMap::new());
    let mut adding = Adding { client, writer, counts, room: STORED_BYTES_MAX };
    let mut add_topic = |(name, partitions): (&str, List<'_, (i32, &[u8])>)| {
        let topic = allowed.clone().and_then(|()| writable(client, name));
        let add = |(index, bytes)| {
            let is_first = adding.room == STORED_BYTES_MAX;
            match topic.clone().and_then(|topic| adding.add(&topic, index, bytes)) {
                Err(refusal) if !is_first && refusal == too_much() => {
                    (index, Err(again("other batches of the request have used up its room")))
                }
                added => (index, added),
            }
        };
        (name.to_owned(), partitions.map(add).collect::<Vec<_>>())
    };
    let mut topics = Vec::new();
    if is_compressed {
        // The size of a compressed request does not limit its cost: 25 KB can take a tenth of a second.
        run_blocking(|| topics.extend(asked.map(add_topic)));
    } else {
        for topic in asked {
            topics.push(add_topic(topic));
            consume_budget().await;
        }
    }
    Produced {
        bytes: STORED_BYTES_MAX - adding.room,
        received_ms,
        tickets: adding.writer.hand_in().await,
        topics,
    }
}

/// Returns a refusal after which a client sends the batch again.
fn again(why: &str) -> Refusal {
    Refusal::new(KAFKA_STORAGE_ERROR, why)
}

fn writable(client: &Client, name: &str) -> Result<String, Refusal> {
    let pattern = pattern_of(name)?;
    let topic = pattern.as_literal().filter(|topic| !topic.starts_with(TOPIC_PREFIX));
    let text = "records can be written to a topic, but not to a pattern or a queue";
    let topic = topic.ok_or_else(|| Refusal::new(INVALID_TOPIC, text))?;
    client.access.check_writing(topic)?;
    Ok(topic.to_owned())
}

impl Adding<'_> {
    fn add(&mut self, topic: &str, index: i32, bytes: &[u8]) -> Result<Added, Refusal> {
        let partition = PartitionId(index.cast_unsigned());
        let room = self.room.checked_sub(BATCH_COST).ok_or_else(too_much)?;
        // An invalid batch uses up the request's whole size limit, which prevents endless decompression.
        let batch = Batch::read(bytes, room).inspect_err(|_| self.room = 0)?;
        let mut cost = batch.size();
        let checked = batch.for_each(|entry| {
            cost += RECORD_COST + entry.extras.get().size();
            Ok(())
        });
        self.room = room.saturating_sub(cost.max(batch.effort));
        checked.and_then(|()| if cost <= room { Ok(()) } else { Err(too_much()) })?;
        let mut once = batch
            .producer
            .map(|producer| self.numbering(producer, topic, partition))
            .transpose()?;
        let added = self.counts.entry(partition).or_default();
        let first = *added;
        self.writer.expect(cost);
        batch.for_each(|entry| {
            let once = once.as_mut().map(|(producer, next)| {
                *next += 1;
                Once { producer, sequence: *next }
            });
            let record = Record::new(topic, entry.key, entry.payload);
            self.writer
                .add_in(partition, &Record { once, extras: entry.extras.get(), ..record })?;
            *added += 1;
            Ok(())
        })?;
        Ok(Added { partition, first, count: batch.count, producer: once })
    }

    /// Returns the store's id for a producer, and the store's sequence number before the batch.
    fn numbering(
        &self,
        of: Producer,
        topic: &str,
        partition: PartitionId,
    ) -> Result<(String, u64), Refusal> {
        let hash = u128::from_be_bytes(Md5::digest(topic).into()) as u64;
        let access = &self.client.access;
        let id = access.own_producer(format_args!("k.{:x}.{}.{hash:x}{GAPLESS}", of.id, of.epoch));
        let highest = access.highest_sequence(&id, partition);
        if highest.is_none()
            && !self.client.firsts.lock().admits((id.clone(), partition), of.sequence)
        {
            return Err(again("an earlier batch of this producer may not be stored yet"));
        }
        Ok((id, unwrapped(of.sequence, highest.unwrap_or_default())))
    }
}

/// Extends Kafka's `sequence`, which wraps around at `LAP`, to 64 bits. Chooses the value that is closest to `near`.
fn unwrapped(sequence: i32, near: u64) -> u64 {
    let sequence = u64::from(sequence.cast_unsigned());
    (near.saturating_add(LAP / 2).saturating_sub(sequence) / LAP * LAP).min(u64::MAX / 2) + sequence
}

impl Produced {
    /// Waits until the records are stored, and writes the response. Returns the first refusal, if there is one.
    pub(super) async fn answer(self, client: &Client, out: &mut Out) -> Option<Refusal> {
        let mut placed = HashMap::new();
        for ticket in self.tickets {
            placed.insert(ticket.partition, ticket.settled().await.map_err(Refusal::from));
        }
        let (mut refused, mut is_current) = (None, None);
        out.count(self.topics.len());
        for (name, partitions) in self.topics {
            out.string(&name).count(partitions.len());
            for (index, added) in partitions {
                let outcome = async {
                    let added = added?;
                    let offset = base_offset(&added, placed.get(&added.partition));
                    if offset.as_ref().is_err_and(|it| it.code == OUT_OF_ORDER_SEQUENCE_NUMBER) {
                        confirm_gap(client, &added, &mut is_current).await?;
                    }
                    let offset = offset?;
                    client.door.common.store.stats().records_stored.inc_by(added.count.into());
                    if let Some((producer, _)) = added.producer {
                        client.firsts.lock().remove(&(producer, added.partition));
                    }
                    Ok(offset)
                };
                let offset = outcome.await;
                let (code, text) = code::split(&offset);
                out.i32(index).i16(code).i64(*offset.as_ref().unwrap_or(&-1));
                out.since(2).i64(if offset.is_ok() { self.received_ms } else { -1 });
                out.since(5).i64(-1).since(8).count(0).since(8).nullable_string(text);
                refused = refused.or(offset.err());
            }
        }
        out.throttle(1);
        refused
    }
}

/// Confirms a reported gap in a producer's sequence numbers, or else returns a retriable error. A former leader may
/// report a gap that does not exist. That report must not reach the client, which gives up if its oldest batch is out
/// of order. `is_current` caches whether this broker has caught up with the log.
async fn confirm_gap(
    client: &Client,
    added: &Added,
    is_current: &mut Option<bool>,
) -> Result<(), Refusal> {
    if is_current.is_none() {
        *is_current = Some(client.access.before_comparing().await.is_ok());
    }
    let is_missing = |(producer, last): &(String, u64)| {
        let highest = client.access.highest_sequence(producer, added.partition);
        highest.is_some_and(|highest| highest + u64::from(added.count) < *last)
    };
    if *is_current == Some(true) && added.producer.as_ref().is_some_and(is_missing) {
        return Ok(());
    }
    Err(again("the partition has changed its leader"))
}

fn base_offset(added: &Added, placed: Option<&Result<Placed, Refusal>>) -> Result<i64, Refusal> {
    let unknown = || Refusal::new(REQUEST_TIMED_OUT, "the partition has not answered");
    let placed = placed.ok_or_else(unknown)?.as_ref().map_err(Refusal::clone)?;
    match (placed.of(added.first), placed.of(added.first + added.count - 1)) {
        (_, Some(Outcome::Early(next))) => Err(Refusal::new(
            OUT_OF_ORDER_SEQUENCE_NUMBER,
            format!("the sequence number {} must come first", next.saturating_sub(1) % LAP),
        )),
        (Some(Outcome::Stored(offset)), _) => Ok(offset.0.cast_signed()),
        // The sequence number is older than the partition remembers. Gaps are refused, so the batch must have been
        // stored. Clients treat this code as a success.
        (Some(Outcome::TooOld(_)), _) => {
            Err(Refusal::new(DUPLICATE_SEQUENCE_NUMBER, "the batch was stored before"))
        }
        _ => Err(unknown()),
    }
}

/// Answers InitProducerId. The id is random, so no broker has to remember it.
pub(super) fn init_producer(is_transactional: bool, out: &mut Out) {
    if is_transactional {
        out.throttle(0).i16(Refusal::of_transaction().code).i64(-1).i16(-1);
    } else {
        out.throttle(0).i16(code::NONE).i64(rand::random::<i64>() & i64::MAX).i16(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sequence_numbers_go_on_when_those_of_kafka_begin_again() {
        assert_eq!(unwrapped(7, 0), 7);
        assert_eq!(unwrapped(i32::MAX, 0), LAP - 1);
        assert_eq!(unwrapped(0, LAP - 5), LAP);
        assert_eq!(unwrapped(i32::MAX - 3, LAP + 100), LAP - 4);
        assert_eq!(unwrapped(100, 3 * LAP + 100), 3 * LAP + 100);
    }
}
