//! Decides when the consumer writes its state file, and which records it may acknowledge to the broker once the file is
//! written.

use std::sync::Arc;

use aklight_app::format::format_time;
use aklight_common::Topic;
use tracing::{error, info};

use super::{Engine, LatestRecords, ProcessedRecord};
use crate::alerts::state::AlertState;
use crate::rules::Rule;
use crate::rules::state_machine::TopicState;

/// Whether the consumer's state has changes that are not in the state file yet.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum DirtyState {
    Clean,
    /// There are changes, which are written to the state file within seconds.
    Dirty,
    /// There are changes that users must be notified of. The changes are written to the file before users are notified.
    Urgent,
}

/// A problem that is logged only once.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum LoggedWarning {
    TooManyTopics,
    /// The state file cannot be written. This is logged once for each series of consecutive failures.
    StateFile,
    Console,
}

impl DirtyState {
    /// Notes that the state has changed and must be written to the state file within seconds.
    pub(super) fn mark_dirty(&mut self) {
        *self = (*self).max(Self::Dirty);
    }

    /// Notes that the state has changed and must be written to the state file at once, before users are notified of the
    /// change.
    pub(super) fn mark_urgent(&mut self) {
        *self = Self::Urgent;
    }
}

impl Engine {
    /// Returns whether there is a change that users must be notified of without delay.
    #[must_use]
    pub fn is_urgent(&self) -> bool {
        self.dirty == DirtyState::Urgent
    }

    /// Writes the state file if the state has changed. Then sends the due notifications, and the alert records to the
    /// broker. Returns the processed records that may now be acknowledged to the broker.
    pub fn commit(&mut self, now_ms: u64) -> Vec<ProcessedRecord> {
        self.reschedule(now_ms);
        self.suppress_due(now_ms);
        self.mark_due_as_sending(now_ms);
        self.checkpoint_if(DirtyState::Dirty, now_ms);
        self.dispatch(now_ms);
        // `dispatch` may have printed messages on the console, which counts as an urgent change (`Urgent`). The state
        // file is then written again, so that it no longer lists them as unsent.
        self.checkpoint_if(DirtyState::Urgent, now_ms);
        if self.logged_warnings.contains(&LoggedWarning::StateFile) {
            return Vec::new();
        }
        let processed = std::mem::take(&mut self.unacknowledged);
        if self.parts.store.is_none() {
            // A consumer without a state file keeps nothing between runs. It acknowledges no records, so that the
            // broker does not keep its position either.
            return Vec::new();
        }
        match self.awaiting_publish {
            None => self.awaiting_publish = Some((self.parts.state.next_sequence, processed)),
            Some(_) => self.unacknowledged = processed,
        }
        self.take_ackable()
    }

    /// Returns the incoming records that may now be acknowledged. A record may be acknowledged once it is processed and
    /// the broker has stored all alerts that it caused.
    pub fn take_ackable(&mut self) -> Vec<ProcessedRecord> {
        let first = self.parts.state.alert_events.front().map(|first| first.sequence);
        let is_published =
            |(before, _): &mut (u64, LatestRecords)| first.is_none_or(|at| at >= *before);
        let ackable = self.awaiting_publish.take_if(is_published).into_iter();
        let ackable = ackable.flat_map(|(_, processed)| processed);
        ackable.map(|(p, (topic, offset))| (topic, offset, p)).collect()
    }

    /// Writes the state file if there are unwritten changes whose urgency is `min_urgency` or higher.
    pub(super) fn checkpoint_if(&mut self, min_urgency: DirtyState, now_ms: u64) {
        if self.dirty < min_urgency {
            return;
        }
        let to_entry = |(rule, topic, state): (&Arc<Rule>, &Topic, &TopicState)| AlertState {
            rule: rule.name.clone(),
            topic: topic.to_string(),
            state: state.clone(),
        };
        self.parts.state.alert_states = self.parts.evaluator.states().map(to_entry).collect();
        self.parts.state.labels = self.parts.evaluator.labels().collect();
        self.parts.state.names = self.names.iter().collect();
        let Some(store) = &self.parts.store else {
            self.dirty = DirtyState::Clean;
            return;
        };
        match store.write(&self.parts.state) {
            Ok(()) => {
                if self.logged_warnings.remove(&LoggedWarning::StateFile) {
                    info!("the state file can be written again");
                }
                self.dirty = DirtyState::Clean;
            }
            // The error is logged once, and the write is repeated every few seconds. Alerts are still sent, because the
            // most important alert may be about a full disk.
            Err(cause) => {
                if self.logged_warnings.insert(LoggedWarning::StateFile) {
                    let source = std::error::Error::source(&cause).map(ToString::to_string);
                    error!(at = format_time(now_ms), error = %cause, cause = source, "the state file cannot be written; the consumer tries again every few seconds, and still sends alerts");
                }
                self.dirty = DirtyState::Dirty;
            }
        }
    }
}
