//! A comparison with a limit: `> 80`.

use std::fmt;
use std::str::FromStr;

/// The operator of a comparison with a limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Comparison {
    Greater,
    GreaterOrEqual,
    Less,
    LessOrEqual,
    Equal,
    NotEqual,
}

impl Comparison {
    /// The operators by their symbols. Longer symbols come first, because `>=` also begins with `>`.
    const BY_SYMBOL: [(&'static str, Self); 6] = [
        (">=", Self::GreaterOrEqual),
        ("<=", Self::LessOrEqual),
        ("==", Self::Equal),
        ("!=", Self::NotEqual),
        (">", Self::Greater),
        ("<", Self::Less),
    ];

    pub const fn symbol(self) -> &'static str {
        match self {
            Self::Greater => ">",
            Self::GreaterOrEqual => ">=",
            Self::Less => "<",
            Self::LessOrEqual => "<=",
            Self::Equal => "==",
            Self::NotEqual => "!=",
        }
    }

    const fn negate(self) -> Self {
        match self {
            Self::Greater => Self::LessOrEqual,
            Self::GreaterOrEqual => Self::Less,
            Self::Less => Self::GreaterOrEqual,
            Self::LessOrEqual => Self::Greater,
            Self::Equal => Self::NotEqual,
            Self::NotEqual => Self::Equal,
        }
    }
}

/// A comparison with a limit, which is a finite number.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Threshold {
    pub comparison: Comparison,
    pub limit: f64,
}

impl Threshold {
    /// Whether the comparison holds for `value`.
    #[expect(clippy::float_cmp, reason = "`== 0` in a rule means exactly that")]
    pub fn matches(&self, value: f64) -> bool {
        match self.comparison {
            Comparison::Greater => value > self.limit,
            Comparison::GreaterOrEqual => value >= self.limit,
            Comparison::Less => value < self.limit,
            Comparison::LessOrEqual => value <= self.limit,
            Comparison::Equal => value == self.limit,
            Comparison::NotEqual => value != self.limit,
        }
    }

    /// Returns the negation of this threshold. For example, the negation of `> 80` is `<= 80`.
    #[must_use]
    pub fn negate(&self) -> Self {
        Self {
            comparison: self.comparison.negate(),
            limit: self.limit,
        }
    }

    /// Returns a value for which both thresholds hold, if there is one.
    ///
    /// A threshold's result changes only at its limit. So it is enough to try the two limits, the numbers right next to
    /// them, and the smallest and largest number. Values that are easier to read are tried first.
    pub fn overlap(&self, other: &Self) -> Option<f64> {
        let a = self.limit;
        let b = other.limit;
        let neighbors = |limit: f64| [limit, limit.next_up(), limit.next_down()];
        [f64::midpoint(a, b), a + 1.0, a - 1.0, b + 1.0, b - 1.0]
            .into_iter()
            .chain(neighbors(a))
            .chain(neighbors(b))
            .chain([f64::MIN, f64::MAX])
            .find(|value| self.matches(*value) && other.matches(*value))
    }
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "'{0}' is not a threshold: write a comparison (> >= < <= == !=) and a number, as in \"> 80\""
)]
pub struct ThresholdError(String);

impl FromStr for Threshold {
    type Err = ThresholdError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let trimmed = text.trim();
        let invalid = || ThresholdError(text.to_owned());
        let (number, comparison) = Comparison::BY_SYMBOL
            .into_iter()
            .find_map(|(symbol, comparison)| Some((trimmed.strip_prefix(symbol)?, comparison)))
            .ok_or_else(invalid)?;
        match number.trim().parse::<f64>() {
            Ok(limit) if limit.is_finite() => Ok(Self { comparison, limit }),
            _ => Err(invalid()),
        }
    }
}

impl fmt::Display for Threshold {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.comparison.symbol(), self.limit)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn threshold(text: &str) -> Threshold {
        text.parse().expect(text)
    }

    #[test]
    fn a_threshold_round_trips_with_or_without_spaces() {
        for (text, expect) in [
            ("> 80", "> 80"),
            (">=80.5", ">= 80.5"),
            (" != -3 ", "!= -3"),
            ("==0", "== 0"),
        ] {
            assert_eq!(threshold(text).to_string(), expect);
        }
    }

    #[test]
    fn an_invalid_threshold_is_quoted_in_the_error() {
        for bad in [
            "80", ">", "=> 80", "> 80%", "> NaN", "> inf", "", "> 8 0", "=80",
        ] {
            let error = bad.parse::<Threshold>().expect_err(bad);
            assert_eq!(error, ThresholdError(bad.to_owned()));
        }
    }

    #[test]
    fn a_negation_never_overlaps() {
        for text in ["> 80", ">= 80", "< 80", "<= 80", "== 80", "!= 80"] {
            let threshold = threshold(text);
            assert_eq!(threshold.overlap(&threshold.negate()), None, "{text}");
        }
    }

    #[test]
    fn overlapping_thresholds_are_detected() {
        assert!(threshold("> 80").overlap(&threshold("< 90")).is_some());
        assert!(threshold("> 80").overlap(&threshold("> 90")).is_some());
        assert!(threshold(">= 80").overlap(&threshold("<= 80")).is_some());
        assert!(threshold("!= 1").overlap(&threshold("!= 2")).is_some());
        assert!(threshold("> 80").overlap(&threshold("< 70")).is_none());
        assert!(threshold("== 1").overlap(&threshold("== 2")).is_none());
    }
}
