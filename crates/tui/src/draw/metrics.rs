//! The page of application and custom metrics: their list, and below it the selected metric's labels and chart.

use aklight_app::format::compact;
use aklight_cli_support::output::printable;
use ratatui::Frame;
use ratatui::layout::{Constraint, Layout, Rect};
use ratatui::text::{Line, Span};
use ratatui::widgets::{Paragraph, Wrap};

use super::bars::{fit, fit_name};
use super::charts::{self, AxisUnit, ChartSpec};
use super::queues::{TableColumn, table};
use super::theme::Theme;
use super::{draw_placeholder, response_or_placeholder, text_title};
use crate::app::App;
use crate::metrics::{CHART_RANGE_MS, MetricRow};

const COLUMNS: &[TableColumn] = &[
    TableColumn::text("METRIC"),
    TableColumn::number("VALUE"),
    TableColumn::text("LABELS"),
];

/// The lines above the first row: the title of the page, and the headings of the columns.
const HEADING_LINES: usize = 2;

/// A line has a gap where two samples are further apart than `GAP_INTERVALS` sampling intervals. Samples that are at
/// most `GAP_MS_MIN` apart are always connected.
const GAP_INTERVALS: u64 = 3;
const GAP_MS_MIN: u64 = 10_000;

const NO_METRICS: [&str; 5] = [
    "No application has sent metrics yet. Any of these does:",
    "",
    "  OTEL_EXPORTER_OTLP_ENDPOINT=http://127.0.0.1:7070 ./my-app",
    "  aklight producer --scrape http://127.0.0.1:9100/metrics",
    "  curl -d 42 http://127.0.0.1:7070/metrics/shop/orders",
];

pub fn draw(app: &App, theme: Theme, frame: &mut Frame<'_>, area: Rect) {
    let query = &app.metrics.query;
    let listing = app.metrics.listing.as_ref();
    let Some(listing) = response_or_placeholder(listing, "metrics", theme, frame, area) else {
        return;
    };
    let index = listing.selected_index(query);
    let Some(selected) = listing.rows.get(index) else {
        let no_match = format!("No metric matches {}. Esc shows all.", query.search);
        let lines: &[&str] = if query.search.is_empty() {
            &NO_METRICS
        } else {
            &[no_match.as_str()]
        };
        return draw_placeholder(theme, frame, area, lines);
    };

    let parts = [
        Constraint::Fill(1),
        Constraint::Fill(1),
        Constraint::Length(2),
    ];
    let [list, chart, labels] = Layout::vertical(parts).areas(area);
    let count = listing.rows.len();
    let title = format!(
        "Metrics {count} of {} {}",
        count as u64 + listing.omitted,
        query.search
    );
    let mut lines = vec![text_title(theme, title.trim().to_owned(), area.width)];
    let width = usize::from(area.width);

    let page_size = usize::from(list.height)
        .saturating_sub(HEADING_LINES)
        .max(1);
    let shown = listing
        .rows
        .iter()
        .skip(index / page_size * page_size)
        .take(page_size);
    lines.extend(table(
        theme,
        COLUMNS,
        shown.map(|row| cells(theme, row, width)).collect(),
    ));
    for span in &mut lines[HEADING_LINES + index % page_size].spans {
        span.style = theme.selected();
    }
    frame.render_widget(Paragraph::new(lines), list);

    let title = printable(format!("{} {} ", selected.name, format_value(selected)).as_bytes());
    let series = listing
        .chart
        .iter()
        .filter(|(topic, _)| *topic == selected.topic);
    let spec = ChartSpec {
        title: vec![Span::styled(title, theme.accent())],
        series: series
            .map(|(_, series)| (series, theme.primary_line()))
            .collect(),
        scale: AxisUnit::Plain,
        max: None,
        span_ms: CHART_RANGE_MS,
        gap_ms: selected
            .interval_ms
            .saturating_mul(GAP_INTERVALS)
            .max(GAP_MS_MIN),
        start_label: format!("-{}", compact::duration(CHART_RANGE_MS)),
    };
    charts::draw(theme, spec, app.now_ms, frame, chart);
    let text = Line::styled(printable(selected.labels.as_bytes()), theme.dim());
    frame.render_widget(Paragraph::new(text).wrap(Wrap { trim: true }), labels);
}

fn cells(theme: Theme, row: &MetricRow, width: usize) -> Vec<Span<'static>> {
    let name = printable(row.name.as_bytes());
    let labels = printable(row.labels.as_bytes());
    vec![
        Span::raw(fit_name(&name, width * 2 / 5)),
        Span::raw(format_value(row)),
        Span::styled(fit(&labels, width), theme.dim()),
    ]
}

fn format_value(row: &MetricRow) -> String {
    match (row.value, row.unit.as_str()) {
        (None, _) => "-".to_owned(),
        (Some(value), unit @ ("percent" | "bytes")) => compact::in_unit(value, unit),
        (Some(value), _) => compact::si_prefixed(value),
    }
}
