//! Compresses the columns of a chunk in a block.
//!
//! Most samples are decimal numbers with few digits. They are multiplied by a power of ten and stored as integers, if
//! that gives back every value bit for bit. The codec is pco (<https://github.com/pcodec/pcodec>), in its wrapped
//! format.
//!
//! ```text
//! integers = the varint of each difference (up to 24 values) | pco
//! numbers  = exponent integers | 255 floats         floats = the bytes of each (up to 24 values) | pco
//! ```

use aklight_common::varint::{POWERS_OF_TEN, VarintReader, put_signed, scale_to_integer};
use pco::data_types::Number;
use pco::wrapped::{FileCompressor, FileDecompressor};
use pco::{ChunkConfig, PagingSpec};

/// Up to this many values are stored without pco, whose own metadata would outweigh its gain.
const SHORT_COLUMN: usize = 24;

/// Level 8, the default, takes twice as long, for at most 4 % fewer bytes.
const COMPRESSION_LEVEL: usize = 4;

const NOT_DECIMAL: u8 = 255;

fn compress<T: Number>(values: &[T], out: &mut Vec<u8>) {
    let config = ChunkConfig::default()
        .with_compression_level(COMPRESSION_LEVEL)
        .with_paging_spec(PagingSpec::Exact(vec![values.len()]));
    let file = FileCompressor::default();
    let written = file
        .chunk_compressor(values, &config)
        .and_then(|mut chunk| {
            let out = chunk.write_meta(file.write_header(out)?)?;
            chunk.write_page(0, out)
        });
    written.expect("the configuration is valid, and memory can be written");
}

fn decompress<T: Number>(bytes: &[u8], out: &mut [T]) -> Option<()> {
    let (file, bytes) = FileDecompressor::new(bytes).ok()?;
    let (mut chunk, bytes) = file.chunk_decompressor::<T, _>(bytes).ok()?;
    let progress = chunk
        .page_decompressor(bytes, out.len())
        .ok()?
        .read(out)
        .ok()?;
    (progress.n_processed == out.len()).then_some(())
}

/// Appends the differences between consecutive integers.
pub fn put_differences(values: impl Iterator<Item = i64>, out: &mut Vec<u8>) {
    let mut previous = 0;
    for value in values {
        put_signed(out, value.wrapping_sub(previous));
        previous = value;
    }
}

pub fn put_integers(values: &[i64], out: &mut Vec<u8>) {
    if values.len() <= SHORT_COLUMN {
        put_differences(values.iter().copied(), out)
    } else {
        compress(values, out)
    }
}

/// Fills `out` from the result of [`put_integers`].
pub fn get_integers(bytes: &[u8], out: &mut [i64]) -> Option<()> {
    if out.len() > SHORT_COLUMN {
        return decompress(bytes, out);
    }

    let mut reader = VarintReader::new(bytes);
    let mut previous = 0_i64;
    for value in out {
        previous = previous.wrapping_add(reader.signed()?);
        *value = previous;
    }
    Some(())
}

fn to_decimals(values: &[f64]) -> Option<(u8, Vec<i64>)> {
    let mut exponent = 0;
    for value in values {
        while scale_to_integer(*value, *POWERS_OF_TEN.get(exponent)?).is_none() {
            exponent += 1;
        }
    }
    let integers = values
        .iter()
        .map(|value| scale_to_integer(*value, POWERS_OF_TEN[exponent]));
    Some((exponent as u8, integers.collect::<Option<_>>()?))
}

pub fn put_numbers(values: &[f64], out: &mut Vec<u8>) {
    if let Some((exponent, integers)) = to_decimals(values) {
        out.push(exponent);
        put_integers(&integers, out);
        return;
    }

    out.push(NOT_DECIMAL);
    if values.len() <= SHORT_COLUMN {
        out.extend(values.iter().flat_map(|value| value.to_le_bytes()));
    } else {
        compress(values, out);
    }
}

/// Fills `out` from the result of [`put_numbers`].
pub fn get_numbers(bytes: &[u8], out: &mut [f64]) -> Option<()> {
    match bytes.split_first()? {
        (&NOT_DECIMAL, bytes) if out.len() > SHORT_COLUMN => decompress(bytes, out),
        (&NOT_DECIMAL, bytes) => {
            let (floats, _) = bytes.as_chunks();
            let floats = floats.get(..out.len())?;
            for (value, bytes) in out.iter_mut().zip(floats) {
                *value = f64::from_le_bytes(*bytes);
            }
            Some(())
        }
        (exponent, bytes) => {
            let scale = POWERS_OF_TEN.get(usize::from(*exponent))?;
            let mut integers = vec![0; out.len()];
            get_integers(bytes, &mut integers)?;
            for (value, integer) in out.iter_mut().zip(integers) {
                *value = integer as f64 / scale;
            }
            Some(())
        }
    }
}
