//! The silences of a consumer: the mutes that users have set, and the quiet hours of its rules file.

use aklight_protocol::monitoring::MuteStatus;
use aklight_rules::Container;
use aklight_rules::alert::Alert;
use aklight_rules::silence::Silence;
use tracing::{info, warn};

/// The maximum number of mutes.
const MUTES_MAX: usize = 1_000;

pub(in crate::engine) struct Silences {
    pub quiet_hours: Option<Silence>,
    mutes: Vec<Silence>,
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
    pub(super) const fn new(mutes: Vec<Silence>) -> Self {
        Self {
            quiet_hours: None,
            mutes,
        }
    }

    pub fn mutes(&self) -> &[Silence] {
        &self.mutes
    }

    /// Removes all mutes.
    pub fn clear(&mut self) {
        self.mutes.clear();
    }

    /// Adds a mute, in place of one for the same alerts and times. Returns false if it has ended, or there are too many.
    pub fn mute(&mut self, mute: Silence, now_ms: u64) -> bool {
        if mute.has_ended(now_ms) {
            return false;
        }
        let definition = mute.definition();
        self.mutes
            .retain(|other| !other.definition().is_same(definition));
        if self.mutes.len() >= MUTES_MAX {
            warn!("there are already {MUTES_MAX} mutes: this one is ignored; remove some");
            return false;
        }

        info!(
            rule = definition.rule,
            topics = definition.r#match,
            by = definition.by,
            "muted"
        );
        self.mutes.push(mute);
        true
    }

    /// Removes a mute. If `ended` names a single topic, removes every mute without a selector or a schedule that applies
    /// to its rule for that topic, even one that also covers other topics.
    pub fn unmute(&mut self, ended: &MuteStatus) {
        let is_single_topic = !ended.r#match.contains(['+', '#']);
        self.mutes.retain(|mute| {
            let definition = mute.definition();
            let is_broader = is_single_topic
                && definition.scope == ended.scope
                && mute.covers_topic(&ended.rule, &ended.r#match);
            !definition.is_same(ended) && !is_broader
        });
    }

    /// Removes the mutes that have ended. Returns whether there were any.
    pub fn expire_mutes(&mut self, now_ms: u64) -> bool {
        let before = self.mutes.len();
        self.mutes.retain(|mute| !mute.has_ended(now_ms));
        self.mutes.len() < before
    }

    /// Extends the mutes of a container to its new name. They still apply to any container that takes the old one.
    pub(super) fn rename(&mut self, from: &Container, to: &Container) {
        let renamed =
            |mute: &Silence| Some(mute.with_pattern(to.rename_in_pattern(mute.pattern(), from)?));
        let copies: Vec<_> = self.mutes.iter().filter_map(renamed).collect();
        let room = MUTES_MAX.saturating_sub(self.mutes.len());
        self.mutes.extend(copies.into_iter().take(room));
    }

    pub(super) fn active(&self, now_ms: u64) -> ActiveSilences<'_> {
        let all = self.mutes.iter().chain(&self.quiet_hours);
        let active = all.filter_map(|silence| Some((silence, silence.active_until_ms(now_ms)?)));
        ActiveSilences(active.collect())
    }
}
