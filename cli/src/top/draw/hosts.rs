//! The hosts, one line for each, above the list of containers.

use ratatui::Frame;
use ratatui::layout::{Constraint, Rect};
use ratatui::text::{Line, Span};
use ratatui::widgets::{Cell, Row, Table};

use super::bars::{bar, fit_name, fit_names, sparkline};
use super::theme::Theme;
use crate::top::app::App;
use crate::top::container::{Flow, Host};
use crate::top::figures::{bytes, clock, cpus, percent};
use crate::top::record::unescape;
use crate::top::rows::Tone;

/// The maximum number of screen lines for the list of hosts. If there are more hosts, the last line says how many are
/// not shown.
pub const LINES_MAX: usize = 4;

/// The widths of the columns after a host's name.
#[derive(Clone, Copy)]
struct Shape {
    bar: u16,
    curve: u16,
    disk: u16,
    cost: u16,
}

/// The possible column widths (layouts) of a host's line, the widest first. The first layout that leaves enough room
/// for the host names is used. If no layout does, the last one is used.
const SHAPES: [Shape; 4] = [
    Shape { bar: 10, curve: 12, disk: 26, cost: 17 },
    Shape { bar: 10, curve: 12, disk: 26, cost: 0 },
    Shape { bar: 10, curve: 12, disk: 0, cost: 0 },
    Shape { bar: 6, curve: 0, disk: 0, cost: 0 },
];

/// The maximum width that is reserved for a host's name when a layout is chosen.
const NAME_WIDTH: usize = 30;

/// The time span that one character of a host's sparkline covers.
const SPAN_MS: u64 = 5_000;

/// The minimum value, in percent, for the top of a sparkline's scale. It keeps the sparklines of idle hosts flat.
const PERCENT_LEAST: f64 = 10.0;

/// Returns the height of the list of hosts, in screen lines.
pub fn lines(app: &App) -> u16 {
    u16::try_from(app.model.hosts.len().min(LINES_MAX)).unwrap_or(0)
}

/// Draws the hosts.
pub fn draw(app: &App, theme: Theme, frame: &mut Frame<'_>, area: Rect) {
    let mut hosts: Vec<_> = app.model.hosts.iter().collect();
    // Hosts that have stopped sending samples are sorted last, so that they are the first to be left out if there is no
    // room for all.
    hosts.sort_by_key(|(_, host)| host.usage.silent_ms(app.now_ms).is_some());
    let shown = if hosts.len() > LINES_MAX { LINES_MAX - 1 } else { hosts.len() };
    let names: Vec<String> = hosts.iter().map(|(name, _)| unescape(name)).collect();
    let names: Vec<&str> = names.iter().map(String::as_str).collect();
    let longest = names.iter().map(|name| Span::raw(*name).width()).max().unwrap_or(0);
    let (shape, room) = Shape::beside(longest.min(NAME_WIDTH), area.width);
    let mut rows: Vec<Row<'_>> = hosts[..shown]
        .iter()
        .zip(fit_names(&names, room))
        .map(|((host_name, host), name)| {
            let clock = clock(app.model.clock_behind_ms(host_name));
            row(app, theme, name, clock, host, shape)
        })
        .collect();
    if shown < hosts.len() {
        let more = format!("… and {} more", hosts.len() - shown);
        rows.push(Row::new([Span::raw(""), Span::styled(more, theme.quiet())]));
    }
    let room = u16::try_from(room).unwrap_or(u16::MAX);
    let widths = [1, room].into_iter().chain(shape.widths()).map(Constraint::Length);
    frame.render_widget(Table::new(rows, widths), area);
}

impl Shape {
    /// Returns the widths of the columns.
    fn widths(self) -> impl Iterator<Item = u16> {
        let Self { bar, curve, disk, cost } = self;
        let further = [disk, cost].into_iter().filter(|width| *width > 0);
        [3, bar, 11, curve, 3, bar, 11, 18].into_iter().chain(further)
    }

    /// Chooses the widest layout that leaves room for a name of `longest` characters. Returns the layout and
    /// the width that remains for names.
    fn beside(longest: usize, width: u16) -> (Self, usize) {
        let room = |shape: Self| {
            // Each column needs a blank before it. The status symbol before the host's name needs two characters.
            let taken: u16 = 2 + shape.widths().map(|width| width + 1).sum::<u16>();
            usize::from(width.saturating_sub(taken))
        };
        let [.., narrowest] = SHAPES;
        let shape = SHAPES.into_iter().find(|shape| room(*shape) >= longest).unwrap_or(narrowest);
        (shape, room(shape))
    }
}

fn row<'a>(
    app: &App,
    theme: Theme,
    name: String,
    clock: String,
    host: &Host,
    shape: Shape,
) -> Row<'a> {
    let usage = &host.usage;
    let silent = usage.silent_ms(app.now_ms);
    let quiet = theme.quiet();
    let mark = if silent.is_some() { ("○", Tone::Quiet) } else { ("●", Tone::Good) };
    let mut cells = vec![
        Cell::from(Span::styled(mark.0, theme.tone(mark.1))),
        Cell::from(Span::styled(name, theme.accent())),
    ];
    match usage.cpu.get() {
        Some(cpu) => {
            let curve = usage.cpu_series.peaks(app.now_ms, SPAN_MS, usize::from(shape.curve));
            cells.extend([
                Cell::from(Span::styled("CPU", quiet)),
                Line::from(bar(theme, cpu.share(), shape.bar)).into(),
                right(format!("{}% of {}", percent(100.0 * cpu.share()), cpus(cpu.available()))),
                sparkline(&curve, PERCENT_LEAST * cpu.available(), theme.blocks()).into(),
            ]);
        }
        None => cells.extend([const { "" }; 4].map(Cell::from)),
    }
    match usage.memory.get() {
        Some(memory) => cells.extend([
            Cell::from(Span::styled("MEM", quiet)),
            Line::from(bar(theme, memory.percent / 100.0, shape.bar)).into(),
            right(format!("{}/{}", bytes(memory.bytes), bytes(memory.limit_bytes))),
        ]),
        None => cells.extend([const { "" }; 3].map(Cell::from)),
    }
    // `clock` is a warning text, which is empty unless the host's clock is wrong. The warning replaces the network use
    // in this cell, because there is no room for both.
    cells.push(match clock.is_empty() {
        true => flow(theme, "NET", usage.network.get(), ["↓", "↑"]),
        false => Line::styled(clock, theme.tone(Tone::Warn)).right_aligned().into(),
    });
    if shape.disk > 0 {
        let full = host.fullest_disk().map(|(mount, full)| match mount {
            "/" => format!("DISK {full:.0}%"),
            mount => format!("{} {full:.0}%", fit_name(mount, 8)),
        });
        cells.push(flow(theme, &full.unwrap_or_default(), usage.disk.get(), ["r", "w"]));
    }
    if shape.cost > 0 {
        let cost = host.cost.get().map(|(cpu, memory)| {
            Line::from(vec![
                Span::styled("cost ", quiet),
                Span::raw(format!("{}% {}", percent(*cpu), bytes(*memory))),
            ])
        });
        cells.push(cost.unwrap_or_default().right_aligned().into());
    }
    let row = Row::new(cells);
    if silent.is_some() { row.style(quiet) } else { row }
}

fn flow<'a>(theme: Theme, before: &str, flow: Option<&Flow>, signs: [&'static str; 2]) -> Cell<'a> {
    let Some(flow) = flow else { return Cell::from("") };
    Line::from(vec![
        Span::styled(format!("{before} "), theme.quiet()),
        Span::styled(signs[0], theme.curve()),
        Span::raw(format!("{:<6}", bytes(flow.into))),
        Span::styled(signs[1], theme.second()),
        Span::raw(format!("{:<5}", bytes(flow.out))),
    ])
    .right_aligned()
    .into()
}

fn right<'a>(text: String) -> Cell<'a> {
    Line::raw(text).right_aligned().into()
}
