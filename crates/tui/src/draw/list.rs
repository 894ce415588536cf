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

/// The width that a sparkline gets before the columns of images and hosts grow.
const SPARKLINE_WIDTH_PREFERRED: u16 = 15;

/// The shortest time that one character of a sparkline covers. Producers measure every second.
const SPARKLINE_STEP_MS_MIN: u64 = 1_000;

/// The maximum widths of the column of hosts, of a bar, and of the filter in the title.
const HOST_WIDTH_MAX: usize = 20;
const BAR_WIDTH_MAX: u16 = 12;
const FILTER_WIDTH_MAX: usize = 40;

/// A lower CPU use, in percent, is shown as 0.0.
const IDLE_PERCENT: f64 = 0.05;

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

/// A column of the list.
struct ColumnSpec {
    kind: ColumnKind,
    heading: &'static str,
    width_min: u16,
    sort_column: Option<SortColumn>,
}

impl ColumnSpec {
    const fn new(kind: ColumnKind, heading: &'static str, width_min: u16) -> Self {
        Self {
            kind,
            heading,
            width_min,
            sort_column: None,
        }
    }

    const fn sorted_by(mut self, column: SortColumn) -> Self {
        self.sort_column = Some(column);
        self
    }
}

/// A column with the width that it has on the screen.
struct FittedColumn {
    spec: &'static ColumnSpec,
    width: u16,
}

/// The columns, from left to right.
static COLUMNS: [ColumnSpec; 18] = [
    ColumnSpec::new(ColumnKind::Mark, "", 1),
    ColumnSpec::new(ColumnKind::Name, "NAME", 14).sorted_by(SortColumn::Name),
    ColumnSpec::new(ColumnKind::Host, "HOST", 10),
    ColumnSpec::new(ColumnKind::State, "STATE", 12).sorted_by(SortColumn::State),
    ColumnSpec::new(ColumnKind::Cpu, "CPU%", 5).sorted_by(SortColumn::Cpu),
    ColumnSpec::new(ColumnKind::CpuBar, "", 8),
    ColumnSpec::new(ColumnKind::Sparkline, "MINUTE", 10),
    ColumnSpec::new(ColumnKind::Memory, "MEM", 5).sorted_by(SortColumn::Memory),
    ColumnSpec::new(ColumnKind::MemoryBar, "", 8),
    ColumnSpec::new(ColumnKind::Limit, "LIMIT", 5),
    ColumnSpec::new(ColumnKind::Received, "NET↓", 5).sorted_by(SortColumn::Network),
    ColumnSpec::new(ColumnKind::Sent, "NET↑", 5),
    ColumnSpec::new(ColumnKind::Read, "READ", 5).sorted_by(SortColumn::Disk),
    ColumnSpec::new(ColumnKind::Written, "WRITE", 5),
    ColumnSpec::new(ColumnKind::Pids, "PIDS", 5).sorted_by(SortColumn::Pids),
    ColumnSpec::new(ColumnKind::Restarts, "RST", 4).sorted_by(SortColumn::Restarts),
    ColumnSpec::new(ColumnKind::Uptime, "UP", 6).sorted_by(SortColumn::Uptime),
    ColumnSpec::new(ColumnKind::Image, "IMAGE", 14),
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
    scroll.select(Some(selected));

    let table = table(app, theme, &rows, selected, below.width);
    frame.render_stateful_widget(table, below, &mut scroll);
    app.scroll = scroll;
}

fn table(
    app: &App,
    theme: Theme,
    rows: &[ContainerRow<'_>],
    selected: usize,
    width: u16,
) -> Table<'static> {
    let columns = fit_columns(app, rows, width);
    let names: Vec<&str> = rows.iter().map(|row| row.name.as_str()).collect();
    let names = fit_names(&names, column_width(&columns, ColumnKind::Name));
    let hosts: Vec<&str> = rows.iter().map(|row| row.key.producer.as_str()).collect();
    let hosts = fit_names(&hosts, column_width(&columns, ColumnKind::Host));

    let mut lines = Vec::new();
    for (index, row) in rows.iter().enumerate() {
        let mut cells: Vec<Cell<'static>> = Vec::new();
        for column in &columns {
            cells.push(match column.spec.kind {
                ColumnKind::Name => Span::raw(names[index].clone()).into(),
                ColumnKind::Host => Span::styled(hosts[index].clone(), theme.dim()).into(),
                kind => cell(app, theme, row, kind, column.width),
            });
        }
        let style = if row.is_stale {
            theme.dim()
        } else if index == selected {
            theme.selected()
        } else {
            Style::new()
        };
        lines.push(Row::new(cells).style(style));
    }

    let header: Vec<Cell<'static>> = columns
        .iter()
        .map(|column| heading(app, theme, column))
        .collect();
    let widths: Vec<_> = columns
        .iter()
        .map(|column| Constraint::Length(column.width))
        .collect();
    Table::new(lines, widths)
        .header(Row::new(header))
        .row_highlight_style(theme.selected_background())
}

/// Returns the width of a column. One that is left out has no width.
fn column_width(columns: &[FittedColumn], kind: ColumnKind) -> usize {
    let column = columns.iter().find(|column| column.spec.kind == kind);
    column.map_or(0, |column| usize::from(column.width))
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
            fit(app.filter.text(), FILTER_WIDTH_MAX),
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
        (false, _) => &["Reading stored messages…"],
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
fn fit_columns(app: &App, rows: &[ContainerRow<'_>], width: u16) -> Vec<FittedColumn> {
    let one_host = app.model.hosts.len() < 2
        && rows
            .windows(2)
            .all(|pair| pair[0].key.producer == pair[1].key.producer);
    let mut shown: Vec<&'static ColumnSpec> = COLUMNS.iter().collect();
    if one_host {
        shown.retain(|column| column.kind != ColumnKind::Host);
    }

    let used =
        |shown: &[&ColumnSpec]| shown.iter().map(|column| column.width_min + 1).sum::<u16>() - 1;
    for optional in OPTIONAL_COLUMNS.iter().rev() {
        if used(&shown) <= width {
            break;
        }
        shown.retain(|column| column.kind != *optional);
    }

    let mut remaining = width.saturating_sub(used(&shown));
    let name_width = widest(rows.iter().map(|row| row.name.as_str()), NAME_WIDTH_MAX);
    let image_width = widest(rows.iter().map(|row| row.image()), NAME_WIDTH_MAX);
    let host_width = widest(
        rows.iter().map(|row| row.key.producer.as_str()),
        HOST_WIDTH_MAX,
    );
    let preferred = [
        (ColumnKind::Name, name_width),
        (ColumnKind::Sparkline, SPARKLINE_WIDTH_PREFERRED),
        (ColumnKind::Image, image_width),
        (ColumnKind::Host, host_width),
        (ColumnKind::Sparkline, SPARKLINE_WIDTH_MAX),
        (ColumnKind::MemoryBar, BAR_WIDTH_MAX),
        (ColumnKind::CpuBar, BAR_WIDTH_MAX),
    ];

    let mut columns: Vec<FittedColumn> = shown
        .into_iter()
        .map(|spec| FittedColumn {
            spec,
            width: spec.width_min,
        })
        .collect();
    for (kind, preferred_width) in preferred {
        if let Some(column) = columns.iter_mut().find(|column| column.spec.kind == kind) {
            let extra = preferred_width.saturating_sub(column.width).min(remaining);
            column.width += extra;
            remaining -= extra;
        }
    }
    columns
}

/// Returns the width of the widest text, up to `width_max`.
fn widest<'a>(texts: impl Iterator<Item = &'a str>, width_max: usize) -> u16 {
    let width = texts.map(|text| Span::raw(text).width()).max().unwrap_or(0);
    u16::try_from(width.min(width_max)).unwrap_or(u16::MAX)
}

fn heading<'a>(app: &App, theme: Theme, column: &FittedColumn) -> Cell<'a> {
    let spec = column.spec;
    let sorted = spec.sort_column == Some(app.sort.column);
    let text = match (sorted, app.sort.is_ascending()) {
        (false, _) => spec.heading.to_owned(),
        (true, true) => format!("{}▲", spec.heading),
        (true, false) => format!("{}▼", spec.heading),
    };
    let style = if sorted {
        theme.accent()
    } else {
        theme.dim().add_modifier(Modifier::BOLD)
    };
    let line = Line::styled(fit(&text, usize::from(column.width)), style);
    if is_number(spec.kind) {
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
    let rate = |bytes_s: Option<f64>| rate_cell(theme, row, bytes_s);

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
            let span_ms = (SPARKLINE_MS / u64::from(width)).max(SPARKLINE_STEP_MS_MIN);
            let peaks = usage.cpu_series.peaks(app.now_ms, span_ms, cell_width);
            let style = if row.is_stale {
                theme.track()
            } else {
                theme.sparkline()
            };
            sparkline(&peaks, PERCENT_AXIS_MIN, style).into()
        }
        ColumnKind::Cpu => usage.cpu.map_or_else(blank, |cpu| {
            let idle = row.is_stale || cpu.percent < IDLE_PERCENT;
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

fn rate_cell<'a>(theme: Theme, row: &ContainerRow<'_>, bytes_s: Option<f64>) -> Cell<'a> {
    let Some(bytes_s) = bytes_s else {
        return blank();
    };
    let style = if row.is_stale || bytes_s < 1.0 {
        theme.dim()
    } else {
        Style::new()
    };
    number(bytes(bytes_s), style)
}

/// Returns an empty cell. The default cell of ratatui is not suitable, because its column span is 0.
fn blank<'a>() -> Cell<'a> {
    Cell::from("")
}

fn number<'a>(text: String, style: Style) -> Cell<'a> {
    Line::styled(text, style).right_aligned().into()
}
