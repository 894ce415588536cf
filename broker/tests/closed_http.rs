//! Tests who gets into a closed broker over HTTP. The first test is generated from the table of routes, so it also
//! covers every route that is added later.

mod support;

use std::collections::{BTreeMap, BTreeSet};
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::path::Path;

use aklight_auth::{SECRET_FILE, Secrets};
use aklight_broker::doors::http::{Needs, Route, routes};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};

use support::tokens::{invalid_tokens, token_of};
use support::{BrokerProcess, PATIENCE, holds, wait_for, wait_until};

// These lists repeat part of the table of routes on purpose: no route can become public unless this file changes too.
const FOR_EVERYBODY: [&str; 9] = [
    "GET /",
    "GET /page/{name}",
    "GET /openapi.json",
    "GET /docs",
    "GET /docs/{name}",
    "GET /livez",
    "GET /readyz",
    "GET /.well-known/jwks.json",
    "GET /auth/ca.pem",
];
const LOGINS: [&str; 4] =
    ["POST /oauth/token", "POST /auth/login", "POST /auth/link", "POST /auth/password"];
const FOR_EVERY_ACCOUNT: [&str; 5] = [
    "GET /cluster",
    "GET /auth/me",
    "POST /auth/logout",
    "GET /auth/sessions",
    "DELETE /auth/sessions/{id}",
];

/// A viewer reaches the handler of this route, because every account may use the consumer ids that begin with its name.
const REWIND: &str = "POST /messages/consumers/{id}/rewind";
/// This GET has an effect, so it is not for viewers.
const RECEIVE: &str = "GET /messages/messages/queue/{name}";

const PASSWORD: &str = "canary-in-the-mine";
const JSON: &str = "Content-Type: application/json\r\n";

struct Answer {
    status: u16,
    head: String,
    text: String,
}

impl Answer {
    fn json(&self) -> Value {
        serde_json::from_str(&self.text).unwrap_or_else(|_| panic!("no JSON: {}", self.text))
    }

    fn field(&self, name: &str) -> String {
        let value = self.json()[name].as_str().map(str::to_owned);
        value.unwrap_or_else(|| panic!("no {name}: {}", self.text))
    }

    fn header(&self, name: &str) -> Option<&str> {
        self.head.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(": "))
    }

    /// Returns the headers with which the page would present the session of this answer.
    fn cookie(&self) -> String {
        format!("X-AKLight-Session: {}\r\n{}", self.field("session_secret"), self.bare_cookie())
    }

    /// Returns the header that a browser sends to every port of the host.
    fn bare_cookie(&self) -> String {
        let cookie = self.header("set-cookie").and_then(|cookie| cookie.split(';').next());
        format!("Cookie: other=1; aklight_other=x; {}\r\n", cookie.expect("a cookie"))
    }

    #[track_caller]
    fn with(self, status: u16) -> Self {
        assert_eq!(self.status, status, "{}", self.text);
        self
    }
}

/// A broker with its data folder.
struct Site {
    broker: BrokerProcess,
    folder: tempfile::TempDir,
}

impl Site {
    fn start(flags: &[&str]) -> Self {
        let folder = tempfile::tempdir().expect("a folder");
        Self { broker: BrokerProcess::start_with(folder.path(), flags), folder }
    }

    fn closed() -> Self {
        Self::start(&["--closed"])
    }

    fn secrets(&self) -> Secrets {
        Secrets::read(&self.folder.path().join(SECRET_FILE)).expect("readable").expect("a secret")
    }

    fn root(&self) -> String {
        bearer(&self.secrets().key("root", 0))
    }

    fn send(&self, text: &str) -> BufReader<TcpStream> {
        let mut socket = TcpStream::connect(self.broker.http).expect("it listens");
        socket.set_read_timeout(Some(PATIENCE)).expect("set");
        socket.write_all(text.as_bytes()).expect("sent");
        BufReader::new(socket)
    }

    /// Sends a request such as `GET /livez`.
    fn raw(&self, request: &str, headers: &str, body: &str) -> Answer {
        let length = body.len();
        let mut answer = String::new();
        self.send(&format!(
            "{request} HTTP/1.1\r\nHost: x\r\nConnection: close\r\n{headers}Content-Length: {length}\r\n\r\n{body}"
        ))
        .read_to_string(&mut answer)
        .expect("an answer");
        let (head, text) = answer.split_once("\r\n\r\n").expect("a head");
        let status = head[9..12].parse().expect("a status");
        Answer { status, head: head.to_owned(), text: text.to_owned() }
    }

    fn ask(&self, request: &str, headers: &str) -> Answer {
        self.raw(request, headers, "")
    }

    fn tell(&self, request: &str, headers: &str, body: Value) -> Answer {
        self.raw(request, &format!("{headers}{JSON}"), &body.to_string())
    }

    /// Creates a key, and returns it as `id.secret`.
    fn key(&self, id: &str, rights: &[&str]) -> String {
        let key = json!({"id": id, "rights": rights});
        self.tell("POST /auth/keys", &self.root(), key).with(201).field("key")
    }

    /// Creates a user, and returns the answer to a login with a session.
    fn user(&self, name: &str, rights: &[&str]) -> Answer {
        let user = json!({"username": name, "password": PASSWORD, "rights": rights});
        self.tell("POST /auth/register", &self.root(), user).with(201);
        self.log_in(name, PASSWORD).with(200)
    }

    fn log_in(&self, name: &str, password: &str) -> Answer {
        let login = json!({"username": name, "password": password, "session": true});
        self.tell("POST /auth/login", "", login)
    }

    fn link_token(&self, name: &str) -> String {
        let link = self.tell("POST /auth/links", &self.root(), json!({"username": name}));
        link.with(200).field("link").split_once("/#login=").expect("a link").1.to_owned()
    }

    fn audit(&self) -> Vec<Value> {
        let all = self.ask("GET /api/records?match=$SYS/audit&limit=1000", &self.root()).with(200);
        let all = all.json()["records"].as_array().cloned().expect("records");
        all.into_iter().map(|record| record["payload"].clone()).collect()
    }

    fn wait_for_audit(&self, who: &str, action: &str, allowed: bool) {
        wait_for(action, || {
            self.audit().iter().any(|entry| {
                entry["who"] == who && entry["action"] == action && entry["allowed"] == allowed
            })
        });
    }
}

fn bearer(text: &str) -> String {
    format!("Authorization: Bearer {text}\r\n")
}

fn basic(key: &str) -> String {
    let (id, secret) = key.rsplit_once('.').expect("a key");
    format!("Authorization: Basic {}\r\n", STANDARD.encode(format!("{id}:{secret}")))
}

/// Whether the route is a query of the Prometheus API. Such a route only reads, even if its method is POST.
fn is_query(route: &Route) -> bool {
    route.path.starts_with("/api/v1/") && route.path != "/api/v1/write"
}

fn action(route: &Route) -> String {
    format!("{} {}", route.method, route.path)
}

/// Returns headers with credentials that must get status 401. All of them claim to be an administrator's.
fn invalid_credentials(site: &Site) -> Vec<(&'static str, String)> {
    let (root, foreign) = (site.root(), Secrets::random().key("root", 0));
    let (gone, deleted) = (site.user("gone", &["admin"]), site.key("deleted", &["admin"]));
    site.ask("DELETE /auth/users/gone", &root).with(200);
    site.ask("DELETE /auth/keys/deleted", &root).with(200);
    let ada = site.user("ada", &["admin"]);
    let cookie = ada.cookie();
    let session = cookie.trim().rsplit_once('=').expect("a token").1;
    let now = jiff::Timestamp::now().strftime("%Y%m%dT%H%M%SZ").to_string();
    let signed = format!(
        "X-Amz-Date: {now}\r\nAuthorization: AWS4-HMAC-SHA256 Credential=root/{}/r/s/aws4_request, SignedHeaders=host, Signature=00\r\n",
        &now[..8]
    );
    let tokens =
        invalid_tokens(&site.secrets()).into_iter().map(|(what, token)| (what, bearer(&token)));
    let others = [
        ("nothing", String::new()),
        ("a key of another cluster", bearer(&foreign)),
        ("the same as Basic", basic(&foreign)),
        ("a wrong signature", signed),
        ("an unknown scheme", "Authorization: Digest x\r\n".to_owned()),
        ("a deleted user's token", bearer(&gone.field("access_token"))),
        ("a deleted user's cookie", gone.cookie()),
        ("a deleted key", bearer(&deleted)),
        ("a password as Basic", basic(&format!("ada.{PASSWORD}"))),
        ("a link's token", bearer(&site.link_token("ada"))),
        ("a cookie's token", bearer(session)),
        ("an access token as a cookie", cookie.replace(session, &ada.field("access_token"))),
    ];
    tokens.chain(others).collect()
}

#[test]
fn nobody_gets_in_and_every_refusal_is_recorded() {
    // Each group of 45 routes gets a new broker. A broker records at most 1,000 refusals of one address in an hour, and
    // each route causes about 19.
    routes().chunks(45).for_each(are_closed);
}

fn are_closed(routes: &[Route]) {
    let site = Site::closed();
    let invalid = invalid_credentials(&site);
    let (nothing, viewer) = (site.key("nothing", &[]), site.key("viewer", &["viewer"]));
    let elsewhere = format!("{}Sec-Fetch-Site: same-site\r\n", site.root());
    let mut refused: BTreeMap<String, usize> = BTreeMap::new();
    for route in routes {
        let action = action(route);
        let request = action.replace("{name}", "main.js").replace(['{', '*', '}'], "");
        if FOR_EVERYBODY.contains(&action.as_str()) {
            assert_eq!(route.needs, Needs::Nothing);
            site.ask(&request, "").with(200);
            continue;
        }
        let mut tries = vec![("another site's page", elsewhere.clone(), 403)];
        if !LOGINS.contains(&action.as_str()) {
            tries.extend(invalid.iter().map(|(what, headers)| (*what, headers.clone(), 401)));
            if FOR_EVERY_ACCOUNT.contains(&action.as_str()) {
                assert!(matches!(site.ask(&request, &bearer(&nothing)).status, 200 | 404));
            } else {
                tries.push(("a key without rights", bearer(&nothing), 403));
                let changes = route.method != "GET" && action != REWIND && !is_query(route)
                    || action == RECEIVE;
                if changes || route.path.starts_with("/auth/") {
                    tries.push(("a viewer", bearer(&viewer), 403));
                }
            }
        }
        refused.insert(action, tries.len());
        for (what, headers, status) in tries {
            // The query and the body are not valid. The refusal must come before they are looked at.
            let answer = site.raw(&format!("{request}?wrong"), &headers, "{");
            assert_eq!(answer.status, status, "{request} with {what}: {}", answer.text);
            assert_eq!(answer.header("www-authenticate"), (status == 401).then_some("Bearer"));
            assert!(!answer.field("error").is_empty());
        }
    }
    // Entries are written in order, so this one comes after all others.
    site.key("last", &[]);
    site.wait_for_audit("root", "see the secret of the key last", true);
    let mut recorded = BTreeMap::new();
    for entry in site.audit().iter().filter(|entry| entry["allowed"] == false) {
        *recorded.entry(entry["action"].as_str().expect("an action").to_owned()).or_default() += 1;
    }
    let ends_a_session = refused.contains_key("DELETE /auth/sessions/{id}");
    assert_eq!(recorded.remove("end a session"), ends_a_session.then_some(1));
    assert_eq!(recorded, refused);
}

#[test]
fn strangers_cannot_push_the_refusals_of_an_account_out_of_the_audit_log() {
    let site = Site::closed();
    let viewer = site.key("viewer", &["viewer"]);
    (0..1020).for_each(|_| _ = site.ask("GET /auth/me", "").with(401));
    site.ask("GET /auth/users", &bearer(&viewer)).with(403);
    let mut nc = site.broker.connect();
    assert_eq!(nc.ask(&format!("AUTH|{}", site.secrets().key("root", 0))), "OK");
    wait_for("the refusal is recorded", || {
        nc.listing("LAST|$SYS/audit")[0].contains("GET /auth/users")
    });
}

#[test]
fn the_padding_of_a_chunked_body_is_not_kept_in_memory() {
    let site = Site::closed();
    let log_in = |padding| {
        let chunks = format!("1{}\r\nx\r\n", " ".repeat(padding)).repeat(4000);
        let head = "POST /auth/login HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n";
        let answer = site.send(&format!("{head}{JSON}\r\n{chunks}0\r\n\r\n")).lines().next();
        assert_eq!(answer.expect("a line").expect("read"), "HTTP/1.1 400 Bad Request");
        site.broker.peak_kib()
    };
    let (plain, padded) = (log_in(0), log_in(8000));
    assert!(padded < plain + 8_000, "{plain} KiB became {padded}");
}

#[test]
fn only_a_few_long_bodies_are_read_before_their_signatures_are_checked() {
    let site = Site::closed();
    // The broker answers `Expect` when it begins to read the body.
    let begin = |credential: &str| {
        let head = "POST /v1/metrics HTTP/1.1\r\nHost: x\r\nExpect: 100-continue\r\n";
        let mut lines =
            site.send(&format!("{head}{credential}Content-Length: 3000000\r\n\r\n")).lines();
        assert_eq!(lines.next().expect("a line").expect("read"), "HTTP/1.1 100 Continue");
        lines
    };
    let signed = "Authorization: AWS4-HMAC-SHA256 x\r\n";
    let _known: Vec<_> = (0..9).map(|_| begin(&site.root())).collect();
    let _strangers: Vec<_> = (0..4).map(|_| begin(signed)).collect();
    // The fifth waits in vain. The broker reads its body only to discard it.
    let refused = begin(signed).skip(1).map(|line| line.expect("read"));
    let head: Vec<_> = refused.take_while(|line| !line.is_empty()).collect();
    assert!(head[0].contains("503") && head.contains(&"retry-after: 1".to_owned()), "{head:?}");
}

#[test]
fn an_sqs_client_is_refused_in_its_own_protocol() {
    let site = Site::closed();
    let (sender, queue) = (
        bearer(&site.key("sender", &["write $queue/jobs"])),
        r#"{"QueueName":"jobs","QueueUrl":"jobs"}"#,
    );
    let ask = |credential: &str, action: &str| {
        site.raw("POST /", &format!("{credential}X-Amz-Target: AmazonSQS.{action}\r\n"), queue)
    };
    ask(&sender, "CreateQueue").with(200);
    for (credential, code) in [("", "InvalidClientTokenId"), (&sender, "AccessDenied")] {
        let answer = ask(credential, "ReceiveMessage").with(403);
        assert_eq!(answer.header("x-amzn-query-error"), Some(&*format!("{code};Sender")));
        assert_eq!(answer.field("__type"), format!("com.amazonaws.sqs#{code}"));
    }
}

#[test]
fn the_routes_for_logins_refuse_what_is_not_theirs() {
    let site = Site::closed();
    let (tokens, grant) = (invalid_tokens(&site.secrets()), "grant_type=client_credentials");
    let valid = token_of(&site.secrets(), 800);
    site.ask("GET /auth/me", &bearer(&valid)).with(200);
    let old = site.secrets().login_link("", 1).replace("/#login=", "");
    for token in tokens.iter().map(|(_, token)| token).chain([&valid, &old]) {
        site.tell("POST /auth/link", "", json!({ "token": token })).with(401);
    }
    let invalid = invalid_credentials(&site);
    for headers in invalid.iter().map(|(_, headers)| headers).chain([&bearer(&valid)]) {
        let answer = site.raw("POST /oauth/token", headers, grant).with(401);
        assert_eq!(answer.field("error"), "invalid_client");
    }
    let unknown = site.log_in("gone", PASSWORD).with(401);
    assert_eq!(site.log_in("ada", "not the password").with(401).text, unknown.text);
    let change = json!({"username": "ada", "password": "wrong", "new_password": "long enough"});
    site.tell("POST /auth/password", &site.root(), change).with(401);
    let expected = [
        ("log in with a link", tokens.len() + 2),
        ("POST /oauth/token", invalid.len() + 1),
        ("log in with a password", 3),
    ];
    wait_for("all refusals are recorded", || {
        let audit = site.audit();
        expected.iter().all(|(action, count)| {
            let refusals = audit.iter().filter(|entry| entry["allowed"] == false);
            refusals.filter(|entry| entry["action"] == *action).count() == *count
        })
    });
}

#[test]
fn the_description_names_every_route_and_says_which_need_no_credential() {
    let described = Site::closed().ask("GET /openapi.json", "").with(200).json();
    let is_free = |about: &Value| about["security"] == json!([]);
    let mut told = BTreeSet::new();
    for (path, methods) in described["paths"].as_object().expect("paths") {
        for (method, about) in methods.as_object().expect("methods") {
            assert!(about["summary"].is_string(), "{method} {path} has no summary");
            assert!(is_free(about) || about["responses"]["401"].is_object(), "{method} {path}");
            told.insert((format!("{} {path}", method.to_uppercase()), is_free(about)));
        }
    }
    let routes = routes().into_iter().map(|route| {
        (action(&route).replace("{*", "{"), matches!(route.needs, Needs::Nothing | Needs::Login))
    });
    assert_eq!(told, routes.collect());
    let forbidden = &described["paths"]["/fault"]["post"]["responses"]["403"]["description"];
    assert!(forbidden.as_str().is_some_and(|text| text.contains("`admin #`")), "{forbidden}");
    for rest in described.to_string().split("\"$ref\":\"#").skip(1) {
        let (reference, _) = rest.split_once('"').expect("a whole text");
        assert!(described.pointer(reference).is_some(), "{reference} is not defined");
    }
}

#[test]
fn a_key_works_as_bearer_as_basic_and_for_a_token() {
    let site = Site::closed();
    let key = site.key("scraper@home", &["viewer"]);
    let encoded = key.replace('@', "%40");
    let (id, secret) = encoded.rsplit_once('.').expect("a key");
    let token = |headers: &str, form: &str| site.raw("POST /oauth/token", headers, form);
    let grant = "grant_type=client_credentials";
    let by_basic = token(&basic(&encoded), grant).with(200);
    let by_form = token("", &format!("client_id={id}&client_secret={secret}&{grant}")).with(200);
    assert_eq!(by_form.header("cache-control"), Some("no-store"));
    let tokens = [by_basic, by_form].map(|answer| bearer(&answer.field("access_token")));
    for headers in [bearer(&key), basic(&key)].iter().chain(&tokens) {
        assert_eq!(site.ask("GET /auth/me", headers).field("name"), "scraper@home");
    }
    let wrong = token(&basic(&key), "grant_type=password").with(400);
    assert_eq!(wrong.field("error"), "unsupported_grant_type");
}

#[test]
fn a_key_that_renews_itself_learns_its_new_secret() {
    let site = Site::closed();
    let old = bearer(&site.key("ops", &["admin"]));
    let new = site.tell("PATCH /auth/keys/ops", &old, json!({"renew": true})).field("key");
    site.ask("GET /auth/me", &old).with(401);
    assert_eq!(site.ask("GET /auth/keys/ops", &bearer(&new)).field("key"), new);
}

#[test]
fn a_link_opens_one_session_and_a_logout_ends_it() {
    let site = Site::start(&["--closed", "--public-url", "https://mon.example.com"]);
    let link = site.tell("POST /auth/links", &site.root(), json!({})).field("link");
    let token = link.strip_prefix("https://mon.example.com/#login=").expect("the public URL");
    let page = "Origin: https://mon.example.com\r\n";
    let login = site.tell("POST /auth/link", page, json!({ "token": token })).with(200);
    site.tell("POST /auth/link", page, json!({ "token": token })).with(401);
    let (cookie, set) = (login.cookie(), login.header("set-cookie").expect("a cookie"));
    let cluster = site.ask("GET /cluster", &cookie).field("cluster");
    assert!(set.starts_with(&format!("aklight_{cluster}=")), "{set}");
    assert!(set.ends_with("; HttpOnly; SameSite=Strict; Path=/; Max-Age=2592000; Secure"), "{set}");
    site.ask("GET /auth/me", &format!("{cookie}{}", basic("of-a.proxy"))).with(200);
    site.ask("POST /auth/logout", &format!("{cookie}Origin: http://x:3000\r\n")).with(403);

    let bob = site.user("bob", &["viewer"]).cookie();
    let sessions = |cookie: &str| site.ask("GET /auth/sessions", cookie).json();
    assert_eq!(sessions(&cookie).as_array().map(Vec::len), Some(2));
    assert_eq!(sessions(&bob).as_array().map(Vec::len), Some(1));
    let end = |of: &str, by: &str| {
        let id = site.ask("GET /auth/me", of).field("session");
        site.ask(&format!("DELETE /auth/sessions/{id}"), by)
    };
    end(&cookie, &bob).with(404);
    end(&bob, &cookie).with(200);
    site.ask("GET /auth/me", &bob).with(401);

    let logout = site.tell("POST /auth/logout", &cookie, json!({})).with(200);
    assert!(logout.header("set-cookie").is_some_and(|set| set.contains("Max-Age=0")));
    site.ask("GET /auth/me", &cookie).with(401);
}

#[test]
fn a_new_password_ends_sessions_and_tokens() {
    let site = Site::closed();
    let old = site.user("ada", &["viewer"]);
    assert!(!old.header("set-cookie").expect("a cookie").contains("Secure"));
    let change = json!({"username": "ada", "password": PASSWORD, "new_password": "another one"});
    site.tell("POST /auth/password", "", change).with(200);
    site.ask("GET /auth/me", &old.cookie()).with(401);
    site.ask("GET /auth/me", &bearer(&old.field("access_token"))).with(401);
    site.log_in("ada", PASSWORD).with(401);
    site.log_in("ada", "another one").with(200);
}

#[test]
fn logins_are_limited_however_a_name_is_spelled() {
    let site = Site::start(&["--closed", "--max-logins", "2"]);
    site.user("ada", &["viewer"]);
    site.log_in(" ADA", "a wrong guess").with(401);
    let refused = site.log_in("Ada\t", PASSWORD).with(429);
    assert!(refused.header("retry-after").is_some_and(|wait| wait.parse::<u32>().is_ok()));
    site.log_in("bob", PASSWORD).with(401);
}

/// Reads lines until one contains `text`, and returns it.
fn read_until(reader: &mut BufReader<TcpStream>, text: &str) -> String {
    let mut lines = reader.lines().map_while(Result::ok);
    lines.find(|line| line.contains(text)).unwrap_or_else(|| panic!("no line with {text}"))
}

#[test]
fn a_stream_shows_what_may_be_read_and_ends_when_its_key_is_deleted() {
    let site = Site::closed();
    let key = bearer(&site.key("shop", &["read metrics/shop/#"]));
    let mut stream =
        site.send(&format!("GET /api/live?match=%23 HTTP/1.1\r\nHost: x\r\n{key}\r\n"));
    read_until(&mut stream, "event: hello");
    for topic in ["hidden/a", "shop/a"] {
        site.raw(&format!("POST /metrics/{topic}"), &site.root(), "1").with(200);
    }
    let records = read_until(&mut stream, "\"topic\"");
    assert!(records.contains("metrics/shop/a") && !records.contains("hidden"), "{records}");
    site.ask("DELETE /auth/keys/shop", &site.root()).with(200);
    assert_eq!(read_until(&mut stream, "event: "), "event: cut");
    assert!(read_until(&mut stream, "data: ").contains("deleted"));
    site.wait_for_audit("shop", "stay connected", false);
}

#[test]
fn a_scrape_shows_what_may_be_read() {
    let site = Site::closed();
    for host in ["mine", "theirs"] {
        site.raw(&format!("POST /metrics/docker/{host}/web/cpu"), &site.root(), "1").with(200);
        site.raw(&format!("POST /metrics/docker/{host}/web/state"), &site.root(), "1").with(200);
    }
    let scrape = |id, right| site.ask("GET /metrics", &bearer(&site.key(id, &[right])));
    let shown =
        |text: &str| ["\"mine\"", "\"theirs\"", "aklight_build"].map(|it| text.contains(it));
    assert_eq!(shown(&scrape("all", "read #").text), [true; 3]);
    assert_eq!(shown(&scrape("one", "read metrics/docker/mine/#").text), [true, false, false]);
    assert_eq!(shown(&scrape("jobs", "read jobs/status/a").with(200).text), [false; 3]);
    scrape("none", "read shop/#").with(403);
    let narrow = bearer(&site.key("narrow", &["read metrics/#"]));
    site.ask("GET /debug/events", &narrow).with(403);
}

#[test]
fn what_people_do_is_stored_under_their_name_and_not_by_halves() {
    let site = Site::closed();
    let ada = site.user("ada", &["admin"]).cookie();
    let action = json!({"action": "acknowledge", "rule": "cpu", "match": "#", "by": "bob"});
    site.tell("POST /api/alerts/actions", &ada, action).with(200);
    let stored = site.ask("GET /api/last?match=actions/alerts", &ada).json();
    assert_eq!(stored["records"][0]["payload"]["by"], "ada");
    site.wait_for_audit("ada", "act on alerts: acknowledge cpu for #", true);

    // Each of these keys has one of the two rights that it takes to forget a consumer.
    let (id, topic) = (["consumer *", "write metrics/a"], ["write consumers/#"]);
    let (id, topic) = (bearer(&site.key("id", &id)), bearer(&site.key("topic", &topic)));
    let forget = |by: &str| site.tell("POST /api/forget", by, json!({"consumer": "c1"}));
    forget(&id).with(403);
    forget(&topic).with(403);
    site.raw("POST /metrics/b", &id, "not a number").with(403);
    assert_eq!(site.ask("GET /api/last?match=consumers/c1", &ada).json()["records"], json!([]));
    forget(&ada).with(200);
    site.wait_for_audit("ada", "forget consumers/c1", true);
    assert!(!site.audit().iter().any(|entry| {
        entry["who"] == "id" && entry["action"].as_str().is_some_and(|it| it.starts_with("forget"))
    }));
}

#[test]
fn nobody_grants_more_than_they_have() {
    let site = Site::closed();
    let shop = bearer(&site.key("shop", &["admin shop/#", "read shop/#"]));
    site.user("ada", &["admin"]);
    let key = |rights| site.tell("POST /auth/keys", &shop, json!({"id": "k", "rights": [rights]}));
    key("read #").with(403);
    key("write shop/a").with(403);
    key("reed shop/a").with(400);
    key("read shop/a").with(201);
    key("read shop/a").with(409);
    for (request, body) in [
        ("POST /auth/register", json!({"username": "a-viewer"})),
        ("PATCH /auth/keys/shop", json!({"rights": ["admin"]})),
        ("PATCH /auth/keys/producer", json!({"renew": true})),
        ("GET /auth/keys/producer", json!({})),
        ("PATCH /auth/users/ada", json!({"password": "taken over"})),
        ("DELETE /auth/users/ada", json!({})),
        ("POST /auth/links", json!({"username": "ada"})),
        ("POST /auth/links", json!({"username": "root"})),
        ("POST /cluster/remove", json!({"id": 1})),
    ] {
        assert_eq!(site.tell(request, &shop, body).status, 403, "{request}");
    }
    assert_eq!(site.ask("GET /auth/users", &shop).json(), json!([]));
}

#[test]
fn an_account_is_held_to_its_limits() {
    let site = Site::closed();
    let limited = |id: &str, limits: Value| {
        let key = json!({"id": id, "rights": ["admin"], "limits": limits});
        bearer(&site.tell("POST /auth/keys", &site.root(), key).field("key"))
    };
    for (id, limit) in [("slow", "requests_per_second"), ("thin", "bytes_per_second")] {
        let key = limited(id, json!({ limit: 1 }));
        let refused = wait_until(limit, || {
            Some(site.raw("POST /metrics/a", &key, "1")).filter(|answer| answer.status != 200)
        });
        assert!(refused.with(429).header("retry-after").is_some());
    }
    let single = limited("single", json!({"connections": 1}));
    let mut first = site.send(&format!("GET /auth/me HTTP/1.1\r\nHost: x\r\n{single}\r\n"));
    read_until(&mut first, "HTTP/1.1 200");
    site.ask("GET /auth/me", &single).with(429);
    drop(first);
    wait_for("the connection is free", || site.ask("GET /auth/me", &single).status == 200);
}

#[test]
fn a_closed_broker_answers_under_any_name() {
    let site = Site::closed();
    for (credential, status) in [(site.root(), "HTTP/1.1 200"), (String::new(), "HTTP/1.1 401")] {
        let request = format!("GET /metrics HTTP/1.1\r\nHost: mon.example.com\r\n{credential}\r\n");
        read_until(&mut site.send(&request), status);
    }
}

#[test]
fn strangers_take_no_place_of_a_known_caller_and_little_memory() {
    let site = Site::closed();
    let request = format!("GET /auth/me HTTP/1.1\r\nHost: x\r\n{}\r\n", site.root());
    // The test opens more connections than the limit for unauthenticated clients allows.
    let mut known = Vec::new();
    for _ in 0..80 {
        known.push(site.send(&request));
        read_until(known.last_mut().expect("pushed"), "HTTP/1.1 200");
    }
    let strangers: Vec<_> = (0..100).map(|_| site.send("GET /cluster HTTP/1.1\r\n")).collect();
    site.ask("GET /livez", "").with(200);
    for connection in &mut known {
        connection.get_mut().write_all(request.as_bytes()).expect("sent");
        read_until(connection, "HTTP/1.1 200");
    }
    drop(strangers);
    let mut long = site.send(&format!("GET /livez HTTP/1.1\r\nLong: {}\r\n\r\n", "x".repeat(8200)));
    read_until(&mut long, "HTTP/1.1 431");
    // The broker must refuse the request even if its body never arrives.
    let mut endless =
        site.send("POST /fault HTTP/1.1\r\nHost: x\r\nContent-Length: 9999999\r\n\r\n");
    read_until(&mut endless, "HTTP/1.1 401");
}

#[test]
fn a_broker_that_is_starting_tells_root_what_it_waits_for() {
    let folder = tempfile::tempdir().expect("a folder");
    let secrets = Secrets::read_or_create(&folder.path().join(SECRET_FILE)).expect("created");

    let [http, own, absent] = [(); 3].map(|()| aklight_common::ports::reserve(0).expect("a port"));
    let (listen, peers) = (http.to_string(), format!("1@{own},2@{absent}"));
    let own = own.to_string();
    let flags = ["--closed", "--listen-http", &listen, "--listen-peer", &own, "--peers", &peers];
    let mut site = Site { broker: BrokerProcess::spawn(folder.path(), &flags), folder };
    site.broker.http = http;
    wait_for("it listens", || TcpStream::connect(http).is_ok());
    site.ask("GET /readyz", "").with(503);
    site.ask("GET /debug/events", "").with(401);
    site.ask("GET /debug/events", &bearer(&secrets.key("root", 0))).with(200);
    site.ask("GET /auth/me", "Cookie: aklight_0123=x\r\n").with(503);
}

fn files_with(folder: &Path, text: &str) -> Vec<String> {
    let paths = std::fs::read_dir(folder).expect("a folder").map(|it| it.expect("listed").path());
    let found = paths.flat_map(|path| match path.is_dir() {
        true => files_with(&path, text),
        false if holds(&path, text.as_bytes()) => vec![path.display().to_string()],
        false => Vec::new(),
    });
    found.collect()
}

#[test]
fn a_secret_appears_in_no_answer_log_line_or_file() {
    let mut site = Site::start(&["--closed", "--compression", "none", "--log-level", "debug"]);
    let (root, ada, key) = (site.root(), site.user("ada", &["admin"]), site.key("k", &["admin"]));
    let (link, cookie, token) = (site.link_token("ada"), ada.cookie(), ada.field("access_token"));
    let secret_of = |text: &str| text.trim().rsplit('.').next().expect("a secret").to_owned();
    let mut canaries = [&root, &key, &link, &cookie, &token].map(|text| secret_of(text)).to_vec();
    canaries.extend([PASSWORD.to_owned(), ada.field("session_secret")]);
    let mut said = String::new();
    let mut keep = |answer: Answer| said += &(answer.head + &answer.text);
    for canary in &canaries {
        // These requests imitate clients that put a secret in the wrong place.
        for body in [
            json!(canary),
            json!({ canary: 1 }),
            json!({"username": canary, "password": "wrong"}),
            json!({"username": "ada", "password": "wrong", "session": canary}),
            json!({"username": "ada", "limits": canary}),
        ] {
            keep(site.tell("POST /auth/login", "", body.clone()));
            keep(site.tell("POST /auth/link", "", body.clone()));
            keep(site.tell("POST /auth/password", "", body.clone()));
            keep(site.tell("POST /auth/register", &root, body).with(400));
        }
        for headers in
            [bearer(canary), basic(&format!("{canary}.x")), basic(&format!("k.{canary}x"))]
        {
            keep(site.ask(&format!("GET /auth/keys/{canary}?{canary}"), &headers).with(401));
            keep(site.ask("POST /oauth/token", &headers).with(401));
        }
    }
    site.tell("POST /auth/link", "", json!({ "token": link })).with(200);
    site.wait_for_audit("ada", "log in with a link", true);
    for route in routes().iter().filter(|route| route.method == "GET" && route.path != "/api/live")
    {
        for headers in [&cookie, &bearer(&token), &bearer(&key)] {
            keep(site.ask(
                &format!("{}?match=%23|$SYS/%23", action(route).replace(['{', '}'], "")),
                headers,
            ));
        }
    }
    assert!(said.contains("log in with a password") && !said.contains("argon2"));
    site.broker.signal("-TERM");
    said += &site.broker.wait_for_end().1;
    let (folder, cluster) = (site.folder.path(), site.secrets().text().trim().to_owned());
    assert!(!files_with(folder, "log in with a password").is_empty(), "the files can be searched");
    assert_eq!(files_with(folder, &cluster), [folder.join(SECRET_FILE).display().to_string()]);
    assert!(!said.contains(&cluster));
    for canary in canaries {
        assert!(!said.contains(&canary), "{canary}");
        assert_eq!(files_with(folder, &canary), [""; 0], "{canary}");
    }
}

#[test]
fn on_an_open_broker_everybody_registers_and_logs_in() {
    let site = Site::start(&[]);
    let ada = json!({"username": "ada", "password": PASSWORD});
    site.tell("POST /auth/register", "", ada.clone()).with(201);
    let login = site.tell("POST /auth/login", "", ada).with(200);
    assert_eq!(login.header("set-cookie"), None);
    let users = site.ask("GET /auth/users", &bearer(&login.field("access_token"))).json();
    assert_eq!((&users[0]["username"], &users[0]["rights"]), (&json!("ada"), &json!(["viewer"])));
    let me = site.ask("GET /auth/me", "Authorization: anything\r\n").json();
    assert_eq!([&me["open"], &me["unlimited"], &me["insecure"]], [true, true, false]);
    site.raw("POST /oauth/token", "", "grant_type=client_credentials").with(200);
    let insecure = Site::start(&["--insecure"]);
    assert!(insecure.ask("GET /readyz", "").text.contains("--insecure"));
}

#[test]
fn the_cookie_alone_is_no_credential() {
    let site = Site::closed();
    let (ada, bob) = (site.user("ada", &["admin"]), site.user("bob", &["viewer"]));
    let cookie = ada.bare_cookie();
    site.tell("POST /auth/keys", &cookie, json!({"id": "x", "rights": ["admin"]})).with(401);
    for request in ["GET /auth/keys/producer", "GET /api/last?match=%23", "POST /auth/logout"] {
        site.ask(request, &cookie).with(401);
    }
    let header = |secret: &str| format!("X-AKLight-Session: {secret}\r\n");
    for secret in ["", &bob.field("session_secret")] {
        site.ask("GET /auth/me", &(header(secret) + &cookie)).with(401);
    }
    site.ask("GET /auth/me", &header(&ada.field("session_secret"))).with(401);
    site.ask("GET /auth/keys/producer", &ada.cookie()).with(200);
}

#[test]
fn logins_at_two_ports_of_a_host_do_not_replace_each_other() {
    let site = Site::start(&["--closed", "--http-hosts", "nas.lan"]);
    site.user("ada", &["viewer"]);
    let login = json!({"username": "ada", "password": PASSWORD, "session": true});
    let logins = [7070, 7071].map(|port| {
        site.tell("POST /auth/login", &format!("Origin: http://nas.lan:{port}\r\n"), login.clone())
    });
    let cookies = logins.each_ref().map(Answer::bare_cookie).concat();
    for login in &logins {
        let secret = login.field("session_secret");
        site.ask("GET /auth/me", &format!("{cookies}X-AKLight-Session: {secret}\r\n")).with(200);
    }
}
