//! The regular expressions of clients, in the syntax of Go (<https://pkg.go.dev/regexp/syntax>).
//!
//! Neither a compilation nor a search can be interrupted. So each has a limit on its size, and the [`Budget`] is
//! checked between them.

use aklight_common::budget::{Budget, BudgetError, DEPTH_MAX};
use aklight_common::re2::{self, GroupMode};
use regex::{Captures, Regex, RegexBuilder};
use regex_syntax::hir::literal::{ExtractKind, Extractor, Seq};

/// The maximum length of an expression in bytes. The parser takes a few hundred bytes of memory for each.
const TEXT_BYTES_MAX: usize = 64 << 10;

/// The limits on the compiled size that are tried in turn, in bytes. The library does not report the size.
const SIZE_LIMITS: [usize; 3] = [16 << 10, 128 << 10, 2 << 20];

/// An expression takes up to this many times its compiled size: an automaton and a cache for each direction.
const COPIES: usize = 6;

/// The maximum product of the compiled size and the length of a searched text, to which the time of the slowest search
/// is proportional. It allows the largest expression for a text of 4 KiB.
const MATCH_COST_MAX: u64 = (2 << 20) * 4096;

/// The maximum number of capture groups. A search stores the position of every group for every state.
const GROUPS_MAX: usize = 32;

/// The maximum number of character classes if case is ignored. Folding the case of one can take milliseconds.
const FOLDED_CLASSES_MAX: usize = 100;

/// What folding one class is charged, so that it also ends under a budget without a deadline.
const FOLDED_CLASS_BYTES: usize = 128 << 10;

/// A shorter text occurs too often for a prefilter.
const LITERAL_BYTES_MIN: usize = 3;

/// Why a regular expression cannot be compiled.
#[derive(Debug, thiserror::Error)]
pub enum RegexError {
    /// The syntax is wrong.
    #[error("the regular expression is not valid: {0}")]
    Syntax(String),
    /// The expression exceeds a limit on its size.
    #[error("the regular expression is too large: shorten it, or lower its counts of repetitions")]
    TooLarge,
    /// The expression has too many capture groups.
    #[error("a regular expression must have at most {GROUPS_MAX} groups: write (?:…)")]
    TooManyGroups,
    /// The budget is exhausted.
    #[error("the regular expression cannot be compiled: {0}")]
    Budget(#[from] BudgetError),
}

/// A compiled regular expression, and the budget that its searches use.
#[derive(Debug, Clone)]
pub struct BoundedRegex {
    regex: Regex,
    size_bytes: usize,
    budget: Budget,
}

impl BoundedRegex {
    /// Compiles an expression that may match anywhere in a text.
    ///
    /// # Errors
    /// If it is not valid or too large, or the budget is exhausted.
    pub fn new(text: &str, budget: &Budget) -> Result<Self, RegexError> {
        Self::compile(
            text,
            |text| re2::translate(text, GroupMode::Capturing),
            budget,
        )
    }

    /// Compiles an expression that must match a whole text.
    pub(crate) fn anchored(
        text: &str,
        groups: GroupMode,
        budget: &Budget,
    ) -> Result<Self, RegexError> {
        Self::compile(text, |text| re2::translate_anchored(text, groups), budget)
    }

    fn compile(
        text: &str,
        translate: impl FnOnce(&str) -> Result<String, re2::SyntaxError>,
        budget: &Budget,
    ) -> Result<Self, RegexError> {
        if text.len() > TEXT_BYTES_MAX {
            return Err(RegexError::TooLarge);
        }

        let folded_classes = folded_classes(text);
        let text = translate(text).map_err(|error| RegexError::Syntax(error.to_string()))?;
        if folded_classes > FOLDED_CLASSES_MAX {
            return Err(RegexError::TooLarge);
        }

        for size_bytes in SIZE_LIMITS {
            let memory_bytes =
                COPIES * size_bytes + text.len() + folded_classes * FOLDED_CLASS_BYTES;
            budget.charge(memory_bytes)?;
            let built = RegexBuilder::new(&text)
                .size_limit(size_bytes)
                .dfa_size_limit(2 * size_bytes)
                .nest_limit(DEPTH_MAX as u32)
                .build();
            match built {
                Ok(regex) if regex.captures_len() > GROUPS_MAX + 1 => {
                    return Err(RegexError::TooManyGroups);
                }
                Ok(regex) => {
                    budget.charge(regex.captures_len() * size_bytes)?;
                    return Ok(Self {
                        regex,
                        size_bytes,
                        budget: budget.clone(),
                    });
                }
                Err(regex::Error::CompiledTooBig(_)) => {}
                Err(error) => {
                    // The lines before the reason quote the expression as it was rewritten.
                    let message = error.to_string();
                    let reason = message.rsplit("error: ").next().unwrap_or_default();
                    return Err(RegexError::Syntax(reason.to_owned()));
                }
            }
        }
        Err(RegexError::TooLarge)
    }

    fn check_search(&self, text: &str, groups: usize) -> Result<(), BudgetError> {
        if (self.size_bytes * groups) as u64 * text.len() as u64 > MATCH_COST_MAX {
            return Err(self.budget.fail(BudgetError::MatchCost));
        }
        self.budget.check()
    }

    /// Whether the expression matches.
    ///
    /// # Errors
    /// If the budget is exhausted. A text that is too long for this expression exhausts it.
    pub fn is_match(&self, text: &str) -> Result<bool, BudgetError> {
        self.check_search(text, 1)?;
        Ok(self.regex.is_match(text))
    }

    /// Like [`Self::is_match`], but for a text of any length. A text that is too long for one search is searched in
    /// parts that overlap by half. So a match is found if it is shorter than that half: 256 KiB for a usual expression,
    /// and 2 KiB for the largest.
    ///
    /// # Errors
    /// If the budget is exhausted.
    pub fn is_match_in_parts(&self, text: &str) -> Result<bool, BudgetError> {
        let part_bytes = (MATCH_COST_MAX / self.size_bytes as u64) as usize;
        let mut start = 0;
        loop {
            self.budget.check()?;
            if text.len() - start <= part_bytes {
                return Ok(self.regex.is_match_at(text, start));
            }

            // The end of a part is not the end of the text, so a match that touches it is left to the next part.
            let end = text.floor_char_boundary(start + part_bytes);
            let match_end = self.regex.shortest_match_at(&text[..end], start);
            if match_end.is_some_and(|match_end| match_end < end) {
                return Ok(true);
            }
            start = text.floor_char_boundary(start + part_bytes / 2);
        }
    }

    /// Returns a search for a few texts of which every match has one, if the expression has such texts. It works on any
    /// bytes, and takes linear time.
    #[must_use]
    pub fn prefilter(&self) -> Option<regex::bytes::Regex> {
        let syntax = regex_syntax::parse(self.regex.as_str()).ok()?;
        let literals = [ExtractKind::Prefix, ExtractKind::Suffix]
            .map(|kind| Extractor::new().kind(kind).extract(&syntax))
            .into_iter()
            .max_by_key(Seq::min_literal_len)?;
        if literals.min_literal_len()? < LITERAL_BYTES_MIN {
            return None;
        }

        let mut alternatives = Vec::new();
        for literal in literals.literals()? {
            // Text that is not UTF-8 is searched with replacement characters, which its bytes do not have.
            let bytes = literal.as_bytes();
            if bytes
                .iter()
                .any(|byte| "\u{fffd}".as_bytes().contains(byte))
            {
                return None;
            }
            let escaped: String = bytes.iter().map(|byte| format!(r"\x{byte:02x}")).collect();
            alternatives.push(escaped);
        }
        let mut builder = regex::bytes::RegexBuilder::new(&alternatives.join("|"));
        builder
            .unicode(false)
            .size_limit(SIZE_LIMITS[1])
            .build()
            .ok()
    }

    pub(crate) fn captures<'a>(&self, text: &'a str) -> Result<Option<Captures<'a>>, BudgetError> {
        self.check_search(text, self.regex.captures_len())?;
        Ok(self.regex.captures(text))
    }

    /// Replaces all matches. `replacement` may refer to groups, as in `$1`. The result is charged to `output`.
    ///
    /// # Errors
    /// If one of the budgets is exhausted.
    pub fn replace_all(
        &self,
        text: &str,
        replacement: &str,
        output: &Budget,
    ) -> Result<String, BudgetError> {
        self.check_search(text, self.regex.captures_len())?;
        let references = replacement.matches('$').count();

        let mut result = String::new();
        let mut copied = 0;
        for captures in self.regex.captures_iter(text) {
            let whole = captures.get_match();
            output.charge(replacement.len() + references * whole.len())?;
            result += &text[copied..whole.start()];
            captures.expand(replacement, &mut result);
            copied = whole.end();
        }
        Ok(result + &text[copied..])
    }
}

/// Returns an upper bound for the number of classes whose case is folded.
fn folded_classes(text: &str) -> usize {
    if !may_ignore_case(text) {
        return 0;
    }
    ["[", r"\p", r"\P", r"\D", r"\S", r"\W"]
        .iter()
        .map(|sign| text.matches(sign).count())
        .sum()
}

fn may_ignore_case(text: &str) -> bool {
    text.split('?').skip(1).any(|rest| {
        let flags = rest.split([':', ')']).next().unwrap_or_default();
        flags.contains('i') && flags.chars().all(|flag| "imsU-".contains(flag))
    })
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[test]
    fn a_prefilter_rejects_only_bytes_that_have_no_match() {
        let passes = |pattern, bytes: &[u8]| {
            let regex = BoundedRegex::new(pattern, &Budget::unlimited()).expect("valid");
            regex.prefilter().map(|prefilter| prefilter.is_match(bytes))
        };
        assert_eq!(passes("(?i)^panic|fatal", b"\xff\x05PaNic"), Some(true));
        assert_eq!(passes("(?i)^panic|fatal", b"pani"), Some(false));
        assert_eq!(passes(r"\d+ seconds$", b"7 seconds\x01"), Some(true));
        assert_eq!(passes(r"\d+ seconds$", b"7 minutes"), Some(false));
        for pattern in ["", "panic|.", "(panic)?", "abc\u{fffd}"] {
            assert_eq!(passes(pattern, b""), None, "{pattern}");
        }
    }

    #[test]
    fn a_long_text_is_searched_in_parts() {
        let matches = |pattern, text: &str| {
            let regex = BoundedRegex::new(pattern, &Budget::unlimited()).expect("valid");
            regex.is_match_in_parts(text).expect("within the budget")
        };
        let part = "a".repeat(512 << 10);
        let across_parts = format!("{}needle{part}", &part[3..]);

        assert!(matches("needle", &across_parts));
        assert!(!matches("^needle", &across_parts));
        assert!(!matches("a$", &format!("{part}{part}b")));
        assert!(matches("b$", &format!("{part}{part}b")));
    }

    #[test]
    fn classes_cover_only_ascii_as_in_go() {
        for (pattern, text, expected) in [
            (r"\d\w\s", "1a ", true),
            (r"\d", "٣", false),
            (r"[^\w.]", "é", true),
            (r"\\d", r"\d", true),
            (r"a\b.", "aé", true),
            ("(?i)é", "É", true),
            ("/orders/{id}.*", "/orders/{id}/x", true),
            ("a{2}b{,2}c{01}", "aab{,2}c{01}", true),
            (r"\Qa.b\E\101", "a.bA", true),
            ("[[a&&b]+]", "[&]", true),
            (r"[]\w-.]+", "]a-.", true),
            (r"[\S]\p{^Greek}[[:^alpha:]]", "aa1", true),
        ] {
            let regex = BoundedRegex::anchored(pattern, GroupMode::Capturing, &Budget::unlimited())
                .expect(pattern);
            assert_eq!(regex.is_match(text), Ok(expected), "{pattern}");
        }
    }

    #[test]
    fn an_expression_that_go_refuses_is_refused() {
        for pattern in ["a)|(b", r"(a)\1", "(?x)a", "a{1001}", "[a", r"\y"] {
            let result =
                BoundedRegex::anchored(pattern, GroupMode::Capturing, &Budget::unlimited());
            assert_matches!(result, Err(RegexError::Syntax(_)), "{pattern}");
        }
    }

    #[test]
    fn an_expression_that_is_slow_to_compile_or_to_run_is_refused() {
        let folded = "(?i)".to_owned() + &"[ -\u{10ffff}]".repeat(5000);
        for pattern in [".*".repeat(15_000), "(a{999}){999}".to_owned(), folded] {
            let result = BoundedRegex::new(&pattern, &Budget::unlimited());
            assert_matches!(result, Err(RegexError::TooLarge), "{pattern:.20}");
        }
    }
}
