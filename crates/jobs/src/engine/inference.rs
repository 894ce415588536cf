//! Infers the columns of CSV and JSON files, and checks declared columns against Parquet and Arrow
//! files. [`crate::decode`] checks the values of CSV and JSON while they are read.

use std::collections::HashMap;
use std::sync::Arc;

use anyhow::{Context, Result, bail, ensure};
use datafusion::arrow::array::AsArray;
use datafusion::arrow::csv::{self, reader::Format};
use datafusion::arrow::datatypes::{DataType, Field, Schema};
use datafusion::catalog::TableProvider;
use datafusion::config::ConfigField;
use datafusion::datasource::file_format::csv::CsvFormat;
use datafusion::datasource::listing::{ListingTable, ListingTableConfig};
use datafusion::prelude::SessionContext;
use futures::{StreamExt, TryStreamExt};
use object_store::ObjectStoreExt;

/// The number of rows of CSV from which the types are inferred, unless an option sets it.
const SAMPLE_ROWS: usize = 10_000;

/// The options of a CSV table that [`with_csv_columns`] applies in place of DataFusion.
pub struct CsvInference {
    sample_rows: usize,
    has_header: Option<String>,
}

impl CsvInference {
    /// Turns off DataFusion's inference of names and types. It divides a file at line breaks, also at some within
    /// quotes, and rejects a header in which a name is repeated.
    pub fn take_from(options: &mut HashMap<String, String>) -> Result<Self> {
        let rows = options.insert("format.schema_infer_max_rec".to_owned(), "0".to_owned());
        let rows = rows.map_or(Ok(SAMPLE_ROWS), |rows| rows.parse());
        Ok(Self {
            sample_rows: rows.context("format.schema_infer_max_rec must be a number of rows")?,
            has_header: options.insert("format.has_header".to_owned(), "false".to_owned()),
        })
    }

    /// Returns a table over the same files that treats their first lines as the user has asked.
    fn restore_header(&self, table: &ListingTable) -> Result<ListingTable> {
        let mut csv_options = csv_format(table)?.options().clone();
        csv_options.set("has_header", self.has_header.as_deref().unwrap_or("true"))?;

        let mut options = table.options().clone();
        options.format = Arc::new(CsvFormat::default().with_options(csv_options));
        let config = ListingTableConfig::new_with_multi_paths(table.table_paths().clone())
            .with_listing_options(options)
            .with_schema(Arc::new(Schema::empty()));
        Ok(ListingTable::try_new(config)?)
    }
}

fn csv_format(table: &ListingTable) -> Result<&CsvFormat> {
    let format = table.options().format.downcast_ref();
    format.context("the files are not CSV")
}

/// Returns a table over the same CSV files, with the types of their first rows. A column holds text if it has no
/// value there, or a number with a leading zero, such as the postal code 01234.
pub async fn with_csv_columns(
    context: &SessionContext,
    table: &ListingTable,
    inference: &CsvInference,
) -> Result<Arc<dyn TableProvider>> {
    let table = &inference.restore_header(table)?;
    let names = column_names(context, table).await?;
    let texts = with_columns(table, names.iter().map(|name| (name, DataType::Utf8)))?;
    let scan = texts
        .scan(&context.state(), None, &[], Some(inference.sample_rows))
        .await?;
    let batches = datafusion::physical_plan::collect(scan, context.task_ctx()).await?;

    let mut writer = csv::WriterBuilder::new()
        .with_header(false)
        .build(Vec::new());
    for batch in &batches {
        writer.write(batch)?;
    }

    let (sample, _) = Format::default().infer_schema(&writer.into_inner()[..], None)?;
    let kinds = (0..names.len()).map(|index| {
        let mut texts = batches
            .iter()
            .flat_map(|batch| batch.column(index).as_string::<i32>())
            .flatten();
        match sample.fields().get(index).map(|field| field.data_type()) {
            Some(kind) if !(kind.is_numeric() && texts.any(has_leading_zero)) => kind.clone(),
            _ => DataType::Utf8,
        }
    });
    with_columns(table, names.iter().zip(kinds))
}

/// Returns a table over the same JSON files, in which the columns without any value in the first rows hold text.
pub fn with_json_columns(table: &ListingTable) -> Result<Arc<dyn TableProvider>> {
    let schema = table.schema();
    let count = schema.fields().len() - table.options().table_partition_cols.len();
    let columns = schema.fields()[..count].iter();
    with_columns(
        table,
        columns.map(|column| (column.name(), column.data_type().clone())),
    )
}

fn with_columns<'a>(
    table: &ListingTable,
    columns: impl Iterator<Item = (&'a String, DataType)>,
) -> Result<Arc<dyn TableProvider>> {
    let fields = columns.map(|(name, kind)| {
        let kind = if kind.is_null() { DataType::Utf8 } else { kind };
        Field::new(name, kind, true)
    });
    let config = ListingTableConfig::new_with_multi_paths(table.table_paths().clone())
        .with_listing_options(table.options().clone())
        .with_schema(Arc::new(Schema::new(fields.collect::<Vec<_>>())));
    Ok(Arc::new(ListingTable::try_new(config)?))
}

/// Returns a distinct name for each field of the first file's header. As in DuckDB, spaces around a name are dropped,
/// an empty name becomes `column0` at the first position, and a second `a` becomes `a_1`.
async fn column_names(context: &SessionContext, table: &ListingTable) -> Result<Vec<String>> {
    let state = context.state();
    let url = &table.table_paths()[0];
    let options = table.options();
    let format = csv_format(table)?;
    let store = state.runtime_env().object_store(url)?;
    let files = url
        .list_all_files(&state, &*store, &options.file_extension)
        .await?;
    let mut files = files.try_filter(|file| std::future::ready(file.size > 0));
    let file = files
        .try_next()
        .await?
        .with_context(|| format!("{url} has no files"))?;

    let bytes = store
        .get(&file.location)
        .await?
        .into_stream()
        .err_into()
        .boxed();
    let chunks = format.read_to_delimited_chunks_from_stream(bytes);
    let (header, _) = format.infer_schema_from_stream(&state, 0, chunks).await?;

    let mut names = Vec::new();
    for (index, field) in header.fields().iter().enumerate() {
        let stem = match field.name().trim() {
            "" => format!("column{index}"),
            name => name.to_owned(),
        };
        let mut name = stem.clone();
        let mut suffix = 0;
        while names.contains(&name) || (name != *field.name() && header.index_of(&name).is_ok()) {
            suffix += 1;
            name = format!("{stem}_{suffix}");
        }
        names.push(name);
    }
    Ok(names)
}

fn has_leading_zero(text: &str) -> bool {
    matches!(
        text.trim_start_matches('-').as_bytes(),
        [b'0', b'0'..=b'9', ..]
    )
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
        } else if let Some(field) = stored
            .fields()
            .iter()
            .find(|field| field.name().eq_ignore_ascii_case(name))
        {
            bail!(
                "the column {name} is \"{}\" in the files: write it with these quotes",
                field.name()
            );
        }
    }
    Ok(())
}
