//! The fields of commands and replies: they are separated by pipes, and numbers are decimal digits.

use super::error::{ErrorCode, WireError};
use super::escape::escape_into;
use super::headers::NULL;

/// Parses an unsigned decimal integer, without sign or spaces.
pub(super) fn parse_number(field: &[u8], expected: &str) -> Result<u64, WireError> {
    let is_numeric = !field.is_empty() && field.iter().all(u8::is_ascii_digit);
    if is_numeric
        && let Ok(text) = std::str::from_utf8(field)
        && let Ok(number) = text.parse::<u64>()
    {
        return Ok(number);
    }

    Err(ErrorCode::BadNumber.with_message(&format!(
        "'{}' is not {expected}: write a whole number from 0 to {}",
        printable(field),
        u64::MAX
    )))
}

/// The maximum number of decimal digits of a `u64`.
pub(super) const DIGITS_MAX: usize = 20;

/// Returns a buffer with the decimal digits of a number, and the index of the first digit in that
/// buffer. This is faster than a format string.
pub(super) fn format_digits(mut value: u64) -> ([u8; DIGITS_MAX], usize) {
    let mut digits = [0; DIGITS_MAX];
    let mut index = DIGITS_MAX;
    loop {
        index -= 1;
        digits[index] = b'0' + (value % 10) as u8;
        value /= 10;
        if value == 0 {
            return (digits, index);
        }
    }
}

/// Appends a pipe and a key or payload, which may be null.
pub(super) fn put_nullable(out: &mut Vec<u8>, raw: &[u8], is_null: bool) {
    if is_null {
        out.push(b'|');
        out.extend_from_slice(NULL);
    } else {
        put_escaped(out, raw);
    }
}

/// Returns a field as text that can be quoted in an error message: short, printable and without line
/// breaks.
pub(super) fn printable(field: &[u8]) -> String {
    const QUOTED_BYTES_MAX: usize = 40;
    let prefix = &field[..field.len().min(QUOTED_BYTES_MAX)];
    let ellipsis = if prefix.len() < field.len() {
        "…"
    } else {
        ""
    };
    format!("{}{ellipsis}", prefix.escape_ascii())
}

/// Appends fields, separated by pipes.
pub(super) fn put_fields(out: &mut Vec<u8>, fields: &[&[u8]]) {
    for (index, field) in fields.iter().enumerate() {
        if index > 0 {
            out.push(b'|');
        }
        out.extend_from_slice(field);
    }
}

/// Appends a pipe and a field, escaped.
pub(super) fn put_escaped(out: &mut Vec<u8>, field: &[u8]) {
    out.push(b'|');
    escape_into(field, out);
}

/// Splits a line into exactly N fields.
pub(super) fn split_exact<'a, const N: usize>(
    rest: Option<&'a [u8]>,
    syntax: &str,
) -> Result<[&'a [u8]; N], WireError> {
    let mut parts = [&b""[..]; N];
    let mut input = rest
        .into_iter()
        .flat_map(|rest| rest.split(|byte| *byte == b'|'));
    for field in &mut parts {
        *field = input.next().ok_or_else(|| field_count_error(syntax))?;
    }
    if input.next().is_some() {
        return Err(field_count_error(syntax));
    }
    Ok(parts)
}

/// Splits a line into N fields, of which the last may contain the separator `|`.
#[inline]
pub(super) fn split_with_rest<'a, const N: usize>(
    rest: Option<&'a [u8]>,
    syntax: &str,
) -> Result<[&'a [u8]; N], WireError> {
    let mut parts = [&b""[..]; N];
    let mut rest = rest.ok_or_else(|| field_count_error(syntax))?;
    for field in &mut parts[..N - 1] {
        let end = memchr::memchr(b'|', rest).ok_or_else(|| field_count_error(syntax))?;
        *field = &rest[..end];
        rest = &rest[end + 1..];
    }
    parts[N - 1] = rest;
    Ok(parts)
}

pub(super) fn field_count_error(syntax: &str) -> WireError {
    ErrorCode::BadCommand.with_message(&format!("wrong number of fields: the command is {syntax}"))
}
