//! `GET /openapi.json`: describes all routes in OpenAPI 3.1.
//!
//! The description of a route has two sources. The `#[utoipa::path]` of its handler gives the summary, the parameters,
//! the body and the handler's own replies. Its row in the table of routes gives the parts that many routes share: the
//! credentials, the right, and the common errors.
//!
//! The document is built for the first request, so a broker that is never asked for it spends no time or memory on it.
//! `.ci/openapi` checks that a broker replies as the document says.

use std::sync::LazyLock;

use axum::http::header::CONTENT_TYPE;
use axum::response::IntoResponse;
use serde_json::{Value, json};
use utoipa::PartialSchema;

use super::{Route, routes};
use crate::doors::http::admission::Needs;
use crate::doors::http::credential::SESSION_HEADER;
use crate::doors::http::problem::{self, Details};

const ABOUT: &str = "The HTTP interface of an AKLight broker. MONITORING.md describes the topics and payloads.

A closed broker needs a credential for every route whose security is not empty. An open broker ignores credentials.

Requests from pages of other sites, and requests to names that an open broker does not know (`--http-hosts`, \
`--public-url`), are refused with 403. Only `/livez`, `/readyz`, the public keys, this description and the files of \
the page are available under every name.

Errors have the form of RFC 9457, unless a route implements a protocol that has its own form.";

/// The headings of `/docs`, in their order. A route is listed under the heading whose list contains the first segment
/// of the route's path.
const SECTIONS: [(&str, &[&str]); 5] = [
    ("Topics and queues", &["messages"]),
    ("Monitoring", &["api", "metrics", "v1"]),
    ("Accounts", &["auth", "oauth", ".well-known"]),
    ("Cluster", &["cluster", "fault", "debug", "livez", "readyz"]),
    (OTHER_SECTION, &[]),
];
const OTHER_SECTION: &str = "SQS and pages";

/// Returns this description.
#[utoipa::path(get, path = "/openapi.json",
    responses((status = 200, description = "An OpenAPI document", body = Object)))]
pub(super) async fn answer() -> impl IntoResponse {
    static DOCUMENT: LazyLock<String> = LazyLock::new(|| document().to_string());
    ([(CONTENT_TYPE, "application/json")], DOCUMENT.as_str())
}

fn document() -> Value {
    let (mut paths, mut schemas) = (json!({}), json!({ "Problem": Details::schema() }));
    for route in routes() {
        let (method, path) = (route.method.to_lowercase(), route.path.replace("{*", "{"));
        let mut own = json!((route.describe)());
        let mut operation = own["paths"][&path][&method].take();
        debug_assert!(operation.is_object(), "the handler of {method} {path} names another route");
        complete(&mut operation, &route);
        paths[path][method] = operation;
        for (name, schema) in own["components"]["schemas"].as_object().into_iter().flatten() {
            let known = &mut schemas[name];
            debug_assert!(known.is_null() || known == schema, "two schemas are named {name}");
            *known = schema.clone();
        }
    }
    let schemes = security_schemes();
    let names = schemes.as_object().into_iter().flat_map(|schemes| schemes.keys());
    json!({
        "openapi": "3.1.0",
        "info": {
            "title": "AKLight broker",
            "version": env!("CARGO_PKG_VERSION"),
            "description": ABOUT,
            "license": { "name": env!("CARGO_PKG_LICENSE") },
        },
        "security": names.map(|name| json!({ name: [] })).collect::<Value>(),
        "tags": SECTIONS.map(|(heading, _)| json!({ "name": heading })),
        "paths": paths,
        "components": { "schemas": schemas, "securitySchemes": schemes },
    })
}

/// Completes a handler's description with the details from its row in the table of routes.
fn complete(operation: &mut Value, route: &Route) {
    let words = route.path.split(|c: char| !c.is_alphanumeric()).filter(|word| !word.is_empty());
    let id = words.fold(route.method.to_lowercase(), |id, word| id + "_" + word);
    operation["operationId"] = id.into();
    let level = route.path.split('/').nth(1).unwrap_or_default();
    let section = SECTIONS.iter().find(|(_, levels)| levels.contains(&level));
    operation["tags"] = json!([section.map_or(OTHER_SECTION, |(heading, _)| heading)]);
    // A summary is plain text, but a doc comment is Markdown.
    operation["summary"] = operation["summary"].as_str().map(|text| text.replace('`', "")).into();
    if matches!(route.needs, Needs::Nothing | Needs::Login) {
        operation["security"] = json!([]);
    }
    let problem = json!({ "schema": { "$ref": "#/components/schemas/Problem" } });
    for (status, meaning) in common_errors(operation, route) {
        let reply = &mut operation["responses"][status];
        if reply.is_null() {
            reply["description"] = meaning.into();
        }
        reply["content"][problem::KIND] = problem.clone();
    }
    for (status, reply) in operation["responses"].as_object_mut().into_iter().flatten() {
        if status.starts_with(['4', '5']) && reply["content"].is_null() {
            reply["content"][problem::KIND] = problem.clone();
        }
    }
}

/// Returns the status and the meaning of each error that a route can return independently of its handler.
fn common_errors(operation: &Value, route: &Route) -> Vec<(&'static str, String)> {
    let forbidden = match route.needs {
        Needs::Nothing => None,
        Needs::Login | Needs::Account => Some("The request is not allowed".to_owned()),
        Needs::SomeRight(permission) => {
            Some(format!("The request is not allowed. It needs a right `{permission} PATTERN`"))
        }
        Needs::SomeRightOf(permissions) => {
            let rights: Vec<_> = permissions.iter().map(|one| format!("`{one} PATTERN`")).collect();
            Some(format!("The request is not allowed. It needs a right {}", rights.join(" or ")))
        }
        Needs::Right(permission, topics) => {
            Some(format!("The request is not allowed. It needs the right `{permission} {topics}`"))
        }
    };
    let (is_checked, has_name) = (forbidden.is_some(), route.path.contains('{'));
    // The routes for topics and queues read JSON whatever the body's type is.
    let takes_json = operation["requestBody"]["content"]["application/json"].is_object()
        && !route.path.starts_with("/messages/");
    let errors = [
        ("400", is_checked || has_name, "The request is not valid"),
        ("401", is_checked, "The credential is missing or not valid"),
        ("404", has_name, "Nothing has this name"),
        ("415", takes_json, "The body is not declared as `application/json`"),
        ("429", is_checked, "The caller has reached a limit. `Retry-After` says how long to wait"),
        ("500", is_checked, "This broker is damaged"),
        ("503", is_checked, "The request cannot be served now: try again"),
    ];
    let errors = errors.into_iter().filter(|(_, can_occur, _)| *can_occur);
    let errors = errors.map(|(status, _, meaning)| (status, meaning.to_owned()));
    errors.chain(forbidden.map(|meaning| ("403", meaning))).collect()
}

/// Describes for OpenAPI the kinds of credentials that the module `credential` reads. A route that needs a credential
/// accepts any of them.
fn security_schemes() -> Value {
    json!({
        "bearer": {
            "type": "http", "scheme": "bearer",
            "description": "A key as `id.secret`, or an access token",
        },
        "basic": { "type": "http", "scheme": "basic", "description": "The id and the secret of a key" },
        "oauth2": {
            "type": "oauth2",
            "flows": { "clientCredentials": { "tokenUrl": "/oauth/token", "scopes": {} } },
        },
        "sigv4": {
            "type": "apiKey", "in": "header", "name": "Authorization",
            "description": "AWS Signature Version 4 with the id and the secret of a key, for any region and service",
        },
        "session": {
            "type": "apiKey", "in": "header", "name": SESSION_HEADER,
            "description": "The `session_secret` from `/auth/login` or `/auth/link`. It is valid only together with the cookie that they set",
        },
    })
}
