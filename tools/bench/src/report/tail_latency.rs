//! Writes the report of the tail latency run: its settings, the latencies, and
//! a table with a line for each minute.

use std::fmt::Write as _;

use super::HostInfo;
use super::number::format_number;
use super::svg::{AKLIGHT_COLOUR, AKLIGHT_PALE_COLOUR, SvgCanvas, TEXT_COLOUR, TextAnchor};
use crate::systems::Durability;
use crate::tail_latency::{PerSecondStats, TailResults};
use crate::workloads::to_f64;

/// The number of seconds that one line of the table covers.
const MINUTE: usize = 60;

/// The quantiles in the report, with their names.
const QUANTILES: [(&str, f64); 5] = [
    ("p50", 0.5),
    ("p99", 0.99),
    ("p99.9", 0.999),
    ("p99.99", 0.9999),
    ("max", 1.0),
];

pub fn write(tail: &TailResults, host: &HostInfo, svg: &str) -> String {
    let mut out = String::new();
    // Writing to a String cannot fail.
    let _ = write_header(&mut out, tail, host);
    let _ = write_latencies(&mut out, tail);
    let _ = write_minutes(&mut out, tail);
    let _ = write!(out, "\n![latency and memory over time]({svg})\n");
    out
}

fn write_header(out: &mut String, tail: &TailResults, host: &HostInfo) -> std::fmt::Result {
    let config = &tail.config;
    let rate = format_number(to_f64(tail.rate));
    writeln!(
        out,
        "# Tail latency: {} s at {rate} records/s\n",
        config.seconds
    )?;

    let durability = match config.durability {
        Durability::Synced => "synced before they are acknowledged",
        Durability::Cached => "acknowledged when they are in the page cache",
    };
    let max_rate = tail.max_rate.map_or_else(String::new, |max_rate| {
        format!(
            " The rate is half of the highest one, which was {} records/s just before.",
            format_number(max_rate)
        )
    });
    writeln!(
        out,
        "The host has {} cores of {} and runs Linux {}. fdatasync of 4 KiB takes {} µs (p50) \
         and {} µs (p99). Payloads have {} bytes. Records go to {} topics round-robin, and are \
         {durability}. Each partition keeps {} MiB. One producer and two subscribers run in one thread \
         on the same host. Latencies are measured from a record's scheduled send time.\
         {max_rate}\n",
        host.cores,
        host.processor,
        host.kernel,
        format_number(host.sync.p50_us),
        format_number(host.sync.p99_us),
        config.payload_bytes,
        config.topics,
        config.retention_bytes.unwrap_or_default() >> 20,
    )?;

    let memory = |seconds: &[PerSecondStats]| {
        let (min, max) = min_max(seconds, |second| to_f64(second.memory_bytes) / 1e6);
        format!("{}–{} MB", format_number(min), format_number(max))
    };
    let (first, later) = tail.seconds.split_at(MINUTE.min(tail.seconds.len() / 2));
    let (_, disk) = min_max(&tail.seconds, |second| to_f64(second.disk_bytes) / 1e6);
    writeln!(
        out,
        "- {} records were sent. Each ACK had the record's topic and the next offset of its \
         partition. Both subscribers received each record once and in order.\n\
         - The broker's memory was {} at first and {} later. Its data directory used at most {} MB. {} \
         segments were deleted.\n\
         - One subscriber read nothing for {} s, and was then {} records behind. It caught up with \
         the other one in {} s.\n\
         - On average, the broker used {} cores and the bench {}.",
        format_number(to_f64(tail.records)),
        memory(first),
        memory(later),
        format_number(disk),
        tail.segments_deleted,
        tail.pause_seconds,
        format_number(to_f64(tail.lag)),
        format_number(tail.caught_up_seconds),
        format_number(tail.server_cores),
        format_number(tail.client_cores),
    )
}

fn write_latencies(out: &mut String, tail: &TailResults) -> std::fmt::Result {
    let names = QUANTILES.map(|(name, _)| name);
    writeln!(
        out,
        "\n| µs | {} |\n|---|{}",
        names.join(" | "),
        "---|".repeat(names.len())
    )?;

    for (label, latencies) in [("ACK", &tail.acks), ("delivery", &tail.deliveries)] {
        let format_quantile =
            |(_, quantile)| format_number(to_f64(latencies.value_at_quantile(quantile)) / 1e3);
        writeln!(
            out,
            "| {label} | {} |",
            QUANTILES.map(format_quantile).join(" | ")
        )?;
    }
    Ok(())
}

fn write_minutes(out: &mut String, tail: &TailResults) -> std::fmt::Result {
    writeln!(
        out,
        "\n| minute | memory, MB | disk, MB | longest ACK, ms | longest delivery, ms |"
    )?;
    writeln!(out, "|---|---|---|---|---|")?;

    for (minute, seconds) in (1..).zip(tail.seconds.chunks(MINUTE)) {
        let (min, max) = min_max(seconds, |second| to_f64(second.memory_bytes) / 1e6);
        let max_of = |select: fn(&PerSecondStats) -> f64| format_number(min_max(seconds, select).1);
        writeln!(
            out,
            "| {minute} | {}–{} | {} | {} | {} |",
            format_number(min),
            format_number(max),
            max_of(|second| to_f64(second.disk_bytes) / 1e6),
            max_of(|second| second.acks_us.1 / 1e3),
            max_of(|second| second.deliveries_us.1 / 1e3),
        )?;
    }
    Ok(())
}

fn min_max(seconds: &[PerSecondStats], select: impl Fn(&PerSecondStats) -> f64) -> (f64, f64) {
    let min = seconds.iter().map(&select).fold(f64::INFINITY, f64::min);
    let max = seconds.iter().map(&select).fold(0.0, f64::max);
    (min.min(max), max)
}

const WIDTH: f64 = 720.0;
const HEIGHT: f64 = 220.0;
const MARGIN_LEFT: f64 = 60.0;
const MARGIN_RIGHT: f64 = 20.0;
const MARGIN_TOP: f64 = 44.0;
const MARGIN_BOTTOM: f64 = 30.0;

/// Draws latency over time on a logarithmic scale, and memory over time on a scale from zero.
pub fn draw(tail: &TailResults) -> String {
    let mut svg = SvgCanvas::new(WIDTH, 3.0 * HEIGHT);
    // Maps a latency to a height from 0 to 1. The axis spans six powers of ten, from 10 µs to 10 s.
    let decades = |us: f64| (us.max(10.0).log10() - 1.0) / 6.0;
    let ticks = [
        (10.0, "10 µs"),
        (1e3, "1 ms"),
        (1e5, "100 ms"),
        (1e7, "10 s"),
    ];
    let ticks = ticks.map(|(us, name)| (decades(us), name.to_owned()));

    for (top, label, select) in [
        (
            0.0,
            "ACK",
            (|second| second.acks_us) as fn(&PerSecondStats) -> (f64, f64),
        ),
        (HEIGHT, "delivery", |second| second.deliveries_us),
    ] {
        let title = format!("{label}: p99 and longest (pale) of each second");
        draw_axes(&mut svg, top, &title, &ticks, tail.seconds.len());
        draw_series(&mut svg, top, tail, AKLIGHT_PALE_COLOUR, |second| {
            decades(select(second).1)
        });
        draw_series(&mut svg, top, tail, AKLIGHT_COLOUR, |second| {
            decades(select(second).0)
        });
    }

    let megabytes = |second: &PerSecondStats| to_f64(second.memory_bytes) / 1e6;
    let (_, max) = min_max(&tail.seconds, megabytes);
    let ticks = [
        (0.0, "0".to_owned()),
        (1.0, format!("{} MB", format_number(max))),
    ];
    draw_axes(
        &mut svg,
        2.0 * HEIGHT,
        "the broker's memory",
        &ticks,
        tail.seconds.len(),
    );
    draw_series(&mut svg, 2.0 * HEIGHT, tail, AKLIGHT_COLOUR, |second| {
        megabytes(second) / max.max(1.0)
    });
    svg.finish()
}

fn y(top: f64, fraction: f64) -> f64 {
    top + HEIGHT - MARGIN_BOTTOM - (HEIGHT - MARGIN_TOP - MARGIN_BOTTOM) * fraction
}

fn draw_axes(svg: &mut SvgCanvas, top: f64, title: &str, ticks: &[(f64, String)], seconds: usize) {
    svg.text(MARGIN_LEFT, top + 20.0, 14.0, TextAnchor::Start, title);
    for (fraction, name) in ticks {
        let y = y(top, *fraction);
        svg.line(
            &[(MARGIN_LEFT, y), (WIDTH - MARGIN_RIGHT, y)],
            0.5,
            TEXT_COLOUR,
        );
        svg.text(MARGIN_LEFT - 6.0, y + 4.0, 12.0, TextAnchor::End, name);
    }

    let end = format!("{seconds} s");
    svg.text(
        WIDTH - MARGIN_RIGHT,
        y(top, 0.0) + 18.0,
        12.0,
        TextAnchor::End,
        &end,
    );
}

fn draw_series(
    svg: &mut SvgCanvas,
    top: f64,
    tail: &TailResults,
    colour: &str,
    fraction: impl Fn(&PerSecondStats) -> f64,
) {
    let steps = to_f64(tail.seconds.len().saturating_sub(1).max(1) as u64);
    let points = tail.seconds.iter().enumerate().map(|(index, second)| {
        let x = MARGIN_LEFT + (WIDTH - MARGIN_LEFT - MARGIN_RIGHT) * to_f64(index as u64) / steps;
        (x, y(top, fraction(second)))
    });
    svg.line(&points.collect::<Vec<_>>(), 1.5, colour);
}
