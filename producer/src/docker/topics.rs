//! The topics of a container.
//!
//! A container's name is one level of its topics. Docker and Podman allow letters, digits, `_`, `.` and `-` in names,
//! and these are kept as they are. Other engines may allow more. In their names, `/`, `+`, `#`, `|`, `%`, `\` and all
//! bytes that are not visible ASCII characters are written as `%` and two hexadecimal digits. A name that is too long
//! for a topic is truncated and ends with the container's id, so that two long names stay distinct.

use aklight_common::metrics::Metric;
use aklight_protocol::monitoring::MonitoringTopic;

use crate::topic_level::encode_level;

/// The length in bytes of a container's longest topic, not counting the producer's name and the container's name.
const OVERHEAD_BYTES: usize = "metrics/docker///throttling".len();

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ContainerTopics {
    producer: String,
    level: String,
}

impl ContainerTopics {
    pub fn new(producer: &str, name: &str, id: &str) -> Self {
        let level = encode_level(name, OVERHEAD_BYTES + producer.len(), id);
        Self {
            producer: producer.to_owned(),
            level,
        }
    }

    /// Returns the container's name as it is written in its topics.
    pub fn name(&self) -> &str {
        &self.level
    }

    pub fn metric(&self, metric: Metric) -> String {
        MonitoringTopic::ContainerSample {
            host: &self.producer,
            container: &self.level,
            metric: metric.name(),
        }
        .to_string()
    }

    /// Returns the topic of the container's descriptions (its `info` records).
    pub fn info(&self) -> String {
        MonitoringTopic::ContainerInfo {
            host: &self.producer,
            container: &self.level,
        }
        .to_string()
    }

    pub fn events(&self) -> String {
        MonitoringTopic::ContainerEvents {
            host: &self.producer,
            container: &self.level,
        }
        .to_string()
    }
}

#[cfg(test)]
mod tests {
    use aklight_common::topic::check_topic;

    use super::*;

    fn level(name: &str) -> String {
        let info = ContainerTopics::new("p", name, "0123456789abcdef").info();
        info.strip_prefix("info/docker/p/")
            .expect("a level")
            .to_owned()
    }

    #[test]
    fn only_unusual_bytes_are_escaped() {
        assert_eq!(level("shop_web-1.x"), "shop_web-1.x");
        assert_eq!(level("a/b c"), "a%2Fb%20c");
        assert_eq!(level("100%+#|"), "100%25%2B%23%7C");
        assert_eq!(level("é"), "%C3%A9");
        assert_eq!(level(""), "-0123456789ab");
    }

    #[test]
    fn every_name_fits_and_long_names_stay_distinct() {
        for producer in ["p".to_owned(), "p".repeat(128)] {
            for name in ["x".repeat(60), "x".repeat(400), "é".repeat(200)] {
                let one = ContainerTopics::new(&producer, &name, "0123456789abcdef");
                let longest = one.metric(Metric::Throttling);
                check_topic(longest.as_bytes()).expect("a topic");
                let other = ContainerTopics::new(&producer, &name, "f123456789abcdef");
                assert_eq!(one == other, name.len() == 60);
            }
        }
    }
}
