//! Finds series by their labels. The head and each block have an inverted index, which maps a label's name and value to
//! its *postings*: the ordered ids of the series that have the label.

use std::collections::BTreeSet;

use aklight_common::budget::{Budget, BudgetError};
use aklight_common::labels;

use crate::TsdbError;

/// Up to this many candidates are tested one by one, instead of testing all values of a further label.
pub const FEW_CANDIDATES: usize = 1000;

/// Testing the labels of one series takes about as long as copying and searching this many postings.
const POSTINGS_PER_LABEL_TEST: usize = 200;

/// A condition on a label. A missing label counts as an empty one.
#[derive(Clone, Copy)]
pub struct LabelMatcher<'a> {
    /// The name of the label.
    pub name: &'a str,
    /// The value or, if there is a predicate, its beginning.
    pub prefix: &'a str,
    /// A further test of the whole value.
    pub predicate: Option<&'a dyn Fn(&str) -> bool>,
    /// Whether it selects what the reader may read. It is then applied first, and the other predicates see only the
    /// values of those series. So the time that they take says nothing about other series.
    pub is_permission: bool,
}

impl<'a> LabelMatcher<'a> {
    /// Returns a matcher for one value.
    #[must_use]
    pub const fn equals(name: &'a str, value: &'a str) -> Self {
        Self {
            name,
            prefix: value,
            predicate: None,
            is_permission: false,
        }
    }

    /// Returns a matcher for the values that begin with `prefix` and satisfy `predicate`.
    #[must_use]
    pub const fn satisfies(
        name: &'a str,
        prefix: &'a str,
        predicate: &'a dyn Fn(&str) -> bool,
    ) -> Self {
        Self {
            name,
            prefix,
            predicate: Some(predicate),
            is_permission: false,
        }
    }

    /// Returns a matcher that tests the encoded labels of each series which the other matchers select. It uses no
    /// index.
    #[must_use]
    pub const fn of_series(predicate: &'a dyn Fn(&str) -> bool) -> Self {
        Self::satisfies("", "", predicate)
    }

    /// Whether the matcher was created by [`Self::of_series`].
    #[must_use]
    pub const fn is_of_series(&self) -> bool {
        self.name.is_empty()
    }

    /// Whether a label with this value matches.
    #[must_use]
    pub fn accepts(&self, value: &str) -> bool {
        match self.predicate {
            Some(predicate) => value.starts_with(self.prefix) && predicate(value),
            None => value == self.prefix,
        }
    }

    /// Whether a value that follows this one in order may be accepted. The value must not precede the prefix.
    pub(crate) fn may_accept_after(&self, value: &str) -> bool {
        self.predicate.is_some() && value.starts_with(self.prefix)
    }
}

/// Gets a value of a label and its postings. Returns whether the scan continues with the next value.
pub type PostingsVisitor<'a> = &'a mut dyn FnMut(&str, &[u32]) -> bool;

/// Returns the ids that two ordered lists share.
pub fn intersection<'a>(one: &'a [u32], other: &'a [u32]) -> impl Iterator<Item = &'a u32> {
    let (shorter, longer) = if one.len() < other.len() {
        (one, other)
    } else {
        (other, one)
    };
    shorter.iter().filter(|id| longer.binary_search(id).is_ok())
}

/// The series that may match, and the matchers that they must still be tested with.
pub struct CandidateSeries<'a> {
    pub ids: Vec<u32>,
    untested: Vec<LabelMatcher<'a>>,
}

impl<'a> CandidateSeries<'a> {
    /// Searches an index of `count` series. `scan` visits the values of a matcher's label that the matcher may accept.
    /// `postings_len` returns how many series have a label with a value, if that is known without reading them.
    pub fn find(
        matchers: &[LabelMatcher<'a>],
        count: u32,
        budget: &Budget,
        postings_len: impl Fn(&str, &str) -> Option<usize>,
        mut scan: impl FnMut(&LabelMatcher<'_>, PostingsVisitor<'_>) -> Result<(), TsdbError>,
    ) -> Result<Self, TsdbError> {
        let known_len = |matcher: &LabelMatcher<'_>| match matcher.predicate {
            None if !matcher.accepts("") => postings_len(matcher.name, matcher.prefix),
            _ => None,
        };
        let mut matchers = matchers.to_vec();
        matchers.sort_by_cached_key(|matcher| {
            (
                !matcher.is_permission,
                matcher.predicate.is_some(),
                known_len(matcher),
                matcher.name != labels::NAME,
            )
        });

        let mut ids = None::<Vec<u32>>;
        let mut untested = Vec::new();
        for matcher in matchers {
            let limit = if matcher.predicate.is_some() {
                FEW_CANDIDATES
            } else {
                known_len(&matcher).map_or(1, |len| (len / POSTINGS_PER_LABEL_TEST).max(1))
            };
            let needs_labels =
                matcher.is_of_series() || !matcher.is_permission && matcher.accepts("");
            if needs_labels || ids.as_ref().is_some_and(|ids| ids.len() <= limit) {
                untested.push(matcher);
                continue;
            }

            let mut matching_ids = Vec::new();
            scan(&matcher, &mut |value, postings| {
                let start = matching_ids.len();
                match &ids {
                    Some(ids) => matching_ids.extend(intersection(ids, postings)),
                    None => matching_ids.extend(postings.iter().take_while(|id| **id < count)),
                }
                if matching_ids.len() > start && !matcher.accepts(value) {
                    matching_ids.truncate(start);
                }
                matcher.may_accept_after(value) && budget.check().is_ok()
            })?;
            budget.check()?;
            matching_ids.sort_unstable();
            ids = Some(matching_ids);
        }

        Ok(Self {
            ids: ids.unwrap_or_else(|| (0..count).collect()),
            untested,
        })
    }

    /// Whether a candidate with these encoded labels matches.
    pub fn matches(&self, encoded: &str) -> bool {
        self.untested.iter().all(|matcher| {
            if matcher.is_of_series() {
                matcher.accepts(encoded)
            } else {
                matcher.accepts(labels::value(encoded, matcher.name))
            }
        })
    }
}

/// The distinct values of a label that were found so far.
pub struct LabelValues {
    values: BTreeSet<String>,
    budget: Budget,
}

impl LabelValues {
    /// Creates an empty set, whose memory and whose searches use a budget.
    #[must_use]
    pub const fn new(budget: Budget) -> Self {
        Self {
            values: BTreeSet::new(),
            budget,
        }
    }

    pub(crate) const fn budget(&self) -> &Budget {
        &self.budget
    }

    pub(crate) fn contains(&self, value: &str) -> bool {
        self.values.contains(value)
    }

    /// Adds a value, unless it is empty.
    ///
    /// # Errors
    /// When the budget is exhausted.
    pub fn insert(&mut self, value: &str) -> Result<(), BudgetError> {
        if !value.is_empty() && !self.contains(value) {
            self.budget.charge(2 * size_of::<String>() + value.len())?;
            self.values.insert(value.to_owned());
        }
        Ok(())
    }

    /// Returns the values.
    #[must_use]
    pub fn into_set(self) -> BTreeSet<String> {
        self.values
    }
}
