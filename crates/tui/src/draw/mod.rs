//! Draws the screen from the state. Drawing changes nothing in the state except how far the tables are scrolled.
//!
//! The top line shows the pages, the number of running containers and the connection. The bottom line
//! shows the keys, the text that is being typed, or the last message. The current page is drawn between
//! these two lines. The code of each page is in a file of its own.

mod alerts;
mod bars;
mod charts;
mod cluster;
mod detail;
mod help;
mod hosts;
mod jobs;
mod list;
mod metrics;
mod queues;
mod theme;

use aklight_app::format::compact;
use aklight_cli_support::output::printable;
use ratatui::Frame;
use ratatui::layout::{Alignment, Constraint, Layout, Rect};
use ratatui::text::{Line, Span, Text};
use ratatui::widgets::{Paragraph, TableState, Wrap};
pub use theme::Theme;

use super::app::{App, ConnectionState, PAGES, Page};
use super::metrics::InputMode;
use super::rows::StatusLevel;

/// The program's name and the number of running containers are shown only if the screen is at least this wide.
const WIDE_SCREEN_WIDTH: u16 = 108;

/// Draws the whole screen.
pub fn draw(app: &mut App, theme: Theme, frame: &mut Frame<'_>) {
    let area = frame.area();
    let rows = [
        Constraint::Length(1),
        Constraint::Min(1),
        Constraint::Length(1),
    ];
    let [top, page, bottom] = Layout::vertical(rows).areas(area);
    draw_header(app, theme, frame, top);

    match (app.page, app.detail.is_some()) {
        (Page::Containers, true) => detail::draw(app, theme, frame, page),
        (Page::Containers, false) => list::draw(app, theme, frame, page),
        (Page::Alerts, _) => alerts::draw(app, theme, frame, page),
        (Page::Cluster, _) => cluster::draw(app, theme, frame, page),
        (Page::Queues, _) => queues::draw(app, theme, frame, page),
        (Page::Jobs, _) => jobs::draw(app, theme, frame, page),
        (Page::Metrics, _) => metrics::draw(app, theme, frame, page),
    }

    draw_footer(app, theme, frame, bottom);
    if app.shows_help {
        help::draw(theme, frame, page);
    }
}

fn draw_header(app: &App, theme: Theme, frame: &mut Frame<'_>, area: Rect) {
    let right = connection_status(app, theme, usize::from(area.width) / 2);
    // Page names are dropped until the connection status on the right fits, because it may show an important warning.
    let fits = |left: &Line<'_>| left.width() + right.width() <= usize::from(area.width);
    let left = (1..=PAGES.len())
        .rev()
        .map(|named_tabs| tabs(app, theme, area.width, named_tabs))
        .find(fits);
    let left = left.unwrap_or_else(|| tabs(app, theme, area.width, 0));
    let right_width = u16::try_from(right.width()).unwrap_or(area.width);
    let halves = [Constraint::Min(1), Constraint::Length(right_width)];
    let [left_area, right_area] = Layout::horizontal(halves).areas(area);
    frame.render_widget(left, left_area);
    frame.render_widget(right, right_area);
}

/// Returns the page tabs and the container counts. Only the first `named_tabs` tabs and the current tab show their
/// names.
fn tabs(app: &App, theme: Theme, width: u16, named_tabs: usize) -> Line<'static> {
    let firing = app
        .model
        .alerts
        .values()
        .filter(|alert| alert.is_firing())
        .count();
    let mut left = Vec::new();
    if width >= WIDE_SCREEN_WIDTH {
        left.push(Span::styled(" aklight ", theme.accent()));
    }

    for ((page, name), number) in PAGES.iter().zip(1..) {
        let style = if *page == app.page {
            theme.selected()
        } else {
            theme.dim()
        };
        left.push(Span::styled(format!(" {number} "), style));
        if number <= named_tabs || *page == app.page {
            left.push(Span::styled(format!("{name} "), style));
        }

        if *page == Page::Alerts {
            if firing > 0 {
                let bad = style.patch(theme.level(StatusLevel::Bad));
                left.push(Span::styled(format!("▲{firing} "), bad));
            }
            let warn = style.patch(theme.level(StatusLevel::Warn));
            let omitted = app.model.alerts_omitted;
            if app.model.alerts_forbidden {
                left.push(Span::styled("(no access) ", warn));
            } else if omitted > 0 {
                left.push(Span::styled(format!("({omitted} omitted) "), warn));
            }
        }
    }
    left.extend(counts(app, theme, width));
    Line::from(left)
}

/// Returns how many containers have a problem and, if there is space, how many run.
fn counts(app: &App, theme: Theme, width: u16) -> Vec<Span<'static>> {
    let running = app.model.running_count;
    let unhealthy = app.model.unhealthy_count;

    let mut spans = Vec::new();
    if app.model.is_alerting_down() {
        spans.push(Span::styled(
            "  alerting is down",
            theme.level(StatusLevel::Bad),
        ));
    }

    if unhealthy > 0 {
        spans.push(Span::styled(
            format!("  {unhealthy} unhealthy"),
            theme.level(StatusLevel::Warn),
        ));
    }

    if running > 0 && width >= WIDE_SCREEN_WIDTH {
        spans.push(Span::styled(format!("  {running} running"), theme.dim()));
    }
    spans
}

fn connection_status(app: &App, theme: Theme, width_max: usize) -> Line<'static> {
    let (text, level) = match &app.connection {
        ConnectionState::Connecting => ("○ connecting".to_owned(), StatusLevel::Warn),
        ConnectionState::Connected(broker) => (format!("● {broker}"), StatusLevel::Good),
        ConnectionState::Lost {
            reason,
            retry_at_ms,
        } => {
            let seconds = retry_at_ms.saturating_sub(app.now_ms).div_ceil(1000);
            let retry = match seconds {
                0 => "trying again".to_owned(),
                seconds => format!("trying again in {seconds}s"),
            };
            (format!("○ lost, {retry}: {reason}"), StatusLevel::Bad)
        }
    };
    let text = format!(" {}", bars::fit(&text, width_max));
    Line::from(Span::styled(text, theme.level(level))).alignment(Alignment::Right)
}

fn draw_footer(app: &App, theme: Theme, frame: &mut Frame<'_>, area: Rect) {
    if let Some(Prompt { text, hint }) = prompt(app, theme) {
        let typed = Line::raw(text.clone());
        let cursor = u16::try_from(typed.width())
            .unwrap_or(area.width)
            .min(area.width - 1);
        frame.render_widget(
            Line::from(vec![Span::styled(text, theme.accent()), hint]),
            area,
        );
        frame.set_cursor_position((area.x + cursor, area.y));
        return;
    }

    if let Some(message) = &app.status_message {
        let level = if message.is_error {
            StatusLevel::Bad
        } else {
            StatusLevel::Good
        };
        let text = bars::fit(&format!(" {}", message.text), usize::from(area.width));
        frame.render_widget(Span::styled(text, theme.level(level)), area);
        return;
    }

    let keys: &[(&str, &str)] = match (app.page, app.detail.is_some()) {
        (Page::Containers, false) => &[
            ("↑↓", "select"),
            ("⏎", "open"),
            ("/", "filter"),
            ("s", "sort"),
            ("r", "reverse"),
        ],
        (Page::Containers, true) => &[("t", "longer"), ("↑↓", "event"), ("esc", "back")],
        (Page::Alerts, _) => &[
            ("↑↓", "select"),
            ("a", "acknowledge"),
            ("s", "silence"),
            ("u", "unsilence"),
        ],
        (Page::Cluster, _) => &[],
        (Page::Metrics, _) => &[("↑↓", "select"), ("/", "search"), ("a", "alert me")],
        (Page::Queues | Page::Jobs, _) => &[("↑↓", "scroll")],
    };

    let global_keys = [("tab", "next page"), ("?", "help"), ("q", "quit")];
    let mut spans = Vec::new();
    for (key, label) in keys.iter().chain(&global_keys) {
        spans.push(Span::styled(format!(" {key}"), theme.accent()));
        spans.push(Span::styled(format!(" {label} "), theme.dim()));
    }
    frame.render_widget(Line::from(spans), area);
}

/// The text that the user is typing, and a hint for it.
struct Prompt {
    text: String,
    hint: Span<'static>,
}

fn prompt(app: &App, theme: Theme) -> Option<Prompt> {
    let (text, hint) = match &app.metrics.typing {
        Some(InputMode::Search) => (
            format!(" / {}", app.metrics.query.search),
            "words in the name or the labels",
        ),
        Some(InputMode::Limit(text)) => (
            format!(" alert me when it is {text}"),
            "as in > 90 or < 0.5",
        ),
        None if app.typing => (
            format!(" / {}", app.filter.text()),
            "part of a name, image or state; or a pattern: metrics/docker/+/db/#",
        ),
        None => return None,
    };

    let hint = match app.filter.error() {
        Some(error) if app.typing => {
            Span::styled(format!("   {error}"), theme.level(StatusLevel::Warn))
        }
        _ => Span::styled(format!("   {hint}"), theme.dim()),
    };
    Some(Prompt { text, hint })
}

/// Returns a horizontal separator line that contains the title of the section below it.
fn section_title(theme: Theme, title: Vec<Span<'static>>, width: u16) -> Line<'static> {
    let mut spans = vec![Span::styled("─ ", theme.track())];
    spans.extend(title);
    spans.push(Span::raw(" "));
    let used: usize = spans.iter().map(Span::width).sum();
    spans.push(Span::styled(
        "─".repeat(usize::from(width).saturating_sub(used)),
        theme.track(),
    ));
    Line::from(spans)
}

/// Returns a [`section_title`] that consists of plain text.
fn text_title(theme: Theme, text: String, width: u16) -> Line<'static> {
    section_title(theme, vec![Span::styled(text, theme.accent())], width)
}

/// Returns the response of a page that shows `subject`. If there is none, draws that it is being loaded, or the error.
fn response_or_placeholder<'a, T>(
    response: Option<&'a Result<T, String>>,
    subject: &str,
    theme: Theme,
    frame: &mut Frame<'_>,
    area: Rect,
) -> Option<&'a T> {
    match response {
        Some(Ok(response)) => return Some(response),
        Some(Err(error)) => {
            let text = format!(
                "The {subject} cannot be loaded: {}",
                printable(error.as_bytes())
            );
            let text = Paragraph::new(text).style(theme.level(StatusLevel::Warn));
            frame.render_widget(text.wrap(Wrap { trim: true }), area);
        }
        None => draw_placeholder(theme, frame, area, &["Loading…"]),
    }
    None
}

/// Draws `lines` from the position in `scroll` on, which is first limited so that the area stays filled.
fn draw_scrolled(
    mut lines: Vec<Line<'_>>,
    scroll: &mut TableState,
    frame: &mut Frame<'_>,
    area: Rect,
) {
    let first = scroll
        .offset()
        .min(lines.len().saturating_sub(area.height.into()));
    *scroll.offset_mut() = first;
    frame.render_widget(Paragraph::new(lines.split_off(first)), area);
}

/// Draws a text in the middle of the area, in place of a table.
fn draw_placeholder(theme: Theme, frame: &mut Frame<'_>, area: Rect, lines: &[&str]) {
    let lines: Vec<Line<'_>> = lines
        .iter()
        .map(|line| Line::styled(*line, theme.dim()))
        .collect();
    let height = u16::try_from(lines.len())
        .unwrap_or(area.height)
        .min(area.height);
    let top = area.y + (area.height - height) / 3;
    let area = Rect {
        y: top,
        height,
        ..area
    };
    let text = Text::from(lines);
    let width = u16::try_from(text.width())
        .unwrap_or(area.width)
        .min(area.width);
    let area = Rect {
        x: area.x + (area.width - width) / 2,
        width,
        ..area
    };
    frame.render_widget(text, area);
}

/// Returns how long ago something happened, as text.
fn format_ago(now_ms: u64, then_ms: u64) -> String {
    format!("{} ago", compact::duration(now_ms.saturating_sub(then_ms)))
}
