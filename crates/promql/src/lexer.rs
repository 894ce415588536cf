//! Splits the text of a query into tokens.

use crate::data::MS_MAX;

/// The operators and punctuation marks. Longer ones come first, so that `<=` is not read as `<`.
const SYMBOLS: [&str; 26] = [
    "</", ">/", "==", "!=", "<=", ">=", "=~", "!~", "<", ">", "=", "+", "-", "*", "/", "%", "^",
    "(", ")", "{", "}", "[", "]", ",", ":", "@",
];

/// The units of a duration in milliseconds. `ms` comes before `m`, so that it is not read as `m`.
const UNITS: [(&str, i64); 7] = [
    ("ms", 1),
    ("s", 1_000),
    ("m", 60_000),
    ("h", 3_600_000),
    ("d", 86_400_000),
    ("w", 604_800_000),
    ("y", 31_536_000_000),
];

#[derive(Debug, Clone, PartialEq)]
pub enum Token<'a> {
    /// A name or a keyword.
    Identifier(&'a str),
    /// A number, or a duration such as `5m` in seconds.
    Number(f64),
    Text(String),
    Symbol(&'static str),
    End,
}

/// The reason why a query cannot be split into tokens.
pub struct LexError {
    /// The position in the query, in bytes.
    pub position: usize,
    pub reason: String,
}

/// Splits a query into tokens, and returns each with its byte position. The last token is [`Token::End`].
pub fn tokenize(text: &str) -> Result<Vec<(usize, Token<'_>)>, LexError> {
    let mut tokens = Vec::new();
    let mut rest = text;
    let mut in_brackets = false;
    loop {
        rest = rest.trim_start();
        let position = text.len() - rest.len();
        let error = |reason| LexError { position, reason };
        let (token, length) = match rest.chars().next() {
            None => (Token::End, 0),
            Some('#') => {
                rest = rest.split_once('\n').map_or("", |(_, next_line)| next_line);
                continue;
            }
            Some(quote @ ('"' | '\'' | '`')) => lex_string(rest, quote).map_err(error)?,
            Some('0'..='9' | '.') => lex_number(rest).map_err(error)?,
            // In `[5m:1m]` the colon is punctuation. Elsewhere it is a part of a name.
            Some(first) if is_identifier_char(first) && !(first == ':' && in_brackets) => {
                let length = rest.find(|c| !is_identifier_char(c)).unwrap_or(rest.len());
                (Token::Identifier(&rest[..length]), length)
            }
            Some(other) => match SYMBOLS.into_iter().find(|symbol| rest.starts_with(symbol)) {
                Some(symbol) => (Token::Symbol(symbol), symbol.len()),
                None => return Err(error(format!("unexpected character {other:?}"))),
            },
        };

        match token {
            Token::Symbol("[") => in_brackets = true,
            Token::Symbol("]") => in_brackets = false,
            _ => {}
        }
        tokens.push((position, token));
        if length == 0 {
            return Ok(tokens);
        }
        rest = &rest[length..];
    }
}

fn is_identifier_char(c: char) -> bool {
    c.is_ascii_alphanumeric() || c == '_' || c == ':'
}

/// Reads the number or the duration at the beginning of `rest`. Returns it with its length.
fn lex_number(rest: &str) -> Result<(Token<'static>, usize), String> {
    let mut previous = ' ';
    let is_hex = rest.starts_with("0x") || rest.starts_with("0X");
    let ends = |c: char| {
        let is_exponent = matches!((previous, c), ('e' | 'E', '+' | '-')) && !is_hex;
        previous = c;
        !(c.is_ascii_alphanumeric() || c == '.' || c == '_' || is_exponent)
    };
    let text = &rest[..rest.find(ends).unwrap_or(rest.len())];

    let digits = text.replace('_', "");
    let integer = |digits, radix| {
        u64::from_str_radix(digits, radix)
            .ok()
            .map(|number| number as f64)
    };
    let number = match digits.strip_prefix('0') {
        Some(digits) if is_hex => integer(&digits[1..], 16),
        octal => octal
            .and_then(|digits| integer(digits, 8))
            .or_else(|| digits.parse().ok()),
    };
    let number = number
        .or_else(|| Some(duration_ms(text)? as f64 / 1000.0))
        .ok_or_else(|| format!("{text} is not a number, or a duration such as 1h30m"))?;
    Ok((Token::Number(number), text.len()))
}

/// Parses a duration such as `5m` or `1h30m`, and returns its milliseconds.
#[must_use]
pub fn duration_ms(mut text: &str) -> Option<i64> {
    let mut total = None;
    while !text.is_empty() {
        let (digits, rest) = text.split_at(text.find(|c: char| !c.is_ascii_digit())?);
        let (unit, unit_ms) = UNITS.into_iter().find(|(unit, _)| rest.starts_with(unit))?;
        let ms = digits.parse::<i64>().ok()?.checked_mul(unit_ms)?;
        total = Some(ms.checked_add(total.unwrap_or(0))?);
        text = &rest[unit.len()..];
    }
    total.filter(|ms| *ms <= MS_MAX)
}

/// Reads the string at the beginning of `rest`. Returns it with its length. The escapes are those of Go.
fn lex_string(rest: &str, quote: char) -> Result<(Token<'static>, usize), String> {
    let mut bytes = Vec::new();
    let mut chars = rest[1..].chars();
    loop {
        match chars.next().ok_or("this string has no closing quote")? {
            c if c == quote => break,
            '\\' if quote != '`' => lex_escape(&mut chars, &mut bytes)
                .ok_or("this string has an unknown escape: write \\\\ for a backslash")?,
            c => bytes.extend(c.encode_utf8(&mut [0; 4]).bytes()),
        }
    }
    let text = String::from_utf8(bytes).map_err(|_| "this string is not valid UTF-8")?;
    Ok((Token::Text(text), rest.len() - chars.as_str().len()))
}

fn lex_escape(chars: &mut std::str::Chars<'_>, out: &mut Vec<u8>) -> Option<()> {
    let first = chars.next()?;
    let mut code = |start, digits, radix| {
        (0..digits).try_fold(start, |code: u32, _| {
            Some(code * radix + chars.next()?.to_digit(radix)?)
        })
    };
    match first {
        'x' => out.push(code(0, 2, 16)? as u8),
        '0'..='3' => out.push(code(first.to_digit(8)?, 2, 8)? as u8),
        'u' | 'U' => {
            let digits = if first == 'u' { 4 } else { 8 };
            let character = char::from_u32(code(0, digits, 16)?)?;
            out.extend(character.encode_utf8(&mut [0; 4]).bytes());
        }
        'a' => out.push(0x07),
        'b' => out.push(0x08),
        'f' => out.push(0x0c),
        'n' => out.push(b'\n'),
        'r' => out.push(b'\r'),
        't' => out.push(b'\t'),
        'v' => out.push(0x0b),
        '\\' | '"' | '\'' => out.push(first as u8),
        _ => return None,
    }
    Some(())
}
