//! Which containers are listed, and in which order: the filter, the sort columns, and the short status of a container.
//! Does no I/O.

use std::cmp::Ordering;

use aklight_app::format::compact;
use aklight_client::OverviewOptions;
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
    pub is_stale: bool,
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
            is_stale: container.usage.is_stale,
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
        if self.is_running() && !self.is_stale {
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

    /// Asks a broker for the same order.
    pub fn apply_to(self, options: &mut OverviewOptions) {
        let order = match self.column {
            // Without an order, a broker lists the containers with problems first.
            SortColumn::State => return,
            SortColumn::Uptime => ContainerOrder::Uptime,
            SortColumn::Name => ContainerOrder::Name,
            SortColumn::Cpu => ContainerOrder::Cpu,
            SortColumn::Memory => ContainerOrder::Memory,
            SortColumn::Network => ContainerOrder::Network,
            SortColumn::Disk => ContainerOrder::Disk,
            SortColumn::Pids => ContainerOrder::Pids,
            SortColumn::Restarts => ContainerOrder::Restarts,
        };
        options.sort = Some(order);
        options.reverse = match self.column {
            // A broker lists the newest start first.
            SortColumn::Uptime => !self.reversed,
            _ => self.reversed,
        };
    }

    fn compare(self, a: &ContainerRow<'_>, b: &ContainerRow<'_>) -> Ordering {
        let order = match self.column {
            SortColumn::Name => Ordering::Equal,
            SortColumn::State => (a.level, &a.status).cmp(&(b.level, &b.status)),
            // The highest number comes first, and rows without one come last.
            column => match (sort_number(a, column), sort_number(b, column)) {
                (Some(a), Some(b)) => b.total_cmp(&a),
                (a, b) => b.is_some().cmp(&a.is_some()),
            },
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

/// Returns the number that a row has in a column. The measurements of a container that has ended do not count.
fn sort_number(row: &ContainerRow<'_>, column: SortColumn) -> Option<f64> {
    let container = row.container;
    let usage = &container.usage;
    match column {
        SortColumn::Name | SortColumn::State => None,
        SortColumn::Restarts => Some(container.restarts.unwrap_or(0) as f64),
        SortColumn::Uptime => row.uptime_ms.map(|ms| ms as f64),
        _ if !row.is_running() => None,
        SortColumn::Cpu => usage.cpu.map(|cpu| cpu.percent),
        SortColumn::Memory => usage.memory.map(|memory| memory.bytes),
        SortColumn::Network => usage.network.map(|network| network.total()),
        SortColumn::Disk => usage.disk.map(|disk| disk.total()),
        SortColumn::Pids => container.number(Metric::Pids),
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
