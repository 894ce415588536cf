//! The silences of a consumer: those that users have set, and the quiet hours of its rules file.

use aklight_protocol::monitoring::SilenceStatus;
use aklight_rules::Container;
use aklight_rules::alert::Alert;
use aklight_rules::silence::Silence;
use tracing::{info, warn};

/// The maximum number of silences.
const SILENCES_MAX: usize = 1_000;

pub(in crate::engine) struct Silences {
    pub quiet_hours: Option<Silence>,
    user_silences: Vec<Silence>,
}

/// The silences that are in effect, each with its end in Unix milliseconds.
pub(super) struct ActiveSilences<'a>(Vec<(&'a Silence, u64)>);

impl ActiveSilences<'_> {
    /// Returns when the last silence of an alert ends.
    pub(super) fn until_ms(&self, alert: &Alert) -> Option<u64> {
        if super::reconcile::is_about_channel(alert) {
            return None;
        }
        let covering = self.0.iter().filter(|(silence, _)| silence.covers(alert));
        covering.map(|(_, until_ms)| *until_ms).max()
    }
}

impl Silences {
    pub(super) const fn new(user_silences: Vec<Silence>) -> Self {
        Self {
            quiet_hours: None,
            user_silences,
        }
    }

    pub fn user_silences(&self) -> &[Silence] {
        &self.user_silences
    }

    /// Removes all silences that users have set.
    pub fn clear(&mut self) {
        self.user_silences.clear();
    }

    /// Adds a silence, in place of one for the same alerts and times. Returns false if it has ended, or there are too
    /// many.
    pub fn add(&mut self, silence: Silence, now_ms: u64) -> bool {
        if silence.has_ended(now_ms) {
            return false;
        }
        let definition = silence.definition();
        self.user_silences
            .retain(|other| !other.definition().is_same(definition));
        if self.user_silences.len() >= SILENCES_MAX {
            warn!("there are already {SILENCES_MAX} silences: this one is ignored; remove some");
            return false;
        }

        info!(
            rule = definition.rule,
            topics = definition.r#match,
            by = definition.by,
            "silenced"
        );
        self.user_silences.push(silence);
        true
    }

    /// Removes a silence. If `ended` names a single topic, removes every silence without a selector or a schedule that
    /// applies to its rule for that topic, even one that also covers other topics.
    pub fn remove(&mut self, ended: &SilenceStatus) {
        let is_single_topic = !ended.r#match.contains(['+', '#']);
        self.user_silences.retain(|silence| {
            let definition = silence.definition();
            let is_broader = is_single_topic
                && definition.scope == ended.scope
                && silence.covers_topic(&ended.rule, &ended.r#match);
            !definition.is_same(ended) && !is_broader
        });
    }

    /// Removes the silences that have ended. Returns whether there were any.
    pub fn remove_ended(&mut self, now_ms: u64) -> bool {
        let before = self.user_silences.len();
        self.user_silences
            .retain(|silence| !silence.has_ended(now_ms));
        self.user_silences.len() < before
    }

    /// Extends the silences of a container to its new name. They still apply to any container that takes the old one.
    pub(super) fn rename(&mut self, from: &Container, to: &Container) {
        let renamed = |silence: &Silence| {
            Some(silence.with_pattern(to.rename_in_pattern(silence.pattern(), from)?))
        };
        let copies: Vec<_> = self.user_silences.iter().filter_map(renamed).collect();
        let room = SILENCES_MAX.saturating_sub(self.user_silences.len());
        self.user_silences.extend(copies.into_iter().take(room));
    }

    pub(super) fn active(&self, now_ms: u64) -> ActiveSilences<'_> {
        let all = self.user_silences.iter().chain(&self.quiet_hours);
        let active = all.filter_map(|silence| Some((silence, silence.active_until_ms(now_ms)?)));
        ActiveSilences(active.collect())
    }
}
