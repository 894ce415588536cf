//! Tests HTTP authentication and authorization. The first test is generated from the table of routes, so it also
//! covers every route that is added later.

use std::assert_matches;
use std::collections::{BTreeMap, BTreeSet};
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::path::Path;

use aklight_auth::{ClusterSecrets, SECRET_FILE};
use aklight_http::{Route, RoutePolicy, routes};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use nix::sys::signal::Signal;
use serde_json::{Value, json};

use crate::support::auth::{invalid_tokens, read_secrets, token_of};
use crate::support::{BrokerProcess, file_contains, send_raw, start_broker, wait_until};

// These lists repeat part of the table of routes on purpose: no route can become public unless this file changes too.
const PUBLIC_ROUTES: [&str; 12] = [
    AGENT_FILE,
    "GET /ping/{*token}",
    "POST /ping/{*token}",
    "GET /",
    "GET /page/{*name}",
    "GET /openapi.json",
    "GET /docs",
    "GET /docs/{name}",
    "GET /livez",
    "GET /readyz",
    "GET /.well-known/jwks.json",
    "GET /auth/ca.pem",
];
/// The brokers of these tests have no agents to hand out.
const AGENT_FILE: &str = "GET /agent/{name}";
const LOGINS: [&str; 4] = [
    "POST /oauth/token",
    "POST /auth/login",
    "POST /auth/link",
    "POST /auth/password",
];
const ANY_ACCOUNT_ROUTES: [&str; 7] = [
    "GET /api/server",
    "GET /api/agent-upgrade",
    "GET /cluster",
    "GET /auth/me",
    "POST /auth/logout",
    "GET /auth/sessions",
    "DELETE /auth/sessions/{id}",
];

/// A viewer reaches the handlers of these routes, because every account may use the consumer ids that begin with its
/// name.
const CONSUMER_CHANGES: [&str; 3] = [
    "POST /messages/consumers/{id}/rewind",
    "POST /messages/consumers/{id}/reset",
    "DELETE /messages/consumers/{id}",
];
/// This GET has an effect, so it is not for viewers.
const RECEIVE: &str = "GET /messages/messages/queue/{name}";

const PASSWORD: &str = "canary-in-the-mine";
const JSON: &str = "Content-Type: application/json\r\n";

struct HttpResponse {
    status: u16,
    head: String,
    text: String,
}

impl HttpResponse {
    fn json(&self) -> Value {
        serde_json::from_str(&self.text).unwrap_or_else(|_| panic!("no JSON: {}", self.text))
    }

    fn field(&self, name: &str) -> String {
        let value = self.json()[name].as_str().map(str::to_owned);
        value.unwrap_or_else(|| panic!("no {name}: {}", self.text))
    }

    fn header(&self, name: &str) -> Option<&str> {
        self.head
            .lines()
            .find_map(|line| line.strip_prefix(name)?.strip_prefix(": "))
    }

    /// Returns the headers with which the web UI would present the session of this response.
    fn cookie(&self) -> String {
        format!(
            "X-AKLight-Session: {}\r\n{}",
            self.field("session_secret"),
            self.bare_cookie()
        )
    }

    /// Returns the header that a browser sends to every port of the host.
    fn bare_cookie(&self) -> String {
        let cookie = self
            .header("set-cookie")
            .and_then(|cookie| cookie.split(';').next());
        format!(
            "Cookie: other=1; aklight_other=x; {}\r\n",
            cookie.expect("a cookie")
        )
    }

    #[track_caller]
    fn expect_status(self, status: u16) -> Self {
        assert_eq!(self.status, status, "{}", self.text);
        self
    }
}

/// A broker with its data directory.
struct TestBroker {
    broker: BrokerProcess,
    dir: tempfile::TempDir,
}

impl TestBroker {
    fn start(flags: &[&str]) -> Self {
        let (dir, broker) = start_broker(flags);
        Self { broker, dir }
    }

    fn with_auth() -> Self {
        Self::start(&["--require-auth"])
    }

    fn secrets(&self) -> ClusterSecrets {
        read_secrets(self.dir.path())
    }

    fn root(&self) -> String {
        bearer(&self.secrets().key("root", 0))
    }

    fn send(&self, text: &str) -> BufReader<TcpStream> {
        BufReader::new(send_raw(self.broker.http, text))
    }

    /// Sends a request such as `GET /livez`.
    fn raw(&self, request: &str, headers: &str, body: &str) -> HttpResponse {
        let length = body.len();
        let mut response = String::new();
        self.send(&format!(
            "{request} HTTP/1.1\r\nHost: x\r\nConnection: close\r\n{headers}Content-Length: {length}\r\n\r\n{body}"
        ))
        .read_to_string(&mut response)
        .expect("a response");

        let (head, text) = response.split_once("\r\n\r\n").expect("a head");
        let status = head[9..12].parse().expect("a status");
        HttpResponse {
            status,
            head: head.to_owned(),
            text: text.to_owned(),
        }
    }

    fn request(&self, request: &str, headers: &str) -> HttpResponse {
        self.raw(request, headers, "")
    }

    fn request_json(&self, request: &str, headers: &str, body: Value) -> HttpResponse {
        self.raw(request, &format!("{headers}{JSON}"), &body.to_string())
    }

    /// Creates a key, and returns it as `id.secret`.
    fn create_key(&self, id: &str, permissions: &[&str]) -> String {
        let key = json!({"id": id, "permissions": permissions});
        self.request_json("POST /auth/keys", &self.root(), key)
            .expect_status(201)
            .field("key")
    }

    /// Creates a user, and returns the response to a login with a session.
    fn create_user(&self, name: &str, permissions: &[&str]) -> HttpResponse {
        let user = json!({"username": name, "password": PASSWORD, "permissions": permissions});
        self.request_json("POST /auth/register", &self.root(), user)
            .expect_status(201);
        self.log_in(name, PASSWORD).expect_status(200)
    }

    fn log_in(&self, name: &str, password: &str) -> HttpResponse {
        let login = json!({"username": name, "password": password, "session": true});
        self.request_json("POST /auth/login", "", login)
    }

    fn post_metric(&self, name: &str) {
        self.raw(&format!("POST /metrics/{name}"), &self.root(), "1")
            .expect_status(200);
    }

    fn link_token(&self, name: &str) -> String {
        let link = self.request_json("POST /auth/links", &self.root(), json!({"username": name}));
        link.expect_status(200)
            .field("link")
            .split_once("/#login=")
            .expect("a link")
            .1
            .to_owned()
    }

    fn audit(&self) -> Vec<Value> {
        let response = self.request("GET /api/records?match=$SYS/audit&limit=1000", &self.root());
        let response = response.expect_status(200).json()["records"]
            .as_array()
            .cloned()
            .expect("records");
        response
            .into_iter()
            .map(|record| record["payload"].clone())
            .collect()
    }

    fn wait_for_audit(&self, account: &str, action: &str, allowed: bool) {
        wait_until(action, || {
            self.audit().iter().any(|entry| {
                entry["account"] == account
                    && entry["action"] == action
                    && entry["allowed"] == allowed
            })
        });
    }
}

fn bearer(text: &str) -> String {
    format!("Authorization: Bearer {text}\r\n")
}

fn basic(key: &str) -> String {
    let (id, secret) = key.rsplit_once('.').expect("a key");
    format!(
        "Authorization: Basic {}\r\n",
        STANDARD.encode(format!("{id}:{secret}"))
    )
}

/// Whether the route is a query of the Prometheus API, or the preview of a rule. Such a route only reads, even if its
/// method is POST.
fn is_query(route: &Route) -> bool {
    route.path.starts_with("/api/v1/") && route.path != "/api/v1/write"
        || route.path == "/api/alerts/preview"
}

fn route_name(route: &Route) -> String {
    format!("{} {}", route.method, route.path)
}

/// Returns headers with credentials that must get status 401. All of them claim to be an administrator's.
fn invalid_credentials(fixture: &TestBroker) -> Vec<(&'static str, String)> {
    let root = fixture.root();
    let foreign = ClusterSecrets::random().key("root", 0);
    let deleted_user = fixture.create_user("gone", &["admin"]);
    let deleted = fixture.create_key("deleted", &["admin"]);
    fixture
        .request("DELETE /auth/users/gone", &root)
        .expect_status(200);
    fixture
        .request("DELETE /auth/keys/deleted", &root)
        .expect_status(200);

    let ada = fixture.create_user("ada", &["admin"]);
    let cookie = ada.cookie();
    let session = cookie.trim().rsplit_once('=').expect("a token").1;
    let now = jiff::Timestamp::now()
        .strftime("%Y%m%dT%H%M%SZ")
        .to_string();
    let signed = format!(
        "X-Amz-Date: {now}\r\nAuthorization: AWS4-HMAC-SHA256 Credential=root/{}/r/s/aws4_request, SignedHeaders=host, Signature=00\r\n",
        &now[..8]
    );
    let tokens = invalid_tokens(&fixture.secrets())
        .into_iter()
        .map(|(case, token)| (case, bearer(&token)));
    let others = [
        ("nothing", String::new()),
        ("a key of another cluster", bearer(&foreign)),
        ("the same as Basic", basic(&foreign)),
        ("a wrong signature", signed),
        (
            "an unknown scheme",
            "Authorization: Digest x\r\n".to_owned(),
        ),
        (
            "a deleted user's token",
            bearer(&deleted_user.field("access_token")),
        ),
        ("a deleted user's cookie", deleted_user.cookie()),
        ("a deleted key", bearer(&deleted)),
        ("a password as Basic", basic(&format!("ada.{PASSWORD}"))),
        ("a link's token", bearer(&fixture.link_token("ada"))),
        ("a cookie's token", bearer(session)),
        (
            "an access token as a cookie",
            cookie.replace(session, &ada.field("access_token")),
        ),
    ];
    tokens.chain(others).collect()
}

#[test]
fn invalid_credentials_are_rejected_and_audited() {
    // Each group of 45 routes gets a new broker. A broker records at most 1,000 rejections of one address in an hour,
    // and each route causes about 19.
    routes().chunks(45).for_each(assert_auth_required);
}

fn assert_auth_required(routes: &[Route]) {
    let fixture = TestBroker::with_auth();
    let invalid = invalid_credentials(&fixture);
    let no_permissions = fixture.create_key("nothing", &[]);
    let viewer = fixture.create_key("viewer", &["viewer"]);
    let cross_site = format!("{}Sec-Fetch-Site: same-site\r\n", fixture.root());
    let mut rejected: BTreeMap<String, usize> = BTreeMap::new();
    for route in routes {
        let action = route_name(route);
        let request = action
            .replace("{*name}", "{name}")
            .replace("{name}", "main.js")
            .replace(['{', '*', '}'], "");
        if PUBLIC_ROUTES.contains(&action.as_str()) {
            assert_eq!(route.policy, RoutePolicy::Public);
            let is_missing = action == AGENT_FILE || route.path.starts_with("/ping/");
            let status = if is_missing { 404 } else { 200 };
            fixture.request(&request, "").expect_status(status);
            continue;
        }

        let mut attempts = vec![("a cross-site request", cross_site.clone(), 403)];
        if !LOGINS.contains(&action.as_str()) {
            attempts.extend(
                invalid
                    .iter()
                    .map(|(case, headers)| (*case, headers.clone(), 401)),
            );
            if ANY_ACCOUNT_ROUTES.contains(&action.as_str()) {
                let response = fixture.request(&request, &bearer(&no_permissions));
                assert_matches!(response.status, 200 | 404);
            } else {
                attempts.push(("a key without permissions", bearer(&no_permissions), 403));
                let changes = route.method != "GET"
                    && !CONSUMER_CHANGES.contains(&action.as_str())
                    && !is_query(route)
                    || action == RECEIVE;
                if changes || route.path.starts_with("/auth/") {
                    attempts.push(("a viewer", bearer(&viewer), 403));
                }
            }
        }

        rejected.insert(action, attempts.len());
        for (case, headers, status) in attempts {
            // The query and the body are not valid. The rejection must come before they are parsed.
            let response = fixture.raw(&format!("{request}?wrong"), &headers, "{");
            assert_eq!(
                response.status, status,
                "{request} with {case}: {}",
                response.text
            );
            assert_eq!(
                response.header("www-authenticate"),
                (status == 401).then_some("Bearer")
            );
            assert!(!response.field("error").is_empty());
        }
    }

    // Entries are written in order, so this one comes after all others.
    fixture.create_key("last", &[]);
    fixture.wait_for_audit("root", "see the secret of the key last", true);
    let mut recorded = BTreeMap::new();
    for entry in fixture
        .audit()
        .iter()
        .filter(|entry| entry["allowed"] == false)
    {
        *recorded
            .entry(entry["action"].as_str().expect("an action").to_owned())
            .or_default() += 1;
    }

    let ends_a_session = rejected.contains_key("DELETE /auth/sessions/{id}");
    assert_eq!(
        recorded.remove("end a session"),
        ends_a_session.then_some(1)
    );
    assert_eq!(recorded, rejected);
}

#[test]
fn unauthenticated_clients_cannot_flood_the_audit_log() {
    let fixture = TestBroker::with_auth();
    let viewer = fixture.create_key("viewer", &["viewer"]);
    (0..1020).for_each(|_| _ = fixture.request("GET /auth/me", "").expect_status(401));
    fixture
        .request("GET /auth/users", &bearer(&viewer))
        .expect_status(403);

    let mut client = fixture.broker.connect();
    assert_eq!(
        client.request(&format!("AUTH|{}", fixture.secrets().key("root", 0))),
        "OK"
    );

    wait_until("the refusal is recorded", || {
        client.listing("LAST|$SYS/audit")[0].contains("GET /auth/users")
    });
}

#[test]
fn only_a_few_long_bodies_are_read_before_their_signatures_are_checked() {
    let fixture = TestBroker::with_auth();
    // The broker responds to `Expect` when it begins to read the body.
    let begin = |credential: &str| {
        let head = "POST /v1/metrics HTTP/1.1\r\nHost: x\r\nExpect: 100-continue\r\n";
        let mut lines = fixture
            .send(&format!(
                "{head}{credential}Content-Length: 3000000\r\n\r\n"
            ))
            .lines();
        assert_eq!(
            lines.next().expect("a line").expect("read"),
            "HTTP/1.1 100 Continue"
        );
        lines
    };

    let signed = "Authorization: AWS4-HMAC-SHA256 x\r\n";
    let _authenticated: Vec<_> = (0..9).map(|_| begin(&fixture.root())).collect();
    let _unauthenticated: Vec<_> = (0..4).map(|_| begin(signed)).collect();

    // The fifth times out waiting for a permit. The broker reads its body only to discard it.
    let rejected = begin(signed).skip(1).map(|line| line.expect("read"));
    let head: Vec<_> = rejected.take_while(|line| !line.is_empty()).collect();
    assert!(
        head[0].contains("503") && head.contains(&"retry-after: 1".to_owned()),
        "{head:?}"
    );
}

#[test]
fn an_sqs_client_is_rejected_in_its_own_protocol() {
    let fixture = TestBroker::with_auth();
    let sender = bearer(&fixture.create_key("sender", &["write $queue/jobs"]));
    let queue = r#"{"QueueName":"jobs","QueueUrl":"jobs"}"#;
    let send_action = |credential: &str, action: &str| {
        fixture.raw(
            "POST /",
            &format!("{credential}X-Amz-Target: AmazonSQS.{action}\r\n"),
            queue,
        )
    };
    send_action(&sender, "CreateQueue").expect_status(200);

    for (credential, code) in [("", "InvalidClientTokenId"), (&sender, "AccessDenied")] {
        let response = send_action(credential, "ReceiveMessage").expect_status(403);
        assert_eq!(
            response.header("x-amzn-query-error"),
            Some(&*format!("{code};Sender"))
        );
        assert_eq!(
            response.field("__type"),
            format!("com.amazonaws.sqs#{code}")
        );
    }
}

#[test]
fn login_routes_reject_other_kinds_of_credentials() {
    let fixture = TestBroker::with_auth();
    let tokens = invalid_tokens(&fixture.secrets());
    let grant = "grant_type=client_credentials";
    let valid = token_of(&fixture.secrets(), 800);
    fixture
        .request("GET /auth/me", &bearer(&valid))
        .expect_status(200);

    let old = fixture.secrets().login_link("", 1).replace("/#login=", "");
    for token in tokens.iter().map(|(_, token)| token).chain([&valid, &old]) {
        fixture
            .request_json("POST /auth/link", "", json!({ "token": token }))
            .expect_status(401);
    }

    let invalid = invalid_credentials(&fixture);
    for headers in invalid
        .iter()
        .map(|(_, headers)| headers)
        .chain([&bearer(&valid)])
    {
        let response = fixture
            .raw("POST /oauth/token", headers, grant)
            .expect_status(401);
        assert_eq!(response.field("error"), "invalid_client");
    }

    let unknown = fixture.log_in("gone", PASSWORD).expect_status(401);
    assert_eq!(
        fixture
            .log_in("ada", "not the password")
            .expect_status(401)
            .text,
        unknown.text
    );

    let change = json!({"username": "ada", "password": "wrong", "new_password": "long enough"});
    fixture
        .request_json("POST /auth/password", &fixture.root(), change)
        .expect_status(401);
    let expected = [
        ("log in with a link", tokens.len() + 2),
        ("POST /oauth/token", invalid.len() + 1),
        ("log in with a password", 3),
    ];
    wait_until("all refusals are recorded", || {
        let audit = fixture.audit();
        expected.iter().all(|(action, count)| {
            let rejections = audit.iter().filter(|entry| entry["allowed"] == false);
            rejections
                .filter(|entry| entry["action"] == *action)
                .count()
                == *count
        })
    });
}

#[test]
fn openapi_lists_every_route_and_marks_public_ones() {
    let document = TestBroker::with_auth()
        .request("GET /openapi.json", "")
        .expect_status(200)
        .json();
    let is_public = |operation: &Value| operation["security"] == json!([]);
    let mut documented = BTreeSet::new();
    for (path, methods) in document["paths"].as_object().expect("paths") {
        for (method, operation) in methods.as_object().expect("methods") {
            assert!(
                operation["summary"].is_string(),
                "{method} {path} has no summary"
            );
            let has_401 = operation["responses"]["401"].is_object();
            assert!(is_public(operation) || has_401, "{method} {path}");
            documented.insert((
                format!("{} {path}", method.to_uppercase()),
                is_public(operation),
            ));
        }
    }

    let routes = routes().into_iter().map(|route| {
        let is_public = matches!(route.policy, RoutePolicy::Public | RoutePolicy::Login);
        (route_name(&route).replace("{*", "{"), is_public)
    });
    assert_eq!(documented, routes.collect());

    let forbidden = &document["paths"]["/fault"]["post"]["responses"]["403"]["description"];
    assert!(
        forbidden
            .as_str()
            .is_some_and(|text| text.contains("`admin #`")),
        "{forbidden}"
    );

    for rest in document.to_string().split("\"$ref\":\"#").skip(1) {
        let (reference, _) = rest.split_once('"').expect("a whole text");
        assert!(
            document.pointer(reference).is_some(),
            "{reference} is not defined"
        );
    }
}

#[test]
fn a_key_works_as_bearer_as_basic_and_for_a_token() {
    let fixture = TestBroker::with_auth();
    let key = fixture.create_key("scraper@home", &["viewer"]);
    let encoded = key.replace('@', "%40");
    let (id, secret) = encoded.rsplit_once('.').expect("a key");
    let token = |headers: &str, form: &str| fixture.raw("POST /oauth/token", headers, form);
    let grant = "grant_type=client_credentials";
    let by_basic = token(&basic(&encoded), grant).expect_status(200);
    let by_form = token(
        "",
        &format!("client_id={id}&client_secret={secret}&{grant}"),
    )
    .expect_status(200);
    assert_eq!(by_form.header("cache-control"), Some("no-store"));

    let tokens = [by_basic, by_form].map(|response| bearer(&response.field("access_token")));
    for headers in [bearer(&key), basic(&key)].iter().chain(&tokens) {
        assert_eq!(
            fixture.request("GET /auth/me", headers).field("name"),
            "scraper@home"
        );
    }
    let invalid = token(&basic(&key), "grant_type=password").expect_status(400);
    assert_eq!(invalid.field("error"), "unsupported_grant_type");
}

#[test]
fn a_key_that_renews_itself_receives_its_new_secret() {
    let fixture = TestBroker::with_auth();
    let old = bearer(&fixture.create_key("ops", &["admin"]));
    let new = fixture
        .request_json("PATCH /auth/keys/ops", &old, json!({"renew": true}))
        .field("key");
    fixture.request("GET /auth/me", &old).expect_status(401);
    assert_eq!(
        fixture
            .request("GET /auth/keys/ops", &bearer(&new))
            .field("key"),
        new
    );
}

#[test]
fn a_link_opens_one_session_and_a_logout_ends_it() {
    let fixture = TestBroker::start(&["--require-auth", "--public-url", "https://mon.example.com"]);
    let link = fixture
        .request_json("POST /auth/links", &fixture.root(), json!({}))
        .field("link");
    let token = link
        .strip_prefix("https://mon.example.com/#login=")
        .expect("the public URL");
    let origin = "Origin: https://mon.example.com\r\n";
    let use_link = || fixture.request_json("POST /auth/link", origin, json!({ "token": token }));
    let login = use_link().expect_status(200);
    use_link().expect_status(401);

    let cookie = login.cookie();
    let set = login.header("set-cookie").expect("a cookie");
    let cluster = fixture.request("GET /cluster", &cookie).field("cluster");
    assert!(set.starts_with(&format!("aklight_{cluster}=")), "{set}");
    assert!(
        set.ends_with("; HttpOnly; SameSite=Strict; Path=/; Max-Age=2592000; Secure"),
        "{set}"
    );

    fixture
        .request("GET /auth/me", &format!("{cookie}{}", basic("of-a.proxy")))
        .expect_status(200);
    let cross_site = format!("{cookie}Origin: http://x:3000\r\n");
    fixture
        .request("POST /auth/logout", &cross_site)
        .expect_status(403);

    let bob = fixture.create_user("bob", &["viewer"]).cookie();
    let sessions = |cookie: &str| fixture.request("GET /auth/sessions", cookie).json();
    assert_eq!(sessions(&cookie).as_array().map(Vec::len), Some(2));
    assert_eq!(sessions(&bob).as_array().map(Vec::len), Some(1));

    let end = |of: &str, by: &str| {
        let id = fixture.request("GET /auth/me", of).field("session");
        fixture.request(&format!("DELETE /auth/sessions/{id}"), by)
    };
    end(&cookie, &bob).expect_status(404);
    end(&bob, &cookie).expect_status(200);
    fixture.request("GET /auth/me", &bob).expect_status(401);

    let logout = fixture
        .request_json("POST /auth/logout", &cookie, json!({}))
        .expect_status(200);
    assert!(
        logout
            .header("set-cookie")
            .is_some_and(|set| set.contains("Max-Age=0"))
    );
    fixture.request("GET /auth/me", &cookie).expect_status(401);
}

#[test]
fn a_new_password_ends_sessions_and_tokens() {
    let fixture = TestBroker::with_auth();
    let old = fixture.create_user("ada", &["viewer"]);
    assert!(
        !old.header("set-cookie")
            .expect("a cookie")
            .contains("Secure")
    );

    let change = json!({"username": "ada", "password": PASSWORD, "new_password": "another one"});
    fixture
        .request_json("POST /auth/password", "", change)
        .expect_status(200);
    fixture
        .request("GET /auth/me", &old.cookie())
        .expect_status(401);
    fixture
        .request("GET /auth/me", &bearer(&old.field("access_token")))
        .expect_status(401);
    fixture.log_in("ada", PASSWORD).expect_status(401);
    fixture.log_in("ada", "another one").expect_status(200);
}

#[test]
fn logins_are_limited_however_a_name_is_spelled() {
    let fixture = TestBroker::start(&["--require-auth", "--max-logins", "2"]);
    fixture.create_user("ada", &["viewer"]);
    fixture.log_in(" ADA", "a wrong guess").expect_status(401);
    let rejected = fixture.log_in("Ada\t", PASSWORD).expect_status(429);
    assert!(
        rejected
            .header("retry-after")
            .is_some_and(|wait| wait.parse::<u32>().is_ok())
    );
    fixture.log_in("bob", PASSWORD).expect_status(401);
}

/// Reads lines until one contains `text`, and returns it.
fn read_until(reader: &mut BufReader<TcpStream>, text: &str) -> String {
    let mut lines = reader.lines().map_while(Result::ok);
    lines
        .find(|line| line.contains(text))
        .unwrap_or_else(|| panic!("no line with {text}"))
}

#[test]
fn a_stream_shows_what_may_be_read_and_ends_when_its_key_is_deleted() {
    let fixture = TestBroker::with_auth();
    let key = bearer(&fixture.create_key("shop", &["read metrics/shop/#"]));
    let mut stream = fixture.send(&format!(
        "GET /messages/messages/topic/%23 HTTP/1.1\r\nHost: x\r\n{key}\r\n"
    ));
    read_until(&mut stream, "event: hello");
    fixture.post_metric("hidden/a");
    fixture.post_metric("shop/a");

    let records = read_until(&mut stream, "\"topic\"");
    assert!(
        records.contains("metrics/shop/a") && !records.contains("hidden"),
        "{records}"
    );

    fixture
        .request("DELETE /auth/keys/shop", &fixture.root())
        .expect_status(200);
    assert_eq!(read_until(&mut stream, "event: "), "event: cut");
    assert!(read_until(&mut stream, "data: ").contains("deleted"));
    fixture.wait_for_audit("shop", "stay connected", false);
}

#[test]
fn one_account_cannot_take_all_event_streams() {
    // With so few open files, a broker has the minimum of 32 connections for messaging.
    let dir = tempfile::tempdir().expect("a directory");
    let broker = BrokerProcess::start_with_fd_limit(dir.path(), &["--require-auth"], 1024);
    let fixture = TestBroker { broker, dir };
    let [hog, shop] = ["hog", "shop"].map(|name| bearer(&fixture.create_key(name, &["read a"])));
    let open = |key: &str, expected: &str| {
        let mut stream = fixture.send(&format!(
            "GET /messages/messages/topic/a HTTP/1.1\r\nHost: x\r\n{key}\r\n"
        ));
        let status_line = read_until(&mut stream, "HTTP/1.1");
        assert!(status_line.contains(expected), "{status_line}");
        stream
    };

    let mut streams: Vec<_> = (0..22).map(|_| open(&hog, "200")).collect();
    open(&hog, "429");
    streams.push(open(&shop, "200"));

    // `root` has no quota, so it can take the remaining connections.
    let root = fixture.root();
    while streams.len() < 32 {
        streams.push(open(&root, "200"));
    }
    open(&root, "503");
    fixture.request("GET /livez", "").expect_status(200);
}

#[test]
fn a_scrape_shows_what_may_be_read() {
    let fixture = TestBroker::with_auth();
    for name in [
        "mine/web/cpu",
        "mine/web/state",
        "theirs/web/cpu",
        "theirs/web/state",
    ] {
        fixture.post_metric(&format!("docker/{name}"));
    }

    let scrape = |id, permission| {
        fixture.request(
            "GET /metrics",
            &bearer(&fixture.create_key(id, &[permission])),
        )
    };
    let visible = |text: &str| {
        ["\"mine\"", "\"theirs\"", "aklight_build"].map(|fragment| text.contains(fragment))
    };
    assert_eq!(visible(&scrape("all", "read #").text), [true; 3]);
    assert_eq!(
        visible(&scrape("one", "read metrics/docker/mine/#").text),
        [true, false, false]
    );
    assert_eq!(
        visible(&scrape("jobs", "read jobs/status/a").expect_status(200).text),
        [false; 3]
    );

    scrape("none", "read shop/#").expect_status(403);
    let narrow = bearer(&fixture.create_key("narrow", &["read metrics/#"]));
    fixture
        .request("GET /debug/events", &narrow)
        .expect_status(403);
}

#[test]
fn user_actions_are_attributed_and_never_partly_applied() {
    let fixture = TestBroker::with_auth();
    let ada = fixture.create_user("ada", &["admin"]).cookie();
    let action = json!({"action": "acknowledge", "rule": "cpu", "match": "#", "by": "bob"});
    fixture
        .request_json("POST /api/alerts/actions", &ada, action)
        .expect_status(200);

    let stored = fixture
        .request("GET /api/last?match=actions/alerts", &ada)
        .json();
    assert_eq!(stored["records"][0]["payload"]["by"], "ada");

    fixture.wait_for_audit("ada", "act on alerts: acknowledge cpu for #", true);

    // Each of these keys lacks one of the permissions that it takes to forget a consumer.
    let id = ["consumer *", "write metrics/a"];
    let topic = ["write consumers/#"];
    let id = bearer(&fixture.create_key("id", &id));
    let topic = bearer(&fixture.create_key("topic", &topic));
    let forget = |by: &str| fixture.request_json("POST /api/forget", by, json!({"consumer": "c1"}));
    forget(&id).expect_status(403);
    forget(&topic).expect_status(403);
    let no_read = bearer(&fixture.create_key("no-read", &["consumer *", "write consumers/#"]));
    forget(&no_read).expect_status(403);
    let no_write = bearer(&fixture.create_key("no-write", &["read #"]));
    let refusal = forget(&no_write).expect_status(403).field("error");
    assert!(
        refusal.ends_with("'write info/docker/+' or 'write consumers/+'"),
        "{refusal}"
    );
    fixture
        .raw("POST /metrics/b", &id, "not a number")
        .expect_status(403);

    let stored = fixture
        .request("GET /api/last?match=consumers/c1", &ada)
        .json();
    assert_eq!(stored["records"], json!([]));

    forget(&ada).expect_status(200);
    fixture.wait_for_audit("ada", "forget consumers/c1", true);
    assert!(!fixture.audit().iter().any(|entry| {
        entry["account"] == "id"
            && entry["action"]
                .as_str()
                .is_some_and(|action| action.starts_with("forget"))
    }));
}

#[test]
fn an_account_cannot_grant_permissions_that_it_lacks() {
    let fixture = TestBroker::with_auth();
    let shop = bearer(&fixture.create_key("shop", &["admin shop/#", "read shop/#"]));
    fixture.create_user("ada", &["admin"]);
    let key = |permissions| {
        fixture.request_json(
            "POST /auth/keys",
            &shop,
            json!({"id": "k", "permissions": [permissions]}),
        )
    };
    key("read #").expect_status(403);
    key("write shop/a").expect_status(403);
    key("reed shop/a").expect_status(400);
    key("read shop/a").expect_status(201);
    key("read shop/a").expect_status(409);

    for (request, body) in [
        ("POST /auth/register", json!({"username": "a-viewer"})),
        ("PATCH /auth/keys/shop", json!({"permissions": ["admin"]})),
        ("PATCH /auth/keys/producer", json!({"renew": true})),
        ("GET /auth/keys/producer", json!({})),
        ("PATCH /auth/users/ada", json!({"password": "taken over"})),
        ("DELETE /auth/users/ada", json!({})),
        ("POST /auth/links", json!({"username": "ada"})),
        ("POST /auth/links", json!({"username": "root"})),
        ("POST /cluster/remove", json!({"id": 1})),
    ] {
        assert_eq!(
            fixture.request_json(request, &shop, body).status,
            403,
            "{request}"
        );
    }
    assert_eq!(fixture.request("GET /auth/users", &shop).json(), json!([]));
}

#[test]
fn account_limits_are_enforced() {
    let fixture = TestBroker::with_auth();
    let limited = |id: &str, limits: Value| {
        let key = json!({"id": id, "permissions": ["admin"], "limits": limits});
        bearer(
            &fixture
                .request_json("POST /auth/keys", &fixture.root(), key)
                .field("key"),
        )
    };

    for (id, limit) in [
        ("slow", "requests_per_second"),
        ("thin", "bytes_per_second"),
    ] {
        let key = limited(id, json!({ limit: 1 }));
        let rejected = wait_until(limit, || {
            Some(fixture.raw("POST /metrics/a", &key, "1"))
                .filter(|response| response.status != 200)
        });
        assert!(rejected.expect_status(429).header("retry-after").is_some());
    }

    let single = limited("single", json!({"connections": 1}));
    let mut first = fixture.send(&format!("GET /auth/me HTTP/1.1\r\nHost: x\r\n{single}\r\n"));
    read_until(&mut first, "HTTP/1.1 200");
    fixture.request("GET /auth/me", &single).expect_status(429);
    drop(first);
    wait_until("the connection is free", || {
        fixture.request("GET /auth/me", &single).status == 200
    });
}

#[test]
fn any_host_name_is_accepted_when_auth_is_required() {
    let fixture = TestBroker::with_auth();
    for (credential, status) in [
        (fixture.root(), "HTTP/1.1 200"),
        (String::new(), "HTTP/1.1 401"),
    ] {
        let request = format!("GET /metrics HTTP/1.1\r\nHost: mon.example.com\r\n{credential}\r\n");
        read_until(&mut fixture.send(&request), status);
    }
}

#[test]
fn unauthenticated_clients_evict_no_authenticated_one_and_use_little_memory() {
    let fixture = TestBroker::with_auth();
    let request = format!("GET /auth/me HTTP/1.1\r\nHost: x\r\n{}\r\n", fixture.root());
    // The test opens more connections than the limit for unauthenticated clients allows.
    let mut authenticated = Vec::new();
    for _ in 0..80 {
        authenticated.push(fixture.send(&request));
        read_until(authenticated.last_mut().expect("pushed"), "HTTP/1.1 200");
    }

    let unauthenticated: Vec<_> = (0..100)
        .map(|_| fixture.send("GET /cluster HTTP/1.1\r\n"))
        .collect();
    fixture.request("GET /livez", "").expect_status(200);
    for connection in &mut authenticated {
        connection
            .get_mut()
            .write_all(request.as_bytes())
            .expect("sent");
        read_until(connection, "HTTP/1.1 200");
    }

    drop(unauthenticated);
    let mut long = fixture.send(&format!(
        "GET /livez HTTP/1.1\r\nLong: {}\r\n\r\n",
        "x".repeat(8200)
    ));
    read_until(&mut long, "HTTP/1.1 431");

    // The broker must reject the request even if its body never arrives.
    let mut endless =
        fixture.send("POST /fault HTTP/1.1\r\nHost: x\r\nContent-Length: 9999999\r\n\r\n");
    read_until(&mut endless, "HTTP/1.1 401");
}

#[test]
fn a_starting_broker_shows_its_events_to_root() {
    let dir = tempfile::tempdir().expect("a directory");
    let secrets = ClusterSecrets::read_or_create(&dir.path().join(SECRET_FILE)).expect("created");

    let [http, own, absent] =
        [(); 3].map(|()| aklight_app::port_reservation::reserve(0).expect("a port"));
    let listen = http.to_string();
    let peers = format!("1@{own},2@{absent}");
    let own = own.to_string();
    let flags = [
        "--require-auth",
        "--listen-http",
        &listen,
        "--listen-peer",
        &own,
        "--peers",
        &peers,
    ];
    let mut fixture = TestBroker {
        broker: BrokerProcess::spawn(dir.path(), &flags),
        dir,
    };
    fixture.broker.http = http;
    wait_until("it listens", || TcpStream::connect(http).is_ok());
    fixture.request("GET /readyz", "").expect_status(503);
    fixture.request("GET /debug/events", "").expect_status(401);
    fixture
        .request("GET /debug/events", &bearer(&secrets.key("root", 0)))
        .expect_status(200);
    fixture
        .request("GET /auth/me", "Cookie: aklight_0123=x\r\n")
        .expect_status(503);
}

fn files_with(dir: &Path, text: &str) -> Vec<String> {
    let paths = std::fs::read_dir(dir)
        .expect("a directory")
        .map(|entry| entry.expect("listed").path());
    let found = paths.flat_map(|path| match path.is_dir() {
        true => files_with(&path, text),
        false if file_contains(&path, text.as_bytes()) => vec![path.display().to_string()],
        false => Vec::new(),
    });
    found.collect()
}

#[test]
fn a_secret_appears_in_no_response_log_line_or_file() {
    let mut fixture = TestBroker::start(&[
        "--require-auth",
        "--compression",
        "none",
        "--log-level",
        "debug",
    ]);
    let root = fixture.root();
    let ada = fixture.create_user("ada", &["admin"]);
    let key = fixture.create_key("k", &["admin"]);
    let link = fixture.link_token("ada");
    let cookie = ada.cookie();
    let token = ada.field("access_token");
    let secret_of = |text: &str| text.trim().rsplit('.').next().expect("a secret").to_owned();
    let mut canaries = [&root, &key, &link, &cookie, &token]
        .map(|text| secret_of(text))
        .to_vec();
    canaries.extend([PASSWORD.to_owned(), ada.field("session_secret")]);

    let mut output = String::new();
    let mut capture = |response: HttpResponse| output += &(response.head + &response.text);
    for canary in &canaries {
        // These requests imitate clients that put a secret in the wrong field.
        for body in [
            json!(canary),
            json!({ canary: 1 }),
            json!({"username": canary, "password": "wrong"}),
            json!({"username": "ada", "password": "wrong", "session": canary}),
            json!({"username": "ada", "limits": canary}),
        ] {
            capture(fixture.request_json("POST /auth/login", "", body.clone()));
            capture(fixture.request_json("POST /auth/link", "", body.clone()));
            capture(fixture.request_json("POST /auth/password", "", body.clone()));
            capture(
                fixture
                    .request_json("POST /auth/register", &root, body)
                    .expect_status(400),
            );
        }
        for headers in [
            bearer(canary),
            basic(&format!("{canary}.x")),
            basic(&format!("k.{canary}x")),
        ] {
            let request = format!("GET /auth/keys/{canary}?{canary}");
            capture(fixture.request(&request, &headers).expect_status(401));
            capture(
                fixture
                    .request("POST /oauth/token", &headers)
                    .expect_status(401),
            );
        }
    }

    fixture
        .request_json("POST /auth/link", "", json!({ "token": link }))
        .expect_status(200);
    fixture.wait_for_audit("ada", "log in with a link", true);
    for route in routes().iter().filter(|route| route.method == "GET") {
        let request = format!(
            "{}?match=%23|$SYS/%23",
            route_name(route).replace(['{', '}'], "")
        );
        for headers in [&cookie, &bearer(&token), &bearer(&key)] {
            capture(fixture.request(&request, headers));
        }
    }

    assert!(output.contains("log in with a password") && !output.contains("argon2"));
    fixture.broker.signal(Signal::SIGTERM);
    output += &fixture.broker.wait_for_exit().1;
    let dir = fixture.dir.path();
    let cluster = fixture.secrets().text().trim().to_owned();
    assert!(
        !files_with(dir, "log in with a password").is_empty(),
        "the files can be searched"
    );
    assert_eq!(
        files_with(dir, &cluster),
        [dir.join(SECRET_FILE).display().to_string()]
    );
    assert!(!output.contains(&cluster));

    for canary in canaries {
        assert!(!output.contains(&canary), "{canary}");
        assert_eq!(files_with(dir, &canary), [""; 0], "{canary}");
    }
}

#[test]
fn anyone_can_register_and_log_in_when_auth_is_off() {
    let fixture = TestBroker::start(&[]);
    let ada = json!({"username": "ada", "password": PASSWORD});
    fixture
        .request_json("POST /auth/register", "", ada.clone())
        .expect_status(201);

    let login = fixture
        .request_json("POST /auth/login", "", ada)
        .expect_status(200);
    assert_eq!(login.header("set-cookie"), None);

    let users = fixture
        .request("GET /auth/users", &bearer(&login.field("access_token")))
        .json();
    assert_eq!(
        (&users[0]["username"], &users[0]["permissions"]),
        (&json!("ada"), &json!(["viewer"]))
    );

    let me = fixture
        .request("GET /auth/me", "Authorization: anything\r\n")
        .json();
    assert_eq!(
        [&me["allows_anonymous"], &me["unlimited"], &me["insecure"]],
        [true, true, false]
    );

    fixture
        .raw("POST /oauth/token", "", "grant_type=client_credentials")
        .expect_status(200);
    let insecure = TestBroker::start(&["--insecure"]);
    assert!(
        insecure
            .request("GET /readyz", "")
            .text
            .contains("--insecure")
    );
}

#[test]
fn a_cookie_without_the_session_header_is_rejected() {
    let fixture = TestBroker::with_auth();
    let ada = fixture.create_user("ada", &["admin"]);
    let bob = fixture.create_user("bob", &["viewer"]);
    let cookie = ada.bare_cookie();
    let key = json!({"id": "x", "permissions": ["admin"]});
    fixture
        .request_json("POST /auth/keys", &cookie, key)
        .expect_status(401);
    for request in [
        "GET /auth/keys/producer",
        "GET /api/last?match=%23",
        "POST /auth/logout",
    ] {
        fixture.request(request, &cookie).expect_status(401);
    }

    let header = |secret: &str| format!("X-AKLight-Session: {secret}\r\n");
    for secret in ["", &bob.field("session_secret")] {
        fixture
            .request("GET /auth/me", &(header(secret) + &cookie))
            .expect_status(401);
    }

    fixture
        .request("GET /auth/me", &header(&ada.field("session_secret")))
        .expect_status(401);
    fixture
        .request("GET /auth/keys/producer", &ada.cookie())
        .expect_status(200);
}

#[test]
fn logins_at_two_ports_of_a_host_do_not_replace_each_other() {
    let fixture = TestBroker::start(&["--require-auth", "--http-hosts", "nas.lan"]);
    fixture.create_user("ada", &["viewer"]);
    let login = json!({"username": "ada", "password": PASSWORD, "session": true});
    let logins = [7070, 7071].map(|port| {
        let origin = format!("Origin: http://nas.lan:{port}\r\n");
        fixture.request_json("POST /auth/login", &origin, login.clone())
    });
    let cookies = logins.each_ref().map(HttpResponse::bare_cookie).concat();
    for login in &logins {
        let headers = format!(
            "{cookies}X-AKLight-Session: {}\r\n",
            login.field("session_secret")
        );
        fixture.request("GET /auth/me", &headers).expect_status(200);
    }
}
