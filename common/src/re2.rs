//! Translates regular expressions from the syntax of Go (<https://pkg.go.dev/regexp/syntax>), which Prometheus uses,
//! to that of the crates `regex` and `regex-lite`.
//!
//! The two differ in details. In Go, a brace that begins no repetition is a literal, a class has no set operations and
//! no nested classes, `\Q…\E` quotes, and `\d`, `\s`, `\w` and `\b` cover only ASCII.

use std::fmt::Write as _;

/// Go's limit for the count of a repetition.
const REPETITIONS_MAX: u32 = 1000;

/// Whether the groups of an expression capture their text.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum GroupMode {
    /// They capture as written.
    Capturing,
    /// None captures, which makes a search cheaper.
    NonCapturing,
}

/// Why Go would not accept an expression. The library finds further errors in the translation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum SyntaxError {
    /// A backslash is followed by nothing, or by a character that has no meaning there.
    #[error("invalid escape sequence")]
    Escape,
    /// A class has no end.
    #[error("missing closing ]")]
    UnclosedClass,
    /// A parenthesis has no partner.
    #[error("unbalanced parentheses")]
    Parentheses,
    /// A group begins with an unknown flag, or is a look-around.
    #[error(
        "invalid or unsupported group: the flags are i, m, s and U, and there is no look-around"
    )]
    Group,
    /// A repetition has too high a count.
    #[error("a repetition may have a count of at most {REPETITIONS_MAX}")]
    Repetition,
}

/// Returns the expression in the syntax of the libraries. Its length is at most a fixed multiple of that of `text`.
///
/// # Errors
/// If `text` is not valid in Go.
pub fn translate(text: &str, groups: GroupMode) -> Result<String, SyntaxError> {
    let mut translator = Translator {
        rest: text,
        out: String::with_capacity(text.len()),
    };
    let mut depth = 0_usize;
    while let Some(character) = translator.next_char() {
        match character {
            '\\' => translator.escape()?,
            '[' => translator.class()?,
            '{' => translator.repetition()?,
            '(' => {
                translator.group(groups)?;
                depth += 1;
            }
            ')' => {
                depth = depth.checked_sub(1).ok_or(SyntaxError::Parentheses)?;
                translator.out.push(')');
            }
            '}' | ']' => translator.put_literal(character),
            _ => translator.out.push(character),
        }
    }

    if depth > 0 {
        return Err(SyntaxError::Parentheses);
    }
    Ok(translator.out)
}

/// Like [`translate`], for an expression that must match a whole text. Its dot also matches a newline, as in
/// Prometheus.
///
/// # Errors
/// If `text` is not valid in Go.
pub fn translate_anchored(text: &str, groups: GroupMode) -> Result<String, SyntaxError> {
    Ok(format!("^(?s:{})$", translate(text, groups)?))
}

struct Translator<'a> {
    rest: &'a str,
    out: String,
}

impl<'a> Translator<'a> {
    fn next_char(&mut self) -> Option<char> {
        let character = self.rest.chars().next()?;
        self.rest = &self.rest[character.len_utf8()..];
        Some(character)
    }

    /// Skips `prefix` if the rest begins with it.
    fn skip(&mut self, prefix: &str) -> bool {
        let rest = self.rest.strip_prefix(prefix);
        self.rest = rest.unwrap_or(self.rest);
        rest.is_some()
    }

    fn take_while(&mut self, predicate: impl Fn(char) -> bool) -> &'a str {
        let end = self.rest.find(|character| !predicate(character));
        let (taken, rest) = self.rest.split_at(end.unwrap_or(self.rest.len()));
        self.rest = rest;
        taken
    }

    fn put_literal(&mut self, character: char) {
        if character.is_ascii() && !character.is_ascii_alphanumeric() {
            // Writing to a string cannot fail.
            let _ = write!(self.out, r"\x{:02X}", u32::from(character));
        } else {
            self.out.push(character);
        }
    }

    /// Translates what follows an opening parenthesis.
    fn group(&mut self, groups: GroupMode) -> Result<(), SyntaxError> {
        let name = if self.skip("?P<") || self.skip("?<") {
            let name = self.take_while(|next| next.is_ascii_alphanumeric() || next == '_');
            if name.is_empty() || !self.skip(">") {
                return Err(SyntaxError::Group);
            }
            Some(name)
        } else if self.skip("?") {
            let flags = self.take_while(|next| "imsU-".contains(next));
            if !self.rest.starts_with([':', ')']) {
                return Err(SyntaxError::Group);
            }
            self.out += "(?";
            self.out += flags;
            return Ok(());
        } else {
            None
        };

        match (groups, name) {
            (GroupMode::NonCapturing, _) => self.out += "(?:",
            (GroupMode::Capturing, Some(name)) => self.out += &format!("(?P<{name}>"),
            (GroupMode::Capturing, None) => self.out.push('('),
        }
        Ok(())
    }

    /// Translates what follows an opening brace.
    fn repetition(&mut self) -> Result<(), SyntaxError> {
        let start = self.rest;
        let counts = self.take_while(|next| next.is_ascii_digit() || next == ',');
        let (min, max) = counts.split_once(',').unwrap_or((counts, ""));
        let is_count = |text: &str| {
            text == "0" || !(text.is_empty() || text.starts_with('0') || text.contains(','))
        };
        if !is_count(min) || !(max.is_empty() || is_count(max)) || !self.skip("}") {
            self.rest = start;
            self.put_literal('{');
            return Ok(());
        }

        let is_allowed = |text: &str| {
            text.is_empty()
                || text
                    .parse()
                    .is_ok_and(|count: u32| count <= REPETITIONS_MAX)
        };
        if !is_allowed(min) || !is_allowed(max) {
            return Err(SyntaxError::Repetition);
        }
        self.out += &format!("{{{counts}}}");
        Ok(())
    }

    /// Translates what follows a backslash outside a class.
    fn escape(&mut self) -> Result<(), SyntaxError> {
        let assertions = [
            ("A", r"\A"),
            ("z", r"\z"),
            ("b", r"(?-u:\b)"),
            ("B", r"(?-u:\B)"),
        ];
        for (letter, assertion) in assertions {
            if self.skip(letter) {
                self.out += assertion;
                return Ok(());
            }
        }

        if self.skip("Q") {
            let (quoted, rest) = self.rest.split_once(r"\E").unwrap_or((self.rest, ""));
            self.rest = rest;
            for character in quoted.chars() {
                self.put_literal(character);
            }
        } else if let Some(class) = self.escaped_class()? {
            self.out += &format!("[{class}]");
        } else {
            let character = self.escaped_char().ok_or(SyntaxError::Escape)?;
            self.put_literal(character);
        }
        Ok(())
    }

    /// If a backslash begins a class such as `\d`, returns it as the content of brackets.
    fn escaped_class(&mut self) -> Result<Option<String>, SyntaxError> {
        let perl_classes = [
            ("d", "[:digit:]"),
            ("D", "[:^digit:]"),
            ("w", "[:word:]"),
            ("W", "[:^word:]"),
            // Unlike `[:space:]`, it does not have the vertical tab.
            ("s", r"\t\n\f\r\x20"),
            ("S", r"\x00-\x08\x0B\x0E-\x1F\x21-\x{10FFFF}"),
        ];
        for (letter, class) in perl_classes {
            if self.skip(letter) {
                return Ok(Some(class.to_owned()));
            }
        }

        let mut is_negated = self.rest.starts_with('P');
        if !self.skip("p") && !self.skip("P") {
            return Ok(None);
        }
        let name = if self.skip("{") {
            is_negated ^= self.skip("^");
            let name = self.take_while(|next| next.is_ascii_alphabetic() || next == '_');
            self.skip("}").then(|| name.to_owned())
        } else {
            self.next_char()
                .filter(char::is_ascii_alphabetic)
                .map(String::from)
        };
        let name = name.ok_or(SyntaxError::Escape)?;
        let letter = if is_negated { 'P' } else { 'p' };
        Ok(Some(format!(r"\{letter}{{{name}}}")))
    }

    /// Returns the character that an escape sequence stands for. Its backslash has been read.
    fn escaped_char(&mut self) -> Option<char> {
        let is_octal = |byte: &u8| (b'0'..=b'7').contains(byte);
        let octal_digits = self.rest.bytes().take(3).take_while(is_octal).count();
        // A single digit other than 0 would be a back reference.
        if octal_digits > 1 || self.rest.starts_with('0') {
            let (digits, rest) = self.rest.split_at(octal_digits);
            self.rest = rest;
            return char::from_u32(u32::from_str_radix(digits, 8).ok()?);
        }

        match self.next_char()? {
            'a' => Some('\x07'),
            'f' => Some('\x0C'),
            'n' => Some('\n'),
            'r' => Some('\r'),
            't' => Some('\t'),
            'v' => Some('\x0B'),
            'x' => self.hexadecimal_char(),
            other if other.is_ascii() && !other.is_ascii_alphanumeric() => Some(other),
            _ => None,
        }
    }

    fn hexadecimal_char(&mut self) -> Option<char> {
        if self.skip("{") {
            let digits = self.take_while(|next| next.is_ascii_hexdigit());
            let code = u32::from_str_radix(digits, 16).ok()?;
            return if self.skip("}") {
                char::from_u32(code)
            } else {
                None
            };
        }
        let high = self.next_char()?.to_digit(16)?;
        let low = self.next_char()?.to_digit(16)?;
        char::from_u32(high * 16 + low)
    }

    /// Translates what follows an opening bracket.
    fn class(&mut self) -> Result<(), SyntaxError> {
        self.out.push('[');
        if self.skip("^") {
            self.out.push('^');
        }

        // A bracket at the beginning is a literal.
        self.class_item()?;
        while !self.skip("]") {
            self.class_item()?;
        }
        self.out.push(']');
        Ok(())
    }

    fn class_item(&mut self) -> Result<(), SyntaxError> {
        let start = self.rest;
        if self.skip("[:") {
            let name = self.take_while(|next| next.is_ascii_lowercase() || next == '^');
            if self.skip(":]") {
                self.out += &format!("[:{name}:]");
                return Ok(());
            }
        } else if self.skip("\\")
            && let Some(class) = self.escaped_class()?
        {
            self.out += &class;
            return Ok(());
        }

        self.rest = start;
        self.class_char()?;
        if !self.rest.starts_with("-]") && self.skip("-") {
            self.out.push('-');
            self.class_char()?;
        }
        Ok(())
    }

    fn class_char(&mut self) -> Result<(), SyntaxError> {
        let character = match self.next_char().ok_or(SyntaxError::UnclosedClass)? {
            '\\' => self.escaped_char().ok_or(SyntaxError::Escape)?,
            character => character,
        };
        self.put_literal(character);
        Ok(())
    }
}
