//! Reads and writes the binary messages between brokers.
//!
//! All numbers are little-endian. Bytes and texts are preceded by their length (`u32`). A message that carries records
//! begins with a CRC-32C of the rest of the message. This checksum keeps corrupt records from being stored, because
//! TCP's own checksum does not detect every corrupt packet. New fields are added only at the end of a message, and
//! readers ignore everything after the fields that they know.

use std::io;

use aklight_common::record::RecordBatch;
use aklight_compression::{decompress, is_compressed};
use aklight_log::BODY_BYTES_MAX;
use bytes::{Buf, BufMut, Bytes, BytesMut};

/// Returns a buffer for a message that starts with a checksum. [`seal`] fills in the checksum after the rest is
/// written.
#[inline]
pub fn with_checksum(capacity: usize) -> BytesMut {
    let mut out = BytesMut::with_capacity(capacity);
    out.put_u32_le(0);
    out
}

/// Completes a message that [`with_checksum`] began, by writing the checksum.
#[inline]
pub fn seal(mut out: BytesMut) -> Bytes {
    let crc = crc32c::crc32c(&out[4..]);
    out[..4].copy_from_slice(&crc.to_le_bytes());
    out.freeze()
}

/// Verifies the checksum at the start of a message, and returns the bytes that follow it.
#[inline]
pub fn verify_checksum(mut message: Bytes) -> io::Result<Bytes> {
    let crc = get_u32(&mut message)?;
    if crc32c::crc32c(&message) != crc {
        return Err(decode_error("its checksum is wrong"));
    }
    Ok(message)
}

/// Writes a record batch: the record count, the first and the last timestamp, and the bytes as they are stored.
#[inline]
pub fn put_record_batch(out: &mut BytesMut, body: &RecordBatch) {
    out.put_u32_le(body.records);
    put_record_batch_tail(out, body);
}

/// Writes a record batch as [`put_record_batch`] does, but without the leading number of records.
#[inline]
pub fn put_record_batch_tail(out: &mut BytesMut, body: &RecordBatch) {
    out.put_u64_le(body.first_time_us);
    out.put_u64_le(body.last_time_us);
    put_bytes(out, body.stored_bytes());
}

/// Decodes a record batch that [`put_record_batch`] has written.
#[inline]
pub fn get_record_batch(message: &mut Bytes) -> io::Result<RecordBatch> {
    let records = get_u32(message)?;
    get_record_batch_tail(message, records)
}

/// Decodes a record batch that [`put_record_batch_tail`] has written.
pub fn get_record_batch_tail(message: &mut Bytes, records: u32) -> io::Result<RecordBatch> {
    let first_time_us = get_u64(message)?;
    let last_time_us = get_u64(message)?;
    let mut bytes = get_bytes(message)?;

    let mut compressed = None;
    if records > 0 && is_compressed(&bytes) {
        let decompressed = decompress(&bytes, BODY_BYTES_MAX)
            .map_err(|_| decode_error("its records cannot be decompressed"))?;
        compressed = Some(std::mem::replace(&mut bytes, decompressed));
    }
    Ok(RecordBatch {
        records,
        first_time_us,
        last_time_us,
        bytes,
        compressed,
    })
}

/// Appends bytes, preceded by their length.
#[inline]
pub fn put_bytes(out: &mut BytesMut, bytes: &[u8]) {
    // The length always fits into a `u32`, because bodies and texts never exceed the maximum message size.
    out.put_u32_le(u32::try_from(bytes.len()).unwrap_or(u32::MAX));
    out.put_slice(bytes);
}

/// Removes bytes that [`put_bytes`] has written from the start of a message.
#[inline]
pub fn get_bytes(message: &mut Bytes) -> io::Result<Bytes> {
    let length = get_u32(message)? as usize;
    if message.len() < length {
        return Err(truncated());
    }
    Ok(message.split_to(length))
}

/// Removes one byte from the start of a message.
#[inline]
pub fn get_u8(message: &mut Bytes) -> io::Result<u8> {
    message.try_get_u8().map_err(|_| truncated())
}

/// Removes a `u32` from the start of a message.
#[inline]
pub fn get_u32(message: &mut Bytes) -> io::Result<u32> {
    message.try_get_u32_le().map_err(|_| truncated())
}

/// Removes a `u64` from the start of a message.
#[inline]
pub fn get_u64(message: &mut Bytes) -> io::Result<u64> {
    message.try_get_u64_le().map_err(|_| truncated())
}

fn truncated() -> io::Error {
    decode_error("it is truncated")
}

/// Returns the error for a message that does not decode.
pub fn decode_error(reason: &str) -> io::Error {
    let text = format!("a message from another broker cannot be decoded: {reason}");
    io::Error::new(io::ErrorKind::InvalidData, text)
}
