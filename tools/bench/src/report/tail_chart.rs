//! Draws the tail latency run over time: the latencies on a logarithmic scale, and the memory on a scale from zero.

use anyhow::Result;
use plotters::prelude::*;

use super::chart::{self, AKLIGHT_COLOUR, AKLIGHT_PALE_COLOUR, GRID_COLOUR, Panel, TEXT_COLOUR};
use super::number::format_number;
use crate::tail_latency::{LatencySummary, PerSecondStats};
use crate::workloads::to_f64;

const PANEL_HEIGHT: u32 = 240;

// The ends of the axis of latencies. Values beyond them are drawn at the end.
const LATENCY_MIN_US: f64 = 10.0;
const LATENCY_MAX_US: f64 = 1e7;

pub fn draw(seconds: &[PerSecondStats]) -> Result<String> {
    let acks: Vec<_> = seconds.iter().map(|second| second.acks).collect();
    let deliveries: Vec<_> = seconds.iter().map(|second| second.deliveries).collect();
    let megabytes: Vec<_> = seconds
        .iter()
        .map(|second| to_f64(second.memory_bytes) / 1e6)
        .collect();

    chart::render(&[PANEL_HEIGHT; 3], |panels| {
        draw_latencies(&panels[0], "ACK", &acks)?;
        draw_latencies(&panels[1], "delivery", &deliveries)?;
        draw_memory(&panels[2], &megabytes)
    })
}

fn builder<'a, 'b>(panel: &'a Panel<'b>, title: &str) -> ChartBuilder<'a, 'static, SVGBackend<'b>> {
    let mut builder = ChartBuilder::on(panel);
    builder
        .caption(title, chart::title_style())
        .margin(10)
        .margin_right(30)
        .x_label_area_size(30)
        .y_label_area_size(70);
    builder
}

fn draw_latencies(panel: &Panel<'_>, name: &str, latencies: &[LatencySummary]) -> Result<()> {
    let title = format!("{name}: p99 and longest (pale) of each second");
    let scale = (LATENCY_MIN_US..LATENCY_MAX_US).log_scale();
    let mut plot = builder(panel, &title).build_cartesian_2d(0..latencies.len().max(1), scale)?;
    plot.configure_mesh()
        .disable_x_mesh()
        .bold_line_style(GRID_COLOUR)
        .light_line_style(TRANSPARENT)
        .max_light_lines(1)
        .axis_style(TEXT_COLOUR)
        .label_style(chart::label_style())
        .x_label_formatter(&|second| format!("{second} s"))
        .y_label_formatter(&|us| format_latency(*us))
        .draw()?;

    let longest = latencies
        .iter()
        .map(|latency| latency.max_us.max(LATENCY_MIN_US));
    plot.draw_series(LineSeries::new(longest.enumerate(), AKLIGHT_PALE_COLOUR))?;
    let p99 = latencies
        .iter()
        .map(|latency| latency.p99_us.max(LATENCY_MIN_US));
    plot.draw_series(LineSeries::new(p99.enumerate(), AKLIGHT_COLOUR))?;
    Ok(())
}

fn format_latency(us: f64) -> String {
    match us.round() {
        ..1e3 => format!("{us:.0} µs"),
        1e3..1e6 => format!("{:.0} ms", us / 1e3),
        _ => format!("{:.0} s", us / 1e6),
    }
}

fn draw_memory(panel: &Panel<'_>, megabytes: &[f64]) -> Result<()> {
    let max = megabytes.iter().copied().fold(0.0, f64::max);
    let title = format!("the broker's memory, at most {} MB", format_number(max));
    let scale = chart::value_range(megabytes.iter().copied(), 1.1);
    let mut plot = builder(panel, &title).build_cartesian_2d(0..megabytes.len().max(1), scale)?;
    plot.configure_mesh()
        .disable_x_mesh()
        .bold_line_style(GRID_COLOUR)
        .light_line_style(TRANSPARENT)
        .max_light_lines(1)
        .axis_style(TEXT_COLOUR)
        .label_style(chart::label_style())
        .x_label_formatter(&|second| format!("{second} s"))
        .y_labels(6)
        .y_label_formatter(&|megabytes| format!("{megabytes:.0} MB"))
        .draw()?;

    let points = megabytes.iter().copied().enumerate();
    plot.draw_series(LineSeries::new(points, AKLIGHT_COLOUR.stroke_width(2)))?;
    Ok(())
}
