//! Decodes CSV and JSON without changing a value.
//!
//! Arrow's readers truncate a value that does not fit its column: 9.99 becomes 9. They also match the fields of JSON by
//! their exact case, although SQL folds column names to lower case. So [`with_exact_scans`] replaces the readers in a
//! plan. A value is then read exactly, or the query fails with the name of the column. [`records`] decides what
//! an invalid record of the log does.
//!
//! The readers are replaced in the process that executes the plan, after it was optimized and sent. Planning and the
//! encoding of plans therefore see only DataFusion's own sources.

mod csv;
mod json;
mod records;
mod value;

use std::sync::Arc;

use datafusion::common::tree_node::{Transformed, TreeNode, TreeNodeRecursion};
use datafusion::datasource::physical_plan::{
    CsvSource, FileOpener, FileScanConfig, FileSource, JsonSource,
};
use datafusion::datasource::projection::{ProjectionOpener, SplitProjection};
use datafusion::datasource::source::DataSourceExec;
use datafusion::datasource::table_schema::TableSchema;
use datafusion::error::Result;
use datafusion::physical_expr::PhysicalExpr;
use datafusion::physical_plan::ExecutionPlan;
use datafusion::physical_plan::metrics::ExecutionPlanMetricsSet;
use datafusion::physical_plan::projection::ProjectionExprs;
use object_store::ObjectStore;

pub use records::InvalidRecords;
use records::{PayloadDecoder, RecordOpener};

use crate::log::LOG_URL;

/// The extension of each kind of compressed file, and its value for the option `format.compression`.
const COMPRESSIONS: [(&str, &str); 4] = [
    (".gz", "gzip"),
    (".zst", "zstd"),
    (".bz2", "bzip2"),
    (".xz", "xz"),
];

/// Divides the name of a file into its name without compression, and the kind of compression.
pub fn split_compression(name: &str) -> (&str, Option<&'static str>) {
    let split = |(extension, kind)| Some((name.strip_suffix(extension)?, Some(kind)));
    COMPRESSIONS
        .into_iter()
        .find_map(split)
        .unwrap_or((name, None))
}

/// Replaces the readers of CSV and JSON in a plan that is ready to be executed. If `invalid` is given, it gets the
/// invalid records of the log, which otherwise fail the plan.
pub fn with_exact_scans(
    plan: Arc<dyn ExecutionPlan>,
    invalid: Option<&Arc<InvalidRecords>>,
) -> Result<Arc<dyn ExecutionPlan>> {
    Ok(plan
        .transform_up(|node| with_exact_scan(node, invalid))?
        .data)
}

/// Replaces the reader of a node if it scans CSV or JSON.
fn with_exact_scan(
    node: Arc<dyn ExecutionPlan>,
    invalid: Option<&Arc<InvalidRecords>>,
) -> Result<Transformed<Arc<dyn ExecutionPlan>>> {
    let scan = node.downcast_ref::<DataSourceExec>();
    let config = scan.and_then(|scan| scan.data_source().downcast_ref::<FileScanConfig>());
    let Some(mut config) = config.filter(|config| needs_exact_reader(config)).cloned() else {
        return Ok(Transformed::no(node));
    };

    // DataFusion's encoding of a plan omits the compression, so a worker derives it from the name of a file.
    let file = config
        .file_groups
        .iter()
        .flat_map(|group| group.iter())
        .next();
    if let Some(kind) = file.and_then(|file| split_compression(file.path().as_ref()).1)
        && !config.file_compression_type.is_compressed()
        && !is_log(&config)
    {
        config.file_compression_type = kind.parse()?;
    }

    config.file_source = Arc::new(CustomDecoderSource {
        inner: config.file_source,
        batch_rows: 1,
        invalid: invalid.cloned(),
    });
    Ok(Transformed::yes(
        DataSourceExec::from_data_source(config) as Arc<dyn ExecutionPlan>
    ))
}

fn is_log(config: &FileScanConfig) -> bool {
    config.object_store_url.as_str().starts_with(LOG_URL)
}

fn needs_exact_reader(config: &FileScanConfig) -> bool {
    let source = &config.file_source;
    source.downcast_ref::<CsvSource>().is_some() || source.downcast_ref::<JsonSource>().is_some()
}

/// A `CsvSource` or `JsonSource` whose files are decoded by this module.
struct CustomDecoderSource {
    inner: Arc<dyn FileSource>,
    /// The number of rows in a batch. DataFusion sets it before it opens a file.
    batch_rows: usize,
    invalid: Option<Arc<InvalidRecords>>,
}

impl FileSource for CustomDecoderSource {
    fn create_file_opener(
        &self,
        store: Arc<dyn ObjectStore>,
        config: &FileScanConfig,
        task: usize,
    ) -> Result<Arc<dyn FileOpener>> {
        let schema = self.table_schema().file_schema();
        let projection = match self.projection() {
            Some(projection) => SplitProjection::new(schema, projection),
            None => SplitProjection::unprojected(self.table_schema()),
        };
        let columns = &projection.file_indices;
        let rows = self.batch_rows;
        let selected = Arc::new(schema.project(columns)?);
        let json = json::JsonColumns {
            all_columns: schema.fields().clone(),
            schema: selected,
            batch_rows: rows,
        };

        let is_log = is_log(config);
        let invalid = self.invalid.clone();
        let opener: Arc<dyn FileOpener> = match self.inner.downcast_ref::<CsvSource>() {
            Some(source) if is_log => {
                let decoder =
                    PayloadDecoder::Csv(csv::CsvRecordDecoder::new(source, columns, rows)?);
                Arc::new(RecordOpener {
                    store,
                    decoder,
                    invalid,
                })
            }
            None if is_log => Arc::new(RecordOpener {
                store,
                decoder: PayloadDecoder::Json(json),
                invalid,
            }),
            Some(source) => Arc::new(csv::CsvOpener::new(
                source, columns, rows, store, config, task,
            )?),
            None => Arc::new(json::JsonOpener {
                store,
                compression: config.file_compression_type,
                columns: json,
            }),
        };
        ProjectionOpener::try_new(projection, opener, schema)
    }

    fn table_schema(&self) -> &TableSchema {
        self.inner.table_schema()
    }

    fn with_batch_size(&self, batch_rows: usize) -> Arc<dyn FileSource> {
        Arc::new(Self {
            inner: self.inner.clone(),
            batch_rows,
            invalid: self.invalid.clone(),
        })
    }

    fn projection(&self) -> Option<&ProjectionExprs> {
        self.inner.projection()
    }

    fn metrics(&self) -> &ExecutionPlanMetricsSet {
        self.inner.metrics()
    }

    fn file_type(&self) -> &str {
        self.inner.file_type()
    }

    fn apply_expressions(
        &self,
        visit: &mut dyn FnMut(&Arc<dyn PhysicalExpr>) -> Result<TreeNodeRecursion>,
    ) -> Result<TreeNodeRecursion> {
        self.inner.apply_expressions(visit)
    }
}
