//! Writes the patterns of persistent consumers to the metadata, in the background.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::sleep;

use super::{ConsumerPatterns, MetadataCommand, MetadataStore};

/// The maximum number of consumers in one command, which then has at most about 1 MiB.
const COMMAND_CONSUMERS_MAX: usize = 256;

/// How long changes are collected. A client that reconnects has repeated all its subscriptions by then, so that nothing
/// is written.
const WRITE_DELAY: Duration = Duration::from_millis(250);

impl MetadataStore {
    /// Queues the patterns of a persistent consumer for writing.
    pub fn set_patterns(&self, id: &str, patterns: ConsumerPatterns) {
        self.pending_patterns.lock().insert(id.to_owned(), patterns);
        self.patterns_notify.notify_one();
    }

    /// Writes the queued patterns.
    pub(super) async fn run_pattern_writer(&self) {
        loop {
            if self.pending_patterns.lock().is_empty() {
                self.patterns_notify.notified().await;
            }
            sleep(WRITE_DELAY).await;
            let state = &self.state_machine;
            let changes: BTreeMap<_, _> = {
                let mut pending = self.pending_patterns.lock();
                pending.retain(|id, new| {
                    state.has_consumer(id) && state.patterns(id).as_ref() != Some(&*new)
                });
                if pending.is_empty() {
                    continue;
                }
                std::iter::from_fn(|| pending.pop_first())
                    .take(COMMAND_CONSUMERS_MAX)
                    .collect()
            };

            let command = MetadataCommand::SetPatterns(changes.clone());
            if let Err(error) = self.write(&command).await {
                tracing::debug!(%error, "the patterns of consumers cannot be stored yet");
                let mut pending = self.pending_patterns.lock();
                for (id, patterns) in changes {
                    pending.entry(id).or_insert(patterns);
                }
            }
        }
    }
}
