//! Narrows the subscription to the samples that are needed. The built-in rules read half of a container's metrics.

use std::collections::BTreeSet;

use aklight_common::Pattern;
use aklight_common::metrics::Metric;
use aklight_protocol::monitoring::topics::SAMPLES_PREFIX;
use aklight_rules::alert_context;

/// Returns the patterns to subscribe to in place of `metrics/docker/#`. They have the samples of hosts, and those
/// metrics of containers that a rule or the details of an alert read. So their number does not grow with that of the
/// rules. Returns `None` if a rule reads any other topic below that prefix.
pub(super) fn sample_patterns(
    rule_patterns: &[Pattern],
    label_metrics: &BTreeSet<Metric>,
) -> Option<Vec<Pattern>> {
    let below_prefix = |levels: &str| Pattern::new(&format!("{SAMPLES_PREFIX}{levels}")).ok();
    let all = below_prefix("#")?;
    let mut patterns = vec![below_prefix("+/+")?, below_prefix("+/disk/#")?];
    let needed: Vec<_> = rule_patterns
        .iter()
        .filter_map(|pattern| pattern.intersection(&all))
        .filter(|needed| !patterns.iter().any(|pattern| pattern.covers(needed)))
        .collect();

    for metric in Metric::CONTAINER_METRICS {
        let pattern = below_prefix(&format!("+/+/{}", metric.name()))?;
        if alert_context::METRICS.contains(&metric)
            || label_metrics.contains(&metric)
            || needed.iter().any(|needed| pattern.covers(needed))
        {
            patterns.push(pattern);
        }
    }

    let is_complete = needed
        .iter()
        .all(|needed| patterns.iter().any(|pattern| pattern.covers(needed)));
    is_complete.then_some(patterns)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the metrics of a container that are read with the built-in rules and one more.
    fn metrics_read(rule: &str, label_metrics: &[Metric]) -> Option<Vec<&'static str>> {
        let built_in = aklight_rules::defaults().list;
        let mut rules: Vec<_> = built_in.into_iter().map(|rule| rule.pattern).collect();
        rules.push(Pattern::new(rule).expect("valid"));
        let patterns = sample_patterns(&rules, &label_metrics.iter().copied().collect())?;

        let is_read = |name: &&str| {
            let topic = format!("metrics/docker/nas/web/{name}");
            patterns.iter().any(|pattern| pattern.matches(&topic))
        };
        let names = Metric::CONTAINER_METRICS.map(Metric::name);
        Some(names.into_iter().filter(is_read).collect())
    }

    #[test]
    fn reads_the_metrics_that_rules_and_labels_need() {
        assert_eq!(
            metrics_read("sensors/#", &[]).expect("valid"),
            ["cpu", "memory", "throttling", "restarts", "state"]
        );

        let read = metrics_read("metrics/docker/nas/db/network", &[Metric::Pids]).expect("valid");
        assert!(read.contains(&"network") && read.contains(&"pids") && !read.contains(&"swap"));
    }

    #[test]
    fn reads_everything_for_a_rule_on_other_topics() {
        for rule in [
            "#",
            "metrics/docker/nas/#",
            "metrics/+/+/web/+",
            "metrics/docker/a/b/queue",
        ] {
            assert_eq!(metrics_read(rule, &[]), None, "{rule}");
        }
    }
}
