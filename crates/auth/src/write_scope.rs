//! The topics that a permission covers for writing.

use aklight_common::Pattern;

use crate::host_scope::HostScope;

/// The topics that one permission allows to write.
pub(crate) enum WriteScope {
    Topics(Pattern),
    HostSeries(HostScope),
}

impl WriteScope {
    /// Returns a number that is higher for fewer topics.
    pub(crate) fn narrowness(&self) -> usize {
        match self {
            Self::Topics(pattern) => {
                2 * pattern
                    .levels()
                    .filter(|level| !matches!(*level, "+" | "#"))
                    .count()
            }
            // Between `metrics/series/JOB/#` and `metrics/series/JOB/INSTANCE`.
            Self::HostSeries(_) => 7,
        }
    }

    pub(crate) fn contains(&self, topic: &str) -> bool {
        match self {
            Self::Topics(pattern) => pattern.matches(topic),
            Self::HostSeries(host) => host.has_series_topic(topic.as_bytes()),
        }
    }
}
