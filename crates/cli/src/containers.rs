//! `aklight containers`: lists the containers of all hosts.

use aklight_app::format::{format_duration, format_value};
use aklight_cli_support::http::AdminArgs;
use aklight_cli_support::output::{Output, printable};
use aklight_client::OverviewOptions;
use aklight_common::topic::unescape;
use aklight_protocol::api::MonitoredEntity;
use aklight_protocol::monitoring::{ContainerDescription, MemorySample, SampleHeader};
use bytesize::ByteSize;
use clap::Args;
use serde_json::json;

/// The most containers that a broker lists in one response.
const PAGE_CONTAINERS: usize = 1000;

const EXAMPLES: &str = "\
Examples:
  aklight containers                  all, those with problems first
  aklight containers shop unhealthy   those whose name, host, image, project or state has both words";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct ContainersArgs {
    /// Only the containers whose name, host, image, project or state has each of these words
    words: Vec<String>,
    #[command(flatten)]
    admin: AdminArgs,
}

pub async fn run(args: &ContainersArgs) -> anyhow::Result<()> {
    let mut http = args.admin.http.any_broker();
    let mut containers = Vec::new();
    let now_ms = loop {
        let options = OverviewOptions {
            containers: PAGE_CONTAINERS,
            skip: containers.len(),
            search: Some(args.words.join(" ")),
            ..OverviewOptions::default()
        };
        let page = http.query(|admin| admin.overview_with(&options)).await?;
        let is_last = page.containers.items.len() < PAGE_CONTAINERS;
        containers.extend(page.containers.items);
        if is_last {
            break page.now;
        }
    };

    let header = [
        "CONTAINER",
        "HOST",
        "STATE",
        "ALERTS",
        "CPU",
        "MEMORY",
        "UPTIME",
        "IMAGE",
    ];
    let rows: Vec<_> = containers
        .iter()
        .map(|container| container_row(container, now_ms))
        .collect();
    Ok(Output::new(&args.admin.output).table(&header, &rows, &json!(containers))?)
}

/// Returns the state of a host or a container with its details, as in `exited (exit code 3)`.
pub fn describe_state(entity: &MonitoredEntity) -> String {
    let MonitoredEntity { state, detail, .. } = entity;
    if detail.is_empty() {
        printable(state)
    } else {
        printable(format!("{state} ({detail})"))
    }
}

fn container_row(container: &MonitoredEntity, now_ms: u64) -> Vec<String> {
    let description: ContainerDescription = container.payload("info").unwrap_or_default();
    let value_of = |metric| container.payload::<SampleHeader>(metric)?.value;
    let cpu = value_of("cpu").map(|percent| format_value(percent, "percent"));
    let memory = container
        .payload::<MemorySample>("memory")
        .map(|memory| ByteSize(memory.bytes).display().iec().to_string());
    let uptime = description
        .started
        .map(|started_ms| format_uptime(now_ms.saturating_sub(started_ms)));

    // The last samples of a container that has stopped are not its present use.
    let if_running = |text: Option<String>| match text {
        Some(text) if container.is_running() => text,
        _ => "-".to_owned(),
    };
    vec![
        printable(unescape(&container.container)),
        printable(unescape(&container.host)),
        describe_state(container),
        container.alerts.len().to_string(),
        if_running(cpu),
        if_running(memory),
        if_running(uptime),
        printable(description.image.unwrap_or_default()),
    ]
}

/// Formats a duration in its largest unit only.
fn format_uptime(ms: u64) -> String {
    let unit_ms = [86_400_000, 3_600_000, 60_000]
        .into_iter()
        .find(|unit_ms| ms >= *unit_ms)
        .unwrap_or(1000);
    format_duration(ms - ms % unit_ms)
}
