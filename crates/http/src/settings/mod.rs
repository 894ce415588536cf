//! `/settings`: notification channels, alert rules, scrape targets, checks, pinned charts and retention.
//!
//! The store replicates, audits and encrypts them. Consumers and producers request theirs every few seconds.

pub(super) mod channel_test;
mod check;
pub(super) mod preview;
mod validate;

use std::collections::BTreeMap;

use aklight_common::Pattern;
use aklight_protocol::api::{
    AppliedSettings, ChannelSetting, ChartSetting, CheckSetting, DoneResponse, FieldError,
    RetentionSetting, SettingKind, SettingView, Settings, TargetSetting,
};
use aklight_protocol::monitoring::{MonitoringTopic, topics};
use aklight_store::StoreHandle;
use axum::Json;
use axum::body::Bytes;
use axum::extract::{Path, Query, State};
use axum::http::{HeaderMap, StatusCode};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::api::latest::latest_json;
use crate::body::{done_response, read_secret_json};
use crate::problem::Problem;
use crate::{AuthenticatedStore, SharedState};

#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::IntoParams))]
#[cfg_attr(test, into_params(parameter_in = Path))]
pub(crate) struct KindPath {
    #[cfg_attr(test, param(inline))]
    kind: SettingKind,
}

#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::IntoParams))]
#[cfg_attr(test, into_params(parameter_in = Path))]
pub(crate) struct SettingPath {
    #[cfg_attr(test, param(inline))]
    kind: SettingKind,
    /// The name of the setting.
    #[cfg_attr(test, param(example = "phone"))]
    name: String,
}

#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::IntoParams))]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, into_params(parameter_in = Query))]
pub(crate) struct ChangeQuery {
    /// The change is made only if the setting has this revision. 0 means that it must not be stored yet.
    revision: Option<u64>,
}

#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::IntoParams))]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, into_params(parameter_in = Query))]
pub(crate) struct PutQuery {
    /// The change is made only if the setting has this revision. 0 means that it must not be stored yet.
    revision: Option<u64>,
    /// With `true`, a channel is not stored. The broker sends a test notification through it instead.
    test: Option<bool>,
}

/// The fields of a setting. A rule has the keys of a rules file except `name`, as `aklight rules defaults` explains them.
#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(untagged)]
#[expect(dead_code, reason = "only describes the body, which `validate` reads")]
enum SettingFields {
    Channel(Box<ChannelSetting>),
    Target(TargetSetting),
    Check(Box<CheckSetting>),
    Chart(ChartSetting),
    Retention(RetentionSetting),
    #[cfg_attr(test, schema(value_type = Object))]
    Rule(Value),
}

/// Returns what each active consumer reports about its channels or rules, with the consumer's id.
async fn reported(
    store: &StoreHandle,
    kind: SettingKind,
) -> Result<Vec<(String, SettingView)>, Problem> {
    let is_readable = Pattern::new(topics::ALL_CONSUMER_REPORTS)
        .is_ok_and(|pattern| store.may_read_any(&pattern));
    if !matches!(kind, SettingKind::Channels | SettingKind::Rules) || !is_readable {
        return Ok(Vec::new());
    }

    let settings = MonitoringTopic::ConsumerSettings { consumer: "+" }.to_string();
    let patterns = [topics::CONSUMER_STATUSES, &settings];
    let records = latest_json(store, &patterns, &store.request_budget()).await?;
    let now_ms = store.now_ms();

    let mut views = Vec::new();
    for record in &records {
        let Some(id) = record.active_consumer(now_ms) else {
            continue;
        };
        let topic = MonitoringTopic::ConsumerSettings { consumer: id }.to_string();
        let report = records
            .iter()
            .find(|other| other.topic == topic)
            .and_then(|other| AppliedSettings::deserialize(&other.payload).ok());
        if let Some(mut report) = report
            && let Some(listed) = report.settings.remove(kind.as_str())
        {
            for view in listed {
                views.push((id.to_owned(), view));
            }
        }
    }
    Ok(views)
}

/// Returns the stored settings of a kind, and those that consumers have from elsewhere, ordered by name.
async fn all_of_kind(store: &StoreHandle, kind: SettingKind) -> Result<Vec<SettingView>, Problem> {
    let mut views: BTreeMap<_, _> = store
        .settings()
        .list(kind)
        .await?
        .into_iter()
        .map(|view| (view.name.clone(), view))
        .collect();
    for (consumer, reported) in reported(store, kind).await? {
        match (views.get_mut(&reported.name), reported.source.as_str()) {
            (Some(view), SettingView::STORED) if view.revision == reported.revision => {
                match reported.error {
                    Some(error) => view.error = Some(format!("{consumer}: {error}")),
                    None => view.applied_by.push(consumer),
                }
            }
            (_, SettingView::STORED) => {}
            (Some(view), source) if source == view.source => view.applied_by.push(consumer),
            (Some(view), _) => view.replaces = Some(reported.source),
            (None, _) => {
                let view = SettingView {
                    applied_by: vec![consumer],
                    ..reported
                };
                views.insert(view.name.clone(), view);
            }
        }
    }
    Ok(views.into_values().collect())
}

/// Lists the settings of a kind, without their secrets.
///
/// Channels and rules include those that running consumers have from their own files and variables. Listing channels
/// needs the permission `admin #`, and the other kinds `read #`.
#[cfg_attr(test, utoipa::path(get, path = "/settings/{kind}", params(KindPath),
    responses((status = 200, description = "The settings, ordered by name", body = Settings))))]
pub(crate) async fn list(
    State(state): State<SharedState>,
    AuthenticatedStore(store): AuthenticatedStore,
    Path(KindPath { kind }): Path<KindPath>,
) -> Result<Json<Settings>, Problem> {
    let _permit = state.api.acquire_read(&store).await;
    Ok(Json(Settings {
        settings: all_of_kind(&store, kind).await?,
    }))
}

/// Returns the revision that a change replaces.
fn check_revision(
    kind: SettingKind,
    name: &str,
    old: Option<&SettingView>,
    expected: Option<u64>,
) -> Result<u64, Problem> {
    let noun = kind.noun();
    let revision = old.map_or(0, |view| view.revision);
    match expected {
        None => Ok(revision),
        Some(expected) if expected == revision => Ok(revision),
        Some(0) => Err(Problem::new(
            StatusCode::CONFLICT,
            format!("the {noun} {name} exists: choose another name"),
        )
        .with_field("name")),
        Some(_) => Err(Problem::new(
            StatusCode::CONFLICT,
            format!("the {noun} {name} was changed meanwhile: load it again"),
        )),
    }
}

/// Fails unless each of the hosts in the field `field` has reported a sample.
async fn check_hosts_exist(
    store: &StoreHandle,
    field: &str,
    hosts: &[Value],
) -> Result<(), Problem> {
    let topic_of = |host| {
        MonitoringTopic::HostSample {
            host,
            metric: "cpu",
        }
        .to_string()
    };
    let samples = latest_json(store, &[&topic_of("+")], &store.request_budget()).await?;

    for host in hosts.iter().filter_map(Value::as_str) {
        let topic = topic_of(host);
        if !samples.iter().any(|record| record.topic == topic) {
            let reason =
                format!("no host called {host} has reported: `aklight hosts list` shows the names");
            return Err(FieldError::new(field, reason).into());
        }
    }
    Ok(())
}

/// Creates or replaces a setting. It takes effect within seconds, without a restart.
///
/// A channel or a rule replaces one of the same name that a consumer has from elsewhere; `{"enabled": false}` turns a rule
/// off. Rules and charts need the permissions `read #` and `write actions/alerts`, and the other kinds `admin #`.
#[cfg_attr(test, utoipa::path(put, path = "/settings/{kind}/{name}", params(SettingPath, PutQuery), request_body = SettingFields,
    responses((status = 200, description = "Done", body = DoneResponse),
        (status = 409, description = "The revision differs, a limit is reached, or the test has failed"))))]
pub(crate) async fn put(
    State(state): State<SharedState>,
    AuthenticatedStore(store): AuthenticatedStore,
    Path(SettingPath { kind, name }): Path<SettingPath>,
    Query(PutQuery { revision, test }): Query<PutQuery>,
    headers: HeaderMap,
    body: Bytes,
) -> Result<Json<DoneResponse>, Problem> {
    let old = store.settings().get_to_change(kind, &name).await?;
    let mut fields: Map<String, Value> =
        read_secret_json(&headers, &body, "the fields of the setting")?;
    let replaces = check_revision(kind, &name, old.as_ref(), revision)?;
    if kind == SettingKind::Checks {
        check::complete(&mut fields, old.as_ref(), store.now_ms())?;
    } else {
        validate::complete(kind, &mut fields, old.as_ref());
    }

    let checked_name = name.clone();
    let checked = Value::from(fields.clone());
    let clock = state.clock.clone();
    // Compiling a rule is as expensive as a query.
    store
        .series()
        .query("http", move |_| {
            validate::check(kind, &checked_name, &checked, &clock).map_err(Problem::from)
        })
        .await?;

    if test == Some(true) {
        return test_unsaved(&state, &store, kind, name, fields.into()).await;
    }
    if kind == SettingKind::Targets {
        let _permit = state.api.acquire_read(&store).await;
        check_hosts_exist(&store, "host", fields.get("host").cloned().as_slice()).await?;
        validate::check_target_is_unique(&name, &fields, &store.settings().list(kind).await?)?;
    } else if let Some(Value::Array(hosts)) = fields.get("hosts") {
        let _permit = state.api.acquire_read(&store).await;
        check_hosts_exist(&store, "hosts", hosts).await?;
    }

    store
        .settings()
        .change(kind, &name, replaces, Some(fields))
        .await?;
    Ok(done_response(format!(
        "the {} {name} is saved",
        kind.noun()
    )))
}

/// Sends a test notification through a channel that is not stored. No consumer knows it, so this broker does that.
async fn test_unsaved(
    state: &SharedState,
    store: &StoreHandle,
    kind: SettingKind,
    name: String,
    fields: Value,
) -> Result<Json<DoneResponse>, Problem> {
    if kind != SettingKind::Channels {
        return Err(Problem::bad_request("only a channel can be tested"));
    }

    let clock = state.clock.clone();
    let notifier = store
        .series()
        .query("http", move |_| {
            validate::build_notifier(&name, &fields, &clock).map_err(Problem::from)
        })
        .await?;
    Box::pin(notifier.send_test(store.now_ms()))
        .await
        .map_err(|reason| {
            Problem::new(
                StatusCode::CONFLICT,
                format!("the test notification did not arrive: {reason}"),
            )
        })?;
    Ok(done_response("the test notification is sent"))
}

/// Deletes a stored setting. A built-in rule or a flag that it has replaced applies again.
#[cfg_attr(test, utoipa::path(delete, path = "/settings/{kind}/{name}", params(SettingPath, ChangeQuery),
    responses((status = 200, description = "Done", body = DoneResponse),
        (status = 409, description = "The revision differs"))))]
pub(crate) async fn delete(
    AuthenticatedStore(store): AuthenticatedStore,
    Path(SettingPath { kind, name }): Path<SettingPath>,
    Query(ChangeQuery { revision }): Query<ChangeQuery>,
) -> Result<Json<DoneResponse>, Problem> {
    let Some(old) = store.settings().get_to_change(kind, &name).await? else {
        return Err(Problem::new(
            StatusCode::NOT_FOUND,
            format!("there is no stored {} {name}", kind.noun()),
        ));
    };

    let replaces = check_revision(kind, &name, Some(&old), revision)?;
    store.settings().change(kind, &name, replaces, None).await?;
    Ok(done_response(format!(
        "the {} {name} is deleted",
        kind.noun()
    )))
}
