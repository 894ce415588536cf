//! Matches the names of containers and file systems with patterns in which `*` stands for any text.

/// Whether a text matches a glob. The parts between the asterisks must occur in the text in the same order, the first
/// one at the beginning and the last one at the end.
pub fn glob_matches(glob: &str, text: &str) -> bool {
    let Some((first, rest)) = glob.split_once('*') else {
        return glob == text;
    };
    let Some(mut text) = text.strip_prefix(first) else {
        return false;
    };

    let (middle, last) = rest.rsplit_once('*').unwrap_or(("", rest));
    for part in middle.split('*') {
        let Some((_, remainder)) = text.split_once(part) else {
            return false;
        };
        text = remainder;
    }
    text.ends_with(last)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_asterisk_matches_any_text() {
        for (glob, text, expect) in [
            ("*", "", true),
            ("a*", "a", true),
            ("a*a", "a", false),
            ("a*b*c", "aXbYc", true),
            ("a*b*c", "acb", false),
            ("*b*", "abc", true),
            ("a**c", "ac", true),
            ("abc", "abcd", false),
        ] {
            assert_eq!(glob_matches(glob, text), expect, "{glob} {text}");
        }
    }
}
