//! A parser and an evaluator of PromQL, the query language of Prometheus. The caller provides the samples
//! ([`Querier`]).
//!
//! ```text
//! text ─▶ lexer ─▶ parser ─▶ Query ─▶ evaluator ─┬─ cursor               the samples of a series at each step
//!                                                ├─ range_functions      functions over time
//!                                                ├─ functions            instant vector functions
//!                                                ├─ histogram_functions  quantiles and fractions
//!                                                ├─ aggregate            sum by (…), topk, …
//!                                                └─ binary               operators, and vector matching
//! ```
//!
//! The evaluator computes each node of a query for all steps at once, and reads one series at a time. So a selector is
//! read once, and labels are matched once for a series and not once for each step.
//!
//! The reference is Prometheus 3 without feature flags. `tests/it/promqltest.rs` runs its test scripts.
//!
//! Invariant: the stack that a query takes is limited, whatever its text is. A [`Budget`] limits its memory and its
//! running time.

mod aggregate;
mod ast;
mod binary;
mod bounded_regex;
mod cursor;
mod data;
mod evaluator;
mod functions;
mod histogram_arithmetic;
mod histogram_functions;
mod lexer;
mod matcher;
mod parser;
mod range_functions;
mod running_aggregate;
mod statistics;
mod value_type;

use std::collections::BTreeSet;

use aklight_common::budget::Budget;
use aklight_common::labels::NAME;

use crate::ast::{Expr, TimeModifiers};
pub use crate::bounded_regex::{BoundedRegex, RegexError};
pub use crate::data::{
    Annotations, DecodedChunk, Error, EvalSteps, FloatColumns, LOOKBACK_MS, Querier, QueryResult,
    ResultSeries, Sample, SelectRequest, Series, SeriesChunks, SeriesVisitor,
};
use crate::evaluator::Evaluator;
use crate::functions::Function;
pub use crate::lexer::duration_ms;
pub use crate::matcher::Matcher;
use crate::value_type::ValueType;

/// The maximum length of a query in bytes. It keeps every label that a query can create within the limit of `Labels`.
const TEXT_BYTES_MAX: usize = 1 << 20;

/// A query whose syntax and types are valid.
#[derive(Debug)]
pub struct Query(Expr);

impl Query {
    /// Parses a query. If it is to be evaluated, `budget` must be that of the [`Querier`].
    ///
    /// # Errors
    /// [`Error::Invalid`], with the position and the reason.
    pub fn parse(text: &str, budget: &Budget) -> Result<Self, Error> {
        if text.len() > TEXT_BYTES_MAX {
            return Err(Error::Invalid(format!(
                "a query must have at most {TEXT_BYTES_MAX} bytes"
            )));
        }
        parser::parse(text, budget).map(Self)
    }

    /// Returns the matchers if the query is a single selector, such as `up{job="web"}`.
    #[must_use]
    pub fn into_matchers(self) -> Option<Vec<Matcher>> {
        match self.0 {
            Expr::Selector(
                matchers,
                TimeModifiers {
                    offset: None,
                    at: None,
                },
            ) => Some(matchers),
            _ => None,
        }
    }

    /// Returns the names of the metrics that the query selects by their exact name.
    #[must_use]
    pub fn metric_names(&self) -> BTreeSet<String> {
        let mut names = BTreeSet::new();
        for expr in self.expressions() {
            if let Expr::Selector(matchers, _) | Expr::Range(matchers, ..) = expr {
                let exact_names = matchers
                    .iter()
                    .filter(|matcher| matcher.name == NAME)
                    .filter_map(Matcher::only_value);
                names.extend(exact_names.map(str::to_owned));
            }
        }
        names
    }

    /// Whether the query calls `absent` or `absent_over_time`.
    #[must_use]
    pub fn calls_absent(&self) -> bool {
        self.expressions().iter().any(|expr| {
            matches!(
                expr,
                Expr::Call(Function::Absent | Function::AbsentOverTime, _)
            )
        })
    }

    /// Returns the query's expression, and all expressions within it.
    fn expressions(&self) -> Vec<&Expr> {
        let mut expressions = Vec::new();
        let mut unvisited = vec![&self.0];
        while let Some(expr) = unvisited.pop() {
            expressions.push(expr);
            match expr {
                Expr::Number(_) | Expr::Text(_) | Expr::Selector(..) | Expr::Range(..) => {}
                Expr::Subquery(inner, ..) | Expr::Negation(inner) => unvisited.push(inner),
                Expr::Call(_, arguments) | Expr::Aggregate(.., arguments) => {
                    unvisited.extend(arguments)
                }
                Expr::Binary(binary) => unvisited.extend([&binary.left, &binary.right]),
            }
        }
        expressions
    }

    /// Whether the result is a scalar or an instant vector, as a range query and a rule require.
    #[must_use]
    pub fn has_values_over_time(&self) -> bool {
        matches!(self.0.kind(), ValueType::Scalar | ValueType::Vector)
    }

    /// Evaluates an instant query at `ms`, in Unix milliseconds.
    ///
    /// # Errors
    /// When the query cannot be evaluated for this data, exceeds a limit, or the querier fails.
    pub fn instant_query(
        &self,
        ms: i64,
        querier: &dyn Querier,
        annotations: &mut Annotations,
    ) -> Result<QueryResult, Error> {
        let query_steps = EvalSteps::new(ms, ms, 1)?.pinned_to(ms);
        let mut evaluator = Evaluator {
            querier,
            query_steps,
            annotations,
        };
        let result = evaluator.instant(&self.0)?;
        querier.budget().check()?;
        Ok(result)
    }

    /// Evaluates a range query. The series are sorted by their labels.
    ///
    /// # Errors
    /// Fails in the same cases as [`Self::instant_query`], and when the result is a range vector or a string.
    pub fn range_query(
        &self,
        steps: EvalSteps,
        querier: &dyn Querier,
        annotations: &mut Annotations,
    ) -> Result<Vec<ResultSeries>, Error> {
        let mut evaluator = Evaluator {
            querier,
            query_steps: steps,
            annotations,
        };
        let mut vector = evaluator.range(&self.0)?;
        querier.budget().check()?;
        vector.sort_by(|left, right| left.labels.cmp(&right.labels));
        Ok(vector)
    }
}
