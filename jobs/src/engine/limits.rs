//! Refuses SQL that is nested too deeply. DataFusion walks expressions and plans recursively, and a stack overflow
//! would abort the process.
//!
//! The parser limits parentheses and subqueries. It does not limit chains such as `1 + 1 + …` or `… UNION …`, which it
//! reads in a loop but returns as deep trees.

use std::ops::ControlFlow;

use anyhow::{Result, ensure};
use datafusion::sql::parser::{CopyToSource, Statement};
use datafusion::sql::sqlparser::ast::{Expr, Query, SetExpr, TableFactor, Visit, Visitor};
use datafusion::sql::sqlparser::dialect::GenericDialect;
use datafusion::sql::sqlparser::keywords::Keyword;
use datafusion::sql::sqlparser::tokenizer::{Token, Tokenizer};

/// The maximum number of operators and keywords in a text. It bounds the depth of the syntax tree, which is dropped
/// recursively even if it is refused. Values are not counted, so a list after `IN` may be long.
const OPERATORS_MAX: usize = 20_000;

/// The maximum depth of an expression. An unoptimized build overflows its stack at a few thousand.
const DEPTH_MAX: usize = 500;

/// The maximum number of tables, subqueries and set operations in a statement. Each can add levels to the plan.
const RELATIONS_MAX: usize = 250;

/// The maximum number of nested types in a text, as in `INT[][]`, `ARRAY<…>` and the type name of `arrow_cast`.
const NESTED_TYPES_MAX: usize = 100;

/// Checks a text before it is parsed.
pub fn check_text(sql: &str) -> Result<()> {
    // The parser reports a text that cannot be split into tokens.
    let tokens = Tokenizer::new(&GenericDialect, sql).tokenize().unwrap_or_default();
    let is_operator = |token: &&Token| match token {
        Token::Word(word) => word.keyword != Keyword::NoKeyword,
        Token::Whitespace(_) | Token::Comma | Token::LParen | Token::RParen => false,
        Token::Number(..) | Token::SingleQuotedString(_) => false,
        _ => true,
    };
    ensure!(
        tokens.iter().filter(is_operator).count() <= OPERATORS_MAX,
        "the query is too complex: it has over {OPERATORS_MAX} operators and keywords"
    );
    ensure!(
        nested_types(&tokens) <= NESTED_TYPES_MAX,
        "the query is too complex: it has over {NESTED_TYPES_MAX} nested types"
    );
    Ok(())
}

/// Returns an upper bound for the depth of the types that a text names.
fn nested_types(tokens: &[Token]) -> usize {
    let tokens: Vec<_> = tokens.iter().filter(|it| !matches!(it, Token::Whitespace(_))).collect();
    // Functions such as `arrow_cast` parse a type from a string.
    let parses_strings = tokens.iter().any(
        |it| matches!(it, Token::Word(word) if word.value.to_lowercase().starts_with("arrow_")),
    );
    let levels = |pair: &[&Token]| match pair {
        [Token::RBracket, Token::LBracket] => 1,
        [Token::Word(word), Token::Lt] => {
            matches!(word.keyword, Keyword::ARRAY | Keyword::STRUCT).into()
        }
        [_, token] if parses_strings && !matches!(token, Token::LParen) => {
            token.to_string().matches('(').count()
        }
        _ => 0,
    };
    tokens.windows(2).map(levels).sum()
}

/// Checks a statement before it is planned.
pub fn check_statement(statement: &Statement) -> Result<()> {
    let mut size = Size::default();
    let _ = match statement {
        Statement::Statement(statement) => statement.visit(&mut size),
        Statement::Explain(explain) => return check_statement(&explain.statement),
        Statement::CopyTo(copy) => match &copy.source {
            CopyToSource::Query(query) => query.visit(&mut size),
            CopyToSource::Relation(_) => return Ok(()),
        },
        Statement::CreateExternalTable(table) => match table.columns.visit(&mut size) {
            ControlFlow::Continue(()) => table.order_exprs.visit(&mut size),
            stop => stop,
        },
        Statement::Reset(_) => return Ok(()),
    };
    ensure!(
        size.depth <= DEPTH_MAX,
        "the query is too complex: an expression is over {DEPTH_MAX} operators deep. Use IN (…) in place of many OR"
    );
    ensure!(
        size.relations <= RELATIONS_MAX,
        "the query is too complex: it has over {RELATIONS_MAX} tables, subqueries and set operations"
    );
    Ok(())
}

/// Measures a statement, and stops at the first limit that is exceeded.
#[derive(Default)]
struct Size {
    depth: usize,
    relations: usize,
}

impl Size {
    fn check(&self) -> ControlFlow<()> {
        match self.depth > DEPTH_MAX || self.relations > RELATIONS_MAX {
            true => ControlFlow::Break(()),
            false => ControlFlow::Continue(()),
        }
    }
}

impl Visitor for Size {
    type Break = ();

    fn pre_visit_expr(&mut self, _: &Expr) -> ControlFlow<()> {
        self.depth += 1;
        self.check()
    }

    fn post_visit_expr(&mut self, _: &Expr) -> ControlFlow<()> {
        self.depth -= 1;
        self.check()
    }

    fn pre_visit_table_factor(&mut self, _: &TableFactor) -> ControlFlow<()> {
        self.relations += 1;
        self.check()
    }

    fn pre_visit_query(&mut self, query: &Query) -> ControlFlow<()> {
        self.relations += query.pipe_operators.len();
        let mut parts = vec![&*query.body];
        while let Some(part) = parts.pop() {
            match part {
                SetExpr::SetOperation { left, right, .. } => parts.extend([&**left, &**right]),
                _ => self.relations += 1,
            }
        }
        self.check()
    }
}
