//! Escapes of keys and payloads: `\\` backslash, `\n` newline, `\r` carriage return, `\p` pipe.

use std::borrow::Cow;

use aklight_common::byte_scan::has_none;
use memchr::{memchr, memchr3};

/// A backslash that is not followed by `\`, `n`, `r` or `p`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("a backslash must be followed by \\, n, r or p: write \\\\ for a backslash itself")]
pub struct EscapeError;

/// Appends `raw` to `out`, escaped.
pub fn escape_into(raw: &[u8], out: &mut Vec<u8>) {
    if has_none(raw, needs_escape) {
        // Most fields need no escape, so they are checked once and copied once.
        return out.extend_from_slice(raw);
    }

    let mut rest = raw;
    while let Some(index) = find_byte_to_escape(rest) {
        out.extend_from_slice(&rest[..index]);
        out.push(b'\\');
        out.push(match rest[index] {
            b'\n' => b'n',
            b'\r' => b'r',
            b'|' => b'p',
            _ => b'\\',
        });
        rest = &rest[index + 1..];
    }
    out.extend_from_slice(rest);
}

/// Whether a byte must be escaped.
const fn needs_escape(byte: u8) -> bool {
    // A backslash and a pipe differ in only this bit. With the bit set, one comparison finds both.
    const DIFFERENCE: u8 = b'\\' ^ b'|';
    (byte | DIFFERENCE == b'|') | (byte == b'\n') | (byte == b'\r')
}

fn find_byte_to_escape(bytes: &[u8]) -> Option<usize> {
    let first = memchr3(b'\\', b'\n', b'|', bytes);
    let bound = first.unwrap_or(bytes.len());
    memchr(b'\r', &bytes[..bound]).or(first)
}

/// Unescapes a field. The result is borrowed if the field holds no escape.
///
/// # Errors
/// When a backslash does not begin a valid escape.
pub fn unescape(field: &[u8]) -> Result<Cow<'_, [u8]>, EscapeError> {
    if has_none(field, |byte| byte == b'\\') {
        return Ok(Cow::Borrowed(field));
    }
    let mut index = memchr(b'\\', field).unwrap_or(field.len());
    let mut raw = Vec::with_capacity(field.len());
    let mut rest = field;
    loop {
        raw.extend_from_slice(&rest[..index]);
        raw.push(match rest.get(index + 1) {
            Some(b'\\') => b'\\',
            Some(b'n') => b'\n',
            Some(b'r') => b'\r',
            Some(b'p') => b'|',
            _ => return Err(EscapeError),
        });
        rest = &rest[index + 2..];
        match memchr(b'\\', rest) {
            Some(next) => index = next,
            None => {
                raw.extend_from_slice(rest);
                return Ok(Cow::Owned(raw));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn assert_round_trip(raw: &[u8], escaped: &[u8]) {
        let mut out = Vec::new();
        escape_into(raw, &mut out);
        assert_eq!(out, escaped);
        assert_eq!(unescape(escaped).as_deref(), Ok(raw));
    }

    #[test]
    fn four_bytes_are_escaped_and_no_other() {
        assert_round_trip(b"plain \x00\xff", b"plain \x00\xff");
        assert_round_trip(b"a|b\nc\rd\\e", b"a\\pb\\nc\\rd\\\\e");
        assert_round_trip(b"|", b"\\p");
        assert_round_trip(b"\r\n", b"\\r\\n");
        assert_round_trip(b"", b"");
    }

    #[test]
    fn any_other_escape_is_an_error() {
        for bad in [&b"\\x"[..], b"end\\", b"\\\\\\", b"\\P"] {
            assert_eq!(unescape(bad), Err(EscapeError), "{}", bad.escape_ascii());
        }
    }
}
