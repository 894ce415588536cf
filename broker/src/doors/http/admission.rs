//! Decides whether a request reaches its handler. The checks apply to every route except those with `Needs::Nothing`.
//!
//! 1. The `guard` refuses requests from the pages of other sites.
//! 2. The gate checks the credential.
//! 3. The caller must have the right that the route needs, and must be within its limit of connections.
//! 4. The body is read, and the request counts towards the caller's rates.
//! 5. The request waits for its turn, because only a few slow requests may run at once.
//!
//! So a client without the right cannot make the broker parse a body, and does not delay other requests. A signed
//! request is the exception to this order: its body is read first, because the signature covers it.
//!
//! Every refusal of the first four steps is recorded in the audit log, under the method and the path of the route. The
//! path of the request is not recorded, because a client may have put a secret into it.

use std::sync::Arc;
use std::time::Duration;

use aklight_auth::{Attempt, Caller, Credential, Denial, Permission};
use aklight_common::Pattern;
use axum::body::Body;
use axum::extract::{ConnectInfo, DefaultBodyLimit, Request, State};
use axum::http::request::Parts;
use axum::http::{HeaderValue, Method, header};
use axum::middleware::Next;
use axum::response::Response;
use tokio::time::timeout;

use super::credential::{self, Authorization};
use super::limited::{Lease, Turn};
use super::problem::Problem;
use super::{Shared, body, guard, sqs};

/// How long the broker waits for the body of a refused request, in order to discard it. If a socket is closed with
/// unread bytes, the client may get a reset instead of the reason.
const DISCARD_WAIT: Duration = Duration::from_secs(1);

/// The credential and rights that a route requires if the broker is closed, that is, if clients must log in.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Needs {
    /// Nothing. The route reveals no data, and even pages of other sites may request it.
    Nothing,
    /// A password, a login link or a key. The route's handler checks this credential itself.
    Login,
    /// Any valid credential.
    Account,
    /// This permission for at least one topic. The store checks the specific topics of the request.
    SomeRight(Permission),
    /// One of these permissions for at least one topic or queue. The store checks the specific topics and queues.
    SomeRightOf(&'static [Permission]),
    /// This permission for all topics of a pattern.
    Right(Permission, &'static str),
}

/// The checks that a request must pass before it reaches the handler of one route.
#[derive(Clone)]
pub(super) struct Entrance {
    pub(super) shared: Shared,
    /// The method and the path of the route.
    pub(super) action: Arc<str>,
    pub(super) needs: Needs,
    pub(super) turn: Option<Turn>,
}

/// Passes an allowed request to its handler. Replies to any other request with the reason for its refusal.
pub(super) async fn enter(
    State(entrance): State<Entrance>,
    ConnectInfo(lease): ConnectInfo<Lease>,
    request: Request,
    next: Next,
) -> Response {
    let (mut head, mut content) = request.into_parts();
    let mut answer = match entrance.check(&lease, &mut head, &mut content).await {
        Ok(()) => {
            let mut request = Request::from_parts(head, content);
            // The body was read within this route's size limit. axum's extractors must not apply their own limit.
            DefaultBodyLimit::disable().apply(&mut request);
            let answer = next.run(request);
            entrance.shared.turns.run(entrance.turn, &lease, answer).await
        }
        Err(problem) => {
            drop(timeout(DISCARD_WAIT, body::discard(content)).await);
            sqs::refusal(&head.headers, problem)
        }
    };
    lease.release_body();
    // Answers must not be cached, because they depend on the caller, and some contain secrets.
    let headers = answer.headers_mut();
    headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    headers.insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    answer
}

impl Entrance {
    /// Checks a request, reads its body, and adds its caller to `head`.
    async fn check(
        &self,
        lease: &Lease,
        head: &mut Parts,
        content: &mut Body,
    ) -> Result<(), Problem> {
        let takes_forms = self.action.starts_with("POST /messages/");
        let judged = self.shared.guard.judge(&head.headers);
        let judged = judged
            .and_then(|()| if takes_forms { guard::judge_form(&head.headers) } else { Ok(()) });
        judged.inspect_err(|_| {
            let text = "the request comes from another site's page, or names an unknown host";
            self.shared.gate.refuse(
                lease.from(),
                &self.action,
                &Denial::Forbidden(text.to_owned()),
            );
        })?;
        if self.needs == Needs::Login {
            return body::read(content).await.map(drop);
        }
        let caller = self.identify(lease, head, content).await?;
        self.check_right(&caller)?;
        let turns = &self.shared.turns;
        turns.seat(self.turn, lease)?;
        lease.admit(&caller, &self.shared.known)?;
        caller.request(turns.read_body(self.turn, lease, content).await?.len() as u64)?;
        if head.method == Method::GET {
            // The body of a GET is dropped, so that it stops counting towards the limit on buffered bodies. No handler
            // reads that body, and the request may wait for minutes.
            *content = Body::empty();
            lease.release_body();
        }
        head.extensions.insert(caller);
        Ok(())
    }

    async fn identify(
        &self,
        lease: &Lease,
        head: &Parts,
        content: &mut Body,
    ) -> Result<Caller, Problem> {
        let (shared, from, action) = (&self.shared, lease.from(), &*self.action);
        if shared.gate.is_open() {
            let credential = match Authorization::of(&head.headers) {
                Ok(Some(Authorization::Bearer(text))) => Credential::of(text),
                _ => Credential::None,
            };
            return Ok(shared.admit(&Attempt { credential, from, action }).await?);
        }
        let refuse = |denial: &Denial| shared.gate.refuse(from, action, denial);
        let session = credential::session(&head.headers, shared.started.get())?;
        let authorization = Authorization::of(&head.headers).inspect_err(refuse)?;
        let signature;
        let credential = match (&authorization, session) {
            // A session takes precedence over Basic credentials, because those may be the password for a proxy
            // in front of the broker.
            (None | Some(Authorization::Basic { .. }), Some(session)) => session,
            (None, None) => Credential::None,
            (Some(Authorization::Basic { id, secret }), None) => Credential::Key { id, secret },
            (Some(Authorization::Bearer(text)), _) => Credential::of(text),
            (Some(Authorization::Signed(fields)), _) => {
                let bytes = shared.turns.read_body(self.turn, lease, content).await?;
                signature = credential::signature(fields, head, &bytes).inspect_err(refuse)?;
                Credential::Signed(&signature)
            }
        };
        Ok(shared.admit(&Attempt { credential, from, action }).await?)
    }

    fn check_right(&self, caller: &Caller) -> Result<(), Denial> {
        match self.needs {
            Needs::Nothing | Needs::Login | Needs::Account => return Ok(()),
            Needs::SomeRight(permission) => {
                let needs = format_args!("{permission} PATTERN");
                caller.check(&self.action, needs, |rights| rights.has_some(permission))?
            }
            Needs::SomeRightOf(permissions) => {
                let first = permissions.first().unwrap_or(&Permission::Admin);
                caller.check(&self.action, format_args!("{first} PATTERN"), |rights| {
                    permissions.iter().any(|permission| rights.has_some(*permission))
                })?
            }
            Needs::Right(permission, topics) => {
                caller.check(&self.action, format_args!("{permission} {topics}"), |rights| {
                    Pattern::new(topics).is_ok_and(|topics| rights.has(permission, &topics))
                })?
            }
        };
        Ok(())
    }
}
