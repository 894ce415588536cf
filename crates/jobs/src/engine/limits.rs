//! Rejects SQL that is nested too deeply. DataFusion walks expressions and plans recursively, and a stack overflow
//! would abort the process.
//!
//! The parser limits parentheses and subqueries. It does not limit chains such as `1 + 1 + …` or `… UNION …`, which it
//! reads in a loop but returns as deep trees.

use std::collections::HashMap;
use std::ops::ControlFlow;

use anyhow::{Result, ensure};
use datafusion::sql::parser::{CopyToSource, Statement};
use datafusion::sql::sqlparser::ast::{Expr, Query, SetExpr, TableFactor, Visit, Visitor};
use datafusion::sql::sqlparser::dialect::GenericDialect;
use datafusion::sql::sqlparser::keywords::Keyword;
use datafusion::sql::sqlparser::tokenizer::{Token, Tokenizer};

/// The maximum number of operators and keywords in the SQL text. It bounds the depth of the syntax tree, which is
/// dropped recursively even if it is rejected. Values are not counted, so a list after `IN` may be long.
const OPERATORS_MAX: usize = 20_000;

/// The maximum depth of an expression. An unoptimized build overflows its stack at a few thousand.
const DEPTH_MAX: usize = 500;

/// The maximum number of tables, subqueries and set operations in a statement. Each can add levels to the plan.
const RELATIONS_MAX: usize = 250;

/// The same limit after common table expressions are inlined, as the planner does. Forty CTEs that
/// each use the previous one twice would otherwise make a plan of 2^40 nodes.
const EXPANDED_RELATIONS_MAX: usize = 5_000;

/// The maximum number of nested types in the SQL text, as in `INT[][]`, `ARRAY<…>` and the type name of `arrow_cast`.
pub const NESTED_TYPES_MAX: usize = 100;

/// Checks SQL text before it is parsed.
pub fn check_text(sql: &str) -> Result<()> {
    // The parser reports tokenizer errors.
    let tokens = Tokenizer::new(&GenericDialect, sql)
        .tokenize()
        .unwrap_or_default();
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
        count_nested_types(&tokens) <= NESTED_TYPES_MAX,
        "the query is too complex: it has over {NESTED_TYPES_MAX} nested types"
    );
    Ok(())
}

/// Returns an upper bound for the depth of the types that the SQL text names.
fn count_nested_types(tokens: &[Token]) -> usize {
    let tokens: Vec<_> = tokens
        .iter()
        .filter(|token| !matches!(token, Token::Whitespace(_)))
        .collect();

    // Functions such as `arrow_cast` parse a type from a string.
    let parses_strings = tokens.iter().any(
        |token| matches!(token, Token::Word(word) if word.value.to_lowercase().starts_with("arrow_")),
    );
    tokens
        .windows(2)
        .map(|pair| added_levels(pair, parses_strings))
        .sum()
}

/// Returns how many levels of nested types two adjacent tokens may add.
fn added_levels(pair: &[&Token], parses_strings: bool) -> usize {
    match pair {
        [Token::RBracket, Token::LBracket] => 1,
        [Token::Word(word), Token::Lt]
            if matches!(word.keyword, Keyword::ARRAY | Keyword::STRUCT) =>
        {
            1
        }
        [_, token] if parses_strings && !matches!(token, Token::LParen) => {
            token.to_string().matches('(').count()
        }
        _ => 0,
    }
}

/// Checks a statement before it is planned.
pub fn check_statement(statement: &Statement) -> Result<()> {
    let mut size = StatementSize::default();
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
        Statement::CreateExternalCatalog(_) | Statement::Reset(_) => return Ok(()),
    };

    ensure!(
        size.depth <= DEPTH_MAX,
        "the query is too complex: an expression is over {DEPTH_MAX} operators deep. Use IN (…) in place of many OR"
    );
    ensure!(
        size.relations <= RELATIONS_MAX,
        "the query is too complex: it has over {RELATIONS_MAX} tables, subqueries and set operations"
    );
    ensure!(
        size.expanded <= EXPANDED_RELATIONS_MAX,
        "the query is too complex: its WITH clauses expand to over {EXPANDED_RELATIONS_MAX} tables"
    );
    Ok(())
}

/// Measures a statement, and stops at the first limit that is exceeded.
#[derive(Default)]
struct StatementSize {
    depth: usize,
    relations: usize,
    /// The number of tables, with those of a common table expression counted at each use.
    expanded: usize,
    /// The names of the common table expressions by the address of their queries.
    names: HashMap<*const Query, String>,
    /// The value of `expanded` at the start of each query that is being visited.
    starts: Vec<usize>,
    /// The number of tables in each common table expression, by its name in lower case.
    tables: HashMap<String, usize>,
}

impl StatementSize {
    fn check(&self) -> ControlFlow<()> {
        let is_too_large = self.relations > RELATIONS_MAX || self.expanded > EXPANDED_RELATIONS_MAX;
        if self.depth > DEPTH_MAX || is_too_large {
            ControlFlow::Break(())
        } else {
            ControlFlow::Continue(())
        }
    }
}

impl Visitor for StatementSize {
    type Break = ();

    fn pre_visit_expr(&mut self, _: &Expr) -> ControlFlow<()> {
        self.depth += 1;
        self.check()
    }

    fn post_visit_expr(&mut self, _: &Expr) -> ControlFlow<()> {
        self.depth -= 1;
        self.check()
    }

    fn pre_visit_table_factor(&mut self, table: &TableFactor) -> ControlFlow<()> {
        let name = match table {
            TableFactor::Table { name, .. } => name.0.last().and_then(|part| part.as_ident()),
            _ => None,
        };
        let tables = name.and_then(|name| self.tables.get(&name.value.to_lowercase()));
        self.expanded += tables.copied().unwrap_or(1).max(1);
        self.relations += 1;
        self.check()
    }

    fn post_visit_query(&mut self, query: &Query) -> ControlFlow<()> {
        let count = self.expanded - self.starts.pop().unwrap_or_default();
        if let Some(name) = self.names.remove(&std::ptr::from_ref(query)) {
            let max_count = self.tables.entry(name).or_default();
            *max_count = count.max(*max_count);
        }
        self.check()
    }

    fn pre_visit_query(&mut self, query: &Query) -> ControlFlow<()> {
        self.starts.push(self.expanded);
        for cte in query.with.iter().flat_map(|with| &with.cte_tables) {
            self.names
                .insert(&raw const *cte.query, cte.alias.name.value.to_lowercase());
        }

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

#[cfg(test)]
mod tests {
    use datafusion::sql::parser::DFParser;

    use super::*;

    #[test]
    fn common_table_expressions_count_at_each_use() {
        for (levels, is_accepted) in [(5, true), (40, false)] {
            let next = |n| format!(", t{} as (select a.x from t{n} a, t{n} b)", n + 1);
            let others: String = (0..levels).map(next).collect();
            let sql = format!("with t0 as (select 1 x){others} select * from t{levels}");
            let statements = DFParser::parse_sql(&sql).expect("valid");
            assert_eq!(
                check_statement(&statements[0]).is_ok(),
                is_accepted,
                "{levels}"
            );
        }
    }
}
