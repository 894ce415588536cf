//! Operations that the protocol servers for metrics use to write and query many topics by their exact names.

use std::sync::Arc;

use aklight_common::record::Record;
use aklight_common::{Pattern, series};

use super::{StoreHandle, TimeRangeReader};
use crate::error::StoreError;
use crate::history::{self, HourlyRollup};

use crate::partition::Partition;
use crate::read::latest::read_latest_by_name;
use crate::read::time_range::TopicSet;

impl StoreHandle {
    /// Passes the newest record of each of these topics to `sink`, with the topic's index in the list. The server uses
    /// these records to detect duplicates before it writes. Only the permission to write is checked, so the records
    /// must not be shown to the client.
    ///
    /// # Errors
    /// When the principal may not write one of the topics, or a disk read fails.
    pub fn latest_for_dedup(
        &self,
        topics: &[&str],
        sink: &mut dyn FnMut(usize, &Record<'_>),
    ) -> Result<(), StoreError> {
        self.authorize_write_all(topics)?;
        read_latest_by_name(&self.store.partitions, topics, sink)
    }

    /// Like [`Self::time_range_reader_for_topics`], for detecting duplicates of older records. As with
    /// [`Self::latest_for_dedup`], the records must not be shown to the client.
    ///
    /// # Errors
    /// When the principal may not write one of the topics.
    pub fn time_range_reader_for_dedup(
        &self,
        topics: &[&str],
        budget: usize,
    ) -> Result<TimeRangeReader, StoreError> {
        self.authorize_write_all(topics)?;
        Ok(self.time_range_reader_unchecked(topics, budget))
    }

    fn authorize_write_all(&self, topics: &[&str]) -> Result<(), StoreError> {
        let acl = self.principal.acl()?;
        let denied = topics.iter().find(|topic| !acl.can_write(topic.as_bytes()));
        denied.map_or(Ok(()), |topic| self.authorize_write(topic))
    }

    /// Returns the number of time series in the log. If `source` (`job/instance`) is given, only its series count.
    #[must_use]
    pub fn series_count(&self, source: Option<&str>) -> usize {
        let pattern = format!("{}{}/#", series::PREFIX, source.unwrap_or("+"));
        let Ok(pattern) = Pattern::new(&pattern) else { return 0 };
        let partitions = self.store.partitions.covering(std::slice::from_ref(&pattern));
        partitions.iter().flat_map(|it| it.topics.search(&pattern)).map(|topics| topics.len()).sum()
    }

    /// Like [`Self::time_range_reader`], for topics that are given by name. Those that the principal may not read are
    /// left out.
    ///
    /// # Errors
    /// When the principal's credential was revoked.
    pub fn time_range_reader_for_topics(
        &self,
        topics: &[&str],
        budget: usize,
    ) -> Result<TimeRangeReader, StoreError> {
        Ok(self.time_range_reader_unchecked(&self.readable_topics(topics)?, budget))
    }

    fn time_range_reader_unchecked(&self, topics: &[&str], budget: usize) -> TimeRangeReader {
        let partitions = self.store.partitions.for_topics(topics);
        let prepare =
            |it: &Arc<Partition>| (it.clone(), TopicSet::from_existing(it, topics), budget);
        TimeRangeReader(partitions.iter().map(prepare).collect())
    }

    /// Passes hourly rollups to `sink`, for the hours since `from_ms` whose raw samples retention has already deleted.
    /// Topics that the principal may not read are left out.
    ///
    /// # Errors
    /// When the principal's credential was revoked, or a disk read fails.
    pub fn hourly_rollups(
        &self,
        topics: &[&str],
        from_ms: u64,
        sink: &mut dyn FnMut(&str, HourlyRollup),
    ) -> Result<(), StoreError> {
        history::hourly_rollups(&self.store, &self.readable_topics(topics)?, from_ms, sink)
    }

    fn readable_topics<'a>(&self, topics: &[&'a str]) -> Result<Vec<&'a str>, StoreError> {
        let acl = self.principal.acl()?;
        Ok(topics.iter().copied().filter(|topic| acl.can_read(topic.as_bytes())).collect())
    }
}
