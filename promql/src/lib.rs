//! A parser and an evaluator of PromQL, the query language of Prometheus. The caller provides the samples ([`Source`]).
//!
//! ```text
//! text ─▶ lexer ─▶ parser ─▶ Query ─▶ evaluator ─┬─ windows       selectors, and functions over time
//!                                                ├─ functions     functions of one moment
//!                                                ├─ aggregate     sum by (…), topk, …
//!                                                └─ binary        operators, and vector matching
//! ```
//!
//! The evaluator computes each node of a query for all steps at once. So a selector is read once, and labels are
//! matched once for a series and not once for each step.
//!
//! The reference is Prometheus 2.42, and `.ci/metrics` compares the answers with it. The `@` modifier, native
//! histograms, `holt_winters` and the trigonometric functions are not supported.
//!
//! Invariant: the memory and the stack that a query takes are limited, whatever its text is. The [`Source`] limits the
//! query's running time.

mod aggregate;
mod binary;
mod data;
mod evaluator;
mod expr;
mod functions;
mod labels;
mod lexer;
mod matcher;
mod parser;
mod statistics;
mod types;
mod windows;

pub use data::{Error, Line, Need, QueryResult, Sample, Selection, Series, Source, Steps};
pub use labels::{Labels, NAME};
pub use lexer::duration_ms;
pub use matcher::Matcher;

use expr::Expr;
use types::Type;

/// A query whose syntax and types are valid.
#[derive(Debug)]
pub struct Query(Expr);

impl Query {
    /// Parses a query.
    ///
    /// # Errors
    /// [`Error::Invalid`], with the position and the reason.
    pub fn parse(text: &str) -> Result<Self, Error> {
        parser::parse(text).map(Self)
    }

    /// Returns the matchers if the query is a single selector, such as `up{job="web"}`.
    #[must_use]
    pub fn into_matchers(self) -> Option<Vec<Matcher>> {
        match self.0 {
            Expr::Selector { matchers, offset_ms: 0 } => Some(matchers),
            _ => None,
        }
    }

    /// Computes the query at one time, in Unix milliseconds.
    ///
    /// # Errors
    /// When the query cannot be computed for this data, exceeds a limit, or the source fails.
    pub fn at(&self, ms: i64, source: &mut dyn Source) -> Result<QueryResult, Error> {
        evaluator::answer(&self.0, Steps::new(ms, ms, 1)?, source)
    }

    /// Computes the query at each step. The lines are sorted by their labels.
    ///
    /// # Errors
    /// Fails in the same cases as [`Self::at`], and when the result is a range or a text.
    pub fn over(&self, steps: Steps, source: &mut dyn Source) -> Result<Vec<Line>, Error> {
        let kind = self.0.kind();
        let answer = match kind {
            Type::Scalar | Type::Vector => Some(evaluator::answer(&self.0, steps, source)?),
            Type::Range | Type::Text => None,
        };
        let mut lines = match answer {
            Some(QueryResult::Scalar(line)) => vec![line],
            Some(QueryResult::Vector(lines)) => lines,
            _ => {
                return Err(Error::Invalid(format!(
                    "{kind} has no values over time: use an instant query"
                )));
            }
        };
        lines.sort_by(|one, other| one.labels.cmp(&other.labels));
        Ok(lines)
    }
}
