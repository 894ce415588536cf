//! Selects the MESSAGE lines that match the subscriptions of one connection.
//!
//! The lines are encoded once for all subscribers ([`SharedLines`]). This module sends ranges of these lines, and
//! matches each topic against the subscriptions only once. A test checks that it selects the same records as the
//! simpler [`Due::show`], which checks each record.

use aklight_common::Offset;
use aklight_store::reading::{Due, Live, Pushed};
use aklight_store::{Access, StoreError};

use super::outbox::Outbox;
use crate::doors::shared::{BatchLines, Numbers, SharedLines};

/// One connection's cache of which topics match its subscriptions.
#[derive(Default)]
pub(super) struct DueLines {
    decided: Decided,
    // This connection's own table of numeric topic ids. It is used for batches that no other connection is expected to
    // read. All other batches use the topic ids of `SharedLines`.
    numbers: Numbers,
}

impl DueLines {
    /// Writes a MESSAGE line to `out` for each new record that matches this connection's subscriptions. Reads from each
    /// partition's log at most once.
    ///
    /// # Errors
    /// When the log cannot be read at all.
    pub(super) fn push(
        &mut self,
        live: &mut Live,
        store: &Access,
        shared: &SharedLines,
        out: &mut Outbox,
    ) -> Result<Pushed, StoreError> {
        store.push_batches(live, &mut |due, batch| {
            let lines = shared.of(
                (due.partition, out.shows_headers()),
                batch,
                due.end,
                &mut self.numbers,
            )?;
            Ok(self.share(due, &lines, out))
        })
    }

    /// Selects the lines of a batch that this connection must receive, and writes them to `out`. Adjacent
    /// lines are written as one range. Returns the number of written lines, and the offset after the last line
    /// that was checked.
    fn share(&mut self, due: &Due<'_>, lines: &BatchLines, out: &mut Outbox) -> (u64, Offset) {
        let decided = &mut self.decided;
        decided.follow(lines.numbering(), due.changes());
        let is_even = due.is_even();
        let offset = |line: usize| Offset(lines.base().0 + line as u64);
        let mut is_due = |line: usize, topic| {
            let name = || lines.topic(line);
            if is_even {
                return decided.is_wanted(topic, || due.is_wanted(name()));
            }
            due.is_due(offset(line), name())
        };
        let first = due.from.0.saturating_sub(lines.base().0) as usize;
        let (mut sent, mut begin, mut behind) = (0, None, first);
        for (line, topic) in lines.topics().enumerate().skip(first) {
            behind = line + 1;
            if is_due(line, topic) {
                sent += 1;
                begin.get_or_insert(line);
            } else if let Some(begin) = begin.take() {
                out.share(lines.text(), lines.start(begin)..lines.start(line));
            }
            if due.is_out_of_time() {
                break;
            }
        }
        if let Some(begin) = begin {
            out.share(lines.text(), lines.start(begin)..lines.start(behind));
        }
        (sent, offset(behind))
    }
}

/// Caches, for each topic, whether the connection subscribes to it. The cache is indexed by a numeric topic id, which
/// is assigned when MESSAGE lines are encoded.
#[derive(Default)]
struct Decided {
    /// Two version numbers. The cached results in `wanted` are valid only while both are unchanged. The first changes
    /// when the topics are renumbered. The second changes when the connection's subscriptions change.
    state: Option<(u64, u64)>,
    wanted: Vec<Option<bool>>,
}

impl Decided {
    fn follow(&mut self, numbering: u64, changes: u64) {
        let state = Some((numbering, changes));
        if self.state != state {
            *self = Self { state, wanted: Vec::new() };
        }
    }

    fn is_wanted(&mut self, topic: u32, decide: impl FnOnce() -> bool) -> bool {
        let topic = topic as usize;
        match self.wanted.get(topic) {
            Some(Some(wanted)) => *wanted,
            _ => {
                let wanted = decide();
                self.wanted.resize(self.wanted.len().max(topic + 1), None);
                self.wanted[topic] = Some(wanted);
                wanted
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::io;
    use std::pin::Pin;
    use std::sync::{Arc, Mutex};
    use std::task::{Context, Poll};
    use std::time::Duration;

    use aklight_common::PartitionId;
    use aklight_common::Pattern;
    use aklight_common::wire::Reply;
    use aklight_store::reading::MET_MAX;
    use proptest::collection::vec;
    use proptest::prelude::*;
    use tokio::io::AsyncWrite;

    use super::super::listing::message;
    use super::*;
    use crate::doors::shared::tests::{batch, records};

    /// A fake socket. Its first field is the maximum number of bytes that it accepts in one write.
    struct Taking(usize, Arc<Mutex<Vec<u8>>>);

    impl AsyncWrite for Taking {
        fn poll_write(
            self: Pin<&mut Self>,
            _: &mut Context<'_>,
            bytes: &[u8],
        ) -> Poll<io::Result<usize>> {
            let taken = bytes.len().min(self.0);
            self.1.lock().expect("no panic").extend_from_slice(&bytes[..taken]);
            Poll::Ready(Ok(taken))
        }

        fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
            Poll::Ready(Ok(()))
        }

        fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
            Poll::Ready(Ok(()))
        }
    }

    fn pattern() -> impl Strategy<Value = Pattern> {
        let pattern = prop::sample::select(vec!["#", "a/#", "a/+", "+/b", "a/b", "c", "x/#"]);
        pattern.prop_map(|text| Pattern::new(text).expect("a pattern"))
    }

    proptest! {
        #[test]
        fn lines_are_sent_of_the_records_that_are_due(
            batches in vec(records(), 1..6),
            subscriptions in vec((pattern(), 0..60_u64, 0..6_usize), 1..5),
            gone in vec(any::<prop::sample::Index>(), 0..2),
            taken in 1..6_000_usize,
            is_costly: bool,
        ) {
            let met = Cell::new(0);
            let (mut live, mut due_lines) = (Live::default(), DueLines::default());
            let (shared, got) = (Arc::new(SharedLines::default()), Arc::default());
            let _subscribers = [shared.join(), shared.join()];
            let mut out = Outbox::new(Box::new(Taking(taken, Arc::clone(&got))), Duration::MAX);
            let (mut expect, mut base) = (Vec::new(), 0);
            for (nth, records) in batches.iter().enumerate() {
                for (pattern, start, from) in &subscriptions {
                    // The test subscribes to each pattern before batch 0, and again before batch `from`. It may
                    // unsubscribe in between. This covers a client that resubscribes in the middle of the log.
                    if *from == nth || nth == 0 {
                        live.subscribe(pattern, vec![Offset(*start)]);
                    }
                }
                if let Some(index) = gone.get(nth) {
                    live.unsubscribe(&index.get(&subscriptions).0);
                }
                let batch = batch(nth as u64, 1, base, records);
                base = batch.header.end_offset().0;
                // `from` is the first offset that the subscriber may still need. It can lie in the middle of the batch,
                // because a new subscription may start at any offset.
                let partition = PartitionId(0);
                let from = live.next(partition).min(batch.header.end_offset());
                let mut show = |partition, offset, record: &aklight_common::record::Record<'_>| {
                    let line: Reply<'_> = message(partition, offset, record);
                    line.encode(&mut expect);
                };
                let end = batch.header.end_offset();
                let due = |from| live.due(partition, from, end, &met);
                let shown = due(from).show(&batch, &mut show).expect("decodes");
                // In the first pass, `shared.of` only encodes the batch as protocol lines. The second pass finds these
                // lines in the cache and sends them.
                for is_sent in [false, true] {
                    let lines = shared.of((partition, false), &batch, end, &mut due_lines.numbers);
                    if is_sent {
                        let lines = lines.expect("decodes");
                        let (mut sent, mut from) = (0, from);
                        while from < end {
                            // `met` counts the work spent on matching patterns. Starting it at its limit simulates
                            // expensive patterns, so that `share` stops in the middle of a batch.
                            met.set(if is_costly { MET_MAX } else { 0 });
                            let (more, upto) = due_lines.share(&due(from), &lines, &mut out);
                            prop_assert!(upto > from);
                            (sent, from) = (sent + more, upto);
                        }
                        prop_assert_eq!(sent, shown);
                    }
                }
                live.reach(partition, end.max(live.next(partition)));
            }
            let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build();
            runtime.expect("a runtime").block_on(out.flush()).expect("it takes all");
            prop_assert_eq!(&*got.lock().expect("no panic"), &expect);
        }
    }
}
