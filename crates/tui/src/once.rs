//! `aklight top --once`: prints the list once, as plain text or JSON, for scripts and where there is no terminal.
//!
//! If a host's clock is slow, its stored records look old, so its containers appear stale. If any container appears
//! stale, the program therefore listens briefly for live samples. A container with a live sample is not reported as
//! stale.

use std::time::Duration;

use aklight_app::format::compact::{bytes, clock_skew, duration, percent};
use aklight_cli_support::connect::BrokerListArgs;
use aklight_cli_support::output::{Format, Output, OutputArgs};
use aklight_client::Consumer;
use aklight_common::Pattern;
use aklight_common::metrics::Metric;
use serde_json::{Value, json};
use tokio::time::timeout;

use super::app::App;
use super::container::Throughput;
use super::requests::{BrokerResponse, latest_records};
use super::rows::{ContainerRow, SortColumn, SortOrder};
use super::sync_clock;

/// How long to listen for live samples. This is enough for one sample, because producers measure every
/// second.
const LISTEN_DURATION: Duration = Duration::from_millis(1500);

/// The headings of the table.
const HEADER: [&str; 11] = [
    "NAME",
    "HOST",
    "STATE",
    "CPU %",
    "MEM USAGE / LIMIT",
    "MEM %",
    "NET I/O /S",
    "DISK I/O /S",
    "PIDS",
    "RESTARTS",
    "UPTIME",
];

/// Prints the list of containers.
pub async fn print(
    mut app: App,
    brokers: &BrokerListArgs,
    output: &OutputArgs,
) -> anyhow::Result<()> {
    let mut client = brokers.connect().await?;
    sync_clock(&mut client, &mut app).await;
    app.on_response(BrokerResponse::Stored(latest_records(&mut client).await?));
    client.quit().await?;
    if app.rows().iter().any(|row| row.stale) {
        let samples = vec![Pattern::new("metrics/docker/#")?];
        let mut live = Consumer::open(brokers.config().await?, false, samples);
        let listen = async {
            while let Some(event) = live.next().await {
                app.on_event(event);
            }
        };
        // `listen` never ends by itself, so the timeout always ends it.
        let _ = timeout(LISTEN_DURATION, listen).await;
    }

    app.sort = SortOrder {
        column: SortColumn::Name,
        reversed: false,
    };
    let rows = app.rows();
    let clock_lag = |row: &ContainerRow<'_>| app.model.clock_lag_ms(&row.key.producer);
    let mut output = Output::new(output);
    let cells: Vec<Vec<String>> = rows
        .iter()
        .map(|row| row_cells(row, clock_lag(row)))
        .collect();
    let values: Vec<Value> = rows
        .iter()
        .map(|row| row_json(row, clock_lag(row)))
        .collect();
    output.table(&HEADER, &cells, &values.into())?;
    if rows.is_empty() && output.format() == Format::Table {
        anstream::eprintln!(
            "no container is listed: `aklight producer` monitors a host and its containers"
        );
    }
    Ok(())
}

fn row_cells(row: &ContainerRow<'_>, clock_lag_ms: i64) -> Vec<String> {
    let usage = &row.container.usage;
    let running = |text: Option<String>| match text {
        Some(text) if row.is_running() => text,
        _ => "-".to_owned(),
    };
    let pair = |throughput: &Throughput| {
        format!(
            "{} / {}",
            bytes(throughput.inbound),
            bytes(throughput.outbound)
        )
    };

    let memory = usage.memory.get();
    vec![
        row.name.clone(),
        row.key.producer.clone(),
        [row.status.clone(), clock_skew(clock_lag_ms)]
            .join(" ")
            .trim_end()
            .to_owned(),
        running(
            usage
                .cpu
                .get()
                .map(|cpu| format!("{}%", percent(cpu.percent))),
        ),
        running(memory.map(|m| format!("{} / {}", bytes(m.bytes), bytes(m.limit_bytes)))),
        running(memory.map(|memory| format!("{}%", percent(memory.percent)))),
        running(usage.network.get().map(pair)),
        running(usage.disk.get().map(pair)),
        running(
            row.container
                .number(Metric::Pids)
                .map(|count| count.to_string()),
        ),
        row.container
            .restarts
            .get()
            .map_or_else(|| "-".to_owned(), u64::to_string),
        running(row.uptime_ms.map(duration)),
    ]
}

/// Returns a container as JSON. Measured values are null if they are unknown or the container does not run.
fn row_json(row: &ContainerRow<'_>, clock_lag_ms: i64) -> Value {
    let container = row.container;
    let usage = &container.usage;
    let state = container.state.get();
    let info = container.info();
    let is_running = row.is_running();
    let cpu = if is_running { usage.cpu.get() } else { None };
    let memory = if is_running { usage.memory.get() } else { None };
    let network = if is_running {
        usage.network.get()
    } else {
        None
    };
    let disk = if is_running { usage.disk.get() } else { None };

    let mut value = json!({
        "name": row.name,
        "host": row.key.producer,
        "image": info.map(|info| &info.image),
        "id": info.map(|info| &info.id),
        "state": state.map(|state| &state.name),
        "health": state.map(|state| &state.health),
        "exit_code": state.map(|state| state.exit_code),
        "oom_killed": state.map(|state| state.oom_killed),
        "silent": row.stale,
        "clock_behind_seconds": clock_lag_ms / 1000,
        "alerts_firing": row.alerts,
        "cpu_percent": cpu.map(|cpu| cpu.percent),
        "memory_percent": memory.map(|memory| memory.percent),
        "memory_bytes": memory.map(|memory| memory.bytes),
        "memory_limit_bytes": memory.map(|memory| memory.limit_bytes),
        "rx_bytes_s": network.map(|throughput| throughput.inbound),
        "tx_bytes_s": network.map(|throughput| throughput.outbound),
        "read_bytes_s": disk.map(|throughput| throughput.inbound),
        "written_bytes_s": disk.map(|throughput| throughput.outbound),
        "restarts": container.restarts.get(),
        "uptime_seconds": row.uptime_ms.map(|ms| ms / 1000),
    });
    for metric in Metric::CONTAINER_METRICS
        .into_iter()
        .filter(|metric| metric.descriptor().is_low_frequency)
    {
        let number = if is_running {
            container.number(metric)
        } else {
            None
        };
        value[metric.name()] = match number {
            Some(integer) if integer.fract() == 0.0 => json!(integer as u64),
            number => json!(number),
        };
    }
    value
}
