//! The routes for clients that send plain text to a broker with `--tls required`.
//!
//! `/livez` and `/readyz` work, because a health check often cannot speak TLS, and they reveal nothing. Every other
//! request is rejected before its credential is read.

use std::sync::Arc;

use aklight_auth::{AuthError, Authenticator};
use axum::Router;
use axum::extract::ConnectInfo;

use super::limits::ConnectionContext;
use super::problem::Problem;

const TLS_REQUIRED: &str =
    "this broker accepts only TLS (--tls required): use https://, or give the program --ca";

/// Returns a router that serves the routes in `health` and rejects all other paths.
pub(super) fn routes(health: Router, authenticator: Arc<Authenticator>) -> Router {
    health.fallback(move |ConnectInfo(conn): ConnectInfo<ConnectionContext>| {
        authenticator.record_denial(
            conn.peer_ip(),
            "HTTP in plain text",
            &AuthError::Forbidden(TLS_REQUIRED.to_owned()),
        );
        std::future::ready(Problem::forbidden(TLS_REQUIRED))
    })
}
