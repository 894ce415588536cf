//! Tests that `aklight serve` reports its own failures, and recovers from them automatically.

use std::fs;
use std::io::Read;
use std::os::unix::fs::symlink;
use std::process::{Command, Stdio};

use nix::sys::signal::Signal;
use serde_json::json;

use super::{TestServer, read, stdout_text};
use crate::support::{
    RunningProcess, aklight, children, free_port, send, temp_dir, try_http, wait_until,
};

/// Sends a GET request without a credential. Returns the status and the body, which are 0 and empty if there is no
/// response.
fn get(port: u16, path: &str) -> (u16, String) {
    let head = format!("GET {path} HTTP/1.1\r\n");
    try_http(([127, 0, 0, 1], port + 70).into(), &head, "").unwrap_or_default()
}

impl TestServer {
    fn is_ready(&self) -> bool {
        get(self.port, "/readyz").0 == 200
    }

    /// Runs the health check of the images. Returns whether it passed, and its output.
    fn health_check(&self, extra_args: &[&str]) -> (bool, String) {
        let mut check = Command::new("bash");
        check
            .arg(concat!(
                env!("CARGO_MANIFEST_DIR"),
                "/../../deploy/docker/health"
            ))
            .args(extra_args);
        check.env("AKLIGHT_LISTEN_HTTP", format!("0.0.0.0:{}", self.port + 70));

        let output = check.output().expect("ran");
        (
            output.status.success(),
            String::from_utf8_lossy(&output.stdout).into_owned(),
        )
    }

    /// Returns the problems that `aklight doctor` finds.
    fn problems(&self) -> String {
        let output = self.command(&["doctor"]).output().expect("ran");
        let text = String::from_utf8_lossy(&output.stdout);
        text.lines()
            .filter(|line| line.starts_with("PROBLEM"))
            .collect()
    }

    /// Waits until the consumer has received a new sample of the host `name`.
    fn wait_for_consumer(&mut self, name: &str) {
        let topic = format!("metrics/docker/{name}/cpu");
        self.stdout(&["produce", &topic, "k", r#"{"value":1}"#]);
        self.serve.wait_for(&["consumer | ", &topic]);
    }
}

fn recovers_from_a_failed_fsync(log: &str) {
    let dir = temp_dir();
    let library = dir.path().join("fail_fsync.so");
    let trigger = dir.path().join("trigger");
    let source = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/tests/it/accounts/fail_fsync.c"
    );
    let compiled = Command::new("cc")
        .args(["-shared", "-fPIC", source, "-o"])
        .arg(&library)
        .status();
    assert!(compiled.expect("a C compiler").success());

    let variables = [("LD_PRELOAD", &*library), ("FAIL_FSYNC", &*trigger)];
    let mut server = TestServer::start_in(dir, "127.0.0.1", &["--require-auth"], &variables);
    for key in ["a", "b"] {
        server.stdout(&["produce", "kept", key, &format!("acknowledged-{key}")]);
    }

    symlink(format!("{log}/0"), &trigger).expect("created");
    server
        .serve
        .wait_for(&["broker", "the log refuses writes", log]);
    server
        .serve
        .wait_for(&["consumer | ", "broker-disk-error", "Input/output error"]);
    wait_until("the broker is ready", || server.is_ready());
    server.wait_for_consumer("after");

    let records = server.stdout(&["fetch", "kept"]);
    assert!(
        records.contains("acknowledged-a") && records.contains("acknowledged-b"),
        "{records}"
    );
}

#[test]
fn a_single_broker_recovers_from_a_failed_fsync_and_reports_it() {
    // The cases run in parallel, because a broker waits 15 s after its start before it restarts itself.
    std::thread::scope(|scope| {
        for log in ["partition_0.log", "metadata.log"] {
            scope.spawn(move || recovers_from_a_failed_fsync(log));
        }
    });
}

#[test]
fn all_health_checks_fail_while_the_consumer_makes_no_progress() {
    let server = TestServer::start("127.0.0.1", &["--require-auth", "--hang-timeout=1h"]);
    wait_until("the check passes", || server.health_check(&[]).0);
    let processes = children(server.serve.child.id());
    let consumer = processes
        .iter()
        .find(|(_, line)| line.contains("--id=consumer1"));
    let consumer = consumer.expect("a consumer").0;
    send(consumer, Signal::SIGSTOP);

    // A stopped process would outlive a failed test, so the results are checked after it has been resumed.
    let results = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
        wait_until("alerting is down", || {
            get(server.port, "/readyz").1.contains("alerting is down")
        });
        wait_until("the check passes without alerting", || {
            server.health_check(&["exclude=alerting"]).0
        });
        (server.health_check(&[]), server.problems())
    }));

    send(consumer, Signal::SIGCONT);
    let ((passed, output), problems) = results.expect("no failure");
    assert!(!passed && output.contains("alerting is down"), "{output}");
    assert!(
        problems.contains("consumer1 has not evaluated"),
        "{problems}"
    );
    assert!(!problems.contains("aklight consumer"), "{problems}");
    wait_until("the broker is ready", || server.is_ready());
}

#[test]
fn built_in_keys_can_be_renewed_but_not_removed_or_restricted() {
    let mut server = TestServer::start("127.0.0.1", &["--require-auth"]);
    for id in ["producer", "consumer"] {
        for change in [
            &["remove"][..],
            &["set", "--role=viewer"],
            &["set", "--connections=1"],
        ] {
            let output = server
                .command(&[&["keys"], change, &[id]].concat())
                .output()
                .expect("ran");
            let error = String::from_utf8_lossy(&output.stderr);
            assert!(
                !output.status.success() && error.contains("built-in"),
                "{change:?}: {error}"
            );
        }

        let renewed = server.stdout(&["keys", "renew", id]);
        let file = server.file(&format!("keys/{id}/{id}.key"));
        wait_until("the file holds the new key", || read(&file) == renewed);
    }

    server.wait_for_consumer("renewed");
    assert_eq!(server.stdout(&["keys"]).matches("built-in").count(), 2);
    assert_eq!(server.json(&["keys"])[0]["built_in"], json!(true));

    // The files are created again with the original keys, which are revoked, so the broker must replace them.
    server.serve.signal(Signal::SIGTERM);
    server.serve.wait();
    fs::remove_dir_all(server.file("keys")).expect("removed");
    TestServer::start_in(server.dir, "127.0.0.1", &["--require-auth"], &[]);
}

#[test]
fn commands_wait_for_a_broker_that_is_starting() {
    let dir = temp_dir();
    let port = free_port();
    let lines = [
        &["keys", "add", "early", "--role=viewer"][..],
        &["cluster"],
        &["alerts", "list"],
    ];
    let commands = lines.map(|line| {
        let mut command = aklight(line);
        command.env("AKLIGHT_DATA_DIR", dir.path());
        command.env("AKLIGHT_BROKERS", format!("127.0.0.1:{port}"));
        let mut child = command
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .expect("started");
        let mut message = [0; b"waiting for the broker".len()];
        child
            .stderr
            .as_mut()
            .expect("piped")
            .read_exact(&mut message)
            .expect("a message");
        assert_eq!(String::from_utf8_lossy(&message), "waiting for the broker");

        // The command is suspended, so that a slow start of the broker cannot exhaust its attempts.
        send(child.id(), Signal::SIGSTOP);
        child
    });

    let mut broker = aklight(&[
        "broker",
        "--require-auth",
        &format!("--listen=127.0.0.1:{port}"),
    ]);
    broker.env("AKLIGHT_DATA_DIR", dir.path());

    let _broker = RunningProcess::start(broker);
    wait_until("the broker listens", || {
        get(port, "/livez").1.contains("alive")
    });
    commands
        .iter()
        .for_each(|child| send(child.id(), Signal::SIGCONT));
    let outputs = commands.map(|child| stdout_text(&child.wait_with_output().expect("ended")));
    assert!(outputs[0].starts_with("early."), "{outputs:?}");
}
