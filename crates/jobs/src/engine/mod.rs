//! Computes the rows of one run (one computation of a job or query), in this process or on workers.
//!
//! DataFusion plans and runs SQL. This module gives it a [`Session`] with AKLight's tables ([`catalog`]) and object
//! stores ([`stores`]). If workers are present, they run the same plan. [`verify`] compares two results of one query.
//! [`limits`] rejects SQL that would overflow the stack, [`dialect`] detects the delimiter of CSV files, and
//! [`inference`] corrects the inferred types of files.

pub mod catalog;
mod confined_files;
mod dialect;
mod inference;
mod limits;
mod paths;
mod session;
mod stores;
mod verify;

use std::path::Path;
use std::sync::Arc;

use aklight_client::ConnectionPool;
use aklight_client::job_journal::JobJournal;
use anyhow::{Result, ensure};
use ballista_core::extension::SessionConfigExt;
use ballista_core::optimizer::ballista_default_optimizer_rules;
use ballista_scheduler::scheduler_server::event::SubmitPlan;
use datafusion::arrow::array::RecordBatch;
use datafusion::arrow::datatypes::{DataType, SchemaRef, TimeUnit};
use datafusion::catalog::{MemTable, MemorySchemaProvider};
use datafusion::common::ScalarValue;
use datafusion::execution::memory_pool::{GreedyMemoryPool, MemoryPool};
use datafusion::execution::runtime_env::RuntimeEnvBuilder;
use datafusion::execution::{SendableRecordBatchStream, SessionStateBuilder};
use datafusion::logical_expr::{ColumnarValue, ScalarUDF, Volatility, create_udf};
use datafusion::physical_plan::common::collect;
use datafusion::physical_plan::execute_stream;
use datafusion::physical_plan::memory::MemoryStream;
use datafusion::prelude::{SessionConfig, SessionContext};
use datafusion::sql::parser::Statement;
pub use session::Session;
pub use stores::FileAccess;

use crate::decode::{InvalidRecords, with_exact_scans};
use crate::failure::{INVALID_RECORD, error_text};
use crate::log::{LogSnapshot, LogStore, OffsetWindow, builtin};
use crate::programs::ProgramDir;
use crate::progress::RunProgress;
use crate::workers::Scheduler;

/// The state that all runs of a process share.
#[derive(Clone)]
pub struct Engine {
    pub journal: JobJournal,
    pub files: FileAccess,
    pub programs: ProgramDir,
    /// Runs plans on workers. It is `None` if this process accepts no workers.
    pub scheduler: Option<Arc<Scheduler>>,
    memory: Arc<dyn MemoryPool>,
}

/// The input of one run, which is one computation of a job or query.
pub struct RunContext<'a> {
    /// The directory from which relative paths start.
    pub dir: &'a Path,
    pub window: OffsetWindow,
    /// The value of `now()`, in Unix milliseconds.
    pub now_ms: u64,
    pub progress: Arc<RunProgress>,
    /// Collects the records that do not fit their tables. Without it, such a record fails the run.
    pub invalid: Option<Arc<InvalidRecords>>,
}

/// The SQL of a run.
pub struct Query<'a> {
    /// The SQL statements, separated by semicolons.
    pub sql: &'a str,
    /// The name of a source table. The query sees the records added to it since the previous run as the table `new`.
    pub from: Option<&'a str>,
    /// The result of the job's previous run, which the query sees as the table `last`.
    pub last: Option<(SchemaRef, Vec<RecordBatch>)>,
    /// Whether the result is computed a second time and compared with the first (`--verify`).
    pub verify: bool,
}

/// Where a plan runs.
#[derive(Debug, Clone, Copy)]
pub enum ExecutionTarget {
    /// In this process, on all CPUs.
    Local,
    /// In this process, as one task.
    Serial,
    /// On workers. Holds their total number of slots, which is the number of tasks that they can run at once.
    Workers(usize),
}

/// Returns a builder for a DataFusion runtime that can access the log, S3 and local files.
pub fn runtime(
    pool: ConnectionPool,
    files: FileAccess,
    progress: Arc<RunProgress>,
) -> RuntimeEnvBuilder {
    let stores = stores::StoreRegistry {
        log: Arc::new(LogStore { pool, progress }),
        files,
    };
    RuntimeEnvBuilder::new().with_object_store_registry(Arc::new(stores))
}

impl Engine {
    /// Creates an engine without workers. Sorting and grouping spill to disk when they would take half of the memory.
    pub fn new(pool: ConnectionPool, files: FileAccess, programs: ProgramDir) -> Self {
        let mut system = sysinfo::System::new();
        system.refresh_memory();
        let bytes = system
            .cgroup_limits()
            .map_or(system.total_memory(), |limits| limits.total_memory);
        let memory = Arc::new(GreedyMemoryPool::new(bytes as usize / 2));
        Self {
            journal: JobJournal { pool },
            files,
            programs,
            scheduler: None,
            memory,
        }
    }

    /// Chooses where a plan runs: on the workers if any are connected, and otherwise in this process.
    pub async fn choose_target(&self) -> ExecutionTarget {
        match &self.scheduler {
            Some(scheduler) => scheduler
                .slots()
                .await
                .map_or(ExecutionTarget::Local, ExecutionTarget::Workers),
            None => ExecutionTarget::Local,
        }
    }

    /// Creates the session of a run. Each session has its own runtime, because a runtime caches file listings.
    pub fn session(&self, input: &RunContext<'_>, target: ExecutionTarget) -> Result<Session> {
        let pool = &self.journal.pool;
        let runtime = runtime(pool.clone(), self.files.clone(), input.progress.clone())
            .with_memory_pool(self.memory.clone());
        let state = SessionStateBuilder::new()
            .with_default_features()
            .with_runtime_env(runtime.build_arc()?);
        let state = match target {
            ExecutionTarget::Local => state,
            ExecutionTarget::Serial => {
                state.with_config(SessionConfig::new().with_target_partitions(1))
            }
            ExecutionTarget::Workers(slots) => state
                .with_config(Scheduler::settings(
                    SessionConfig::new_with_ballista(),
                    slots,
                ))
                .with_optimizer_rules(ballista_default_optimizer_rules()),
        };

        let context = SessionContext::new_with_state(state.build());
        context.register_udf(now_udf(input.now_ms));
        for catalog in context
            .catalog_names()
            .iter()
            .filter_map(|name| context.catalog(name))
        {
            catalog.register_schema(builtin::METRICS, Arc::new(MemorySchemaProvider::new()))?;
        }

        let snapshot = LogSnapshot::new(pool.clone(), input.window.clone(), input.progress.clone());
        let snapshot = Arc::new(snapshot);
        Ok(Session {
            context,
            snapshot,
            engine: self.clone(),
            dir: input.dir.to_owned(),
            invalid: input.invalid.clone(),
        })
    }

    /// Executes the statements, and returns the result of the last one.
    pub async fn query(
        &self,
        input: &RunContext<'_>,
        query: &Query<'_>,
    ) -> Result<SendableRecordBatchStream> {
        let (preceding, statement) = session::parse(query.sql)?;
        ensure!(
            !query.verify || session::is_query(&statement),
            "--verify needs a SELECT"
        );

        // Workers are not used after a COPY. A worker failure retries all statements, and a COPY is not idempotent.
        let has_copied = preceding
            .iter()
            .any(|statement| matches!(statement, Statement::CopyTo(_)));
        for statement in preceding {
            let rows = self
                .run(input, query, statement, ExecutionTarget::Local)
                .await?;
            collect(rows).await?;
        }

        // A job that builds on its previous result (`last`) has little to do in each run. Workers would only delay it.
        let is_distributable = query.last.is_none()
            && self
                .session(input, ExecutionTarget::Local)?
                .is_distributable(&statement);
        let target = if is_distributable && !has_copied {
            self.choose_target().await
        } else {
            ExecutionTarget::Local
        };
        let rows = match self.run(input, query, statement.clone(), target).await {
            // Only this process can collect invalid records.
            Err(error)
                if input.invalid.is_some() && error_text(&error).contains(INVALID_RECORD) =>
            {
                self.run(input, query, statement.clone(), ExecutionTarget::Local)
                    .await?
            }
            rows => rows?,
        };
        if !query.verify {
            return Ok(rows);
        }

        let schema = rows.schema();
        let first = collect(rows).await?;
        let serial_rows = self
            .run(input, query, statement, ExecutionTarget::Serial)
            .await?;
        let second = collect(serial_rows).await?;
        verify::compare(&first, &second)?;
        Ok(Box::pin(MemoryStream::try_new(first, schema, None)?))
    }

    async fn run(
        &self,
        input: &RunContext<'_>,
        query: &Query<'_>,
        statement: Statement,
        target: ExecutionTarget,
    ) -> Result<SendableRecordBatchStream> {
        let session = self.session(input, target)?;
        if let Some(from) = query.from {
            session.define_new(from).await?;
        }
        if let Some((schema, rows)) = query.last.clone() {
            session
                .context
                .register_table("last", Arc::new(MemTable::try_new(schema, vec![rows])?))?;
        }

        let plan = session.plan(statement).await?;
        self.execute(&session, SubmitPlan::Logical(plan), target)
            .await
    }

    /// Runs a plan in this process or on workers. `session` must have been created for the same target.
    pub async fn execute(
        &self,
        session: &Session,
        plan: SubmitPlan,
        target: ExecutionTarget,
    ) -> Result<SendableRecordBatchStream> {
        if let (ExecutionTarget::Workers(_), Some(scheduler)) = (target, &self.scheduler) {
            return scheduler
                .run(&session.context, plan, &session.snapshot.progress)
                .await;
        }

        let plan = match plan {
            SubmitPlan::Logical(plan) => {
                session.context.state().create_physical_plan(&plan).await?
            }
            SubmitPlan::Physical(plan) => plan,
        };
        let plan = with_exact_scans(plan, session.invalid.as_ref())?;
        Ok(execute_stream(plan, session.context.task_ctx())?)
    }
}

/// Creates the SQL function `now()`. It always returns the time `ms`, so that a run has the same input when it is
/// retried or verified.
fn now_udf(ms: u64) -> ScalarUDF {
    let zone: Option<Arc<str>> = Some("+00:00".into());
    let kind = DataType::Timestamp(TimeUnit::Nanosecond, zone.clone());
    let now_ns = i64::try_from(ms.saturating_mul(1_000_000)).ok();
    let now = ScalarValue::TimestampNanosecond(now_ns, zone);
    let implementation =
        Arc::new(move |_: &[ColumnarValue]| Ok(ColumnarValue::Scalar(now.clone())));
    create_udf(
        "now",
        Vec::new(),
        kind,
        Volatility::Immutable,
        implementation,
    )
    .with_aliases(["current_timestamp"])
}
