//! Checks the high watermarks that brokers report.
//!
//! The high watermark that a broker reports must not decrease, unless the broker is restarted. It must not exceed the
//! final end offset of any replica. A high watermark that is reported in response to a request must cover all records
//! that were acknowledged or delivered to any client before that request.

use std::collections::BTreeMap;

use aklight_common::{BrokerId, Offset, PartitionId};

use super::{Invariant, REQUESTS_MAX};
use crate::violation::{Rule, Violations};
use crate::{Event, EventHistory};

type OffsetsByPartition = BTreeMap<PartitionId, Offset>;

/// A broker's replica of a partition between two restarts. Its end offset may decrease only with a restart.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct ReplicaIncarnation {
    broker: BrokerId,
    incarnation: u32,
    partition: PartitionId,
}

#[derive(Default)]
pub(super) struct HighWatermarks {
    /// The end offset that each broker last reported for each partition.
    last: BTreeMap<ReplicaIncarnation, Offset>,
    /// The highest end offset that was ever reported for each partition.
    highest: OffsetsByPartition,
    /// For each partition, the offset after the newest record that a broker has acknowledged or sent to any client.
    visible_ends: OffsetsByPartition,
    /// For each request, the end offsets that clients already knew when it was sent. The broker's response must not
    /// report lower ones.
    requests: BTreeMap<u64, OffsetsByPartition>,
}

impl HighWatermarks {
    fn check_response(
        &self,
        request_id: u64,
        partition: PartitionId,
        end: Offset,
        violations: &mut Violations,
    ) {
        let floor = self
            .requests
            .get(&request_id)
            .and_then(|floors| floors.get(&partition));
        if let Some(floor) = floor.filter(|floor| end < **floor) {
            let text = format!(
                "a broker reported that partition {partition} ends at {end}, although records up to {floor} were acknowledged or delivered before the request"
            );
            violations.add(Rule::HighWatermarks, text);
        }
    }

    fn advance_visible_end(&mut self, partition: PartitionId, offset: Offset) {
        let end = self.visible_ends.entry(partition).or_default();
        *end = (*end).max(offset.next());
    }
}

impl Invariant for HighWatermarks {
    fn observe(&mut self, event: &Event, _history: &EventHistory, violations: &mut Violations) {
        if let Some((_, partition, offset)) = event.acked() {
            self.advance_visible_end(partition, offset);
        }
        match event {
            Event::Read(observed) | Event::Delivered { observed, .. } => {
                self.advance_visible_end(observed.partition, observed.offset);
            }
            Event::EndOffsetsRequested { request_id } => {
                if self.requests.len() >= REQUESTS_MAX {
                    self.requests.pop_first();
                }
                self.requests.insert(*request_id, self.visible_ends.clone());
            }
            Event::EndOffsetObserved {
                broker,
                incarnation,
                partition,
                end,
                request_id,
            } => {
                let replica = ReplicaIncarnation {
                    broker: *broker,
                    incarnation: *incarnation,
                    partition: *partition,
                };
                let last = self.last.entry(replica).or_insert(*end);
                if end < last {
                    let text = format!(
                        "broker {broker} reported that partition {partition} ends at {last}, and later at {end}"
                    );
                    violations.add(Rule::HighWatermarks, text);
                }

                *last = *end;
                let highest = self.highest.entry(*partition).or_insert(*end);
                *highest = (*highest).max(*end);
                if let Some(request_id) = request_id {
                    self.check_response(*request_id, *partition, *end, violations);
                }
            }
            _ => {}
        }
    }

    fn finish(&mut self, history: &EventHistory, violations: &mut Violations) {
        for (partition, highest) in &self.highest {
            if let Some(end) = history.end(*partition).filter(|end| end < highest) {
                let text = format!(
                    "a broker reported that partition {partition} ends at {highest}, but a replica ends at {end}"
                );
                violations.add(Rule::HighWatermarks, text);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use aklight_common::{BrokerId, Offset, PartitionId};

    use super::super::fixtures::{HistoryBuilder, expect};
    use crate::{Event, Rule};

    fn end(incarnation: u32, end: u64, request_id: Option<u64>) -> Event {
        let broker = BrokerId(1);
        let partition = PartitionId(0);
        Event::EndOffsetObserved {
            broker,
            incarnation,
            partition,
            end: Offset(end),
            request_id,
        }
    }

    #[test]
    fn a_decreasing_high_watermark_is_found() {
        let history = || HistoryBuilder::new().event(end(1, 5, None));
        expect(&[], history().event(end(1, 5, None)).event(end(2, 3, None)));
        expect(&[Rule::HighWatermarks], history().event(end(1, 4, None)));
    }

    #[test]
    fn a_high_watermark_beyond_the_log_end_is_found() {
        let history = || HistoryBuilder::new().sent(1).acked(0, 0);
        expect(&[], history().event(end(1, 1, None)).replicas(&[0]));
        expect(
            &[Rule::HighWatermarks],
            history().event(end(1, 2, None)).replicas(&[0]),
        );
    }

    #[test]
    fn a_stale_high_watermark_is_found() {
        let requested = Event::EndOffsetsRequested { request_id: 9 };
        let before = || {
            HistoryBuilder::new()
                .sent(1)
                .acked(0, 0)
                .event(requested.clone())
        };
        expect(&[], before().event(end(1, 1, Some(9))));
        expect(&[Rule::HighWatermarks], before().event(end(1, 0, Some(9))));

        let shown = || {
            HistoryBuilder::new()
                .sent(1)
                .unknown(0)
                .read(0, 0)
                .event(requested.clone())
        };
        expect(&[], shown().event(end(1, 1, Some(9))));
        expect(&[Rule::HighWatermarks], shown().event(end(1, 0, Some(9))));

        let after = HistoryBuilder::new()
            .event(requested.clone())
            .sent(1)
            .acked(0, 0);
        expect(&[], after.event(end(1, 0, Some(9))));
    }
}
