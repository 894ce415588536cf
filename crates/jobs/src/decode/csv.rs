//! Reads CSV as text with DataFusion's reader, and converts each column exactly.

use std::sync::Arc;

use datafusion::arrow::array::{
    ArrayRef, AsArray, Decimal128Array, RecordBatch, RecordBatchOptions, StringArray,
};
use datafusion::arrow::compute::kernels::cast_utils::parse_decimal;
use datafusion::arrow::compute::{CastOptions, cast_with_options};
use datafusion::arrow::csv::ReaderBuilder;
use datafusion::arrow::csv::reader::Format;
use datafusion::arrow::datatypes::{DataType, Decimal128Type, Field, Schema, SchemaRef};
use datafusion::common::{exec_err, internal_datafusion_err};
use datafusion::config::CsvOptions;
use datafusion::datasource::listing::PartitionedFile;
use datafusion::datasource::physical_plan::{
    CsvSource, FileOpenFuture, FileOpener, FileScanConfig, FileSource,
};
use datafusion::error::Result;
use datafusion::physical_plan::projection::ProjectionExprs;
use futures::{StreamExt, TryStreamExt};
use object_store::ObjectStore;

use super::value::{to_lossless, type_mismatch};

pub struct CsvOpener {
    /// Reads the selected columns as text.
    rows: Arc<dyn FileOpener>,
    /// Reads the first line, if the files have a header.
    header: Option<Arc<dyn FileOpener>>,
    all_columns: SchemaRef,
    /// The selected columns.
    schema: SchemaRef,
}

impl CsvOpener {
    /// Creates an opener for the columns with these indexes. It uses the options of `source`.
    pub fn new(
        source: &CsvSource,
        columns: &[usize],
        batch_rows: usize,
        store: Arc<dyn ObjectStore>,
        config: &FileScanConfig,
        task: usize,
    ) -> Result<Self> {
        let all_columns = source.table_schema().file_schema().clone();
        let texts = as_texts(&all_columns);

        let options = options_of(source);
        let rows = CsvSource::new(texts.clone())
            .with_csv_options(options.clone())
            .try_pushdown_projection(&ProjectionExprs::from_indices(columns, &texts))?
            .ok_or_else(|| internal_datafusion_err!("the columns of CSV cannot be selected"))?;

        let opener = |source: &dyn FileSource, rows| {
            source
                .with_batch_size(rows)
                .create_file_opener(store.clone(), config, task)
        };
        let rows = opener(&*rows, batch_rows)?;
        let header = if source.has_header() {
            let header_as_row = CsvOptions {
                has_header: Some(false),
                ..options
            };
            let lines = CsvSource::new(texts).with_csv_options(header_as_row);
            Some(opener(&lines, 1)?)
        } else {
            None
        };
        Ok(Self {
            rows,
            header,
            schema: all_columns.project(columns)?.into(),
            all_columns,
        })
    }
}

/// Returns the options of `source` that determine how a file is divided into rows and fields.
fn options_of(source: &CsvSource) -> CsvOptions {
    CsvOptions {
        has_header: Some(source.has_header()),
        delimiter: source.delimiter(),
        quote: source.quote(),
        terminator: source.terminator(),
        escape: source.escape(),
        comment: source.comment(),
        truncated_rows: Some(source.truncate_rows()),
        ..CsvOptions::default()
    }
}

impl FileOpener for CsvOpener {
    fn open(&self, file: PartitionedFile) -> Result<FileOpenFuture> {
        let is_first_part = file.range.as_ref().is_none_or(|range| range.start == 0);
        let header = match &self.header {
            Some(opener) if is_first_part => Some(opener.open(file.clone())?),
            _ => None,
        };
        let path = file.path().to_string();
        let rows = self.rows.open(file)?;
        let all_columns = self.all_columns.clone();
        let schema = self.schema.clone();
        Ok(Box::pin(async move {
            if let Some(header) = header
                && let Some(header) = header.await?.try_next().await?
            {
                check_header(&header, &all_columns, &path)?;
            }
            Ok(rows
                .await?
                .map(move |texts| convert(&texts?, &schema))
                .boxed())
        }))
    }
}

/// Decodes the payloads of records. A payload is any number of lines without a header.
#[derive(Clone)]
pub struct CsvRecordDecoder {
    format: Format,
    /// `None` if the table has an escape character.
    plain_quoting: Option<PlainQuoting>,
    terminator: u8,
    texts: SchemaRef,
    columns: Vec<usize>,
    /// The selected columns.
    schema: SchemaRef,
    batch_rows: usize,
}

/// The characters that begin and end a quoted field in CSV without an escape character.
#[derive(Clone, Copy)]
struct PlainQuoting {
    delimiter: u8,
    quote: u8,
}

impl CsvRecordDecoder {
    /// Creates a decoder for the columns with these indexes. It uses the options of `source`.
    pub fn new(source: &CsvSource, columns: &[usize], batch_rows: usize) -> Result<Self> {
        let mut format = Format::default()
            .with_delimiter(source.delimiter())
            .with_quote(source.quote())
            .with_truncated_rows(source.truncate_rows());
        if let Some(escape) = source.escape() {
            format = format.with_escape(escape);
        }
        if let Some(comment) = source.comment() {
            format = format.with_comment(comment);
        }
        if let Some(terminator) = source.terminator() {
            format = format.with_terminator(terminator);
        }

        let all_columns = source.table_schema().file_schema();
        Ok(Self {
            format,
            plain_quoting: source.escape().is_none().then_some(PlainQuoting {
                delimiter: source.delimiter(),
                quote: source.quote(),
            }),
            terminator: source.terminator().unwrap_or(b'\n'),
            texts: as_texts(all_columns),
            columns: columns.to_vec(),
            schema: all_columns.project(columns)?.into(),
            batch_rows,
        })
    }

    pub fn decode<'a>(
        &self,
        payloads: impl ExactSizeIterator<Item = &'a [u8]>,
    ) -> Result<Vec<RecordBatch>> {
        let rows = payloads.len().clamp(1, self.batch_rows);
        let mut lines = Vec::new();
        for payload in payloads {
            // Later records would become a part of the quoted field.
            if self
                .plain_quoting
                .is_some_and(|quoting| is_quote_open(payload, quoting))
            {
                return exec_err!("a quoted field is not closed");
            }
            lines.extend_from_slice(payload);
            lines.push(self.terminator);
        }

        let reader = ReaderBuilder::new(self.texts.clone())
            .with_format(self.format.clone())
            .with_projection(self.columns.clone())
            .with_batch_size(rows)
            .build_buffered(&lines[..])?;
        reader.map(|texts| convert(&texts?, &self.schema)).collect()
    }
}

fn as_texts(columns: &Schema) -> SchemaRef {
    let texts = columns
        .fields()
        .iter()
        .map(|column| Field::new(column.name(), DataType::Utf8, true));
    Arc::new(Schema::new(texts.collect::<Vec<_>>()))
}

/// Whether CSV ends within a quoted field. A quote in the middle of another field is an ordinary character.
fn is_quote_open(csv: &[u8], quoting: PlainQuoting) -> bool {
    let PlainQuoting { delimiter, quote } = quoting;
    let mut last_closing = None;
    let mut is_open = false;
    for position in memchr::memchr_iter(quote, csv) {
        if is_open {
            last_closing = Some(position);
            is_open = false;
        } else {
            let previous = position.checked_sub(1);
            let starts_field =
                previous.is_none_or(|previous| [delimiter, b'\n'].contains(&csv[previous]));
            is_open = starts_field || previous == last_closing;
        }
    }
    is_open
}

/// Rejects a file whose header has a column of the table at another position. Fields are matched by their position, so
/// that column would get the values of another.
fn check_header(header: &RecordBatch, table: &Schema, path: &str) -> Result<()> {
    let names: Vec<_> = header
        .columns()
        .iter()
        .map(|column| first_text(column).unwrap_or_default())
        .collect();

    for (position, (column, name)) in (1..).zip(table.fields().iter().zip(&names)) {
        let is_column = |name: &String| name.trim().eq_ignore_ascii_case(column.name().trim());
        if !is_column(name) && names.iter().any(is_column) {
            return exec_err!(
                "the column {} is number {position} in the table, but the header of {path} is {}: the table and all \
                 its files must have the columns in the same order",
                column.name(),
                names.join(", ")
            );
        }
    }
    Ok(())
}

/// Returns the first text of a column that is not null.
fn first_text(column: &ArrayRef) -> Option<String> {
    column
        .as_string::<i32>()
        .iter()
        .flatten()
        .next()
        .map(str::to_owned)
}

fn convert(texts: &RecordBatch, schema: &SchemaRef) -> Result<RecordBatch> {
    let columns = texts
        .columns()
        .iter()
        .zip(schema.fields())
        .map(|(texts, column)| convert_column(texts, column))
        .collect::<Result<_>>()?;
    // A batch of `count(*)` has no columns.
    let options = RecordBatchOptions::new().with_row_count(Some(texts.num_rows()));
    Ok(RecordBatch::try_new_with_options(
        schema.clone(),
        columns,
        &options,
    )?)
}

fn convert_column(texts: &ArrayRef, column: &Field) -> Result<ArrayRef> {
    let texts = texts.as_string::<i32>();
    // Most columns need no check of each value, and one search through all their bytes shows that.
    let lacks = |byte| memchr::memchr(byte, texts.value_data()).is_none();
    let lacks_exponents = || lacks(b'e') && lacks(b'E');
    let cast = |texts: &StringArray| {
        let strict = CastOptions {
            safe: false,
            ..CastOptions::default()
        };
        cast_with_options(texts, column.data_type(), &strict)
            .map_err(|error| type_mismatch(column, error))
    };

    match *column.data_type() {
        DataType::Utf8 | DataType::Utf8View => cast(texts),
        DataType::Timestamp(..) if lacks(b'.') => cast(texts),
        ref kind if kind.is_integer() && lacks(b'.') && lacks_exponents() => cast(texts),
        // The parser of Arrow's CSV reader does not allocate for each value, as its cast to decimals does.
        DataType::Decimal128(precision, scale) => {
            let is_plain = lacks_exponents();
            let digits = usize::try_from(scale).unwrap_or(0);
            let parse = |text: &str| {
                let fits = is_plain
                    && text.len() > digits
                    && text.as_bytes()[text.len() - digits - 1] == b'.';
                let text = if fits {
                    text.into()
                } else {
                    to_lossless(text, column)?
                };
                parse_decimal::<Decimal128Type>(&text, precision, scale)
                    .map_err(|error| type_mismatch(column, error))
            };
            let numbers = texts
                .iter()
                .map(|text| text.map(parse).transpose())
                .collect::<Result<Decimal128Array>>()?;
            Ok(Arc::new(
                numbers.with_precision_and_scale(precision, scale)?,
            ))
        }
        _ => {
            let values = texts
                .iter()
                .map(|text| text.map(|text| to_lossless(text, column)).transpose());
            cast(&values.collect::<Result<StringArray>>()?)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_quote_that_begins_a_field_can_stay_open() {
        let quoting = PlainQuoting {
            delimiter: b',',
            quote: b'\'',
        };
        for open in ["1,'a", "'", "1,'a''b", "5' disk,'a,b"] {
            assert!(is_quote_open(open.as_bytes(), quoting), "{open}");
        }
        for closed in ["1,a", "1,'a'", "'a''b',''", "5' disk,1"] {
            assert!(!is_quote_open(closed.as_bytes(), quoting), "{closed}");
        }
    }
}
