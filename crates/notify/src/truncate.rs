//! Truncates texts to the length limit of a delivery service. Whole parts are omitted, and the text says how many.
//!
//! If a finished message were simply cut at the limit, it would end inside a word and would not show
//! that something is missing. So the limit is applied while the text is assembled. The length is
//! measured in the unit that the service uses ([`LengthUnit`]).

use aklight_common::text::shorten;

/// How a service counts the length of a text.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LengthUnit {
    /// The service counts characters. An emoji counts as two, as in UTF-16, because some services count that way. For
    /// services that count an emoji as one, the text ends up a little shorter than their limit.
    Characters,
    /// The service counts bytes of UTF-8.
    Bytes,
}

impl LengthUnit {
    fn char_len(self, c: char) -> usize {
        match self {
            Self::Characters => c.len_utf16(),
            Self::Bytes => c.len_utf8(),
        }
    }

    fn text_len(self, text: &str) -> usize {
        text.chars().map(|c| self.char_len(c)).sum()
    }
}

/// Returns as many whole parts of a text as fit into `max`, followed by the number of parts that were omitted. The
/// parts are divided by `separator`. The first part is shortened if it is too long by itself.
pub fn truncate_parts(text: &str, separator: &str, max: usize, unit: LengthUnit) -> String {
    if unit.text_len(text) <= max {
        return text.to_owned();
    }

    let parts: Vec<&str> = text.split(separator).collect();
    let suffix = |number: usize| format!("{separator}… and {number} more");
    let suffix_len = if parts.len() > 1 {
        unit.text_len(&suffix(parts.len()))
    } else {
        0
    };
    let budget = max.saturating_sub(suffix_len);

    let mut truncated = shorten(parts[0], budget, |c| unit.char_len(c)).into_owned();
    let mut used = unit.text_len(&truncated);
    let mut kept = 1;
    for part in &parts[1..] {
        used += unit.text_len(separator) + unit.text_len(part);
        if used > budget {
            break;
        }
        truncated.push_str(separator);
        truncated.push_str(part);
        kept += 1;
    }

    if kept < parts.len() {
        truncated += &suffix(parts.len() - kept);
    }
    truncated
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn whole_lines_fit_and_the_rest_is_counted() {
        let lines: Vec<String> = (0..40).map(|n| format!("line {n}")).collect();
        let text = lines.join("\n");
        assert_eq!(
            truncate_parts(&text, "\n", text.len(), LengthUnit::Characters),
            text
        );

        for max in 24..text.len() {
            let truncated = truncate_parts(&text, "\n", max, LengthUnit::Bytes);
            let kept: Vec<&str> = truncated.lines().collect();
            let suffix = format!("… and {} more", 41 - kept.len());
            assert!(
                truncated.len() <= max && truncated.ends_with(&suffix),
                "{max}: {truncated}"
            );
            assert_eq!(kept[..kept.len() - 1], lines[..kept.len() - 1]);
        }
    }

    #[test]
    fn length_is_counted_in_the_given_unit() {
        let text = "🦀🦀🦀, 🦀🦀🦀, 🦀🦀🦀, 🦀🦀🦀, 🦀🦀🦀";
        assert_eq!(text.chars().count(), 23);
        assert_eq!(truncate_parts(text, ", ", 38, LengthUnit::Characters), text);
        let three = "🦀🦀🦀, 🦀🦀🦀, 🦀🦀🦀, … and 2 more";
        assert_eq!(
            truncate_parts(text, ", ", 37, LengthUnit::Characters),
            three
        );
        assert_eq!(truncate_parts(text, ", ", 67, LengthUnit::Bytes), three);
    }

    #[test]
    fn a_single_part_that_is_too_long_keeps_both_ends() {
        assert_eq!(
            truncate_parts("0123456789", "\n", 7, LengthUnit::Characters),
            "012…789"
        );
        assert_eq!(
            truncate_parts("0123456789\nbcdefgh", "\n", 17, LengthUnit::Characters),
            "0…89\n… and 1 more"
        );
    }
}
