//! The page of alerts. It lists the alerts that are firing, are pending, or ended within the last day, and shows the
//! full text of the selected one.

use std::collections::BTreeSet;

use ratatui::Frame;
use ratatui::layout::{Constraint, Layout, Rect};
use ratatui::style::Modifier;
use ratatui::text::{Line, Span, Text};
use ratatui::widgets::{Paragraph, Row, Table, Wrap};

use super::bars::{fit_name, fit_names};
use super::theme::Theme;
use super::{instead, rule};
use crate::top::alert::Alert;
use crate::top::app::App;
use crate::top::figures::duration;
use crate::top::rows::Tone;
use crate::watchers::{NOBODY, Watcher, muted};

/// The height, in lines, of the area that shows the full text of the selected alert, including the separator line.
const TEXT_LINES: u16 = 4;

/// The maximum width of the column of rule names.
const RULE_WIDTH_MAX: usize = 24;

/// The indexes of the table columns RULE and ABOUT, which hold names that may have to be shortened.
const RULE: usize = 2;
const ABOUT: usize = 3;

/// Draws the page of alerts.
pub fn draw(app: &mut App, theme: Theme, frame: &mut Frame<'_>, area: Rect) {
    let watching = watching(app, theme);
    let watching_lines = u16::try_from(watching.len()).unwrap_or(u16::MAX).min(area.height / 3);
    let parts = [
        Constraint::Length(1),
        Constraint::Length(watching_lines),
        Constraint::Min(1),
        Constraint::Length(TEXT_LINES),
    ];
    let [line, above, list, text] = Layout::vertical(parts).areas(area);
    frame.render_widget(Text::from(watching), above);
    let mut scroll = app.scroll;
    let alerts = app.alerts();
    let count = |state: &str| alerts.iter().filter(|(_, alert)| alert.state == state).count();
    let title = vec![
        Span::styled("Alerts ", theme.accent()),
        Span::styled(
            format!("{} firing · {} pending", count("firing"), count("pending")),
            theme.quiet(),
        ),
    ];
    frame.render_widget(rule(theme, title, area.width), line);
    if alerts.is_empty() {
        let lines = if app.loaded {
            ["No alert in the last day.", "", "aklight consumer   applies rules to the samples"]
        } else {
            ["Reading stored records…", "", ""]
        };
        return instead(theme, frame, list, &lines.map(str::to_owned));
    }
    let chosen = app.selected_alert.as_ref();
    let chosen = alerts.iter().position(|(topic, _)| Some(*topic) == chosen).unwrap_or(0);
    scroll.select(Some(chosen));
    let longest = |text: &dyn Fn(&Alert) -> String, least: usize, most: usize| {
        let widths = alerts.iter().map(|(_, alert)| Span::raw(text(alert)).width());
        let width = widths.max().unwrap_or(0).clamp(least, most);
        Constraint::Length(u16::try_from(width).unwrap_or(u16::MAX))
    };
    let widths = [
        Constraint::Length(9),
        Constraint::Length(8),
        longest(&|alert| alert.rule.clone(), 12, RULE_WIDTH_MAX),
        longest(&Alert::about, 20, 40),
        longest(&|alert| alert.value.clone(), 10, 24),
        Constraint::Length(6),
        Constraint::Fill(1),
    ];
    let header = ["STATE", "SEVERITY", "RULE", "ABOUT", "VALUE", " SINCE", "TEXT"];
    let heading = theme.quiet().add_modifier(Modifier::BOLD);
    let heading = Row::new(header.map(|name| Span::styled(name, heading)));
    // The column widths are computed here so that long names can be shortened in the middle. The table
    // widget would cut off their ends instead.
    let widths = Layout::horizontal(widths).spacing(1).split(list);
    let widths: Vec<u16> = widths.iter().map(|column| column.width).collect();
    let abouts: Vec<String> = alerts.iter().map(|(_, alert)| alert.about()).collect();
    let abouts: Vec<&str> = abouts.iter().map(String::as_str).collect();
    let abouts = fit_names(&abouts, usize::from(widths[ABOUT]));
    let rows = alerts.iter().zip(abouts).enumerate().map(|(at, ((_, alert), about))| {
        let row = row(app, theme, alert, about, usize::from(widths[RULE]));
        if at == chosen { row.style(theme.selected()) } else { row }
    });
    let rows: Vec<Row<'_>> = rows.collect();
    let table =
        Table::new(rows, widths).header(heading).row_highlight_style(theme.under_selected());
    frame.render_stateful_widget(table, list, &mut scroll);
    let [line, below] = Layout::vertical([Constraint::Length(1), Constraint::Min(1)]).areas(text);
    let (_, alert) = alerts[chosen];
    let mut title =
        vec![Span::styled(fit_name(&alert.about(), usize::from(area.width) / 2), theme.accent())];
    if !alert.acknowledged_by.is_empty() {
        let text = format!(" · acknowledged by {}", alert.acknowledged_by);
        title.push(Span::styled(text, theme.quiet()));
    }
    if let Some(ms) = alert.muted_ms(app.now_ms) {
        let text = format!(" · muted for {}", duration(ms));
        title.push(Span::styled(text, theme.tone(Tone::Warn)));
    }
    frame.render_widget(rule(theme, title, area.width), line);
    frame.render_widget(Paragraph::new(alert.text.clone()).wrap(Wrap { trim: true }), below);
    app.scroll = scroll;
}

/// Returns the lines that say which consumers are working and what is muted.
fn watching(app: &App, theme: Theme) -> Vec<Line<'static>> {
    let watchers: Vec<_> = app.model.watchers(app.now_ms).collect();
    let mut lines = Vec::new();
    if app.loaded && !watchers.iter().any(|watcher| watcher.works) {
        lines.push(Line::styled(NOBODY, theme.tone(Tone::Bad)));
    }
    for watcher in &watchers {
        let tone = if watcher.works { Tone::Quiet } else { Tone::Bad };
        lines.push(Line::styled(watcher.described(), theme.tone(tone)));
    }
    let mutes: BTreeSet<_> =
        watchers.iter().filter(|it| it.works).flat_map(Watcher::mutes).map(muted).collect();
    lines.extend(mutes.into_iter().map(|mute| Line::styled(mute, theme.tone(Tone::Warn))));
    lines
}

fn row(app: &App, theme: Theme, alert: &Alert, about: String, rule_width: usize) -> Row<'static> {
    let muted = alert.muted_ms(app.now_ms).is_some();
    let seen = !alert.acknowledged_by.is_empty();
    let (glyph, word, tone) = match (alert.state.as_str(), alert.severity.as_str()) {
        ("firing" | "pending", _) if muted => ("●", "muted", Tone::Quiet),
        ("firing", _) if seen => ("●", "seen", Tone::Warn),
        ("firing", "info") => ("●", "firing", Tone::Warn),
        ("firing", _) => ("●", "firing", Tone::Bad),
        ("pending", _) => ("◐", "pending", Tone::Warn),
        _ => ("○", alert.state.as_str(), Tone::Quiet),
    };
    let over = alert.is_over();
    let quiet = theme.quiet();
    let since = if over { alert.ts_ms } else { alert.since_ms };
    let row = Row::new([
        Line::styled(format!("{glyph} {word}"), theme.tone(tone)),
        Line::styled(alert.severity.clone(), theme.tone(tone)),
        Line::raw(fit_name(&alert.rule, rule_width)),
        Line::raw(about),
        Line::raw(alert.value.clone()),
        Line::styled(duration(app.now_ms.saturating_sub(since)), quiet).right_aligned(),
        Line::styled(alert.happened().to_owned(), quiet),
    ]);
    if over { row.style(quiet) } else { row }
}
