//! Tests of how the producer, the consumer and the commands log in, with a real broker that requires a login.

mod client_library;

use std::fs;
use std::io::Read;
use std::net::{TcpListener, UdpSocket};
use std::path::PathBuf;
use std::process::Command;

use aklight_app::atomic_file;
use aklight_auth::{ClusterSecrets, SECRET_FILE};
use aklight_client::blocking::{ProducerEvent, ProducerLink};
use aklight_client::{Client, ClientConfig, LoginArgs, ProducerRecord};
use aklight_common::Pattern;
use aklight_common::clock::SystemClock;
use clap::{Args, FromArgMatches};
use nix::sys::signal::Signal;
use reqwest::Method;
use serde_json::{Value, json};

use crate::support::{
    BrokerProcess, RunningProcess, TEST_TIMEOUT, TestBroker, aklight, block_on, free_port, now_ms,
    run, stdout_of, temp_dir, wait_until,
};

/// A rule that fires on every sample of a host's memory.
const RULES: &str =
    "[[rule]]\nname = \"any\"\nmatch = \"metrics/docker/+/memory\"\nfire = \"> -1\"\n";

/// A broker that requires a login. Its directory also holds the files of its clients.
struct SecuredBroker {
    broker: BrokerProcess,
    port: u16,
    brokers: String,
    secrets: ClusterSecrets,
    dir: tempfile::TempDir,
}

impl SecuredBroker {
    fn start_broker() -> Self {
        let dir = temp_dir();
        let port = free_port();
        let data = dir.path().join("data");
        let secrets = ClusterSecrets::read_or_create(&data.join(SECRET_FILE)).expect("a secret");
        let broker = BrokerProcess::start_on(port, &data, &["--require-auth"]);
        let fixture = Self {
            broker,
            port,
            brokers: format!("--brokers=127.0.0.1:{port}"),
            secrets,
            dir,
        };
        fixture.write("ca.pem", &fixture.secrets.ca_certificates_pem());
        fixture.write("rules.toml", RULES);
        fixture
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn write(&self, name: &str, text: &str) {
        atomic_file::write(&self.path(name), text.as_bytes()).expect("written");
    }

    fn flag(&self, flag: &str, name: &str) -> String {
        format!("--{flag}={}", self.path(name).display())
    }

    fn secret_flag(&self) -> String {
        self.flag("cluster-secret-file", "data/cluster.secret")
    }

    /// Returns the flags for TLS and for the key in the file `ID.key`.
    fn login(&self, id: &str) -> [String; 2] {
        [
            self.flag("ca", "ca.pem"),
            self.flag("key-file", &format!("{id}.key")),
        ]
    }

    fn config(&self, id: &str) -> ClientConfig {
        let command = LoginArgs::augment_args(clap::Command::new("test").no_binary_name(true));
        let args = LoginArgs::from_arg_matches(&command.get_matches_from(self.login(id)));
        let config = ClientConfig::new(vec![format!("127.0.0.1:{}", self.port)], "test");
        ClientConfig {
            login: args.expect("flags").login(),
            request_timeout: TEST_TIMEOUT,
            ..config
        }
    }

    /// Starts a service with the key `id`. It logs into the file `ID.log`.
    fn start(&self, id: &str, args: &[&str]) -> RunningProcess {
        let mut command = aklight(args);
        let log = fs::File::create(self.path(&format!("{id}.log"))).expect("a file");
        command.arg(&self.brokers).args(self.login(id)).stderr(log);
        RunningProcess::start(command)
    }

    fn producer(&self, id: &str) -> RunningProcess {
        let spool = self.flag("spool-dir", "spool");
        self.start(
            id,
            &[
                "producer",
                "--id=web1",
                "--interval=100ms",
                "--docker=off",
                &spool,
            ],
        )
    }

    fn consumer(&self, id: &str) -> RunningProcess {
        let rules = self.flag("rules", "rules.toml");
        let offsets = self.flag("offsets-dir", "offsets");
        self.start(id, &["consumer", "--group-wait=0s", &rules, &offsets])
    }

    fn log(&self, id: &str) -> String {
        fs::read_to_string(self.path(&format!("{id}.log"))).expect("a log")
    }

    fn wait_until_logged(&self, id: &str, text: &str) {
        wait_until(text, || self.log(id).contains(text));
    }

    fn wait_until_stored(&self, pattern: &str) {
        wait_until(pattern, || {
            stdout_of(&[
                "topics",
                pattern,
                "--output=json",
                &self.brokers,
                &self.secret_flag(),
            ])
            .contains('/')
        });
    }

    /// Creates or changes a key as `root`. Returns the key if it has a new secret.
    fn change_key(&self, method: Method, path: &str, body: &Value) -> String {
        let url = format!("http://127.0.0.1:{}/auth/keys{path}", self.port + 70);
        let client = reqwest::Client::builder()
            .no_proxy()
            .tls_certs_only([])
            .build()
            .expect("built");
        let request = client
            .request(method, url)
            .bearer_auth(self.secrets.key("root", 0))
            .json(body);
        let response: Value = block_on(async { request.send().await?.json().await }).expect("JSON");
        assert!(response["error"].is_null(), "{response}");
        response["key"].as_str().unwrap_or_default().to_owned()
    }

    fn add_key(&self, id: &str, permissions: &[&str]) {
        let key = self.change_key(
            Method::POST,
            "",
            &json!({ "id": id, "permissions": permissions }),
        );
        self.write(&format!("{id}.key"), &key);
    }

    fn renew(&self, id: &str) -> String {
        self.change_key(Method::PATCH, &format!("/{id}"), &json!({ "renew": true }))
    }
}

/// Runs a command that must fail, and returns all that it printed.
fn failure_output(command: &mut Command) -> String {
    let output = command.output().expect("ran");
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert_eq!(output.status.code(), Some(1), "{command:?}: {text}");
    text
}

/// Drives a link until `is_done` holds for all events so far, which it appends to `events`.
fn drive(
    link: &mut ProducerLink,
    events: &mut Vec<ProducerEvent>,
    is_done: impl Fn(&[ProducerEvent]) -> bool,
) {
    let started = std::time::Instant::now();
    loop {
        events.extend(link.drive());
        if is_done(events) {
            return;
        }
        // The timeout is long on purpose: if the link waits for the wrong event, it stalls and the test fails.
        link.wait(u64::try_from(TEST_TIMEOUT.as_millis()).expect("short"));
        assert!(
            started.elapsed() < TEST_TIMEOUT,
            "the link stalls after {:?}",
            events.last()
        );
    }
}

fn stored(events: &[ProducerEvent]) -> usize {
    events
        .iter()
        .filter(|event| matches!(event, ProducerEvent::Stored { .. }))
        .count()
}

#[test]
fn a_sample_becomes_an_alert_over_tls_when_the_keys_appear_late() {
    let fixture = SecuredBroker::start_broker();
    let _running = (fixture.producer("producer"), fixture.consumer("consumer"));
    for id in ["producer", "consumer"] {
        fixture.wait_until_logged(id, &format!("{id}.key cannot be read"));
        fixture.write(&format!("{id}.key"), &(fixture.secrets.key(id, 0) + "\n"));
    }

    fixture.wait_until_stored("alerts/any/metrics/docker/web1/memory");
    // A consumer with a channel records each message under `deliveries/`. Its role must allow that.
    let mut delivery = aklight(&["produce", "deliveries/c/email", "k", "{}", &fixture.brokers]);
    assert!(
        delivery
            .args(fixture.login("consumer"))
            .output()
            .expect("ran")
            .status
            .success()
    );
    assert_eq!(fixture.log("producer").matches("cannot be read").count(), 1);

    for id in ["producer", "consumer"] {
        let log = fixture.log(id);
        assert!(
            !log.contains("forbidden") && !log.contains(&fixture.secrets.key(id, 0)),
            "{log}"
        );
    }
}

#[test]
fn services_continue_with_a_renewed_key() {
    let fixture = SecuredBroker::start_broker();
    let ids = ["producer", "consumer"];
    ids.iter()
        .for_each(|id| fixture.write(&format!("{id}.key"), &fixture.secrets.key(id, 0)));
    let _running = (fixture.producer("producer"), fixture.consumer("consumer"));
    fixture.wait_until_stored("alerts/any/metrics/docker/web1/memory");

    let keys = ids.map(|id| fixture.renew(id));
    ids.iter().for_each(|id| {
        fixture.wait_until_logged(id, "cannot log in: the broker responds with unauthorized")
    });
    let sample = json!({ "ts": now_ms(), "value": 1, "unit": "percent" }).to_string();
    let topic = "metrics/docker/web2/memory";
    stdout_of(&[
        "produce",
        topic,
        "web2",
        &sample,
        &fixture.brokers,
        &fixture.secret_flag(),
    ]);
    ids.iter()
        .zip(keys)
        .for_each(|(id, key)| fixture.write(&format!("{id}.key"), &key));
    fixture.wait_until_stored("alerts/any/metrics/docker/web2/memory");
    fixture.wait_until_logged("producer", "connected again");

    let log = fixture.log("producer");
    assert!(
        !log.contains("permanently rejected") && !log.contains("lost"),
        "{log}"
    );
}

#[test]
fn services_wait_for_a_missing_permission() {
    let fixture = SecuredBroker::start_broker();
    let writes = ["write +/docker/web1/#"];
    let others = ["write alerts/#", "write consumers/#", "consumer consumer1"];
    fixture.add_key("web1", &writes);
    fixture.add_key(
        "watch",
        &[&others[..], &["read consumers/#", "read metrics/#"]].concat(),
    );

    let _running = (fixture.producer("web1"), fixture.consumer("watch"));
    // The producer may be refused before it has measured anything. The permission is granted only after the first
    // sample.
    wait_until("a sample is spooled", || {
        let mut files = fs::read_dir(fixture.path("spool"))
            .into_iter()
            .flatten()
            .flatten();
        files.any(|file| {
            file.path()
                .extension()
                .is_some_and(|extension| extension == "spool")
        })
    });

    for (id, permissions) in [
        ("web1", [&writes[..], &["producer web1.*"]].concat()),
        ("watch", [&others[..], &["viewer"]].concat()),
    ] {
        fixture.wait_until_logged(id, "cannot log in: the broker responds with forbidden");
        fixture.change_key(
            Method::PATCH,
            &format!("/{id}"),
            &json!({ "permissions": permissions }),
        );
    }

    fixture.wait_until_stored("alerts/any/#");
    let log = fixture.log("web1");
    assert!(
        log.contains("late samples to send") && !log.contains("permanently rejected"),
        "{log}"
    );
}

#[test]
fn a_key_that_is_revoked_and_replaced_loses_no_record() {
    const RECORDS: usize = 3000;

    let fixture = SecuredBroker::start_broker();
    fixture.add_key("shop", &["write shop/#", "read shop/#", "producer test"]);
    let mut link = ProducerLink::new(fixture.config("shop"), 1, SystemClock::shared());
    let mut events = Vec::new();
    let send = |link: &mut ProducerLink, numbers: std::ops::Range<usize>| {
        for n in numbers {
            link.send("shop/a", b"k", n.to_string().as_bytes())
                .expect("capacity");
        }
    };
    send(&mut link, 0..RECORDS / 2);
    drive(&mut link, &mut events, |events| stored(events) > 0);

    let mut tail = fixture.start("shop", &["tail", "shop/#", "--last=1"]);
    tail.wait_for(&["shop/a"]);

    let key = fixture.renew("shop");
    send(&mut link, RECORDS / 2..RECORDS);
    let is_refusal = |event: &&ProducerEvent| match event {
        ProducerEvent::Disconnected { reason, .. } => reason.to_string().contains("unauthorized"),
        _ => false,
    };
    drive(&mut link, &mut events, |events| {
        events.iter().filter(is_refusal).count() >= 2
    });
    assert_eq!(tail.wait().code(), Some(1));

    fixture.wait_until_logged("shop", "unauthorized");
    assert!(link.unacked() >= RECORDS / 2);

    fixture.write("shop.key", &key);
    drive(&mut link, &mut events, |events| stored(events) == RECORDS);
    let pattern = Pattern::new("shop/#").expect("a pattern");
    let messages = block_on(async {
        Client::connect(fixture.config("shop"))
            .await?
            .fetch_all(&pattern)
            .await
    });
    let payloads = messages
        .expect("fetched")
        .into_iter()
        .map(|message| message.payload);
    assert!(payloads.eq((0..RECORDS).map(|n| n.to_string())));
}

#[test]
fn large_records_do_not_stall_in_tls() {
    const RECORDS: usize = 24;

    let fixture = SecuredBroker::start_broker();
    fixture.write("root.key", &fixture.secrets.key("root", 0));
    let payload = vec![b'x'; 500_000];
    let mut link = ProducerLink::new(fixture.config("root"), 1, SystemClock::shared());
    let mut events = Vec::new();
    drive(&mut link, &mut events, |events| !events.is_empty());

    // The stopped broker reads nothing, so the buffers of the socket and of TLS fill up.
    fixture.broker.signal(Signal::SIGSTOP);
    for _ in 0..RECORDS {
        link.send("large/a", b"k", &payload).expect("capacity");
    }

    events.extend(link.drive());
    assert!(link.wants_write());
    fixture.broker.signal(Signal::SIGCONT);
    drive(&mut link, &mut events, |events| stored(events) == RECORDS);
    assert_eq!(events.len(), 1 + RECORDS, "one connection was enough");

    let record = ProducerRecord {
        topic: "large/b",
        key: b"k",
        payload: &payload,
    };
    let records = [record; RECORDS];
    let last = block_on(async {
        let mut client = Client::connect(fixture.config("root")).await?;
        assert!(
            client
                .produce_all(&records)
                .await?
                .iter()
                .all(Result::is_ok)
        );
        client
            .last(&Pattern::new("large/+").expect("a pattern"))
            .await
    });
    assert!(
        last.expect("read")
            .iter()
            .map(|message| message.payload.len())
            .eq([payload.len(); 2])
    );
}

#[test]
fn a_broker_of_another_cluster_gets_no_key() {
    let fixture = SecuredBroker::start_broker();
    fixture.write("ca.pem", &ClusterSecrets::random().ca_certificates_pem());
    fixture.write("root.key", &fixture.secrets.key("root", 0));
    let _producer = fixture.producer("root");
    for command in [&["topics", "#"], &["cluster", "status"]] {
        let text = failure_output(
            aklight(command)
                .arg(&fixture.brokers)
                .args(fixture.login("root")),
        );
        assert!(text.contains("another cluster"), "{text}");
    }

    fixture.wait_until_logged("root", "another cluster");
    fixture.write("ca.pem", &fixture.secrets.ca_certificates_pem());
    fixture.wait_until_stored("metrics/docker/web1/cpu");
}

#[test]
#[ignore = "needs a network address other than loopback"]
fn a_key_is_not_sent_in_clear_text_beyond_loopback() {
    // Connecting a UDP socket sends nothing, but makes the kernel choose this host's outgoing IP address.
    let socket = UdpSocket::bind("0.0.0.0:0").expect("a socket");
    socket
        .connect("192.0.2.1:9")
        .expect("this host has a default route");

    let external = socket.local_addr().expect("an address");
    let dir = temp_dir();
    let spool = format!("--spool-dir={}", dir.path().display());

    // Returns the first bytes that a command sends.
    let sent = |args: &[&str], flag: &str| {
        let listener = TcpListener::bind((external.ip(), 0)).expect("a port");
        let mut command = aklight(args);
        command.arg(format!(
            "--{flag}={}",
            listener.local_addr().expect("an address")
        ));
        command.env("AKLIGHT_KEY", "shop.canary");

        let _running = RunningProcess::start(command);
        let (mut stream, _) = listener.accept().expect("a connection");
        let mut bytes = [0; 1024];
        let count = stream.read(&mut bytes).expect("read");
        String::from_utf8_lossy(&bytes[..count]).into_owned()
    };

    for command in [&["topics", "#"][..], &["producer", "--docker=off", &spool]] {
        assert_eq!(sent(command, "brokers"), "");
        let allowed = sent(&[command, &["--allow-plaintext-auth"]].concat(), "brokers");
        assert!(allowed.starts_with("AUTH|shop.canary\n"), "{allowed}");
    }

    assert!(
        sent(&["cluster", "status", "--allow-plaintext-auth"], "http")
            .contains("Bearer shop.canary")
    );

    let http = format!("--http={}:9", external.ip());
    let text =
        failure_output(aklight(&["cluster", "status", &http]).env("AKLIGHT_KEY", "shop.canary"));
    assert!(
        text.contains("--ca") && text.contains("--allow-plaintext-auth"),
        "{text}"
    );

    let help = aklight(&["options"])
        .env("AKLIGHT_KEY", "shop.canary")
        .output()
        .expect("ran");
    assert!(!(text + &String::from_utf8_lossy(&help.stdout)).contains("canary"));
}

#[test]
fn every_command_explains_how_to_give_a_key() {
    let fixture = SecuredBroker::start_broker();
    for command in [
        "top --once",
        "tail #",
        "fetch #",
        "produce a k v",
        "topics #",
        "cluster status",
        "cluster status --watch",
        "cluster remove 2",
        "alerts list",
        "alerts test",
        "doctor",
        "debug events",
        "debug fault 1 alive",
        "forget web1",
        "debug verify",
        "rules test rules.toml",
    ] {
        let words: Vec<_> = command.split(' ').collect();
        let text = failure_output(
            aklight(&words)
                .arg(&fixture.brokers)
                .current_dir(fixture.dir.path()),
        );
        assert!(
            text.contains("cannot log in") && text.contains("Give a key"),
            "{command}: {text}"
        );
    }

    let text = failure_output(
        aklight(&["topics", "#", &fixture.brokers]).env("AKLIGHT_KEY", "root.wrong"),
    );
    assert!(
        text.contains("unauthorized") && text.contains("Give a key"),
        "{text}"
    );
}

#[test]
fn doctor_reports_a_missing_permission_and_no_problem_with_the_port() {
    let fixture = SecuredBroker::start_broker();
    fixture.add_key("writer", &["write a"]);

    let output = aklight(&["doctor", &fixture.brokers])
        .args(fixture.login("writer"))
        .output()
        .expect("ran");

    let text = String::from_utf8_lossy(&output.stdout);
    assert!(!output.status.success(), "{text}");
    assert_eq!(text.lines().count(), 1, "{text}");
    assert!(text.contains("'read PATTERN'"), "{text}");
}

#[test]
fn a_command_finds_the_local_secret_and_ignores_a_stale_one() {
    let fixture = SecuredBroker::start_broker();
    ClusterSecrets::read_or_create(&fixture.path("stale").join(SECRET_FILE)).expect("a secret");
    let no_auth = TestBroker::start();
    for brokers in [&fixture.brokers, &no_auth.brokers] {
        for words in [&["produce", "a", "k", "v"][..], &["cluster", "status"]] {
            let mut command = aklight(words);
            command
                .env("AKLIGHT_DATA_DIR", fixture.path("stale"))
                .env("AKLIGHT_DIR", fixture.dir.path());
            let output = command.arg(brokers).output().expect("ran");
            assert!(
                output.status.success(),
                "{}",
                String::from_utf8_lossy(&output.stderr)
            );
        }
    }
}

#[test]
fn a_host_key_serves_its_producer_and_a_wrong_id_is_reported() {
    let fixture = SecuredBroker::start_broker();
    let add = [
        "keys",
        "add",
        "machine2",
        "--host",
        "machine2",
        &fixture.brokers,
        &fixture.secret_flag(),
    ];
    fixture.write("machine2.key", &stdout_of(&add));

    let spool = fixture.flag("spool-dir", "spool");
    let statsd = format!("127.0.0.1:{}", free_port());
    let scrape = format!("--scrape=http://127.0.0.1:{}/livez", fixture.port + 70);
    let flags = ["producer", "--interval=100ms", "--docker=off", &spool];

    let misconfigured = fixture.start("machine2", &[&flags[..], &["--id=nas"]].concat());
    fixture.wait_until_logged("machine2", "start the producer with --id machine2");
    wait_until("a sample is spooled", || {
        let mut files = fs::read_dir(fixture.path("spool"))
            .into_iter()
            .flatten()
            .flatten();
        files.any(|file| {
            file.path()
                .extension()
                .is_some_and(|extension| extension == "spool")
                && fs::read(file.path())
                    .is_ok_and(|bytes| bytes.windows(5).any(|window| window == b"/nas/"))
        })
    });
    drop(misconfigured);

    // The samples that were spooled under the wrong id must not hold back the new ones.
    let extra_args = ["--id=machine2", &scrape, "--statsd", &statsd];
    let _producer = fixture.start("machine2", &[&flags[..], &extra_args].concat());
    fixture.wait_until_stored("metrics/docker/machine2/cpu");
    fixture.wait_until_stored("metrics/series/exporter/+");
    fixture.wait_until_logged("machine2", "receiving StatsD");
    let socket = UdpSocket::bind("127.0.0.1:0").expect("a socket");
    socket.send_to(b"orders:1|c", &statsd).expect("sent");
    fixture.wait_until_stored("metrics/series/statsd/machine2");
}

#[test]
fn a_password_is_not_sent_in_clear_text_beyond_loopback() {
    let dir = temp_dir();
    let file = dir.path().join("password");
    fs::write(&file, "correct horse\n").expect("written");
    for words in [
        &["users", "add", "ada", "--with-password"][..],
        &["users", "password", "ada"],
    ] {
        let mut command = aklight(words);
        command
            .arg("--http=192.0.2.1:9")
            .stdin(fs::File::open(&file).expect("opened"));
        let text = failure_output(&mut command);
        assert!(
            text.contains("the password is not sent to 192.0.2.1 in clear text"),
            "{text}"
        );
    }
}

#[test]
fn the_error_for_an_invalid_scrape_url_omits_its_password() {
    let output = run(&["producer", "--scrape=http://ada:canary@db:port/metrics"]);
    let text = String::from_utf8_lossy(&output.stderr);
    assert!(
        !output.status.success() && text.contains("--scrape"),
        "{text}"
    );
    assert!(!text.contains("canary"), "{text}");
}
