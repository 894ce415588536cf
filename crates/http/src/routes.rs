//! The table of all routes. The router is built from it and from nothing else.
//!
//! Every row must state its access policy ([`RoutePolicy`]), so a route cannot become public by accident. `auth_layer`
//! enforces it before the handler runs. The store checks the permissions for each topic and account again.
//!
//! The tests do not compile unless each handler has a `utoipa::path`. `openapi` generates `/openapi.json` from these
//! descriptions and from the rows.
//!
//! `broker/tests/it/auth_http.rs` sends invalid credentials to every row.

#[cfg(test)]
mod openapi;

use aklight_auth::AuthError;
use aklight_auth::Permission::{Admin, Consume, Read, Write};
use aklight_protocol::monitoring::topics::ACTIONS;
use axum::Router;
use axum::extract::ConnectInfo;
use axum::middleware::from_fn_with_state;
use axum::routing::{self, MethodRouter};

use super::api::{
    actions, custom_metrics, forget, history, last, overview, records, series, server, updates,
};
use super::auth::{accounts, join, login, oauth, sessions};
use super::auth_layer::{self, AuthLayer, RoutePolicy};
use super::ingest::otlp::logs;
use super::ingest::{otlp, remote_write};
use super::limits::{ConnectionContext, RequestClass};
use super::messages::{
    consumers, queue_messages, queues, stream, topic_tree, topics, transactions,
};
use super::problem::Problem;
use super::prometheus::{labels, query, rules, status};
use super::settings::{channel_test, preview};
use super::{
    SharedState, agents, assets, auth, checks, cluster, diagnostics, health, jobs, metrics,
    settings, sqs, streams,
};

/// One route of the HTTP interface.
pub struct Route {
    /// The method, in upper case.
    pub method: &'static str,
    /// The path. `{name}` matches one segment, and `{*name}` all remaining segments.
    pub path: &'static str,
    /// The credential and permissions that the route requires when authentication is required.
    pub policy: RoutePolicy,
    class: Option<RequestClass>,
    handler: MethodRouter<SharedState>,
    /// Builds an OpenAPI document that describes only this route's handler.
    #[cfg(test)]
    describe: fn() -> utoipa::openapi::OpenApi,
}

macro_rules! row {
    ($route:ident, $method:literal, $path:literal, $policy:expr, $module:ident::$name:ident) => {{
        #[cfg(test)]
        #[derive(utoipa::OpenApi)]
        #[openapi(paths($module::$name))]
        struct RouteDoc;
        Route {
            method: $method,
            path: $path,
            policy: $policy,
            class: None,
            handler: routing::$route($module::$name),
            #[cfg(test)]
            describe: <RouteDoc as utoipa::OpenApi>::openapi,
        }
    }};
}

macro_rules! get { ($($row:tt)*) => { row!(get, "GET", $($row)*) } }
macro_rules! post { ($($row:tt)*) => { row!(post, "POST", $($row)*) } }
macro_rules! put { ($($row:tt)*) => { row!(put, "PUT", $($row)*) } }
macro_rules! patch { ($($row:tt)*) => { row!(patch, "PATCH", $($row)*) } }
macro_rules! delete { ($($row:tt)*) => { row!(delete, "DELETE", $($row)*) } }

/// Returns all routes.
#[must_use]
pub fn routes() -> Vec<Route> {
    let tables = [
        broker_routes(),
        messaging_routes(),
        stream_routes(),
        metrics_routes(),
        settings_routes(),
        job_routes(),
    ];
    tables.into_iter().flatten().collect()
}

/// Returns the routes of stored settings. The store checks the permissions for each kind.
fn settings_routes() -> Vec<Route> {
    use RequestClass::{Interactive, Promql};
    use RoutePolicy::{AllTopics, AnyPermission, AnyTopic, Public};

    let editor = AnyPermission(&[Admin, Write]);
    vec![
        get!(
            "/settings/{kind}",
            AnyPermission(&[Read, Admin]),
            settings::list
        )
        .with_class(Interactive),
        put!("/settings/{kind}/{name}", editor, settings::put).with_class(Promql),
        delete!("/settings/{kind}/{name}", editor, settings::delete).with_class(Interactive),
        post!(
            "/api/alerts/test",
            AllTopics(Write, ACTIONS),
            channel_test::handler
        )
        .with_class(Interactive),
        post!("/api/alerts/preview", AnyTopic(Read), preview::handler).with_class(Promql),
        get!("/api/checks", AllTopics(Read, "#"), checks::list).with_class(Interactive),
        // The token in the path is the credential, and the handler checks it.
        get!("/ping/{*token}", Public, checks::ping),
        post!("/ping/{*token}", Public, checks::ping_with_body),
    ]
}

/// Returns the routes of jobs and SQL.
fn job_routes() -> Vec<Route> {
    use RequestClass::{Interactive, Promql};
    let reader = RoutePolicy::AnyTopic(Read);
    let submitter = RoutePolicy::AllTopics(Write, aklight_protocol::jobs::COMMANDS);
    vec![
        get!("/jobs/{name}/failures", reader, jobs::failures).with_class(Interactive),
        post!("/jobs/{name}/stop", submitter, jobs::stop).with_class(Interactive),
        post!("/jobs/{name}/retry", submitter, jobs::retry).with_class(Interactive),
        post!("/sql", submitter, jobs::start_query).with_class(Promql),
        get!("/sql/{id}", reader, jobs::query_status).with_class(Interactive),
        delete!("/sql/{id}", submitter, jobs::stop_query).with_class(Interactive),
    ]
}

/// Returns the routes that manage streams.
fn stream_routes() -> Vec<Route> {
    use RequestClass::Interactive;
    use RoutePolicy::AnyPermission;

    let viewer = AnyPermission(&[Read, Write, Admin]);
    let owner = AnyPermission(&[Write, Admin]);
    vec![
        get!("/streams", viewer, streams::list).with_class(Interactive),
        post!("/streams", owner, streams::create).with_class(Interactive),
        get!("/streams/{name}", viewer, streams::get).with_class(Interactive),
        patch!("/streams/{name}", owner, streams::update).with_class(Interactive),
        delete!("/streams/{name}", owner, streams::delete).with_class(Interactive),
        put!("/streams/{name}/partitions", owner, streams::add_partitions).with_class(Interactive),
        delete!("/streams/{name}/records", owner, streams::delete_records).with_class(Interactive),
    ]
}

/// Returns the routes of OpenTelemetry and Prometheus.
fn metrics_routes() -> Vec<Route> {
    use RequestClass::{Messages, Promql};

    let reader = RoutePolicy::AnyTopic(Read);
    let writer = RoutePolicy::AnyTopic(Write);
    let admin = RoutePolicy::AllTopics(Admin, "#");
    vec![
        post!("/v1/metrics", writer, otlp::export).with_class(Messages),
        post!(
            "/opentelemetry.proto.collector.metrics.v1.MetricsService/Export",
            writer,
            otlp::export_grpc
        )
        .with_class(Messages),
        post!("/v1/logs", writer, logs::export_logs).with_class(Messages),
        post!(
            "/opentelemetry.proto.collector.logs.v1.LogsService/Export",
            writer,
            logs::export_logs_grpc
        )
        .with_class(Messages),
        post!("/api/v1/write", writer, remote_write::write).with_class(Messages),
        get!("/api/v1/query", reader, query::instant).with_class(Promql),
        post!("/api/v1/query", reader, query::instant_form).with_class(Promql),
        get!("/api/v1/query_range", reader, query::range).with_class(Promql),
        post!("/api/v1/query_range", reader, query::range_form).with_class(Promql),
        get!("/api/v1/series", reader, labels::series).with_class(Promql),
        post!("/api/v1/series", reader, labels::series_form).with_class(Promql),
        get!("/api/v1/labels", reader, labels::names).with_class(Promql),
        post!("/api/v1/labels", reader, labels::names_form).with_class(Promql),
        get!("/api/v1/label/{name}/values", reader, labels::values).with_class(Promql),
        post!("/api/v1/label/{name}/values", reader, labels::values_form).with_class(Promql),
        get!("/api/v1/metadata", reader, labels::metadata).with_class(Promql),
        post!("/api/v1/metadata", reader, labels::metadata_form).with_class(Promql),
        get!("/api/v1/rules", reader, rules::rules).with_class(Promql),
        post!("/api/v1/rules", reader, rules::rules_form).with_class(Promql),
        get!("/api/v1/alerts", reader, rules::alerts).with_class(Promql),
        get!("/api/v1/status/buildinfo", reader, query::build_info).with_class(Promql),
        get!("/api/v1/query_exemplars", reader, query::exemplars).with_class(Promql),
        post!("/api/v1/query_exemplars", reader, query::exemplars_form).with_class(Promql),
        get!("/api/v1/targets", reader, status::targets).with_class(Promql),
        get!("/api/v1/scrape_pools", reader, status::scrape_pools).with_class(Promql),
        get!("/api/v1/status/tsdb", reader, status::cardinality).with_class(Promql),
        get!("/federate", reader, status::federate).with_class(Promql),
        post!(
            "/api/v1/admin/tsdb/delete_series",
            admin,
            status::delete_series
        )
        .with_class(Promql),
        put!(
            "/api/v1/admin/tsdb/delete_series",
            admin,
            status::put_delete_series
        )
        .with_class(Promql),
    ]
}

/// Returns the routes for topics and queues.
fn messaging_routes() -> Vec<Route> {
    use RequestClass::{Interactive, Messages};
    use RoutePolicy::{AnyPermission, AnyTopic};

    let reader = AnyTopic(Read);
    let writer = AnyTopic(Write);
    let worker = AnyTopic(Consume);
    let queue_user = AnyPermission(&[Write, Consume]);
    let viewer = AnyPermission(&[Read, Write, Consume]);

    // The permission `work` is enough for the publishing route, because a worker may publish its state below
    // `workers/`.
    let publisher = queue_user;
    vec![
        get!("/messages/topics", reader, topics::list).with_class(Interactive),
        get!("/messages/tree", reader, topic_tree::handler).with_class(Interactive),
        post!("/messages/topics", writer, topics::create).with_class(Interactive),
        delete!("/messages/topics/{*name}", writer, topics::delete).with_class(Interactive),
        post!(
            "/messages/messages/topic/{*name}",
            publisher,
            topics::publish
        )
        .with_class(Messages),
        get!(
            "/messages/messages/topic/{*name}",
            reader,
            stream::subscribe
        )
        .with_class(Messages),
        get!("/messages/consumers", reader, consumers::list).with_class(Interactive),
        get!("/messages/consumers/{id}", reader, consumers::get).with_class(Interactive),
        delete!("/messages/consumers/{id}", reader, consumers::delete).with_class(Interactive),
        post!("/messages/consumers/{id}/reset", reader, consumers::reset).with_class(Interactive),
        post!("/messages/consumers/{id}/rewind", reader, consumers::rewind).with_class(Interactive),
        get!(
            "/messages/transactions",
            AnyPermission(&[Read, Write, Admin]),
            transactions::list
        )
        .with_class(Interactive),
        post!(
            "/messages/transactions/abort",
            AnyTopic(Admin),
            transactions::abort
        )
        .with_class(Interactive),
        get!("/messages/queues", viewer, queues::list).with_class(Interactive),
        post!("/messages/queues", queue_user, queues::create).with_class(Interactive),
        get!("/messages/queues/{name}", viewer, queues::get).with_class(Interactive),
        patch!("/messages/queues/{name}", worker, queues::update).with_class(Interactive),
        delete!("/messages/queues/{name}", worker, queues::delete).with_class(Interactive),
        get!(
            "/messages/queues/{name}/messages",
            AnyPermission(&[Consume, Read]),
            queues::peek
        )
        .with_class(Interactive),
        post!("/messages/queues/{name}/purge", worker, queues::purge).with_class(Interactive),
        post!("/messages/queues/{name}/redrive", worker, queues::redrive).with_class(Interactive),
        post!(
            "/messages/messages/queue/{name}",
            writer,
            queue_messages::send
        )
        .with_class(Messages),
        get!(
            "/messages/messages/queue/{name}",
            worker,
            queue_messages::receive
        )
        .with_class(Messages),
        post!(
            "/messages/messages/queue/{name}/{receipt}/done",
            worker,
            queue_messages::ack
        )
        .with_class(Messages),
        post!(
            "/messages/messages/queue/{name}/{receipt}/return",
            worker,
            queue_messages::nack
        )
        .with_class(Messages),
        post!(
            "/messages/messages/queue/{name}/{receipt}/hold",
            worker,
            queue_messages::extend
        )
        .with_class(Messages),
        post!("/", queue_user, sqs::handler).with_class(Messages),
        post!("/123456789012/{queue}", queue_user, sqs::queue_handler).with_class(Messages),
    ]
}

/// Returns the routes for the web UI, monitoring, the cluster and accounts.
fn broker_routes() -> Vec<Route> {
    use RequestClass::{Accounts, ClusterChanges, Interactive, Logins, Scrapes};
    use RoutePolicy::{AllTopics, AnyTopic, Authenticated, Login, Public};

    let admin = AllTopics(Admin, "#");
    let account_admin = AnyTopic(Admin);
    vec![
        get!("/", Public, assets::index),
        get!("/page/{*name}", Public, assets::asset),
        get!("/openapi.json", Public, assets::openapi),
        get!("/docs", Public, assets::docs_index),
        get!("/docs/{name}", Public, assets::docs_asset),
        get!("/agent/{name}", Public, agents::file),
        get!("/livez", Public, health::livez),
        get!("/readyz", Public, health::readyz),
        get!("/.well-known/jwks.json", Public, auth::jwks),
        get!("/auth/ca.pem", Public, auth::ca_certificates),
        get!("/debug/events", AllTopics(Read, "#"), health::events),
        get!("/metrics", AnyTopic(Read), metrics::handler).with_class(Scrapes),
        get!("/api/last", AnyTopic(Read), last::handler).with_class(Interactive),
        get!("/api/overview", AnyTopic(Read), overview::handler).with_class(Interactive),
        get!("/api/diagnostics", AnyTopic(Read), diagnostics::handler).with_class(Interactive),
        get!("/api/server", Authenticated, server::info),
        get!("/api/agent-upgrade", Authenticated, agents::upgrade_command).with_class(Interactive),
        get!("/api/storage", AllTopics(Read, "#"), server::storage).with_class(Interactive),
        get!("/api/history", AnyTopic(Read), history::handler).with_class(Interactive),
        get!("/api/updates", AnyTopic(Read), updates::handler).with_class(Interactive),
        get!("/api/series", AnyTopic(Read), series::list).with_class(Interactive),
        post!("/api/series/flush", admin, series::flush).with_class(ClusterChanges),
        get!("/api/records", AnyTopic(Read), records::handler).with_class(Interactive),
        get!("/api/records/counts", AnyTopic(Read), records::counts).with_class(Interactive),
        post!(
            "/api/alerts/actions",
            AllTopics(Write, ACTIONS),
            actions::handler
        )
        .with_class(Interactive),
        post!(
            "/api/forget",
            RoutePolicy::AnyTopicWithHint(Write, forget::TOMBSTONE_PATTERNS),
            forget::handler
        )
        .with_class(Interactive),
        post!(
            "/metrics/{*topic}",
            AnyTopic(Write),
            custom_metrics::handler
        )
        .with_class(Interactive),
        get!("/cluster", Authenticated, cluster::status),
        post!("/cluster/add", admin, cluster::add).with_class(ClusterChanges),
        post!("/cluster/remove", admin, cluster::remove).with_class(ClusterChanges),
        post!("/cluster/decommission", admin, cluster::decommission).with_class(ClusterChanges),
        post!("/cluster/backup", admin, cluster::backup).with_class(ClusterChanges),
        post!("/cluster/replace", admin, cluster::replace).with_class(ClusterChanges),
        post!("/cluster/transfer-leader", admin, cluster::transfer_leader)
            .with_class(ClusterChanges),
        post!("/fault", admin, cluster::fault).with_class(ClusterChanges),
        post!("/oauth/token", Login, oauth::token),
        post!("/auth/login", Login, login::password_login).with_class(Logins),
        post!("/auth/link", Login, login::link_login).with_class(Logins),
        post!("/auth/password", Login, login::change_password).with_class(Logins),
        get!("/auth/me", Authenticated, sessions::me),
        post!("/auth/logout", Authenticated, sessions::log_out).with_class(Accounts),
        get!("/auth/sessions", Authenticated, sessions::list).with_class(Accounts),
        delete!("/auth/sessions/{id}", Authenticated, sessions::end).with_class(Accounts),
        post!("/auth/links", account_admin, accounts::link).with_class(Accounts),
        post!("/auth/join-tokens", admin, join::create).with_class(Accounts),
        post!("/auth/register", account_admin, accounts::register).with_class(Accounts),
        get!("/auth/users", account_admin, accounts::list_users).with_class(Accounts),
        patch!("/auth/users/{name}", account_admin, accounts::edit_user).with_class(Accounts),
        delete!("/auth/users/{name}", account_admin, accounts::delete_user).with_class(Accounts),
        post!("/auth/keys", account_admin, accounts::create_key).with_class(Accounts),
        get!("/auth/keys", account_admin, accounts::list_keys).with_class(Accounts),
        get!("/auth/keys/{id}", account_admin, accounts::reveal_key).with_class(Accounts),
        patch!("/auth/keys/{id}", account_admin, accounts::edit_key).with_class(Accounts),
        delete!("/auth/keys/{id}", account_admin, accounts::delete_key).with_class(Accounts),
    ]
}

/// Builds a router from the rows whose path passes `include`.
pub(super) fn router(state: &SharedState, include: impl Fn(&str) -> bool) -> Router {
    let mut router = Router::new();
    for route in routes().into_iter().filter(|route| include(route.path)) {
        let Route {
            method,
            path,
            policy,
            class,
            handler,
            ..
        } = route;
        if policy == RoutePolicy::Public {
            router = router.route(path, handler);
            continue;
        }

        let action = format!("{method} {path}").into();
        let layer = AuthLayer {
            state: state.clone(),
            action,
            policy,
            class,
        };
        let handler = handler.route_layer(from_fn_with_state(layer, auth_layer::authorize));
        router = router.route(path, handler);
    }
    router.with_state(state.clone())
}

/// Builds the router for clients that send plain text to a broker with `--tls required`.
///
/// `/livez` and `/readyz` work, because a health check often cannot speak TLS, and they reveal nothing. Every other
/// request is rejected before its credential is read.
pub(super) fn plaintext_router(state: &SharedState) -> Router {
    const TLS_REQUIRED: &str =
        "this broker accepts only TLS (--tls required): use https://, or give the program --ca";
    let authenticator = state.authenticator.clone();
    let health = router(state, |path| matches!(path, "/livez" | "/readyz"));
    health.fallback(move |ConnectInfo(conn): ConnectInfo<ConnectionContext>| {
        let error = AuthError::Forbidden(TLS_REQUIRED.to_owned());
        authenticator.record_denial(conn.peer_ip(), "HTTP in plain text", &error);
        std::future::ready(Problem::forbidden(TLS_REQUIRED))
    })
}

impl Route {
    fn with_class(self, class: RequestClass) -> Self {
        Self {
            class: Some(class),
            ..self
        }
    }
}
