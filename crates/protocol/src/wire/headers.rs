//! Headers as a field of a line: `name=value&name=value`, percent-encoded as in the query of a URL (RFC 3986).

use aklight_common::limits::{HEADER_NAME_BYTES_MAX, HEADERS_MAX};
use aklight_common::record::{RecordAttributes, RecordAttributesBuf};
use percent_encoding::{AsciiSet, CONTROLS, percent_decode, percent_encode};

use super::error::{ErrorCode, WireError};

/// The ASCII characters that are percent-encoded. They either are separators (of fields, names or
/// values) or have another special meaning. Bytes that are not ASCII are always encoded.
const ENCODED: &AsciiSet = &CONTROLS
    .add(b' ')
    .add(b'%')
    .add(b'&')
    .add(b'=')
    .add(b'+')
    .add(b'|')
    .add(b'\\');

/// The field that stands for a null key or payload.
pub(super) const NULL: &[u8] = b"\\0";

/// Appends the headers.
pub(super) fn put(out: &mut Vec<u8>, attributes: RecordAttributes<'_>) {
    for (index, (name, value)) in attributes.headers().enumerate() {
        if index > 0 {
            out.push(b'&');
        }
        out.extend(percent_encode(name.as_bytes(), ENCODED).flat_map(str::bytes));
        out.push(b'=');
        out.extend(percent_encode(value, ENCODED).flat_map(str::bytes));
    }
}

/// Reads headers that [`put`] wrote or a user typed.
///
/// # Errors
/// When the field is malformed.
pub(super) fn read(field: &[u8]) -> Result<RecordAttributesBuf, WireError> {
    let mut attributes = RecordAttributesBuf::default();
    if field.is_empty() {
        return Ok(attributes);
    }

    for (index, header) in field.split(|byte| *byte == b'&').enumerate() {
        if index == HEADERS_MAX {
            let text = format!("a record must have at most {HEADERS_MAX} headers");
            return Err(ErrorCode::TooLarge.with_message(&text));
        }

        let equals = memchr::memchr(b'=', header);
        let (name, value) = header.split_at(equals.unwrap_or(header.len()));
        let name = percent_decode_strict(name)?;
        let value = percent_decode_strict(value.get(1..).unwrap_or_default())?;
        let name = match std::str::from_utf8(&name) {
            Ok(name) if !name.is_empty() && name.len() <= HEADER_NAME_BYTES_MAX => name,
            _ => {
                let text = format!(
                    "headers must have the form name=value&name=value, and a name must be UTF-8 text of 1 to {HEADER_NAME_BYTES_MAX} bytes"
                );
                return Err(ErrorCode::BadCommand.with_message(&text));
            }
        };
        attributes.push(name, &value);
    }
    Ok(attributes)
}

fn percent_decode_strict(text: &[u8]) -> Result<Vec<u8>, WireError> {
    let mut escapes = text.split(|byte| *byte == b'%').skip(1);
    let is_hex_pair = |rest: &[u8]| {
        rest.get(..2)
            .is_some_and(|two| two.iter().all(u8::is_ascii_hexdigit))
    };
    if !escapes.all(is_hex_pair) {
        let text = "in the headers: a percent sign must be followed by two hexadecimal digits; write %25 for a percent sign itself";
        return Err(ErrorCode::BadEscape.with_message(text));
    }
    Ok(percent_decode(text).collect())
}
