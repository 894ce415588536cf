//! The list of containers, below the hosts. If the screen is too narrow for all columns, the least
//! useful columns are left out.

use aklight_app::format::compact::{bytes, duration, percent};
use aklight_common::metrics::Metric;
use ratatui::Frame;
use ratatui::layout::{Constraint, Layout, Rect};
use ratatui::style::{Modifier, Style};
use ratatui::text::{Line, Span};
use ratatui::widgets::{Cell, Row, Table};

use super::bars::{bar, fit, fit_name, fit_names, sparkline};
use super::theme::Theme;
use super::{draw_placeholder, hosts, section_title};
use crate::app::App;
use crate::rows::{ContainerRow, SortColumn, StatusLevel};

/// The time range that a container's sparkline covers, independent of the sparkline's width.
const SPARKLINE_MS: u64 = 60_000;

/// The minimum value, in percent, for the top of a sparkline's scale. It keeps the sparklines of idle containers flat.
const PERCENT_AXIS_MIN: f64 = 5.0;

/// The maximum width to which the columns of names and images grow.
const NAME_WIDTH_MAX: usize = 40;

/// The maximum width of a sparkline. A sparkline covers one minute, so at this width each character covers two seconds.
const SPARKLINE_WIDTH_MAX: u16 = 30;

/// The content of a column.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ColumnKind {
    Mark,
    Name,
    Host,
    State,
    Cpu,
    CpuBar,
    Sparkline,
    Memory,
    MemoryBar,
    Limit,
    Received,
    Sent,
    Read,
    Written,
    Pids,
    Restarts,
    Uptime,
    Image,
}

/// A column of the list. The fields are its content, its heading, its minimum width, and its sort key, if it has one.
struct ColumnSpec(ColumnKind, &'static str, u16, Option<SortColumn>);

/// The columns, from left to right.
static COLUMNS: [ColumnSpec; 18] = [
    ColumnSpec(ColumnKind::Mark, "", 1, None),
    ColumnSpec(ColumnKind::Name, "NAME", 14, Some(SortColumn::Name)),
    ColumnSpec(ColumnKind::Host, "HOST", 10, None),
    ColumnSpec(ColumnKind::State, "STATE", 12, Some(SortColumn::State)),
    ColumnSpec(ColumnKind::Cpu, "CPU%", 5, Some(SortColumn::Cpu)),
    ColumnSpec(ColumnKind::CpuBar, "", 8, None),
    ColumnSpec(ColumnKind::Sparkline, "MINUTE", 10, None),
    ColumnSpec(ColumnKind::Memory, "MEM", 5, Some(SortColumn::Memory)),
    ColumnSpec(ColumnKind::MemoryBar, "", 8, None),
    ColumnSpec(ColumnKind::Limit, "LIMIT", 5, None),
    ColumnSpec(ColumnKind::Received, "NET↓", 5, Some(SortColumn::Network)),
    ColumnSpec(ColumnKind::Sent, "NET↑", 5, None),
    ColumnSpec(ColumnKind::Read, "READ", 5, Some(SortColumn::Disk)),
    ColumnSpec(ColumnKind::Written, "WRITE", 5, None),
    ColumnSpec(ColumnKind::Pids, "PIDS", 5, Some(SortColumn::Pids)),
    ColumnSpec(ColumnKind::Restarts, "RST", 4, Some(SortColumn::Restarts)),
    ColumnSpec(ColumnKind::Uptime, "UP", 6, Some(SortColumn::Uptime)),
    ColumnSpec(ColumnKind::Image, "IMAGE", 14, None),
];

/// The columns that may be left out, the most useful ones first.
const OPTIONAL_COLUMNS: [ColumnKind; 11] = [
    ColumnKind::Host,
    ColumnKind::Received,
    ColumnKind::Sent,
    ColumnKind::Pids,
    ColumnKind::Limit,
    ColumnKind::Uptime,
    ColumnKind::Restarts,
    ColumnKind::Read,
    ColumnKind::Written,
    ColumnKind::CpuBar,
    ColumnKind::Image,
];

/// Draws the hosts and the list of containers.
pub fn draw(app: &mut App, theme: Theme, frame: &mut Frame<'_>, area: Rect) {
    let host_lines = hosts::height(app);
    let parts = [
        Constraint::Length(host_lines),
        Constraint::Length(1),
        Constraint::Min(1),
    ];
    let [top, line, below] = Layout::vertical(parts).areas(area);
    hosts::draw(app, theme, frame, top);

    let mut scroll = app.scroll;
    let rows = app.rows();
    frame.render_widget(
        section_title(theme, title(app, theme, rows.len()), area.width),
        line,
    );
    if rows.is_empty() {
        return draw_placeholder(theme, frame, below, empty_text(app));
    }

    let selected = app.selected.as_ref();
    let selected = rows
        .iter()
        .position(|row| Some(row.key) == selected)
        .unwrap_or(0);
    let selected_key = rows.get(selected).map(|row| row.key);
    scroll.select(Some(selected));

    let columns = fit_columns(app, &rows, below.width);
    let header = columns
        .iter()
        .map(|(column, width)| heading(app, theme, column, *width));
    let widths: Vec<_> = columns
        .iter()
        .map(|(_, width)| Constraint::Length(*width))
        .collect();
    let fitted = |kind, names: Vec<&str>| {
        let width = columns
            .iter()
            .find(|(column, _)| column.0 == kind)
            .map_or(0, |(_, width)| *width);
        fit_names(&names, usize::from(width))
    };
    let names = fitted(
        ColumnKind::Name,
        rows.iter().map(|row| row.name.as_str()).collect(),
    );
    let hosts = fitted(
        ColumnKind::Host,
        rows.iter().map(|row| row.key.producer.as_str()).collect(),
    );
    let lines: Vec<Row<'_>> = rows
        .iter()
        .zip(names.into_iter().zip(hosts))
        .map(|(row, (name, host))| {
            let cells = columns.iter().map(|(column, width)| match column.0 {
                ColumnKind::Name => Span::raw(name.clone()).into(),
                ColumnKind::Host => Span::styled(host.clone(), theme.dim()).into(),
                kind => cell(app, theme, row, kind, *width),
            });
            let line = Row::new(cells.collect::<Vec<_>>());
            match (row.is_stale, Some(row.key) == selected_key) {
                (true, _) => line.style(theme.dim()),
                (_, true) => line.style(theme.selected()),
                _ => line,
            }
        })
        .collect();

    let table = Table::new(lines, widths)
        .header(Row::new(header.collect::<Vec<_>>()))
        .row_highlight_style(theme.selected_background());
    frame.render_stateful_widget(table, below, &mut scroll);
    app.scroll = scroll;
}

fn title(app: &App, theme: Theme, listed: usize) -> Vec<Span<'static>> {
    let total = app.model.container_count;
    let count = if listed == total {
        total.to_string()
    } else {
        format!("{listed} of {total}")
    };
    let mut title = vec![
        Span::styled("Containers ", theme.accent()),
        Span::styled(count, theme.dim()),
    ];
    if !app.filter.text().is_empty() {
        title.push(Span::styled(" · only ", theme.dim()));
        title.push(Span::styled(
            fit(app.filter.text(), 40),
            theme.level(StatusLevel::Warn),
        ));
    }

    if app.has_too_many_containers() {
        let text = " · too many containers: some are omitted";
        title.push(Span::styled(text, theme.level(StatusLevel::Warn)));
    }
    title
}

/// Returns the text that is shown if the list is empty.
fn empty_text(app: &App) -> &'static [&'static str] {
    let has_containers = app.model.container_count > 0;
    match (app.loaded, has_containers) {
        (false, _) => &["Reading stored records…"],
        (true, true) => &[
            "No container matches that filter.",
            "",
            "esc shows all of them",
        ],
        (true, false) => &[
            "No container is monitored yet.",
            "",
            "aklight producer   monitors the host that it runs on, with its containers",
            "aklight up         runs a broker, producers and a consumer on this host",
            "",
            "Containers appear here as soon as their first samples are stored.",
        ],
    }
}

/// Returns the columns that fit, with their widths.
fn fit_columns(
    app: &App,
    rows: &[ContainerRow<'_>],
    width: u16,
) -> Vec<(&'static ColumnSpec, u16)> {
    let one_host = app.model.hosts.len() < 2
        && rows
            .windows(2)
            .all(|pair| pair[0].key.producer == pair[1].key.producer);
    let mut shown: Vec<&ColumnSpec> = COLUMNS.iter().collect();
    if one_host {
        shown.retain(|column| column.0 != ColumnKind::Host);
    }

    let used = |shown: &[&ColumnSpec]| shown.iter().map(|column| column.2 + 1).sum::<u16>() - 1;
    for optional in OPTIONAL_COLUMNS.iter().rev() {
        if used(&shown) <= width {
            break;
        }
        shown.retain(|column| column.0 != *optional);
    }

    let mut remaining = width.saturating_sub(used(&shown));
    let longest = |text: &dyn Fn(&ContainerRow<'_>) -> usize, max: usize| {
        u16::try_from(rows.iter().map(text).max().unwrap_or(0).min(max)).unwrap_or(0)
    };
    let preferred = [
        (
            ColumnKind::Name,
            longest(&|row| Span::raw(row.name.as_str()).width(), NAME_WIDTH_MAX),
        ),
        (ColumnKind::Sparkline, 15),
        (
            ColumnKind::Image,
            longest(&|row| Span::raw(row.image()).width(), NAME_WIDTH_MAX),
        ),
        (ColumnKind::Host, longest(&|row| row.key.producer.len(), 20)),
        (ColumnKind::Sparkline, SPARKLINE_WIDTH_MAX),
        (ColumnKind::MemoryBar, 12),
        (ColumnKind::CpuBar, 12),
    ];

    let mut columns: Vec<(&ColumnSpec, u16)> =
        shown.into_iter().map(|column| (column, column.2)).collect();
    for (kind, preferred_width) in preferred {
        if let Some((_, width)) = columns.iter_mut().find(|(column, _)| column.0 == kind) {
            let extra = preferred_width.saturating_sub(*width).min(remaining);
            *width += extra;
            remaining -= extra;
        }
    }
    columns
}

fn heading<'a>(app: &App, theme: Theme, column: &ColumnSpec, width: u16) -> Cell<'a> {
    let sorted = column.3 == Some(app.sort.column);
    let text = match (sorted, app.sort.is_ascending()) {
        (false, _) => column.1.to_owned(),
        (true, true) => format!("{}▲", column.1),
        (true, false) => format!("{}▼", column.1),
    };
    let style = if sorted {
        theme.accent()
    } else {
        theme.dim().add_modifier(Modifier::BOLD)
    };
    let line = Line::styled(fit(&text, usize::from(width)), style);
    if is_number(column.0) {
        line.right_aligned().into()
    } else {
        line.into()
    }
}

fn is_number(kind: ColumnKind) -> bool {
    use ColumnKind::{Cpu, Limit, Memory, Pids, Read, Received, Restarts, Sent, Uptime, Written};
    matches!(
        kind,
        Cpu | Limit | Memory | Pids | Read | Received | Restarts | Sent | Uptime | Written
    )
}

fn cell<'a>(
    app: &App,
    theme: Theme,
    row: &ContainerRow<'_>,
    kind: ColumnKind,
    width: u16,
) -> Cell<'a> {
    let cell_width = usize::from(width);
    let dim = theme.dim();
    let usage = &row.container.usage;
    let live = row.is_running() && !row.is_stale;
    let rate = |rate: Option<f64>| {
        let Some(rate) = rate else { return blank() };
        number(
            bytes(rate),
            if row.is_stale || rate < 1.0 {
                dim
            } else {
                Style::new()
            },
        )
    };

    match kind {
        ColumnKind::Mark if row.alerts > 0 => {
            Span::styled("▲", theme.level(StatusLevel::Bad)).into()
        }
        // The caller draws the names, because all names of a column are shortened together.
        ColumnKind::Mark | ColumnKind::Name | ColumnKind::Host => blank(),
        ColumnKind::Image => Span::styled(fit_name(row.image(), cell_width), dim).into(),
        ColumnKind::State => {
            let text = fit(&format!("{}{}", row.glyph(), row.status), cell_width);
            Span::styled(text, theme.level(row.level)).into()
        }
        ColumnKind::Restarts => match row.container.restarts {
            Some(0) | None => number("0".to_owned(), dim),
            Some(count) => number(count.to_string(), theme.level(StatusLevel::Warn)),
        },
        // The remaining cells stay empty for a container that has ended, because its last measured values are
        // out of date.
        _ if !row.is_running() => blank(),
        ColumnKind::Uptime => number(row.uptime_ms.map(duration).unwrap_or_default(), dim),
        ColumnKind::Sparkline => {
            let span_ms = (SPARKLINE_MS / u64::from(width)).max(1_000);
            let peaks = usage.cpu_series.peaks(app.now_ms, span_ms, cell_width);
            let style = if row.is_stale {
                theme.track()
            } else {
                theme.sparkline()
            };
            sparkline(&peaks, PERCENT_AXIS_MIN, style).into()
        }
        ColumnKind::Cpu => usage.cpu.map_or_else(blank, |cpu| {
            let idle = row.is_stale || cpu.percent < 0.05;
            let style = if idle {
                dim
            } else {
                theme.utilization(cpu.utilization())
            };
            number(percent(cpu.percent), style)
        }),
        ColumnKind::CpuBar | ColumnKind::MemoryBar if !live => blank(),
        ColumnKind::CpuBar => usage.cpu.map_or_else(blank, |cpu| {
            Line::from(bar(theme, cpu.utilization(), width)).into()
        }),
        ColumnKind::Memory => usage.memory.map_or_else(blank, |memory| {
            let style = if row.is_stale { dim } else { Style::new() };
            number(bytes(memory.bytes), style)
        }),
        ColumnKind::MemoryBar => usage.memory.map_or_else(blank, |memory| {
            Line::from(bar(theme, memory.percent / 100.0, width)).into()
        }),
        ColumnKind::Limit => {
            let limit = row
                .container
                .info
                .as_ref()
                .and_then(|info| info.limit_bytes);
            let text = limit.map_or_else(|| "–".to_owned(), bytes);
            number(text, dim)
        }
        ColumnKind::Received => rate(usage.network.map(|network| network.inbound)),
        ColumnKind::Sent => rate(usage.network.map(|network| network.outbound)),
        ColumnKind::Read => rate(usage.disk.map(|disk| disk.inbound)),
        ColumnKind::Written => rate(usage.disk.map(|disk| disk.outbound)),
        ColumnKind::Pids => row
            .container
            .number(Metric::Pids)
            .map_or_else(blank, |count| {
                number(
                    count.to_string(),
                    if row.is_stale { dim } else { Style::new() },
                )
            }),
    }
}

/// Returns an empty cell. The default cell of ratatui is not suitable, because its column span is 0.
fn blank<'a>() -> Cell<'a> {
    Cell::from("")
}

fn number<'a>(text: String, style: Style) -> Cell<'a> {
    Line::styled(text, style).right_aligned().into()
}
