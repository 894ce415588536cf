//! Tests of `aklight users`, `keys`, `login-link` and `secret`, and of `serve` and `up` with authentication required.

mod recovery;

use std::fs;
use std::io::Read;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use nix::sys::signal::Signal;
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::support::terminal::Terminal;
use crate::support::{
    RunningProcess, aklight, children, free_port, free_ports, run, stdout_of, stdout_with_input,
    temp_dir, try_http, wait_until,
};

/// `aklight serve` on its own directory and ports.
struct TestServer {
    serve: RunningProcess,
    dir: TempDir,
    port: u16,
}

impl TestServer {
    /// Starts `aklight serve`, and waits until its consumer has received a sample from its producer.
    fn start(host: &str, flags: &[&str]) -> Self {
        Self::start_in(temp_dir(), host, flags, &[])
    }

    fn start_in(dir: TempDir, host: &str, flags: &[&str], variables: &[(&str, &Path)]) -> Self {
        let port = free_port();
        let line = format!("--listen={host}:{port}");
        let http = format!("--listen-http={host}:{}", port + 70);
        let mut command = aklight(&[&["serve", &line, &http], flags].concat());
        command
            .env("AKLIGHT_DIR", dir.path())
            .env("AKLIGHT_DOCKER", "off");
        command
            .env("AKLIGHT_SAMPLES", "true")
            .envs(variables.iter().copied());
        let mut serve = RunningProcess::start(command);
        serve.wait_for(&["consumer | ", "metrics/docker/", "/cpu "]);
        Self { serve, dir, port }
    }

    /// Returns a command with the environment of the service, and without a flag for the login.
    fn command(&self, line: &[&str]) -> Command {
        let mut command = aklight(line);
        command.env("AKLIGHT_DIR", self.dir.path());
        command.env("AKLIGHT_BROKERS", format!("127.0.0.1:{}", self.port));
        command
    }

    fn stdout(&self, line: &[&str]) -> String {
        stdout_text(&self.command(line).output().expect("ran"))
    }

    fn json(&self, line: &[&str]) -> Value {
        serde_json::from_str(&self.stdout(&[line, &["--output=json"]].concat())).expect("JSON")
    }

    /// Runs a command that reads a password.
    fn with_input(&self, line: &[&str], input: &str) -> String {
        stdout_with_input(self.command(line), input)
    }

    fn may_write(&self, key: &str, topic: &str) -> bool {
        let mut command = self.command(&["produce", topic, "k", "1"]);
        command
            .env("AKLIGHT_KEY", key)
            .output()
            .expect("ran")
            .status
            .success()
    }

    /// Sends a POST request without a credential, and returns the status.
    fn post(&self, path: &str, body: &Value) -> u16 {
        let head = format!("POST {path} HTTP/1.1\r\nContent-Type: application/json\r\n");
        let address = ([127, 0, 0, 1], self.port + 70).into();
        try_http(address, &head, &body.to_string())
            .expect("a response")
            .0
    }

    fn open_link(&self, link: &str) -> u16 {
        self.post(
            "/auth/link",
            &json!({ "token": link.split_once("/#login=").expect("a link").1 }),
        )
    }

    fn log_in(&self, name: &str, password: &str) -> u16 {
        self.post(
            "/auth/login",
            &json!({ "username": name, "password": password }),
        )
    }

    fn file(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }
}

fn stdout_text(output: &Output) -> String {
    assert!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
    String::from_utf8_lossy(&output.stdout)
        .trim_end()
        .to_owned()
}

fn read(path: &Path) -> String {
    fs::read_to_string(path)
        .expect("a file")
        .trim_end()
        .to_owned()
}

fn mode(path: &Path) -> u32 {
    fs::metadata(path).expect("a file").permissions().mode() & 0o777
}

/// Extracts the words of the next command from the output of one step of a secret rotation.
fn next_step(text: &str) -> Vec<&str> {
    text.split_once("Run: aklight ")
        .expect("a next step")
        .1
        .split_whitespace()
        .collect()
}

#[test]
fn a_reachable_service_requires_authentication_and_prints_a_login_link() {
    let mut server = TestServer::start("0.0.0.0", &["--public-url=http://mon.lan:8080"]);
    assert!(
        !run(&["topics", &format!("--brokers=127.0.0.1:{}", server.port)])
            .status
            .success()
    );
    assert!(server.stdout(&["topics"]).contains("/cpu"));

    let printed = server
        .serve
        .stdout_lines
        .iter()
        .find(|line| line.contains("http://mon.lan:8080/#login="));
    let printed = printed.expect("a link");
    assert_eq!(
        (server.open_link(printed), server.open_link(printed)),
        (200, 401)
    );

    let link = server.stdout(&["users", "login-link", "--wait"]);
    assert!(link.starts_with("http://mon.lan:8080/#login="), "{link}");
    assert_eq!(server.open_link(&link), 200);

    let key = read(&server.file("keys/producer/producer.key"));
    assert_eq!(key, server.stdout(&["keys", "show", "producer"]));
    assert_eq!(mode(&server.file("keys/producer/producer.key")), 0o600);
    let processes = children(server.serve.child.id());
    assert!(
        !format!("{processes:?} {:?}", server.serve.stdout_lines).contains(&key),
        "{processes:?}"
    );

    let secret_file = server.file("data/cluster.secret");
    let secret = read(&secret_file);
    let backup = server.file("backup.tar.gz");
    let backup = backup.to_str().expect("text");
    server.stdout(&["backup", backup]);

    let mut content = Vec::new();
    let mut unpacked = flate2::read::GzDecoder::new(fs::File::open(backup).expect("a backup"));
    unpacked.read_to_end(&mut content).expect("unpacked");
    let content = String::from_utf8_lossy(&content);
    assert!(
        content.contains("broker.json") && !content.contains(&secret) && !content.contains(&key)
    );

    server.serve.signal(Signal::SIGTERM);
    assert_eq!(server.serve.wait().code(), Some(0));
    assert!(
        !server
            .stdout(&["restore", "--replace", backup])
            .contains("cluster.secret")
    );
    assert_eq!(read(&secret_file), secret);

    let elsewhere = format!("--dir={}", server.file("elsewhere").display());
    assert!(
        server
            .stdout(&["restore", backup, &elsewhere])
            .contains("holds no cluster.secret")
    );

    let flag = format!("--cluster-secret-file={}", secret_file.display());
    let offline = server.stdout(&[
        "users",
        "login-link",
        &flag,
        "--public-url=https://a.example/",
    ]);
    assert!(
        offline.starts_with("https://a.example/#login="),
        "{offline}"
    );
}

#[test]
fn keys_are_added_changed_renewed_and_removed() {
    let server = TestServer::start("127.0.0.1", &["--require-auth"]);
    let key = server.stdout(&[
        "keys",
        "add",
        "shop",
        "--permission=write shop/#",
        "--connections=5",
    ]);
    assert!(
        key.starts_with("shop.") && key == server.stdout(&["keys", "show", "shop"]),
        "{key}"
    );
    assert!(server.may_write(&key, "shop/a") && !server.may_write(&key, "other/a"));

    let listed = server.stdout(&["keys"]);
    assert!(listed.contains("write shop/#") && listed.contains("5 connections"));
    assert!(!listed.contains(&key));

    let changed = server.json(&["keys", "set", "shop", "--requests-per-second=100"]);
    assert_eq!(
        changed["limits"],
        json!({ "connections": 5, "requests_per_second": 100 })
    );
    assert_eq!(changed["permissions"], json!(["write shop/#"]));

    let changed = server.json(&[
        "keys",
        "set",
        "shop",
        "--permission=write other/#",
        "--connections=0",
    ]);
    assert_eq!(changed["limits"], json!({ "requests_per_second": 100 }));
    assert!(!server.may_write(&key, "shop/a") && server.may_write(&key, "other/a"));

    let renewed = server.stdout(&["keys", "renew", "shop"]);
    assert!(!server.may_write(&key, "other/a") && server.may_write(&renewed, "other/a"));
    server.stdout(&["keys", "remove", "shop"]);
    assert!(!server.may_write(&renewed, "other/a"));

    for invalid in [
        &["add", "a"][..],
        &["add", "a", "--permission=eat x"],
        &["set", "a"],
        &["show", "../users"],
    ] {
        assert_eq!(
            run(&[&["keys"], invalid].concat()).status.code(),
            Some(2),
            "{invalid:?}"
        );
    }
}

#[test]
fn users_log_in_with_a_link_or_a_password_and_are_logged_out() {
    let server = TestServer::start("127.0.0.1", &["--require-auth"]);
    let link = server.stdout(&["users", "add", "Ada", "--role=admin"]);
    // The command has used TLS, but a browser does not trust the cluster's own certificate.
    assert!(
        link.starts_with(&format!("http://127.0.0.1:{}/#", server.port + 70)),
        "{link}"
    );
    assert_eq!(server.open_link(&link), 200);
    assert_eq!(
        server.open_link(&server.stdout(&["users", "login-link", "--user=ada"])),
        200
    );
    assert_eq!(
        server.open_link(&server.stdout(&["users", "login-link"])),
        200
    );

    let sessions = || {
        server
            .json(&["users", "sessions"])
            .as_array()
            .expect("a list")
            .clone()
    };
    let of_ada = sessions()
        .into_iter()
        .find(|session| session["name"] == "ada")
        .expect("a session");
    server.stdout(&[
        "users",
        "logout",
        "--session",
        of_ada["id"].as_str().expect("an id"),
    ]);
    assert_eq!(sessions().len(), 2);

    server.stdout(&["users", "logout", "ada"]);
    assert!(server.stdout(&["users", "sessions"]).contains(" root "));
    server.stdout(&["users", "logout", "root"]);
    assert!(sessions().is_empty());

    server.with_input(
        &["users", "add", "bob", "--with-password"],
        "first password\n",
    );
    assert_eq!(server.log_in("bob", "first password"), 200);

    server.with_input(&["users", "password", "bob"], "second password");
    assert_eq!(server.log_in("bob", "first password"), 401);
    assert_eq!(server.log_in("bob", "second password"), 200);
    assert_eq!(
        server.json(&["users", "list"])[1]["permissions"],
        json!(["viewer"])
    );
    server.stdout(&["users", "remove", "bob"]);
    assert_eq!(server.log_in("bob", "second password"), 401);
}

#[test]
fn the_secret_of_a_service_is_replaced_while_it_runs() {
    let mut server = TestServer::start("127.0.0.1", &["--require-auth", "--tls=required"]);
    let key_file = server.file("keys/producer/producer.key");
    let ca_file = server.file("keys/producer/ca.pem");
    let old_key = read(&key_file);
    let added = server.stdout(&["secret", "add"]);
    wait_until("both certificates are written", || {
        read(&ca_file).matches("BEGIN").count() == 2
    });

    let used = server.stdout(&next_step(&added));
    wait_until("the new key is written", || read(&key_file) != old_key);
    server.stdout(&next_step(&used));
    wait_until("the old key is refused", || {
        let mut topics = server.command(&["produce", "metrics/a", "k", "1"]);
        topics
            .env("AKLIGHT_KEY", &old_key)
            .env("AKLIGHT_CA", &ca_file);
        String::from_utf8_lossy(&topics.output().expect("ran").stderr).contains("unauthorized")
    });

    // The producer and the consumer have lost their connections, because these were made with the old keys.
    server.stdout(&[
        "produce",
        "metrics/docker/marker/cpu",
        "k",
        r#"{"value":1}"#,
    ]);
    server
        .serve
        .wait_for(&["consumer | ", "metrics/docker/marker/cpu"]);
    for _ in 0..2 {
        server.serve.wait_for(&["consumer | ", "/memory "]);
    }
}

#[test]
fn a_repeated_or_skipped_rotation_step_loses_no_secret() {
    let dir = temp_dir();
    let file = dir.path().join("cluster.secret");
    let name = file.to_str().expect("text");
    let flag = format!("--cluster-secret-file={}", file.display());
    let fails = |line: &[&str]| run(line).status.code() == Some(1);
    stdout_of(&["secret", "new", name]);

    let old = read(&file);
    let root = stdout_of(&["secret", "root-key", &flag]);
    assert!(fails(&["secret", "new", name]) && root.starts_with("root."));

    let added = stdout_of(&["secret", "add", &flag]);
    assert!(fails(&["secret", "add", &flag]));
    let new = read(&file)
        .strip_prefix(&format!("{old}\n"))
        .expect("the old one first")
        .to_owned();
    assert_eq!(
        stdout_of(&["secret", "ca", &flag])
            .matches("BEGIN CERTIFICATE")
            .count(),
        2
    );

    let used = stdout_of(&next_step(&added));
    assert_eq!(stdout_of(&next_step(&added)), used);
    assert_eq!(read(&file), format!("{new}\n{old}"));
    assert!(fails(&["secret", "remove", next_step(&added)[2], &flag]));

    let removed = stdout_of(&next_step(&used));
    assert!(fails(&next_step(&used)));
    assert_eq!((read(&file), mode(&file)), (new.clone(), 0o600));
    assert!(
        [added, used, removed]
            .iter()
            .all(|text| !text.contains(&old) && !text.contains(&new))
    );
    assert_eq!(fs::read_dir(dir.path()).expect("listed").count(), 1);
}

#[test]
fn client_keys_are_rederived_unless_modified_externally() {
    let dir = temp_dir();
    let path = |name: &str| dir.path().join(name);
    let flag = format!("--cluster-secret-file={}", path("secret").display());
    let write = || {
        stdout_of(&[
            "secret",
            "client-keys",
            path("keys").to_str().expect("text"),
            &flag,
        ])
    };

    let files = ["producer/producer.key", "consumer/consumer.key"];
    let texts = || files.map(|name| read(&path("keys").join(name)));
    write();
    let first = texts();
    write();
    assert_eq!(
        (texts(), mode(&path("keys/consumer"))),
        (first.clone(), 0o700)
    );

    fs::write(path("keys/producer/producer.key"), "producer.renewed\n").expect("written");
    fs::remove_file(path("secret")).expect("removed");
    assert!(write().contains("producer.key is kept"));
    let [producer, consumer] = texts();
    assert!(producer == "producer.renewed" && consumer != first[1]);
}

#[test]
fn an_insecure_service_has_no_secret_and_doctor_reports_it() {
    let server = TestServer::start("0.0.0.0", &["--insecure"]);
    assert!(!server.file("data/cluster.secret").exists() && !server.file("keys").exists());
    let output = server.command(&["doctor"]).output().expect("ran");
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(text.contains("runs with --insecure"), "{text}");
}

#[test]
fn up_can_require_authentication() {
    let dir = temp_dir();
    let port = free_ports(3);
    let mut command = aklight(&[
        "up",
        "--require-auth",
        "--samples",
        &format!("--port={port}"),
    ]);
    command.env("AKLIGHT_UP_DIR", dir.path());

    let mut up = RunningProcess::start(command);
    up.wait_for(&["consumer1 | ", "metrics/docker/producer2/cpu"]);
    let mut topics = aklight(&["topics", &format!("--brokers=127.0.0.1:{port}")]);
    assert!(!topics.output().expect("ran").status.success());
    topics.env("AKLIGHT_UP_DIR", dir.path());
    assert!(stdout_text(&topics.output().expect("ran")).contains("/cpu"));
}

#[test]
fn a_restore_names_the_credentials_that_it_makes_valid_again() {
    let mut server = TestServer::start("0.0.0.0", &[]);
    for key in ["leaked", "renewed", "reduced", "untouched"] {
        server.stdout(&["keys", "add", key, "--role=admin"]);
    }
    for user in ["ada", "bob", "eve"] {
        server.with_input(
            &["users", "add", user, "--with-password"],
            "the first password\n",
        );
    }

    assert_eq!(server.log_in("bob", "the first password"), 200);
    let file = server.file("backup.tar.gz").display().to_string();
    server.stdout(&["backup", &file]);

    server.stdout(&["keys", "remove", "leaked"]);
    server.stdout(&["keys", "renew", "renewed"]);
    server.stdout(&["keys", "set", "reduced", "--role=viewer"]);
    server.with_input(&["users", "password", "ada"], "the second password\n");
    server.stdout(&["users", "logout", "bob"]);
    server.stdout(&["users", "remove", "eve"]);
    server.serve.signal(Signal::SIGTERM);
    server.serve.wait();

    let restored = server.stdout(&["restore", &file, "--replace"]);
    let commands: Vec<_> = restored
        .lines()
        .filter_map(|line| Some(line.split_once(": aklight ")?.1))
        .collect();
    let expected = [
        "keys remove leaked",
        "keys set reduced --role …",
        "keys renew renewed",
        "users password ada",
        "users logout bob",
        "users remove eve",
    ];
    assert_eq!(commands, expected, "{restored}");

    // A new host knows nothing about revocations.
    let elsewhere = format!("--dir={}", server.file("new").display());
    assert!(
        server
            .stdout(&["restore", &file, &elsewhere])
            .contains("keys remove untouched")
    );
}

#[test]
fn the_password_prompt_requires_confirmation_and_ctrl_c_cancels() {
    let program = env!("CARGO_BIN_EXE_aklight");
    for (keys, expected) in [
        ("two\r", "the two passwords differ"),
        ("secret\x03", "no password was entered"),
        ("o\tne\r", "cannot contain a tab"),
    ] {
        // As with `su -c`, the program has no controlling terminal.
        let command = format!("setsid --wait {program} users password ada");
        let mut terminal = Terminal::start(&command);
        terminal.wait_for_log("New password of ada:");
        terminal.press("one\r");
        terminal.wait_for_log("Again:");
        terminal.press(keys);
        terminal.wait_for_log(expected);
    }
}
