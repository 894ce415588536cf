//! Builds the syntax tree of a query by precedence climbing, and checks its types.

use aklight_common::budget::Budget;
use aklight_common::labels::NAME;

use crate::ast::{
    Aggregation, AtTime, BinaryExpr, DurationExpr, Expr, GroupModifier, Grouping, Operator,
    TimeModifiers,
};
use crate::data::{Error, MS_MAX};
use crate::functions::Function;
use crate::lexer::{Token, tokenize};
use crate::matcher::Matcher;
use crate::statistics::Statistic;
use crate::value_type::ValueType;

/// The maximum number of operands in a query. It also limits the depth of the recursion, here and in the evaluator. For
/// comparison, the longest query of Grafana's dashboard "Node Exporter Full" has fewer than 30.
const OPERANDS_MAX: usize = 200;

/// The maximum number of label matchers in a query. Each series may be tested with all of them.
const MATCHERS_MAX: usize = 200;

/// The maximum number of labels in a list such as `by (…)`. Each label of each series is compared with the whole list.
const NAMES_MAX: usize = 200;

/// The evaluation interval of a subquery that specifies none, as in `x[5m:]`. It is the default of Prometheus.
const DEFAULT_SUBQUERY_STEP_SECONDS: f64 = 60.0;

/// The precedence of `+` and `-`, the lowest among the arithmetic operators.
const SUM_PRECEDENCE: u8 = 4;

/// The precedence of `^`, which binds more tightly than a unary operator and is right-associative.
const POWER_PRECEDENCE: u8 = 6;

struct Parser<'a> {
    text: &'a str,
    budget: &'a Budget,
    tokens: Vec<(usize, Token<'a>)>,
    next: usize,
    operands: usize,
    matchers: usize,
}

pub fn parse(text: &str, budget: &Budget) -> Result<Expr, Error> {
    budget.charge(text.len() * size_of::<(usize, Token<'_>)>())?;
    let tokens =
        tokenize(text).map_err(|error| parse_error(text, error.position, &error.reason))?;

    let mut parser = Parser {
        text,
        budget,
        tokens,
        next: 0,
        operands: 0,
        matchers: 0,
    };
    let expr = parser.parse_expr(0)?;
    match parser.peek() {
        Token::End => Ok(expr),
        _ => parser.expected("an operator or the end"),
    }
}

/// Returns an error that begins with the line and the column, as Grafana's editor expects.
fn parse_error(text: &str, pos: usize, reason: &str) -> Error {
    let line = text[..pos].matches('\n').count() + 1;
    let column = text[..pos].chars().rev().take_while(|c| *c != '\n').count() + 1;
    Error::Invalid(format!("{line}:{column}: parse error: {reason}"))
}

/// Returns the operator that a token stands for, with its precedence.
fn lookup_operator(token: &Token<'_>) -> Option<(Operator, u8)> {
    use Operator::{And, Arithmetic, Comparison, Or, Trim, Unless};

    let (Token::Symbol(text) | Token::Identifier(text)) = token else {
        return None;
    };
    Some(match text.to_ascii_lowercase().as_str() {
        "or" => (Or, 1),
        "and" => (And, 2),
        "unless" => (Unless, 2),
        "==" => (Comparison(f64::eq), 3),
        "!=" => (Comparison(f64::ne), 3),
        "<" => (Comparison(f64::lt), 3),
        "<=" => (Comparison(f64::le), 3),
        ">" => (Comparison(f64::gt), 3),
        ">=" => (Comparison(f64::ge), 3),
        "</" => (Trim { keeps_lower: true }, 3),
        ">/" => (Trim { keeps_lower: false }, 3),
        "+" => (Arithmetic(|a, b| a + b), SUM_PRECEDENCE),
        "-" => (Arithmetic(|a, b| a - b), SUM_PRECEDENCE),
        "atan2" => (Arithmetic(f64::atan2), 5),
        "*" => (Arithmetic(|a, b| a * b), 5),
        "/" => (Arithmetic(|a, b| a / b), 5),
        "%" => (Arithmetic(|a, b| a % b), 5),
        "^" => (Arithmetic(f64::powf), POWER_PRECEDENCE),
        _ => return None,
    })
}

/// Returns the lowest precedence of the operators that belong to the right operand of an operator.
fn right_precedence(precedence: u8) -> u8 {
    if precedence == POWER_PRECEDENCE {
        precedence
    } else {
        precedence + 1
    }
}

/// Returns the aggregation with this name, and the types of its arguments.
fn lookup_aggregation(name: &str) -> Option<(Aggregation, &'static [ValueType])> {
    use ValueType::{Scalar, Text, Vector};
    Some(match name.to_ascii_lowercase().as_str() {
        "topk" => (Aggregation::TopK { is_top: true }, &[Scalar, Vector]),
        "bottomk" => (Aggregation::TopK { is_top: false }, &[Scalar, Vector]),
        "quantile" => (Aggregation::Reduce(Statistic::Quantile), &[Scalar, Vector]),
        "count_values" => (Aggregation::CountValues, &[Text, Vector]),
        "group" => (Aggregation::Reduce(Statistic::Present), &[Vector]),
        name => (Aggregation::Reduce(Statistic::from_name(name)?), &[Vector]),
    })
}

/// Where a duration stands in a query.
#[derive(Clone, Copy, PartialEq, Eq)]
enum DurationContext {
    Expression,
    AfterOffset,
}

impl<'a> Parser<'a> {
    fn peek(&self) -> &Token<'a> {
        let (_, token) = &self.tokens[self.next];
        token
    }

    /// Skips the next token if it is this symbol or keyword.
    fn eat(&mut self, expected: &str) -> bool {
        let is_expected = self.is_next(expected);
        if is_expected {
            self.next += 1;
        }
        is_expected
    }

    /// Skips the next token if it is one of these symbols or keywords, and returns which.
    fn eat_any(&mut self, expected: &[&'static str]) -> Option<&'static str> {
        expected.iter().copied().find(|text| self.eat(text))
    }

    fn is_next(&self, expected: &str) -> bool {
        matches!(self.peek(), Token::Symbol(text) | Token::Identifier(text) if text.eq_ignore_ascii_case(expected))
    }

    fn expect(&mut self, symbol: &str) -> Result<(), Error> {
        if self.eat(symbol) {
            Ok(())
        } else {
            self.expected(&format!("\"{symbol}\""))
        }
    }

    fn expected<T>(&self, what: &str) -> Result<T, Error> {
        self.fail(self.next, &format!("expected {what}"))
    }

    fn fail<T>(&self, token: usize, reason: &str) -> Result<T, Error> {
        let (position, _) = self.tokens[token];
        Err(parse_error(self.text, position, reason))
    }

    /// Parses operands that are joined by operators of at least this precedence.
    fn parse_expr(&mut self, min_precedence: u8) -> Result<Expr, Error> {
        let mut left = self.parse_operand()?;
        while let Some((operator, precedence)) = lookup_operator(self.peek())
            && precedence >= min_precedence
        {
            let pos = self.next;
            let (Token::Symbol(symbol) | Token::Identifier(symbol)) = self.peek() else {
                break;
            };
            let symbol = symbol.to_ascii_lowercase();
            self.next += 1;

            let is_bool = self.eat("bool");
            let matching = self.parse_grouping("on", "ignoring")?;
            let group_modifier = if matching.is_some() {
                self.parse_group_modifier()?
            } else {
                None
            };
            let right = self.parse_expr(right_precedence(precedence))?;

            let has_matching = matching.is_some();
            let matching = matching.unwrap_or(Grouping::Without(Vec::new()));
            let binary = BinaryExpr {
                operator,
                symbol,
                left,
                right,
                is_bool,
                matching,
                group_modifier,
            };
            if let Some(reason) = type_error(&binary, has_matching) {
                return self.fail(pos, reason);
            }
            left = Expr::Binary(Box::new(binary));
        }
        Ok(left)
    }

    fn parse_group_modifier(&mut self) -> Result<Option<GroupModifier>, Error> {
        let is_left = self.eat("group_left");
        if !is_left && !self.eat("group_right") {
            return Ok(None);
        }
        let include = if self.is_next("(") {
            self.parse_label_list()?
        } else {
            Vec::new()
        };
        Ok(Some(GroupModifier { is_left, include }))
    }

    fn parse_grouping(&mut self, only: &str, without: &str) -> Result<Option<Grouping>, Error> {
        Ok(if self.eat(only) {
            Some(Grouping::Only(self.parse_label_list()?))
        } else if self.eat(without) {
            Some(Grouping::Without(self.parse_label_list()?))
        } else {
            None
        })
    }

    fn parse_label_list(&mut self) -> Result<Vec<String>, Error> {
        let pos = self.next;
        let names = self.parse_list("(", ")", Self::parse_label)?;
        if names.len() > NAMES_MAX {
            return self.fail(pos, &format!("a list must have at most {NAMES_MAX} labels"));
        }
        Ok(names)
    }

    fn parse_label(&mut self) -> Result<String, Error> {
        let name = match self.peek() {
            Token::Identifier(name) => (*name).to_owned(),
            Token::Text(name) if !name.is_empty() => name.clone(),
            _ => return self.expected("the name of a label"),
        };
        self.next += 1;
        Ok(name)
    }

    /// Parses a list of items between two brackets. A comma may follow the last item.
    fn parse_list<T>(
        &mut self,
        open: &str,
        close: &str,
        item: impl Fn(&mut Self) -> Result<T, Error>,
    ) -> Result<Vec<T>, Error> {
        self.expect(open)?;
        let mut items = Vec::new();
        while !self.eat(close) {
            items.push(item(self)?);
            if !self.eat(",") {
                self.expect(close)?;
                break;
            }
        }
        Ok(items)
    }

    fn parse_operand(&mut self) -> Result<Expr, Error> {
        let pos = self.next;
        self.count_operand()?;
        let token = self.peek().clone();
        if !matches!(token, Token::End | Token::Symbol("{")) {
            self.next += 1;
        }

        let expr = match token {
            Token::Symbol(symbol @ ("+" | "-")) => {
                return self.parse_unary(pos, symbol == "-");
            }
            Token::Symbol("(") => {
                let inner = self.parse_expr(0)?;
                self.expect(")")?;
                inner
            }
            Token::Symbol("{") => self.parse_selector(pos, None)?,
            Token::Number(number) => Expr::Number(number),
            Token::Text(text) => Expr::Text(text),
            Token::Identifier(word) => self.parse_identifier(pos, word)?,
            _ => return self.fail(pos, "expected a number, a metric or a function"),
        };
        self.parse_suffixes(expr)
    }

    fn count_operand(&mut self) -> Result<(), Error> {
        self.operands += 1;
        if self.operands > OPERANDS_MAX {
            return self.fail(
                self.next,
                &format!("a query must have at most {OPERANDS_MAX} operands"),
            );
        }
        Ok(())
    }

    fn parse_unary(&mut self, pos: usize, is_negative: bool) -> Result<Expr, Error> {
        let right = self.parse_expr(POWER_PRECEDENCE)?;
        if !matches!(right.kind(), ValueType::Scalar | ValueType::Vector) {
            return self.fail(pos, "a unary operator needs a scalar or an instant vector");
        }
        Ok(if is_negative {
            Expr::Negation(Box::new(right))
        } else {
            right
        })
    }

    /// Parses an operand that begins with a word: a number, an aggregation, a call or a selector.
    fn parse_identifier(&mut self, pos: usize, word: &str) -> Result<Expr, Error> {
        if word.eq_ignore_ascii_case("inf") || word.eq_ignore_ascii_case("nan") {
            return Ok(Expr::Number(word.parse().unwrap_or(f64::NAN)));
        }

        let is_applied = ["(", "by", "without"].iter().any(|next| self.is_next(next));
        if is_applied && let Some((aggregation, types)) = lookup_aggregation(word) {
            let before = self.parse_grouping("by", "without")?;
            let args = self.parse_list("(", ")", |parser| parser.parse_expr(0))?;
            self.check_arguments(pos, word, &args, types, types.len())?;
            let grouping = if before.is_some() {
                before
            } else {
                self.parse_grouping("by", "without")?
            };
            let grouping = grouping.unwrap_or(Grouping::Only(Vec::new()));
            return Ok(Expr::Aggregate(aggregation, grouping, args));
        }

        if !self.is_next("(") {
            return self.parse_selector(pos, Some(word));
        }
        let Some(function) = Function::from_name(word) else {
            return self.fail(
                pos,
                &format!("the function {word} is unknown, or AKLight does not have it"),
            );
        };

        let args = self.parse_list("(", ")", |parser| parser.parse_expr(0))?;
        let (types, required) = function.arguments(args.len());
        self.check_arguments(pos, word, &args, &types, required)?;
        Ok(Expr::Call(function, args))
    }

    fn check_arguments(
        &self,
        pos: usize,
        name: &str,
        args: &[Expr],
        types: &[ValueType],
        required: usize,
    ) -> Result<(), Error> {
        let types_match = args
            .iter()
            .zip(types)
            .all(|(arg, kind)| arg.kind() == *kind);
        if types_match && (required..=types.len()).contains(&args.len()) {
            return Ok(());
        }

        let types: Vec<_> = types.iter().map(ValueType::to_string).collect();
        let types = if types.is_empty() {
            "no argument".to_owned()
        } else {
            types.join(", ")
        };
        self.fail(pos, &format!("{name} takes {types}"))
    }

    fn parse_selector(&mut self, pos: usize, name: Option<&str>) -> Result<Expr, Error> {
        let mut matchers = if self.is_next("{") {
            self.parse_list("{", "}", Self::parse_matcher)?
        } else {
            Vec::new()
        };
        if name.is_some() && matchers.iter().any(|matcher| matcher.name == NAME) {
            return self.fail(pos, "the name of the metric is given twice");
        }

        if let Some(name) = name
            && let Ok(matcher) = Matcher::new(NAME, "=", name, self.budget)
        {
            matchers.push(matcher);
        }
        if matchers.iter().all(|matcher| matcher.accepts("")) {
            return self.fail(
                pos,
                "a selector needs a name, or a label that must not be empty",
            );
        }
        Ok(Expr::Selector(matchers, TimeModifiers::default()))
    }

    fn parse_matcher(&mut self) -> Result<Matcher, Error> {
        self.matchers += 1;
        if self.matchers > MATCHERS_MAX {
            return self.fail(
                self.next,
                &format!("a query must have at most {MATCHERS_MAX} label matchers"),
            );
        }

        let is_quoted = matches!(self.peek(), Token::Text(_));
        let name = self.parse_label()?;
        if is_quoted && (self.is_next(",") || self.is_next("}")) {
            return Matcher::new(NAME, "=", &name, self.budget)
                .or_else(|error| self.fail(self.next, &error.to_string()));
        }

        let Some(symbol) = self.eat_any(&["=", "!=", "=~", "!~"]) else {
            return self.expected("=, !=, =~ or !~");
        };
        let Token::Text(value) = self.peek() else {
            return self.expected("a value in quotes");
        };

        let matcher = Matcher::new(&name, symbol, value, self.budget)
            .or_else(|error| self.fail(self.next, &error.to_string()))?;
        self.next += 1;
        Ok(matcher)
    }

    /// Parses the suffixes that may follow an operand, such as `[5m]` and `offset 1h`.
    fn parse_suffixes(&mut self, mut expr: Expr) -> Result<Expr, Error> {
        loop {
            let pos = self.next;
            if self.eat("[") {
                expr = self.parse_range(pos, expr)?;
                continue;
            }

            let is_offset = self.eat("offset");
            if !is_offset && !self.eat("@") {
                return Ok(expr);
            }
            let (Expr::Selector(_, modifiers)
            | Expr::Range(.., modifiers)
            | Expr::Subquery(.., modifiers)) = &mut expr
            else {
                return self.fail(pos, "offset and @ must follow a selector or a range");
            };

            let is_repeated = if is_offset {
                let offset = self.parse_duration_operand(DurationContext::AfterOffset)?;
                modifiers.offset.replace(offset).is_some()
            } else {
                modifiers.at.replace(self.parse_at()?).is_some()
            };
            if is_repeated {
                return self.fail(pos, "this modifier is given twice");
            }
        }
    }

    fn parse_at(&mut self) -> Result<AtTime, Error> {
        for (name, time) in [("start", AtTime::Start), ("end", AtTime::End)] {
            if self.eat(name) {
                self.expect("(")?;
                self.expect(")")?;
                return Ok(time);
            }
        }

        let ms_per_second = match self.eat_any(&["+", "-"]) {
            Some("-") => -1000.0,
            _ => 1000.0,
        };
        match *self.peek() {
            Token::Number(seconds) if seconds * 1000.0 <= MS_MAX as f64 => {
                self.next += 1;
                Ok(AtTime::Ms((ms_per_second * seconds).round() as i64))
            }
            _ => self.expected("Unix seconds, start() or end()"),
        }
    }

    fn parse_range(&mut self, pos: usize, expr: Expr) -> Result<Expr, Error> {
        let range = self.parse_positive_duration()?;
        let step = if !self.eat(":") {
            None
        } else if self.is_next("]") {
            Some(DurationExpr::Seconds(DEFAULT_SUBQUERY_STEP_SECONDS))
        } else {
            Some(self.parse_positive_duration()?)
        };
        self.expect("]")?;

        match (expr, step) {
            (
                Expr::Selector(
                    matchers,
                    modifiers @ TimeModifiers {
                        offset: None,
                        at: None,
                    },
                ),
                None,
            ) => Ok(Expr::Range(matchers, range, modifiers)),
            (inner, Some(step)) if inner.kind() == ValueType::Vector => Ok(Expr::Subquery(
                Box::new(inner),
                [range, step],
                TimeModifiers::default(),
            )),
            _ => self.fail(
                pos,
                "[5m] must follow a selector, and [5m:1m] an instant vector",
            ),
        }
    }

    fn parse_positive_duration(&mut self) -> Result<DurationExpr, Error> {
        let pos = self.next;
        match self.parse_duration(SUM_PRECEDENCE)? {
            DurationExpr::Seconds(0.0) => self.fail(pos, "a duration must be above 0"),
            duration => Ok(duration),
        }
    }

    /// Parses durations that are joined by arithmetic operators of at least this precedence.
    fn parse_duration(&mut self, min_precedence: u8) -> Result<DurationExpr, Error> {
        let mut left = self.parse_duration_operand(DurationContext::Expression)?;
        while let Some((Operator::Arithmetic(function), precedence)) = lookup_operator(self.peek())
            && precedence >= min_precedence
        {
            self.next += 1;
            self.count_operand()?;
            let right = self.parse_duration(right_precedence(precedence))?;
            left = DurationExpr::Binary(function, Box::new([left, right]));
        }
        Ok(left)
    }

    /// Parses a duration without an operator. In an expression, a sign applies to a whole power. Directly after
    /// `offset` it does not, because a following `^` belongs to the query.
    fn parse_duration_operand(&mut self, context: DurationContext) -> Result<DurationExpr, Error> {
        if let Token::Number(seconds) = *self.peek() {
            self.next += 1;
            return Ok(DurationExpr::Seconds(seconds));
        }

        self.count_operand()?;
        if let Some(symbol) = self.eat_any(&["+", "-"]) {
            let sign = if symbol == "-" { -1.0 } else { 1.0 };
            let operand = if context == DurationContext::Expression {
                self.parse_duration(POWER_PRECEDENCE)
            } else {
                self.parse_duration_operand(DurationContext::AfterOffset)
            };
            return Ok(DurationExpr::Binary(
                |a, b| a * b,
                Box::new([DurationExpr::Seconds(sign), operand?]),
            ));
        }

        let pos = self.next;
        let name = self.eat_any(&["step", "range", "min_of", "max_of"]);
        if !self.is_next("(") {
            return self.expected("a duration such as 5m");
        }

        let mut args = self
            .parse_list("(", ")", |parser| parser.parse_duration(SUM_PRECEDENCE))?
            .into_iter();
        Ok(match (name, args.next(), args.next(), args.next()) {
            (None, Some(inner), None, _) => inner,
            (Some("step"), None, ..) => DurationExpr::Step,
            (Some("range"), None, ..) => DurationExpr::Range,
            (Some("min_of"), Some(a), Some(b), None) => {
                DurationExpr::Binary(f64::min, Box::new([a, b]))
            }
            (Some("max_of"), Some(a), Some(b), None) => {
                DurationExpr::Binary(f64::max, Box::new([a, b]))
            }
            _ => {
                return self.fail(
                    pos,
                    "expected a duration, step(), range(), min_of(a, b) or max_of(a, b)",
                );
            }
        })
    }
}

/// Returns the error in the types or the modifiers of an operation.
fn type_error(binary: &BinaryExpr, has_matching: bool) -> Option<&'static str> {
    let kinds = [binary.left.kind(), binary.right.kind()];
    let is_comparison = matches!(binary.operator, Operator::Comparison(_));
    let is_set = matches!(
        binary.operator,
        Operator::And | Operator::Or | Operator::Unless
    );
    let has_range_or_text = kinds
        .iter()
        .any(|kind| matches!(kind, ValueType::Range | ValueType::Text));

    let reason = if has_range_or_text {
        "an operator needs scalars or instant vectors: apply a function such as rate to a range"
    } else if binary.is_bool && !is_comparison {
        "bool must follow a comparison"
    } else if is_comparison && !binary.is_bool && kinds == [ValueType::Scalar; 2] {
        "a comparison of two scalars needs bool, as in 1 > bool 2"
    } else if (is_set || has_matching) && kinds != [ValueType::Vector; 2] {
        "and, or, unless, on and ignoring need instant vectors on both sides"
    } else if matches!(binary.operator, Operator::Trim { .. }) && kinds == [ValueType::Scalar; 2] {
        "</ and >/ need a histogram on the left side"
    } else if is_set && binary.group_modifier.is_some() {
        "and, or and unless take no group_left or group_right"
    } else {
        return None;
    };
    Some(reason)
}
