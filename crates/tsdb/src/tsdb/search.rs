//! Searches the index of the head for series, and the indexes of the head and the blocks for labels.

use std::ops::{Bound, RangeInclusive};

use aklight_common::budget::Budget;
use aklight_common::labels::Labels;

use super::Tsdb;
use crate::TsdbError;
use crate::head::{Head, IndexKey};
use crate::index::{CandidateSeries, FEW_CANDIDATES, LabelMatcher, LabelValues, intersection};
use crate::select::SelectRange;

/// A query copies this many entries of the head at a time, and tests them after it has released the lock.
const PAGE_ENTRIES: usize = 512;

impl Tsdb {
    fn head_candidates<'a>(
        &self,
        matchers: &[LabelMatcher<'a>],
        budget: &Budget,
    ) -> Result<CandidateSeries<'a>, TsdbError> {
        let count = self.state.read_briefly().head.series.len() as u32;
        let postings_len = |name: &str, value: &str| {
            Some(
                self.state
                    .read()
                    .head
                    .postings_len(&IndexKey::new(name, value)),
            )
        };
        CandidateSeries::find(matchers, count, budget, postings_len, |matcher, visit| {
            let is_needed = |key: &IndexKey| {
                *key.name == *matcher.name
                    && (*key.value == *matcher.prefix || matcher.may_accept_after(&key.value))
            };
            let from = IndexKey::new(matcher.name, matcher.prefix);
            for (key, ids) in self.head_postings(from, is_needed, |_, ids| ids.to_vec()) {
                if !visit(&key.value, &ids) {
                    break;
                }
            }
            Ok(())
        })
    }

    /// Returns the ids of the head's series that satisfy all matchers. No predicate runs under the lock, so the result
    /// is valid only if the head's generation has not changed meanwhile.
    pub(super) fn match_head(
        &self,
        matchers: &[LabelMatcher<'_>],
        budget: &Budget,
    ) -> Result<Vec<u32>, TsdbError> {
        let candidates = self.head_candidates(matchers, budget)?;
        let mut matching = Vec::new();
        for ids in candidates.ids.chunks(PAGE_ENTRIES) {
            let state = self.state.read();
            let series = ids
                .iter()
                .map_while(|id| state.head.series.get(*id as usize));
            let page: Vec<_> = series.map(|series| series.labels.clone()).collect();
            drop(state);

            for (id, labels) in ids.iter().zip(page) {
                budget.check()?;
                if candidates.matches(labels.encoded()) {
                    matching.push(*id);
                }
            }
        }
        Ok(matching)
    }

    /// Returns the keys of the head's index from `from` on while they are needed, each with what `read` returns for its
    /// postings. The lock is held only while a page is copied.
    fn head_postings<T>(
        &self,
        from: IndexKey,
        is_needed: impl Fn(&IndexKey) -> bool,
        read: impl Fn(&Head, &[u32]) -> T,
    ) -> impl Iterator<Item = (IndexKey, T)> {
        let mut from = Bound::Included(from);
        let pages = std::iter::from_fn(move || {
            let head = &self.state.read().head;
            let entries = head
                .postings(from.as_ref())
                .take_while(|(key, _)| is_needed(key));
            let page: Vec<_> = entries
                .take(PAGE_ENTRIES)
                .map(|(key, ids)| (key.clone(), read(head, ids)))
                .collect();
            let (last_key, _) = page.last()?;
            from = Bound::Excluded(last_key.clone());
            Some(page)
        });
        pages.flatten()
    }

    /// Passes the values of a label to `visit`, or the names of all labels if there is no `name`. Only the indexes are
    /// read, so a text is passed once for the head and once for each block that overlaps `times`.
    ///
    /// # Errors
    /// When a block cannot be read.
    pub fn label_texts(
        &self,
        name: Option<&str>,
        times: RangeInclusive<i64>,
        budget: &Budget,
        visit: &mut dyn FnMut(&str),
    ) -> Result<(), TsdbError> {
        let range = times.into();
        let from = IndexKey::new(name.unwrap_or_default(), "");
        let is_needed = |key: &IndexKey| name.is_none_or(|name| *key.name == *name);
        let mut previous = None;
        for (key, has_samples) in
            self.head_postings(from, is_needed, |head, ids| head.has_samples(ids, &range))
        {
            budget.check()?;
            let text = if name.is_some() { key.value } else { key.name };
            if has_samples && previous.as_ref() != Some(&text) {
                visit(previous.insert(text));
            }
        }

        // The blocks come second, so they have whatever a flush has taken from the head meanwhile.
        let blocks: Vec<_> = self
            .state
            .read_briefly()
            .blocks_in(&range)
            .cloned()
            .collect();
        for block in blocks {
            block.label_texts(name, visit)?;
            budget.check()?;
        }
        Ok(budget.check()?)
    }

    /// Adds the values that a label has in the series which satisfy all matchers and have a chunk in `times`. It reads
    /// one series for each value, not all of them.
    ///
    /// # Errors
    /// When a block cannot be read, or the budget of `values` is exhausted.
    pub fn label_values(
        &self,
        name: &str,
        matchers: &[LabelMatcher<'_>],
        times: RangeInclusive<i64>,
        values: &mut LabelValues,
    ) -> Result<(), TsdbError> {
        let range = times.into();
        let examples = loop {
            let generation = self.state.read_briefly().head.generation;
            let examples = self.head_examples(name, matchers, &range, values.budget())?;
            if self.state.read_briefly().head.generation == generation {
                break examples;
            }
        };
        for labels in examples {
            values.insert(labels.get(name))?;
        }

        // The blocks come second, so they have whatever a flush has taken from the head meanwhile.
        let blocks: Vec<_> = self
            .state
            .read_briefly()
            .blocks_in(&range)
            .cloned()
            .collect();
        for block in blocks {
            block.label_values(name, matchers, &range, values)?;
        }
        Ok(values.budget().check()?)
    }

    /// Returns at least one matching series of the head for each value that a label has in them. The result is valid
    /// only if the head's generation has not changed meanwhile.
    fn head_examples(
        &self,
        name: &str,
        matchers: &[LabelMatcher<'_>],
        range: &SelectRange,
        budget: &Budget,
    ) -> Result<Vec<Labels>, TsdbError> {
        let candidates = self.head_candidates(matchers, budget)?;
        let labels_if_matching = |id: &u32| {
            let state = self.state.read();
            let labels = state.head.series.get(*id as usize)?.labels.clone();
            let has_samples = state.head.has_samples(&[*id], range);
            drop(state);
            (has_samples && candidates.matches(labels.encoded())).then_some(labels)
        };
        if candidates.ids.len() <= FEW_CANDIDATES {
            return Ok(candidates
                .ids
                .iter()
                .filter_map(labels_if_matching)
                .collect());
        }

        let mut examples = Vec::new();
        let from = IndexKey::new(name, "");
        for (_, ids) in self.head_postings(from, |key| *key.name == *name, |_, ids| ids.to_vec()) {
            budget.check()?;
            examples.extend(intersection(&candidates.ids, &ids).find_map(labels_if_matching));
        }
        Ok(examples)
    }
}
