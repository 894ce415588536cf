//! `aklight status`: counts the hosts and the containers, names those with problems, and says whether alerting works.

use aklight_cli_support::consumer_status::ConsumerInfo;
use aklight_cli_support::http::AdminArgs;
use aklight_cli_support::output::printable;
use aklight_common::topic::unescape;
use aklight_protocol::api::{EntityList, MonitoredEntity, QueryResult, StatusLevel};
use aklight_protocol::monitoring::{AlertRecord, NO_CONSUMER_MESSAGE, Payload as _, topics};
use serde::Serialize;
use serde_json::json;

use crate::containers::describe_state;

/// The number of hosts, and of containers, whose problems are named.
const LISTED_MAX: usize = 10;

const FIRING_ALERTS: &str = r#"count(ALERTS{alertstate="firing"})"#;

/// The result, as `--output json` prints it.
#[derive(Serialize)]
struct SystemStatus {
    hosts: EntityStatus,
    containers: EntityStatus,
    running_containers: usize,
    firing_alerts: usize,
    is_alerting_active: bool,
    /// The state of each consumer, and the failures of its channels.
    alerting: Vec<String>,
}

#[derive(Serialize)]
struct EntityStatus {
    total: usize,
    with_problems: usize,
    /// A line for each of the most severe.
    problems: Vec<String>,
}

impl EntityStatus {
    fn new(list: &EntityList) -> Self {
        let with_problems = list
            .items
            .iter()
            .filter(|entity| entity.level <= StatusLevel::Warning);
        Self {
            total: list.total,
            with_problems: list
                .levels
                .range(..=StatusLevel::Warning)
                .map(|(_, count)| count)
                .sum(),
            problems: with_problems.map(describe_problem).collect(),
        }
    }

    fn add_problems(&self, command: &str, lines: &mut Vec<String>) {
        lines.extend(self.problems.iter().map(|problem| format!("  {problem}")));
        let omitted = self.with_problems.saturating_sub(self.problems.len());
        if omitted > 0 {
            lines.push(format!("  {omitted} more: see `aklight {command}`"));
        }
    }
}

fn describe_problem(entity: &MonitoredEntity) -> String {
    let mut name = printable(unescape(&entity.host));
    if !entity.container.is_empty() {
        name = format!("{} on {name}", printable(unescape(&entity.container)));
    }

    let mut text = format!(
        "{:<8}  {name}: {}",
        entity.level.as_str(),
        describe_state(entity)
    );
    let alerts = entity.alerts.iter().filter_map(AlertRecord::from_value);
    let rules: Vec<_> = alerts.map(|alert| printable(alert.rule)).collect();
    if !rules.is_empty() {
        text += &format!("; firing: {}", rules.join(", "));
    }
    text
}

pub async fn run(args: &AdminArgs) -> anyhow::Result<()> {
    let mut http = args.http.any_broker();
    let overview = http
        .query(|admin| admin.overview(LISTED_MAX, LISTED_MAX))
        .await?;
    let latest = http
        .query(|admin| admin.latest_records(topics::CONSUMER_STATUSES))
        .await?;
    let alerts = http.query(|admin| admin.query(FIRING_ALERTS, None)).await?;

    let consumers = latest
        .records
        .iter()
        .filter_map(|record| ConsumerInfo::from_record(record, latest.now));
    let mut alerting = Vec::new();
    let mut is_alerting_active = false;
    for consumer in consumers.filter(|consumer| !consumer.forgotten) {
        is_alerting_active |= consumer.is_active;
        alerting.push(consumer.describe());
        alerting.extend(consumer.channel_errors());
    }
    if alerting.is_empty() {
        alerting.push(NO_CONSUMER_MESSAGE.to_owned());
    }

    let status = SystemStatus {
        hosts: EntityStatus::new(&overview.hosts),
        containers: EntityStatus::new(&overview.containers),
        running_containers: overview.running,
        firing_alerts: first_number(&alerts.data),
        is_alerting_active,
        alerting,
    };
    args.output
        .print(&json!(status), &status.lines().join("\n"))
}

/// Returns the value of the only series of a result, or 0 if there is none.
fn first_number(result: &QueryResult) -> usize {
    let QueryResult::Vector(all_series) = result else {
        return 0;
    };
    let value = all_series
        .first()
        .and_then(|series| series.points().next()?.1.as_str()?.parse().ok());
    value.unwrap_or(0)
}

impl SystemStatus {
    fn lines(&self) -> Vec<String> {
        let Self {
            hosts, containers, ..
        } = self;
        let mut lines = vec![format!(
            "Hosts: {}, of which {} with problems",
            hosts.total, hosts.with_problems
        )];
        hosts.add_problems("hosts list", &mut lines);
        lines.push(format!(
            "Containers: {}, of which {} running and {} with problems",
            containers.total, self.running_containers, containers.with_problems
        ));
        containers.add_problems("containers", &mut lines);

        lines.push(match self.firing_alerts {
            0 => "Firing alerts: 0".to_owned(),
            count => format!("Firing alerts: {count}, see `aklight alerts list`"),
        });
        lines.extend_from_slice(&self.alerting);
        lines
    }
}
