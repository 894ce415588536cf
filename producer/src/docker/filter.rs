//! Selects the containers to watch.
//!
//! A container is never watched if it matches an `--exclude` pattern, or if its label `aklight.enable`
//! is `false`. Any other container is watched if it matches at least one `--include` pattern, or if no
//! `--include` pattern is given. A pattern is compared with the container's name (`name=web-*`, or just
//! `web-*`), its image (`image=nginx*`) or its labels (`label=key`, `label=key=value`). `*` matches any
//! text.

use std::collections::BTreeMap;
use std::str::FromStr;

use crate::glob::glob_matches;

/// The name of the label with which a container opts out. A container is not watched if this label is
/// `false`.
const ENABLE_LABEL: &str = "aklight.enable";

/// Whether a container has a label with this value, in any case.
pub(crate) fn has_label(labels: &BTreeMap<String, String>, name: &str, value: &str) -> bool {
    let label = labels.get(name);
    label.is_some_and(|label| label.trim().eq_ignore_ascii_case(value))
}

/// Whether what a container prints may be stored and quoted.
pub(crate) fn allows_output(labels: &BTreeMap<String, String>) -> bool {
    !has_label(labels, "aklight.logs", "false")
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ContainerPattern {
    Name(String),
    Image(String),
    /// Matches a label by its name and, if given, its value.
    Label(String, Option<String>),
}

impl ContainerPattern {
    fn matches(&self, name: &str, image: &str, labels: &BTreeMap<String, String>) -> bool {
        match self {
            Self::Name(glob) => glob_matches(glob, name),
            Self::Image(glob) => glob_matches(glob, image),
            Self::Label(key, value) => labels.iter().any(|(label, label_value)| {
                glob_matches(key, label)
                    && value
                        .as_ref()
                        .is_none_or(|glob| glob_matches(glob, label_value))
            }),
        }
    }
}

impl FromStr for ContainerPattern {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let pattern = match text.split_once('=') {
            None => Self::Name(text.to_owned()),
            Some(("name", name)) => Self::Name(name.to_owned()),
            Some(("image", image)) => Self::Image(image.to_owned()),
            Some(("label", label)) => match label.split_once('=') {
                Some((key, value)) => Self::Label(key.to_owned(), Some(value.to_owned())),
                None => Self::Label(label.to_owned(), None),
            },
            Some((other, _)) => {
                return Err(format!(
                    "select containers by name=…, image=… or label=KEY[=VALUE], not by '{other}'"
                ));
            }
        };
        match &pattern {
            Self::Name(glob) | Self::Image(glob) | Self::Label(glob, _) if glob.is_empty() => Err(
                "an empty pattern matches nothing: write web-*, image=nginx* or label=KEY"
                    .to_owned(),
            ),
            _ => Ok(pattern),
        }
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ContainerFilter {
    /// A container must match at least one of these patterns, unless the list is empty.
    pub include: Vec<ContainerPattern>,
    /// A container is not watched if it matches any of these patterns.
    pub exclude: Vec<ContainerPattern>,
}

impl ContainerFilter {
    /// Whether a container is watched.
    pub fn matches(&self, name: &str, image: &str, labels: &BTreeMap<String, String>) -> bool {
        let is_match = |pattern: &ContainerPattern| pattern.matches(name, image, labels);
        let opted_out = has_label(labels, ENABLE_LABEL, "false");
        let included = self.include.is_empty() || self.include.iter().any(is_match);
        included && !opted_out && !self.exclude.iter().any(is_match)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(include: &[&str], exclude: &[&str], labels: &[(&str, &str)], expect: bool) {
        let parse = |list: &[&str]| list.iter().map(|p| p.parse().expect("a pattern")).collect();
        let filter = ContainerFilter {
            include: parse(include),
            exclude: parse(exclude),
        };
        let labels = labels
            .iter()
            .map(|(k, v)| ((*k).to_owned(), (*v).to_owned()))
            .collect();
        let is_watched = filter.matches("web-1", "nginx:1.27", &labels);
        assert_eq!(
            is_watched, expect,
            "{include:?} but {exclude:?} with {labels:?}"
        );
    }

    #[test]
    fn all_but_excluded_containers_are_watched() {
        check(&[], &[], &[], true);
        check(&["web-*"], &[], &[], true);
        check(&["web"], &[], &[], false);
        check(&["db", "image=nginx*"], &[], &[], true);
        check(&["name=*"], &["image=*:1.27"], &[], false);
        check(&["label=tier"], &[], &[], false);
        check(&["label=tier"], &[], &[("tier", "front")], true);
        check(&["label=tier=back"], &[], &[("tier", "front")], false);
        check(&[], &["label=tier=f*"], &[("tier", "front")], false);
    }

    #[test]
    fn a_container_opts_out_by_its_label() {
        check(&["web-1"], &[], &[("aklight.enable", "false")], false);
        check(&[], &[], &[("aklight.enable", " False")], false);
        check(&[], &[], &[("aklight.enable", "true")], true);
    }

    #[test]
    fn an_invalid_pattern_error_shows_the_syntax() {
        let error = "colour=red"
            .parse::<ContainerPattern>()
            .expect_err("no pattern");
        assert!(
            error.contains("name=…, image=… or label=KEY[=VALUE]"),
            "{error}"
        );
        assert!("".parse::<ContainerPattern>().is_err());
        assert!("label=".parse::<ContainerPattern>().is_err());
    }
}
