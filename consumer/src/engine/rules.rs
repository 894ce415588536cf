//! Manages the rules in force: those of the rules file, the built-in ones, and those that people added on the web page.

use std::sync::Arc;

use tracing::{info, warn};

use super::Engine;
use crate::alerts::Action;
use crate::rules::added::{ADDED_MAX, Added};
use crate::rules::{Rule, Rules};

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
        match action {
            Action::AddRule(added) => {
                if let Err(mistake) = added.read() {
                    warn!(rule = added.rule, by = added.by, "the rule is not added: {mistake}");
                    return;
                }
                known.retain(|known| known.rule != added.rule);
                if known.len() >= ADDED_MAX {
                    warn!(
                        "there are already {ADDED_MAX} added rules: write this one in a rules file"
                    );
                    return;
                }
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
