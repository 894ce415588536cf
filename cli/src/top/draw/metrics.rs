//! The page of application and custom metrics: their list, and below it the selected metric's labels and chart.

use ratatui::Frame;
use ratatui::layout::{Constraint, Layout, Rect};
use ratatui::text::{Line, Span};
use ratatui::widgets::{Paragraph, Wrap};

use super::bars::{fit, fit_name};
use super::charts::{self, Picture, Scale};
use super::queues::{Columns, table};
use super::theme::Theme;
use super::{instead, rule};
use crate::output::printable;
use crate::top::app::App;
use crate::top::figures;
use crate::top::metrics::{CHART_MS, Row};
use crate::top::rows::Tone;

const COLUMNS: &Columns = &[("METRIC", false), ("VALUE", true), ("LABELS", false)];

/// A curve has a gap where two samples are further apart than `GAP_INTERVALS` sampling intervals. Samples that are at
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

/// Draws the page of metrics.
pub fn draw(app: &App, theme: Theme, frame: &mut Frame<'_>, area: Rect) {
    let question = &app.metrics.question;
    let listing = match &app.metrics.listing {
        None => return instead(theme, frame, area, &["Asking a broker…".to_owned()]),
        Some(Err(error)) => {
            let text = format!("The metrics are not known: {}", printable(error.as_bytes()));
            let text = Paragraph::new(text).style(theme.tone(Tone::Warn));
            return frame.render_widget(text.wrap(Wrap { trim: true }), area);
        }
        Some(Ok(listing)) => listing,
    };
    let place = listing.place(question);
    let Some(selected) = listing.rows.get(place) else {
        let none = [format!("No metric matches {}. Esc shows all.", question.search)];
        let all = NO_METRICS.map(str::to_owned);
        return instead(theme, frame, area, if question.search.is_empty() { &all } else { &none });
    };
    let parts = [Constraint::Fill(1), Constraint::Fill(1), Constraint::Length(2)];
    let [list, chart, labels] = Layout::vertical(parts).areas(area);
    let count = listing.rows.len();
    let title =
        format!("Metrics {count} of {} {}", count as u64 + listing.left_out, question.search);
    let mut lines =
        vec![rule(theme, vec![Span::styled(title.trim().to_owned(), theme.accent())], area.width)];
    let width = usize::from(area.width);
    let cells = |row: &Row| {
        let [name, labels] = [&row.name, &row.labels].map(|text| printable(text.as_bytes()));
        vec![
            Span::raw(fit_name(&name, width * 2 / 5)),
            Span::raw(value(row)),
            Span::styled(fit(&labels, width), theme.quiet()),
        ]
    };
    let room = usize::from(list.height).saturating_sub(2).max(1);
    let shown = listing.rows.iter().skip(place / room * room).take(room);
    lines.extend(table(theme, COLUMNS, shown.map(cells).collect()));
    lines[2 + place % room].spans.iter_mut().for_each(|span| span.style = theme.selected());
    frame.render_widget(Paragraph::new(lines), list);
    let picture = Picture {
        title: vec![Span::styled(
            printable(format!("{} {} ", selected.name, value(selected)).as_bytes()),
            theme.accent(),
        )],
        curves: listing
            .chart
            .iter()
            .filter(|it| it.0 == selected.topic)
            .map(|it| (&it.1, theme.curve()))
            .collect(),
        scale: Scale::Plain,
        most: None,
        span_ms: CHART_MS,
        gap_ms: selected.interval_ms.saturating_mul(GAP_INTERVALS).max(GAP_MS_MIN),
        from: format!("-{}", figures::duration(CHART_MS)),
    };
    charts::draw(theme, picture, app.now_ms, frame, chart);
    let text = Line::styled(printable(selected.labels.as_bytes()), theme.quiet());
    frame.render_widget(Paragraph::new(text).wrap(Wrap { trim: true }), labels);
}

fn value(row: &Row) -> String {
    match (row.value, row.unit.as_str()) {
        (None, _) => "-".to_owned(),
        (Some(value), unit @ ("percent" | "bytes")) => figures::in_unit(value, unit),
        (Some(value), _) => figures::short(value),
    }
}
