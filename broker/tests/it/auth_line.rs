//! The line protocol with authentication required: every client needs a credential, and is limited by its permissions.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::PathBuf;

use aklight_auth::{ClusterSecrets, ROOT};
use aklight_common::series::{RecordHeader, RecordWriter};
use aklight_protocol::jobs::Job;
use aklight_protocol::wire::Command;
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::support;
use crate::support::auth::{create_key, invalid_tokens, request_with_key, success_json, token_of};
use crate::support::cluster::Cluster;
use crate::support::{BrokerProcess, LineClient, wait_until};

/// A line for each command but `AUTH` and `QUIT`, and the reply to a key without any permission.
const COMMANDS: [(&str, &str); 33] = [
    ("REGISTER_PRODUCER|p", "ERR|forbidden"),
    ("REGISTER_CONSUMER|c|1", "ERR|forbidden"),
    ("FORGET_CONSUMER|c", "ERR|forbidden"),
    ("PRODUCE|a||1", "ERR|forbidden"),
    ("PRODUCE_ONCE|1|a||1", "ERR|not_registered"),
    ("PRODUCE_WITH|h=1|a||1", "ERR|forbidden"),
    ("PRODUCE_ONCE_WITH|1|h=1|a||1", "ERR|not_registered"),
    ("HEADERS", "OK"),
    ("SUBSCRIBE|#", "ERR|forbidden"),
    ("UNSUBSCRIBE|#", "OK"),
    ("FETCH|#|0", "ERR|forbidden"),
    ("ACK|a|0|0", "ERR|not_registered"),
    ("LAST|#", "ERR|forbidden"),
    ("TOPICS|#", "ERR|forbidden"),
    ("PING|1", "PONG"),
    ("TIME", "TIME"),
    ("RECEIVE|q", "ERR|forbidden"),
    ("DONE|q|0.1", "ERR|forbidden"),
    ("RETURN|q|0.1", "ERR|forbidden"),
    ("HOLD|q|0.1|1", "ERR|forbidden"),
    ("SINCE|0", "OK"),
    ("QUERY|0|0|1|up", "ERR|forbidden"),
    ("HISTORY|#|0|1", "ERR|forbidden"),
    ("DAYS", "ERR|forbidden"),
    ("DIGEST|0|1", "ERR|forbidden"),
    ("CLUSTER", "BROKER"),
    ("SETTINGS|channels", "ERR|forbidden"),
    ("TIMESTAMPS", "OK"),
    ("CHECKS", "ERR|forbidden"),
    (
        r#"COUNT|{"pattern":"$logs/#","regex":"a","from_ms":0,"step_ms":1}"#,
        "ERR|forbidden",
    ),
    ("UPDATES|nas|web", "ERR|forbidden"),
    ("LAST_LINES|nas|web|1", "ERR|forbidden"),
    ("JOIN|x", "ERR|bad_command"),
];

/// Numbers the commands. A new command does not compile until it has a number, and then needs a line in `COMMANDS`.
fn command_index(command: &Command<'_>) -> Option<usize> {
    Some(match command {
        Command::Auth { .. } | Command::Quit => return None,
        Command::RegisterProducer { .. } => 0,
        Command::RegisterConsumer { .. } => 1,
        Command::ForgetConsumer { .. } => 2,
        Command::Produce { .. } => 3,
        Command::ProduceOnce { .. } => 4,
        Command::ProduceWith { options: with, .. } => 5 + usize::from(with.sequence.is_some()),
        Command::Headers => 7,
        Command::Subscribe { .. } => 8,
        Command::Unsubscribe { .. } => 9,
        Command::Fetch { .. } => 10,
        Command::Ack { .. } => 11,
        Command::Last { .. } => 12,
        Command::Topics { .. } => 13,
        Command::Ping { .. } => 14,
        Command::Time => 15,
        Command::Receive { .. } => 16,
        Command::Done { .. } => 17,
        Command::Return { .. } => 18,
        Command::Hold { .. } => 19,
        Command::Since { .. } => 20,
        Command::Query { .. } => 21,
        Command::History { .. } => 22,
        Command::Days => 23,
        Command::Digest { .. } => 24,
        Command::Cluster => 25,
        Command::Settings { .. } => 26,
        Command::Timestamps => 27,
        Command::Checks => 28,
        Command::Count { .. } => 29,
        Command::Updates { .. } => 30,
        Command::LastLines { .. } => 31,
        Command::Join { .. } => COMMANDS.len() - 1,
    })
}

/// A secret in a file, for the brokers of one test.
struct AuthFixture {
    dir: TempDir,
    secrets: ClusterSecrets,
}

impl AuthFixture {
    fn new() -> Self {
        let dir = tempfile::tempdir().expect("a directory");
        let secrets = ClusterSecrets::read_or_create(&dir.path().join("secret")).expect("created");
        Self { dir, secrets }
    }

    fn file(&self) -> PathBuf {
        self.dir.path().join("secret")
    }

    fn start(&self) -> BrokerProcess {
        let file = self.file().display().to_string();
        let flags = [
            "--require-auth",
            "--cluster-secret-file",
            &file,
            "--partitions",
            "1",
        ];
        BrokerProcess::start_with(&self.dir.path().join("data"), &flags)
    }

    fn root(&self, broker: SocketAddr) -> LineClient {
        logged_in(broker, &self.secrets.key(ROOT, 0))
    }

    fn http(&self, http: SocketAddr, request: &str, body: &str) -> (u16, String) {
        request_with_key(http, &self.secrets.key(ROOT, 0), request, body)
    }

    fn add_key(&self, broker: &BrokerProcess, key: &Value) -> String {
        create_key(broker.http, &self.secrets.key(ROOT, 0), &key.to_string())
    }

    fn request(&self, broker: &BrokerProcess, request: &str, body: &Value) {
        success_json(self.http(broker.http, request, &body.to_string()));
    }

    fn log_in_with(&self, broker: &BrokerProcess, id: &str, permissions: &[&str]) -> LineClient {
        let key = self.add_key(broker, &json!({ "id": id, "permissions": permissions }));
        logged_in(broker.address, &key)
    }

    fn wait_for_audit(&self, broker: &BrokerProcess, account: &str, action: &str) {
        let mut root = self.root(broker.address);
        let entry = format!(
            r#""account":"{account}","from":"127.0.0.1","action":"{action}","allowed":true"#
        );
        wait_until(&entry, || {
            root.listing("FETCH|$SYS/audit|0")
                .iter()
                .any(|line| line.contains(&entry))
        });
    }

    /// Waits until the audit log has `count` refusals. Returns the principal and the action of each refusal.
    fn denials(&self, broker: &BrokerProcess, count: usize) -> Vec<(Value, String)> {
        let mut root = self.root(broker.address);
        wait_until("the refusals are in the audit log", || {
            let lines = root.listing("FETCH|$SYS/audit|0");
            let entries = lines.iter().filter_map(|line| line.splitn(6, '|').nth(5));
            let entries = entries.map(|escaped| escaped.replace("\\p", "|").replace("\\\\", "\\"));
            let entries = entries.map(|entry| serde_json::from_str::<Value>(&entry).expect(&entry));
            let refused: Vec<_> = entries
                .filter(|entry| entry["allowed"] == false && entry["from"] == "127.0.0.1")
                .map(|entry| {
                    (
                        entry["account"].clone(),
                        entry["action"].as_str().expect("text").to_owned(),
                    )
                })
                .collect();
            (refused.len() >= count).then_some(refused)
        })
    }
}

fn start_with_auth() -> (AuthFixture, BrokerProcess) {
    let fixture = AuthFixture::new();
    let broker = fixture.start();
    (fixture, broker)
}

fn logged_in(broker: SocketAddr, credential: &str) -> LineClient {
    let mut client = LineClient::connect(broker);
    assert_eq!(client.request(&format!("AUTH|{credential}")), "OK");
    client
}

/// Returns the topics in the lines of a listing.
fn topics(lines: &[String]) -> Vec<&str> {
    let listed = lines.iter().filter(|line| !line.starts_with("END|"));
    listed
        .map(|line| line.split('|').nth(1).expect("a topic"))
        .collect()
}

#[test]
fn no_command_is_executed_without_a_valid_credential_and_permission() {
    for (index, (line, _)) in COMMANDS.iter().enumerate() {
        assert_eq!(
            command_index(&Command::decode(line.as_bytes()).expect(line)),
            Some(index)
        );
    }

    let (fixture, broker) = start_with_auth();
    let user = json!({ "username": "gone", "password": "correct horse" });
    fixture.request(&broker, "POST /auth/register", &user);
    let deleted_user_login =
        success_json(support::post(broker.http, "/auth/login", &user.to_string()));
    fixture.request(&broker, "DELETE /auth/users/gone", &json!({}));

    let others = [
        ClusterSecrets::random().key(ROOT, 0),
        deleted_user_login["access_token"]
            .as_str()
            .expect("a token")
            .to_owned(),
    ];
    let invalid = invalid_tokens(&fixture.secrets).map(|(_, token)| token);
    let invalid = [&invalid[..], &others].concat();
    let without_permissions = fixture.add_key(&broker, &json!({ "id": "none", "permissions": [] }));
    let valid = token_of(&fixture.secrets, 0);
    assert_eq!(
        logged_in(broker.address, &valid).request("PING|1"),
        "PONG|1"
    );

    let mut expected_actions = Vec::new();
    for (line, expected) in COMMANDS {
        broker.connect().refused(line, "unauthorized");
        expected_actions.push(line.split('|').next().expect("a name"));
        for credential in &invalid {
            let mut client = broker.connect();
            client.refused(&format!("AUTH|{credential}\n{line}"), "unauthorized");
            assert_eq!(client.line(), None, "{line} gets no reply");
            expected_actions.push("AUTH");
        }
        let response = logged_in(broker.address, &without_permissions).request(line);
        assert!(response.starts_with(expected), "{line}: {response}");
    }

    let forbidden = COMMANDS
        .iter()
        .filter(|(_, response)| *response == "ERR|forbidden")
        .count();
    let denials = fixture.denials(&broker, expected_actions.len() + forbidden);
    let (authenticated, unauthenticated): (Vec<_>, Vec<_>) =
        denials.iter().partition(|(account, _)| account == "none");
    assert_eq!(
        unauthenticated
            .iter()
            .map(|(_, action)| action)
            .collect::<Vec<_>>(),
        expected_actions
    );
    assert_eq!(authenticated.len(), forbidden, "{authenticated:?}");
    assert_eq!(fixture.root(broker.address).listing("TOPICS|#"), ["END|0"]);
}

#[test]
fn an_unauthenticated_client_gets_a_few_lines_and_a_few_kilobytes() {
    let (fixture, broker) = start_with_auth();
    let mut client = broker.connect();
    assert!(
        client
            .refused("ping", "unauthorized")
            .contains("AUTH|id.secret")
    );

    let key = fixture.secrets.key(ROOT, 0);
    assert_eq!(
        client.request(&format!("\r\nAUTH|{key}\r\nPING|1\nPING")),
        "OK"
    );

    client.expect("PONG|1");

    let mut client = broker.connect();
    client.send(&["PING|1"; 10].join("\n"));
    assert_eq!(std::iter::from_fn(|| client.line()).count(), 3);
    let mut client = broker.connect();
    client.send_bytes(&[b'x'; 4096]);
    assert_eq!(std::iter::from_fn(|| client.line()).count(), 1);
}

#[test]
fn a_key_reads_and_writes_its_own_topics_and_ids_only() {
    let (fixture, broker) = start_with_auth();
    let permissions = [
        "read shop/#",
        "read +/cpu",
        "write shop/+",
        "producer till-*",
        "consumer c1",
    ];
    let key = fixture.add_key(
        &broker,
        &json!({ "id": "shop", "permissions": permissions }),
    );
    let mut live = logged_in(broker.address, &key);
    assert_eq!(live.request("SUBSCRIBE|#"), "OK");

    let mut root = fixture.root(broker.address);
    root.refused("PRODUCE|$SYS/audit||forged", "forbidden");
    root.send(
        &["bank/a", "shop/cpu", "bank/cpu", "bank/b"]
            .map(|t| format!("PRODUCE|{t}||1"))
            .join("\n"),
    );
    root.expect_acks(4);

    let mut client = logged_in(broker.address, &key);
    client.send("PRODUCE|shop/a||1\nPRODUCE|bank/a||1\nPRODUCE|shop/a/b||1\nPRODUCE|shop/b||1");
    let responses = [(); 4].map(|()| client.line().expect("a reply")[..3].to_owned());
    assert_eq!(responses, ["ACK", "ERR", "ERR", "ACK"]);

    let allowed = ["shop/cpu", "bank/cpu", "shop/a", "shop/b"];
    assert_eq!(
        topics(&[(); 4].map(|()| live.line().expect("a record"))),
        allowed
    );
    assert_eq!(topics(&client.listing("FETCH|#|0")), allowed);

    for listing in ["LAST|#", "TOPICS|#"] {
        assert_eq!(
            BTreeSet::from_iter(topics(&client.listing(listing))),
            allowed.into(),
            "{listing}"
        );
    }

    assert_eq!(topics(&client.listing("FETCH|bank/#|0")), ["bank/cpu"]);
    for line in [
        "FETCH|bank/a|0",
        "LAST|$SYS/#",
        "REGISTER_PRODUCER|p1",
        "REGISTER_CONSUMER|c2|1",
    ] {
        client.refused(line, "forbidden");
    }

    for line in [
        "REGISTER_PRODUCER|shop:1",
        "REGISTER_PRODUCER|till-1",
        "REGISTER_CONSUMER|c1|1",
    ] {
        assert!(client.request(line).starts_with("OK"), "{line}");
    }

    let mut many = logged_in(broker.address, &key);
    let is_registered = |n: &u32| {
        many.request(&format!("REGISTER_CONSUMER|shop:{n}|1"))
            .starts_with("OK")
    };
    assert_eq!((0..20).chain([0]).filter(is_registered).count(), 16 + 1);

    fixture.request(
        &broker,
        "PATCH /auth/keys/shop",
        &json!({ "permissions": ["write shop/+"] }),
    );
    client.refused("PRODUCE_ONCE|1|shop/a||1", "forbidden");
    client.refused("ACK|shop/a|0|0", "forbidden");
}

#[test]
fn a_key_sends_to_and_works_on_its_own_queues_only() {
    let (fixture, broker) = start_with_auth();
    let mut sender = fixture.log_in_with(&broker, "s", &["write $queue/jobs"]);
    let mut worker = fixture.log_in_with(&broker, "w", &["work jobs"]);

    // The refusal for one queue must not be applied to the next line, which names another queue.
    sender.refused(
        "PRODUCE|$queue/other||a\nPRODUCE|$queue/jobs||a",
        "forbidden",
    );

    let ack = sender.line().expect("a reply");
    let id = ack
        .strip_prefix("ACK|$queue/jobs|")
        .and_then(|rest| rest.strip_suffix("|0"))
        .expect(&ack);
    sender.refused("RECEIVE|jobs", "forbidden");
    for line in [
        "PRODUCE|$queue/jobs||b",
        "RECEIVE|other",
        "FETCH|$queue/jobs|0",
    ] {
        worker.refused(line, "forbidden");
    }

    assert_eq!(
        worker.listing("RECEIVE|jobs"),
        [&format!("TASK|jobs|{id}.1|1||a"), "END|1"]
    );

    let done = format!("DONE|jobs|{id}.1");
    sender.refused(&done, "forbidden");
    assert_eq!(worker.request(&done), "OK");
    worker.acked("PRODUCE|workers/jobs/w||{}");
    let text = worker.refused(
        &format!("PRODUCE|workers/jobs/w||{}", "x".repeat(5000)),
        "forbidden",
    );
    assert!(text.contains("only reports of up to 4096 bytes"), "{text}");
}

#[test]
fn a_revocation_at_one_broker_reaches_the_open_connections_of_another() {
    let fixture = AuthFixture::new();
    let file = fixture.file().display().to_string();
    let mut cluster = Cluster::planned(3, &["--require-auth", "--cluster-secret-file", &file]);
    cluster.ids().into_iter().for_each(|id| cluster.spawn(id));
    for id in cluster.ids() {
        cluster.process(id).wait_for_log("serves clients");
    }

    let new = json!({ "id": "shop", "permissions": ["read #", "write #"] }).to_string();
    // The first account can be created only after every broker has reported which data format it can read.
    let created = wait_until("a key is created", || {
        Some(fixture.http(cluster.http_address(1), "POST /auth/keys", &new))
            .filter(|(status, _)| *status != 503)
    });
    let key = success_json(created)["key"]
        .as_str()
        .expect("a key")
        .to_owned();
    let [mut live, mut waiting, mut writer] = [(); 3].map(|()| logged_in(cluster.client(3), &key));
    assert_eq!(live.request("SUBSCRIBE|#"), "OK");

    writer.acked("PRODUCE|bank|k|before");
    assert!(live.line().is_some_and(|line| line.ends_with("|before")));
    waiting.send("FETCH|+/later|0|*|10|20000");

    let narrowed = json!({ "permissions": ["read shop/#", "write shop/#"] }).to_string();
    success_json(fixture.http(cluster.http_address(1), "PATCH /auth/keys/shop", &narrowed));
    wait_until("broker 3 has the change", || {
        writer.request("TOPICS|bank").starts_with("ERR|forbidden") || writer.line().is_none()
    });
    writer.refused("PRODUCE|bank|k|after", "forbidden");

    let mut root = fixture.root(cluster.client(2));
    for topic in ["bank", "bank/later", "shop/later"] {
        root.acked(&format!("PRODUCE|{topic}|k|after"));
    }
    for reader in [&mut live, &mut waiting] {
        assert!(
            reader
                .line()
                .is_some_and(|line| line.starts_with("MESSAGE|shop/later|"))
        );
    }

    success_json(fixture.http(cluster.http_address(2), "DELETE /auth/keys/shop", ""));
    for mut client in [live, writer] {
        assert!(
            client
                .line()
                .is_some_and(|line| line.starts_with("ERR|unauthorized|"))
        );
        assert_eq!(client.line(), None);
    }
}

#[test]
fn accounts_and_their_deletion_survive_a_kill() {
    let (fixture, broker) = start_with_auth();
    let key = fixture.add_key(&broker, &json!({ "id": "shop", "permissions": ["viewer"] }));
    let deleted = fixture.add_key(
        &broker,
        &json!({ "id": "deleted", "permissions": ["viewer"] }),
    );
    fixture.request(&broker, "DELETE /auth/keys/deleted", &json!({}));
    broker.kill();

    let broker = fixture.start();
    assert_eq!(
        logged_in(broker.address, &key).listing("TOPICS|#"),
        ["END|0"]
    );

    broker
        .connect()
        .refused(&format!("AUTH|{deleted}"), "unauthorized");
}

#[test]
fn an_account_over_its_limits_waits_or_gets_a_retryable_error() {
    let (fixture, broker) = start_with_auth();
    let limits = json!({ "connections": 1, "bytes_per_second": 10 });
    let key = fixture.add_key(
        &broker,
        &json!({ "id": "slow", "permissions": [], "limits": limits }),
    );
    let mut slow = logged_in(broker.address, &key);
    broker.connect().refused(&format!("AUTH|{key}"), "busy");

    // At ten bytes a second, this line would take a quarter of an hour.
    slow.send(&format!("PING|{}", "x".repeat(9000)));
    assert_eq!(fixture.root(broker.address).request("PING|1"), "PONG|1");
    slow.socket.set_nonblocking(true).expect("a socket");
    assert!(slow.try_line().is_err(), "no reply yet");

    slow.socket.set_nonblocking(false).expect("a socket");
    fixture.request(&broker, "PATCH /auth/keys/slow", &json!({ "limits": {} }));
    assert!(slow.line().is_some_and(|line| line.starts_with("PONG|")));
}

#[test]
fn a_wildcard_does_not_cover_the_ids_of_other_accounts_or_of_jobs() {
    let (fixture, broker) = start_with_auth();
    let job = format!("jobs.{}", Job::new_id(Some("report")));
    let rows = format!("{job}.rows");
    let mut other =
        fixture.log_in_with(&broker, "other", &["producer", "consumer", "producer con*"]);

    // The consumer's lease, a Kafka producer, an MQTT session, and a job's commits and output.
    for id in [
        "consumer:consumer1.turns.259f391e",
        "shop:k.1.0.1",
        "root:mqtt.1",
        &job,
        &rows,
    ] {
        other.refused(&format!("REGISTER_PRODUCER|{id}"), "forbidden");
    }

    other.refused("REGISTER_CONSUMER|shop:c|1", "forbidden");
    other.refused("FORGET_CONSUMER|shop:c", "forbidden");
    // The second id is that of a producer on a host named `jobs`.
    for id in ["other:1", "jobs.0123456789abcdef", "web1.0123456789abcdef"] {
        assert_eq!(other.request(&format!("REGISTER_PRODUCER|{id}")), "OK");
    }

    for (id, permissions) in [
        ("named", &["producer shop:*", "producer jobs.*"][..]),
        ("ops", &["admin"]),
    ] {
        let mut client = fixture.log_in_with(&broker, id, permissions);
        for id in ["shop:k.1.0.1", &job, &rows] {
            assert_eq!(client.request(&format!("REGISTER_PRODUCER|{id}")), "OK");
        }
    }
}

#[test]
fn the_key_of_a_host_writes_only_about_that_host() {
    let (fixture, broker) = start_with_auth();
    let mut client = fixture.log_in_with(&broker, "key", &["host web1"]);
    let plain = |topic| format!("PRODUCE|{topic}||1");
    let series = |instance: &str| {
        let job = "shop".to_owned();
        let instance = instance.to_owned();
        let mut writer = RecordWriter::new(RecordHeader {
            ts: Some(1),
            job,
            instance,
            ..RecordHeader::default()
        });
        writer.push("up", &1.0.into());
        writer.finish()
    };

    let line = |(topic, _): &(String, _), (_, payloads): &(_, Vec<Vec<u8>>)| {
        format!("PRODUCE|{topic}||{}", String::from_utf8_lossy(&payloads[0]))
    };
    let sample = |instance| line(&series(instance), &series(instance));

    // The topic of such an instance is truncated before the host's name.
    let [own, foreign] = ["web1", "db1"].map(|host| format!("{}@{host}:80", "container".repeat(6)));
    let topics = [
        "metrics/docker/web1/c/cpu",
        "info/docker/web1/c",
        "events/docker/web1/c",
    ];
    let topics = topics.into_iter().map(plain);
    for line in topics.chain(["web1", "web1:9100", "c@web1:80", &own].map(sample)) {
        assert!(client.request(&line).starts_with("ACK|"), "{line}");
    }

    let topics = ["info/docker/db1", "metrics/docker/db1/cpu"];
    let samples = ["db1", "web10:9100", "web1@db1:80", "myweb1:80", &foreign].map(sample);
    let forged = line(&series("db1"), &series(&own));
    for line in topics.map(plain).into_iter().chain(samples).chain([forged]) {
        client.refused(&line, "forbidden");
    }

    assert_eq!(
        client.request("REGISTER_PRODUCER|web1.0123456789abcdef"),
        "OK"
    );

    client.refused(
        "REGISTER_PRODUCER|web1.example.com.0123456789abcdef",
        "forbidden",
    );
}

#[test]
fn actions_are_audited_and_stored_with_the_account_that_wrote_them() {
    let (fixture, broker) = start_with_auth();
    let silence = r##"{"action":"silence","rule":"+","match":"#","by":"ada","until":5}"##;
    let oncall = fixture.log_in_with(&broker, "oncall", &["read #", "write #"]);
    for (account, mut client) in [("oncall", oncall), (ROOT, fixture.root(broker.address))] {
        // The action is not the first record of its batch.
        client.send(&format!("PRODUCE|a||1\nPRODUCE|actions/alerts||{silence}"));
        client.expect_acks(2);
        let stored = client.listing("LAST|actions/alerts").remove(0);
        let by = format!(r#""by":"{account}""#);
        assert!(stored.contains(&by) && !stored.contains("ada"), "{stored}");

        fixture.wait_for_audit(&broker, account, "act on alerts: silence + for # until 5");
        // A consumer would read this array as the fields of an action.
        client.refused(
            r##"PRODUCE|actions/alerts||["test","+","#","ada"]"##,
            "bad_command",
        );
    }
}

#[test]
fn forgetting_a_host_or_a_consumer_is_audited() {
    let (fixture, broker) = start_with_auth();
    let mut client = fixture.log_in_with(&broker, "ops", &["write #"]);
    for (topic, state) in [
        ("info/docker/db1/web", ""),
        ("consumers/running", "active"),
        ("consumers/gone", "forgotten"),
        ("info/docker/db1", ""),
    ] {
        client.acked(&format!(
            r#"PRODUCE|{topic}||{{"value":0,"state":"{state}"}}"#
        ));
    }

    fixture.wait_for_audit(&broker, "ops", "forget consumers/gone");
    fixture.wait_for_audit(&broker, "ops", "forget info/docker/db1");
    let audit = fixture.root(broker.address).listing("FETCH|$SYS/audit|0");
    assert_eq!(
        audit
            .iter()
            .filter(|entry| entry.contains("forget "))
            .count(),
        2
    );
}
