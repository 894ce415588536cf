//! Selects the MESSAGE lines that match the subscriptions of one connection.
//!
//! The lines are encoded once for all subscribers ([`FanoutCache`]). This module sends ranges of these lines, and
//! matches each topic against the subscriptions only once. A test checks that it selects the same records as the
//! simpler [`PendingRecords::deliver_to`], which checks each record.

use aklight_common::Offset;
use aklight_net::fanout_cache::{BatchLines, FanoutCache, TopicIds};
use aklight_store::reading::{PendingRecords, PushResult, SubscriptionSet};
use aklight_store::{StoreError, StoreHandle};

use super::write_buffer::WriteBuffer;

/// One connection's cache of which topics match its subscriptions.
#[derive(Default)]
pub(super) struct PushEncoder {
    matches: MatchCache,
    // This connection's own table of numeric topic ids. It is used for batches that no other connection is expected to
    // read. All other batches use the topic ids of `FanoutCache`.
    topic_ids: TopicIds,
}

impl PushEncoder {
    /// Writes a MESSAGE line to `out` for each new record that matches this connection's subscriptions. Reads from each
    /// partition's log at most once.
    ///
    /// # Errors
    /// When the log cannot be read at all.
    pub(super) fn push(
        &mut self,
        subscription_set: &mut SubscriptionSet,
        store: &StoreHandle,
        cache: &FanoutCache,
        out: &mut WriteBuffer,
    ) -> Result<PushResult, StoreError> {
        store.push_batches(subscription_set, &mut |pending, batch| {
            let lines = cache.message_lines(
                pending.partition,
                out.shows_headers(),
                batch,
                pending.end,
                &mut self.topic_ids,
            )?;
            Ok(self.write_matching(pending, &lines, out))
        })
    }

    /// Selects the lines of a batch that this connection must receive, and writes them to `out`. Adjacent
    /// lines are written as one range. Returns the number of written lines, and the offset after the last line
    /// that was checked.
    fn write_matching(
        &mut self,
        pending: &PendingRecords<'_>,
        lines: &BatchLines,
        out: &mut WriteBuffer,
    ) -> (u64, Offset) {
        let matches = &mut self.matches;
        matches.validate(lines.table_id(), pending.generation());
        let is_aligned = pending.is_aligned();
        let offset = |line: usize| Offset(lines.base().0 + line as u64);
        let mut should_send = |line: usize, topic| {
            let name = || lines.topic(line);
            if is_aligned {
                return matches.is_match(topic, || pending.is_subscribed(name()));
            }
            pending.should_deliver(offset(line), name())
        };

        let first = pending.from.0.saturating_sub(lines.base().0) as usize;
        let mut sent = 0;
        let mut begin = None;
        let mut end_line = first;
        for (line, topic) in lines.topics().enumerate().skip(first) {
            end_line = line + 1;
            if should_send(line, topic) {
                sent += 1;
                begin.get_or_insert(line);
            } else if let Some(begin) = begin.take() {
                out.push_shared(lines.text(), lines.start(begin)..lines.start(line));
            }
            if pending.is_over_budget() {
                break;
            }
        }

        if let Some(begin) = begin {
            out.push_shared(lines.text(), lines.start(begin)..lines.start(end_line));
        }
        (sent, offset(end_line))
    }
}

/// Caches, for each topic, whether the connection subscribes to it. The cache is indexed by a numeric topic id, which
/// is assigned when MESSAGE lines are encoded.
#[derive(Default)]
struct MatchCache {
    /// What `results` is valid for.
    version: Option<MatchVersion>,
    results: Vec<Option<bool>>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
struct MatchVersion {
    /// The id of the topic table.
    table_id: u64,
    /// The generation of the subscriptions.
    generation: u64,
}

impl MatchCache {
    fn validate(&mut self, table_id: u64, generation: u64) {
        let version = Some(MatchVersion {
            table_id,
            generation,
        });
        if self.version != version {
            *self = Self {
                version,
                results: Vec::new(),
            };
        }
    }

    fn is_match(&mut self, topic: u32, evaluate: impl FnOnce() -> bool) -> bool {
        let topic = topic as usize;
        match self.results.get(topic) {
            Some(Some(matched)) => *matched,
            _ => {
                let matched = evaluate();
                self.results.resize(self.results.len().max(topic + 1), None);
                self.results[topic] = Some(matched);
                matched
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::sync::Arc;
    use std::time::Duration;

    use aklight_common::{PartitionId, Pattern};
    use aklight_protocol::wire::Reply;
    use aklight_store::reading::MATCH_NODES_MAX;
    use aklight_testkit::batches::{batch, records};
    use proptest::collection::vec;
    use proptest::prelude::*;
    use tokio::io::{AsyncReadExt, duplex};

    use super::super::fetch::message;
    use super::*;

    fn pattern() -> impl Strategy<Value = Pattern> {
        let pattern = prop::sample::select(vec!["#", "a/#", "a/+", "+/b", "a/b", "c", "x/#"]);
        pattern.prop_map(|text| Pattern::new(text).expect("a pattern"))
    }

    proptest! {
        #[test]
        fn lines_are_sent_for_the_pending_records_that_match(
            batches in vec((records(), 0..3_u64), 1..6),
            subscriptions in vec((pattern(), 0..60_u64, 0..6_usize), 1..5),
            unsubscribed in vec(any::<prop::sample::Index>(), 0..2),
            write_limit in 1..6_000_usize,
            is_expensive: bool,
        ) {
            let match_work = Cell::new(0);
            let (mut subscription_set, mut encoder) = (SubscriptionSet::default(), PushEncoder::default());
            let cache = Arc::new(FanoutCache::default());
            let _subscribers = [cache.register(), cache.register()];
            // The socket accepts at most `write_limit` bytes in one write.
            let (mut client, socket) = duplex(write_limit);
            let mut out = WriteBuffer::new(Box::new(socket), Duration::MAX);
            let (mut expected, mut base) = (Vec::new(), 0);
            for (batch_index, (records, gap)) in batches.iter().enumerate() {
                for (pattern, start, from) in &subscriptions {
                    // The test subscribes to each pattern before batch 0, and again before batch `from`. It may
                    // unsubscribe in between. This covers a client that resubscribes in the middle of the log.
                    if *from == batch_index || batch_index == 0 {
                        let start = [(PartitionId(0), Offset(*start))].into_iter().collect();
                        subscription_set.subscribe_without_streams(pattern, start);
                    }
                }
                if let Some(index) = unsubscribed.get(batch_index) {
                    subscription_set.unsubscribe(&index.get(&subscriptions).0);
                }
                // Compaction leaves gaps, so a batch can begin after the subscriber's position.
                let batch = batch(batch_index as u64, 1, base + gap, records);
                base = batch.header.end_offset().0;
                // `from` is the first offset that the subscriber may still need. It can lie in the middle of the batch,
                // because a new subscription may start at any offset.
                let partition = PartitionId(0);
                let from = subscription_set.next(partition).min(batch.header.end_offset());
                let mut encode = |partition, offset, record: &aklight_common::record::Record<'_>| {
                    let line: Reply<'_> = message(partition, offset, record);
                    line.encode(&mut expected);
                };
                let end = batch.header.end_offset();
                let pending = |from| subscription_set.pending_records(partition, from, end, &match_work);
                let expected_count = pending(from).deliver_to(&batch, &mut encode).expect("decodes");
                // The first call encodes the batch as protocol lines. The second one finds these lines in the cache.
                let [_, lines] = [(); 2].map(|()| {
                    cache.message_lines(partition, false, &batch, end, &mut encoder.topic_ids).expect("decodes")
                });
                let (mut sent, mut from) = (0, from);
                while from < end {
                    // `match_work` counts the work spent on matching patterns. Starting it at its limit simulates
                    // expensive patterns, so that `write_matching` stops in the middle of a batch.
                    match_work.set(if is_expensive { MATCH_NODES_MAX } else { 0 });
                    let (count, up_to) = encoder.write_matching(&pending(from), &lines, &mut out);
                    prop_assert!(up_to > from);
                    (sent, from) = (sent + count, up_to);
                }
                prop_assert_eq!(sent, expected_count);
                subscription_set.advance_to(partition, end.max(subscription_set.next(partition)));
            }
            let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build();
            let mut actual = Vec::new();
            // Dropping `out` closes the socket, which ends the read.
            let writing = async move { out.flush().await };
            let both = futures_util::future::try_join(writing, client.read_to_end(&mut actual));
            runtime.expect("a runtime").block_on(both).expect("written");
            prop_assert_eq!(actual, expected);
        }
    }
}
