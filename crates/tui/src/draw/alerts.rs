//! The page of alerts. It lists the alerts that are firing, are pending, or ended within the last day, and shows the
//! full text of the selected one.

use std::collections::BTreeSet;

use aklight_app::format::compact::duration;
use aklight_cli_support::consumer_status::{ConsumerInfo, format_mute};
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

/// The maximum width of the column of rule names.
const RULE_WIDTH_MAX: usize = 24;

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

    let mut scroll = app.scroll;
    let alerts = app.alerts();
    let firing = alerts.iter().filter(|(_, alert)| alert.is_firing()).count();
    let pending = alerts
        .iter()
        .filter(|(_, alert)| alert.is_pending())
        .count();
    let counts = format!("{firing} firing · {pending} pending");
    let mut title = vec![Span::styled("Alerts ", theme.accent())];
    if !app.model.alerts_forbidden {
        title.push(Span::styled(counts, theme.dim()));
    }
    let omitted = app.model.alerts_omitted;
    if omitted > 0 {
        let note = format!(" · {omitted} omitted");
        title.push(Span::styled(note, theme.level(StatusLevel::Warn)));
    }
    frame.render_widget(section_title(theme, title, area.width), line);

    if alerts.is_empty() {
        let lines = if app.model.alerts_forbidden {
            ["This key may not read alerts.", "", ""]
        } else if omitted > 0 {
            [
                "Some alerts are firing or pending, but did not fit into the response.",
                "",
                "",
            ]
        } else if app.alerts_loaded {
            [
                "No alert in the last day.",
                "",
                "aklight consumer   applies rules to the samples",
            ]
        } else {
            ["Reading stored records…", "", ""]
        };
        return draw_placeholder(theme, frame, list, &lines);
    }

    let selected = app.selected_alert.as_ref();
    let selected = alerts
        .iter()
        .position(|(topic, _)| Some(*topic) == selected)
        .unwrap_or(0);
    scroll.select(Some(selected));

    let longest = |text: &dyn Fn(&Alert) -> String, min: usize, max: usize| {
        let widths = alerts
            .iter()
            .map(|(_, alert)| Span::raw(text(alert)).width());
        let width = widths.max().unwrap_or(0).clamp(min, max);
        Constraint::Length(u16::try_from(width).unwrap_or(u16::MAX))
    };
    let widths = [
        Constraint::Length(9),
        Constraint::Length(8),
        longest(&|alert| alert.rule.clone(), 12, RULE_WIDTH_MAX),
        longest(&Alert::subject_label, 20, 40),
        longest(&|alert| alert.value.clone(), 10, 24),
        Constraint::Length(6),
        Constraint::Fill(1),
    ];

    let header = [
        "STATE", "SEVERITY", "RULE", "SUBJECT", "VALUE", " SINCE", "TEXT",
    ];
    let heading = theme.dim().add_modifier(Modifier::BOLD);
    let heading = Row::new(header.map(|name| Span::styled(name, heading)));

    // The column widths are computed here so that long names can be shortened in the middle. The table
    // widget would cut off their ends instead.
    let widths = Layout::horizontal(widths).spacing(1).split(list);
    let widths: Vec<u16> = widths.iter().map(|column| column.width).collect();
    let subjects: Vec<String> = alerts
        .iter()
        .map(|(_, alert)| alert.subject_label())
        .collect();
    let subjects: Vec<&str> = subjects.iter().map(String::as_str).collect();
    let subjects = fit_names(&subjects, usize::from(widths[SUBJECT_COLUMN]));
    let rows = alerts
        .iter()
        .zip(subjects)
        .enumerate()
        .map(|(index, ((_, alert), subject))| {
            let row = row(app, theme, alert, subject, usize::from(widths[RULE_COLUMN]));
            if index == selected {
                row.style(theme.selected())
            } else {
                row
            }
        });

    let rows: Vec<Row<'_>> = rows.collect();
    let table = Table::new(rows, widths)
        .header(heading)
        .row_highlight_style(theme.selected_background());
    frame.render_stateful_widget(table, list, &mut scroll);

    let [line, below] = Layout::vertical([Constraint::Length(1), Constraint::Min(1)]).areas(text);
    let (_, alert) = alerts[selected];
    let subject = fit_name(&alert.subject_label(), usize::from(area.width) / 2);
    let mut title = vec![Span::styled(subject, theme.accent())];
    if let Some(user) = &alert.acknowledged_by {
        let text = format!(" · acknowledged by {user}");
        title.push(Span::styled(text, theme.dim()));
    }
    if let Some(ms) = alert.muted_ms(app.now_ms) {
        let text = format!(" · muted for {}", duration(ms));
        title.push(Span::styled(text, theme.level(StatusLevel::Warn)));
    }

    frame.render_widget(section_title(theme, title, area.width), line);
    frame.render_widget(
        Paragraph::new(alert.text.clone()).wrap(Wrap { trim: true }),
        below,
    );
    app.scroll = scroll;
}

/// Returns the lines that say which consumers are active and what is muted.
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
    let mutes: BTreeSet<_> = active
        .flat_map(ConsumerInfo::mutes)
        .map(format_mute)
        .collect();
    lines.extend(
        mutes
            .into_iter()
            .map(|mute| Line::styled(mute, theme.level(StatusLevel::Warn))),
    );
    lines
}

fn row(app: &App, theme: Theme, alert: &Alert, subject: String, rule_width: usize) -> Row<'static> {
    let is_muted = alert.muted_ms(app.now_ms).is_some();
    let is_acknowledged = alert.acknowledged_by.is_some();
    let is_info = alert.severity == Some(Severity::Info);
    let (state, level) = match alert.state {
        Some(AlertState::Firing | AlertState::Pending) if is_muted => {
            ("● muted", StatusLevel::Neutral)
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
