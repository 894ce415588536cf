//! `GET /api/overview`: the hosts and the containers with their status, those with problems first.
//!
//! The status of all is derived from a few of their records. The other records are read only for those in the response,
//! so its cost and its size grow little with the number of containers.

mod status;

use std::collections::{BTreeMap, BTreeSet};

use aklight_common::Pattern;
use aklight_common::budget::Budget;
use aklight_common::topic::unescape;
use aklight_protocol::api::{ContainerOrder, EntityList, MonitoredEntity, Overview, StatusLevel};
use aklight_protocol::monitoring::{
    AlertRecord, ContainerDescription, MemorySample, MonitoringTopic, Payload as _, SampleHeader,
    topics,
};
use aklight_store::StoreHandle;
use aklight_store::reading::LatestRecord;
use axum::extract::Query;
use axum::response::Response;
use serde::Deserialize;
use serde_json::Value;

use self::status::evaluate;
use super::ReadContext;
use super::latest::{JsonRecord, parse_patterns, read_json};
use crate::problem::Problem;

/// A container is listed for this many milliseconds after its last sample. A host is listed until it is removed.
const CONTAINER_TTL_MS: u64 = 3_600_000;

/// The default and the maximum for the number of hosts, and for that of containers.
const LIMIT_DEFAULT: usize = 100;
const LIMIT_MAX: usize = 1000;

/// The limits on what an entity holds. The records of a producer stay well below them: a description has up to 16 KiB
/// of labels for series, and 3 KiB of other fields.
const PAYLOAD_BYTES_MAX: usize = 32 << 10;
const METRICS_MAX: usize = 200;
const ALERTS_MAX: usize = 50;

/// Returns the metric that has the number to sort by.
const fn sort_metric(order: ContainerOrder) -> Option<&'static str> {
    match order {
        ContainerOrder::Name => None,
        ContainerOrder::Cpu => Some("cpu"),
        ContainerOrder::Memory => Some("memory"),
        ContainerOrder::Network => Some("network"),
        ContainerOrder::Disk => Some("disk"),
        ContainerOrder::Pids => Some("pids"),
        ContainerOrder::Restarts => Some("restarts"),
        ContainerOrder::Uptime => Some("info"),
    }
}

/// Returns the number by which a container is sorted, if it has one.
fn sort_number(container: &MonitoredEntity, order: ContainerOrder) -> Option<f64> {
    // The last samples of a stopped container are not its present use.
    if order != ContainerOrder::Restarts && !container.is_running() {
        return None;
    }

    let metric = sort_metric(order)?;
    match order {
        ContainerOrder::Memory => Some(container.payload::<MemorySample>(metric)?.bytes as f64),
        ContainerOrder::Uptime => Some(description(container).started? as f64),
        _ => container.payload::<SampleHeader>(metric)?.value,
    }
}

fn description(entity: &MonitoredEntity) -> ContainerDescription {
    entity.payload("info").unwrap_or_default()
}

#[derive(Debug, Deserialize)]
#[cfg_attr(test, derive(utoipa::IntoParams))]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, into_params(parameter_in = Query))]
pub(crate) struct OverviewQuery {
    /// Only this host and its containers.
    host: Option<String>,
    /// Only containers of this name.
    container: Option<String>,
    /// Words that must occur in a container's name, host, image, state or labels; or a pattern of its topics, in which `#`
    /// may also end a level: `metrics/docker/+/web-#`. Hosts are matched by their names.
    search: Option<String>,
    /// The order of the containers: by name, or the highest number or newest start first. The default is by level and
    /// project.
    #[cfg_attr(test, param(inline))]
    sort: Option<ContainerOrder>,
    /// Reverses `sort`.
    reverse: Option<bool>,
    /// The maximum number of hosts.
    #[cfg_attr(test, param(maximum = 1000, default = 100))]
    hosts: Option<usize>,
    /// The maximum number of containers.
    #[cfg_attr(test, param(maximum = 1000, default = 100))]
    containers: Option<usize>,
    /// The number of containers to leave out at the beginning of the list.
    #[cfg_attr(test, param(default = 0))]
    skip: Option<usize>,
}

/// Returns the hosts and the containers with their status and their newest samples, those with problems first.
#[cfg_attr(test, utoipa::path(get, path = "/api/overview", params(OverviewQuery),
    responses((status = 200, description = "The hosts and the containers", body = Overview))))]
pub(crate) async fn handler(
    context: ReadContext,
    Query(query): Query<OverviewQuery>,
) -> Result<Response, Problem> {
    if query.hosts.max(query.containers) > Some(LIMIT_MAX) {
        return Err(Problem::bad_request(format!(
            "hosts and containers must be at most {LIMIT_MAX}"
        )));
    }

    super::search_words(query.search.as_deref())?;
    let host = query.host.as_deref().unwrap_or("+");
    let samples = MonitoringTopic::HostSample { host, metric: "#" }.to_string();
    let infos = MonitoringTopic::ContainerInfo {
        host,
        container: "#",
    }
    .to_string();
    let patterns = parse_patterns(&[&samples, &infos])?;
    context
        .read(patterns.clone(), move |store, _| {
            serde_json::to_vec(&build(store, &patterns, &query)?).map_err(Problem::internal)
        })
        .await
}

/// What a topic says about its records.
struct TopicParts<'a> {
    host: &'a str,
    /// Empty for a host's own topics.
    container: &'a str,
    metric: &'a str,
}

fn split_topic(topic: &str) -> Option<TopicParts<'_>> {
    let (host, container, metric) = match MonitoringTopic::parse(topic)? {
        MonitoringTopic::HostInfo { host } => (host, "", "info"),
        MonitoringTopic::ContainerInfo { host, container } => (host, container, "info"),
        MonitoringTopic::HostSample { host, metric } if !metric.is_empty() => (host, "", metric),
        MonitoringTopic::FileSystemSample { host, .. } => {
            // The name of the metric is `disk/fs/{mount}`.
            let metric = &topic[topics::SAMPLES_PREFIX.len() + host.len() + 1..];
            (host, "", metric)
        }
        MonitoringTopic::ContainerSample {
            host,
            container,
            metric,
        } => (host, container, metric),
        _ => return None,
    };
    Some(TopicParts {
        host,
        container,
        metric,
    })
}

/// The entities by their host and their container.
type Entities = BTreeMap<(String, String), MonitoredEntity>;

/// Reads records into their entities, if those exist.
fn load(
    store: &StoreHandle,
    latest: &[LatestRecord],
    entities: &mut Entities,
    budget: &Budget,
) -> Result<(), Problem> {
    let records = read_json(store, latest, PAYLOAD_BYTES_MAX, budget)?;
    for JsonRecord {
        topic,
        time,
        mut payload,
    } in records
    {
        if let Some(TopicParts {
            host,
            container,
            metric,
        }) = split_topic(&topic)
            && let Some(entity) = entities.get_mut(&(host.to_owned(), container.to_owned()))
            && entity.metrics.len() < METRICS_MAX
        {
            // The labels of a container's series would be most of the response.
            if metric == "info"
                && let Some(fields) = payload.as_object_mut()
            {
                fields.remove("labels");
            }
            payload[MonitoredEntity::ARRIVAL_FIELD] = time.into();
            entity.metrics.insert(metric.to_owned(), payload);
        }
    }
    Ok(())
}

fn build(
    store: &StoreHandle,
    patterns: &[Pattern],
    query: &OverviewQuery,
) -> Result<Overview, Problem> {
    let now = store.now_ms();
    let mut latest = store.blocking_latest(patterns)?;
    latest.retain(|record| is_listed(record, query, now));
    let mut entities = empty_entities(&latest);

    let sorted_metric = query.sort.and_then(sort_metric);
    let (first, mut others): (Vec<_>, Vec<_>) = latest.into_iter().partition(|record| {
        split_topic(&record.topic).is_some_and(|parts| {
            matches!(parts.metric, "info" | "state")
                || (parts.container.is_empty() && matches!(parts.metric, "cpu" | "cost"))
                || sorted_metric == Some(parts.metric)
        })
    });

    let budget = store.request_budget();
    load(store, &first, &mut entities, &budget)?;
    remove_deleted(&mut entities);
    add_alerts(store, &mut entities, &budget)?;
    for entity in entities.values_mut() {
        evaluate(entity, now);
    }
    count_containers(&mut entities);

    let search = query.search.as_deref().unwrap_or_default().trim();
    let (hosts, containers): (Vec<_>, Vec<_>) = entities
        .into_values()
        .partition(|entity| entity.container.is_empty());
    let running = containers
        .iter()
        .filter(|container| container.is_running())
        .count();
    let unhealthy = containers
        .iter()
        .filter(|container| container.state_level <= StatusLevel::Warning)
        .count();
    let host_selection = Selection {
        search,
        limit: query.hosts,
        ..Selection::default()
    };
    let container_selection = Selection {
        search,
        sort: query.sort,
        is_reversed: query.reverse == Some(true),
        skip: query.skip.unwrap_or_default(),
        limit: query.containers,
    };
    let mut hosts = select(hosts, host_selection);
    let mut containers = select(containers, container_selection);

    // The keys keep the order of the selection while the other records are loaded.
    let mut keys = Vec::new();
    let mut selected = Entities::new();
    for entity in hosts.items.drain(..).chain(containers.items.drain(..)) {
        let key = (entity.host.clone(), entity.container.clone());
        keys.push(key.clone());
        selected.insert(key, entity);
    }
    let names: BTreeSet<(&str, &str)> = keys
        .iter()
        .map(|(host, container)| (host.as_str(), container.as_str()))
        .collect();
    others.retain(|record| {
        split_topic(&record.topic).is_some_and(|parts| {
            (parts.metric != "processes" || query.host.is_some())
                && names.contains(&(parts.host, parts.container))
        })
    });
    load(store, &others, &mut selected, &budget)?;

    for mut entity in keys.iter().filter_map(|key| selected.remove(key)) {
        evaluate(&mut entity, now);
        if entity.container.is_empty() {
            hosts.items.push(entity);
        } else {
            containers.items.push(entity);
        }
    }

    Ok(Overview {
        now,
        running,
        unhealthy,
        hosts,
        containers,
    })
}

/// Whether a record belongs to a host, or is a recent one of a container that the query asks for.
fn is_listed(record: &LatestRecord, query: &OverviewQuery, now_ms: u64) -> bool {
    let Some(TopicParts { container, .. }) = split_topic(&record.topic) else {
        return false;
    };
    if container.is_empty() {
        return true;
    }

    let is_recent = now_ms.saturating_sub(record.time_us / 1000) < CONTAINER_TTL_MS;
    is_recent
        && query
            .container
            .as_ref()
            .is_none_or(|name| name == container)
}

/// Returns an entity for each host and container that has a sample, with only the time of its last one.
fn empty_entities(latest: &[LatestRecord]) -> Entities {
    let mut last_samples = foldhash::HashMap::<_, u64>::default();
    for record in latest {
        if record.topic.starts_with(topics::METRICS_PREFIX)
            && let Some(parts) = split_topic(&record.topic)
        {
            let time = last_samples
                .entry((parts.host, parts.container))
                .or_default();
            *time = (record.time_us / 1000).max(*time);
        }
    }

    let mut entities = Entities::new();
    for ((host, container), last_seen) in last_samples {
        let entity = MonitoredEntity {
            host: host.to_owned(),
            container: container.to_owned(),
            last_seen,
            ..MonitoredEntity::default()
        };
        entities.insert((host.to_owned(), container.to_owned()), entity);
    }
    entities
}

/// Removes the containers that were deleted, and the hosts that a user has removed and that have not reported since.
fn remove_deleted(entities: &mut Entities) {
    let is_deleted = |entity: &MonitoredEntity| description(entity).is_removed();
    let removal_times: BTreeMap<_, _> = entities
        .values()
        .filter(|entity| entity.container.is_empty() && is_deleted(entity))
        .map(|entity| (entity.host.clone(), entity.arrival_ms("info")))
        .collect();
    entities.retain(|_, entity| {
        let is_host_present = removal_times
            .get(&entity.host)
            .is_none_or(|time| Some(entity.last_seen) > *time);
        is_host_present && (entity.container.is_empty() || !is_deleted(entity))
    });
}

fn add_alerts(
    store: &StoreHandle,
    entities: &mut Entities,
    budget: &Budget,
) -> Result<(), Problem> {
    let patterns = parse_patterns(&[topics::ALL_ALERTS])?;
    if !patterns.iter().any(|pattern| store.may_read_any(pattern)) {
        return Ok(());
    }

    let records = read_json(
        store,
        &store.blocking_latest(&patterns)?,
        PAYLOAD_BYTES_MAX,
        budget,
    )?;
    for record in records {
        let Some(alert) = AlertRecord::from_value(&record.payload).filter(AlertRecord::is_firing)
        else {
            continue;
        };

        // The alert of a check or a PromQL rule names its host and its container in labels. An exporter's instance has
        // a port.
        let instance = alert.label("instance");
        let labelled = match alert.label("container") {
            "" => (
                instance.split(':').next().unwrap_or_default(),
                alert.label("name"),
            ),
            container => (alert.label("host"), container),
        };
        let (host, container) = match split_topic(&alert.topic) {
            Some(parts) => (parts.host, parts.container),
            None => labelled,
        };

        // If the labels name no known container, the alert belongs to the host.
        let mut key = (host.to_owned(), container.to_owned());
        if (host, container) == labelled && !entities.contains_key(&key) {
            key = (host.to_owned(), String::new());
        }
        if let Some(entity) = entities.get_mut(&key)
            && entity.alerts.len() < ALERTS_MAX
        {
            entity.alerts.push(record.payload);
        }
    }
    Ok(())
}

fn count_containers(entities: &mut Entities) {
    // A host precedes its containers, because its key has an empty second part.
    let mut host: Option<&mut MonitoredEntity> = None;
    for entity in entities.values_mut() {
        if entity.container.is_empty() {
            host = Some(entity);
        } else if let Some(host) = host.as_mut()
            && host.host == entity.host
        {
            if entity.is_running() {
                host.running += 1;
            }
            if entity.level <= StatusLevel::Warning {
                host.problems += 1;
            }
        }
    }
}

/// Which entities a list has, and in which order.
#[derive(Clone, Copy, Default)]
struct Selection<'a> {
    search: &'a str,
    /// Without an order, the entities with problems come first.
    sort: Option<ContainerOrder>,
    is_reversed: bool,
    skip: usize,
    limit: Option<usize>,
}

fn select(mut items: Vec<MonitoredEntity>, selection: Selection<'_>) -> EntityList {
    let Selection {
        search,
        sort,
        is_reversed,
        skip,
        limit,
    } = selection;
    let total = items.len();
    items.retain(|entity| search.is_empty() || matches(entity, search));

    let mut levels = BTreeMap::new();
    for entity in &items {
        *levels.entry(entity.level).or_default() += 1;
    }

    match sort {
        None => items.sort_by_cached_key(|entity| {
            let project = description(entity).project;
            (
                entity.level.min(StatusLevel::Ok),
                entity.problems == 0,
                project.is_none(),
                project,
                entity.level,
            )
        }),
        Some(ContainerOrder::Name) => {
            items.sort_by_cached_key(|entity| entity.container.to_lowercase());
            if is_reversed {
                items.reverse();
            }
        }
        Some(order) => {
            let sign = if is_reversed { 1.0 } else { -1.0 };
            let mut keyed = Vec::with_capacity(items.len());
            for entity in items {
                // Containers without a number come last.
                let key = sort_number(&entity, order).map_or(f64::INFINITY, |number| sign * number);
                keyed.push((key, entity));
            }
            keyed.sort_by(|(left, _), (right, _)| left.total_cmp(right));
            items = keyed.into_iter().map(|(_, entity)| entity).collect();
        }
    }

    items.drain(..skip.min(items.len()));
    items.truncate(limit.unwrap_or(LIMIT_DEFAULT));
    EntityList {
        items,
        levels,
        total,
    }
}

fn matches(entity: &MonitoredEntity, search: &str) -> bool {
    let MonitoredEntity {
        host,
        container,
        state,
        detail,
        ..
    } = entity;
    if search.contains(['+', '#']) || search.starts_with(topics::METRICS_PREFIX) {
        let levels = ["metrics", "docker", host, container]
            .into_iter()
            .filter(|level| !level.is_empty());
        return search.split('/').zip(levels).all(|(pattern, level)| {
            match pattern.strip_suffix('#') {
                Some(prefix) => level.starts_with(prefix),
                None => pattern == "+" || pattern == level,
            }
        });
    }

    let ContainerDescription { id, image, .. } = description(entity);
    let mut info = vec![id.as_str()];
    info.extend(image.as_deref());
    if let Some(fields) = entity.metrics.get("info").and_then(Value::as_object) {
        for (name, value) in fields {
            // Only the names of labels have dots.
            if name.contains('.') {
                info.extend(value.as_str());
            }
        }
    }

    let names = unescape(&format!("{host} {container}"));
    let text = format!(
        "{} {state} {detail} {}",
        String::from_utf8_lossy(&names),
        info.join(" ")
    )
    .to_lowercase();
    search
        .to_lowercase()
        .split_whitespace()
        .all(|word| text.contains(word))
}

#[cfg(test)]
mod tests {
    use aklight_common::{Offset, PartitionId};
    use serde_json::json;

    use super::*;

    /// Returns an entity of the host `web` whose last sample arrived at the time 10.
    fn entity(container: &str, metrics: Value) -> MonitoredEntity {
        MonitoredEntity {
            host: "web".to_owned(),
            container: container.to_owned(),
            last_seen: 10,
            metrics: serde_json::from_value(metrics).expect("an object"),
            ..MonitoredEntity::default()
        }
    }

    #[test]
    fn a_container_is_hidden_an_hour_after_its_last_sample_and_a_host_is_not() {
        let query: OverviewQuery = serde_json::from_value(json!({})).expect("a query");
        for (topic, age_ms, expected) in [
            ("metrics/docker/web/db/state", 3_599_999, true),
            ("metrics/docker/web/db/state", 3_600_000, false),
            ("metrics/docker/web/cpu", 3_600_000, true),
        ] {
            let record = LatestRecord {
                topic: topic.to_owned(),
                partition: PartitionId(0),
                offset: Offset(0),
                time_us: 0,
            };
            assert_eq!(
                is_listed(&record, &query, age_ms),
                expected,
                "{topic} {age_ms}"
            );
        }
    }

    #[test]
    fn late_samples_do_not_bring_back_a_removed_container() {
        for (value, is_kept) in [(0, false), (1, true)] {
            let db = entity("db", json!({ "info": { "value": value, "time": 5 } }));
            let mut entities = Entities::from([(("web".to_owned(), "db".to_owned()), db)]);
            remove_deleted(&mut entities);
            assert_eq!(!entities.is_empty(), is_kept);
        }
    }

    #[test]
    fn exited_containers_do_not_displace_running_ones() {
        let container = |name: &str, running: u8, cpu: u8| {
            entity(
                name,
                json!({ "state": { "value": running }, "cpu": { "value": cpu } }),
            )
        };
        let all = vec![
            container("job", 0, 99),
            container("idle", 1, 1),
            container("busy", 1, 50),
        ];
        let names = |skip: usize| -> Vec<String> {
            let selection = Selection {
                sort: Some(ContainerOrder::Cpu),
                skip,
                limit: Some(2),
                ..Selection::default()
            };
            let list = select(all.clone(), selection);
            assert_eq!(list.total, 3);
            list.items.into_iter().map(|item| item.container).collect()
        };
        assert_eq!(names(0), ["busy", "idle"]);
        assert_eq!(names(2), ["job"]);
        assert!(names(9).is_empty());
    }
}
