//! `POST /auth/join-tokens`: issues the token with which a new host gets a key for itself alone.

use aklight_auth::{AuthError, JOIN_SECONDS};
use aklight_common::Pattern;
use aklight_net::host_of;
use aklight_protocol::api::{FieldError, JoinToken, JoinTokenResponse};
use aklight_protocol::monitoring::MonitoringTopic;
use aklight_store::{StoreError, StoreHandle};
use axum::Json;
use axum::extract::State;
use axum::http::uri::Authority;
use serde::Deserialize;

use crate::agents::{Agents, DownloadUrl};
use crate::body::JsonBody;
use crate::problem::Problem;
use crate::{AuthenticatedStore, SharedState};

/// A host counts as reporting for this long after its last sample. It exceeds every usual interval.
const REPORTING_WITHIN_MS: u64 = 5 * 60 * 1000;

#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub(crate) struct NewJoinToken {
    /// The name of the host.
    #[cfg_attr(test, schema(example = "web2"))]
    host: String,
    /// The URL at which the host reaches this server, to download the agent. The default is that of the web UI.
    #[cfg_attr(test, schema(example = "http://192.168.1.10:7070"))]
    url: Option<String>,
    /// The addresses at which the host reaches the brokers: `host:port`, separated by commas. The default for a single
    /// broker is the host of `url` with the broker's port, and for a cluster the addresses that its brokers advertise.
    #[cfg_attr(test, schema(example = "192.168.1.10:7000"))]
    brokers: Option<String>,
}

/// Returns a token with which a host gets its key, once, and the commands that install the agent with it.
///
/// The key has the name of the host, and is created unless it exists. Using the token makes an earlier secret of that
/// key invalid. Deleting the key revokes the token.
#[cfg_attr(test, utoipa::path(post, path = "/auth/join-tokens", request_body = NewJoinToken,
    responses((status = 200, description = "The token", body = JoinTokenResponse),
        (status = 409, description = "Another account has this name, or authentication is off"))))]
pub(crate) async fn create(
    State(state): State<SharedState>,
    AuthenticatedStore(store): AuthenticatedStore,
    JsonBody(request): JsonBody<NewJoinToken>,
) -> Result<Json<JoinTokenResponse>, Problem> {
    let config = &state.config;
    let host = request.host.trim().to_owned();
    let url = DownloadUrl::new(request.url.as_deref(), config)?;
    let mut brokers = request.brokers.unwrap_or_default().replace(' ', "");
    let mut warning = url.warning(config);
    if brokers.is_empty() {
        brokers = default_brokers(&state, &url)?;
        warning = warning.or_else(|| brokers_warning(&brokers, &url));
    }
    if !brokers.split(',').all(is_address) {
        return Err(FieldError::new("brokers", "write host:port, as in 192.168.1.10:7000").into());
    }
    let agents = Agents::read(&config.agents_dir).await?;

    let code = store
        .accounts()
        .join_token(&host)
        .await
        .map_err(|error| match error {
            StoreError::Denied(AuthError::Invalid(_) | AuthError::Conflict(_)) => {
                Problem::from(error).with_field("host")
            }
            error => error.into(),
        })?;
    if is_reporting(&store, &host).await {
        let text = format!(
            "A host {host} is already reporting. Choose another name, unless you want to replace its agent."
        );
        warning = Some(warning.map_or(text.clone(), |other| format!("{text} {other}")));
    }

    let token = JoinToken {
        host,
        brokers,
        ca_fingerprints: state.authenticator.secrets().ca_fingerprints(),
        code,
    }
    .to_string();

    let command = |arguments: &[&str]| Some(agents.as_ref()?.command(&url, arguments));
    Ok(Json(JoinTokenResponse {
        service_command: command(&[&token]),
        docker_command: command(&[&token, "--docker"]),
        warning,
        token,
        expires_in: JOIN_SECONDS,
    }))
}

/// Whether a host has recently sent a sample. If that cannot be read, as with a failed partition, the result is false,
/// so that hosts can still be added.
async fn is_reporting(store: &StoreHandle, host: &str) -> bool {
    let topic = MonitoringTopic::HostSample {
        host,
        metric: "memory",
    };
    let Ok(pattern) = Pattern::new(&topic.to_string()) else {
        return false;
    };
    let Ok(latest) = store.latest(&[pattern]).await else {
        return false;
    };

    let since_ms = store.now_ms().saturating_sub(REPORTING_WITHIN_MS);
    latest
        .into_iter()
        .any(|record| record.time_us / 1000 > since_ms)
}

/// Whether a text is `host:port`, and is safe to paste into a shell.
fn is_address(text: &str) -> bool {
    text.bytes()
        .all(|byte| byte.is_ascii_alphanumeric() || b".-_:[]".contains(&byte))
        && text.parse().is_ok_and(|authority: Authority| {
            authority.port_u16() > Some(0) && !authority.host().is_empty()
        })
}

/// Returns a warning if no broker is advertised at the host of the URL. The advertised names may then be valid only
/// inside the cluster, as in Compose and Kubernetes.
fn brokers_warning(brokers: &str, url: &DownloadUrl) -> Option<String> {
    if brokers
        .split(',')
        .any(|broker| host_of(broker) == host_of(&url.host))
    {
        return None;
    }
    Some(format!(
        "The agent will connect to the brokers at {brokers}. If the host does not reach them there, give their \
         addresses under Brokers, or with --address."
    ))
}

fn default_brokers(state: &SharedState, url: &DownloadUrl) -> Result<String, Problem> {
    let advertised = state.store()?.client_addresses();
    if advertised.len() > 1 {
        return Ok(advertised.join(","));
    }

    // A broker in a container knows only the name of that container.
    let port = state
        .config
        .line_address
        .rsplit(':')
        .next()
        .unwrap_or_default();
    Ok(format!("{}:{port}", url.host))
}
