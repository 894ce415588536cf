//! Generates `crates/http/openapi.json`, which describes all routes in OpenAPI 3.1.
//!
//! The description of a route has two sources. The `#[utoipa::path]` of its handler gives the summary, the parameters,
//! the body and the handler's own responses. Its row in the route table gives the parts that many routes share: the
//! credentials, the permission, and the common errors.
//!
//! The descriptions are compiled only for tests, because they would add megabytes of code to the program.
//! `tests/e2e/test_openapi.py` checks that a broker responds as documented.

use serde_json::{Value, json};
use utoipa::PartialSchema;

use super::{Route, routes};
use crate::auth_layer::RoutePolicy;
use crate::credential::SESSION_HEADER;
use crate::problem;
use crate::problem::ProblemDetails;

const API_DESCRIPTION: &str = "The HTTP interface of an AKLight broker. docs/reference/monitoring.md describes the topics and payloads.

When authentication is required, every route whose security is not empty needs a credential. Otherwise credentials are ignored.

Cross-site requests, and, with authentication off, requests to unknown host names (`--http-hosts`, \
`--public-url`), are refused with 403. Only `/livez`, `/readyz`, the public keys, this description and the files of \
the web UI are available under every name.

Errors have the form of RFC 9457, unless a route implements a protocol that has its own form.";

/// The headings of `/docs`, in their order. A route is listed under the heading whose list contains the first segment
/// of the route's path.
const SECTIONS: [(&str, &[&str]); 8] = [
    ("Topics and queues", &["messages"]),
    ("Streams", &["streams"]),
    (
        "Monitoring",
        &[
            "api",
            "metrics",
            "ping",
            "v1",
            "opentelemetry.proto.collector.metrics.v1.MetricsService",
        ],
    ),
    ("Settings", &["settings"]),
    ("Jobs and SQL", &["jobs", "sql"]),
    ("Accounts", &["auth", "oauth", ".well-known"]),
    ("Cluster", &["cluster", "fault", "debug", "livez", "readyz"]),
    (OTHER_SECTION, &[]),
];
const OTHER_SECTION: &str = "SQS and web UI";

#[test]
#[expect(clippy::disallowed_methods, reason = "writes to the source tree")]
fn the_openapi_document_is_up_to_date() {
    let generated = format!("{:#}\n", build_document());
    if std::env::var_os("UPDATE_SNAPSHOTS").is_some() {
        std::fs::write(
            concat!(env!("CARGO_MANIFEST_DIR"), "/openapi.json"),
            generated,
        )
        .expect("it is written");
    } else {
        assert!(
            generated == crate::assets::OPENAPI_DOCUMENT,
            "run UPDATE_SNAPSHOTS=1 cargo test --workspace --lib openapi"
        );
    }
}

fn build_document() -> Value {
    let mut paths = json!({});
    let mut schemas = json!({ "Problem": ProblemDetails::schema() });
    for route in routes() {
        let method = route.method.to_lowercase();
        let path = route.path.replace("{*", "{");
        let mut route_doc = json!((route.describe)());
        let mut operation = route_doc["paths"][&path][&method].take();
        assert!(
            operation.is_object(),
            "the handler of {method} {path} names another route"
        );

        complete_operation(&mut operation, &route);
        paths[path][method] = operation;
        for (name, schema) in route_doc["components"]["schemas"]
            .as_object()
            .into_iter()
            .flatten()
        {
            let existing = &mut schemas[name];
            assert!(
                existing.is_null() || existing == schema,
                "two schemas are named {name}"
            );
            *existing = schema.clone();
        }
    }

    let schemes = security_schemes();
    let names = schemes
        .as_object()
        .into_iter()
        .flat_map(|schemes| schemes.keys());
    json!({
        "openapi": "3.1.0",
        "info": {
            "title": "AKLight broker",
            "version": env!("CARGO_PKG_VERSION"),
            "description": API_DESCRIPTION,
            "license": { "name": env!("CARGO_PKG_LICENSE") },
        },
        "security": names.map(|name| json!({ name: [] })).collect::<Value>(),
        "tags": SECTIONS.map(|(heading, _)| json!({ "name": heading })),
        "paths": paths,
        "components": { "schemas": schemas, "securitySchemes": schemes },
    })
}

/// Completes a handler's description with the details from its row in the route table.
fn complete_operation(operation: &mut Value, route: &Route) {
    let words = route
        .path
        .split(|c: char| !c.is_alphanumeric())
        .filter(|word| !word.is_empty());
    let id = words.fold(route.method.to_lowercase(), |id, word| id + "_" + word);
    operation["operationId"] = id.into();

    let segment = route.path.split('/').nth(1).unwrap_or_default();
    let section = SECTIONS
        .iter()
        .find(|(_, segments)| segments.contains(&segment));
    operation["tags"] = json!([section.map_or(OTHER_SECTION, |(heading, _)| heading)]);

    // A summary is plain text, but a doc comment is Markdown.
    operation["summary"] = operation["summary"]
        .as_str()
        .map(|text| text.replace('`', ""))
        .into();
    if matches!(route.policy, RoutePolicy::Public | RoutePolicy::Login) {
        operation["security"] = json!([]);
    }

    let problem = json!({ "schema": { "$ref": "#/components/schemas/Problem" } });
    for (status, description) in common_errors(operation, route) {
        let response = &mut operation["responses"][status];
        if response.is_null() {
            response["description"] = description.into();
        }
        response["content"][problem::PROBLEM_JSON] = problem.clone();
    }

    for (status, response) in operation["responses"].as_object_mut().into_iter().flatten() {
        if status.starts_with(['4', '5']) && response["content"].is_null() {
            response["content"][problem::PROBLEM_JSON] = problem.clone();
        }
    }
}

/// Returns the status and the description of each error that a route can return independently of its handler.
fn common_errors(operation: &Value, route: &Route) -> Vec<(&'static str, String)> {
    let requires =
        |names: String| format!("The request is not allowed. It needs the permission {names}");
    let forbidden = match route.policy {
        RoutePolicy::Public => None,
        RoutePolicy::Login | RoutePolicy::Authenticated => {
            Some("The request is not allowed".to_owned())
        }
        RoutePolicy::AnyTopic(permission) | RoutePolicy::AnyTopicWithHint(permission, _) => {
            Some(requires(format!("`{permission} PATTERN`")))
        }
        RoutePolicy::AnyPermission(permissions) => {
            let names: Vec<_> = permissions
                .iter()
                .map(|permission| format!("`{permission} PATTERN`"))
                .collect();
            Some(requires(names.join(" or ")))
        }
        RoutePolicy::AllTopics(permission, topics) => {
            Some(requires(format!("`{permission} {topics}`")))
        }
    };

    let is_protected = forbidden.is_some();
    let has_path_param = route.path.contains('{');
    // The routes for topics and queues read JSON whatever the body's type is.
    let takes_json = operation["requestBody"]["content"]["application/json"].is_object()
        && !route.path.starts_with("/messages/");
    let errors = [
        (
            "400",
            is_protected || has_path_param,
            "The request is not valid",
        ),
        (
            "401",
            is_protected,
            "The credential is missing or not valid",
        ),
        ("404", has_path_param, "Not found"),
        (
            "415",
            takes_json,
            "The body is not declared as `application/json`",
        ),
        (
            "429",
            is_protected,
            "A rate or connection limit was reached. Retry after the time in `Retry-After`",
        ),
        ("500", is_protected, "Internal error or corrupt data"),
        (
            "503",
            is_protected,
            "The request cannot be served now: try again",
        ),
    ];

    let errors = errors.into_iter().filter(|(_, can_occur, _)| *can_occur);
    let errors = errors.map(|(status, _, description)| (status, description.to_owned()));
    errors
        .chain(forbidden.map(|description| ("403", description)))
        .collect()
}

/// Describes for OpenAPI the kinds of credentials that `credential` parses. A route that needs a credential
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
