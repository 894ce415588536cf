//! Shortens texts to the length limit of a delivery service. Whole parts are left out, and the text says
//! how many.
//!
//! If a finished message were simply cut at the limit, it would end inside a word and would not show
//! that something is missing. So the limit is applied while the text is assembled. The length is
//! measured in the unit that the service uses ([`Count`]).

use aklight_common::text::shorten;

/// How a service counts the length of a text.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Count {
    /// The service counts characters. An emoji counts as two, as in UTF-16, because some services count that way. For
    /// services that count an emoji as one, the text ends up a little shorter than their limit.
    Characters,
    /// The service counts bytes of UTF-8.
    Bytes,
}

impl Count {
    fn of_char(self, c: char) -> usize {
        match self {
            Self::Characters => c.len_utf16(),
            Self::Bytes => c.len_utf8(),
        }
    }

    fn of(self, text: &str) -> usize {
        text.chars().map(|c| self.of_char(c)).sum()
    }
}

/// Returns as many whole parts of a text as fit into `max`, followed by the number of parts that were left out. The
/// parts are divided by `separator`. The first part is shortened if it is too long by itself.
#[must_use]
pub fn fit(text: &str, separator: &str, max: usize, count: Count) -> String {
    if count.of(text) <= max {
        return text.to_owned();
    }
    let parts: Vec<&str> = text.split(separator).collect();
    let more = |number: usize| format!("{separator}… and {number} more");
    let room = max.saturating_sub(if parts.len() > 1 { count.of(&more(parts.len())) } else { 0 });
    let mut fitting = shorten(parts[0], room, |c| count.of_char(c)).into_owned();
    let mut taken = count.of(&fitting);
    let mut shown = 1;
    for part in &parts[1..] {
        taken += count.of(separator) + count.of(part);
        if taken > room {
            break;
        }
        fitting = fitting + separator + part;
        shown += 1;
    }
    if shown < parts.len() {
        fitting += &more(parts.len() - shown);
    }
    fitting
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn whole_lines_fit_and_the_rest_is_counted() {
        let lines: Vec<String> = (0..40).map(|n| format!("line {n}")).collect();
        let text = lines.join("\n");
        assert_eq!(fit(&text, "\n", text.len(), Count::Characters), text);
        for max in 24..text.len() {
            let cut = fit(&text, "\n", max, Count::Bytes);
            let shown: Vec<&str> = cut.lines().collect();
            let more = format!("… and {} more", 41 - shown.len());
            assert!(cut.len() <= max && cut.ends_with(&more), "{max}: {cut}");
            assert_eq!(shown[..shown.len() - 1], lines[..shown.len() - 1]);
        }
    }

    #[test]
    fn a_limit_counts_as_the_service_does() {
        let text = "🦀🦀🦀, 🦀🦀🦀, 🦀🦀🦀, 🦀🦀🦀, 🦀🦀🦀";
        assert_eq!(text.chars().count(), 23);
        assert_eq!(fit(text, ", ", 38, Count::Characters), text);
        assert_eq!(fit(text, ", ", 37, Count::Characters), "🦀🦀🦀, 🦀🦀🦀, 🦀🦀🦀, … and 2 more");
        assert_eq!(fit(text, ", ", 67, Count::Bytes), "🦀🦀🦀, 🦀🦀🦀, 🦀🦀🦀, … and 2 more");
    }

    #[test]
    fn a_single_part_that_is_too_long_keeps_both_ends() {
        assert_eq!(fit("0123456789", "\n", 7, Count::Characters), "012…789");
        assert_eq!(fit("0123456789\nbcdefgh", "\n", 17, Count::Characters), "0…89\n… and 1 more");
    }
}
