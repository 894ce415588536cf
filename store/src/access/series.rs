//! Operations that the protocol servers for metrics use to write and query many topics by their exact names.

use aklight_common::record::Record;
use aklight_common::{Pattern, series};

use super::{Access, Spans};
use crate::error::StoreError;
use crate::history::{self, Hour};
use crate::read::barrier::{self, READ_WAIT};
use crate::read::newest::show_named;
use crate::read::span::Names;

impl Access {
    /// Waits until this broker has every record that any broker has acknowledged.
    ///
    /// # Errors
    /// When that cannot be confirmed within two seconds.
    pub async fn before_comparing(&self) -> Result<(), StoreError> {
        let behind = barrier::catch_up(&self.store.partitions, READ_WAIT).await;
        behind.map_err(|error| StoreError::Unavailable(error.to_string()))
    }

    /// Passes the newest record of each of these topics to `sink`, with the topic's index in the list. The caller uses
    /// these records to detect duplicates before it writes. Only the right to write is checked, so the records must not
    /// be shown to the client.
    ///
    /// # Errors
    /// When the caller may not write one of the topics, or the disk does not answer.
    pub fn last_written(
        &self,
        topics: &[&str],
        sink: &mut dyn FnMut(usize, &Record<'_>),
    ) -> Result<(), StoreError> {
        self.check_writing_all(topics)?;
        show_named(&self.store.partitions, topics, sink)
    }

    /// Like [`Self::spans_of`], for detecting duplicates of older records. As with [`Self::last_written`], the records
    /// must not be shown to the client.
    ///
    /// # Errors
    /// When the caller may not write one of the topics.
    pub fn spans_written(&self, topics: &[&str], budget: usize) -> Result<Spans<'_>, StoreError> {
        self.check_writing_all(topics)?;
        Ok(self.spans_among(topics, budget))
    }

    fn check_writing_all(&self, topics: &[&str]) -> Result<(), StoreError> {
        let rights = self.caller.rights()?;
        let denied = topics.iter().find(|topic| !rights.may_write(topic.as_bytes()));
        denied.map_or(Ok(()), |topic| self.check_writing(topic))
    }

    /// Returns the number of time series in the log. If `source` (`job/instance`) is given, only its series count.
    #[must_use]
    pub fn series_count(&self, source: Option<&str>) -> usize {
        let pattern = format!("{}{}/#", series::PREFIX, source.unwrap_or("+"));
        let Ok(pattern) = Pattern::new(&pattern) else { return 0 };
        let partitions = self.store.partitions.iter();
        partitions.flat_map(|it| it.topics.search(&pattern)).map(|topics| topics.len()).sum()
    }

    /// Like [`Self::spans`], for topics that are given by name. Those that the caller may not read are left out.
    ///
    /// # Errors
    /// When the caller's credential was revoked.
    pub fn spans_of(&self, topics: &[&str], budget: usize) -> Result<Spans<'_>, StoreError> {
        Ok(self.spans_among(&self.readable_of(topics)?, budget))
    }

    fn spans_among(&self, topics: &[&str], budget: usize) -> Spans<'_> {
        let prepare = |partition| (partition, Names::among(partition, topics), budget);
        Spans(self.store.partitions.iter().map(prepare).collect())
    }

    /// Passes hourly summaries to `sink`, for the hours since `from_ms` whose raw samples retention has already
    /// deleted. Topics that the caller may not read are left out.
    ///
    /// # Errors
    /// When the caller's credential was revoked, or the disk does not answer.
    pub fn deleted_hours(
        &self,
        topics: &[&str],
        from_ms: u64,
        sink: &mut dyn FnMut(&str, Hour),
    ) -> Result<(), StoreError> {
        history::deleted_hours(&self.store, &self.readable_of(topics)?, from_ms, sink)
    }

    fn readable_of<'a>(&self, topics: &[&'a str]) -> Result<Vec<&'a str>, StoreError> {
        let rights = self.caller.rights()?;
        Ok(topics.iter().copied().filter(|topic| rights.may_read(topic.as_bytes())).collect())
    }
}
