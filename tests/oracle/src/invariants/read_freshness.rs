//! Checks the replies to requests for the newest records. For each topic, the record in the reply must be at least as
//! new as every record that was acknowledged, or delivered to any client, before the request.
//!
//! Records are compared by their offsets, within one topic and partition only. Clients do not see when a record reached
//! the broker, so they cannot determine which of two records in different partitions is newer.

use std::collections::BTreeMap;

use aklight_common::{Offset, PartitionId};

use super::{Invariant, REQUESTS_MAX};
use crate::violation::{Rule, Violations};
use crate::{Event, EventHistory, ObservedRecord};

/// For each topic and partition, the highest offset that a broker has acknowledged or sent to any client.
type HighestOffsets = BTreeMap<(u16, PartitionId), Offset>;

#[derive(Default)]
pub(super) struct ReadFreshness {
    known: HighestOffsets,
    /// For each open request for the newest records: the highest offsets that were known when the client sent it.
    requests: BTreeMap<u64, HighestOffsets>,
}

impl ReadFreshness {
    fn advance_known(&mut self, topic: u16, partition: PartitionId, offset: Offset) {
        let highest = self.known.entry((topic, partition)).or_insert(offset);
        *highest = (*highest).max(offset);
    }

    fn check_response(
        &self,
        request_id: u64,
        newest: &[ObservedRecord],
        violations: &mut Violations,
    ) {
        for ((topic, partition), known) in self.requests.get(&request_id).into_iter().flatten() {
            let shown = match newest.iter().find(|observed| observed.topic == *topic) {
                None => "none".to_owned(),
                Some(observed) if observed.partition == *partition && observed.offset < *known => {
                    format!("offset {}", observed.offset)
                }
                Some(_) => continue,
            };
            let text = format!(
                "a broker reported {shown} as the newest record of topic {topic}, although offset {known} of partition {partition} was known before the request"
            );
            violations.add(Rule::ReadFreshness, text);
        }
    }
}

impl Invariant for ReadFreshness {
    fn observe(&mut self, event: &Event, history: &EventHistory, violations: &mut Violations) {
        if let Some((record, partition, offset)) = event.acked()
            && let Some(sent) = history.record(record)
        {
            self.advance_known(sent.topic, partition, offset);
        }
        match event {
            Event::Read(observed) | Event::Delivered { observed, .. } => {
                self.advance_known(observed.topic, observed.partition, observed.offset);
            }
            Event::EndOffsetsRequested { request_id } => {
                if self.requests.len() >= REQUESTS_MAX {
                    self.requests.pop_first();
                }
                self.requests.insert(*request_id, self.known.clone());
            }
            Event::LatestObserved {
                request_id,
                latest: newest,
            } => self.check_response(*request_id, newest, violations),
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::fixtures::{HistoryBuilder, expect, observed};
    use crate::{Event, Rule};

    #[test]
    fn a_stale_latest_record_is_found() {
        let requested = Event::EndOffsetsRequested { request_id: 9 };
        let newest = |newest: &[(u64, u64)]| Event::LatestObserved {
            request_id: 9,
            latest: newest
                .iter()
                .map(|(offset, record)| observed(*offset, *record))
                .collect(),
        };
        let acked = || {
            HistoryBuilder::new()
                .sent(1)
                .acked(0, 0)
                .sent(2)
                .acked(1, 1)
                .event(requested.clone())
        };

        expect(&[], acked().event(newest(&[(1, 1)])));
        expect(&[Rule::ReadFreshness], acked().event(newest(&[(0, 0)])));
        expect(&[Rule::ReadFreshness], acked().event(newest(&[])));
        let shown = || {
            HistoryBuilder::new()
                .sent(1)
                .unknown(0)
                .read(0, 0)
                .event(requested.clone())
        };
        expect(&[], shown().event(newest(&[(0, 0)])));
        expect(&[Rule::ReadFreshness], shown().event(newest(&[])));

        let after = HistoryBuilder::new()
            .event(requested.clone())
            .sent(1)
            .acked(0, 0);
        expect(&[], after.event(newest(&[])));
    }
}
