//! Resolves table names, and stores the definitions of tables in the log.
//!
//! The newest record of `jobs/tables/NAME` is a [`TableDefinition`]. The record is empty if the table was dropped.
//! Brokers keep that record beyond their retention, where only LAST finds it. Nothing is cached, so a change is seen by
//! the next statement on every host.

use std::collections::BTreeMap;
use std::sync::Arc;

use aklight_client::FetchRequest;
use aklight_common::{Offset, Pattern};
use aklight_protocol::jobs::{KEY, OutputTarget, RowFormat, TABLES, check_name};
use anyhow::{Context, Result, anyhow, bail, ensure};
use datafusion::arrow::array::{ArrayRef, RecordBatch, StringArray};
use datafusion::arrow::datatypes::{DataType, Field, Schema};
use datafusion::arrow::json::reader::infer_json_schema_from_iterator;
use datafusion::catalog::{TableProvider, TableProviderFactory};
use datafusion::common::{DFSchema, TableReference};
use datafusion::config::{ConfigField, CsvOptions};
use datafusion::datasource::listing::ListingTable;
use datafusion::datasource::listing_table_factory::ListingTableFactory;
use datafusion::logical_expr::CreateExternalTable;
use serde::{Deserialize, Serialize};

use super::limits::NESTED_TYPES_MAX;
use super::session::Session;
use super::{dialect, inference};
use crate::decode::split_compression;
use crate::log::{PayloadFormat, RecordScope, TopicTable, builtin};

/// To infer the columns of a JSON table, up to this many records are read from each partition.
const SAMPLE_RECORDS: u64 = 1_000;

/// The definition of a table, from `CREATE EXTERNAL TABLE`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
struct TableDefinition {
    /// Where the rows are stored: a URL, an absolute path, or `aklight:///` followed by a topic pattern.
    location: String,
    /// `CSV`, `JSON`, `PARQUET` or `ARROW`.
    format: String,
    /// The name and the Arrow type of each column. The list is empty if the columns are inferred from the files.
    columns: Vec<(String, String)>,
    /// Whether the columns were inferred from the records of topics.
    is_inferred: bool,
    partitioned_by: Vec<String>,
    options: BTreeMap<String, String>,
}

impl TableDefinition {
    fn schema(&self) -> Result<Schema> {
        let mut fields = Vec::new();
        for (name, kind) in &self.columns {
            // The type parser is recursive, and another account may have written the definition.
            ensure!(
                nesting_depth(kind) <= NESTED_TYPES_MAX,
                "the type of the column {name} is nested too deeply"
            );
            fields.push(Field::new(name, kind.parse::<DataType>()?, true));
        }
        Ok(Schema::new(fields))
    }

    fn pattern(&self) -> Option<Result<Pattern>> {
        let topics = self.location.strip_prefix("aklight:///")?;
        Some(pattern_of(topics).with_context(|| self.location.clone()))
    }
}

/// Returns the greatest depth of the parentheses in the name of a type.
fn nesting_depth(type_name: &str) -> usize {
    let mut depth = 0_usize;
    let mut deepest = 0;
    for character in type_name.chars() {
        match character {
            '(' => depth += 1,
            ')' => depth = depth.saturating_sub(1),
            _ => {}
        }
        deepest = depth.max(deepest);
    }
    deepest
}

/// Parses `topics` as a topic pattern. A trailing slash matches the topic and all topics below it.
pub fn pattern_of(topics: &str) -> Result<Pattern> {
    let is_prefix = topics.is_empty() || topics.ends_with('/');
    let wildcard = if is_prefix { "#" } else { "" };
    Ok(Pattern::new(&format!("{topics}{wildcard}"))?)
}

fn columns_of(schema: &Schema) -> Vec<(String, String)> {
    // `Utf8View` columns are stored as `Utf8`, because string views do not transfer well between workers.
    let kind = |field: &Field| match field.data_type() {
        DataType::Utf8View | DataType::Null => DataType::Utf8.to_string(),
        other => other.to_string(),
    };
    schema
        .fields()
        .iter()
        .map(|field| (field.name().clone(), kind(field)))
        .collect()
}

impl Session {
    /// Resolves a table name to a built-in table, files, or a table that was defined.
    pub(super) async fn table(&self, name: &str) -> Result<Arc<dyn TableProvider>> {
        if let Some(table) = builtin::table(name, &self.snapshot).await? {
            return Ok(Arc::new(table));
        }

        let definition = match OutputTarget::from_location(split_compression(name).0) {
            OutputTarget::File(location) => {
                // The default is Parquet, because a path without an extension is most likely an exported directory.
                let is_text = location.ends_with(".tsv") || location.ends_with(".txt");
                let default_format = if is_text {
                    RowFormat::Csv
                } else {
                    RowFormat::Parquet
                };
                let format = RowFormat::from_extension(&location).unwrap_or(default_format);
                let format = format!("{format:?}").to_uppercase();
                TableDefinition {
                    location: name.to_owned(),
                    format,
                    ..TableDefinition::default()
                }
            }
            _ => {
                let mut definition = self.definition(name).await?.with_context(|| {
                    format!("the table {name} does not exist: `aklight sql \"show tables\"` lists the tables")
                })?;
                match definition.pattern() {
                    Some(pattern) if definition.is_inferred => {
                        self.widen_integers(&mut definition.columns, pattern?)
                            .await?;
                    }
                    Some(_) => {}
                    None => self
                        .engine
                        .files
                        .check_allowed(&self.dir, &definition.location)?,
                }
                definition
            }
        };
        self.provider(&definition).await
    }

    /// Changes inferred integer columns to floating point if fractions have arrived since the table was created.
    /// JavaScript writes 10.0 as 10, so the first records of a column of prices may all look like integers.
    async fn widen_integers(
        &self,
        columns: &mut [(String, String)],
        pattern: Pattern,
    ) -> Result<()> {
        let integer = DataType::Int64.to_string();
        let float = DataType::Float64.to_string();
        if columns.iter().all(|(_, kind)| *kind != integer) {
            return Ok(());
        }

        let objects = self.sample_objects(pattern).await?;
        for (name, kind) in columns.iter_mut().filter(|(_, kind)| *kind == integer) {
            let mut numbers = objects
                .iter()
                .filter_map(|object| object[name.as_str()].as_f64());
            if numbers.any(|number| number.fract() != 0.0) {
                kind.clone_from(&float);
            }
        }
        Ok(())
    }

    async fn definition(&self, name: &str) -> Result<Option<TableDefinition>> {
        let Ok(name) = check_name(name) else {
            return Ok(None);
        };
        let latest = self
            .engine
            .journal
            .latest(&format!("{TABLES}/{name}"))
            .await?;
        Ok(latest.into_iter().next().map(|(_, definition)| definition))
    }

    async fn provider(&self, definition: &TableDefinition) -> Result<Arc<dyn TableProvider>> {
        let schema = definition.schema()?;
        let Some(pattern) = definition.pattern() else {
            return self.file_provider(definition, schema).await;
        };

        let mut given = definition.options.clone();
        let skips_invalid = match given.remove("format.skip_invalid") {
            Some(text) => text
                .to_lowercase()
                .parse::<bool>()
                .context("format.skip_invalid must be true or false")?,
            None => false,
        };
        let encoding = match definition.format.as_str() {
            "JSON" if given.is_empty() => PayloadFormat::Json,
            "CSV" => {
                let mut options = CsvOptions::default();
                for (key, value) in &given {
                    options.set(key.strip_prefix("format.").unwrap_or(key), value)?;
                }
                ensure!(
                    options.has_header != Some(true),
                    "a topic has no header line"
                );
                PayloadFormat::Csv(Box::new(options.with_has_header(false)))
            }
            _ => bail!(
                "a table over topics is STORED AS CSV, or STORED AS JSON with no option but format.skip_invalid"
            ),
        };

        Ok(Arc::new(TopicTable {
            patterns: vec![pattern?],
            encoding,
            schema: schema.into(),
            snapshot: self.snapshot.clone(),
            scope: RecordScope::All,
            skips_invalid,
        }))
    }

    /// Returns a table over files. If `schema` has no columns, they are inferred.
    async fn file_provider(
        &self,
        definition: &TableDefinition,
        schema: Schema,
    ) -> Result<Arc<dyn TableProvider>> {
        let location = self.locate(&definition.location)?;
        let name = TableReference::bare("files");
        let schema = Arc::new(DFSchema::try_from(schema)?);
        let mut command =
            CreateExternalTable::builder(name, location.clone(), &definition.format, schema)
                .build();
        command
            .table_partition_cols
            .clone_from(&definition.partitioned_by);
        command.options.extend(definition.options.clone());

        let context = &self.context;
        let format = definition.format.as_str();
        dialect::complete_options(context, &location, format, &mut command.options).await?;
        let csv_inference = if format == "CSV" && definition.columns.is_empty() {
            Some(inference::CsvInference::take_from(&mut command.options)?)
        } else {
            None
        };

        let table = ListingTableFactory::new()
            .create(&context.state(), &command)
            .await?;
        ensure!(
            !table.schema().fields().is_empty(),
            "{} has no files",
            definition.location
        );
        match (table.downcast_ref::<ListingTable>(), csv_inference) {
            (Some(table), Some(csv)) => inference::with_csv_columns(context, table, &csv).await,
            (Some(table), None) if format == "JSON" && definition.columns.is_empty() => {
                inference::with_json_columns(table)
            }
            _ => Ok(table),
        }
    }

    /// Executes `CREATE EXTERNAL TABLE`. It is idempotent, because a job may be retried.
    pub(super) async fn create_table(&self, command: &CreateExternalTable) -> Result<()> {
        let name = command.name.to_string();
        check_name(&name).map_err(|rule| anyhow!(rule))?;
        let is_taken = ["new", "last"].contains(&&*name)
            || builtin::names().any(|(builtin_name, _)| builtin_name == name);
        ensure!(!is_taken, "the name {name} is reserved");

        let [location] = &command.locations[..] else {
            bail!("a table must have exactly one location")
        };
        let is_secret = |key: &&String| !key.starts_with("format.");
        if let Some(key) = command.options.keys().find(is_secret) {
            bail!(
                "the option {key} is not stored in the log: give S3's settings in the environment"
            );
        }

        let is_topic = location.starts_with("aklight:///");
        let mut definition = TableDefinition {
            location: if is_topic {
                location.clone()
            } else {
                self.locate(location)?
            },
            format: command.file_type.to_uppercase(),
            columns: columns_of(command.schema.as_arrow()),
            is_inferred: false,
            partitioned_by: command.table_partition_cols.clone(),
            options: command.options.clone().into_iter().collect(),
        };
        if definition.columns.is_empty()
            && let Some(pattern) = definition.pattern()
        {
            ensure!(
                definition.format == "JSON",
                "name the columns, as in: {name} (id INT, text VARCHAR)"
            );
            definition.columns = self.infer_columns(pattern?).await?;
            definition.is_inferred = true;
        }

        self.provider(&definition).await?;
        if matches!(definition.format.as_str(), "PARQUET" | "ARROW")
            && !definition.columns.is_empty()
        {
            let undeclared = TableDefinition {
                columns: Vec::new(),
                ..definition.clone()
            };
            // A table may be declared before its files exist.
            if let Ok(files) = self.provider(&undeclared).await {
                inference::check_declared(&definition.schema()?, &files.schema())?;
            }
        }

        match self.definition(&name).await? {
            Some(existing) if existing == definition || command.if_not_exists => return Ok(()),
            Some(_) if !command.or_replace => {
                bail!("the table {name} exists: use CREATE OR REPLACE EXTERNAL TABLE")
            }
            _ => {}
        }

        self.engine
            .journal
            .write(&format!("{TABLES}/{name}"), &definition)
            .await?;
        Ok(())
    }

    /// Returns the JSON objects among the first records of each partition.
    async fn sample_objects(&self, pattern: Pattern) -> Result<Vec<serde_json::Value>> {
        let mut objects = Vec::new();
        for (id, offsets) in self.snapshot.offsets(&pattern, RecordScope::All).await? {
            let request = FetchRequest {
                pattern: pattern.clone(),
                offset: Offset(offsets.start),
                partition: Some(id),
                max: SAMPLE_RECORDS,
                wait_ms: 0,
            };
            let records = self.snapshot.pool.fetch(&request).await?.messages;
            let values = records
                .iter()
                .filter_map(|record| serde_json::from_slice(&record.payload).ok());
            objects.extend(values.filter(serde_json::Value::is_object));
        }
        Ok(objects)
    }

    async fn infer_columns(&self, pattern: Pattern) -> Result<Vec<(String, String)>> {
        let objects = self.sample_objects(pattern.clone()).await?;
        ensure!(
            !objects.is_empty(),
            "{pattern} has no JSON objects yet: name the columns"
        );
        let schema = infer_json_schema_from_iterator(objects.into_iter().map(Ok))?;
        Ok(columns_of(&schema))
    }

    /// Executes `DROP TABLE`. The records and files of the table stay.
    pub(super) async fn drop_table(&self, name: &str, if_exists: bool) -> Result<()> {
        if self.definition(name).await?.is_some() {
            self.snapshot
                .pool
                .produce(&format!("{TABLES}/{name}"), KEY, b"")
                .await?;
        } else {
            ensure!(if_exists, "the table {name} was not defined");
        }
        Ok(())
    }

    /// Returns the result of `SHOW TABLES`.
    pub(super) async fn list_tables(&self) -> Result<RecordBatch> {
        let mut rows: Vec<_> = builtin::names()
            .map(|(name, topics)| [name, "built in".into(), topics])
            .collect();
        let definitions = Pattern::new(&format!("{TABLES}/+"))?;
        for record in self.snapshot.pool.last(&definitions).await? {
            if let Ok(TableDefinition {
                location, format, ..
            }) = serde_json::from_slice(&record.payload)
            {
                let name = record.topic.levels().last().unwrap_or_default();
                rows.push([name.into(), format, location]);
            }
        }

        let column = |index: usize| -> ArrayRef {
            Arc::new(StringArray::from_iter_values(
                rows.iter().map(|row| &row[index]),
            ))
        };
        Ok(RecordBatch::try_from_iter([
            ("name", column(0)),
            ("format", column(1)),
            ("location", column(2)),
        ])?)
    }
}
