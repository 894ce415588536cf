//! Writes the report of the tail latency run: its settings, the latencies, and
//! a table with a line for each minute.

use std::fmt::Write as _;

use super::HostInfo;
use super::number::format_number;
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
    let max_rate = match tail.max_rate {
        Some(max_rate) => format!(
            " The rate is half of the highest one, which was {} records/s just before.",
            format_number(max_rate)
        ),
        None => String::new(),
    };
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
        let max_of = |select: fn(&PerSecondStats) -> f64| {
            let (_, max) = min_max(seconds, select);
            format_number(max)
        };
        writeln!(
            out,
            "| {minute} | {}–{} | {} | {} | {} |",
            format_number(min),
            format_number(max),
            max_of(|second| to_f64(second.disk_bytes) / 1e6),
            max_of(|second| second.acks.max_us / 1e3),
            max_of(|second| second.deliveries.max_us / 1e3),
        )?;
    }
    Ok(())
}

fn min_max(seconds: &[PerSecondStats], select: impl Fn(&PerSecondStats) -> f64) -> (f64, f64) {
    let min = seconds.iter().map(&select).fold(f64::INFINITY, f64::min);
    let max = seconds.iter().map(&select).fold(0.0, f64::max);
    (min.min(max), max)
}
