//! Checks that the cluster recovers after all faults are healed. Within a time limit, all replicas hold the same
//! records, new records are acknowledged, and consumers have caught up.

use super::Invariant;
use crate::violation::{Rule, Violations};
use crate::{Event, EventHistory, TimeLimits};

pub(super) struct Liveness {
    limits: TimeLimits,
    healed_at: Option<u64>,
    converged: bool,
}

impl Liveness {
    pub(super) fn new(limits: TimeLimits) -> Self {
        Self {
            limits,
            healed_at: None,
            converged: false,
        }
    }
}

impl Invariant for Liveness {
    fn observe(&mut self, event: &Event, _history: &EventHistory, violations: &mut Violations) {
        match event {
            Event::Healed { at_us } => {
                self.healed_at = Some(*at_us);
                self.converged = false;
            }
            Event::Converged { at_us } => {
                self.converged = true;
                let elapsed = at_us.saturating_sub(self.healed_at.unwrap_or(*at_us));
                if elapsed > self.limits.converge_us_max {
                    let elapsed = elapsed / 1000;
                    let limit = self.limits.converge_us_max / 1000;
                    let text =
                        format!("the cluster converged after {elapsed} ms, limit {limit} ms");
                    violations.add(Rule::Liveness, text);
                }
            }
            _ => {}
        }
    }

    fn finish(&mut self, _history: &EventHistory, violations: &mut Violations) {
        if self.healed_at.is_some() && !self.converged {
            violations.add(
                Rule::Liveness,
                "the healed cluster did not converge".to_owned(),
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::fixtures::{CONVERGE_US, HistoryBuilder, expect};
    use crate::{Event, Rule};

    #[test]
    fn a_cluster_that_does_not_recover_is_found() {
        let healed = || HistoryBuilder::new().event(Event::Healed { at_us: 7 });
        expect(
            &[],
            healed().event(Event::Converged {
                at_us: 7 + CONVERGE_US,
            }),
        );
        expect(
            &[Rule::Liveness],
            healed().event(Event::Converged {
                at_us: 8 + CONVERGE_US,
            }),
        );
        expect(&[Rule::Liveness], healed());
    }
}
