//! Writes rows as a table, CSV, JSON or Parquet.

use std::io::Write;

use aklight_common::text::is_control_char;
use aklight_protocol::jobs::RowFormat;
use anyhow::Result;
use datafusion::arrow::array::RecordBatch;
use datafusion::arrow::datatypes::SchemaRef;
use datafusion::arrow::util::pretty::pretty_format_batches_with_schema;
use datafusion::arrow::{csv, json};
use datafusion::parquet::arrow::ArrowWriter;
use datafusion::parquet::basic::Compression;
use datafusion::parquet::file::properties::WriterProperties;
use futures::{Stream, StreamExt};

/// The maximum number of rows that are printed in the table format. All of them are held in memory.
const TABLE_ROWS_MAX: usize = 1_000;

/// Writes all rows, and returns their number. A result without columns, such as that of `DROP TABLE`, writes nothing.
pub async fn write(
    schema: SchemaRef,
    mut rows: impl Stream<Item = Result<RecordBatch>> + Unpin,
    format: RowFormat,
    has_header: bool,
    out: &mut (impl Write + Send),
) -> Result<u64> {
    let mut writer = match format {
        _ if schema.fields().is_empty() => return Ok(0),
        RowFormat::Table => OutputWriter::Table(Vec::new(), out),
        RowFormat::Csv => OutputWriter::Csv(Box::new(
            csv::WriterBuilder::new().with_header(has_header).build(out),
        )),
        RowFormat::Json => OutputWriter::Json(
            json::WriterBuilder::new()
                .with_explicit_nulls(true)
                .build(out),
        ),
        RowFormat::Parquet => {
            let properties =
                WriterProperties::builder().set_compression(Compression::ZSTD(Default::default()));
            let writer = ArrowWriter::try_new(out, schema.clone(), Some(properties.build()))?;
            OutputWriter::Parquet(Box::new(writer))
        }
    };

    let mut count = 0;
    while let Some(batch) = rows.next().await {
        let batch = batch?;
        writer.write(&batch, count)?;
        count += batch.num_rows();
    }
    writer.finish(schema, count)?;
    Ok(count as u64)
}

enum OutputWriter<W: Write + Send> {
    Table(Vec<RecordBatch>, W),
    Csv(Box<csv::Writer<W>>),
    Json(json::LineDelimitedWriter<W>),
    Parquet(Box<ArrowWriter<W>>),
}

impl<W: Write + Send> OutputWriter<W> {
    fn write(&mut self, batch: &RecordBatch, rows_before: usize) -> Result<()> {
        match self {
            Self::Table(batches, _) => {
                let remaining = TABLE_ROWS_MAX
                    .saturating_sub(rows_before)
                    .min(batch.num_rows());
                if remaining > 0 {
                    batches.push(batch.slice(0, remaining));
                }
            }
            Self::Csv(writer) => writer.write(batch)?,
            Self::Json(writer) => writer.write(batch)?,
            Self::Parquet(writer) => writer.write(batch)?,
        }
        Ok(())
    }

    fn finish(self, schema: SchemaRef, count: usize) -> Result<()> {
        match self {
            Self::Table(batches, mut out) => {
                let schema = batches.first().map_or(schema, RecordBatch::schema);
                let table = pretty_format_batches_with_schema(schema, &batches)?.to_string();
                writeln!(out, "{}", printable(&table))?;
                if count > TABLE_ROWS_MAX {
                    writeln!(
                        out,
                        "{TABLE_ROWS_MAX} of {count} rows are shown. --output csv prints all of them."
                    )?;
                }
            }
            // An empty batch is written so that a result without rows still gets its header line.
            Self::Csv(mut writer) => writer.write(&RecordBatch::new_empty(schema))?,
            Self::Json(mut writer) => writer.finish()?,
            Self::Parquet(writer) => drop(writer.close()?),
        }
        Ok(())
    }
}

/// Replaces control characters to protect the terminal, because anybody may have written the records that a text
/// quotes.
pub fn printable(text: &str) -> String {
    text.replace(|c| c != '\n' && is_control_char(c), "\u{fffd}")
}

/// Which line breaks end a row.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RowSyntax {
    /// Every line break ends a row.
    Lines,
    /// A line break between quotes does not end a row.
    Csv,
}

/// Splits text into one payload for each row.
pub fn split_records(lines: &[u8], syntax: RowSyntax) -> Vec<&[u8]> {
    let Some(lines) = lines.strip_suffix(b"\n") else {
        return Vec::new();
    };

    let mut is_quoted = false;
    let ends_row = |byte: &u8| {
        if syntax == RowSyntax::Csv && *byte == b'"' {
            is_quoted = !is_quoted;
        }
        *byte == b'\n' && !is_quoted
    };
    lines.split(ends_row).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_break_in_a_field_of_csv_does_not_end_the_record() {
        let lines = b"1,\"a\n\"\"b\"\n\n2,c\n";
        assert_eq!(
            split_records(lines, RowSyntax::Csv),
            [&b"1,\"a\n\"\"b\""[..], b"", b"2,c"]
        );
        assert_eq!(split_records(lines, RowSyntax::Lines).len(), 4);
        assert!(split_records(b"", RowSyntax::Csv).is_empty());
    }
}
