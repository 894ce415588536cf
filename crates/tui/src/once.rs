//! `aklight top --once`: prints the list once, as plain text or JSON, for scripts and where there is no terminal.

use aklight_app::format::compact::{bytes, clock_skew, duration, percent};
use aklight_cli_support::http::HttpArgs;
use aklight_cli_support::output::{Format, Output, OutputArgs};
use aklight_client::{AdminClient, ClientError, OverviewOptions};
use aklight_common::metrics::Metric;
use aklight_protocol::api::{ContainerOrder, Overview};
use aklight_protocol::monitoring::topics;
use serde_json::{Value, json};

use super::app::App;
use super::container::Throughput;
use super::requests::CONTAINERS_MAX;
use super::rows::{ContainerRow, SortColumn, SortOrder};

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

/// Whether the user may read the alerts. If not, an overview lists none, even if some are firing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AlertAccess {
    Allowed,
    Forbidden,
}

/// Prints the list of containers.
pub async fn print(mut app: App, http: &HttpArgs, output: &OutputArgs) -> anyhow::Result<()> {
    let overview = all_containers(http).await?;
    app.now_ms = overview.now;
    app.model.set_overview(&overview);

    app.sort = SortOrder {
        column: SortColumn::Name,
        reversed: false,
    };
    let rows = app.rows();
    let mut output = Output::new(output);
    let cells: Vec<Vec<String>> = rows.iter().map(row_cells).collect();
    // The table has no column of alerts, and a broker audits each refused request.
    let alert_access = if output.format() == Format::Table {
        AlertAccess::Allowed
    } else {
        http.any_broker().call(fetch_alert_access).await?
    };
    let values: Vec<Value> = rows.iter().map(|row| row_json(row, alert_access)).collect();
    output.table(&HEADER, &cells, &values.into())?;
    if rows.is_empty() && output.format() == Format::Table {
        anstream::eprintln!("{}", empty_list_hint(&app));
    }
    Ok(())
}

/// Explains why the list has no rows.
pub fn empty_list_hint(app: &App) -> String {
    match app.model.container_count {
        0 => "no container is listed: `aklight producer` monitors a host and its containers"
            .to_owned(),
        count => format!(
            "no container matches '{}': without --match, the list has {count}",
            app.filter.text()
        ),
    }
}

/// Returns an overview with all containers. It takes several requests if there are more than one response can list.
async fn all_containers(http: &HttpArgs) -> anyhow::Result<Overview> {
    let session = http.any_broker();
    let mut options = OverviewOptions {
        sort: Some(ContainerOrder::Name),
        containers: CONTAINERS_MAX,
        ..OverviewOptions::default()
    };
    let mut overview = session.call(|admin| admin.overview_with(&options)).await?;
    while options.skip + CONTAINERS_MAX < overview.containers.total {
        options.skip += CONTAINERS_MAX;
        let page = session.call(|admin| admin.overview_with(&options)).await?;
        overview.containers.items.extend(page.containers.items);
    }
    Ok(overview)
}

async fn fetch_alert_access(admin: &AdminClient) -> Result<AlertAccess, ClientError> {
    match admin
        .latest_records_matching(topics::ALL_ALERTS, "state=firing", 0, 1)
        .await
    {
        Ok(_) => Ok(AlertAccess::Allowed),
        Err(ClientError::Http { status: 403, .. }) => Ok(AlertAccess::Forbidden),
        Err(error) => Err(error),
    }
}

fn row_cells(row: &ContainerRow<'_>) -> Vec<String> {
    let usage = &row.container.usage;
    let running = |text: Option<String>| match text {
        Some(text) if row.is_running() => text,
        _ => "-".to_owned(),
    };

    let memory = usage.memory;
    vec![
        row.name.clone(),
        row.key.producer.clone(),
        [row.status.clone(), clock_skew(usage.clock_lag_ms)]
            .join(" ")
            .trim_end()
            .to_owned(),
        running(usage.cpu.map(|cpu| format!("{}%", percent(cpu.percent)))),
        running(
            memory.map(|memory| format!("{} / {}", bytes(memory.bytes), bytes(memory.limit_bytes))),
        ),
        running(memory.map(|memory| format!("{}%", percent(memory.percent)))),
        running(usage.network.map(format_throughput)),
        running(usage.disk.map(format_throughput)),
        running(
            row.container
                .number(Metric::Pids)
                .map(|count| count.to_string()),
        ),
        row.container
            .restarts
            .map_or_else(|| "-".to_owned(), |count| count.to_string()),
        running(row.uptime_ms.map(duration)),
    ]
}

fn format_throughput(throughput: Throughput) -> String {
    format!(
        "{} / {}",
        bytes(throughput.inbound),
        bytes(throughput.outbound)
    )
}

/// Returns a container as JSON. Measured values are null if they are unknown or the container does not run.
///
/// `alerts_firing` is null if the user may not read the alerts, because 0 would claim that none is firing.
pub fn row_json(row: &ContainerRow<'_>, alert_access: AlertAccess) -> Value {
    let container = row.container;
    let usage = &container.usage;
    let state = container.state.as_ref();
    let info = container.info.as_ref();
    let is_running = row.is_running();
    let cpu = if is_running { usage.cpu } else { None };
    let memory = if is_running { usage.memory } else { None };
    let network = if is_running { usage.network } else { None };
    let disk = if is_running { usage.disk } else { None };

    let is_count_known = row.alerts > 0 || alert_access == AlertAccess::Allowed;
    let alerts_firing = is_count_known.then_some(row.alerts);

    let mut value = json!({
        "name": row.name,
        "host": row.key.producer,
        "image": info.map(|info| &info.image),
        "id": info.map(|info| &info.id),
        "state": state.map(|state| &state.name),
        "health": state.map(|state| &state.health),
        "exit_code": state.map(|state| state.exit_code),
        "oom_killed": state.map(|state| state.oom_killed),
        "silent": row.is_stale,
        "clock_behind_seconds": usage.clock_lag_ms / 1000,
        "alerts_firing": alerts_firing,
        "cpu_percent": cpu.map(|cpu| cpu.percent),
        "memory_percent": memory.map(|memory| memory.percent),
        "memory_bytes": memory.map(|memory| memory.bytes),
        "memory_limit_bytes": memory.map(|memory| memory.limit_bytes),
        "rx_bytes_s": network.map(|throughput| throughput.inbound),
        "tx_bytes_s": network.map(|throughput| throughput.outbound),
        "read_bytes_s": disk.map(|throughput| throughput.inbound),
        "written_bytes_s": disk.map(|throughput| throughput.outbound),
        "restarts": container.restarts,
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
