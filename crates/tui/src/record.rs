//! Reads the names of containers in a broker's response. Does no I/O.

use aklight_cli_support::output::printable;

/// Identifies a container by the producer that measures it and by its name. Both are spelled as in topic names.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct ContainerKey {
    /// The name of the producer. It identifies the container's host.
    pub producer: String,
    /// The container's name, escaped for use as a level of a topic.
    pub container: String,
}

impl ContainerKey {
    pub fn new(producer: &str, container: &str) -> Self {
        Self {
            producer: producer.to_owned(),
            container: container.to_owned(),
        }
    }

    /// Returns the topic of one of the container's metrics.
    pub fn topic(&self, metric: &str) -> String {
        format!(
            "metrics/docker/{}/{}/{metric}",
            self.producer, self.container
        )
    }

    /// Returns the container's name without escapes.
    pub fn name(&self) -> String {
        unescape(&self.container)
    }
}

/// Decodes a name that was escaped for use in a topic. Control characters are made visible.
pub fn unescape(level: &str) -> String {
    printable(aklight_common::topic::unescape(level))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_unescaped_with_control_characters_made_visible() {
        assert_eq!(unescape("a%2Fb%25"), "a/b%");
        assert_eq!(unescape("a%1B[2J"), "a\\u{1b}[2J");
        assert_eq!(unescape("100%"), "100%");
        assert_eq!(unescape("%zz%+1"), "%zz%+1");
        assert_eq!(unescape("%C3%A9"), "é");
    }
}
