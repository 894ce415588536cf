//! Plans the statements of one run.
//!
//! [`Session::locate`] checks every path and URL that a statement names. Statements that could reach a file in another
//! way, such as `SET`, are rejected.

use std::path::PathBuf;
use std::sync::Arc;

use anyhow::{Context, Result, bail, ensure};
use datafusion::arrow::datatypes::SchemaRef;
use datafusion::catalog::TableProvider;
use datafusion::common::TableReference;
use datafusion::datasource::listing::ListingTableUrl;
use datafusion::logical_expr::{DdlStatement, LogicalPlan};
use datafusion::prelude::{SQLOptions, SessionContext};
use datafusion::sql::parser::{DFParser, Statement};
use datafusion::sql::sqlparser::ast;
use futures::StreamExt;

use super::{Engine, limits};
use crate::decode::InvalidRecords;
use crate::log::{LogSnapshot, RecordScope, TopicTable};

/// The tables, functions and settings of one run.
pub struct Session {
    pub context: SessionContext,
    pub snapshot: Arc<LogSnapshot>,
    pub(super) engine: Engine,
    pub(super) dir: PathBuf,
    pub(super) invalid: Option<Arc<InvalidRecords>>,
}

/// Parses SQL. Returns all statements but the last, and the last one. Empty input is an error.
pub fn parse(sql: &str) -> Result<(Vec<Statement>, Statement)> {
    limits::check_text(sql)?;
    let mut statements = Vec::from(DFParser::parse_sql(sql)?);
    for statement in &statements {
        limits::check_statement(statement)?;
    }
    let last = statements.pop().context("the query is empty")?;
    Ok((statements, last))
}

/// Whether a statement only reads.
pub fn is_query(statement: &Statement) -> bool {
    matches!(statement, Statement::Statement(inner) if matches!(**inner, ast::Statement::Query(_)))
}

fn is_show_tables(statement: &Statement) -> bool {
    matches!(statement, Statement::Statement(inner) if matches!(**inner, ast::Statement::ShowTables { .. }))
}

impl Session {
    /// Checks a location that the job names, and returns it as a URL or an absolute path.
    pub fn locate(&self, location: &str) -> Result<String> {
        self.engine.files.locate(&self.dir, location)
    }

    /// Returns the plan of a statement. A statement that creates or drops a table is executed here, and gets a plan
    /// that returns no rows.
    pub async fn plan(&self, mut statement: Statement) -> Result<LogicalPlan> {
        let is_definition = self.prepare(&mut statement)?;
        if is_show_tables(&statement) {
            let tables = self.list_tables().await?;
            return Ok(self.context.read_batch(tables)?.into_unoptimized_plan());
        }

        let names = if is_definition {
            Vec::new()
        } else {
            self.context.state().resolve_table_references(&statement)?
        };
        if let Statement::CopyTo(copy) = &statement {
            self.check_is_empty(&copy.target).await?;
        }

        for name in names {
            if !self.is_table_function(&name)
                && !self.context.table_exist(name.clone()).unwrap_or(false)
            {
                let qualified = name.to_vec().join(".");
                self.context
                    .register_table(name, self.table(&qualified).await?)?;
            }
        }

        let plan = self.context.state().statement_to_plan(statement).await?;
        match &plan {
            LogicalPlan::Ddl(DdlStatement::CreateExternalTable(command)) => {
                self.create_table(command).await?
            }
            LogicalPlan::Ddl(DdlStatement::DropTable(command)) => {
                self.drop_table(&command.name.to_string(), command.if_exists)
                    .await?;
            }
            _ => {
                SQLOptions::new()
                    .with_allow_ddl(false)
                    .with_allow_statements(false)
                    .verify_plan(&plan)?;
                return Ok(plan);
            }
        }

        Ok(self
            .context
            .read_empty()?
            .limit(0, Some(0))?
            .into_unoptimized_plan())
    }

    /// Rejects unsupported statements, and resolves the target of a COPY. Returns whether the statement creates or
    /// drops a table.
    fn prepare(&self, statement: &mut Statement) -> Result<bool> {
        const UNSUPPORTED_STATEMENT: &str = "the supported statements are SELECT, COPY, CREATE EXTERNAL TABLE, DROP TABLE, \
                             SHOW TABLES, DESCRIBE and EXPLAIN";

        match statement {
            Statement::CopyTo(copy) => copy.target = self.locate(&copy.target)?,
            Statement::Explain(explain) => {
                self.prepare(&mut explain.statement)?;
            }
            Statement::CreateExternalTable(_) => return Ok(true),
            Statement::Statement(inner) => match **inner {
                ast::Statement::Drop {
                    object_type: ast::ObjectType::Table,
                    ..
                } => {
                    return Ok(true);
                }
                ast::Statement::Query(_)
                | ast::Statement::ShowTables { .. }
                | ast::Statement::ExplainTable { .. } => {}
                _ => bail!(UNSUPPORTED_STATEMENT),
            },
            Statement::CreateExternalCatalog(_) | Statement::Reset(_) => {
                bail!(UNSUPPORTED_STATEMENT)
            }
        }
        Ok(false)
    }

    /// Rejects a COPY into a directory that already has files. DataFusion gives its files random names, so a repeated
    /// export would store every row twice.
    async fn check_is_empty(&self, target: &str) -> Result<()> {
        let url = ListingTableUrl::parse(target)?;
        let store = self.context.runtime_env().object_store(&url)?;
        // If the target is a single file, the listing is empty. The COPY is then allowed, and replaces that file.
        if let Some(Ok(file)) = store.list(Some(url.prefix())).next().await {
            let name = file.location.filename().unwrap_or_default();
            bail!(
                "{target} already has files, such as {name}: remove them, or COPY to a new directory"
            );
        }
        Ok(())
    }

    fn is_table_function(&self, name: &TableReference) -> bool {
        self.context.table_function(name.table()).is_ok()
    }

    /// Whether workers can run a statement. They cannot partition the rows of a table function such as
    /// `generate_series`.
    pub fn is_distributable(&self, statement: &Statement) -> bool {
        let names = self
            .context
            .state()
            .resolve_table_references(statement)
            .unwrap_or_default();
        is_query(statement)
            && !names.is_empty()
            && !names.iter().any(|name| self.is_table_function(name))
    }

    /// Defines the table `new`. It holds the records that were added to the table `from` since the previous run.
    pub async fn define_new(&self, from: &str) -> Result<()> {
        let table: Arc<dyn TableProvider> = self.table(from).await?;
        let table = table
            .downcast_ref::<TopicTable>()
            .context("from must name a table over topics")?;
        let new_records = TopicTable {
            scope: RecordScope::New,
            ..table.clone()
        };
        self.context.register_table("new", Arc::new(new_records))?;
        Ok(())
    }

    /// Returns the schema of a list of columns such as `id INT, n BIGINT`.
    pub async fn schema_of(&self, columns: &str) -> Result<SchemaRef> {
        let sql = format!("CREATE EXTERNAL TABLE t ({columns}) STORED AS CSV LOCATION '.'");
        let plan = async {
            let (preceding, statement) = parse(&sql)?;
            ensure!(preceding.is_empty(), "more than one statement");
            Ok(self.context.state().statement_to_plan(statement).await?)
        };
        match plan.await {
            Ok(LogicalPlan::Ddl(DdlStatement::CreateExternalTable(command))) => {
                Ok(command.schema.inner().clone())
            }
            _ => bail!("last must be a list of columns, as in \"store_id INT, n BIGINT\""),
        }
    }
}
