//! Which containers are listed, and in which order: the filter, the sort columns, and the short status of a container.
//! Does no I/O.

use std::cmp::Ordering;

use aklight_common::Pattern;
use aklight_common::metrics::Metric;

use super::container::Container;
use super::figures;
use super::model::Model;
use super::record::Key;

/// Whether a displayed status, such as a container's state, is good or bad news.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Tone {
    /// Something is wrong.
    Bad,
    /// Something may soon be wrong.
    Warn,
    /// Everything is in order.
    Good,
    /// A neutral status, which is neither good nor bad.
    Quiet,
}

/// A container in the list.
#[derive(Debug)]
pub struct Row<'a> {
    /// The name of the producer and the name of the container.
    pub key: &'a Key,
    /// The container's measurements, state and events.
    pub container: &'a Container,
    /// The container's name.
    pub name: String,
    /// The status, in one or two words.
    pub status: String,
    /// Whether the status is good or bad news.
    pub tone: Tone,
    /// Whether no sample arrived lately.
    pub stale: bool,
    /// The number of firing alerts about the container.
    pub alerts: usize,
    /// How long the container has been running.
    pub uptime_ms: Option<u64>,
}

impl<'a> Row<'a> {
    /// Creates the row of a container that has `alerts` firing alerts.
    pub fn of(key: &'a Key, container: &'a Container, alerts: usize, now_ms: u64) -> Self {
        let (status, tone) = status(container, now_ms);
        Self {
            key,
            container,
            name: key.name(),
            status,
            tone,
            stale: container.usage.silent_ms(now_ms).is_some(),
            alerts,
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
        if self.is_running() && !self.stale { "● " } else { "○ " }
    }

    /// Returns the image from which the container was created.
    pub fn image(&self) -> &str {
        self.container.info().map_or("", |info| &info.image)
    }
}

/// Returns the status of a container in one or two words, and whether it is good or bad news.
pub fn status(container: &Container, now_ms: u64) -> (String, Tone) {
    if let Some(ms) = container.usage.silent_ms(now_ms) {
        return (format!("silent {}", figures::duration(ms)), Tone::Quiet);
    }
    let Some(state) = container.state.get() else { return ("?".to_owned(), Tone::Quiet) };
    let (word, tone) = match (state.word.as_str(), state.health.as_str()) {
        ("running", "unhealthy") => ("unhealthy", Tone::Bad),
        ("running", "healthy") => ("healthy", Tone::Good),
        ("running", "starting") => ("starting", Tone::Warn),
        ("running", _) => ("running", Tone::Good),
        ("restarting", _) => ("restarting", Tone::Bad),
        ("paused", _) => ("paused", Tone::Warn),
        ("dead", _) => ("dead", Tone::Bad),
        (_, _) if state.oom_killed => ("oom-killed", Tone::Bad),
        ("exited", _) => {
            let tone = if state.failed { Tone::Bad } else { Tone::Quiet };
            return (format!("exited {}", state.exit_code), tone);
        }
        (other, _) => (other, Tone::Quiet),
    };
    (word.to_owned(), tone)
}

/// The column by which the list is sorted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Column {
    /// The container's name.
    Name,
    /// The status, the worst first.
    State,
    /// Percent of one CPU.
    Cpu,
    /// Bytes of memory.
    Memory,
    /// Bytes received and sent.
    Network,
    /// Bytes read and written.
    Disk,
    /// Processes and threads.
    Pids,
    /// The number of restarts.
    Restarts,
    /// How long the container has been running.
    Uptime,
}

/// All columns, in the order in which the `s` key selects them.
pub const COLUMNS: [Column; 9] = [
    Column::Name,
    Column::State,
    Column::Cpu,
    Column::Memory,
    Column::Network,
    Column::Disk,
    Column::Pids,
    Column::Restarts,
    Column::Uptime,
];

/// The order of the list.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Sort {
    /// The column to sort by.
    pub column: Column,
    /// Whether the column's usual order is reversed. Names are usually sorted from A to Z, and numbers from the highest
    /// to the lowest.
    pub reversed: bool,
}

impl Sort {
    /// Sorts by the next column, or by the previous one.
    pub fn step(self, back: bool) -> Self {
        let at = COLUMNS.iter().position(|column| *column == self.column).unwrap_or(0);
        let step = if back { COLUMNS.len() - 1 } else { 1 };
        Self { column: COLUMNS[(at + step) % COLUMNS.len()], reversed: false }
    }

    /// Sorts by a column. If the list is already sorted by it, the order is reversed.
    pub fn choose(self, column: Column) -> Self {
        Self { column, reversed: self.column == column && !self.reversed }
    }

    /// Whether the smallest value comes first.
    pub fn is_ascending(self) -> bool {
        matches!(self.column, Column::Name | Column::State) != self.reversed
    }

    fn compare(self, a: &Row<'_>, b: &Row<'_>) -> Ordering {
        let by = |value: fn(&Row<'_>) -> f64| value(b).total_cmp(&value(a));
        let order = match self.column {
            Column::Name => Ordering::Equal,
            Column::State => (a.tone, &a.status).cmp(&(b.tone, &b.status)),
            Column::Cpu => by(|row| live(row, |c| c.usage.cpu.get().map(|cpu| cpu.percent))),
            Column::Memory => by(|row| live(row, |c| c.usage.memory.get().map(|m| m.bytes))),
            Column::Network => by(|row| live(row, |c| c.usage.network.get().map(|f| f.both()))),
            Column::Disk => by(|row| live(row, |c| c.usage.disk.get().map(|f| f.both()))),
            Column::Pids => by(|row| live(row, |c| c.number(Metric::Pids))),
            Column::Restarts => by(|row| row.container.restarts.get().map_or(0.0, |n| *n as f64)),
            Column::Uptime => by(|row| row.uptime_ms.map_or(-1.0, |ms| ms as f64)),
        };
        // Ties are broken by name, and this order is the same whether the list is sorted ascending or
        // descending.
        let alike = || (&a.name, a.key).cmp(&(&b.name, b.key));
        match (self.reversed, self.column) {
            (false, _) => order.then_with(alike),
            (true, Column::Name) => alike().reverse(),
            (true, _) => order.reverse().then_with(alike),
        }
    }
}

/// Returns the measurement that `value` selects from the row's container. If the container is not running or the
/// measurement is unknown, returns -1, which is lower than any real value.
fn live(row: &Row<'_>, value: fn(&Container) -> Option<f64>) -> f64 {
    if row.is_running() { value(row.container).unwrap_or(-1.0) } else { -1.0 }
}

/// Which containers are listed.
#[derive(Debug, Clone, Default)]
pub struct Filter {
    text: String,
    kind: Kind,
}

#[derive(Debug, Clone, Default)]
enum Kind {
    #[default]
    All,
    Text(String),
    Topics(Pattern),
    /// An invalid pattern, possibly because the user is still typing it.
    Wrong(String),
}

impl Filter {
    /// Parses a filter. Text with a wildcard is a topic pattern. Other text is searched for in each container's name,
    /// image and status.
    pub fn new(text: &str) -> Self {
        let trimmed = text.trim();
        let kind = match trimmed {
            "" => Kind::All,
            _ if trimmed.contains(['+', '#']) => match Pattern::new(trimmed) {
                Ok(pattern) => Kind::Topics(pattern),
                Err(error) => Kind::Wrong(error.to_string()),
            },
            _ => Kind::Text(trimmed.to_lowercase()),
        };
        Self { text: text.to_owned(), kind }
    }

    /// Returns the filter as the user typed it.
    pub fn text(&self) -> &str {
        &self.text
    }

    /// Returns the error in the filter, if there is one.
    pub fn mistake(&self) -> Option<&str> {
        match &self.kind {
            Kind::Wrong(mistake) => Some(mistake),
            _ => None,
        }
    }

    fn lets_through(&self, row: &Row<'_>) -> bool {
        match &self.kind {
            Kind::All | Kind::Wrong(_) => true,
            Kind::Text(part) => {
                let full = format!("{}/{}", row.key.producer, row.name);
                [full.as_str(), row.image(), row.status.as_str()]
                    .iter()
                    .any(|text| text.to_lowercase().contains(part))
            }
            Kind::Topics(pattern) => {
                pattern.matches(&format!("{}/{}", row.key.producer, row.key.container))
                    || (Metric::OF_CONTAINERS.iter())
                        .any(|metric| pattern.matches(&row.key.topic(metric.name())))
            }
        }
    }
}

/// Returns the rows of the list, filtered and sorted.
pub fn rows<'a>(model: &'a Model, filter: &Filter, sort: Sort, now_ms: u64) -> Vec<Row<'a>> {
    let firing = model.firing();
    let alerts = |key| firing.get(key).copied().unwrap_or_default();
    let mut rows: Vec<Row<'a>> = model
        .shown(now_ms)
        .map(|(key, container)| Row::of(key, container, alerts(key), now_ms))
        .filter(|row| filter.lets_through(row))
        .collect();
    rows.sort_by(|a, b| sort.compare(a, b));
    rows
}
