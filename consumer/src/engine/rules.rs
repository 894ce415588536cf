//! Manages the rules in force: those of the rules file, the built-in ones, and those that people added on the web page.

use std::sync::Arc;

use aklight_common::Pattern;
use tracing::{info, warn};

use super::Engine;
use crate::alerts::Action;
use crate::rules::added::{ADDED_MAX, Added};
use crate::rules::book::warnings::{RuleWarning, WARNINGS_MAX};
use crate::rules::{Channel, Rule, Rules};

/// Whether the rules have changed since the consumer subscribed. New rules may need additional topics.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Subscriptions {
    Current,
    /// A user has added or removed a rule since the consumer subscribed.
    Outdated,
}

impl Engine {
    /// The rules that are in force.
    #[must_use]
    pub fn rules(&self) -> &[Arc<Rule>] {
        self.parts.book.rules()
    }

    /// Returns the patterns of the rules, except those that the consumer's key is known not to cover.
    pub fn readable_patterns(&self) -> impl Iterator<Item = &Pattern> {
        let patterns = self.rules().iter().map(|rule| &rule.pattern);
        patterns.filter(|pattern| !self.forbidden.contains(pattern))
    }

    /// Notes that the consumer's key may not read the topics of a rule. This lasts until the rules change.
    pub fn forbid(&mut self, pattern: Pattern) {
        warn!(%pattern, "the consumer's key may not read these topics, so their rules cannot fire");
        self.forbidden.push(pattern);
    }

    /// Returns the warnings about rules that cannot fire, errors first.
    pub(super) fn rule_warnings(&self) -> Vec<RuleWarning> {
        let forbidden = self.rules().iter().filter(|rule| self.forbidden.contains(&rule.pattern));
        let forbidden = forbidden.map(|rule| {
            let Rule { name, pattern, .. } = &**rule;
            format!(
                "rule {name} cannot fire: the consumer's key may not read {pattern}. Remove the rule, or give the key that right and restart the consumer"
            )
        });
        let channels =
            self.parts.outlets.iter().map(|outlet| outlet.channel).chain([Channel::Console]);
        let silent =
            self.rules().iter().filter(|rule| !channels.clone().any(|it| rule.notifies(it)));
        let silent = silent.map(|rule| {
            format!("rule {} notifies nobody: set up a channel of its 'notify'", rule.name)
        });
        let errors = forbidden
            .chain(silent)
            .chain(self.rejection.clone())
            .map(|text| RuleWarning::new(&text, true));
        errors.chain(self.parts.book.warnings()).take(WARNINGS_MAX).collect()
    }

    /// Replaces the rules and the quiet hours that came from the rules file.
    pub fn replace_rules(&mut self, rules: Rules) {
        self.parts.quiet = rules.quiet;
        self.of_file = rules.list;
        self.use_rules();
    }

    /// Returns whether users have changed the rules since the last call. The changed rules may match topics to which
    /// the consumer has not subscribed yet.
    pub fn has_other_rules(&mut self) -> bool {
        std::mem::replace(&mut self.subscriptions, Subscriptions::Current)
            == Subscriptions::Outdated
    }

    /// Adds or removes a rule.
    pub(super) fn change_rules(&mut self, action: Action) {
        let known = &mut self.parts.memory.rules;
        self.rejection = None;
        match action {
            Action::AddRule(added) => {
                let others = known.iter().filter(|known| known.rule != added.rule).count();
                let is_full = (others >= ADDED_MAX).then(|| {
                    format!("there are already {ADDED_MAX} added rules: write it in a rules file")
                });
                if let Some(reason) = added.read().err().or(is_full) {
                    let text = format!("rule {} was not added: {reason}", added.rule);
                    warn!(by = added.by, "{text}");
                    self.rejection = Some(text);
                    return;
                }
                known.retain(|known| known.rule != added.rule);
                info!(rule = added.rule, fire = added.fire, by = added.by, "a rule is added");
                known.push(added);
            }
            Action::RemoveRule { rule } => {
                known.retain(|known| known.rule != rule);
                info!(rule, "a rule is removed");
            }
            _ => return,
        }
        self.subscriptions = Subscriptions::Outdated;
        self.use_rules();
    }

    fn use_rules(&mut self) {
        self.forbidden.clear();
        self.parts.book.replace(together(&self.of_file, &self.parts.memory.rules));
        self.unwritten.soon();
    }
}

/// Combines the rules of the file with the rules that users added. An added rule replaces a rule of the
/// same name, just as a rule in the file replaces a built-in rule of the same name.
pub(super) fn together(of_file: &[Rule], added: &[Added]) -> Vec<Rule> {
    let added: Vec<_> = added.iter().filter_map(|added| added.read().ok()).collect();
    let is_replaced = |rule: &&Rule| added.iter().any(|added| added.name == rule.name);
    let kept: Vec<_> = of_file.iter().filter(|rule| !is_replaced(rule)).cloned().collect();
    kept.into_iter().chain(added).collect()
}
