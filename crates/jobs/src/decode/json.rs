//! Reads JSON objects. Each is checked, rewritten with the names of the columns, and passed to Arrow's decoder.
//!
//! A field belongs to the column with exactly its name. If there is none, it belongs to a column whose name differs
//! only in case. A text column takes any value as its JSON text.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use datafusion::arrow::array::{AsArray, RecordBatch};
use datafusion::arrow::datatypes::{DataType, Field, Fields, SchemaRef, TimestampMillisecondType};
use datafusion::arrow::json::reader::{Decoder, ReaderBuilder};
use datafusion::common::{exec_datafusion_err, exec_err};
use datafusion::datasource::file_format::file_compression_type::FileCompressionType;
use datafusion::datasource::listing::PartitionedFile;
use datafusion::datasource::physical_plan::{FileOpenFuture, FileOpener};
use datafusion::error::{DataFusionError, Result};
use datafusion_datasource::boundary_stream::AlignedBoundaryStream;
use futures::{StreamExt, TryStreamExt, stream};
use object_store::{ObjectStore, ObjectStoreExt};
use serde::Deserialize;
use serde_json::value::RawValue;

use super::value::{check_time_unit, to_lossless};

/// The fields of an object, with their values as JSON text.
type JsonObject<'a> = BTreeMap<String, &'a RawValue>;

/// The Unix milliseconds of the years 1 to 9999. Arrow decodes other timestamps, but cannot print all of them.
const TIMES_MS: std::ops::Range<i64> = -62_135_596_800_000..253_402_300_800_000;

/// The byte order mark, with which programs on Windows begin a file in UTF-8.
const BYTE_ORDER_MARK: &[u8] = b"\xef\xbb\xbf";

/// The columns of a table, and how they are decoded.
#[derive(Clone)]
pub struct JsonColumns {
    pub all_columns: Fields,
    /// The selected columns.
    pub schema: SchemaRef,
    pub batch_rows: usize,
}

impl JsonColumns {
    /// Decodes the payloads of records. A payload is any number of objects.
    pub fn decode_records<'a>(
        &self,
        payloads: impl ExactSizeIterator<Item = &'a [u8]>,
    ) -> Result<Vec<RecordBatch>> {
        let count = payloads.len();
        let mut rows = Vec::new();
        for payload in payloads {
            let payload = payload.strip_prefix(BYTE_ORDER_MARK).unwrap_or(payload);
            for object in serde_json::Deserializer::from_slice(payload).into_iter() {
                write_object(
                    &mut rows,
                    &object.map_err(invalid)?,
                    self.schema.fields(),
                    &self.all_columns,
                )?;
            }
        }
        self.decode_rows(&rows, count)
    }

    /// Decodes the lines of a built-in table with Arrow's faster reader alone. docs/reference/monitoring.md fixes the
    /// types of their fields.
    pub fn decode_samples<'a>(
        &self,
        lines: impl ExactSizeIterator<Item = &'a [u8]>,
    ) -> Result<Vec<RecordBatch>> {
        let lines: Vec<_> = lines.collect();
        let batches = self.decode_rows(&lines.concat(), lines.len())?;
        let mut times = batches
            .iter()
            .flat_map(RecordBatch::columns)
            .filter_map(AsArray::as_primitive_opt::<TimestampMillisecondType>)
            .flatten()
            .flatten();
        if times.any(|ms| !TIMES_MS.contains(&ms)) {
            return exec_err!("a time is out of range");
        }
        Ok(batches)
    }

    /// Like [`Self::decode_samples`] for one record, with null in each field that does not fit its column.
    pub fn decode_valid_fields(&self, lines: &[u8]) -> Vec<RecordBatch> {
        let decode = |object: &JsonObject<'_>| {
            self.decode_samples(std::iter::once(&serde_json::to_vec(object).ok()?[..]))
                .ok()
        };
        let objects = serde_json::Deserializer::from_slice(lines).into_iter::<JsonObject<'_>>();
        let decode_valid = |mut object: JsonObject<'_>| {
            object.retain(|name, value| {
                self.schema.fields().find(name).is_some()
                    && decode(&[(name.clone(), *value)].into()).is_some()
            });
            decode(&object)
        };
        objects
            .map_while(Result::ok)
            .filter_map(decode_valid)
            .flatten()
            .collect()
    }

    /// `count` is an estimate of the number of rows. The decoder allocates memory for a whole batch.
    fn decode_rows(&self, rows: &[u8], count: usize) -> Result<Vec<RecordBatch>> {
        let builder = ReaderBuilder::new(self.schema.clone())
            .with_batch_size(count.clamp(64, self.batch_rows.max(64)));
        Ok(builder.build(rows)?.collect::<Result<_, _>>()?)
    }
}

/// Reads files. Their objects may also be in arrays.
#[derive(Clone)]
pub struct JsonOpener {
    pub store: Arc<dyn ObjectStore>,
    pub compression: FileCompressionType,
    pub columns: JsonColumns,
}

impl FileOpener for JsonOpener {
    fn open(&self, file: PartitionedFile) -> Result<FileOpenFuture> {
        let opener = self.clone();
        Ok(Box::pin(async move {
            let store = opener.store.clone();
            let path = file.path().clone();
            let chunks = match &file.range {
                Some(range) => {
                    let start = range.start.unsigned_abs();
                    let end = range.end.unsigned_abs();
                    let size = file.object_meta.size;
                    AlignedBoundaryStream::new(store, path, start, end, size, b'\n')
                        .await?
                        .boxed()
                }
                None => store.get(&path).await?.into_stream(),
            };
            let chunks = opener
                .compression
                .convert_stream(chunks.err_into().boxed())?;

            let mut reader = JsonReader::new(opener.columns)?;
            let chunks = chunks.map_ok(Some).chain(stream::iter([Ok(None)]));
            let batches = chunks.map(move |chunk| reader.read(chunk?));
            Ok(batches
                .map_ok(|batches| stream::iter(batches).map(Ok::<_, DataFusionError>))
                .try_flatten()
                .boxed())
        }))
    }
}

/// Converts the bytes of one file to batches.
struct JsonReader {
    columns: JsonColumns,
    decoder: Decoder,
    /// The bytes that are not decoded yet.
    input: Vec<u8>,
    /// The length of the incomplete value at the start of `input` when it was last parsed.
    incomplete_bytes: usize,
}

impl JsonReader {
    fn new(columns: JsonColumns) -> Result<Self> {
        let decoder = ReaderBuilder::new(columns.schema.clone())
            .with_batch_size(columns.batch_rows)
            .build_decoder()?;
        Ok(Self {
            columns,
            decoder,
            input: Vec::new(),
            incomplete_bytes: 0,
        })
    }

    /// Consumes the next chunk, or `None` at the end of the file. Returns the batches that are complete.
    fn read(&mut self, chunk: Option<Bytes>) -> Result<Vec<RecordBatch>> {
        let mut batches = Vec::new();
        let mut rows = Vec::new();
        self.input
            .extend_from_slice(chunk.as_deref().unwrap_or_default());

        // A large value is parsed again only when it has doubled, so that the time stays linear.
        if chunk.is_some() && self.input.len() < 2 * self.incomplete_bytes {
            return Ok(batches);
        }

        let JsonColumns {
            all_columns,
            schema,
            ..
        } = &self.columns;

        // Only whole lines are parsed, because the first part of a number would be a syntax error.
        let end = match chunk {
            Some(_) => memchr::memrchr(b'\n', &self.input).unwrap_or(0),
            None => self.input.len(),
        };
        let lines = &self.input[..end];
        let mut rest = lines
            .strip_prefix(BYTE_ORDER_MARK)
            .unwrap_or(lines)
            .trim_ascii_start();
        while !rest.is_empty() {
            let parsed = if rest.starts_with(b"[") {
                first_value::<Vec<JsonObject<'_>>>(rest)
            } else {
                first_value(rest).map(|(object, rest)| (vec![object], rest))
            };
            let (objects, after) = match parsed {
                Err(error) if error.is_eof() && chunk.is_some() => break,
                parsed => parsed.map_err(invalid)?,
            };
            for object in &objects {
                write_object(&mut rows, object, schema.fields(), all_columns)?;
            }
            rest = after.trim_ascii_start();
        }

        let parsed_bytes = end - rest.len();
        self.input.drain(..parsed_bytes);
        self.incomplete_bytes = self.input.len();

        let mut rows = rows.as_slice();
        loop {
            // The decoder stops consuming input when its batch is full.
            rows = &rows[self.decoder.decode(rows)?..];
            if !rows.is_empty() || chunk.is_none() {
                batches.extend(self.decoder.flush()?);
            }
            if rows.is_empty() {
                return Ok(batches);
            }
        }
    }
}

/// Parses the first JSON value. Returns it and the bytes after it.
fn first_value<'a, T: Deserialize<'a>>(bytes: &'a [u8]) -> serde_json::Result<(T, &'a [u8])> {
    let mut values = serde_json::Deserializer::from_slice(bytes).into_iter();
    let value = values
        .next()
        .unwrap_or_else(|| serde_json::from_slice(bytes))?;
    Ok((value, &bytes[values.byte_offset()..]))
}

fn invalid(error: serde_json::Error) -> DataFusionError {
    exec_datafusion_err!("a row is not a valid JSON object: {error}")
}

/// Writes the fields of an object that belong to the `selected` columns. `all_columns` includes the unselected ones.
fn write_object(
    out: &mut Vec<u8>,
    object: &JsonObject<'_>,
    selected: &Fields,
    all_columns: &Fields,
) -> Result<()> {
    out.push(b'{');
    for (index, column) in selected.iter().enumerate() {
        if index > 0 {
            out.push(b',');
        }
        write_string(out, column.name())?;
        out.push(b':');
        let json = field_of(object, column.name(), all_columns)?.map_or("null", RawValue::get);
        write_value(out, json, column)?;
    }
    out.push(b'}');
    Ok(())
}

fn field_of<'a>(
    object: &JsonObject<'a>,
    column: &str,
    all_columns: &Fields,
) -> Result<Option<&'a RawValue>> {
    if let Some(value) = object.get(column) {
        return Ok(Some(value));
    }
    let mut fields = object
        .iter()
        .filter(|(name, _)| name.eq_ignore_ascii_case(column) && all_columns.find(name).is_none());
    match (fields.next(), fields.next()) {
        (Some((one, _)), Some((other, _))) => exec_err!(
            "both fields {one} and {other} match the column {column}: declare the columns in double quotes, with \
             the case of the fields"
        ),
        (field, _) => Ok(field.map(|(_, value)| *value)),
    }
}

fn write_value(out: &mut Vec<u8>, json: &str, column: &Field) -> Result<()> {
    use DataType::{FixedSizeList, LargeList, LargeUtf8, List, Struct, Utf8, Utf8View};

    match (json.bytes().next().unwrap_or_default(), column.data_type()) {
        (b'n', _) | (b'"', Utf8 | LargeUtf8 | Utf8View) => out.extend_from_slice(json.as_bytes()),
        (_, Utf8 | LargeUtf8 | Utf8View) => write_string(out, json)?,
        (b'{', Struct(fields)) => {
            write_object(
                out,
                &serde_json::from_str(json).map_err(invalid)?,
                fields,
                fields,
            )?;
        }
        (b'[', List(item) | LargeList(item) | FixedSizeList(item, _)) => {
            // An error names the column, because the items have no name of their own.
            let item = Field::new(column.name(), item.data_type().clone(), true);
            let values: Vec<&RawValue> = serde_json::from_str(json).map_err(invalid)?;
            out.push(b'[');
            for (index, value) in values.iter().enumerate() {
                if index > 0 {
                    out.push(b',');
                }
                write_value(out, value.get(), &item)?;
            }
            out.push(b']');
        }
        (b'"', _) => {
            let text: String = serde_json::from_str(json).map_err(invalid)?;
            write_string(out, &to_lossless(&text, column)?)?;
        }
        // A number in a column of dates or times counts whole units.
        (b'-' | b'0'..=b'9', kind) if kind.is_temporal() => {
            check_time_unit(json, column)?;
            write_value(out, json, &Field::new(column.name(), DataType::Int64, true))?;
        }
        (b'-' | b'0'..=b'9', _) => out.extend_from_slice(to_lossless(json, column)?.as_bytes()),
        _ => out.extend_from_slice(json.as_bytes()),
    }
    Ok(())
}

fn write_string(out: &mut Vec<u8>, text: &str) -> Result<()> {
    serde_json::to_writer(out, text).map_err(invalid)
}

#[cfg(test)]
mod tests {
    use datafusion::arrow::array::AsArray;
    use datafusion::arrow::datatypes::{Float64Type, Schema};

    use super::*;

    #[test]
    fn the_rows_do_not_depend_on_where_the_chunks_end() {
        let file = b"{\"N\":-1.5}\n{\n\"n\": 2e1\n}\n\n[{\"n\":3,\"N\":9},{\"n\":4}]\n{\"n\":5}";
        let schema = Arc::new(Schema::new(vec![Field::new("n", DataType::Float64, true)]));
        for chunk_bytes in 1..=file.len() {
            let columns = JsonColumns {
                all_columns: schema.fields().clone(),
                schema: schema.clone(),
                batch_rows: 2,
            };
            let mut reader = JsonReader::new(columns).expect("a reader");
            let mut numbers = Vec::<f64>::new();
            for chunk in file
                .chunks(chunk_bytes)
                .map(|chunk| Some(Bytes::from(chunk)))
                .chain([None])
            {
                for batch in reader.read(chunk).expect("valid") {
                    numbers.extend(
                        batch
                            .column(0)
                            .as_primitive::<Float64Type>()
                            .iter()
                            .flatten(),
                    );
                }
            }
            assert_eq!(numbers, [-1.5, 20.0, 3.0, 4.0, 5.0], "{chunk_bytes}");
        }
    }
}
