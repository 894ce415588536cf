//! Protects against cross-site request forgery (CSRF) and DNS rebinding.
//!
//! A cross-site page can make a user's browser send requests to any address that the browser can reach.
//! So such a page can also reach this broker, from inside the user's network. Four checks prevent this:
//!
//! - Browsers state in `Sec-Fetch-Site` whether a request comes from a cross-site page. Such requests are rejected,
//!   even for a plain `<img>`. Browsers send this header only to `https` addresses and to `localhost`.
//! - Browsers name the page's `Origin` in every POST. The `Origin` must equal the `Host` or be a known name of the
//!   broker. The second case is needed because a reverse proxy may replace the `Host`.
//! - An attacker may let the name of their own site resolve to the broker's address (DNS rebinding). Then
//!   `Origin` and `Host` agree. So host names that a third party could own are rejected. The broker accepts
//!   IP addresses, names without a dot, names under reserved domains, the brokers' own names, the
//!   names in `--http-hosts`, and the host of `--public-url`. With authentication required, any name is accepted,
//!   because the attacker's page gets no cookie and so is not logged in.
//! - A POST must be JSON (see `body`), because a page can send a form or plain text to any address without a
//!   preflight request. The exceptions are a custom metric and the routes below `/messages`, which are made for
//!   `curl -d`. Browsers send the `Origin` with such a request too, so a cross-site page is still rejected.
//!
//! One GET has an effect: it receives messages from a queue. For an `<img>` with a plain `http` address, a browser
//! sends neither `Sec-Fetch-Site` nor `Origin`. So a browser must prove that such a request is intended
//! ([`check_receive`]).
//!
//! Programs other than browsers send neither `Sec-Fetch-Site` nor `Origin`. The assets of the web UI are exempt from
//! the checks, because they contain no data. So the web UI loads even if its data requests are rejected, and can show
//! the reason.
//!
//! The checks apply to logins, and to GET requests too. A browser adds the cookie of a session to the requests of every
//! page on the same host, whatever its port, so `SameSite=Strict` alone does not keep other local programs out.

use aklight_common::tls::BROKER_NAME;
use aklight_net::is_private_host;
use axum::http::{HeaderMap, header};

use super::body::header_text;
use super::problem::Problem;
use super::{HttpConfig, StoreCell};

/// The origins and host names from which requests are accepted.
pub(super) struct OriginPolicy {
    store_cell: StoreCell,
    /// The names in `--http-hosts`.
    hosts: Vec<String>,
    /// The host and port of `--public-url`.
    public_host: Option<String>,
    is_auth_disabled: bool,
}

impl OriginPolicy {
    pub(super) fn new(store_cell: StoreCell, config: &HttpConfig, is_auth_disabled: bool) -> Self {
        let url = config.public_url.as_deref();
        let public_host = url.and_then(|url| url.split_once("://")?.1.split('/').next());
        let hosts = config.hosts.clone();
        let public_host = public_host.map(str::to_owned);
        Self {
            store_cell,
            hosts,
            public_host,
            is_auth_disabled,
        }
    }

    /// Checks whether a request may read and change data. If not, returns the reason.
    pub(super) fn check(&self, headers: &HeaderMap) -> Result<(), Problem> {
        let text = |name: &str| header_text(headers, name);
        let host = text("host").unwrap_or_default();
        let site = text("sec-fetch-site");
        if !matches!(site, None | Some("same-origin" | "none")) {
            return Err(Problem::forbidden("refused: cross-site request"));
        }

        if let Some(origin) = text("origin") {
            let authority = origin
                .split_once("://")
                .map_or("", |(_, authority)| authority);
            let name = host_name(authority);
            // `Origin` normally equals `Host`, but a proxy may have changed `Host`. So two other kinds of origin are
            // accepted. The first is `--public-url`, or a name listed in `--http-hosts`. The second is a name that no
            // attacker can own (`is_trusted_host`); it is accepted only if `Sec-Fetch-Site` confirms that the request
            // is not from another site. Exception: with a cookie, a listed name does not count on another port, where
            // another program may run.
            let is_other_port = headers.contains_key(header::COOKIE)
                && host_name(host) != host
                && host_name(host).eq_ignore_ascii_case(name);
            let is_own = authority.eq_ignore_ascii_case(host)
                || self
                    .public_host
                    .as_ref()
                    .is_some_and(|public_host| authority.eq_ignore_ascii_case(public_host))
                || self.is_listed(name) && !is_other_port
                || site.is_some() && self.is_trusted_host(name);

            if authority.is_empty() || !is_own {
                return Err(Problem::forbidden(format!(
                    "refused: the request has the origin {origin}, but is addressed to {host}; if a reverse proxy is in front of this broker, start the broker with --http-hosts {name}"
                )));
            }
        }

        if !self.is_auth_disabled || self.is_trusted_host(host_name(host)) {
            return Ok(());
        }
        Err(Problem::forbidden(format!(
            "refused: this broker does not know the name {host}; use its address, or start it with --http-hosts {}",
            host_name(host)
        )))
    }

    /// Returns whether the host name belongs to a broker of this cluster, or is one that no attacker can register in
    /// the public DNS, such as an IP address or a name without a dot.
    fn is_trusted_host(&self, name: &str) -> bool {
        let is_own = |own: &str| host_name(own).eq_ignore_ascii_case(name);
        is_private_host(name)
            || name.eq_ignore_ascii_case(BROKER_NAME)
            || self.public_host.as_deref().is_some_and(is_own)
            || self.is_listed(name)
            || self
                .store_cell
                .get()
                .is_some_and(|store| store.addresses().iter().any(|address| is_own(address)))
    }

    /// Returns whether `--http-hosts` lists this name.
    fn is_listed(&self, name: &str) -> bool {
        self.hosts
            .iter()
            .any(|host| host_name(host).eq_ignore_ascii_case(name))
    }
}

/// Checks a request to a route that accepts any content type. [`OriginPolicy::check`] must have accepted the request.
///
/// `check` accepts every port of a name in `--http-hosts`, because a proxy may hide the port. The request may thus come
/// from another program's page on the same host. In case of doubt, this function requires JSON, which such a page
/// cannot send without a preflight request.
pub(super) fn check_form(headers: &HeaderMap) -> Result<(), Problem> {
    let text = |name: &str| header_text(headers, name);
    let authority = text("origin").and_then(|origin| Some(origin.split_once("://")?.1));
    let is_own = authority.is_none_or(|authority| {
        text("host").is_some_and(|host| host.eq_ignore_ascii_case(authority))
    }) || text("sec-fetch-site").is_some();
    let is_json = text("content-type")
        .is_some_and(|content_type| content_type.starts_with("application/json"));
    if is_own || is_json {
        return Ok(());
    }
    Err(Problem::forbidden(
        "refused: a page must send Content-Type: application/json to this address",
    ))
}

/// Checks that a GET which receives messages is intended. [`OriginPolicy::check`] must have accepted the request.
///
/// Every browser's `User-Agent` begins with `Mozilla/`. A cross-site page cannot change it, or add one of the
/// headers below, without a preflight request. A URL typed into the address bar is rejected too, because browsers may
/// prefetch it.
pub(super) fn check_receive(headers: &HeaderMap) -> Result<(), &'static str> {
    let text = |name| headers.get(name).map_or(&[][..], |value| value.as_bytes());
    let is_browser = text("user-agent").starts_with(b"Mozilla/")
        || headers.contains_key("sec-fetch-site")
        || headers.contains_key(header::COOKIE);

    // A browser may add a Basic credential by itself, but no other kind.
    let is_intended = text("sec-fetch-site") == b"same-origin"
        || text("authorization").starts_with(b"Bearer ")
        || headers.contains_key("x-aklight-take");
    if is_intended || !is_browser {
        return Ok(());
    }
    Err(
        "refused: this request consumes messages, and may be a link or a cross-site request: add the header X-AKLight-Take: 1",
    )
}

/// Returns the name or address in `host:port`, without the brackets of `[::1]:7070`.
fn host_name(host: &str) -> &str {
    if let Some((address, _)) = host.strip_prefix('[').and_then(|host| host.split_once(']')) {
        return address;
    }
    host.rsplit_once(':').map_or(host, |(name, _)| name)
}

#[cfg(test)]
mod tests {
    use axum::http::{HeaderName, StatusCode};

    use super::*;

    fn header_map(headers: &[(&'static str, &str)]) -> HeaderMap {
        let pairs = headers.iter();
        pairs
            .map(|(name, text)| (HeaderName::from_static(name), text.parse().expect("text")))
            .collect()
    }

    fn check(headers: &[(&'static str, &str)]) -> Option<StatusCode> {
        let hosts = vec!["mon.example.com".into()];
        let public_url = Some("http://localhost:7070".into());
        let config = HttpConfig {
            hosts,
            public_url,
            ..HttpConfig::default()
        };
        let policy = OriginPolicy::new(StoreCell::default(), &config, true);
        policy
            .check(&header_map(headers))
            .err()
            .map(|problem| problem.status)
    }

    #[test]
    fn publicly_registrable_host_is_rejected() {
        for host in [
            "127.0.0.1:7070",
            "[::1]:7070",
            "localhost:7070",
            "server",
            "nas.local:7070",
            "mon.example.com:7070",
            "Mon.Example.com",
        ] {
            assert_eq!(check(&[("host", host)]), None, "{host}");
        }
        for host in [
            "evil.com:7070",
            "localhost.evil.com",
            "127.0.0.1.nip.io:7070",
        ] {
            assert_eq!(
                check(&[("host", host)]),
                Some(StatusCode::FORBIDDEN),
                "{host}"
            );
        }
    }

    #[test]
    fn cross_site_request_is_rejected() {
        let host = ("host", "localhost:7070");
        assert_eq!(check(&[host, ("origin", "http://localhost:7070")]), None);
        for origin in ["http://evil.com", "null", "http://localhost:3000"] {
            assert!(check(&[host, ("origin", origin)]).is_some(), "{origin}");
        }

        // A browser sends no `Origin` header when it loads an image for a page, so `Sec-Fetch-Site` alone must decide.
        for (site, rejected) in [
            ("cross-site", true),
            ("same-site", true),
            ("same-origin", false),
            ("none", false),
        ] {
            assert_eq!(
                check(&[host, ("sec-fetch-site", site)]).is_some(),
                rejected,
                "{site}"
            );
        }
    }

    #[test]
    fn browser_receive_needs_proof_of_intent() {
        let is_allowed = |pairs: &[(&'static str, &str)]| check_receive(&header_map(pairs)).is_ok();
        let browser = ("user-agent", "Mozilla/5.0");
        assert!(is_allowed(&[("user-agent", "curl/8")]) && !is_allowed(&[browser]));
        for (header, is_proof) in [
            (("sec-fetch-site", "same-origin"), true),
            (("sec-fetch-site", "none"), false),
            (("authorization", "Bearer x"), true),
            (("authorization", "Basic x"), false),
            (("x-aklight-take", "1"), true),
        ] {
            assert_eq!(is_allowed(&[browser, header]), is_proof, "{header:?}");
        }
    }

    #[test]
    fn a_cookie_is_not_accepted_from_another_port() {
        let host = ("host", "mon.example.com:7070");
        let cookie = ("cookie", "aklight_a=b");
        assert!(check(&[host, cookie, ("origin", "http://mon.example.com:3000")]).is_some());
        assert_eq!(
            check(&[host, cookie, ("origin", "http://mon.example.com:7070")]),
            None
        );
    }

    #[test]
    fn a_proxy_may_rewrite_the_host_header() {
        let host = ("host", "127.0.0.1:7070");
        let is_rejected =
            |headers: &[(&'static str, &str)]| check(&[&[host], headers].concat()).is_some();
        assert!(!is_rejected(&[("origin", "https://mon.example.com")]));

        let same_origin = ("sec-fetch-site", "same-origin");
        assert!(!is_rejected(&[same_origin, ("origin", "http://localhost")]));
        assert!(
            is_rejected(&[same_origin, ("origin", "http://evil.com")]),
            "its name resolves to the proxy"
        );
        assert!(
            is_rejected(&[("origin", "http://192.168.1.5")]),
            "it may be a page on another host"
        );
    }
}
