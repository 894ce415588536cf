//! Manages the rules in effect: those of the rules file, the built-in ones, and those that users added on the web UI.

use std::sync::Arc;

use aklight_common::Pattern;
use tracing::{info, warn};

use super::Engine;
use crate::alerts::Action;
use crate::rules::evaluator::warnings::{RuleWarning, WARNINGS_MAX};
use crate::rules::runtime_rules::{RUNTIME_RULES_MAX, RuntimeRule};
use crate::rules::{Channel, Rule, RuleSet};

/// Whether the rules have changed since the consumer subscribed. New rules may need additional topics.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Subscriptions {
    Current,
    /// A user has added or removed a rule since the consumer subscribed.
    Outdated,
}

impl Engine {
    /// The rules that are in effect.
    #[must_use]
    pub fn rules(&self) -> &[Arc<Rule>] {
        self.parts.evaluator.rules()
    }

    /// Returns the patterns of the rules, except those that the consumer's key is known not to cover.
    pub fn readable_patterns(&self) -> impl Iterator<Item = &Pattern> {
        let patterns = self.rules().iter().map(|rule| &rule.pattern);
        patterns.filter(|pattern| !self.forbidden.contains(pattern))
    }

    /// Notes that the consumer's key may not read the topics of a rule. This lasts until the rules change.
    pub fn mark_forbidden(&mut self, pattern: Pattern) {
        warn!(%pattern, "the consumer's key may not read these topics, so their rules cannot fire");
        self.forbidden.push(pattern);
    }

    /// Returns the warnings about rules that cannot fire, errors first.
    pub(super) fn rule_warnings(&self) -> Vec<RuleWarning> {
        let forbidden = self.rules().iter().filter(|rule| self.forbidden.contains(&rule.pattern));
        let forbidden = forbidden.map(|rule| {
            let Rule { name, pattern, .. } = &**rule;
            format!(
                "rule {name} cannot fire: the consumer's key may not read {pattern}. Remove the rule, or grant the key that permission and restart the consumer"
            )
        });
        let channels =
            self.parts.notifiers.iter().map(|notifier| notifier.channel).chain([Channel::Console]);
        let silent =
            self.rules().iter().filter(|rule| !channels.clone().any(|it| rule.notifies(it)));
        let silent = silent.map(|rule| {
            format!("rule {} notifies nobody: set up a channel of its 'notify'", rule.name)
        });
        let errors = forbidden
            .chain(silent)
            .chain(self.rejection.clone())
            .map(|text| RuleWarning::new(&text, true));
        errors.chain(self.parts.evaluator.warnings()).take(WARNINGS_MAX).collect()
    }

    /// Replaces the rules and the quiet hours that came from the rules file.
    pub fn replace_rules(&mut self, rules: RuleSet) {
        self.parts.quiet_hours = rules.quiet_hours;
        self.file_rules = rules.list;
        self.apply_rules();
    }

    /// Returns whether users have changed the rules since the last call. The changed rules may match topics to which
    /// the consumer has not subscribed yet.
    pub fn take_rules_changed(&mut self) -> bool {
        std::mem::replace(&mut self.subscriptions, Subscriptions::Current)
            == Subscriptions::Outdated
    }

    /// Adds or removes a rule.
    pub(super) fn change_rules(&mut self, action: Action) {
        let runtime_rules = &mut self.parts.state.runtime_rules;
        self.rejection = None;
        match action {
            Action::AddRule(added) => {
                let others = runtime_rules
                    .iter()
                    .filter(|runtime_rules| runtime_rules.rule != added.rule)
                    .count();
                let is_full = (others >= RUNTIME_RULES_MAX).then(|| {
                    format!("there are already {RUNTIME_RULES_MAX} added rules: write it in a rules file")
                });
                if let Some(reason) = added.parse().err().or(is_full) {
                    let text = format!("rule {} was not added: {reason}", added.rule);
                    warn!(by = added.by, "{text}");
                    self.rejection = Some(text);
                    return;
                }
                runtime_rules.retain(|runtime_rules| runtime_rules.rule != added.rule);
                info!(rule = added.rule, fire = added.fire, by = added.by, "a rule is added");
                runtime_rules.push(added);
            }
            Action::RemoveRule { rule } => {
                runtime_rules.retain(|runtime_rules| runtime_rules.rule != rule);
                info!(rule, "a rule is removed");
            }
            _ => return,
        }
        self.subscriptions = Subscriptions::Outdated;
        self.apply_rules();
    }

    fn apply_rules(&mut self) {
        self.forbidden.clear();
        self.parts.evaluator.replace(merge(&self.file_rules, &self.parts.state.runtime_rules));
        self.dirty.mark_dirty();
    }
}

/// Combines the rules of the file with the rules that users added. An added rule replaces a rule of the
/// same name, just as a rule in the file replaces a built-in rule of the same name.
pub(super) fn merge(file_rules: &[Rule], added: &[RuntimeRule]) -> Vec<Rule> {
    let added: Vec<_> = added.iter().filter_map(|added| added.parse().ok()).collect();
    let is_replaced = |rule: &&Rule| added.iter().any(|added| added.name == rule.name);
    let retained: Vec<_> = file_rules.iter().filter(|rule| !is_replaced(rule)).cloned().collect();
    retained.into_iter().chain(added).collect()
}
