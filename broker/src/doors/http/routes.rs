//! The table of all routes. The router is built from it and from nothing else.
//!
//! A row must say what its route needs of a client ([`Needs`]), so a route cannot be open by mistake. `admission`
//! checks that before the handler runs. The store checks the rights for each topic and account again.
//!
//! A row does not compile unless its handler has a `#[utoipa::path]`. `openapi` builds `/openapi.json` from these
//! descriptions and from the rows.
//!
//! `broker/tests/closed_http.rs` sends invalid credentials to every row.

mod openapi;

use aklight_auth::Permission::{Admin, Read, Work, Write};
use axum::Router;
use axum::middleware::from_fn_with_state;
use axum::routing::{self, MethodRouter};
use utoipa::OpenApi;

use super::admission::{self, Entrance, Needs};
use super::api::{actions, forget, history, last, live, own, records};
use super::auth::{accounts, login, oauth, public_keys, sessions};
use super::ingest::{otlp, remote_write};
use super::limited::Turn;
use super::messages::{consumers, queues, stream, tasks, topics};
use super::prometheus::{alerts, labels, query};
use super::{Shared, cluster, docs, health, metrics, page, sqs};

/// One route of the HTTP interface.
pub struct Route {
    /// The method, in capital letters.
    pub method: &'static str,
    /// The path. `{name}` stands for one level, and `{*name}` for all further levels.
    pub path: &'static str,
    /// The credential and rights that the route requires if the broker is closed, that is, if clients must log in.
    pub needs: Needs,
    turn: Option<Turn>,
    handler: MethodRouter<Shared>,
    /// Builds an OpenAPI document that describes only this route's handler.
    describe: fn() -> utoipa::openapi::OpenApi,
}

macro_rules! row {
    ($route:ident, $method:literal, $path:literal, $needs:expr, $module:ident::$name:ident) => {{
        #[derive(OpenApi)]
        #[openapi(paths($module::$name))]
        struct Described;
        let (handler, describe) = (routing::$route($module::$name), Described::openapi);
        Route { method: $method, path: $path, needs: $needs, turn: None, handler, describe }
    }};
}

macro_rules! get { ($($row:tt)*) => { row!(get, "GET", $($row)*) } }
macro_rules! post { ($($row:tt)*) => { row!(post, "POST", $($row)*) } }
macro_rules! patch { ($($row:tt)*) => { row!(patch, "PATCH", $($row)*) } }
macro_rules! delete { ($($row:tt)*) => { row!(delete, "DELETE", $($row)*) } }

/// Returns all routes.
#[must_use]
pub fn routes() -> Vec<Route> {
    of_the_broker().into_iter().chain(of_messages()).chain(of_metrics()).collect()
}

/// Returns the routes of OpenTelemetry and Prometheus.
fn of_metrics() -> Vec<Route> {
    use Turn::{Messages, Queries};
    let (reader, writer) = (Needs::SomeRight(Read), Needs::SomeRight(Write));
    vec![
        post!("/v1/metrics", writer, otlp::export).among(Messages),
        post!("/api/v1/write", writer, remote_write::write).among(Messages),
        get!("/api/v1/query", reader, query::instant).among(Queries),
        post!("/api/v1/query", reader, query::instant_form).among(Queries),
        get!("/api/v1/query_range", reader, query::range).among(Queries),
        post!("/api/v1/query_range", reader, query::range_form).among(Queries),
        get!("/api/v1/series", reader, labels::series).among(Queries),
        post!("/api/v1/series", reader, labels::series_form).among(Queries),
        get!("/api/v1/labels", reader, labels::names).among(Queries),
        post!("/api/v1/labels", reader, labels::names_form).among(Queries),
        get!("/api/v1/label/{name}/values", reader, labels::values).among(Queries),
        post!("/api/v1/label/{name}/values", reader, labels::values_form).among(Queries),
        get!("/api/v1/metadata", reader, labels::metadata).among(Queries),
        post!("/api/v1/metadata", reader, labels::metadata_form).among(Queries),
        get!("/api/v1/rules", reader, alerts::rules).among(Queries),
        post!("/api/v1/rules", reader, alerts::rules_form).among(Queries),
        get!("/api/v1/status/buildinfo", reader, query::build).among(Queries),
    ]
}

/// Returns the routes for topics and queues.
fn of_messages() -> Vec<Route> {
    use Needs::{SomeRight, SomeRightOf};
    use Turn::{Messages, Questions};
    let (reader, writer, worker) = (SomeRight(Read), SomeRight(Write), SomeRight(Work));
    let (user, viewer) = (SomeRightOf(&[Write, Work]), SomeRightOf(&[Read, Write, Work]));
    // The right `work` is enough for the publishing route, because a worker may publish its state below `workers/`.
    let publisher = user;
    vec![
        get!("/messages/topics", reader, topics::list).among(Questions),
        post!("/messages/topics", writer, topics::create).among(Questions),
        delete!("/messages/topics/{*name}", writer, topics::delete).among(Questions),
        post!("/messages/messages/topic/{*name}", publisher, topics::publish).among(Messages),
        get!("/messages/messages/topic/{*name}", reader, stream::subscribe).among(Messages),
        get!("/messages/consumers", reader, consumers::list).among(Questions),
        post!("/messages/consumers/{id}/rewind", reader, consumers::rewind).among(Questions),
        get!("/messages/queues", viewer, queues::list).among(Questions),
        post!("/messages/queues", user, queues::create).among(Questions),
        get!("/messages/queues/{name}", viewer, queues::show).among(Questions),
        patch!("/messages/queues/{name}", worker, queues::change).among(Questions),
        delete!("/messages/queues/{name}", worker, queues::delete).among(Questions),
        post!("/messages/queues/{name}/purge", worker, queues::purge).among(Questions),
        post!("/messages/queues/{name}/redrive", worker, queues::redrive).among(Questions),
        post!("/messages/messages/queue/{name}", writer, tasks::send).among(Messages),
        get!("/messages/messages/queue/{name}", worker, tasks::receive).among(Messages),
        post!("/messages/messages/queue/{name}/{receipt}/done", worker, tasks::done)
            .among(Messages),
        post!("/messages/messages/queue/{name}/{receipt}/return", worker, tasks::give_back)
            .among(Messages),
        post!("/messages/messages/queue/{name}/{receipt}/hold", worker, tasks::hold)
            .among(Messages),
        post!("/", user, sqs::answer).among(Messages),
    ]
}

/// Returns the routes for the page, monitoring, the cluster and accounts.
fn of_the_broker() -> Vec<Route> {
    use Needs::{Account, Login, Nothing, Right, SomeRight};
    use Turn::{Accounts, Logins, Orders, Questions, Scrapes};
    let (admin, manager) = (Right(Admin, "#"), SomeRight(Admin));
    vec![
        get!("/", Nothing, page::index),
        get!("/page/{name}", Nothing, page::asset),
        get!("/openapi.json", Nothing, openapi::answer),
        get!("/docs", Nothing, docs::index),
        get!("/docs/{name}", Nothing, docs::asset),
        get!("/livez", Nothing, health::alive),
        get!("/readyz", Nothing, health::ready),
        get!("/.well-known/jwks.json", Nothing, public_keys::of_tokens),
        get!("/auth/ca.pem", Nothing, public_keys::of_authorities),
        get!("/debug/events", Right(Read, "#"), health::events),
        get!("/metrics", SomeRight(Read), metrics::answer).among(Scrapes),
        get!("/api/last", SomeRight(Read), last::answer).among(Questions),
        get!("/api/history", SomeRight(Read), history::answer).among(Questions),
        get!("/api/records", SomeRight(Read), records::answer).among(Questions),
        get!("/api/live", SomeRight(Read), live::answer).among(Questions),
        post!("/api/alerts/actions", Right(Write, actions::TOPIC), actions::answer)
            .among(Questions),
        post!("/api/forget", SomeRight(Write), forget::answer).among(Questions),
        post!("/metrics/{*topic}", SomeRight(Write), own::answer).among(Questions),
        get!("/cluster", Account, cluster::status),
        post!("/cluster/add", admin, cluster::add).among(Orders),
        post!("/cluster/remove", admin, cluster::remove).among(Orders),
        post!("/cluster/replace", admin, cluster::replace).among(Orders),
        post!("/cluster/transfer-leader", admin, cluster::transfer_leader).among(Orders),
        post!("/fault", admin, cluster::fault).among(Orders),
        post!("/oauth/token", Login, oauth::token),
        post!("/auth/login", Login, login::with_password).among(Logins),
        post!("/auth/link", Login, login::with_link).among(Logins),
        post!("/auth/password", Login, login::change_password).among(Logins),
        get!("/auth/me", Account, sessions::me),
        post!("/auth/logout", Account, sessions::log_out).among(Accounts),
        get!("/auth/sessions", Account, sessions::list).among(Accounts),
        delete!("/auth/sessions/{id}", Account, sessions::end).among(Accounts),
        post!("/auth/links", manager, accounts::link).among(Accounts),
        post!("/auth/register", manager, accounts::register).among(Accounts),
        get!("/auth/users", manager, accounts::list_users).among(Accounts),
        patch!("/auth/users/{name}", manager, accounts::edit_user).among(Accounts),
        delete!("/auth/users/{name}", manager, accounts::delete_user).among(Accounts),
        post!("/auth/keys", manager, accounts::create_key).among(Accounts),
        get!("/auth/keys", manager, accounts::list_keys).among(Accounts),
        get!("/auth/keys/{id}", manager, accounts::reveal_key).among(Accounts),
        patch!("/auth/keys/{id}", manager, accounts::edit_key).among(Accounts),
        delete!("/auth/keys/{id}", manager, accounts::delete_key).among(Accounts),
    ]
}

/// Builds a router from the rows of the table whose path is `wanted`.
pub(super) fn router(shared: &Shared, wanted: impl Fn(&str) -> bool) -> Router {
    let rows = routes().into_iter().filter(|route| wanted(route.path));
    let router = rows.fold(Router::new(), |router, route| {
        let Route { method, path, needs, turn, handler, .. } = route;
        if needs == Needs::Nothing {
            return router.route(path, handler);
        }
        let action = format!("{method} {path}").into();
        let entrance = Entrance { shared: shared.clone(), action, needs, turn };
        router.route(path, handler.route_layer(from_fn_with_state(entrance, admission::enter)))
    });
    router.with_state(shared.clone())
}

impl Route {
    /// Limits how many requests of this route run at once, because they may take long. `turn` selects the limit.
    fn among(self, turn: Turn) -> Self {
        Self { turn: Some(turn), ..self }
    }
}
