//! Detects how the CSV or JSON files of a table are written, unless the table's options say so.

use std::collections::HashMap;

use aklight_protocol::jobs::RowFormat;
use anyhow::{Result, bail};
use csv_nose::Sniffer;
use datafusion::datasource::file_format::file_compression_type::FileCompressionType;
use datafusion::datasource::listing::ListingTableUrl;
use datafusion::prelude::SessionContext;
use futures::{StreamExt, TryStreamExt};
use object_store::{ObjectMeta, ObjectStoreExt};

use crate::decode::split_compression;

/// How much of the first file is examined, in bytes.
const SAMPLE_BYTES: usize = 64 << 10;

/// The delimiters that spreadsheets and databases export. The library would also split text at spaces and colons.
const DELIMITERS: &[u8] = b",;\t|";

/// Adds the options with which the files at `location` are read. `format` is that of `STORED AS`.
pub async fn complete_options(
    context: &SessionContext,
    location: &str,
    format: &str,
    options: &mut HashMap<String, String>,
) -> Result<()> {
    let key = match format {
        "CSV" => {
            // A line break in a quoted field may come after any sample. With this option, one task reads a whole file.
            options
                .entry("format.newlines_in_values".to_owned())
                .or_insert("true".to_owned());
            "format.delimiter"
        }
        "JSON" => "format.newline_delimited",
        _ => return Ok(()),
    };

    let url = ListingTableUrl::parse(location)?;
    let state = context.state();
    let store = state.runtime_env().object_store(&url)?;
    let files = url.list_all_files(&state, &*store, "").await?;
    let files = files.try_filter(|file| std::future::ready(file.size > 0));
    // A table may be declared before its files exist. DataFusion reports any other failure when it lists them again.
    let files: Vec<_> = files.try_collect().await.unwrap_or_default();
    let Some(file) = files.first() else {
        return Ok(());
    };

    check_same_compression(&files)?;
    if let (_, Some(kind)) = split_compression(file.location.as_ref()) {
        options
            .entry("format.compression".to_owned())
            .or_insert(kind.to_owned());
    }

    if options.contains_key(key) {
        return Ok(());
    }

    let compression: FileCompressionType = options
        .get("format.compression")
        .map_or("", String::as_str)
        .parse()?;
    let bytes = store
        .get(&file.location)
        .await?
        .into_stream()
        .err_into()
        .boxed();
    let mut chunks = compression.convert_stream(bytes)?;
    let mut sample = Vec::new();
    while sample.len() < SAMPLE_BYTES
        && let Some(chunk) = chunks.try_next().await?
    {
        sample.extend(chunk.iter().take(SAMPLE_BYTES - sample.len()));
    }

    let value = match format {
        "CSV" => detect_delimiter(&sample).map(|delimiter| char::from(delimiter).into()),
        _ => sample
            .trim_ascii_start()
            .starts_with(b"[")
            .then(|| "false".to_owned()),
    };
    if let Some(value) = value {
        options.insert(key.to_owned(), value);
    }
    Ok(())
}

/// Rejects data files with different compressions, because DataFusion would read those of one kind and omit the others.
fn check_same_compression(files: &[ObjectMeta]) -> Result<()> {
    let mut kinds = files.iter().filter_map(|file| {
        let (name, kind) = split_compression(file.location.as_ref());
        RowFormat::from_extension(name).map(|_| (&file.location, kind))
    });
    if let Some((first, kind)) = kinds.next()
        && let Some((other, _)) = kinds.find(|(_, other_kind)| *other_kind != kind)
    {
        bail!(
            "{first} and {other} differ in their compression: put each kind into a directory of its own"
        );
    }
    Ok(())
}

fn detect_delimiter(sample: &[u8]) -> Option<u8> {
    let header = sample.split(|byte| *byte == b'\n').next()?;
    // A delimiter that the first line lacks is a part of the values, such as a decimal comma.
    let mut candidates = DELIMITERS
        .iter()
        .copied()
        .filter(|delimiter| header.contains(delimiter));
    let detected = Sniffer::new()
        .sniff_bytes(sample)
        .ok()
        .map(|metadata| metadata.dialect.delimiter);
    candidates
        .clone()
        .find(|delimiter| Some(*delimiter) == detected)
        .or_else(|| candidates.next())
}
