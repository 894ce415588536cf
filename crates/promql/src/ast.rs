//! The abstract syntax tree of a query. The parser builds only trees whose types are valid.

use aklight_common::labels::{Labels, NAME};

use crate::functions::Function;
use crate::matcher::Matcher;
use crate::statistics::Statistic;
use crate::value_type::ValueType;

#[derive(Debug)]
pub enum Expr {
    Number(f64),
    Text(String),
    Selector(Vec<Matcher>, TimeModifiers),
    /// A range vector selector, such as `x[5m]`. It yields the raw samples within that range.
    Range(Vec<Matcher>, DurationExpr, TimeModifiers),
    /// A subquery, such as `expression[5m:1m]`, with its range and its step. It evaluates the expression at regular
    /// intervals within the range.
    Subquery(Box<Expr>, [DurationExpr; 2], TimeModifiers),
    Negation(Box<Expr>),
    Call(Function, Vec<Expr>),
    /// An aggregation, such as `topk(3, x)`. The list holds its parameter (here 3), if it has one, and then the vector.
    Aggregate(Aggregation, Grouping, Vec<Expr>),
    Binary(Box<BinaryExpr>),
}

/// The modifiers `offset` and `@`.
#[derive(Debug, Default)]
pub struct TimeModifiers {
    pub offset: Option<DurationExpr>,
    pub at: Option<AtTime>,
}

#[derive(Debug, Clone, Copy)]
pub enum AtTime {
    Ms(i64),
    Start,
    End,
}

/// A duration in seconds, which may depend on the steps of the query.
#[derive(Debug)]
pub enum DurationExpr {
    Seconds(f64),
    Step,
    Range,
    Binary(fn(f64, f64) -> f64, Box<[DurationExpr; 2]>),
}

#[derive(Debug, Clone, Copy)]
pub enum Aggregation {
    /// Reduces the values of a group to one.
    Reduce(Statistic),
    /// Keeps the highest values of a group (`topk`) or, if `is_top` is false, the lowest (`bottomk`).
    TopK {
        is_top: bool,
    },
    CountValues,
}

/// The labels by which series are grouped or matched. `Only` stands for `by (…)` and `on (…)`, which list the labels to
/// use. `Without` stands for `without (…)` and `ignoring (…)`, which list the labels to exclude.
#[derive(Debug, Clone)]
pub enum Grouping {
    Only(Vec<String>),
    Without(Vec<String>),
}

#[derive(Debug)]
pub struct BinaryExpr {
    pub operator: Operator,
    /// The operator as it is written, in lower case.
    pub symbol: String,
    pub left: Expr,
    pub right: Expr,
    /// Whether a comparison has the modifier `bool`, and so returns 0 or 1 instead of filtering the values.
    pub is_bool: bool,
    pub matching: Grouping,
    pub group_modifier: Option<GroupModifier>,
}

/// The modifier `group_left (…)` or `group_right (…)` of an operator. It lets many series of one operand match the same
/// series of the other operand.
#[derive(Debug)]
pub struct GroupModifier {
    pub is_left: bool,
    /// The labels that each result copies from the "one" side of the many-to-one match.
    pub include: Vec<String>,
}

#[derive(Debug, Clone, Copy)]
pub enum Operator {
    Arithmetic(fn(f64, f64) -> f64),
    Comparison(fn(&f64, &f64) -> bool),
    /// `</` or, if `keeps_lower` is false, `>/`: removes the observations of a histogram on one side of a value.
    Trim {
        keeps_lower: bool,
    },
    And,
    Or,
    Unless,
}

impl Expr {
    pub fn kind(&self) -> ValueType {
        match self {
            Self::Number(_) => ValueType::Scalar,
            Self::Text(_) => ValueType::Text,
            Self::Range(..) | Self::Subquery(..) => ValueType::Range,
            Self::Negation(inner) => inner.kind(),
            Self::Call(Function::Time | Function::Scalar | Function::Pi, _) => ValueType::Scalar,
            Self::Binary(binary) if binary.left.kind() == ValueType::Scalar => binary.right.kind(),
            _ => ValueType::Vector,
        }
    }

    /// Returns the value of a string argument. The parser has already checked that the argument is a string.
    pub fn text(&self) -> &str {
        if let Self::Text(text) = self {
            text
        } else {
            ""
        }
    }
}

impl Grouping {
    /// Returns the labels by which a series is grouped or matched.
    pub fn key(&self, labels: &Labels) -> Labels {
        labels.filter(|name| match self {
            Self::Only(names) => names.iter().any(|listed| listed == name),
            Self::Without(names) => name != NAME && names.iter().all(|listed| listed != name),
        })
    }
}
