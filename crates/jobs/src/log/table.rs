//! A table whose rows are records of the log, or samples of the series store. DataFusion scans it like CSV or JSON
//! files. Each of these files is a split, which is a range of records.

use std::sync::Arc;

use aklight_common::{Pattern, series};
use async_trait::async_trait;
use datafusion::arrow::datatypes::SchemaRef;
use datafusion::catalog::{Session, TableProvider};
use datafusion::common::Statistics;
use datafusion::common::stats::Precision;
use datafusion::config::CsvOptions;
use datafusion::datasource::physical_plan::{
    CsvSource, FileGroup, FileScanConfigBuilder, FileSource, JsonSource,
};
use datafusion::datasource::source::DataSourceExec;
use datafusion::execution::object_store::ObjectStoreUrl;
use datafusion::logical_expr::{Expr, TableProviderFilterPushDown, TableType};
use datafusion::physical_plan::ExecutionPlan;

use super::pushdown;
use super::snapshot::{LogSnapshot, PartitionScan, RecordScope};
use super::split::{LineFormat, LogSplit};
use super::store::{LOG_URL, LogStore};
use crate::failure;

/// The assumed size of a value in bytes. The planner compares sizes to choose the build side of a hash join.
const VALUE_BYTES: usize = 16;

/// The assumed number of rows in a split of the series store, for the same choice.
const ROWS_PER_SPLIT: u64 = 10_000;

#[derive(Debug, Clone)]
pub enum PayloadFormat {
    Csv(Box<CsvOptions>),
    Json,
    /// Samples, as docs/reference/monitoring.md describes them. The table has the columns `time`, `topic`, `producer`
    /// and `container`.
    Samples,
}

/// A table over the records of some topics.
#[derive(Debug, Clone)]
pub struct TopicTable {
    /// The patterns of the topics that the table reads. No topic matches two of the patterns.
    pub patterns: Vec<Pattern>,
    pub encoding: PayloadFormat,
    pub schema: SchemaRef,
    /// The view of the log, which determines the offsets that are read.
    pub snapshot: Arc<LogSnapshot>,
    pub scope: RecordScope,
    /// Whether records that do not fit the columns are left out.
    pub skips_invalid: bool,
}

impl TopicTable {
    /// Divides a scan among tasks. Returns the splits of the log that each task reads, and an estimate of the total
    /// number of records.
    async fn plan_tasks(
        &self,
        state: &dyn Session,
        filters: &[Expr],
    ) -> anyhow::Result<(Vec<Vec<LogSplit>>, u64)> {
        let is_metrics = self
            .patterns
            .iter()
            .all(|pattern| pattern.as_str().starts_with("metrics/"));
        if matches!(self.encoding, PayloadFormat::Samples)
            && is_metrics
            && self.scope == RecordScope::All
        {
            return self.plan_series_tasks(state, filters).await;
        }

        let pool = &self.snapshot.pool;
        let mut scans = Vec::new();
        let mut records = 0;
        for pattern in &self.patterns {
            let offsets = self.snapshot.offsets(pattern, self.scope).await?;
            let mut topics = pool.topics(pattern).await?;
            let mut patterns = vec![pattern.clone()];

            // The rows of a scrape have other topics than its record.
            if topics
                .iter()
                .all(|count| series::source(count.topic.as_str()).is_none())
            {
                let candidates: Vec<_> = topics
                    .iter()
                    .map(|count| (count.topic.clone(), Vec::new()))
                    .collect();
                let mut mask =
                    pushdown::select_topics(state, filters, &self.schema, &candidates)?.into_iter();
                topics.retain(|_| mask.next() == Some(true));
                patterns = pushdown::narrow(pattern, topics.iter().map(|count| &count.topic))?;
            }

            records += topics.iter().map(|topic| topic.records).sum::<u64>();
            let offsets = pushdown::prune_offsets(pool, filters, &topics, offsets).await?;
            for pattern in patterns {
                scans.extend(offsets.iter().map(|(id, range)| PartitionScan {
                    pattern: pattern.clone(),
                    partition: *id,
                    offsets: range.clone(),
                }));
            }
        }

        let offsets = scans
            .iter()
            .map(|scan| scan.offsets.end.saturating_sub(scan.offsets.start))
            .sum();
        let format = match &self.encoding {
            PayloadFormat::Csv(_) | PayloadFormat::Json => LineFormat::Records {
                skips_invalid: self.skips_invalid,
            },
            PayloadFormat::Samples => LineFormat::Labelled,
        };
        let tasks = self
            .snapshot
            .assign_splits(format, &scans, state.config().target_partitions());
        Ok((tasks, records.min(offsets)))
    }

    /// Like [`Self::plan_tasks`], for a table of the series store.
    async fn plan_series_tasks(
        &self,
        state: &dyn Session,
        filters: &[Expr],
    ) -> anyhow::Result<(Vec<Vec<LogSplit>>, u64)> {
        let times = pushdown::time_range(filters);
        let tasks = state.config().target_partitions();
        let ranges = self.snapshot.time_ranges(&times, tasks).await?;
        if ranges.is_empty() {
            return Ok((self.snapshot.assign(Vec::new(), tasks), 0));
        }

        let has_other_filters = filters
            .iter()
            .flat_map(Expr::column_refs)
            .any(|column| column.name != "time" && column.name != "value");
        let mut splits = Vec::new();
        for pattern in &self.patterns {
            let mut patterns = vec![pattern.clone()];
            if has_other_filters {
                let candidates = self.snapshot.last_rows(pattern, times.clone()).await?;
                let mask = pushdown::select_topics(state, filters, &self.schema, &candidates)?;
                let selected = candidates
                    .iter()
                    .zip(mask)
                    .filter(|(_, passes)| *passes)
                    .map(|((topic, _), _)| topic);
                patterns = pushdown::narrow(pattern, selected)?;
            }

            for range in &ranges {
                let split = |pattern: &Pattern| LogSplit {
                    format: LineFormat::Labelled,
                    pattern: pattern.clone(),
                    range: range.clone(),
                    account: self.snapshot.pool.restriction().map(str::to_owned),
                };
                splits.extend(patterns.iter().map(split));
            }
        }

        let rows = splits.len() as u64 * ROWS_PER_SPLIT;
        Ok((self.snapshot.assign(splits, tasks), rows))
    }
}

#[async_trait]
impl TableProvider for TopicTable {
    fn schema(&self) -> SchemaRef {
        self.schema.clone()
    }

    fn table_type(&self) -> TableType {
        TableType::Base
    }

    fn supports_filters_pushdown(
        &self,
        filters: &[&Expr],
    ) -> datafusion::error::Result<Vec<TableProviderFilterPushDown>> {
        let support = match self.encoding {
            PayloadFormat::Samples => TableProviderFilterPushDown::Inexact,
            PayloadFormat::Csv(_) | PayloadFormat::Json => TableProviderFilterPushDown::Unsupported,
        };
        Ok(vec![support; filters.len()])
    }

    async fn scan(
        &self,
        state: &dyn Session,
        projection: Option<&[usize]>,
        filters: &[Expr],
        limit: Option<usize>,
    ) -> datafusion::error::Result<Arc<dyn ExecutionPlan>> {
        let (tasks, records) = self
            .plan_tasks(state, filters)
            .await
            .map_err(failure::execution_error)?;
        let source: Arc<dyn FileSource> = match &self.encoding {
            PayloadFormat::Csv(options) => {
                Arc::new(CsvSource::new(self.schema()).with_csv_options((**options).clone()))
            }
            PayloadFormat::Json | PayloadFormat::Samples => {
                Arc::new(JsonSource::new(self.schema()))
            }
        };

        let group = |splits: &Vec<_>| FileGroup::new(splits.iter().map(LogStore::file).collect());
        let bytes = records as usize * self.schema.fields().len() * VALUE_BYTES;
        let statistics = Statistics::new_unknown(&self.schema)
            .with_num_rows(Precision::Inexact(records as usize))
            .with_total_byte_size(Precision::Inexact(bytes));
        let scan = FileScanConfigBuilder::new(ObjectStoreUrl::parse(LOG_URL)?, source)
            .with_file_groups(tasks.iter().map(group).collect())
            .with_statistics(statistics)
            .with_projection_indices(projection.map(<[usize]>::to_vec))?
            .with_limit(limit);
        Ok(DataSourceExec::from_data_source(scan.build()))
    }
}
