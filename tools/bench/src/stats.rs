//! Computes the median, minimum and maximum of measured figures, and ratios between two systems.
//!
//! A ratio is computed within each round, from two figures that were measured a few seconds apart. The result is the
//! median of these ratios. This removes the drift of the host's speed, which a ratio of two medians would contain.

/// The median, minimum and maximum of a figure over all rounds.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct RoundSummary {
    pub median: f64,
    pub min: f64,
    pub max: f64,
    /// The 90th percentile, if there are at least ten rounds.
    pub p90: Option<f64>,
}

/// Returns the median, minimum and maximum of `values`, or `None` for an empty list.
pub fn summarize(values: &[f64]) -> Option<RoundSummary> {
    let mut sorted = values.to_vec();
    sorted.sort_by(f64::total_cmp);
    let min = *sorted.first()?;
    let max = *sorted.last()?;
    let middle = sorted.len() / 2;
    let median = if sorted.len() % 2 == 1 {
        sorted[middle]
    } else {
        f64::midpoint(sorted[middle - 1], sorted[middle])
    };
    let p90 = (sorted.len() >= 10).then(|| sorted[sorted.len() * 9 / 10]);
    Some(RoundSummary {
        median,
        min,
        max,
        p90,
    })
}

/// Divides each figure in `own` by the figure of the same benchmark round in `other`. Both lists hold pairs of round
/// and figure. A round is skipped if `other` has no positive figure for it.
pub fn ratios(own: &[(u32, f64)], other: &[(u32, f64)]) -> Vec<f64> {
    own.iter()
        .filter_map(|(round, value)| {
            let (_, base) = other.iter().find(|(other_round, _)| other_round == round)?;
            (*base > 0.0).then(|| value / base)
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn median_of_odd_and_even_counts() {
        assert_eq!(summarize(&[]), None);
        assert_eq!(
            summarize(&[3.0, 1.0, 9.0]),
            Some(RoundSummary {
                median: 3.0,
                min: 1.0,
                max: 9.0,
                p90: None
            })
        );
        assert_eq!(
            summarize(&[4.0, 2.0]),
            Some(RoundSummary {
                median: 3.0,
                min: 2.0,
                max: 4.0,
                p90: None
            })
        );
    }

    #[test]
    fn many_rounds_have_a_90th_percentile() {
        let values: Vec<_> = (1..=30).map(f64::from).collect();
        assert_eq!(summarize(&values).expect("a summary").p90, Some(28.0));
    }

    #[test]
    fn ratios_are_computed_within_a_round() {
        // Each pair is a round and its result. The results halve with each round, as on a host that slows down. This
        // must not affect the ratios, because only results of the same round are compared.
        let own = [(0, 400.0), (1, 200.0), (2, 100.0)];
        let other = [(0, 200.0), (1, 100.0), (3, 1.0)];
        assert_eq!(ratios(&own, &other), [2.0, 2.0]);
        assert!(ratios(&own, &[(0, 0.0)]).is_empty());
    }
}
