//! A DataFusion operator that runs a user's program, and the codec that serializes this operator for workers.

use std::fmt;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use anyhow::Result;
use ballista_core::serde::BallistaPhysicalExtensionCodec;
use datafusion::arrow::array::{ArrayRef, AsArray, BinaryArray, RecordBatch, StringArray};
use datafusion::arrow::datatypes::{DataType, Field, Schema, SchemaRef};
use datafusion::common::tree_node::TreeNodeRecursion;
use datafusion::error::Result as PlanResult;
use datafusion::execution::{SendableRecordBatchStream, TaskContext};
use datafusion::physical_expr::{EquivalenceProperties, PhysicalExpr};
use datafusion::physical_plan::execution_plan::{Boundedness, EmissionType};
use datafusion::physical_plan::stream::RecordBatchReceiverStreamBuilder;
use datafusion::physical_plan::{
    DisplayAs, DisplayFormatType, ExecutionPlan, ExecutionPlanProperties, Partitioning,
    PlanProperties,
};
use datafusion_proto::physical_plan::{PhysicalExtensionCodec, PhysicalProtoConverterExtension};
use futures::TryStreamExt;
use object_store::ObjectStoreExt;
use object_store::path::Path;
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc::Sender;
use url::Url;

use super::process::{Program, ProgramDir};
use super::{ProgramRole, TaskEvent, bisect, key_of};
use crate::decode::with_exact_scans;
use crate::failure::execution_error;

/// A task passes about this many bytes of input to one process of the program, and then starts another process. The
/// size is limited because the input is kept in memory for retries.
const PROCESS_BYTES: usize = 64 << 20;

/// The maximum rows and bytes in a batch of output. A batch must fit into one message between workers.
const BATCH_ROWS: usize = 8_192;
const BATCH_BYTES: usize = 1 << 20;

/// The prefix that marks an encoded [`ProgramStep`]. It is unambiguous, because Ballista's own encoded operators never
/// begin with a zero byte.
const MAGIC: &[u8] = b"\0program";

/// The output of the operator. A row is a line with its key, or a [`TaskEvent`] as JSON.
static SCHEMA: LazyLock<SchemaRef> = LazyLock::new(|| {
    Arc::new(Schema::new(vec![
        Field::new("key", DataType::Binary, true),
        Field::new("line", DataType::Binary, true),
        Field::new("note", DataType::Utf8, true),
    ]))
});

/// The program that the operator runs, with its settings.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ProgramStep {
    pub role: ProgramRole,
    /// The name of the program, as written in the job.
    pub command: String,
    /// How long one process may run, in milliseconds.
    pub timeout_ms: u64,
}

/// The operator that runs a program in each task. For `map`, its input rows are the URLs of the files to read. For
/// `reduce`, they are the sorted output of `map`.
#[derive(Debug)]
pub struct ProgramExec {
    step: ProgramStep,
    programs: ProgramDir,
    input: Arc<dyn ExecutionPlan>,
    properties: Arc<PlanProperties>,
}

impl ProgramExec {
    pub fn new_exec(
        input: Arc<dyn ExecutionPlan>,
        step: ProgramStep,
        programs: ProgramDir,
    ) -> Arc<dyn ExecutionPlan> {
        let properties = Arc::new(PlanProperties::new(
            EquivalenceProperties::new(SCHEMA.clone()),
            Partitioning::UnknownPartitioning(input.output_partitioning().partition_count()),
            EmissionType::Final,
            Boundedness::Bounded,
        ));
        Arc::new(Self {
            step,
            programs,
            input,
            properties,
        })
    }
}

/// One task of the operator.
struct ProgramTask {
    program: Program,
    role: ProgramRole,
    /// The input lines that have not been passed to the program yet.
    lines: Vec<u8>,
    output: Sender<PlanResult<RecordBatch>>,
}

impl ProgramTask {
    async fn map(
        &mut self,
        mut urls: SendableRecordBatchStream,
        context: &TaskContext,
    ) -> Result<()> {
        while let Some(batch) = urls.try_next().await? {
            for url in batch.column(0).as_string::<i32>().iter().flatten() {
                let url = Url::parse(url)?;
                let store = context
                    .runtime_env()
                    .object_store_registry
                    .get_store(&url)?;
                let mut chunks = store
                    .get(&Path::from_url_path(url.path())?)
                    .await?
                    .into_stream();
                while let Some(chunk) = chunks.try_next().await? {
                    self.lines.extend_from_slice(&chunk);
                    if self.lines.len() >= PROCESS_BYTES
                        && let Some(end) = memchr::memrchr(b'\n', &chunk)
                    {
                        let whole_lines_bytes = self.lines.len() - chunk.len() + end + 1;
                        self.process(whole_lines_bytes).await?;
                    }
                }

                if self.lines.last().is_some_and(|last| *last != b'\n') {
                    self.lines.push(b'\n');
                }
            }
        }
        self.process(self.lines.len()).await
    }

    async fn reduce(&mut self, mut rows: SendableRecordBatchStream) -> Result<()> {
        let mut last_key = Vec::new();
        while let Some(batch) = rows.try_next().await? {
            for line in batch.column(1).as_binary::<i32>().iter().flatten() {
                if key_of(line) != last_key {
                    if self.lines.len() >= PROCESS_BYTES {
                        self.process(self.lines.len()).await?;
                    }
                    key_of(line).clone_into(&mut last_key);
                }
                self.lines.extend_from_slice(line);
                self.lines.push(b'\n');
            }
            for event in batch.column(2).as_string::<i32>().iter().flatten() {
                self.send(&[None], Some(event)).await?;
            }
        }
        self.process(self.lines.len()).await
    }

    /// Runs the program over the first `bytes` of the buffered lines, and sends its output.
    async fn process(&mut self, bytes: usize) -> Result<()> {
        if bytes == 0 {
            return Ok(());
        }
        let outcome = bisect::process(&self.program, self.role, &self.lines[..bytes]).await?;
        self.lines.drain(..bytes);

        let mut batch = Vec::new();
        let mut start = 0;
        let mut batch_start = 0;
        for end in memchr::memchr_iter(b'\n', &outcome.output) {
            batch.push(Some(&outcome.output[start..end]));
            start = end + 1;
            if batch.len() == BATCH_ROWS
                || start - batch_start >= BATCH_BYTES
                || start == outcome.output.len()
            {
                self.send(&std::mem::take(&mut batch), None).await?;
                batch_start = start;
            }
        }

        for dead_letter in outcome.dead_letters {
            self.send_event(TaskEvent::Dead(dead_letter)).await?;
        }
        if outcome.was_retried {
            self.send_event(TaskEvent::Retried).await?;
        }
        Ok(())
    }

    async fn send_event(&self, event: TaskEvent) -> Result<()> {
        let json = serde_json::to_string(&event)?;
        self.send(&[None], Some(json.as_str())).await
    }

    async fn send(&self, lines: &[Option<&[u8]>], event: Option<&str>) -> Result<()> {
        let keys: BinaryArray = lines.iter().map(|line| line.map(key_of)).collect();
        let events: StringArray = lines.iter().map(|_| event).collect();
        let lines: BinaryArray = lines.iter().copied().collect();
        let columns: Vec<ArrayRef> = vec![Arc::new(keys), Arc::new(lines), Arc::new(events)];
        let batch = RecordBatch::try_new(SCHEMA.clone(), columns)?;
        Ok(self.output.send(Ok(batch)).await?)
    }
}

impl DisplayAs for ProgramExec {
    fn fmt_as(&self, _: DisplayFormatType, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "ProgramExec: {:?} {}", self.step.role, self.step.command)
    }
}

impl ExecutionPlan for ProgramExec {
    fn name(&self) -> &str {
        "ProgramExec"
    }

    fn properties(&self) -> &Arc<PlanProperties> {
        &self.properties
    }

    fn children(&self) -> Vec<&Arc<dyn ExecutionPlan>> {
        vec![&self.input]
    }

    fn apply_expressions(
        &self,
        _: &mut dyn FnMut(&Arc<dyn PhysicalExpr>) -> PlanResult<TreeNodeRecursion>,
    ) -> PlanResult<TreeNodeRecursion> {
        Ok(TreeNodeRecursion::Continue)
    }

    fn with_new_children(
        self: Arc<Self>,
        children: Vec<Arc<dyn ExecutionPlan>>,
    ) -> PlanResult<Arc<dyn ExecutionPlan>> {
        let input = children
            .into_iter()
            .next()
            .unwrap_or_else(|| self.input.clone());
        Ok(Self::new_exec(
            input,
            self.step.clone(),
            self.programs.clone(),
        ))
    }

    fn execute(
        &self,
        task: usize,
        context: Arc<TaskContext>,
    ) -> PlanResult<SendableRecordBatchStream> {
        let ProgramStep {
            role,
            command,
            timeout_ms,
        } = &self.step;
        let program = self
            .programs
            .find(command, Duration::from_millis(*timeout_ms))
            .map_err(execution_error)?;
        let input = self.input.execute(task, context.clone())?;

        let mut stream = RecordBatchReceiverStreamBuilder::new(SCHEMA.clone(), 2);
        let mut task = ProgramTask {
            program,
            role: *role,
            lines: Vec::new(),
            output: stream.tx(),
        };
        stream.spawn(async move {
            match task.role {
                ProgramRole::Map => task.map(input, &context).await.map_err(execution_error),
                ProgramRole::Reduce => task.reduce(input).await.map_err(execution_error),
            }
        });
        Ok(stream.build())
    }
}

/// Encodes [`ProgramExec`], and leaves all other operators to Ballista. A decoded operator looks up its program in the
/// program directory of the process that decoded it. Each encoded operator begins with the server's secret token.
pub struct ProgramCodec {
    token: [u8; 16],
    programs: ProgramDir,
    fallback: BallistaPhysicalExtensionCodec,
}

impl fmt::Debug for ProgramCodec {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ProgramCodec")
    }
}

impl ProgramCodec {
    pub fn new_shared(programs: ProgramDir, token: [u8; 16]) -> Arc<dyn PhysicalExtensionCodec> {
        Arc::new(Self {
            token,
            programs,
            fallback: BallistaPhysicalExtensionCodec::default(),
        })
    }
}

impl PhysicalExtensionCodec for ProgramCodec {
    fn try_decode(
        &self,
        bytes: &[u8],
        inputs: &[Arc<dyn ExecutionPlan>],
        context: &TaskContext,
        converter: &dyn PhysicalProtoConverterExtension,
    ) -> PlanResult<Arc<dyn ExecutionPlan>> {
        // Two integers are compared in constant time.
        let is_valid =
            |token: [u8; 16]| u128::from_ne_bytes(token) == u128::from_ne_bytes(self.token);
        let Some((_, bytes)) = bytes
            .split_first_chunk()
            .filter(|(token, _)| is_valid(**token))
        else {
            return datafusion::common::exec_err!("the task does not come from the jobs server");
        };

        let (Some(step), [input]) = (bytes.strip_prefix(MAGIC), inputs) else {
            // The root of every task is one of Ballista's operators, so all scans of a worker pass through here.
            let inputs = inputs
                .iter()
                .cloned()
                .map(|input| with_exact_scans(input, None))
                .collect::<PlanResult<Vec<_>>>()?;
            return self.fallback.try_decode(bytes, &inputs, context, converter);
        };

        let step = serde_json::from_slice(step).map_err(|error| execution_error(error.into()))?;
        Ok(ProgramExec::new_exec(
            input.clone(),
            step,
            self.programs.clone(),
        ))
    }

    fn try_encode(
        &self,
        node: Arc<dyn ExecutionPlan>,
        bytes: &mut Vec<u8>,
        converter: &dyn PhysicalProtoConverterExtension,
    ) -> PlanResult<()> {
        bytes.extend_from_slice(&self.token);
        let Some(ProgramExec { step, .. }) = node.downcast_ref() else {
            return self.fallback.try_encode(node, bytes, converter);
        };
        bytes.extend_from_slice(MAGIC);
        serde_json::to_writer(bytes, step).map_err(|error| execution_error(error.into()))
    }
}
