//! The routes for clients that send plain text to a broker with `--tls required`.
//!
//! `/livez` and `/readyz` work, because a health check often cannot speak TLS, and they reveal nothing. Every other
//! request is refused before its credential is looked at.

use std::sync::Arc;

use aklight_auth::{Denial, Gate};
use axum::Router;
use axum::extract::ConnectInfo;

use super::limited::Lease;
use super::problem::Problem;

const REFUSAL: &str =
    "this broker accepts only TLS (--tls required): use https://, or give the program --ca";

/// Returns a router that serves the routes in `health` and refuses all other paths.
pub(super) fn routes(health: Router, gate: Arc<Gate>) -> Router {
    health.fallback(move |ConnectInfo(lease): ConnectInfo<Lease>| {
        gate.refuse(lease.from(), "HTTP in plain text", &Denial::Forbidden(REFUSAL.to_owned()));
        std::future::ready(Problem::forbidden(REFUSAL))
    })
}
