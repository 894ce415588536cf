//! Reports what has changed since a container got another image: its use of resources, its checks, its alerts, and the
//! kinds of its error lines. Nothing is stored.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::ops::{Range, RangeInclusive};
use std::time::Duration;

use aklight_auth::Permission;
use aklight_common::text::quote_line;
use aklight_common::{Pattern, boxed};
use aklight_partition::StoreError;
use aklight_protocol::api::{
    ContainerUpdate, ContainerUpdates, ErrorsStatus, ImageUsage, NewError, RecordFilter,
    SearchOrder,
};
use aklight_protocol::monitoring::MonitoringTopic;
use aklight_protocol::monitoring::log::{ContainerSource, ERROR_LINE, LOGS_PREFIX};
use aklight_protocol::monitoring::topics::{ALERTS_PREFIX, HISTORY_PREFIX};
use bytesize::ByteSize;

use super::StoreHandle;
use super::search::{SearchRequest, Searcher};

/// How many error lines are read on each side of an update.
const ERROR_LINES_MAX: usize = 5000;

/// The number of kinds in a report. About one in five that seem new is not, and those are the rare ones.
const NEW_ERRORS_MAX: usize = 5;

/// The last lines before an update are not compared, in milliseconds. They include the errors of a shutdown. And if the
/// new image crashes at once, the update has the time of one of its restarts.
const UNCOMPARED_MS: i64 = 30_000;

/// A container may print its first lines this long before the engine notes its start, in milliseconds.
const START_MARGIN_MS: i64 = 200;

/// The words of a date that have no digit.
const DATE_WORDS: [&str; 19] = [
    "jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec", "mon",
    "tue", "wed", "thu", "fri", "sat", "sun",
];

impl StoreHandle {
    /// Returns the updates of a container in a range of Unix milliseconds. `host` and `container` are topic levels.
    /// Records are searched for about `time_limit`, and for the newest update first.
    ///
    /// # Errors
    /// `Invalid` if a name is, `Denied` if the principal may not read the container's descriptions and samples, and the
    /// errors of queries.
    #[boxed]
    pub async fn updates(
        &self,
        host: String,
        container: String,
        times: RangeInclusive<i64>,
        time_limit: Duration,
    ) -> Result<ContainerUpdates, StoreError> {
        let topics = ContainerTopics::new(&host, &container)?;
        // Otherwise figures that the principal may not read would appear to be missing.
        self.authorize_read(std::slice::from_ref(&topics.descriptions))?;
        self.authorize_read(std::slice::from_ref(&topics.samples))?;

        let mut updates = self
            .series()
            .query("updates", move |reader| {
                reader.updates(&host, &container, &times)
            })
            .await?;
        if updates.updates.is_empty() {
            return Ok(updates);
        }

        let acl = self.principal.acl()?;
        let clock = self.store.timestamps.clock();
        let logs = [topics.logs.clone()];
        self.search(&logs, move |searcher| {
            let comparison = Comparison {
                searcher,
                topics: &topics,
                deadline_us: clock.monotonic_us() + time_limit.as_micros() as u64,
            };
            let may_read = |pattern: &Pattern| acl.has(Permission::Read, pattern);
            for update in &mut updates.updates {
                if topics.alerts.iter().all(may_read) {
                    update.before.alerts = comparison.count_alerts(&update.before)?;
                    update.after.alerts = comparison.count_alerts(&update.after)?;
                }
                if may_read(&topics.logs) {
                    comparison.add_new_errors(update)?;
                } else {
                    update.errors_status = ErrorsStatus::Forbidden;
                }
                update.summary = summarize(update);
            }
            Ok(updates)
        })
        .await
    }
}

/// Checks that the names select one container.
pub(super) fn check_names(host: &str, container: &str) -> Result<(), StoreError> {
    let is_name = |level: &str| !level.is_empty() && !level.contains(['/', '+', '#']);
    if !is_name(host) || !is_name(container) {
        return Err(StoreError::Invalid(
            "host and container must each be one name, without /, + and #".to_owned(),
        ));
    }
    Ok(())
}

struct ContainerTopics {
    descriptions: Pattern,
    samples: Pattern,
    logs: Pattern,
    /// The history of the alerts about its samples, and about its lines.
    alerts: [Pattern; 2],
}

impl ContainerTopics {
    fn new(host: &str, container: &str) -> Result<Self, StoreError> {
        check_names(host, container)?;

        let samples = MonitoringTopic::ContainerSample {
            host,
            container,
            metric: "+",
        };
        let history = format!("{HISTORY_PREFIX}{ALERTS_PREFIX}+");
        let parse = || {
            Ok(Self {
                descriptions: MonitoringTopic::ContainerInfo { host, container }.pattern()?,
                samples: samples.pattern()?,
                logs: ContainerSource { host, container }.pattern()?,
                alerts: [
                    Pattern::new(&format!("{history}/{samples}"))?,
                    Pattern::new(&format!("{history}/{LOGS_PREFIX}docker/{host}/{container}"))?,
                ],
            })
        };
        parse()
            .map_err(|error: aklight_common::PatternError| StoreError::Invalid(error.to_string()))
    }
}

struct Comparison<'a> {
    searcher: &'a Searcher,
    topics: &'a ContainerTopics,
    /// By the monotonic clock.
    deadline_us: u64,
}

/// The error lines of a range, by their kinds.
struct ErrorKinds {
    kinds: HashMap<String, NewError>,
    is_complete: bool,
}

impl Comparison<'_> {
    fn request(&self, patterns: &[Pattern], times_ms: &Range<i64>) -> SearchRequest {
        let now_us = self
            .searcher
            .store()
            .store
            .timestamps
            .clock()
            .monotonic_us();
        let to_us = |ms: i64| ms.max(0).cast_unsigned().saturating_mul(1000);
        SearchRequest {
            patterns: patterns.to_vec(),
            filter: RecordFilter::default(),
            times_us: to_us(times_ms.start)..to_us(times_ms.end),
            cursor: None,
            // The later searches of a report need time too.
            time_limit: Duration::from_micros(self.deadline_us.saturating_sub(now_us) / 2),
        }
    }

    /// Returns `None` if the time does not suffice.
    fn count_alerts(&self, usage: &ImageUsage) -> Result<Option<u64>, StoreError> {
        let mut request = self.request(&self.topics.alerts, &(usage.from..usage.to + 1));
        request.filter.contains = Some(r#""state":"firing""#.to_owned());
        let (steps, progress) = self.searcher.count(&request, u64::MAX)?;
        let count = steps.iter().map(|step| step.count).sum();
        Ok(progress.whole.then_some(count))
    }

    fn add_new_errors(&self, update: &mut ContainerUpdate) -> Result<(), StoreError> {
        let uncompared_ms = UNCOMPARED_MS.min((update.time - update.before.from) / 2);
        let earlier = update.before.from - START_MARGIN_MS..update.time - uncompared_ms;
        let later = update.time - START_MARGIN_MS..update.after.to - START_MARGIN_MS;

        let after = self.error_kinds(&later, SearchOrder::Oldest)?;
        let before = self.error_kinds(&earlier, SearchOrder::Newest)?;
        update.errors_status = if !after.is_complete || !before.is_complete {
            ErrorsStatus::Partial
        } else if after.kinds.is_empty() && self.is_empty(&later)? {
            ErrorsStatus::NoLines
        } else if before.kinds.is_empty() && self.is_empty(&earlier)? {
            ErrorsStatus::NoEarlierLines
        } else {
            ErrorsStatus::Complete
        };

        let new_kinds = after
            .kinds
            .into_iter()
            .filter(|(kind, _)| !before.kinds.contains_key(kind));
        update.new_errors = new_kinds.map(|(_, error)| error).collect();
        update
            .new_errors
            .sort_by_key(|error| (Reverse(error.count), error.time));
        update.new_errors.truncate(NEW_ERRORS_MAX);
        Ok(())
    }

    /// Whether it is certain that the container has no line in a range.
    fn is_empty(&self, times_ms: &Range<i64>) -> Result<bool, StoreError> {
        let request = self.request(std::slice::from_ref(&self.topics.logs), times_ms);
        let mut has_line = false;
        let progress = self
            .searcher
            .find(&request, SearchOrder::Oldest, 1, &mut |_| has_line = true)?;
        Ok(!has_line && progress.next.is_none())
    }

    fn error_kinds(
        &self,
        times_ms: &Range<i64>,
        order: SearchOrder,
    ) -> Result<ErrorKinds, StoreError> {
        let mut request = self.request(std::slice::from_ref(&self.topics.logs), times_ms);
        request.filter.regex = Some(ERROR_LINE.to_owned());

        let mut kinds = HashMap::<String, NewError>::new();
        let progress = self
            .searcher
            .find(&request, order, ERROR_LINES_MAX, &mut |found| {
                let line = quote_line(found.record.payload);
                let error = kinds
                    .entry(kind_of(found.record.payload))
                    .or_insert(NewError {
                        line,
                        count: 0,
                        time: found.record.time_us / 1000,
                    });
                error.count += 1;
            })?;
        Ok(ErrorKinds {
            kinds,
            is_complete: progress.next.is_none(),
        })
    }
}

/// Returns the words of a line that do not vary: those without a digit and a slash that are not part of a date.
fn kind_of(line: &[u8]) -> String {
    /// A line with more words has data, such as the body of a request.
    const WORDS_MAX: usize = 40;

    let text = aklight_common::text::without_escape_sequences(&String::from_utf8_lossy(line));
    // In JSON and logfmt, a constant key and a varying value have no space between them.
    let is_separator = |c: char| c.is_whitespace() || "\"',=()[]{}".contains(c);
    let is_constant = |word: &&str| {
        !word.is_empty()
            && !word.contains(|c: char| c.is_ascii_digit() || c == '/')
            && !DATE_WORDS
                .iter()
                .any(|date| date.eq_ignore_ascii_case(word))
    };
    let words = text.split(is_separator).filter(is_constant).take(WORDS_MAX);
    words.collect::<Vec<_>>().join(" ")
}

fn summarize(update: &ContainerUpdate) -> String {
    let ContainerUpdate { before, after, .. } = update;
    let mut sentences = vec![if before.image == after.image {
        format!("{}, {} → {}", after.image, before.image_id, after.image_id)
    } else {
        format!("{} → {}", before.image, after.image)
    }];

    let size = |bytes: f64| ByteSize(bytes as u64).display().iec().to_string();
    match (before.memory_bytes_max, after.memory_bytes_max) {
        (Some(earlier), Some(later)) => {
            sentences.push(format!("Memory {} → {}", size(earlier), size(later)));
        }
        (None, Some(later)) => sentences.push(format!("Memory {}, no earlier data", size(later))),
        (_, None) => {}
    }

    if let Some(restarts @ 1..) = after.restarts {
        let noun = if restarts == 1 { "restart" } else { "restarts" };
        sentences.push(match before.restarts {
            Some(0) => format!("{restarts} {noun}, none before"),
            Some(earlier) => format!("{restarts} {noun}, {earlier} before"),
            None => format!("{restarts} {noun}, no earlier data"),
        });
    }

    match (before.check_success_percent, after.check_success_percent) {
        (Some(earlier), Some(later)) if later < earlier => {
            sentences.push(format!("Successful checks {earlier:.0} % → {later:.0} %"));
        }
        (None, Some(later)) if later < 100.0 => {
            sentences.push(format!("Successful checks {later:.0} %, no earlier data"));
        }
        _ => {}
    }

    if let Some(NewError { line, count, .. }) = update.new_errors.first() {
        let times = match count {
            1 => "once".to_owned(),
            _ => format!("{count} times"),
        };
        sentences.push(match update.errors_status {
            ErrorsStatus::NoEarlierLines => {
                format!("Error, {times} (no earlier lines are stored): {line}")
            }
            ErrorsStatus::Partial => format!("Possibly new error, at least {times}: {line}"),
            _ => format!("New error, {times}: {line}"),
        });
    }
    sentences.join(". ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_that_differ_in_numbers_paths_and_dates_are_of_one_kind() {
        let kind = |line: &str| kind_of(line.as_bytes());
        assert_eq!(
            kind("[Mon Dec 05 04:47:44 2005] ERROR no file /a/b after 30 s"),
            kind("[Tue Jan 17 11:00:00 2006] \x1b[31mERROR\x1b[0m no file /c after 2.5 s")
        );
        assert_ne!(
            kind(r#"{"ts":17,"level":"error","msg":"timeout"}"#),
            kind(r#"{"ts":17,"level":"error","msg":"refused"}"#)
        );
    }
}
