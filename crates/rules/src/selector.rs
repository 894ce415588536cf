//! Label selectors, with which channels, silences and inhibition rules choose alerts.

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use aklight_common::budget::Budget;
use aklight_common::labels::{Labels, NAME};
use aklight_promql::{Matcher, Query};

/// The maximum length of a selector, in bytes. Those of silences are in a record that is written every 4 s.
const TEXT_BYTES_MAX: usize = 300;

/// The memory for the regular expressions of one selector, in bytes.
const MEMORY_BYTES_MAX: usize = 4 << 20;

/// Matchers in the syntax of PromQL, as in `{severity="critical", project=~"shop|blog"}`. A label that an alert lacks
/// is empty.
#[derive(Debug, Clone)]
pub struct LabelSelector {
    text: String,
    matchers: Arc<[Matcher]>,
}

impl LabelSelector {
    /// Whether the labels satisfy all matchers.
    #[must_use]
    pub fn matches(&self, labels: &Labels) -> bool {
        self.matchers.iter().all(|matcher| matcher.matches(labels))
    }
}

impl FromStr for LabelSelector {
    type Err = String;

    /// Parses a selector. Its braces are optional.
    fn from_str(text: &str) -> Result<Self, String> {
        let text = text.trim();
        let text = if text.starts_with('{') {
            text.to_owned()
        } else {
            format!("{{{text}}}")
        };
        if text.len() > TEXT_BYTES_MAX {
            return Err(format!(
                "a selector must have at most {TEXT_BYTES_MAX} bytes"
            ));
        }

        // PromQL refuses a selector that could match a series without labels, unless it has the name of a metric.
        let query = Query::parse(
            &format!("alert{text}"),
            &Budget::from_bytes(MEMORY_BYTES_MAX),
        );
        let Some(mut matchers) = query.ok().and_then(Query::into_matchers) else {
            return Err(format!(
                "{text} is not a selector: write labels with quoted values, as in {{severity=\"critical\", project=~\"shop|blog\"}}"
            ));
        };
        matchers.retain(|matcher| matcher.name != NAME);
        Ok(Self {
            text,
            matchers: matchers.into(),
        })
    }
}

impl fmt::Display for LabelSelector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

impl PartialEq for LabelSelector {
    fn eq(&self, other: &Self) -> bool {
        self.text == other.text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_matchers_must_match_and_a_missing_label_is_empty() {
        let labels = Labels::new([("severity", "critical"), ("project", "shop")]);
        for (text, is_match) in [
            ("{}", true),
            (r#"severity="critical""#, true),
            (r#"{severity="critical", project=~"blog|sho"}"#, false),
            (r#"{team!="db", project=~"s.*"}"#, true),
            (r#"{team!=""}"#, false),
        ] {
            let selector: LabelSelector = text.parse().expect(text);
            assert_eq!(selector.matches(&labels), is_match, "{text}");
        }

        for text in [
            "severity=critical",
            r#"{a=~"("}"#,
            r#"{a="b"} or {c="d"}"#,
            "up",
        ] {
            assert!(text.parse::<LabelSelector>().is_err(), "{text}");
        }
    }
}
