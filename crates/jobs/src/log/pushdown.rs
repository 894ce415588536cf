//! Filter pushdown: skips the topics and offsets that cannot hold matching rows.
//!
//! The engine applies the filters again, so reading too much is only slow. Reading too little would be a wrong result.
//!
//! `time` is when a sample was measured, but the log's index holds the time of arrival. So this module assumes two
//! things of AKLight's producers. A host's clock is at most [`CLOCK_SKEW_MS_MAX`] ahead of the broker's. The samples of
//! one topic arrive in the order in which they were measured, although they may be arbitrarily late.

use std::ops::{Range, RangeInclusive};
use std::sync::Arc;

use aklight_client::{ConnectionPool, FetchRequest, TopicCount};
use aklight_common::{Offset, PartitionId, Pattern, Topic, series};
use anyhow::Result;
use datafusion::arrow::array::{ArrayRef, AsArray, RecordBatch, RecordBatchOptions, StringArray};
use datafusion::arrow::datatypes::{DataType, Schema};
use datafusion::catalog::Session;
use datafusion::common::{DFSchema, ScalarValue};
use datafusion::logical_expr::expr_rewriter::unnormalize_col;
use datafusion::logical_expr::utils::conjunction;
use datafusion::logical_expr::{BinaryExpr, Expr, Operator};

use super::split::{Sample, TopicColumns, flatten_series_sample};

/// How far a host's clock may be ahead of the broker's, in milliseconds.
const CLOCK_SKEW_MS_MAX: u64 = 5 * 60_000;

/// A sample normally reaches the log within this many milliseconds. A query also finds samples that took longer, but
/// must then read more of the log.
const INGEST_DELAY_MS: u64 = 60_000;

/// If at most this many topics pass a query's filters, each is read separately, which costs one pass over the log's
/// index per topic. Otherwise the table's whole pattern is read.
const SINGLE_TOPICS_MAX: usize = 4;

/// A query with an upper time limit can stop reading early if no topic has late samples. If it reads more than this
/// many topics, it skips that check and reads the log to its end.
const CHECKED_TOPICS_MAX: usize = 1_000;

/// Returns for each topic whether it passes the query's filters on the columns that are the same in all its rows:
/// `topic`, `producer`, `container`, and the name and the labels of a series. For a series, a candidate has one row.
pub fn select_topics(
    state: &dyn Session,
    filters: &[Expr],
    schema: &Schema,
    candidates: &[(Topic, Vec<u8>)],
) -> Result<Vec<bool>> {
    let are_series = candidates
        .iter()
        .all(|(topic, _)| series::parts(topic.as_str()).is_some());
    let is_usable = |filter: &&Expr| {
        !filter.is_volatile()
            && filter
                .column_refs()
                .iter()
                .all(|column| is_constant(schema, &column.name, are_series))
    };
    let usable = filters
        .iter()
        .filter(is_usable)
        .cloned()
        .map(unnormalize_col);
    let Some(filter) = conjunction(usable) else {
        return Ok(vec![true; candidates.len()]);
    };

    let fields: Vec<_> = schema
        .fields()
        .iter()
        .filter(|field| {
            filter
                .column_refs()
                .iter()
                .any(|column| column.name == *field.name())
        })
        .cloned()
        .collect();

    let columns = fields
        .iter()
        .map(|field| constant_column(candidates, field.name()))
        .collect();
    let options = RecordBatchOptions::new().with_row_count(Some(candidates.len()));
    let batch =
        RecordBatch::try_new_with_options(Arc::new(Schema::new(fields)), columns, &options)?;
    let filter = state.create_physical_expr(filter, &DFSchema::try_from(batch.schema())?)?;
    let mask = filter.evaluate(&batch)?.into_array(batch.num_rows())?;
    Ok(mask
        .as_boolean()
        .iter()
        .map(|passes| passes == Some(true))
        .collect())
}

/// Whether the column `name` has the same value in all rows of a topic.
fn is_constant(schema: &Schema, name: &str, are_series: bool) -> bool {
    match name {
        "topic" | "producer" | "container" => true,
        "unit" | "type" | "histogram" => false,
        _ => {
            are_series
                && schema
                    .field_with_name(name)
                    .is_ok_and(|field| *field.data_type() == DataType::Utf8)
        }
    }
}

/// Returns the value of the constant column `name` for each candidate.
fn constant_column(candidates: &[(Topic, Vec<u8>)], name: &str) -> ArrayRef {
    let values = candidates
        .iter()
        .map(|(topic, row)| constant_value(topic, row, name));
    Arc::new(values.collect::<StringArray>())
}

fn constant_value(topic: &Topic, row: &[u8], name: &str) -> Option<String> {
    let columns = TopicColumns::from_topic(topic.as_str());
    match name {
        "topic" => Some(columns.topic.to_owned()),
        "producer" => columns.producer.map(str::to_owned),
        "container" => columns.container.map(str::to_owned),
        _ => flatten_series_sample(row)
            .get(name)?
            .as_str()
            .map(str::to_owned),
    }
}

/// Returns patterns that match `topics`, and only topics of `pattern`. No topic matches two of them.
pub fn narrow<'a>(
    pattern: &Pattern,
    topics: impl Iterator<Item = &'a Topic>,
) -> Result<Vec<Pattern>> {
    let topics: Vec<_> = topics.map(Topic::as_str).collect();
    if topics.len() <= SINGLE_TOPICS_MAX {
        return Ok(topics
            .into_iter()
            .map(Pattern::new)
            .collect::<Result<_, _>>()?);
    }

    let mut common: Vec<_> = topics[0].split('/').collect();
    for topic in &topics {
        if topic.split('/').count() != common.len() {
            return Ok(vec![pattern.clone()]);
        }
        for (common_level, level) in common.iter_mut().zip(topic.split('/')) {
            if *common_level != level {
                *common_level = "+";
            }
        }
    }

    let common = Pattern::new(&common.join("/"))?;
    Ok(Vec::from_iter(pattern.intersection(&common)))
}

/// Returns the Unix milliseconds that the query's filters on the column `time` allow.
pub fn time_range(filters: &[Expr]) -> RangeInclusive<u64> {
    let bounds = || filters.iter().filter_map(time_bound);
    let earliest = bounds().filter(|(op, _)| !matches!(op, Operator::Lt | Operator::LtEq));
    let latest = bounds().filter(|(op, _)| !matches!(op, Operator::Gt | Operator::GtEq));
    let earliest_ms = earliest.map(|(_, ms)| ms).max().unwrap_or(0);
    let latest_ms = latest.map(|(_, ms)| ms).min().unwrap_or(u64::MAX);
    earliest_ms..=latest_ms
}

/// Narrows the range of offsets of each partition, using the query's filters on the column `time`.
pub async fn prune_offsets(
    pool: &ConnectionPool,
    filters: &[Expr],
    topics: &[TopicCount],
    mut offsets: Vec<(PartitionId, Range<u64>)>,
) -> Result<Vec<(PartitionId, Range<u64>)>> {
    // The offsets are not narrowed for a user's own samples, which may be imported in any order and with any time.
    let has_user_samples = topics.iter().any(|count| {
        TopicColumns::from_topic(count.topic.as_str())
            .producer
            .is_none()
    });
    if has_user_samples {
        return Ok(offsets);
    }

    let (earliest, latest) = time_range(filters).into_inner();
    if earliest > 0 {
        let starts = pool
            .offsets_for_time(earliest.saturating_sub(CLOCK_SKEW_MS_MAX))
            .await?;
        for (partition, range) in &mut offsets {
            range.start = range.start.max(starts.get(*partition).0);
        }
    }

    if latest < u64::MAX && topics.len() <= CHECKED_TOPICS_MAX {
        let ends = pool
            .offsets_for_time(latest.saturating_add(INGEST_DELAY_MS))
            .await?;
        for (partition, range) in &mut offsets {
            let end = ends.get(*partition);
            if ends.contains(*partition)
                && end.0 < range.end
                && !has_late_samples(pool, topics, *partition, end, latest).await?
            {
                range.end = end.0;
            }
        }
    }
    Ok(offsets)
}

/// Whether the log may hold late samples of `topics`: measured by the time `ms`, but stored at `offset` or later.
async fn has_late_samples(
    pool: &ConnectionPool,
    topics: &[TopicCount],
    partition: PartitionId,
    offset: Offset,
    ms: u64,
) -> Result<bool> {
    for TopicCount { topic, .. } in topics {
        let request = FetchRequest {
            pattern: Pattern::new(topic.as_str())?,
            offset,
            partition: Some(partition),
            max: 1,
            wait_ms: 0,
        };
        let next = pool.fetch(&request).await?;

        let is_after = |payload| {
            Sample::from_payload(payload).and_then(|sample| sample.ts) > i64::try_from(ms).ok()
        };
        if next
            .messages
            .first()
            .is_some_and(|next| !is_after(&next.payload))
        {
            return Ok(true);
        }
    }
    Ok(false)
}

/// If `filter` compares the column `time` with a constant, returns the operator and the constant in Unix milliseconds.
fn time_bound(filter: &Expr) -> Option<(Operator, u64)> {
    use Operator::{Eq, Gt, GtEq, Lt, LtEq};

    let Expr::BinaryExpr(BinaryExpr {
        left,
        op: op @ (Eq | Gt | GtEq | Lt | LtEq),
        right,
    }) = filter
    else {
        return None;
    };

    let (op, constant) = match (is_time(left), is_time(right)) {
        (true, false) => (*op, right.as_literal()?),
        (false, true) => (op.swap()?, left.as_literal()?),
        _ => return None,
    };
    let ms = match constant {
        ScalarValue::TimestampMillisecond(Some(ms), _) => *ms,
        ScalarValue::TimestampMicrosecond(Some(us), _) => us / 1_000,
        ScalarValue::TimestampNanosecond(Some(ns), _) => ns / 1_000_000,
        _ => return None,
    };
    Some((op, u64::try_from(ms).unwrap_or(0)))
}

/// Whether an expression is the column `time`, possibly with another precision.
fn is_time(expr: &Expr) -> bool {
    match expr {
        Expr::Column(column) => column.name == "time",
        Expr::Cast(cast) => {
            matches!(cast.field.data_type(), DataType::Timestamp(..))
                && matches!(&*cast.expr, Expr::Column(column) if column.name == "time")
        }
        _ => false,
    }
}
