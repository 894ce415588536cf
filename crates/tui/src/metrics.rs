//! The state of the Metrics page, which shows application metrics and the user's custom metrics. This module handles
//! the search, the selection and key presses. Does no I/O.

use aklight_common::series;
use aklight_protocol::api::{History, LatestRecords, RecordView};
use ratatui::crossterm::event::KeyCode;

use super::series::Series;

/// The maximum number of rows in the list. The user can find further metrics with a search.
pub const ROWS_MAX: usize = 200;

/// The time range of the chart.
pub const CHART_RANGE_MS: u64 = 900_000;

/// The maximum length of typed text, in bytes.
const INPUT_BYTES_MAX: usize = 200;

/// A new rule's name includes at most this many bytes of the metric's name, because a rule's name is limited to 64
/// bytes.
const RULE_PREFIX_BYTES_MAX: usize = 48;

#[derive(Debug, Default)]
pub struct MetricsPage {
    /// The current search and selection.
    pub query: MetricsQuery,
    /// The input that the user is typing, if any.
    pub typing: Option<InputMode>,
    /// The newest response, or the error of the last request.
    pub listing: Option<Result<MetricList, String>>,
}

/// The parameters of the page's request to a broker.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct MetricsQuery {
    /// The words that a metric must contain.
    pub search: String,
    /// The topic whose chart is shown. If this topic is not in the list, the chart of the first row is shown.
    pub selected: Option<String>,
}

/// What the user is typing on the Metrics page.
#[derive(Debug)]
pub enum InputMode {
    /// The user is typing a search. The text is kept in `MetricsQuery::search`.
    Search,
    /// The user is adding an alert rule for the selected metric. Holds the condition as typed so far, such as `> 90`.
    Limit(String),
}

/// The metrics that match the search, as a broker reported them.
#[derive(Debug)]
pub struct MetricList {
    /// The first matching metrics, ordered by topic.
    pub rows: Vec<MetricRow>,
    /// The number of matching metrics that are not in `rows`.
    pub omitted: u64,
    /// The data for the chart: the topic that was selected when the request was sent, and its recent values.
    pub chart: Option<(String, Series)>,
}

/// The newest sample of a metric.
#[derive(Debug)]
pub struct MetricRow {
    pub topic: String,
    pub name: String,
    /// The metric's labels, as `name=value` pairs that are separated by spaces.
    pub labels: String,
    pub value: Option<f64>,
    pub unit: String,
    pub interval_ms: u64,
}

/// An action that the caller of [`MetricsPage::press`] must carry out.
#[derive(Debug, PartialEq)]
pub enum MetricsEffect {
    /// Request the list of metrics from the broker again.
    Load,
    AddRule(NewRule),
    ShowError(&'static str),
}

/// An alert rule that the user adds for a metric.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NewRule {
    pub name: String,
    pub topic: String,
    /// The condition, as in `> 90`.
    pub fire: String,
}

impl MetricRow {
    /// Reads the last sample of a metric. Returns `None` if it has no name.
    fn from_record(record: &RecordView) -> Option<Self> {
        let payload = &record.payload;
        let name = match payload["metric"].as_str() {
            None | Some("") => record.topic.strip_prefix("metrics/")?,
            Some(metric) => metric,
        };

        let mut labels = Vec::new();
        for (label, value) in payload["labels"].as_object().into_iter().flatten() {
            labels.push(format!("{label}={}", value.as_str().unwrap_or_default()));
        }

        Some(Self {
            name: name.to_owned(),
            topic: record.topic.clone(),
            labels: labels.join(" "),
            value: payload["value"].as_f64().or(payload.as_f64()),
            unit: payload["unit"].as_str().unwrap_or_default().to_owned(),
            interval_ms: payload["interval_ms"].as_u64().unwrap_or(CHART_RANGE_MS),
        })
    }

    /// Returns the rule for a limit such as `> 90`, or `None` if the text is not a limit.
    fn rule_for_limit(&self, text: &str) -> Option<NewRule> {
        let (sign, number) = text.trim().split_at_checked(1)?;
        let direction = match sign {
            ">" => "above",
            "<" => "below",
            _ => return None,
        };
        let number: f64 = number.trim().parse().ok()?;
        if !number.is_finite() {
            return None;
        }
        Some(NewRule {
            name: format!("{}-{direction}", self.rule_prefix()),
            topic: self.topic.clone(),
            fire: format!("{sign} {number}"),
        })
    }

    /// Returns the prefix for the names of this metric's alert rules. The web UI uses the same prefix.
    fn rule_prefix(&self) -> String {
        let Some([.., hash]) = series::parts(&self.topic) else {
            return self.name.replace('/', "-");
        };
        let name = self.name.replace(|c: char| !c.is_ascii_alphanumeric(), "_");
        format!("{name:.RULE_PREFIX_BYTES_MAX$}-{hash:.6}")
    }
}

impl MetricList {
    /// Creates the list from the last sample of each series.
    pub fn new(response: &LatestRecords) -> Self {
        Self {
            rows: response
                .records
                .iter()
                .filter_map(MetricRow::from_record)
                .collect(),
            omitted: response.omitted,
            chart: None,
        }
    }

    /// Sets the chart from the history of one topic.
    pub fn set_chart(&mut self, topic: String, history: &History) {
        let mut values = Series::default();
        if let Some(series) = history.series.first() {
            for (ts_ms, peak) in series.peaks() {
                values.insert(ts_ms, peak);
            }
        }
        self.chart = Some((topic, values));
    }

    pub fn selected_index(&self, query: &MetricsQuery) -> usize {
        self.rows
            .iter()
            .position(|row| Some(&row.topic) == query.selected.as_ref())
            .unwrap_or(0)
    }
}

impl MetricsPage {
    pub fn move_selection(&mut self, steps: isize) {
        if let Some(Ok(listing)) = &self.listing {
            let index = listing
                .selected_index(&self.query)
                .saturating_add_signed(steps);
            self.query.selected = listing
                .rows
                .get(index)
                .or(listing.rows.last())
                .map(|row| row.topic.clone());
        }
    }

    pub fn press(&mut self, code: KeyCode) -> Option<MetricsEffect> {
        match (&mut self.typing, code) {
            (None, KeyCode::Char('/')) => self.start_input(InputMode::Search),
            (None, KeyCode::Char('a')) => self.start_input(InputMode::Limit("> ".to_owned())),
            (None | Some(InputMode::Search), KeyCode::Esc) => {
                self.typing = None;
                self.query.search = String::new();
                return Some(MetricsEffect::Load);
            }
            (None, _) => {}
            (Some(InputMode::Search), KeyCode::Enter) => {
                self.typing = None;
                return Some(MetricsEffect::Load);
            }
            (Some(InputMode::Search), _) => edit_text(&mut self.query.search, code),
            (Some(InputMode::Limit(_)), KeyCode::Enter) => return Some(self.add_rule()),
            (Some(InputMode::Limit(_)), KeyCode::Esc) => self.typing = None,
            (Some(InputMode::Limit(text)), _) => edit_text(text, code),
        }
        None
    }

    fn start_input(&mut self, typing: InputMode) {
        // A step of 0 pins the selection to the current row. The first row may change while the user types, and a new
        // rule must apply to the row that was shown.
        self.move_selection(0);
        self.typing = Some(typing);
    }

    fn add_rule(&mut self) -> MetricsEffect {
        let listing = self
            .listing
            .as_ref()
            .and_then(|listing| listing.as_ref().ok());
        let mut rows = listing.iter().flat_map(|listing| &listing.rows);
        let row = rows.find(|row| Some(&row.topic) == self.query.selected.as_ref());
        let (Some(InputMode::Limit(text)), Some(row)) = (self.typing.take(), row) else {
            return MetricsEffect::ShowError("no metric is selected");
        };

        match row.rule_for_limit(&text) {
            Some(rule) => MetricsEffect::AddRule(rule),
            None => MetricsEffect::ShowError("write a limit as in > 90 or < 0.5"),
        }
    }
}

fn edit_text(text: &mut String, code: KeyCode) {
    match code {
        KeyCode::Backspace => {
            text.pop();
        }
        KeyCode::Char(c) if text.len() < INPUT_BYTES_MAX => text.push(c),
        _ => {}
    }
}
