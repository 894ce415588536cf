//! Looks up the measured figures of a run. A figure is identified by its row in the report, the measured system (such
//! as Redis), and the figure's name.

use crate::plan::RoundResult;
use crate::rows::{Goal, GoalTarget, ReportRow};
use crate::stats::{RoundSummary, ratios, summarize};
use crate::workloads::{CLIENT_CPU, PEAK_MEMORY, SERVER_CPU, Unit};

/// The results of all systems in all rounds of a run.
pub struct ResultSet<'a> {
    outcomes: &'a [RoundResult],
}

/// A measured figure compared with its goal, or with the best competing system if the figure has no goal.
pub struct GoalComparison {
    /// AKLight's figure divided by that of another system, or AKLight's figure itself if the goal is a fixed value.
    pub actual: f64,
    /// The system that AKLight is compared with; `None` if the goal is a fixed value.
    pub baseline: Option<&'static str>,
    pub is_met: bool,
}

impl<'a> ResultSet<'a> {
    pub fn new(outcomes: &'a [RoundResult]) -> Self {
        Self { outcomes }
    }

    /// Whether any system has figures for the row of the report.
    pub fn has_row(&self, row: &str) -> bool {
        self.outcomes
            .iter()
            .any(|outcome| outcome.row == row && !outcome.measurements.is_empty())
    }

    /// Returns the values that were measured for one figure of one system, as pairs of round and value.
    pub fn rounds(&self, row: &str, system: &str, measure: &str) -> Vec<(u32, f64)> {
        self.outcomes
            .iter()
            .filter(|outcome| outcome.row == row && outcome.system == system)
            .filter_map(|outcome| {
                let matching = outcome
                    .measurements
                    .iter()
                    .find(|measurement| measurement.name == measure)?;
                Some((outcome.round, matching.value))
            })
            .collect()
    }

    /// Returns the median, minimum and maximum of a figure of a system over all rounds.
    pub fn summary(&self, row: &str, system: &str, measure: &str) -> Option<RoundSummary> {
        let rounds = self.rounds(row, system, measure);
        let values: Vec<_> = rounds.into_iter().map(|(_, value)| value).collect();
        summarize(&values)
    }

    /// Returns the names and units of the figures in one row of the report, in the order in which they were measured.
    /// CPU time and peak memory are left out.
    pub fn measures(&self, row: &str) -> Vec<(&'static str, Unit)> {
        let mut measures: Vec<(&'static str, Unit)> = Vec::new();
        for outcome in self.outcomes.iter().filter(|outcome| outcome.row == row) {
            for measure in &outcome.measurements {
                let is_cost = [SERVER_CPU, CLIENT_CPU, PEAK_MEMORY].contains(&measure.name);
                if !is_cost && measures.iter().all(|(name, _)| *name != measure.name) {
                    measures.push((measure.name, measure.unit));
                }
            }
        }
        measures
    }

    /// Returns the outcomes that failed, with their errors.
    pub fn errors(&self) -> impl Iterator<Item = (&'a RoundResult, &'a str)> {
        self.outcomes
            .iter()
            .filter_map(|outcome| Some((outcome, outcome.error.as_deref()?)))
    }

    /// Compares AKLight's result in a row of the report with its goal. Returns `None` if a measurement that the
    /// comparison needs is missing.
    pub fn compare_to_goal(&self, row: &ReportRow, goal: &Goal) -> Option<GoalComparison> {
        let measures = self.measures(row.key);
        let &(_, unit) = measures.iter().find(|(name, _)| *name == goal.measure)?;
        let (target, baseline) = match goal.target {
            GoalTarget::Absolute(target) => {
                let actual = self.summary(row.key, goal.system, goal.measure)?.median;
                let is_met = unit.meets_goal(actual, target);
                return Some(GoalComparison {
                    actual,
                    baseline: None,
                    is_met,
                });
            }
            GoalTarget::Times(target, system) => (target, system),
            GoalTarget::Best(target) => (target, self.best_competitor(row, goal.measure, unit)?),
        };

        let own = self.rounds(row.key, goal.system, goal.measure);
        let other = self.rounds(row.key, baseline, goal.measure);
        let actual = summarize(&ratios(&own, &other))?.median;
        let is_met = unit.meets_goal(actual, target);
        Some(GoalComparison {
            actual,
            baseline: Some(baseline),
            is_met,
        })
    }

    // Returns the system, other than AKLight, that has the best median.
    fn best_competitor(&self, row: &ReportRow, measure: &str, unit: Unit) -> Option<&'static str> {
        let competitors = row
            .systems
            .iter()
            .filter(|system| !system.starts_with("aklight"));
        let mut best = None;
        for &competitor in competitors {
            let Some(summary) = self.summary(row.key, competitor, measure) else {
                continue;
            };
            let is_better = match best {
                None => true,
                Some((_, best_median)) if unit.higher_is_better() => summary.median > best_median,
                Some((_, best_median)) => summary.median < best_median,
            };
            if is_better {
                best = Some((competitor, summary.median));
            }
        }
        best.map(|(competitor, _)| competitor)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rows::ROWS;
    use crate::workloads::measure;

    fn outcome(system: &'static str, round: u32, p50: f64) -> RoundResult {
        let measures = vec![measure("p50", p50, Unit::Micros)];
        RoundResult {
            row: "single-cached",
            system,
            round,
            seconds: 1.0,
            measurements: measures,
            error: None,
        }
    }

    #[test]
    fn a_goal_is_compared_with_the_best_competitor() {
        let outcomes = [
            outcome("aklight", 0, 90.0),
            outcome("redis streams", 0, 100.0),
            outcome("nats jetstream", 0, 300.0),
            outcome("aklight", 1, 180.0),
            outcome("redis streams", 1, 200.0),
        ];
        let results = ResultSet::new(&outcomes);
        let row = ROWS
            .iter()
            .find(|row| row.key == "single-cached")
            .expect("the row");
        let comparison = results
            .compare_to_goal(row, &row.goals[0])
            .expect("figures");
        assert_eq!(comparison.baseline, Some("redis streams"));
        assert!((comparison.actual - 0.9).abs() < 1e-9 && comparison.is_met);
        assert!(results.compare_to_goal(row, &row.goals[1]).is_none());
    }

    #[test]
    fn every_goal_names_a_system_of_its_row() {
        for row in crate::rows::all() {
            for goal in row.goals {
                assert!(row.systems.contains(&goal.system), "{}", row.key);
                if let GoalTarget::Times(_, other) = goal.target {
                    assert!(row.systems.contains(&other), "{}", row.key);
                }
            }
        }
    }
}
