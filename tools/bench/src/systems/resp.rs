//! A parser for the replies of Redis's protocol, version 2.
//!
//! A reply is parsed token by token, so that a long reply needs no buffer of its own.

use anyhow::{Context, Result, bail};
use memchr::memchr;

/// A token of a reply.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Token<'a> {
    /// The beginning of an array, with the number of its elements.
    Array(u64),
    /// A bulk string, which may hold any bytes.
    Bulk(&'a [u8]),
    Number(i64),
    /// A status such as `OK`.
    Status(&'a [u8]),
    /// A null array or a null bulk string.
    Nil,
}

/// Parses the first token. Returns it with its length in bytes, or `None` if it is incomplete.
///
/// # Errors
/// When the server reports an error, or speaks another protocol.
#[inline]
pub fn parse_token(bytes: &[u8]) -> Result<Option<(Token<'_>, usize)>> {
    let Some(end) = memchr(b'\n', bytes) else {
        return Ok(None);
    };
    let line = bytes[..end]
        .strip_suffix(b"\r")
        .context("a line without \\r\\n")?;
    let Some((kind, rest)) = line.split_first() else {
        bail!("an empty line")
    };

    let line_len = end + 1;
    let parsed = match kind {
        b'+' => Token::Status(rest),
        b':' => Token::Number(parse_number(rest)?),
        b'*' | b'$' if rest == b"-1" => Token::Nil,
        b'*' => Token::Array(parse_number(rest)?.try_into()?),
        b'$' => {
            let length = usize::try_from(parse_number(rest)?)?;
            let Some(body) = bytes.get(line_len..line_len + length + 2) else {
                return Ok(None);
            };
            return Ok(Some((Token::Bulk(&body[..length]), line_len + length + 2)));
        }
        b'-' => bail!("the server reports: {}", rest.escape_ascii()),
        _ => bail!("not Redis's protocol: {}", line.escape_ascii()),
    };
    Ok(Some((parsed, line_len)))
}

fn parse_number(digits: &[u8]) -> Result<i64> {
    let (negative, digits) = match digits.strip_prefix(b"-") {
        Some(rest) => (true, rest),
        None => (false, digits),
    };
    let mut value = 0_i64;
    for digit in digits {
        anyhow::ensure!(
            digit.is_ascii_digit(),
            "not a number: {}",
            digits.escape_ascii()
        );
        value = value.wrapping_mul(10) + i64::from(digit - b'0');
    }
    Ok(if negative { -value } else { value })
}

/// Appends a command: an array of bulk strings.
pub fn put_command(out: &mut Vec<u8>, args: &[&[u8]]) {
    out.extend_from_slice(format!("*{}\r\n", args.len()).as_bytes());
    for arg in args {
        put_bulk(out, arg);
    }
}

/// Appends a bulk string.
pub fn put_bulk(out: &mut Vec<u8>, arg: &[u8]) {
    out.extend_from_slice(format!("${}\r\n", arg.len()).as_bytes());
    out.extend_from_slice(arg);
    out.extend_from_slice(b"\r\n");
}
