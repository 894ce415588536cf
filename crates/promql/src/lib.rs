//! A parser and an evaluator of PromQL, the query language of Prometheus. The caller provides the samples
//! ([`Querier`]).
//!
//! ```text
//! text ─▶ lexer ─▶ parser ─▶ Query ─▶ evaluator ─┬─ range_functions  selectors, functions over time
//!                                                ├─ functions        instant vector functions
//!                                                ├─ aggregate        sum by (…), topk, …
//!                                                └─ binary           operators, and vector matching
//! ```
//!
//! The evaluator computes each node of a query for all steps at once. So a selector is read once, and labels are
//! matched once for a series and not once for each step.
//!
//! The reference is Prometheus 2.42, and `test_metrics.py` compares the results with it. The `@` modifier, native
//! histograms, `holt_winters` and the trigonometric functions are not supported.
//!
//! Invariant: the memory and the stack that a query takes are limited, whatever its text is. The [`Querier`] limits the
//! query's running time.

mod aggregate;
mod ast;
mod binary;
mod data;
mod evaluator;
mod functions;
mod lexer;
mod matcher;
mod parser;
mod range_functions;
mod statistics;

use ast::{Expr, ValueType};
pub use data::{
    Error, EvalSteps, Labels, NAME, Querier, QueryResult, RequiredSamples, ResultSeries, Sample,
    SelectRequest, Series,
};
pub use lexer::duration_ms;
pub use matcher::Matcher;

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

    /// Evaluates an instant query at `ms`, in Unix milliseconds.
    ///
    /// # Errors
    /// When the query cannot be evaluated for this data, exceeds a limit, or the querier fails.
    pub fn instant_query(&self, ms: i64, querier: &mut dyn Querier) -> Result<QueryResult, Error> {
        evaluator::evaluate(&self.0, EvalSteps::new(ms, ms, 1)?, querier)
    }

    /// Evaluates a range query. The series are sorted by their labels.
    ///
    /// # Errors
    /// Fails in the same cases as [`Self::instant_query`], and when the result is a range vector or a string.
    pub fn range_query(
        &self,
        steps: EvalSteps,
        querier: &mut dyn Querier,
    ) -> Result<Vec<ResultSeries>, Error> {
        let kind = self.0.kind();
        let result = match kind {
            ValueType::Scalar | ValueType::Vector => {
                Some(evaluator::evaluate(&self.0, steps, querier)?)
            }
            ValueType::Range | ValueType::Text => None,
        };
        let mut vector = match result {
            Some(QueryResult::Scalar(series)) => vec![series],
            Some(QueryResult::Vector(vector)) => vector,
            _ => {
                return Err(Error::Invalid(format!(
                    "{kind} has no values over time: use an instant query"
                )));
            }
        };
        vector.sort_by(|one, other| one.labels.cmp(&other.labels));
        Ok(vector)
    }
}
