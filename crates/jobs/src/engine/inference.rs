//! Corrects the column types that DataFusion infers from files, and checks declared columns against Parquet and Arrow
//! files. [`crate::decode`] checks the values of CSV and JSON while they are read.

use std::sync::Arc;

use anyhow::{Result, bail, ensure};
use datafusion::arrow::array::AsArray;
use datafusion::arrow::datatypes::{DataType, Field, Schema};
use datafusion::catalog::TableProvider;
use datafusion::datasource::listing::{ListingTable, ListingTableConfig};
use datafusion::prelude::SessionContext;

/// The number of rows of CSV that are searched for leading zeros.
const SAMPLE_ROWS: usize = 10_000;

/// Returns a table over the same CSV or JSON files, in which two kinds of inferred columns hold text: those without
/// any value in the first rows, and those of CSV with a leading zero, such as the postal code 01234.
pub async fn with_text_columns(
    context: &SessionContext,
    table: &ListingTable,
    is_csv: bool,
) -> Result<Arc<dyn TableProvider>> {
    let schema = table.schema();
    let count = schema.fields().len() - table.options().table_partition_cols.len();
    let columns = &schema.fields()[..count];
    let retyped = |is_text: &[bool]| {
        let fields = columns.iter().zip(is_text).map(|(column, is_text)| match is_text {
            true => Field::new(column.name(), DataType::Utf8, true),
            false => Field::clone(column),
        });
        let config = ListingTableConfig::new_with_multi_paths(table.table_paths().clone())
            .with_listing_options(table.options().clone())
            .with_schema(Arc::new(Schema::new(fields.collect::<Vec<_>>())));
        ListingTable::try_new(config).map(Arc::new)
    };
    let mut is_text: Vec<_> = columns.iter().map(|it| it.data_type().is_null()).collect();
    if is_csv && columns.iter().any(|it| it.data_type().is_numeric()) {
        let (state, texts) = (context.state(), retyped(&vec![true; count])?);
        let scan = texts.scan(&state, None, &[], Some(SAMPLE_ROWS)).await?;
        for batch in datafusion::physical_plan::collect(scan, context.task_ctx()).await? {
            for ((is_text, column), texts) in is_text.iter_mut().zip(columns).zip(batch.columns()) {
                let mut texts = texts.as_string::<i32>().iter().flatten();
                *is_text |= column.data_type().is_numeric() && texts.any(has_leading_zero);
            }
        }
    }
    Ok(retyped(&is_text)?)
}

fn has_leading_zero(text: &str) -> bool {
    matches!(text.trim_start_matches('-').as_bytes(), [b'0', b'0'..=b'9', ..])
}

/// Rejects declared columns that would not get the values of the `stored` columns of Parquet or Arrow files.
pub fn check_declared(declared: &Schema, stored: &Schema) -> Result<()> {
    for column in declared.fields() {
        let name = column.name();
        if let Ok(field) = stored.field_with_name(name) {
            let kind = field.data_type();
            let has_fractions = kind.is_numeric() && !kind.is_integer();
            ensure!(
                !(has_fractions && column.data_type().is_integer()),
                "the column {name} has the type {kind} in the files, and an integer would lose its fractions"
            );
        } else if let Some(field) =
            stored.fields().iter().find(|it| it.name().eq_ignore_ascii_case(name))
        {
            bail!(
                "the column {name} is \"{}\" in the files: write it with these quotes",
                field.name()
            );
        }
    }
    Ok(())
}
