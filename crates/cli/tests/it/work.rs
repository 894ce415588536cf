//! Tests of `aklight work`, with a real broker and shell scripts as commands.

use std::fs::{self, File};
use std::os::unix::fs::PermissionsExt;
use std::process::Command;

use nix::sys::signal::Signal;

use crate::support::{
    RunningProcess, TEST_TIMEOUT, TestBroker, aklight, is_alive, try_http, wait_until,
};

/// A script that starts a child process, prints the child's id, and waits for the child. It ends when the file `go`
/// exists, or when the test's directory is removed.
const BLOCKING_SCRIPT: &str = r#"cat >/dev/null; (while [ -e log ] && [ ! -e go ]; do sleep 0.05; done) &
                       echo "started $AKLIGHT_ATTEMPT $!"; wait"#;

/// Starts a broker with these messages in the queue `jobs`.
fn start_with_jobs(payloads: &[&str]) -> TestBroker {
    let broker = TestBroker::start();
    for payload in payloads {
        broker.cli(&["produce", "$queue/jobs", "", payload]);
    }
    broker
}

impl TestBroker {
    /// Returns the command of a worker that runs in the broker's directory. Its standard error goes to the file `log`.
    fn worker(&self, flags: &[&str], command: &[&str]) -> Command {
        let mut worker =
            aklight(&[&["work", "jobs", &self.brokers], flags, &["--"], command].concat());
        let log = File::options()
            .create(true)
            .append(true)
            .open(self.path("log"));
        worker
            .current_dir(self.dir.path())
            .stderr(log.expect("a file"));
        worker
    }

    fn work(&self, flags: &[&str], script: &str) -> RunningProcess {
        RunningProcess::start(self.worker(flags, &["sh", "-c", script]))
    }

    fn touch(&self, name: &str) {
        File::create(self.path(name)).expect("a file");
    }

    fn wait_for_log(&self, text: &str) {
        let log = || fs::read_to_string(self.path("log")).expect("a log");
        wait_until(text, || log().contains(text));
    }

    fn queue_events(&self) -> String {
        // With a wildcard, a topic that is still empty is no error.
        self.cli(&["fetch", "$queue/jobs/state/#"])
    }

    fn metrics(&self) -> String {
        try_http(self.process.http, "GET /metrics HTTP/1.0\r\n", "")
            .expect("a response")
            .1
    }

    fn wait_for_metric(&self, line: &str) {
        wait_until(line, || self.metrics().lines().any(|metric| metric == line));
    }

    fn wait_for_done(&self, count: u32) {
        self.wait_for_metric(&format!(
            "aklight_queue_done_total{{queue=\"jobs\"}} {count}"
        ));
    }
}

/// Waits until [`BLOCKING_SCRIPT`] runs for this attempt, and returns the id of the process that it has started.
fn wait_for_start(worker: &mut RunningProcess, attempt: u32) -> u32 {
    let line = worker.wait_for(&[&format!("started {attempt} ")]);
    line.rsplit(' ')
        .next()
        .and_then(|id| id.parse().ok())
        .expect("an id")
}

#[test]
fn a_command_gets_its_message_and_not_the_key() {
    let broker = start_with_jobs(&[]);
    let script =
        r#"echo "$(cat)|$AKLIGHT_QUEUE|$AKLIGHT_GROUP|$AKLIGHT_ATTR_TRACE_ID|${AKLIGHT_KEY-none}""#;
    let mut command = broker.worker(&[], &["sh", "-c", script]);
    // This broker requires no key, and an empty `AKLIGHT_KEY` counts as unset.
    command.env("AKLIGHT_KEY", "");

    let mut worker = RunningProcess::start(command);
    broker.cli(&[
        "produce",
        "$queue/jobs",
        "ada",
        "resize 17.png",
        "--header",
        "trace-id=4bf9",
    ]);
    assert_eq!(
        worker.wait_for(&["resize"]),
        "resize 17.png|jobs|ada|4bf9|none"
    );
    broker.wait_for_done(1);
}

#[test]
fn a_message_that_keeps_failing_becomes_a_dead_letter_with_its_last_stderr_line() {
    // Both the script's input, which it never reads, and its error output are larger than a pipe's buffer.
    let broker = start_with_jobs(&[&"x".repeat(100_000)]);
    let script = "yes noise | head -n 20000 >&2; echo \"no disk $AKLIGHT_ATTEMPT\" >&2; exit 3";
    let _worker = broker.work(&["--backoff=10ms"], script);
    broker.wait_for_metric(r#"aklight_queue_messages{queue="jobs.dead",state="ready"} 1"#);
    let dead = broker.cli(&["fetch", "$queue/jobs.dead", "--output=json"]);
    assert!(
        dead.contains(r#"["$reason","no disk 5"]"#),
        "{}",
        dead.replace('x', "")
    );
}

#[test]
fn the_breaker_opens_and_closes_and_is_reported() {
    let broker = start_with_jobs(&["1", "2", "3", "4", "5", "6", "7", "8"]);
    let breaker = |name: &str, state: &str| {
        let labels = format!(r#"queue="jobs",worker="{name}",state="{state}""#);
        broker.wait_for_metric(&format!("aklight_worker_breaker{{{labels}}} 1"));
    };

    // Worker names are unique on a host, and other test runs may share this host.
    let name = format!("w{}", broker.port);
    let named = format!("--name={name}");
    let mut broken = broker.work(&[&named, "--backoff=1h", "--breaker-pause=1h"], "false");
    breaker(&name, "open");
    broker.wait_for_metric(r#"aklight_queue_messages{queue="jobs",state="delayed"} 5"#);
    broker.wait_for_metric(r#"aklight_queue_messages{queue="jobs",state="ready"} 3"#);

    let flags = [
        &named,
        "--backoff=0s",
        "--breaker-failures=1",
        "--breaker-pause=100ms",
    ];
    let _healthy = broker.work(&flags, "[ -e failed ] || { touch failed; exit 1; }");
    broker.wait_for_done(3);
    broker.wait_for_log("the breaker is half-open");
    broker.wait_for_log("the breaker is closed");
    breaker(&format!("{name}-2"), "closed");
    broken.signal(Signal::SIGTERM);
    assert_eq!(broken.wait().code(), Some(0));

    wait_until("the worker is not shown", || {
        !broker.metrics().contains(&format!(r#"worker="{name}","#))
    });
}

#[test]
fn a_command_that_cannot_be_started_costs_one_attempt_at_most() {
    let broker = start_with_jobs(&["1", "2"]);
    let fails = |program: &str, text: &str| {
        assert_eq!(
            RunningProcess::start(broker.worker(&[], &[program]))
                .wait()
                .code(),
            Some(1)
        );
        broker.wait_for_log(text);
    };
    fails("no-such-program", "is not in PATH");

    let script = broker.path("script");
    // If this process wrote the script, a child of another test could inherit the open file (ETXTBSY).
    let written = Command::new("sh")
        .args(["-c", "echo '#!/no/such/shell' > script"])
        .current_dir(broker.dir.path())
        .status();
    assert!(written.expect("a shell").success());

    fails("./script", "chmod +x");
    assert_eq!(broker.queue_events().matches("\"assign").count(), 0);
    fs::set_permissions(&script, fs::Permissions::from_mode(0o755)).expect("changed");
    fails("./script", "#! line");
    assert_eq!(broker.queue_events().matches("\"assign").count(), 1);
}

#[test]
fn after_one_signal_the_running_commands_finish() {
    let broker = start_with_jobs(&["1", "2", "3"]);
    let mut worker = broker.work(&["--jobs=2"], BLOCKING_SCRIPT);
    wait_for_start(&mut worker, 1);
    wait_for_start(&mut worker, 1);
    worker.signal(Signal::SIGTERM);
    broker.wait_for_log("stopping");
    broker.touch("go");
    assert_eq!(worker.wait().code(), Some(0));
    broker.wait_for_done(2);
    broker.wait_for_metric(r#"aklight_queue_messages{queue="jobs",state="ready"} 1"#);
}

#[test]
fn no_process_outlives_a_second_signal_or_a_killed_worker_or_a_timeout() {
    let broker = start_with_jobs(&["1"]);
    let mut worker = broker.work(&["--visibility-timeout=1h"], BLOCKING_SCRIPT);
    let process = wait_for_start(&mut worker, 1);
    worker.signal(Signal::SIGINT);
    broker.wait_for_log("stopping");
    worker.signal(Signal::SIGINT);
    assert_eq!(worker.wait().code(), Some(130));

    wait_until("the process ends after a second signal", || {
        !is_alive(process)
    });

    let mut worker = broker.work(&["--visibility-timeout=1h"], BLOCKING_SCRIPT);
    let process = wait_for_start(&mut worker, 2);
    worker.signal(Signal::SIGKILL);
    wait_until("the process ends with its worker", || !is_alive(process));

    let _worker = broker.work(&["--timeout=100ms", "--backoff=1h"], BLOCKING_SCRIPT);
    wait_until("the reason is stored", || {
        broker.queue_events().contains("timed out after 100ms")
    });
}

#[test]
fn the_visibility_timeout_is_extended_and_the_command_is_killed_on_redelivery() {
    let broker = start_with_jobs(&["1"]);
    let mut worker = broker.work(&["--visibility-timeout=1s"], BLOCKING_SCRIPT);
    let process = wait_for_start(&mut worker, 1);
    wait_until("the timeout is extended", || {
        broker
            .queue_events()
            .matches("\"change_visibility\"")
            .count()
            >= 2
    });
    worker.signal(Signal::SIGSTOP);

    let mut other_worker = broker.process.connect();
    other_worker
        .socket
        .set_read_timeout(Some(TEST_TIMEOUT))
        .expect("set");

    let task = other_worker.request("RECEIVE|jobs|1|90000|3600000");
    assert!(task.starts_with("TASK|"), "{task}");
    worker.signal(Signal::SIGCONT);
    broker.wait_for_log("was redelivered");
    wait_until("the process ends", || !is_alive(process));
}

#[test]
fn an_ack_is_retried_until_the_broker_has_restarted() {
    let mut broker = start_with_jobs(&["1"]);
    let mut worker = broker.work(&["--visibility-timeout=1h"], BLOCKING_SCRIPT);
    wait_for_start(&mut worker, 1);
    broker.kill();
    broker.touch("go");
    broker.wait_for_log("is retried until a broker responds");
    broker.restart();
    broker.wait_for_done(1);
    assert_eq!(broker.queue_events().matches("\"assign").count(), 1);
}
