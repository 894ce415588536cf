//! Finds the credential in a request, and writes the cookie of a session. The authenticator validates the credential.
//!
//! | header or cookie | credential |
//! |---|---|
//! | `Authorization: Bearer …` | a key as `id.secret`, or an access token |
//! | `Authorization: Basic …` | a key, with its id as the user name |
//! | `Authorization: AWS4-HMAC-SHA256 …` | a signature that was made with a key |
//! | the cookie `aklight_CLUSTER[_PORT]` and `X-AKLight-Session: SECRET[.PORT]` | the token and the secret of a session |
//!
//! A browser sends a cookie to all ports of a host, and so to other web applications. The cookie is therefore valid
//! only together with the header, whose value the web UI keeps in its per-origin storage. The cookie is named after
//! the cluster and the web UI's port: otherwise a login to one broker would end the login to another on the same host.

use std::sync::Arc;

use aklight_auth::{
    AuthError, Credential, RequestSignature, SESSION_SECONDS, SIGV4_SCHEME, SignedRequest,
};
use aklight_store::Store;
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderName, header};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;

use super::body::header_text;
use super::problem::Problem;

const COOKIE_PREFIX: &str = "aklight_";

pub(super) const SESSION_HEADER: &str = "X-AKLight-Session";

/// The content of the header `Authorization`. This type has no `Debug`, so that a secret cannot reach a log.
pub(super) enum Authorization<'a> {
    Bearer(&'a str),
    Basic { id: String, secret: String },
    Signed(&'a str),
}

impl<'a> Authorization<'a> {
    /// Reads the header, if the request has one.
    pub(super) fn from_headers(headers: &'a HeaderMap) -> Result<Option<Self>, AuthError> {
        let Some(value) = headers.get(header::AUTHORIZATION) else {
            return Ok(None);
        };
        value
            .to_str()
            .ok()
            .and_then(Self::parse)
            .map(Some)
            .ok_or_else(|| {
                let text =
                    "the header Authorization is malformed: send Bearer and a key or a token";
                AuthError::Unauthorized(text.to_owned())
            })
    }

    fn parse(text: &'a str) -> Option<Self> {
        let (scheme, rest) = text.split_once(' ')?;
        let rest = rest.trim();
        if scheme.eq_ignore_ascii_case("Bearer") {
            Some(Self::Bearer(rest))
        } else if scheme.eq_ignore_ascii_case("Basic") {
            let pair = String::from_utf8(STANDARD.decode(rest).ok()?).ok()?;
            let (id, secret) = pair.split_once(':')?;
            Some(Self::Basic {
                id: id.to_owned(),
                secret: secret.to_owned(),
            })
        } else {
            (scheme == SIGV4_SCHEME).then_some(Self::Signed(rest))
        }
    }
}

/// Reads the signature of a request. `fields` comes from [`Authorization::Signed`].
pub(super) fn parse_signature(
    fields: &str,
    parts: &Parts,
    body: &[u8],
    public_url: Option<&str>,
) -> Result<RequestSignature, AuthError> {
    // A header value that is not UTF-8 is replaced by U+FFFD. If it were left out, an attacker could add such a value
    // to a signed header without breaking the signature.
    let text = |value| std::str::from_utf8(value).unwrap_or("\u{fffd}");
    let headers: Vec<_> = parts
        .headers
        .iter()
        .map(|(name, value)| (name.as_str(), text(value.as_bytes())))
        .collect();
    let method = parts.method.as_str();
    let path = parts.uri.path();
    let query = parts.uri.query().unwrap_or_default();
    let request = SignedRequest {
        method,
        path,
        query,
        headers: &headers,
        body,
    };

    let signature = RequestSignature::parse(fields, &request)?;
    let Some((_, public)) = public_url.and_then(|url| url.split_once("://")) else {
        return Ok(signature);
    };
    let (host, prefix) = public.split_at(public.find('/').unwrap_or(public.len()));
    let public_path = format!("{}{path}", prefix.trim_end_matches('/'));
    let replace_host = |&(name, value)| (name, if name == "host" { host } else { value });
    let public_headers: Vec<_> = headers.iter().map(replace_host).collect();
    let public_request = SignedRequest {
        path: &public_path,
        headers: &public_headers,
        ..request
    };
    let public_signature = RequestSignature::parse(fields, &public_request)?;
    Ok(signature.or_public(public_signature))
}

/// Marks a request that was signed for the broker's public URL.
#[derive(Clone, Copy)]
pub(super) struct SignedForPublicUrl;

/// Returns the session of a request that has both the cookie and the header. A starting broker does not know the
/// cookie's name yet. If a request has any AKLight cookie, such a broker tells the browser to try again, because status
/// 401 would make the web UI prompt for a login.
pub(super) fn find_session<'a>(
    headers: &'a HeaderMap,
    store: Option<&Arc<Store>>,
) -> Result<Option<Credential<'a>>, Problem> {
    // The header is split as bytes, because the cookies of other programs on the same host need not be UTF-8.
    let cookies = headers.get_all(header::COOKIE).into_iter();
    let cookies = cookies.flat_map(|header| header.as_bytes().split(|byte| *byte == b';'));
    let mut own_cookies = cookies.filter_map(|cookie| {
        std::str::from_utf8(cookie)
            .ok()?
            .trim()
            .strip_prefix(COOKIE_PREFIX)?
            .split_once('=')
    });
    let Some(store) = store else {
        if own_cookies.next().is_some() {
            return Err(Problem::starting());
        }
        return Ok(None);
    };
    let Some(value) = header_text(headers, SESSION_HEADER) else {
        return Ok(None);
    };

    let (secret, port) = match value.split_once('.') {
        Some((secret, port)) => (secret, port.parse().ok()),
        None => (value, None),
    };
    let name = cookie_name(store, port);
    Ok(own_cookies
        .find(|(cookie, _)| *cookie == name)
        .map(|(_, token)| Credential::Session { token, secret }))
}

/// Returns the name of a session's cookie, without [`COOKIE_PREFIX`].
fn cookie_name(store: &Store, port: Option<u16>) -> String {
    let cluster = store.cluster_name();
    match port {
        Some(port) => format!("{cluster}_{port}"),
        None => cluster,
    }
}

/// Returns the port in the `Origin` of a POST. `Host` is not used, because a proxy may replace it.
fn origin_port(headers: &HeaderMap) -> Option<u16> {
    let (_, port) = header_text(headers, header::ORIGIN)?.rsplit_once(':')?;
    port.parse().ok()
}

/// Returns the value for [`SESSION_HEADER`]. `headers` are those of the login request.
pub(super) fn session_header(headers: &HeaderMap, secret: &str) -> String {
    origin_port(headers).map_or_else(|| secret.to_owned(), |port| format!("{secret}.{port}"))
}

/// Returns the header that sets the cookie to the token of a session, or that removes the cookie.
pub(super) fn set_cookie(
    store: &Store,
    headers: &HeaderMap,
    token: Option<&str>,
    is_https: bool,
) -> [(HeaderName, String); 1] {
    let seconds = if token.is_some() { SESSION_SECONDS } else { 0 };
    let token = token.unwrap_or_default();
    let name = cookie_name(store, origin_port(headers));
    let secure = if is_https { "; Secure" } else { "" };
    let cookie = format!(
        "{COOKIE_PREFIX}{name}={token}; HttpOnly; SameSite=Strict; Path=/; Max-Age={seconds}{secure}"
    );
    [(header::SET_COOKIE, cookie)]
}
