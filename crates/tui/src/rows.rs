//! Which containers are listed, and in which order: the filter, the sort columns, and the short status of a container.
//! Does no I/O.

use std::cmp::Ordering;

use aklight_app::format::compact;
use aklight_common::Pattern;
use aklight_common::metrics::Metric;
use aklight_protocol::api::{self, ContainerOrder};
use aklight_protocol::monitoring::topics::{METRICS_PREFIX, SAMPLES_PREFIX};

use super::container::Container;
use super::model::MonitoredState;
use super::record::ContainerKey;

/// The maximum number of words that a broker accepts in a search.
const SEARCH_WORDS_MAX: usize = 16;

/// The severity of a displayed status, such as a container's state.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum StatusLevel {
    Bad,
    Warn,
    Good,
    Neutral,
}

impl From<api::StatusLevel> for StatusLevel {
    fn from(level: api::StatusLevel) -> Self {
        match level {
            api::StatusLevel::Critical => Self::Bad,
            api::StatusLevel::Warning | api::StatusLevel::Info => Self::Warn,
            api::StatusLevel::Ok => Self::Good,
            api::StatusLevel::Off => Self::Neutral,
        }
    }
}

/// A container in the list.
#[derive(Debug)]
pub struct ContainerRow<'a> {
    pub key: &'a ContainerKey,
    pub container: &'a Container,
    pub name: String,
    /// The status, in one or two words.
    pub status: String,
    pub level: StatusLevel,
    /// Whether the newest sample is stale.
    pub stale: bool,
    /// The number of firing alerts about the container.
    pub alerts: usize,
    pub uptime_ms: Option<u64>,
}

impl<'a> ContainerRow<'a> {
    pub fn new(key: &'a ContainerKey, container: &'a Container, now_ms: u64) -> Self {
        Self {
            key,
            container,
            name: key.name(),
            status: status(container, now_ms),
            level: StatusLevel::from(container.level),
            stale: container.usage.is_stale,
            alerts: container.alerts,
            uptime_ms: container.uptime_ms(now_ms),
        }
    }

    /// Whether the container is running. A container that has ended keeps its last values, which are not current.
    pub fn is_running(&self) -> bool {
        self.container.is_running()
    }

    /// Returns the symbol that is drawn before the status. It is a filled circle while the container is
    /// being measured.
    pub fn glyph(&self) -> &'static str {
        if self.is_running() && !self.stale {
            "● "
        } else {
            "○ "
        }
    }

    pub fn image(&self) -> &str {
        self.container.info.as_ref().map_or("", |info| &info.image)
    }
}

/// Returns the broker's word for the state of a container, with the number that belongs to it.
fn status(container: &Container, now_ms: u64) -> String {
    match (container.status.as_str(), &container.state) {
        ("stale", _) => {
            let stale_ms = now_ms.saturating_sub(container.last_seen_ms);
            format!("stale {}", compact::duration(stale_ms))
        }
        ("exited", Some(state)) => format!("exited {}", state.exit_code),
        (status, _) => status.to_owned(),
    }
}

/// The column by which the list is sorted.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum SortColumn {
    Name,
    /// The status, the worst first.
    State,
    #[default]
    Cpu,
    /// Bytes of memory.
    Memory,
    /// Bytes received and sent.
    Network,
    /// Bytes read and written.
    Disk,
    /// Processes and threads.
    Pids,
    Restarts,
    Uptime,
}

/// All columns, in the order in which the `s` key selects them.
const COLUMNS: [SortColumn; 9] = [
    SortColumn::Name,
    SortColumn::State,
    SortColumn::Cpu,
    SortColumn::Memory,
    SortColumn::Network,
    SortColumn::Disk,
    SortColumn::Pids,
    SortColumn::Restarts,
    SortColumn::Uptime,
];

/// The order of the list.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct SortOrder {
    pub column: SortColumn,
    /// Whether the column's usual order is reversed. Names are usually sorted from A to Z, and numbers from the highest
    /// to the lowest.
    pub reversed: bool,
}

impl SortOrder {
    /// Sorts by the next column.
    pub fn next_column(self) -> Self {
        self.advance(1)
    }

    /// Sorts by the previous column.
    pub fn previous_column(self) -> Self {
        self.advance(COLUMNS.len() - 1)
    }

    fn advance(self, step: usize) -> Self {
        let index = COLUMNS
            .iter()
            .position(|column| *column == self.column)
            .unwrap_or(0);
        Self {
            column: COLUMNS[(index + step) % COLUMNS.len()],
            reversed: false,
        }
    }

    /// Sorts by a column. If the list is already sorted by it, the order is reversed.
    pub fn by_column(self, column: SortColumn) -> Self {
        Self {
            column,
            reversed: self.column == column && !self.reversed,
        }
    }

    /// Whether the smallest value comes first.
    pub fn is_ascending(self) -> bool {
        matches!(self.column, SortColumn::Name | SortColumn::State) != self.reversed
    }

    /// Returns the same order in the terms of a broker, and whether that must be reversed. Without an order, a broker
    /// lists the containers with problems first.
    pub fn for_broker(self) -> (Option<ContainerOrder>, bool) {
        let order = match self.column {
            SortColumn::State => return (None, false),
            // A broker lists the newest start first.
            SortColumn::Uptime => return (Some(ContainerOrder::Uptime), !self.reversed),
            SortColumn::Name => ContainerOrder::Name,
            SortColumn::Cpu => ContainerOrder::Cpu,
            SortColumn::Memory => ContainerOrder::Memory,
            SortColumn::Network => ContainerOrder::Network,
            SortColumn::Disk => ContainerOrder::Disk,
            SortColumn::Pids => ContainerOrder::Pids,
            SortColumn::Restarts => ContainerOrder::Restarts,
        };
        (Some(order), self.reversed)
    }

    fn compare(self, a: &ContainerRow<'_>, b: &ContainerRow<'_>) -> Ordering {
        let by = |value: fn(&ContainerRow<'_>) -> f64| value(b).total_cmp(&value(a));
        let order = match self.column {
            SortColumn::Name => Ordering::Equal,
            SortColumn::State => (a.level, &a.status).cmp(&(b.level, &b.status)),
            SortColumn::Cpu => by(|row| current(row, |c| c.usage.cpu.map(|cpu| cpu.percent))),
            SortColumn::Memory => by(|row| current(row, |c| c.usage.memory.map(|m| m.bytes))),
            SortColumn::Network => by(|row| current(row, |c| c.usage.network.map(|f| f.total()))),
            SortColumn::Disk => by(|row| current(row, |c| c.usage.disk.map(|f| f.total()))),
            SortColumn::Pids => by(|row| current(row, |c| c.number(Metric::Pids))),
            SortColumn::Restarts => {
                by(|row| row.container.restarts.map_or(0.0, |count| count as f64))
            }
            SortColumn::Uptime => by(|row| row.uptime_ms.map_or(-1.0, |ms| ms as f64)),
        };

        // Ties are broken by name, and this order is the same whether the list is sorted ascending or
        // descending.
        let by_name = || (&a.name, a.key).cmp(&(&b.name, b.key));
        match (self.reversed, self.column) {
            (false, _) => order.then_with(by_name),
            (true, SortColumn::Name) => by_name().reverse(),
            (true, _) => order.reverse().then_with(by_name),
        }
    }
}

/// Returns the measurement that `value` selects from the row's container. If the container is not running or the
/// measurement is unknown, returns -1, which is lower than any real value.
fn current(row: &ContainerRow<'_>, value: fn(&Container) -> Option<f64>) -> f64 {
    if row.is_running() {
        value(row.container).unwrap_or(-1.0)
    } else {
        -1.0
    }
}

/// Which containers are listed.
#[derive(Debug, Clone, Default)]
pub struct RowFilter {
    text: String,
    kind: FilterKind,
}

#[derive(Debug, Clone, Default)]
enum FilterKind {
    #[default]
    All,
    Text(String),
    Topics(Pattern),
    /// An invalid pattern, possibly because the user is still typing it.
    Invalid(String),
}

impl RowFilter {
    /// Parses a filter. Text with a wildcard is a topic pattern. Other text is searched for in each container's name,
    /// image and status.
    pub fn new(text: &str) -> Self {
        let trimmed = text.trim();
        let kind = match trimmed {
            "" => FilterKind::All,
            _ if trimmed.contains(['+', '#']) => match Pattern::new(trimmed) {
                Ok(pattern) => FilterKind::Topics(pattern),
                Err(error) => FilterKind::Invalid(error.to_string()),
            },
            _ => FilterKind::Text(trimmed.to_lowercase()),
        };
        Self {
            text: text.to_owned(),
            kind,
        }
    }

    /// Returns the filter as the user typed it.
    pub fn text(&self) -> &str {
        &self.text
    }

    pub fn error(&self) -> Option<&str> {
        match &self.kind {
            FilterKind::Invalid(error) => Some(error),
            _ => None,
        }
    }

    /// Returns a search for which a broker lists at least the containers that this filter selects.
    pub fn for_broker(&self) -> Option<String> {
        match &self.kind {
            FilterKind::All | FilterKind::Invalid(_) => None,
            FilterKind::Text(part) => {
                let words: Vec<&str> = part.split(['/', ' ']).take(SEARCH_WORDS_MAX).collect();
                Some(words.join(" "))
            }
            FilterKind::Topics(pattern) => {
                let pattern = pattern.as_str();
                if pattern.starts_with(METRICS_PREFIX) {
                    Some(pattern.to_owned())
                } else if pattern.split('/').count() == 2 {
                    Some(format!("{SAMPLES_PREFIX}{pattern}"))
                } else {
                    None
                }
            }
        }
    }

    fn matches(&self, row: &ContainerRow<'_>) -> bool {
        match &self.kind {
            FilterKind::All | FilterKind::Invalid(_) => true,
            FilterKind::Text(part) => {
                let full = format!("{}/{}", row.key.producer, row.name);
                [full.as_str(), row.image(), row.status.as_str()]
                    .iter()
                    .any(|text| text.to_lowercase().contains(part))
            }
            FilterKind::Topics(pattern) => {
                pattern.matches(&format!("{}/{}", row.key.producer, row.key.container))
                    || (Metric::CONTAINER_METRICS.iter())
                        .any(|metric| pattern.matches(&row.key.topic(metric.name())))
            }
        }
    }
}

/// Returns the rows of the list, filtered and sorted.
pub fn rows<'a>(
    model: &'a MonitoredState,
    filter: &RowFilter,
    sort: SortOrder,
    now_ms: u64,
) -> Vec<ContainerRow<'a>> {
    let mut rows: Vec<ContainerRow<'a>> = model
        .containers
        .iter()
        .filter(|(_, container)| !container.is_removed)
        .map(|(key, container)| ContainerRow::new(key, container, now_ms))
        .filter(|row| filter.matches(row))
        .collect();
    rows.sort_by(|a, b| sort.compare(a, b));
    rows
}
