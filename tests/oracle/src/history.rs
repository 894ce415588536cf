//! The data that all invariants use: the records that were sent, and the record that was observed at each offset.
//!
//! An acknowledgement names the record's offset, so an acknowledged record counts as observed at that offset.

use std::collections::BTreeMap;

use aklight_common::{Offset, PartitionId};

use crate::messages::MessageHistory;
use crate::offset_maps::RecordsByOffset;
use crate::{Event, ProduceOutcome, RecordId};

/// A record that was sent. It takes only 24 bytes, because there are millions of them.
#[derive(Debug, Clone, Copy)]
pub(crate) struct SentRecord {
    acked_offset: u64,
    pub connection: u32,
    pub key: u32,
    acked_partition: u16,
    pub topic: u16,
    /// Whether the record was sent more than once, maybe on several connections.
    pub resent: bool,
    /// Whether the broker's last response for the record was a refusal.
    pub refused: bool,
    /// Whether the record is sent by PRODUCE_ONCE.
    pub is_idempotent: bool,
}

const NOT_ACKED: u64 = u64::MAX;

impl SentRecord {
    /// Returns the partition and the offset with which the record was acknowledged, if it was.
    pub fn acked(&self) -> Option<(PartitionId, Offset)> {
        (self.acked_offset != NOT_ACKED).then(|| {
            (
                PartitionId(u32::from(self.acked_partition)),
                Offset(self.acked_offset),
            )
        })
    }
}

/// The numbers of records and responses in a history.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct RecordCounts {
    /// The number of records that were sent. A record that was sent again counts once.
    pub sent: u64,
    /// The number of records that a broker acknowledged.
    pub acked: u64,
    /// The number of responses that state that a record is not stored and never will be.
    pub refused: u64,
    /// The number of responses that do not state whether the record was stored.
    pub unknown: u64,
    /// The number of records delivered to persistent consumers, including repeated deliveries.
    pub delivered: u64,
    /// The number of records that readers received.
    pub read: u64,
}

/// The records that were sent so far, and what was observed in each partition.
#[derive(Debug, Default)]
pub(crate) struct EventHistory {
    records: Vec<SentRecord>,
    partitions: BTreeMap<PartitionId, RecordsByOffset>,
    starts: BTreeMap<PartitionId, Offset>,
    ends: BTreeMap<PartitionId, Offset>,
    pub counts: RecordCounts,
    pub messages: MessageHistory,
}

impl EventHistory {
    pub(crate) fn record(&self, id: RecordId) -> Option<&SentRecord> {
        self.records.get(usize::try_from(id.0).ok()?)
    }

    pub(crate) fn records(&self) -> impl Iterator<Item = (RecordId, &SentRecord)> {
        (0..).map(RecordId).zip(&self.records)
    }

    /// Whether the record `id` was acknowledged with this offset.
    pub(crate) fn is_acked_at(&self, id: RecordId, partition: PartitionId, offset: Offset) -> bool {
        self.record(id)
            .is_some_and(|record| record.acked() == Some((partition, offset)))
    }

    /// Returns the record that was observed at an offset.
    pub(crate) fn record_at(&self, partition: PartitionId, offset: Offset) -> Option<RecordId> {
        self.partitions.get(&partition)?.get(offset)
    }

    /// Returns all partitions, with the records that were observed in them.
    pub(crate) fn partitions(&self) -> impl Iterator<Item = (PartitionId, &RecordsByOffset)> {
        self.partitions
            .iter()
            .map(|(partition, records)| (*partition, records))
    }

    /// Returns the lowest offset that any replica of the partition still holds at the end of the run. Earlier records
    /// were removed by retention.
    pub(crate) fn start(&self, partition: PartitionId) -> Option<Offset> {
        self.starts.get(&partition).copied()
    }

    /// Returns the lowest end offset of all replicas of a partition, at the end of the run.
    pub(crate) fn end(&self, partition: PartitionId) -> Option<Offset> {
        self.ends.get(&partition).copied()
    }

    pub(crate) fn apply(&mut self, event: &Event) {
        match event {
            Event::Sent {
                record,
                connection,
                key,
                topic,
                sequence,
            } => {
                let position = usize::try_from(record.0).unwrap_or(usize::MAX);
                if let Some(record) = self.records.get_mut(position) {
                    record.resent = true;
                    return;
                }

                debug_assert_eq!(
                    position,
                    self.records.len(),
                    "records are numbered without gaps"
                );
                self.counts.sent += 1;
                self.records.push(SentRecord {
                    acked_offset: NOT_ACKED,
                    connection: *connection,
                    key: *key,
                    acked_partition: 0,
                    topic: *topic,
                    resent: false,
                    refused: false,
                    is_idempotent: sequence.is_some(),
                });
            }
            Event::ProduceCompleted {
                record, outcome, ..
            } => self.record_outcome(*record, *outcome),
            Event::Queue(event) => self.messages.apply(*event),
            Event::Read(_) => self.counts.read += 1,
            Event::Delivered { .. } => self.counts.delivered += 1,
            Event::ReplicaStart {
                partition, start, ..
            } => {
                let lowest = self.starts.entry(*partition).or_insert(*start);
                *lowest = (*lowest).min(*start);
            }
            Event::ReplicaEnd { partition, end, .. } => {
                let lowest = self.ends.entry(*partition).or_insert(*end);
                *lowest = (*lowest).min(*end);
            }
            _ => {}
        }
        if let Some(observed) = event.observed() {
            self.partitions
                .entry(observed.partition)
                .or_default()
                .insert(observed.offset, observed.record);
        }
    }

    fn record_outcome(&mut self, id: RecordId, outcome: ProduceOutcome) {
        match outcome {
            ProduceOutcome::Acked(..) => {}
            ProduceOutcome::Refused => self.counts.refused += 1,
            ProduceOutcome::Unknown => self.counts.unknown += 1,
        }

        let Some(record) = usize::try_from(id.0)
            .ok()
            .and_then(|i| self.records.get_mut(i))
        else {
            return;
        };
        record.refused = outcome == ProduceOutcome::Refused;

        let ProduceOutcome::Acked(partition, offset) = outcome else {
            return;
        };
        if record.acked_offset == NOT_ACKED {
            self.counts.acked += 1;
            record.acked_offset = offset.0;
            record.acked_partition = u16::try_from(partition.0).unwrap_or(u16::MAX);
        }

        self.partitions
            .entry(partition)
            .or_default()
            .insert(offset, id);
    }
}
