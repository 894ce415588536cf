//! Tests of how the producer, the consumer and the commands log in, with a real broker that requires a login.

mod support;

use std::fs;
use std::io::Read;
use std::net::{TcpListener, UdpSocket};
use std::path::PathBuf;
use std::process::Command;

use aklight_auth::{SECRET_FILE, Secrets};
use aklight_common::Pattern;
use aklight_common::atomic_file;
use aklight_common::client::blocking::{LinkEvent, ProducerLink};
use aklight_common::client::{Client, ClientConfig, LoginArgs};
use aklight_common::clock::{Clock, SystemClock};
use clap::{Args, FromArgMatches};
use nix::sys::signal::Signal;
use reqwest::Method;
use serde_json::{Value, json};
use support::{DEADLINE, Running, aklight, free_port, run, stdout_of, wait_until};

/// A rule that fires on every sample of a machine's memory.
const RULES: &str =
    "[[rule]]\nname = \"any\"\nmatch = \"metrics/docker/+/memory\"\nfire = \"> -1\"\n";

/// A broker that requires a login. Its folder also holds the files of its clients.
struct Scene {
    broker: Running,
    port: u16,
    brokers: String,
    secrets: Secrets,
    dir: tempfile::TempDir,
}

impl Scene {
    fn open() -> Self {
        let (dir, port) = (tempfile::tempdir().expect("a folder"), free_port());
        let data = dir.path().join("data");
        let secrets = Secrets::read_or_create(&data.join(SECRET_FILE)).expect("a secret");
        let (data, listen) =
            (format!("--data-dir={}", data.display()), format!("--listen=127.0.0.1:{port}"));
        let broker = Running::start(aklight(&["broker", "--closed", &data, &listen]));
        let scene =
            Self { broker, port, brokers: format!("--brokers=127.0.0.1:{port}"), secrets, dir };
        scene.write("ca.pem", &scene.secrets.authorities_pem());
        scene.write("rules.toml", RULES);
        wait_until("the broker answers", || {
            run(&["topics", "#", &scene.brokers, &scene.root()]).status.success()
        });
        scene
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

    fn root(&self) -> String {
        self.flag("cluster-secret-file", "data/cluster.secret")
    }

    /// Returns the flags for TLS and for the key in the file `ID.key`.
    fn login(&self, id: &str) -> [String; 2] {
        [self.flag("ca", "ca.pem"), self.flag("key-file", &format!("{id}.key"))]
    }

    fn config(&self, id: &str) -> ClientConfig {
        let command = LoginArgs::augment_args(clap::Command::new("test").no_binary_name(true));
        let args = LoginArgs::from_arg_matches(&command.get_matches_from(self.login(id)));
        let config = ClientConfig::new(vec![format!("127.0.0.1:{}", self.port)], "test");
        ClientConfig { login: args.expect("flags").login(), request_timeout: DEADLINE, ..config }
    }

    /// Starts a service with the key `id`. It logs into the file `ID.log`.
    fn start(&self, id: &str, args: &[&str]) -> Running {
        let mut command = aklight(args);
        let log = fs::File::create(self.path(&format!("{id}.log"))).expect("a file");
        command.arg(&self.brokers).args(self.login(id)).stderr(log);
        Running::start(command)
    }

    fn producer(&self, id: &str) -> Running {
        let spool = self.flag("spool-dir", "spool");
        self.start(id, &["producer", "--id=web1", "--interval=100ms", "--docker=off", &spool])
    }

    fn consumer(&self, id: &str) -> Running {
        let (rules, offsets) =
            (self.flag("rules", "rules.toml"), self.flag("offsets-dir", "offsets"));
        self.start(id, &["consumer", "--group-wait=0s", &rules, &offsets])
    }

    fn log(&self, id: &str) -> String {
        fs::read_to_string(self.path(&format!("{id}.log"))).expect("a log")
    }

    fn until_logged(&self, id: &str, text: &str) {
        wait_until(text, || self.log(id).contains(text));
    }

    fn until_stored(&self, pattern: &str) {
        wait_until(pattern, || {
            stdout_of(&["topics", pattern, "--output=json", &self.brokers, &self.root()])
                .contains('/')
        });
    }

    /// Creates or changes a key as `root`. Returns the key if it has a new secret.
    fn change(&self, method: Method, path: &str, body: &Value) -> String {
        let url = format!("http://127.0.0.1:{}/auth/keys{path}", self.port + 70);
        let client =
            reqwest::Client::builder().no_proxy().tls_certs_only([]).build().expect("built");
        let request =
            client.request(method, url).bearer_auth(self.secrets.key("root", 0)).json(body);
        let answer: Value = block_on(async { request.send().await?.json().await }).expect("JSON");
        assert!(answer["error"].is_null(), "{answer}");
        answer["key"].as_str().unwrap_or_default().to_owned()
    }

    fn add_key(&self, id: &str, rights: &[&str]) {
        let key = self.change(Method::POST, "", &json!({ "id": id, "rights": rights }));
        self.write(&format!("{id}.key"), &key);
    }

    fn renew(&self, id: &str) -> String {
        self.change(Method::PATCH, &format!("/{id}"), &json!({ "renew": true }))
    }
}

fn block_on<T>(future: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .expect("built")
        .block_on(future)
}

/// Runs a command that must fail, and returns all that it printed.
fn failure(command: &mut Command) -> String {
    let output = command.output().expect("ran");
    let said = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert_eq!(output.status.code(), Some(1), "{command:?}: {said}");
    said
}

/// Drives a link until `is_done` holds for all events so far, which it appends to `events`.
fn drive(
    link: &mut ProducerLink,
    events: &mut Vec<LinkEvent>,
    is_done: impl Fn(&[LinkEvent]) -> bool,
) {
    let started = std::time::Instant::now();
    loop {
        events.extend(link.drive());
        if is_done(events) {
            return;
        }
        // The timeout is long on purpose: if the link waits for the wrong event, it stalls and the test fails.
        link.wait(u64::try_from(DEADLINE.as_millis()).expect("short"));
        assert!(started.elapsed() < DEADLINE, "the link stalls after {:?}", events.last());
    }
}

fn stored(events: &[LinkEvent]) -> usize {
    events.iter().filter(|event| matches!(event, LinkEvent::Stored { .. })).count()
}

#[test]
fn a_sample_becomes_an_alert_over_tls_when_the_keys_appear_late() {
    let scene = Scene::open();
    let _running = (scene.producer("producer"), scene.consumer("consumer"));
    for id in ["producer", "consumer"] {
        scene.until_logged(id, &format!("{id}.key cannot be read"));
        scene.write(&format!("{id}.key"), &(scene.secrets.key(id, 0) + "\n"));
    }
    scene.until_stored("alerts/any/metrics/docker/web1/memory");
    // A consumer with a channel records each message under `deliveries/`. Its role must allow that.
    let mut delivery = aklight(&["produce", "deliveries/c/email", "k", "{}", &scene.brokers]);
    assert!(delivery.args(scene.login("consumer")).output().expect("ran").status.success());
    assert_eq!(scene.log("producer").matches("cannot be read").count(), 1);
    for id in ["producer", "consumer"] {
        let log = scene.log(id);
        assert!(!log.contains("forbidden") && !log.contains(&scene.secrets.key(id, 0)), "{log}");
    }
}

#[test]
fn services_continue_with_a_renewed_key() {
    let scene = Scene::open();
    let ids = ["producer", "consumer"];
    ids.iter().for_each(|id| scene.write(&format!("{id}.key"), &scene.secrets.key(id, 0)));
    let _running = (scene.producer("producer"), scene.consumer("consumer"));
    scene.until_stored("alerts/any/metrics/docker/web1/memory");
    let keys = ids.map(|id| scene.renew(id));
    ids.iter()
        .for_each(|id| scene.until_logged(id, "cannot log in: the broker answers unauthorized"));
    let now_ms = SystemClock::new().wall_ms();
    let sample = json!({ "ts": now_ms, "value": 1, "unit": "percent" }).to_string();
    stdout_of(&[
        "produce",
        "metrics/docker/web2/memory",
        "web2",
        &sample,
        &scene.brokers,
        &scene.root(),
    ]);
    ids.iter().zip(keys).for_each(|(id, key)| scene.write(&format!("{id}.key"), &key));
    scene.until_stored("alerts/any/metrics/docker/web2/memory");
    scene.until_logged("producer", "connected again");
    let log = scene.log("producer");
    assert!(!log.contains("for good") && !log.contains("lost"), "{log}");
}

#[test]
fn services_wait_for_a_missing_right() {
    let scene = Scene::open();
    let writes = ["write +/docker/web1/#", "write rollup/+/metrics/docker/web1/#"];
    let others = ["write alerts/#", "write consumers/#", "consumer consumer1"];
    scene.add_key("web1", &writes);
    scene.add_key("watch", &[&others[..], &["read consumers/#", "read metrics/#"]].concat());
    let _running = (scene.producer("web1"), scene.consumer("watch"));
    // The producer may be refused before it has measured anything. The right is granted only after the first sample.
    wait_until("a sample is spooled", || {
        let mut files = fs::read_dir(scene.path("spool")).into_iter().flatten().flatten();
        files.any(|file| file.path().extension().is_some_and(|extension| extension == "spool"))
    });
    for (id, rights) in [
        ("web1", [&writes[..], &["producer web1.*"]].concat()),
        ("watch", [&others[..], &["viewer"]].concat()),
    ] {
        scene.until_logged(id, "cannot log in: the broker answers forbidden");
        scene.change(Method::PATCH, &format!("/{id}"), &json!({ "rights": rights }));
    }
    scene.until_stored("alerts/any/#");
    let log = scene.log("web1");
    assert!(log.contains("late samples to send") && !log.contains("for good"), "{log}");
}

#[test]
fn a_key_that_is_revoked_and_replaced_loses_no_record() {
    const RECORDS: usize = 3000;
    let scene = Scene::open();
    scene.add_key("shop", &["write shop/#", "read shop/#", "producer test"]);
    let mut link = ProducerLink::new(scene.config("shop"), 1, SystemClock::shared());
    let mut events = Vec::new();
    let send = |link: &mut ProducerLink, numbers: std::ops::Range<usize>| {
        for n in numbers {
            link.send("shop/a", b"k", n.to_string().as_bytes()).expect("room");
        }
    };
    send(&mut link, 0..RECORDS / 2);
    drive(&mut link, &mut events, |events| stored(events) > 0);
    let mut tail = scene.start("shop", &["tail", "shop/#", "--last=1"]);
    tail.wait_for(&["shop/a"]);

    let key = scene.renew("shop");
    send(&mut link, RECORDS / 2..RECORDS);
    let is_refusal = |event: &&LinkEvent| match event {
        LinkEvent::Disconnected { reason, .. } => reason.contains("unauthorized"),
        _ => false,
    };
    drive(&mut link, &mut events, |events| events.iter().filter(is_refusal).count() >= 2);
    assert_eq!(tail.wait().code(), Some(1));
    scene.until_logged("shop", "unauthorized");
    assert!(link.unanswered() >= RECORDS / 2);

    scene.write("shop.key", &key);
    drive(&mut link, &mut events, |events| stored(events) == RECORDS);
    let pattern = Pattern::new("shop/#").expect("a pattern");
    let all =
        block_on(async { Client::connect(scene.config("shop")).await?.fetch_all(&pattern).await });
    let payloads = all.expect("fetched").into_iter().map(|message| message.payload);
    assert!(payloads.eq((0..RECORDS).map(|n| n.to_string())));
}

#[test]
fn large_records_do_not_stall_in_tls() {
    const RECORDS: usize = 24;
    let scene = Scene::open();
    scene.write("root.key", &scene.secrets.key("root", 0));
    let payload = vec![b'x'; 500_000];
    let mut link = ProducerLink::new(scene.config("root"), 1, SystemClock::shared());
    let mut events = Vec::new();
    drive(&mut link, &mut events, |events| !events.is_empty());
    // The stopped broker reads nothing, so the buffers of the socket and of TLS fill up.
    scene.broker.signal(Signal::SIGSTOP);
    for _ in 0..RECORDS {
        link.send("large/a", b"k", &payload).expect("room");
    }
    events.extend(link.drive());
    assert!(link.wants_write());
    scene.broker.signal(Signal::SIGCONT);
    drive(&mut link, &mut events, |events| stored(events) == RECORDS);
    assert_eq!(events.len(), 1 + RECORDS, "one connection was enough");

    let records = [("large/b", &b"k"[..], payload.as_slice()); RECORDS];
    let last = block_on(async {
        let mut client = Client::connect(scene.config("root")).await?;
        assert!(client.produce_all(&records).await?.iter().all(Result::is_ok));
        client.last(&Pattern::new("large/+").expect("a pattern")).await
    });
    assert!(last.expect("read").iter().map(|message| message.payload.len()).eq([payload.len(); 2]));
}

#[test]
fn a_broker_of_another_cluster_gets_no_key() {
    let scene = Scene::open();
    scene.write("ca.pem", &Secrets::random().authorities_pem());
    scene.write("root.key", &scene.secrets.key("root", 0));
    let _producer = scene.producer("root");
    for command in [&["topics", "#"], &["cluster", "status"]] {
        let said = failure(aklight(command).arg(&scene.brokers).args(scene.login("root")));
        assert!(said.contains("another cluster"), "{said}");
    }
    scene.until_logged("root", "another cluster");
    scene.write("ca.pem", &scene.secrets.authorities_pem());
    scene.until_stored("metrics/docker/web1/cpu");
}

#[test]
fn a_key_is_not_sent_in_clear_text_beyond_loopback() {
    // Connecting a UDP socket sends nothing, but makes the kernel choose this machine's outgoing IP address.
    let socket = UdpSocket::bind("0.0.0.0:0").expect("a socket");
    let Ok(outer) = socket.connect("192.0.2.1:9").and_then(|()| socket.local_addr()) else {
        return eprintln!("skipped: this machine has no address but loopback");
    };
    let dir = tempfile::tempdir().expect("a folder");
    let spool = format!("--spool-dir={}", dir.path().display());
    // Returns the first bytes that a command sends.
    let sent = |args: &[&str], flag: &str| {
        let listener = TcpListener::bind((outer.ip(), 0)).expect("a port");
        let mut command = aklight(args);
        command.arg(format!("--{flag}={}", listener.local_addr().expect("an address")));
        command.env("AKLIGHT_KEY", "shop.canary");
        let _running = Running::start(command);
        let (mut stream, _) = listener.accept().expect("a connection");
        let mut bytes = [0; 1024];
        let count = stream.read(&mut bytes).expect("read");
        String::from_utf8_lossy(&bytes[..count]).into_owned()
    };
    for command in [&["topics", "#"][..], &["producer", "--docker=off", &spool]] {
        assert_eq!(sent(command, "brokers"), "");
        let allowed = sent(&[command, &["--plain-key"]].concat(), "brokers");
        assert!(allowed.starts_with("AUTH|shop.canary\n"), "{allowed}");
    }
    assert!(sent(&["cluster", "status", "--plain-key"], "http").contains("Bearer shop.canary"));
    let http = format!("--http={}:9", outer.ip());
    let said = failure(aklight(&["cluster", "status", &http]).env("AKLIGHT_KEY", "shop.canary"));
    assert!(said.contains("--ca") && said.contains("--plain-key"), "{said}");
    let help =
        aklight(&["topics", "--help"]).env("AKLIGHT_KEY", "shop.canary").output().expect("ran");
    assert!(!(said + &String::from_utf8_lossy(&help.stdout)).contains("canary"));
}

#[test]
fn every_command_says_how_to_give_a_key() {
    let scene = Scene::open();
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
        "fault 1 alive",
        "forget web1",
        "verify",
        "rules test rules.toml",
    ] {
        let words: Vec<_> = command.split(' ').collect();
        let said = failure(aklight(&words).arg(&scene.brokers).current_dir(scene.dir.path()));
        assert!(said.contains("cannot log in") && said.contains("Give a key"), "{command}: {said}");
    }
    let said = failure(aklight(&["topics", "#", &scene.brokers]).env("AKLIGHT_KEY", "root.wrong"));
    assert!(said.contains("unauthorized") && said.contains("Give a key"), "{said}");
}

#[test]
fn a_command_finds_the_secret_of_its_own_machine_and_ignores_a_stale_one() {
    let scene = Scene::open();
    Secrets::read_or_create(&scene.path("stale").join(SECRET_FILE)).expect("a secret");
    let port = free_port();
    let listen = format!("--listen=127.0.0.1:{port}");
    let _open = Running::start(aklight(&["broker", &scene.flag("data-dir", "open"), &listen]));
    let open = format!("--brokers=127.0.0.1:{port}");
    wait_until("the open broker answers", || run(&["topics", "#", &open]).status.success());
    for brokers in [&scene.brokers, &open] {
        for words in [&["produce", "a", "k", "v"][..], &["cluster", "status"]] {
            let mut command = aklight(words);
            command
                .env("AKLIGHT_DATA_DIR", scene.path("stale"))
                .env("AKLIGHT_DIR", scene.dir.path());
            let output = command.arg(brokers).output().expect("ran");
            assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        }
    }
}

#[test]
fn the_key_of_a_machine_serves_its_producer_and_names_a_wrong_id() {
    let scene = Scene::open();
    let add = ["keys", "add", "machine2", "--machine", "machine2", &scene.brokers, &scene.root()];
    scene.write("machine2.key", &stdout_of(&add));
    let (spool, statsd) = (scene.flag("spool-dir", "spool"), format!("127.0.0.1:{}", free_port()));
    let scrape = format!("--scrape=http://127.0.0.1:{}/livez", scene.port + 70);
    let flags = ["producer", "--interval=100ms", "--docker=off", &spool];

    let wrong = scene.start("machine2", &[&flags[..], &["--id=nas"]].concat());
    scene.until_logged("machine2", "start the producer with --id machine2");
    wait_until("a sample is spooled", || {
        let mut files = fs::read_dir(scene.path("spool")).into_iter().flatten().flatten();
        files.any(|file| {
            file.path().extension().is_some_and(|extension| extension == "spool")
                && fs::read(file.path()).is_ok_and(|it| it.windows(5).any(|it| it == b"/nas/"))
        })
    });
    drop(wrong);

    // The samples that were spooled under the wrong id must not hold back the new ones.
    let more = ["--id=machine2", &scrape, "--statsd", &statsd];
    let _producer = scene.start("machine2", &[&flags[..], &more].concat());
    scene.until_stored("metrics/docker/machine2/cpu");
    scene.until_stored("metrics/series/exporter/+/up/+");
    scene.until_logged("machine2", "receiving StatsD");
    let socket = UdpSocket::bind("127.0.0.1:0").expect("a socket");
    socket.send_to(b"orders:1|c", &statsd).expect("sent");
    scene.until_stored("metrics/series/statsd/machine2/orders_total/+");
}

#[test]
fn a_password_is_not_sent_in_clear_text_beyond_loopback() {
    let dir = tempfile::tempdir().expect("a folder");
    let file = dir.path().join("password");
    fs::write(&file, "correct horse\n").expect("written");
    for words in [&["users", "add", "ada", "--with-password"][..], &["users", "password", "ada"]] {
        let mut command = aklight(words);
        command.arg("--http=192.0.2.1:9").stdin(fs::File::open(&file).expect("opened"));
        let said = failure(&mut command);
        assert!(said.contains("the password is not sent to 192.0.2.1 in clear text"), "{said}");
    }
}

#[test]
fn an_invalid_scrape_url_is_not_repeated_with_its_password() {
    let output = run(&["producer", "--scrape=http://ada:canary@db:port/metrics"]);
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success() && said.contains("--scrape"), "{said}");
    assert!(!said.contains("canary"), "{said}");
}
