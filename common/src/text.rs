//! Makes untrusted text safe to show in a line, a terminal or a column.
//!
//! Topics, units, labels and names are chosen by the clients that send records. [`is_control_char`] finds the
//! characters that have an effect instead of being visible: they move a cursor, begin a line, or change
//! the direction of the text after them. [`one_line`] replaces these characters, so that a client cannot
//! forge a line of AKLight's output. [`shorten`] removes the middle of a long text, because names that
//! belong together often differ only at the end.

use std::borrow::Cow;

/// Whether a character controls a terminal or the layout of a line instead of being visible.
///
/// These are the control characters, the separators of lines and paragraphs, and the characters that change the
/// direction of writing. Source: Unicode Technical Report 36, section 3.1 (bidirectional text spoofing).
#[must_use]
pub fn is_control_char(c: char) -> bool {
    c.is_control() || matches!(c, '\u{61c}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Returns the text with its control characters replaced. [`is_control_char`] decides which characters are
/// replaced.
#[must_use]
pub fn one_line(text: &str) -> Cow<'_, str> {
    if !text.contains(is_control_char) {
        return Cow::Borrowed(text);
    }
    Cow::Owned(text.replace(is_control_char, "\u{fffd}"))
}

/// Returns a line that a program has printed as it would look in a terminal, without colors: escape sequences are
/// removed, and other control characters except for tabs are replaced. Source: ECMA-48, sections 5.4 and 5.6.
#[must_use]
pub fn without_escape_sequences(line: &str) -> String {
    const ESCAPE: char = '\x1b';
    const BELL: char = '\x07';

    let mut plain = String::with_capacity(line.len());
    let mut chars = line.strip_suffix('\r').unwrap_or(line).chars().peekable();
    while let Some(c) = chars.next() {
        if c == ESCAPE && chars.next_if_eq(&'[').is_some() {
            while chars.next_if(|c| (' '..='?').contains(c)).is_some() {}
            chars.next_if(|c| ('@'..='~').contains(c));
        } else if c == ESCAPE && chars.next_if_eq(&']').is_some() {
            // A command for the terminal, such as a link, ends with a bell or with an escape and a backslash.
            if chars.find(|c| matches!(*c, BELL | ESCAPE)) == Some(ESCAPE) {
                chars.next_if_eq(&'\\');
            }
        } else if c != '\t' && is_control_char(c) {
            plain.push(char::REPLACEMENT_CHARACTER);
        } else {
            plain.push(c);
        }
    }
    plain
}

/// Returns a line of a log in the form in which a notification or a report quotes it.
#[must_use]
pub fn quote_line(line: &[u8]) -> String {
    /// A notification has about three times as much space for an alert.
    const CHARS_MAX: usize = 240;
    /// The rest of a longer line is not looked at.
    const BYTES_MAX: usize = 16 << 10;

    let start = String::from_utf8_lossy(&line[..line.len().min(BYTES_MAX)]);
    let plain = without_escape_sequences(&start).replace('\t', " ");
    shorten(plain.trim(), CHARS_MAX, |_| 1).into_owned()
}

/// Returns the text with its control characters in the form `\u009b`, except for line feeds. JSON keeps its meaning,
/// because it has such characters only in strings.
#[must_use]
pub fn escape_controls(text: &str) -> Cow<'_, str> {
    let is_escaped = |c| c != '\n' && is_control_char(c);
    if !text.contains(is_escaped) {
        return Cow::Borrowed(text);
    }

    let escape = |c| {
        if is_escaped(c) {
            format!("\\u{:04x}", u32::from(c))
        } else {
            String::from(c)
        }
    };
    Cow::Owned(text.chars().map(escape).collect())
}

/// Returns the text if its width is at most `max_width`. Otherwise returns its beginning and its end with `…` between
/// them. `width` returns the width of a character.
#[must_use]
pub fn shorten(text: &str, max_width: usize, width: impl Fn(char) -> usize) -> Cow<'_, str> {
    let width_of = |text: &str| text.chars().map(&width).sum::<usize>();
    if width_of(text) <= max_width {
        return Cow::Borrowed(text);
    }
    let Some(remaining) = max_width.checked_sub(width('…')) else {
        return Cow::Borrowed("");
    };
    let prefix_len = fitting_len(text.chars(), remaining / 2, &width);
    let suffix_len = fitting_len(
        text.chars().rev(),
        remaining - width_of(&text[..prefix_len]),
        &width,
    );
    Cow::Owned(format!(
        "{}…{}",
        &text[..prefix_len],
        &text[text.len() - suffix_len..]
    ))
}

/// Returns the length, in bytes, of the longest run of leading characters whose total width is at most
/// `max_width`.
fn fitting_len(
    chars: impl Iterator<Item = char>,
    mut max_width: usize,
    width: impl Fn(char) -> usize,
) -> usize {
    let mut bytes = 0;
    for c in chars {
        let Some(remaining) = max_width.checked_sub(width(c)) else {
            break;
        };
        max_width = remaining;
        bytes += c.len_utf8();
    }
    bytes
}

/// Returns the text of an error and of all its causes, for one line of a log or the end of a message.
#[must_use]
pub fn with_causes(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut cause = error.source();
    while let Some(source) = cause {
        text = format!("{text}: {source}");
        cause = source.source();
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_quoted_line_has_no_effect_in_a_terminal() {
        let line =
            "\x1b[1;31merror\x1b[0m:\t\x1b]8;;file:///x\x1b\\link\x1b]0;title\x07 \x1bc\u{9b}\r";
        assert_eq!(quote_line(line.as_bytes()), "error: link \u{fffd}c\u{fffd}");
        assert_eq!(quote_line(&[b'x'; 100_000]).chars().count(), 240);
    }

    #[test]
    fn only_control_characters_are_replaced() {
        assert_eq!(
            one_line("a\nb\u{1b}[2J\u{9b}\u{2028}c\u{202e}d"),
            "a�b�[2J��c�d"
        );
        assert_eq!(one_line("naïve 数据库 ✓"), "naïve 数据库 ✓");
    }

    #[test]
    fn a_long_name_keeps_its_end() {
        let shortened = |text, max_width| shorten(text, max_width, |_| 1).into_owned();
        assert_eq!(shortened("shop-frontend-1", 15), "shop-frontend-1");
        assert_eq!(shortened("shop-frontend-1", 9), "shop…nd-1");
        assert_eq!(shortened("shop-frontend-2", 8), "sho…nd-2");
        assert_eq!(
            [
                shortened("abc", 2),
                shortened("abc", 1),
                shortened("abc", 0)
            ],
            ["…c", "…", ""]
        );
    }

    #[test]
    fn a_wide_character_that_does_not_fit_is_omitted() {
        let wide = |c: char| if c.is_ascii() || c == '…' { 1 } else { 2 };
        assert_eq!(shorten("数据库数据", 6, wide), "数…据");
        assert_eq!(shorten("数据库数据", 7, wide), "数…数据");
    }
}
