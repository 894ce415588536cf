//! Checks that each Raft term has only one leader. The oracle learns the leaders from the brokers' own
//! reports, from the status of a partition, or from the status of the metadata.

use std::collections::BTreeMap;

use aklight_common::{BrokerId, Term};

use super::Invariant;
use crate::violation::{Rule, Violations};
use crate::{Event, EventHistory};

#[derive(Default)]
pub(super) struct OneLeaderPerTerm {
    by_term: BTreeMap<(u32, Term), BrokerId>,
}

impl Invariant for OneLeaderPerTerm {
    fn observe(&mut self, event: &Event, _history: &EventHistory, violations: &mut Violations) {
        let Event::LeaderObserved {
            group,
            term,
            broker,
        } = event
        else {
            return;
        };

        let leader = self.by_term.entry((*group, *term)).or_insert(*broker);
        if leader != broker {
            let text = format!("term {term} of group {group} had two leaders: {leader}, {broker}");
            violations.add(Rule::OneLeaderPerTerm, text);
        }
    }
}

#[cfg(test)]
mod tests {
    use aklight_common::{BrokerId, Term};

    use super::super::fixtures::{HistoryBuilder, expect};
    use crate::{Event, Rule};

    #[test]
    fn two_leaders_of_one_term_are_found() {
        let leader = |group, term, broker| Event::LeaderObserved {
            group,
            term: Term(term),
            broker: BrokerId(broker),
        };
        let history = || {
            HistoryBuilder::new()
                .event(leader(1, 3, 1))
                .event(leader(1, 4, 2))
                .event(leader(2, 3, 2))
        };
        expect(&[], history().event(leader(1, 3, 1)));
        expect(&[Rule::OneLeaderPerTerm], history().event(leader(1, 3, 2)));
    }
}
