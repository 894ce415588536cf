//! Finds series by their labels. The head and each block have an inverted index, which maps a label's name and value to
//! its *postings*: the ordered ids of the series that have the label.

use aklight_common::labels;

use crate::TsdbError;

/// Up to this many candidates are tested one by one, instead of testing all values of a further label.
const FEW_CANDIDATES: usize = 1000;

/// A condition on a label. A missing label counts as an empty one.
#[derive(Clone, Copy)]
pub struct LabelMatcher<'a> {
    /// The name of the label.
    pub name: &'a str,
    /// The value or, if there is a predicate, its beginning.
    pub prefix: &'a str,
    /// A further test of the whole value.
    pub predicate: Option<&'a dyn Fn(&str) -> bool>,
}

impl<'a> LabelMatcher<'a> {
    /// Returns a matcher for one value.
    #[must_use]
    pub const fn equals(name: &'a str, value: &'a str) -> Self {
        Self { name, prefix: value, predicate: None }
    }

    /// Returns a matcher for the values that begin with `prefix` and satisfy `predicate`.
    #[must_use]
    pub const fn satisfies(
        name: &'a str,
        prefix: &'a str,
        predicate: &'a dyn Fn(&str) -> bool,
    ) -> Self {
        Self { name, prefix, predicate: Some(predicate) }
    }

    /// Whether a label with this value matches.
    #[must_use]
    pub fn accepts(&self, value: &str) -> bool {
        self.predicate.map_or(value == self.prefix, |predicate| {
            value.starts_with(self.prefix) && predicate(value)
        })
    }

    /// Whether a value that follows this one in order may be accepted. The value must not precede the prefix.
    pub(crate) fn may_accept_after(&self, value: &str) -> bool {
        self.predicate.is_some() && value.starts_with(self.prefix)
    }
}

/// The series that may match, and the matchers that they must still be tested with.
pub struct CandidateSeries<'a> {
    pub ids: Vec<u32>,
    untested: Vec<LabelMatcher<'a>>,
}

impl<'a> CandidateSeries<'a> {
    /// Searches an index of `count` series. `postings` appends the ids of the series that have a label which a matcher
    /// accepts.
    pub fn find(
        matchers: &[LabelMatcher<'a>],
        count: u32,
        mut postings: impl FnMut(&LabelMatcher<'_>, &mut Vec<u32>) -> Result<(), TsdbError>,
    ) -> Result<Self, TsdbError> {
        let (mut ids, mut untested, mut matchers) =
            (None::<Vec<u32>>, Vec::new(), matchers.to_vec());
        matchers.sort_by_key(|matcher| (matcher.predicate.is_some(), matcher.name != labels::NAME));
        for matcher in matchers {
            let limit = if matcher.predicate.is_some() { FEW_CANDIDATES } else { 1 };
            if matcher.accepts("") || ids.as_ref().is_some_and(|ids| ids.len() <= limit) {
                untested.push(matcher);
                continue;
            }
            let mut found = Vec::new();
            postings(&matcher, &mut found)?;
            found.sort_unstable();
            match &mut ids {
                Some(ids) => ids.retain(|id| found.binary_search(id).is_ok()),
                None => ids = Some(found),
            }
        }
        Ok(Self { ids: ids.unwrap_or_else(|| (0..count).collect()), untested })
    }

    /// Whether a candidate with these encoded labels matches.
    pub fn matches(&self, encoded: &str) -> bool {
        self.untested.iter().all(|matcher| matcher.accepts(labels::value(encoded, matcher.name)))
    }
}
