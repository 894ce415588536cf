//! Plans and runs a job whose steps are programs (see [`crate::programs`]).

use std::sync::Arc;
use std::time::Duration;

use aklight_protocol::jobs::{JobDeadLetter, OutputTarget};
use anyhow::{Context, Result, bail, ensure};
use ballista_scheduler::scheduler_server::event::SubmitPlan;
use datafusion::arrow::array::{ArrayRef, AsArray, RecordBatch, StringArray};
use datafusion::datasource::listing::ListingTableUrl;
use datafusion::datasource::memory::MemorySourceConfig;
use datafusion::physical_expr::PhysicalSortExpr;
use datafusion::physical_expr::expressions::col;
use datafusion::physical_plan::repartition::RepartitionExec;
use datafusion::physical_plan::sorts::sort::SortExec;
use datafusion::physical_plan::{ExecutionPlan, Partitioning};
use futures::TryStreamExt;

use crate::engine::{Engine, ExecutionTarget, RunContext, Session, catalog};
use crate::failure::TEMPORARY;
use crate::log::{LOG_URL, LineFormat, LogSplit, PartitionScan, RecordScope};
use crate::programs::{
    DEAD_LETTERS_MAX, ProgramDir, ProgramExec, ProgramRole, ProgramStep, TaskEvent,
};

/// The programs of a job.
pub struct MapReduce<'a> {
    /// The input: a topic pattern, or the location of files.
    pub from: &'a str,
    /// The name of the program that reads the input.
    pub map: &'a str,
    /// The name of the program that reads the sorted output of `map`, if the job has one.
    pub reduce: Option<&'a str>,
    /// How long one process may run, in milliseconds.
    pub timeout_ms: u64,
}

#[derive(Debug, Default)]
pub struct MapReduceOutput {
    /// The lines, without their line breaks. They are sorted if the job has `reduce`.
    pub lines: Vec<Vec<u8>>,
    /// The records for which a program has failed, each with its error.
    pub dead_letters: Vec<JobDeadLetter>,
    /// The number of program retries.
    pub retries: u64,
}

impl MapReduce<'_> {
    /// Runs the programs. It is an error if they write more than `bytes_max`.
    pub async fn run(
        &self,
        engine: &Engine,
        input: &RunContext<'_>,
        bytes_max: usize,
    ) -> Result<MapReduceOutput> {
        let target = engine.choose_target().await;
        if matches!(target, ExecutionTarget::Local) {
            let needs_worker = engine.scheduler.is_some() && engine.programs.0.is_none();
            ensure!(
                !needs_worker,
                "waiting for a worker, because the server has no --programs ({TEMPORARY})"
            );
            if let Some(reduce) = self.reduce {
                engine.programs.find(reduce, Duration::ZERO)?;
            }
            engine.programs.find(self.map, Duration::ZERO)?;
        }

        let session = engine.session(input, target)?;
        let plan = self.plan(&session, &engine.programs).await?;
        let mut rows = engine
            .execute(&session, SubmitPlan::Physical(plan), target)
            .await?;

        let mut output = MapReduceOutput::default();
        let mut bytes = 0;
        while let Some(batch) = rows.try_next().await? {
            for line in batch.column(1).as_binary::<i32>().iter().flatten() {
                bytes += line.len() + 1;
                output.lines.push(line.to_vec());
            }
            ensure!(
                bytes <= bytes_max,
                "the programs have written over {} MiB",
                bytes_max >> 20
            );
            for event in batch.column(2).as_string::<i32>().iter().flatten() {
                match serde_json::from_str(event)? {
                    TaskEvent::Dead(dead_letter) => output.dead_letters.push(dead_letter),
                    TaskEvent::Retried => output.retries += 1,
                }
            }
        }

        if let Some(JobDeadLetter { command, error, .. }) =
            output.dead_letters.get(DEAD_LETTERS_MAX)
        {
            bail!("{command} fails for over {DEAD_LETTERS_MAX} records: {error}");
        }

        if self.reduce.is_some() {
            output.lines.sort_unstable();
        }
        Ok(output)
    }

    async fn plan(
        &self,
        session: &Session,
        programs: &ProgramDir,
    ) -> Result<Arc<dyn ExecutionPlan>> {
        let tasks = session.context.copied_config().target_partitions();
        let step = |role, command: &str| ProgramStep {
            role,
            command: command.into(),
            timeout_ms: self.timeout_ms,
        };
        let batch = |urls: Vec<String>| {
            let urls: ArrayRef = Arc::new(StringArray::from(urls));
            Ok(vec![RecordBatch::try_from_iter([("url", urls)])?])
        };

        let urls = self
            .assign_urls(session, tasks)
            .await?
            .into_iter()
            .map(batch)
            .collect::<Result<Vec<_>>>()?;
        let urls = MemorySourceConfig::try_new_exec(&urls, urls[0][0].schema(), None)?;
        let mapped =
            ProgramExec::new_exec(urls, step(ProgramRole::Map, self.map), programs.clone());
        let Some(reduce) = self.reduce else {
            return Ok(mapped);
        };

        let key = col("key", &mapped.schema())?;
        let line = col("line", &mapped.schema())?;
        let by_key =
            RepartitionExec::try_new(mapped, Partitioning::Hash(vec![key.clone()], tasks))?;
        let order = [key, line].map(PhysicalSortExpr::new_default).into();
        let sorted = SortExec::new(order, Arc::new(by_key)).with_preserve_partitioning(true);
        Ok(ProgramExec::new_exec(
            Arc::new(sorted),
            step(ProgramRole::Reduce, reduce),
            programs.clone(),
        ))
    }

    /// Divides the input among at most `tasks` tasks. Returns one list of URLs per task, and always at least one list.
    async fn assign_urls(&self, session: &Session, tasks: usize) -> Result<Vec<Vec<String>>> {
        match OutputTarget::from_location(self.from) {
            OutputTarget::Topic(topics) => {
                let pattern = catalog::pattern_of(&topics).context("from")?;
                let offsets = session.snapshot.offsets(&pattern, RecordScope::New).await?;
                let scans: Vec<_> = offsets
                    .into_iter()
                    .map(|(partition, offsets)| PartitionScan {
                        pattern: pattern.clone(),
                        partition,
                        offsets,
                    })
                    .collect();
                let assigned = session
                    .snapshot
                    .assign_splits(LineFormat::Plain, &scans, tasks);
                let url = |split: LogSplit| format!("{LOG_URL}/{}", split.path());
                Ok(assigned
                    .into_iter()
                    .map(|splits| splits.into_iter().map(url).collect())
                    .collect())
            }
            _ => {
                let state = session.context.state();
                let location = session.locate(self.from)?;
                let dir = ListingTableUrl::parse(&location)?;
                let store = state.runtime_env().object_store(&dir)?;
                let files: Vec<_> = dir
                    .list_all_files(&state, &*store, "")
                    .await?
                    .try_collect()
                    .await?;
                ensure!(!files.is_empty(), "{location} has no files");

                let mut assigned = vec![Vec::new(); tasks.min(files.len())];
                for (task, file) in (0..assigned.len()).cycle().zip(files) {
                    let mut url = url::Url::parse(dir.object_store().as_str())?;
                    // Adding the path segment by segment escapes any backslash or percent sign in a name.
                    url.path_segments_mut()
                        .ok()
                        .context("the URL has no path")?
                        .clear()
                        .extend(file.location.as_ref().split('/'));
                    assigned[task].push(url.into());
                }
                Ok(assigned)
            }
        }
    }
}
