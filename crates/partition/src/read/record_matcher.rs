//! Tests the key and the payload of records against the conditions of a search.

use aklight_common::budget::{Budget, BudgetError};
use aklight_common::record::Record;
use aklight_log::Batch;
use aklight_promql::BoundedRegex;
use aklight_protocol::api::RecordFilter;
use memchr::memmem::Finder;

use crate::error::StoreError;

/// A compiled [`RecordFilter`].
pub struct RecordMatcher {
    /// The text that must occur, unless case is ignored.
    literal: Option<Finder<'static>>,
    required: Vec<BoundedRegex>,
    /// What the bytes of a record have if it matches `required`, and so those of its batch.
    prefilters: Vec<regex::bytes::Regex>,
    excluded: Option<BoundedRegex>,
}

impl RecordMatcher {
    /// Compiles a filter. An empty text or expression is no condition.
    ///
    /// # Errors
    /// `Invalid` if an expression is not valid or too large.
    pub fn new(filter: &RecordFilter, budget: &Budget) -> Result<Self, StoreError> {
        let given = |text: &Option<String>| text.clone().filter(|text| !text.is_empty());
        let flags = if filter.ignore_case { "(?i)" } else { "" };
        let compile = |name: &str, expression: String| {
            BoundedRegex::new(&format!("{flags}{expression}"), budget)
                .map_err(|error| StoreError::Invalid(format!("{name}: {error}")))
        };

        let mut literal = None;
        let mut required = Vec::new();
        match given(&filter.contains) {
            Some(text) if filter.ignore_case => required.push(compile("contains", escape(&text))?),
            Some(text) => literal = Some(Finder::new(&text).into_owned()),
            None => {}
        }
        if let Some(expression) = given(&filter.regex) {
            required.push(compile("regex", expression)?);
        }
        let excluded = given(&filter.exclude).map(|expression| compile("exclude", expression));

        Ok(Self {
            literal,
            prefilters: required
                .iter()
                .filter_map(BoundedRegex::prefilter)
                .collect(),
            required,
            excluded: excluded.transpose()?,
        })
    }

    /// Whether a batch may have a matching record. It takes a fraction of the time of decoding the records.
    pub(super) fn may_match_batch(&self, batch: &Batch) -> bool {
        let bytes = || batch.uncompressed();
        let has_literal = self
            .literal
            .as_ref()
            .is_none_or(|literal| literal.find(bytes()).is_some());
        has_literal
            && self
                .prefilters
                .iter()
                .all(|prefilter| prefilter.is_match(bytes()))
    }

    /// Whether a record meets all conditions.
    ///
    /// # Errors
    /// If the budget is exhausted.
    pub fn matches(&self, record: &Record<'_>) -> Result<bool, BudgetError> {
        if let Some(literal) = &self.literal
            && literal.find(record.payload).is_none()
            && literal.find(record.key).is_none()
        {
            return Ok(false);
        }
        let passes = |prefilter: &regex::bytes::Regex| {
            prefilter.is_match(record.payload) || prefilter.is_match(record.key)
        };
        if !self.prefilters.iter().all(passes) {
            return Ok(false);
        }
        for regex in &self.required {
            if !matches_record(regex, record)? {
                return Ok(false);
            }
        }
        match &self.excluded {
            Some(regex) => Ok(!matches_record(regex, record)?),
            None => Ok(true),
        }
    }
}

fn matches_record(regex: &BoundedRegex, record: &Record<'_>) -> Result<bool, BudgetError> {
    if matches_bytes(regex, record.payload)? {
        return Ok(true);
    }
    // Otherwise `^$` would match every record without a key.
    Ok(!record.key.is_empty() && matches_bytes(regex, record.key)?)
}

fn matches_bytes(regex: &BoundedRegex, bytes: &[u8]) -> Result<bool, BudgetError> {
    // Checking valid text is several times as fast as the lossy conversion.
    match std::str::from_utf8(bytes) {
        Ok(text) => regex.is_match_in_parts(text),
        Err(_) => regex.is_match_in_parts(&String::from_utf8_lossy(bytes)),
    }
}

/// Returns the expression that matches exactly this text.
fn escape(text: &str) -> String {
    let mut expression = String::new();
    for c in text.chars() {
        if c.is_ascii_punctuation() {
            expression += &format!(r"\x{:02x}", u32::from(c));
        } else {
            expression.push(c);
        }
    }
    expression
}

#[cfg(test)]
mod tests {
    use aklight_protocol::monitoring::log::{ERROR_LINE, is_error_line};

    use super::*;

    fn matches(filter: &RecordFilter, key: &str, payload: &[u8]) -> bool {
        let matcher = RecordMatcher::new(filter, &Budget::unlimited()).expect("valid");
        let record = Record::new("t", key.as_bytes(), payload);
        matcher.matches(&record).expect("within the budget")
    }

    #[test]
    fn a_text_has_no_special_characters_even_if_case_is_ignored() {
        let filter = RecordFilter {
            contains: Some(r"Ä.[\E(".to_owned()),
            ignore_case: true,
            ..RecordFilter::default()
        };
        assert!(matches(&filter, "", r"an ä.[\e(".as_bytes()));
        assert!(!matches(&filter, "", r"an äx[\e(".as_bytes()));
    }

    #[test]
    fn agents_count_the_lines_as_errors_that_a_search_for_errors_finds() {
        let filter = RecordFilter {
            regex: Some(ERROR_LINE.to_owned()),
            ..RecordFilter::default()
        };
        let errors = [
            "[Error] x",
            "\x1b[31mFATAL\x1b[0m",
            "IOException: x",
            "a panicked",
            "ValueError: x",
        ];
        let others = ["", "errors=0", "no_error", "mirror", "exceptional"];
        for line in errors.into_iter().chain(others) {
            let is_error = errors.contains(&line);
            assert_eq!(matches(&filter, "", line.as_bytes()), is_error, "{line}");
            assert_eq!(is_error_line(line.as_bytes()), is_error, "{line}");
        }
    }

    #[test]
    fn each_condition_may_hold_for_the_key_or_for_the_payload() {
        let filter = RecordFilter {
            contains: Some("order-117".to_owned()),
            regex: Some("paid$".to_owned()),
            exclude: Some("^test|^$".to_owned()),
            ignore_case: false,
        };
        assert!(matches(&filter, "order-117", b"\xff paid"));
        assert!(matches(&filter, "", b"order-117 paid"));
        assert!(!matches(&filter, "test", b"order-117 paid"));
        assert!(!matches(&filter, "order-117", b"PAID"));
    }
}
