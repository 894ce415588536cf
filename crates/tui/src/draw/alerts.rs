//! The page of alerts. It lists the alerts that are firing, are pending, or ended within the last day, and shows the
//! full text of the selected one.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;

use aklight_app::format::compact::duration;
use aklight_cli_support::consumer_status::{ConsumerInfo, format_silence};
use aklight_protocol::api::Severity;
use aklight_protocol::monitoring::{AlertState, NO_CONSUMER_MESSAGE};
use ratatui::Frame;
use ratatui::layout::{Constraint, Layout, Rect};
use ratatui::style::Modifier;
use ratatui::text::{Line, Span, Text};
use ratatui::widgets::{Paragraph, Row, Table, Wrap};

use super::bars::{fit_name, fit_names};
use super::theme::Theme;
use super::{draw_placeholder, section_title};
use crate::alert::Alert;
use crate::app::App;
use crate::rows::StatusLevel;

/// The height, in lines, of the area that shows the full text of the selected alert, including the separator line.
const TEXT_LINES: u16 = 4;

/// The widths that the columns of rules, subjects and values can have.
const RULE_WIDTHS: RangeInclusive<usize> = 12..=24;
const SUBJECT_WIDTHS: RangeInclusive<usize> = 20..=40;
const VALUE_WIDTHS: RangeInclusive<usize> = 10..=24;

const HEADER: [&str; 7] = [
    "STATE", "SEVERITY", "RULE", "SUBJECT", "VALUE", " SINCE", "TEXT",
];

/// The indexes of the table columns RULE and SUBJECT, which hold names that may have to be shortened.
const RULE_COLUMN: usize = 2;
const SUBJECT_COLUMN: usize = 3;

pub fn draw(app: &mut App, theme: Theme, frame: &mut Frame<'_>, area: Rect) {
    let consumers = consumer_lines(app, theme);
    let consumer_height = u16::try_from(consumers.len())
        .unwrap_or(u16::MAX)
        .min(area.height / 3);
    let parts = [
        Constraint::Length(1),
        Constraint::Length(consumer_height),
        Constraint::Min(1),
        Constraint::Length(TEXT_LINES),
    ];
    let [line, above, list, text] = Layout::vertical(parts).areas(area);
    frame.render_widget(Text::from(consumers), above);

    frame.render_widget(section_title(theme, title(app, theme), area.width), line);

    let alerts = app.alerts();
    if alerts.is_empty() {
        return draw_placeholder(theme, frame, list, &empty_text(app));
    }

    let selected = app.selected_alert.as_ref();
    let selected = alerts
        .iter()
        .position(|(topic, _)| Some(*topic) == selected)
        .unwrap_or(0);
    let mut scroll = app.scroll;
    scroll.select(Some(selected));

    let alerts: Vec<&Alert> = alerts.into_iter().map(|(_, alert)| alert).collect();
    let table = table(app, theme, &alerts, selected, list);
    frame.render_stateful_widget(table, list, &mut scroll);
    draw_full_text(app, theme, alerts[selected], frame, text);
    app.scroll = scroll;
}

fn title(app: &App, theme: Theme) -> Vec<Span<'static>> {
    let mut title = vec![Span::styled("Alerts ", theme.accent())];
    if !app.model.alerts_forbidden {
        let alerts = &app.model.alerts;
        let firing = alerts.values().filter(|alert| alert.is_firing()).count();
        let pending = alerts.values().filter(|alert| alert.is_pending()).count();
        let counts = format!("{firing} firing · {pending} pending");
        title.push(Span::styled(counts, theme.dim()));
    }

    let omitted = app.model.alerts_omitted;
    if omitted > 0 {
        let note = format!(" · {omitted} omitted");
        title.push(Span::styled(note, theme.level(StatusLevel::Warn)));
    }
    title
}

/// Returns the text that is shown if the list is empty.
fn empty_text(app: &App) -> [&'static str; 3] {
    if app.model.alerts_forbidden {
        return ["This key may not read alerts.", "", ""];
    }
    if app.model.alerts_omitted > 0 {
        return [
            "Some alerts are firing or pending, but did not fit into the response.",
            "",
            "",
        ];
    }
    if !app.alerts_loaded {
        return ["Reading stored messages…", "", ""];
    }
    [
        "No alert in the last day.",
        "",
        "aklight consumer   applies rules to the samples",
    ]
}

fn table(
    app: &App,
    theme: Theme,
    alerts: &[&Alert],
    selected: usize,
    area: Rect,
) -> Table<'static> {
    let subjects: Vec<String> = alerts.iter().map(|alert| alert.subject_label()).collect();
    let subjects: Vec<&str> = subjects.iter().map(String::as_str).collect();
    let constraints = [
        Constraint::Length(10),
        Constraint::Length(8),
        column_width(alerts.iter().map(|alert| alert.rule.as_str()), RULE_WIDTHS),
        column_width(subjects.iter().copied(), SUBJECT_WIDTHS),
        column_width(
            alerts.iter().map(|alert| alert.value.as_str()),
            VALUE_WIDTHS,
        ),
        Constraint::Length(6),
        Constraint::Fill(1),
    ];

    // The column widths are computed here so that long names can be shortened in the middle. The table
    // widget would cut off their ends instead.
    let columns = Layout::horizontal(constraints).spacing(1).split(area);
    let widths: Vec<u16> = columns.iter().map(|column| column.width).collect();
    let subjects = fit_names(&subjects, usize::from(widths[SUBJECT_COLUMN]));

    let mut rows = Vec::new();
    for (index, (alert, subject)) in alerts.iter().zip(subjects).enumerate() {
        let mut row = row(app, theme, alert, subject, usize::from(widths[RULE_COLUMN]));
        if index == selected {
            row = row.style(theme.selected());
        }
        rows.push(row);
    }

    let heading = theme.dim().add_modifier(Modifier::BOLD);
    Table::new(rows, widths)
        .header(Row::new(HEADER.map(|name| Span::styled(name, heading))))
        .row_highlight_style(theme.selected_background())
}

/// Returns the width of the widest text, within `limits`.
fn column_width<'a>(
    texts: impl Iterator<Item = &'a str>,
    limits: RangeInclusive<usize>,
) -> Constraint {
    let widest = texts.map(|text| Span::raw(text).width()).max().unwrap_or(0);
    let width = widest.clamp(*limits.start(), *limits.end());
    Constraint::Length(u16::try_from(width).unwrap_or(u16::MAX))
}

fn draw_full_text(app: &App, theme: Theme, alert: &Alert, frame: &mut Frame<'_>, area: Rect) {
    let [line, below] = Layout::vertical([Constraint::Length(1), Constraint::Min(1)]).areas(area);
    let subject = fit_name(&alert.subject_label(), usize::from(area.width) / 2);
    let mut title = vec![Span::styled(subject, theme.accent())];
    if let Some(user) = &alert.acknowledged_by {
        let text = format!(" · acknowledged by {user}");
        title.push(Span::styled(text, theme.dim()));
    }
    if let Some(ms) = alert.silenced_ms(app.now_ms) {
        let text = format!(" · silenced for {}", duration(ms));
        title.push(Span::styled(text, theme.level(StatusLevel::Warn)));
    }

    frame.render_widget(section_title(theme, title, area.width), line);
    frame.render_widget(
        Paragraph::new(alert.text.clone()).wrap(Wrap { trim: true }),
        below,
    );
}

/// Returns the lines that say which consumers are active and what is silenced.
fn consumer_lines(app: &App, theme: Theme) -> Vec<Line<'static>> {
    if app.is_connection_lost() {
        let text =
            "Alerting state unknown: the connection is lost, so this list may be out of date.";
        return vec![Line::styled(text, theme.level(StatusLevel::Warn))];
    }

    let consumers = app.model.consumers.as_deref().unwrap_or_default();
    let mut lines = Vec::new();
    if app.model.is_alerting_down() {
        lines.push(Line::styled(
            NO_CONSUMER_MESSAGE,
            theme.level(StatusLevel::Bad),
        ));
    }

    for consumer in consumers {
        let level = if consumer.is_active {
            StatusLevel::Neutral
        } else {
            StatusLevel::Bad
        };
        lines.push(Line::styled(consumer.describe(), theme.level(level)));
    }

    let active = consumers.iter().filter(|consumer| consumer.is_active);
    let silences: BTreeSet<_> = active
        .flat_map(ConsumerInfo::silences)
        .map(format_silence)
        .collect();
    lines.extend(
        silences
            .into_iter()
            .map(|silence| Line::styled(silence, theme.level(StatusLevel::Warn))),
    );
    lines
}

fn row(app: &App, theme: Theme, alert: &Alert, subject: String, rule_width: usize) -> Row<'static> {
    let is_silenced = alert.silenced_ms(app.now_ms).is_some();
    let is_acknowledged = alert.acknowledged_by.is_some();
    let is_info = alert.severity == Some(Severity::Info);
    let (state, level) = match alert.state {
        Some(AlertState::Firing | AlertState::Pending) if is_silenced => {
            ("● silenced", StatusLevel::Neutral)
        }
        Some(AlertState::Firing) if is_acknowledged => ("● acked", StatusLevel::Warn),
        Some(AlertState::Firing) if is_info => ("● firing", StatusLevel::Warn),
        Some(AlertState::Firing) => ("● firing", StatusLevel::Bad),
        Some(AlertState::Pending) => ("◐ pending", StatusLevel::Warn),
        Some(AlertState::Ok) => ("○ ok", StatusLevel::Neutral),
        None => ("○", StatusLevel::Neutral),
    };
    let severity = alert.severity.map_or("", Severity::as_str);

    let resolved = alert.is_resolved();
    let dim = theme.dim();
    let since = if resolved {
        alert.ts_ms
    } else {
        alert.since_ms
    };
    let row = Row::new([
        Line::styled(state, theme.level(level)),
        Line::styled(severity, theme.level(level)),
        Line::raw(fit_name(&alert.rule, rule_width)),
        Line::raw(subject),
        Line::raw(alert.value.clone()),
        Line::styled(duration(app.now_ms.saturating_sub(since)), dim).right_aligned(),
        Line::styled(alert.description().to_owned(), dim),
    ]);
    if resolved { row.style(dim) } else { row }
}
