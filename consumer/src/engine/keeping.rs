//! Decides when the consumer writes its state file, and which records it may acknowledge to the broker once the file is
//! written.

use std::sync::Arc;

use aklight_common::Topic;
use tracing::{error, info};

use super::{Engine, Newest, Processed};
use crate::alerts::memory::Standing;
use crate::notify::figures::moment;
use crate::rules::Rule;
use crate::rules::machine::TopicState;

/// Whether the consumer's state has changes that are not in the state file yet.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Unwritten {
    Nothing,
    /// There are changes, which are written to the state file within seconds.
    Soon,
    /// There are changes that people must be notified of. The changes are written to the file before people are
    /// notified.
    AtOnce,
}

/// A problem that is logged only once.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum Complaint {
    TooManyTopics,
    /// The state file cannot be written. This is logged once for each series of consecutive failures.
    File,
    Console,
}

impl Unwritten {
    /// Notes that the state has changed and must be written to the state file within seconds.
    pub(super) fn soon(&mut self) {
        *self = (*self).max(Self::Soon);
    }

    /// Notes that the state has changed and must be written to the state file at once, before people are told of the
    /// change.
    pub(super) fn at_once(&mut self) {
        *self = Self::AtOnce;
    }
}

impl Engine {
    /// Returns whether there is a change that people must be notified of without delay.
    #[must_use]
    pub fn is_urgent(&self) -> bool {
        self.unwritten == Unwritten::AtOnce
    }

    /// Writes the state file if the state has changed. Then sends the due messages to people, and the alert
    /// records to the broker. Returns the processed records that may now be acknowledged to the broker.
    pub fn commit(&mut self, now_ms: u64) -> Vec<Processed> {
        self.bring_forward(now_ms);
        self.leave_in_peace(now_ms);
        self.release(now_ms);
        self.commit_if(Unwritten::Soon, now_ms);
        self.tell(now_ms);
        // `tell` may have printed messages on the console, which counts as an urgent change (`AtOnce`). The state file
        // is then written again, so that it no longer lists them as unsent.
        self.commit_if(Unwritten::AtOnce, now_ms);
        if self.complaints.contains(&Complaint::File) {
            return Vec::new();
        }
        let processed = std::mem::take(&mut self.unacknowledged);
        if self.parts.store.is_none() {
            // A consumer without a state file keeps nothing between runs. It acknowledges no records, so that the
            // broker does not keep its position either.
            return Vec::new();
        }
        match self.unrecorded {
            None => self.unrecorded = Some((self.parts.memory.next_sequence, processed)),
            Some(_) => self.unacknowledged = processed,
        }
        self.recorded()
    }

    /// Returns the incoming records that may now be acknowledged. A record may be acknowledged once it is processed and
    /// the broker has stored all alerts that it caused.
    pub fn recorded(&mut self) -> Vec<Processed> {
        let first = self.parts.memory.announcements.front().map(|first| first.sequence);
        let is_recorded = |(before, _): &mut (u64, Newest)| first.is_none_or(|at| at >= *before);
        let recorded = self.unrecorded.take_if(is_recorded).into_iter();
        let recorded = recorded.flat_map(|(_, processed)| processed);
        recorded.map(|(p, (topic, offset))| (topic, offset, p)).collect()
    }

    /// Writes the state file if there are unwritten changes whose urgency is `least` or higher.
    pub(super) fn commit_if(&mut self, least: Unwritten, now_ms: u64) {
        if self.unwritten < least {
            return;
        }
        let standing = |(rule, topic, state): (&Arc<Rule>, &Topic, &TopicState)| Standing {
            rule: rule.name.clone(),
            topic: topic.to_string(),
            state: state.clone(),
        };
        self.parts.memory.standings = self.parts.book.states().map(standing).collect();
        self.parts.memory.labels = self.parts.book.labels().collect();
        self.parts.memory.names = self.names.iter().collect();
        let Some(store) = &self.parts.store else {
            self.unwritten = Unwritten::Nothing;
            return;
        };
        match store.write(&self.parts.memory) {
            Ok(()) => {
                if self.complaints.remove(&Complaint::File) {
                    info!("the state file can be written again");
                }
                self.unwritten = Unwritten::Nothing;
            }
            // The error is logged once, and the write is repeated every few seconds. Alerts are still sent, because the
            // most important alert may be about a full disk.
            Err(cause) => {
                if self.complaints.insert(Complaint::File) {
                    let source = std::error::Error::source(&cause).map(ToString::to_string);
                    error!(at = moment(now_ms), error = %cause, cause = source, "the state file cannot be written; the consumer tries again every few seconds, and still sends alerts");
                }
                self.unwritten = Unwritten::Soon;
            }
        }
    }
}
