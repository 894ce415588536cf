//! Writes the report in Markdown: the host and the systems, the results, and why systems are missing.

use std::fmt::Write as _;

use super::number::format_number;
use super::results::ResultSet;
use super::{HostInfo, SystemInfo};
use crate::rows::{Goal, GoalTarget, QUEUE_ROWS, ROWS, ReportRow, Workload};
use crate::sizes::WorkloadSizes;
use crate::systems::BATCH_SIZE;
use crate::workloads::{CLIENT_CPU, PEAK_MEMORY, SERVER_CPU, Unit, to_f64};

/// The columns of the table that compares servers. A system is shown in the column whose title is a prefix of the
/// system's name.
const SERVERS: [&str; 4] = ["aklight", "redis", "nats", "mosquitto"];

/// The columns of the table that compares work queues.
const QUEUES: [&str; 4] = ["aklight", "redis", "nats", "rabbitmq"];

/// The columns of the table that compares monitoring agents.
const AGENTS: [&str; 5] = [
    "aklight",
    "collectd",
    "node exporter",
    "docker stats",
    "netdata",
];

pub fn write(
    host: &HostInfo,
    systems: &[SystemInfo],
    sizes: &WorkloadSizes,
    results: &ResultSet<'_>,
    charts: &[(&str, String)],
) -> String {
    let mut out = String::from("# AKLight compared with similar systems\n\n");
    let (agents, servers): (Vec<_>, Vec<_>) = ROWS
        .iter()
        .filter(|row| results.has_row(row.key))
        .partition(|row| matches!(row.workload, Workload::Agents(_)));
    let queues: Vec<_> = QUEUE_ROWS
        .iter()
        .filter(|row| results.has_row(row.key))
        .collect();
    let mut load = String::new();
    if !servers.is_empty() {
        load += &describe_topic_load(sizes);
    }
    if !queues.is_empty() {
        load += &describe_queue_load(sizes);
    }

    // Writing to a String cannot fail, here and below.
    let _ = write_header(&mut out, host, systems, &load);
    for (rows, columns) in [
        (servers, &SERVERS[..]),
        (agents, &AGENTS),
        (queues, &QUEUES),
    ] {
        let _ = write_table(&mut out, &rows, columns, results);
    }

    for (title, file) in charts {
        let _ = write!(out, "\n![{title}]({file})\n");
    }

    let mut failures = results.errors().peekable();
    if failures.peek().is_some() {
        out.push_str("\n## Failures\n\n");
    }
    for (outcome, error) in failures {
        let error = error.replace('\n', " ");
        let _ = writeln!(out, "- {}, {}: {error}", outcome.row, outcome.system);
    }
    out
}

fn describe_topic_load(sizes: &WorkloadSizes) -> String {
    format!(
        " Payloads have {} bytes. Records go to {} topics round-robin, over one connection, \
         with at most {} unacknowledged. The rows that read records back, or measure memory, disk \
         and recovery, use {} stored records; their goals apply to 2,000,000.",
        sizes.payload_bytes,
        sizes.topics,
        sizes.window,
        format_number(to_f64(sizes.stored_records))
    )
}

fn describe_queue_load(sizes: &WorkloadSizes) -> String {
    format!(
        " The messages of a queue have {} bytes, and are sent and received in batches of {} over \
         one connection. NATS does not sync them, and RabbitMQ does not confirm that a message is \
         acked. Events go to {} clients.",
        sizes.payload_bytes,
        format_number(to_f64(BATCH_SIZE)),
        format_number(to_f64(sizes.sse_clients as u64))
    )
}

fn write_header(
    out: &mut String,
    host: &HostInfo,
    systems: &[SystemInfo],
    load: &str,
) -> std::fmt::Result {
    writeln!(
        out,
        "The host has {} cores of {} and runs Linux {}. Its load average at the end was {}. \
         fdatasync of 4 KiB takes {} µs (p50) and {} µs (p99). Clients and servers share the \
         host.{load}\n\n\
         A cell shows the median of the rounds [minimum–maximum]. Below it are the CPU time \
         per record (server + client) and the server's peak memory. Ratios are computed within \
         each round. Results of different runs cannot be compared.\n",
        host.cores,
        host.processor,
        host.kernel,
        host.load,
        format_number(host.sync.p50_us),
        format_number(host.sync.p99_us),
    )?;
    for system in systems {
        match &system.version {
            Some(version) => writeln!(out, "- {}: {version}; {}", system.name, system.description)?,
            None => writeln!(out, "- {}: its program is not installed", system.name)?,
        }
    }
    Ok(())
}

fn write_table(
    out: &mut String,
    rows: &[&ReportRow],
    columns: &[&str],
    results: &ResultSet<'_>,
) -> std::fmt::Result {
    if rows.is_empty() {
        return Ok(());
    }
    let has_system = |column: &&str| {
        let mut systems = rows.iter().flat_map(|row| row.systems);
        systems.any(|system| system.starts_with(column))
    };
    let columns: Vec<_> = columns.iter().copied().filter(has_system).collect();
    writeln!(
        out,
        "\n| work | figure | {} | ratio | goal |",
        columns.join(" | ")
    )?;
    writeln!(out, "|---|---|{}---|---|", "---|".repeat(columns.len()))?;

    for row in rows {
        for (index, (measure, unit)) in results.measures(row.key).into_iter().enumerate() {
            let title = if index == 0 { row.title } else { "" };
            write!(out, "| {title} | {measure}, {} |", unit.symbol())?;
            for column in &columns {
                let systems = row
                    .systems
                    .iter()
                    .filter(|system| system.starts_with(column));
                let cells = systems
                    .filter_map(|system| cell(results, row, column, system, measure, index == 0));
                write!(out, " {} |", cells.collect::<Vec<_>>().join("<br>"))?;
            }

            let goals = row.goals.iter().filter(|goal| goal.measure == measure);
            let comparisons: Vec<_> = goals
                .map(|goal| goal_cells(results, row, goal, unit))
                .collect();
            let (mut ratios, goals): (Vec<_>, Vec<_>) = comparisons.into_iter().unzip();
            if ratios.is_empty() && unit.is_comparable() {
                ratios.extend(ratio_to_best(results, row, measure));
            }
            writeln!(out, " {} | {} |", ratios.join("<br>"), goals.join("<br>"))?;
        }
    }
    Ok(())
}

fn cell(
    results: &ResultSet<'_>,
    row: &ReportRow,
    column: &str,
    system: &str,
    measure: &str,
    with_costs: bool,
) -> Option<String> {
    let summary = results.summary(row.key, system, measure)?;
    let variant = system.strip_prefix(column).unwrap_or(system).trim();
    let mut cell = if variant.is_empty() {
        String::new()
    } else {
        format!("{variant}: ")
    };
    let _ = write!(
        cell,
        "{} [{}–{}]",
        format_number(summary.median),
        format_number(summary.min),
        format_number(summary.max)
    );
    if let Some(p90) = summary.p90 {
        let _ = write!(cell, ", p90 {}", format_number(p90));
    }

    let cost = |name| {
        Some(format_number(
            results.summary(row.key, system, name)?.median,
        ))
    };
    if with_costs
        && let Some(server) = cost(SERVER_CPU)
        && let Some(client) = cost(CLIENT_CPU)
        && let Some(memory) = cost(PEAK_MEMORY)
    {
        let _ = write!(cell, "<br><sub>{server} + {client} µs, {memory} MB</sub>");
    }
    Some(cell)
}

// Returns AKLight's result divided by the best result of any other system. Used for results that have no
// goal.
fn ratio_to_best(
    results: &ResultSet<'_>,
    row: &ReportRow,
    measure: &'static str,
) -> Option<String> {
    let system = row.systems.first()?;
    let comparison = results.compare_to_goal(
        row,
        &Goal {
            system,
            measure,
            target: GoalTarget::Best(1.0),
        },
    )?;
    Some(format!(
        "{} × {}",
        format_number(comparison.actual),
        comparison.baseline?
    ))
}

// Returns two texts for the table: the result that AKLight reached, and the goal, marked as `met` or `missed`.
fn goal_cells(
    results: &ResultSet<'_>,
    row: &ReportRow,
    goal: &Goal,
    unit: Unit,
) -> (String, String) {
    let limit = if unit.higher_is_better() {
        "≥"
    } else {
        "≤"
    };
    let variant = if goal.system == "aklight" {
        ""
    } else {
        &goal.system["aklight ".len()..]
    };
    let target = match goal.target {
        GoalTarget::Best(times) => format!("{limit} {times} × the best"),
        GoalTarget::Times(times, other) => format!("{limit} {times} × {other}"),
        GoalTarget::Absolute(value) => format!("{limit} {value} {}", unit.symbol()),
    };
    let target = format!("{variant} {target}").trim().to_owned();
    let Some(comparison) = results.compare_to_goal(row, goal) else {
        return ("not measured".to_owned(), target);
    };

    let actual = format_number(comparison.actual);
    let actual = match comparison.baseline {
        Some(other) => format!("{variant} {actual} × {other}"),
        None => format!("{variant} {actual} {}", unit.symbol()),
    };
    let mark = if comparison.is_met {
        "met"
    } else {
        "**missed**"
    };
    (actual.trim().to_owned(), format!("{target}: {mark}"))
}
