//! Authenticates and authorizes a request before its handler runs. Applies to every route except those with
//! `RoutePolicy::Public`.
//!
//! 1. `csrf` rejects cross-site requests.
//! 2. The authenticator checks the credential.
//! 3. The principal must have the permission that the route requires, and must be within its connection limit.
//! 4. The body is read, and the request counts towards the principal's rate limits.
//! 5. The request waits for a permit, because only a few slow requests may run at once.
//!
//! So a client without the permission cannot make the broker parse a body, and does not delay other requests. A signed
//! request is the exception to this order: its body is read first, because the signature covers it.
//!
//! Every rejection of the first four steps is recorded in the audit log, under the method and the path of the route.
//! The path of the request is not recorded, because a client may have put a secret into it.

use std::sync::Arc;
use std::time::Duration;

use aklight_auth::{AuthError, AuthRequest, Credential, Permission, Principal};
use aklight_common::Pattern;
use axum::body::Body;
use axum::extract::{ConnectInfo, DefaultBodyLimit, Request, State};
use axum::http::request::Parts;
use axum::http::{HeaderValue, Method, header};
use axum::middleware::Next;
use axum::response::Response;
use tokio::time::timeout;

use super::credential::{self, Authorization, SignedForPublicUrl};
use super::limits::{ConnectionContext, RequestClass};
use super::problem::Problem;
use super::{SharedState, body, csrf, sqs};

/// How long the broker waits for the body of a rejected request, in order to discard it. If a socket is closed with
/// unread bytes, the client may get a reset instead of the reason.
const DISCARD_TIMEOUT: Duration = Duration::from_secs(1);

/// The credential and permissions that a route requires when authentication is required.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RoutePolicy {
    /// No credential. The route reveals no data, and cross-site requests are allowed.
    Public,
    /// A password, a login link or a key. The route's handler checks this credential itself.
    Login,
    /// Any valid credential.
    Authenticated,
    /// This permission for at least one topic. The store checks the specific topics of the request.
    AnyTopic(Permission),
    /// Like `AnyTopic`, for a route whose topics the client does not name. A refusal names these patterns for them.
    AnyTopicWithHint(Permission, &'static [&'static str]),
    /// One of these permissions for at least one topic or queue. The store checks the specific topics and queues.
    AnyPermission(&'static [Permission]),
    /// This permission for all topics of a pattern.
    AllTopics(Permission, &'static str),
}

/// The checks that a request must pass before it reaches the handler of one route.
#[derive(Clone)]
pub(super) struct AuthLayer {
    pub(super) state: SharedState,
    /// The method and the path of the route.
    pub(super) action: Arc<str>,
    pub(super) policy: RoutePolicy,
    pub(super) class: Option<RequestClass>,
}

/// Passes an authorized request to its handler, and rejects any other.
pub(super) async fn authorize(
    State(layer): State<AuthLayer>,
    ConnectInfo(conn): ConnectInfo<ConnectionContext>,
    request: Request,
    next: Next,
) -> Response {
    let (mut parts, mut body) = request.into_parts();
    let mut response = match layer.admit_request(&conn, &mut parts, &mut body).await {
        Ok(()) => {
            let mut request = Request::from_parts(parts, body);
            // The body was read within this route's size limit. axum's extractors must not apply their own limit.
            DefaultBodyLimit::disable().apply(&mut request);
            let response = next.run(request);
            layer.state.limits.run(layer.class, &conn, response).await
        }
        Err(problem) => {
            drop(timeout(DISCARD_TIMEOUT, body::discard(body)).await);
            sqs::error_response(&parts, problem)
        }
    };

    conn.release_body();
    // Responses must not be cached, because they depend on the principal, and some contain secrets.
    let headers = response.headers_mut();
    headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    headers.insert(
        header::X_CONTENT_TYPE_OPTIONS,
        HeaderValue::from_static("nosniff"),
    );
    response
}

impl AuthLayer {
    /// Checks a request, reads its body, and adds its principal to `parts`.
    async fn admit_request(
        &self,
        conn: &ConnectionContext,
        parts: &mut Parts,
        body: &mut Body,
    ) -> Result<(), Problem> {
        let accepts_forms = self.action.starts_with("POST /messages/")
            || sqs::matches_route(parts) && !sqs::is_json_protocol(parts);
        let mut origin_check = self.state.origin_policy.check(&parts.headers);
        if accepts_forms && origin_check.is_ok() {
            origin_check = csrf::check_form(&parts.headers);
        }
        origin_check.inspect_err(|_| {
            let error = AuthError::Forbidden("cross-site request, or unknown host name".into());
            self.state
                .authenticator
                .record_denial(conn.peer_ip(), &self.action, &error);
        })?;

        if self.policy == RoutePolicy::Login {
            body::read(body).await?;
            return Ok(());
        }

        let (principal, public) = self.authenticate(conn, parts, body).await?;
        if let Some(public) = public {
            parts.extensions.insert(public);
        }
        self.check_permission(&principal)?;

        let limits = &self.state.limits;
        limits.assign_pool(self.class, conn)?;
        conn.mark_authenticated(&principal, limits)?;
        let body_len = limits.read_body(self.class, conn, body).await?.len();
        principal.try_request(body_len as u64)?;
        if parts.method == Method::GET {
            // The body of a GET is dropped, so that it stops counting towards the limit on buffered bodies. No handler
            // reads that body, and the request may wait for minutes.
            *body = Body::empty();
            conn.release_body();
        }
        parts.extensions.insert(principal);
        Ok(())
    }

    async fn authenticate(
        &self,
        conn: &ConnectionContext,
        parts: &Parts,
        body: &mut Body,
    ) -> Result<(Principal, Option<SignedForPublicUrl>), Problem> {
        let state = &self.state;
        let peer_ip = conn.peer_ip();
        let action = &*self.action;
        if state.authenticator.allows_anonymous() {
            let credential = match Authorization::from_headers(&parts.headers) {
                Ok(Some(Authorization::Bearer(text))) => Credential::parse(text),
                _ => Credential::None,
            };
            let request = AuthRequest {
                credential,
                from: peer_ip,
                action,
            };
            return Ok((state.authenticate(&request).await?, None));
        }

        let audit_failure = |auth_error: &AuthError| {
            state
                .authenticator
                .record_denial(peer_ip, action, auth_error)
        };
        let session = credential::find_session(&parts.headers, state.store_cell.get())?;
        let authorization =
            Authorization::from_headers(&parts.headers).inspect_err(audit_failure)?;
        let signature;
        let credential = match (&authorization, session) {
            // A session takes precedence over Basic credentials, because those may be the password for a proxy
            // in front of the broker.
            (None | Some(Authorization::Basic { .. }), Some(session)) => session,
            (None, None) => Credential::None,
            (Some(Authorization::Basic { id, secret }), None) => Credential::Key { id, secret },
            (Some(Authorization::Bearer(text)), _) => Credential::parse(text),
            (Some(Authorization::Signed(fields)), _) => {
                let bytes = state.limits.read_body(self.class, conn, body).await?;
                signature = credential::parse_signature(
                    fields,
                    parts,
                    &bytes,
                    state.config.public_url.as_deref(),
                )
                .inspect_err(audit_failure)?;
                Credential::Signed(&signature)
            }
        };

        let principal = state
            .authenticate(&AuthRequest {
                credential,
                from: peer_ip,
                action,
            })
            .await?;
        let is_public = matches!(credential, Credential::Signed(signed) if signed.is_public());
        Ok((principal, is_public.then_some(SignedForPublicUrl)))
    }

    fn check_permission(&self, principal: &Principal) -> Result<(), AuthError> {
        match self.policy {
            RoutePolicy::Public | RoutePolicy::Login | RoutePolicy::Authenticated => return Ok(()),
            RoutePolicy::AnyTopic(permission) => {
                let required = format_args!("{permission} PATTERN");
                principal.authorize(&self.action, required, |acl| acl.has_any(permission))?
            }
            RoutePolicy::AnyTopicWithHint(permission, patterns) => {
                let alternatives: Vec<_> = patterns
                    .iter()
                    .map(|pattern| format!("{permission} {pattern}"))
                    .collect();
                // The message supplies the outer quotes.
                let required = alternatives.join("' or '");
                principal.authorize(&self.action, required, |acl| acl.has_any(permission))?
            }
            RoutePolicy::AnyPermission(permissions) => {
                let first = permissions.first().unwrap_or(&Permission::Admin);
                principal.authorize(&self.action, format_args!("{first} PATTERN"), |acl| {
                    permissions
                        .iter()
                        .any(|permission| acl.has_any(*permission))
                })?
            }
            RoutePolicy::AllTopics(permission, topics) => {
                principal.authorize(&self.action, format_args!("{permission} {topics}"), |acl| {
                    Pattern::new(topics).is_ok_and(|topics| acl.has(permission, &topics))
                })?
            }
        };
        Ok(())
    }
}
