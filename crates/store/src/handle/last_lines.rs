//! Finds the lines that a container has printed just before it exited.

use std::time::Duration;

use aklight_common::boxed;
use aklight_common::text::quote_line;
use aklight_partition::StoreError;
use aklight_protocol::api::{RecordFilter, SearchOrder};
use aklight_protocol::monitoring::log::{
    ContainerSource, SKIPPED_HEADER, UNKNOWN_COUNT, printed_us,
};

use super::StoreHandle;
use super::search::{FoundRecord, SearchRequest};
use super::updates::check_names;

/// The number of lines in a result.
const LINES_MAX: usize = 10;

/// The number of lines that are read. If the host's clock is ahead, the newest of them belong to a later run.
const READ_LINES_MAX: usize = 200;

/// Older lines seldom explain an exit. They may also be the last only because later ones have not arrived yet.
const BEFORE_EXIT_MS: u64 = 60_000;

/// The engine notes the time of a line when it reads it. It restarts a container after 100 ms at the earliest.
const AFTER_EXIT_MS: u64 = 50;

/// A notification waits for the result.
const SEARCH_TIME: Duration = Duration::from_millis(200);

impl StoreHandle {
    /// Returns the last stored lines of the minute before `exit_ms`, which is in Unix milliseconds by the host's clock.
    /// The oldest comes first. They are shortened and without escape sequences. Empty ones are omitted, and so are the
    /// marks of gaps of unknown length.
    ///
    /// # Errors
    /// `Invalid` if a name is, `Denied` if the principal may not read the container's log, and the errors of reads.
    #[boxed]
    pub async fn last_lines<'a>(
        &'a self,
        source: ContainerSource<'a>,
        exit_ms: u64,
    ) -> Result<Vec<String>, StoreError> {
        check_names(source.host, source.container)?;
        let pattern = source
            .pattern()
            .map_err(|error| StoreError::Invalid(error.to_string()))?;
        let patterns = [pattern];
        self.authorize_read(&patterns)?;

        // The lines of a host whose clock is ahead are found by the time of their arrival.
        let start_ms = exit_ms.min(self.now_ms()).saturating_sub(BEFORE_EXIT_MS);
        let end_us = exit_ms.saturating_add(AFTER_EXIT_MS).saturating_mul(1000);
        let request = SearchRequest {
            patterns: patterns.to_vec(),
            filter: RecordFilter::default(),
            times_us: start_ms * 1000..end_us,
            cursor: None,
            time_limit: SEARCH_TIME,
        };

        self.search(&patterns, move |searcher| {
            let mut page = vec![String::new(); READ_LINES_MAX];
            let mut quote = |found: FoundRecord<'_>| {
                let skipped = found.record.attributes.header(SKIPPED_HEADER);
                let is_gap = skipped == Some(UNKNOWN_COUNT.as_bytes());
                if !is_gap && printed_us(&found.record).is_none_or(|printed_us| printed_us < end_us)
                {
                    page[found.index] = quote_line(found.record.payload);
                }
            };
            searcher.find(&request, SearchOrder::Newest, READ_LINES_MAX, &mut quote)?;

            page.retain(|line| !line.is_empty());
            page.truncate(LINES_MAX);
            page.reverse();
            Ok(page)
        })
        .await
    }
}
