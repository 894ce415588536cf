//! The list of keys, which is drawn over the current page.

use ratatui::Frame;
use ratatui::layout::{Constraint, Flex, Layout, Rect};
use ratatui::text::{Line, Span, Text};
use ratatui::widgets::{Block, Clear, Padding};

use super::theme::Theme;

/// Every key with what it does; a line without a key is a heading.
const KEYS: [(&str, &str); 20] = [
    ("", "Everywhere"),
    (
        "1-6  tab",
        "containers, alerts, cluster, queues, jobs, metrics",
    ),
    ("↑ ↓  j k", "select; PgUp PgDn Home End (g G) go further"),
    ("esc  ←", "go back from a container, a filter, another page"),
    ("ctrl-z", "suspend; fg resumes"),
    ("q  ctrl-c", "quit"),
    ("", "Containers"),
    ("⏎  →", "open: charts, limits, events"),
    ("/", "filter: part of a name, or a pattern with + and #"),
    ("s  S", "sort by the next column, the previous one"),
    ("r", "reverse the order"),
    ("n c m u", "sort by name, CPU, memory, uptime"),
    ("t  T", "in a container: charts of 5 minutes to a year"),
    ("", "Alerts"),
    ("a", "acknowledge"),
    ("s  u", "silence for an hour, end the silence"),
    (
        "",
        "Metrics: / searches, a adds a rule for the selected one",
    ),
    ("", "Symbols"),
    ("▲", "an alert is firing for this container"),
    ("grey", "no recent sample; hidden after an hour"),
];

const WIDTH: u16 = 72;

pub fn draw(theme: Theme, frame: &mut Frame<'_>, area: Rect) {
    let lines: Vec<Line<'_>> = KEYS
        .iter()
        .map(|(key, text)| match *key {
            "" => Line::styled(*text, theme.accent()),
            key => Line::from(vec![
                Span::raw(format!("  {key:<12}")),
                Span::styled(*text, theme.dim()),
            ]),
        })
        .collect();
    let height = u16::try_from(lines.len() + 2).unwrap_or(area.height);
    let [area] = Layout::horizontal([Constraint::Length(WIDTH)])
        .flex(Flex::Center)
        .areas(area);
    let [area] = Layout::vertical([Constraint::Length(height)])
        .flex(Flex::Center)
        .areas(area);
    let block = Block::bordered()
        .border_style(theme.track())
        .title(Span::styled(" Keys ", theme.accent()))
        .padding(Padding::horizontal(2));
    frame.render_widget(Clear, area);
    let inside = block.inner(area);
    frame.render_widget(block, area);
    frame.render_widget(Text::from(lines), inside);
}
