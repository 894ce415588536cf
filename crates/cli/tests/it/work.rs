//! Tests of `aklight work`, with a real broker and shell scripts as commands.

use std::fs::{self, File};
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::os::unix::fs::PermissionsExt;
use std::process::Command;

use nix::sys::signal::Signal;

use crate::support::{
    BrokerProcess, RunningProcess, aklight, free_port, is_alive, stdout_of, wait_until,
};

/// A script that starts a child process, prints the child's id, and waits for the child. It ends when the file `go`
/// exists, or when the test's directory is removed.
const WAITS: &str = r#"cat >/dev/null; (while [ -e log ] && [ ! -e go ]; do sleep 0.05; done) &
                       echo "started $AKLIGHT_ATTEMPT $!"; wait"#;

/// A broker with the queue `jobs`. The worker's commands run in the broker's directory.
struct Fixture {
    broker: BrokerProcess,
    port: u16,
    dir: tempfile::TempDir,
}

fn start_broker(port: u16, dir: &tempfile::TempDir) -> BrokerProcess {
    BrokerProcess::start_on(port, &dir.path().join("data"), &[])
}

impl Fixture {
    fn new(payloads: &[&str]) -> Self {
        let (dir, port) = (tempfile::tempdir().expect("a directory"), free_port());
        let fixture = Self { broker: start_broker(port, &dir), port, dir };
        for payload in payloads {
            fixture.cli(&["produce", "$queue/jobs", "", payload]);
        }
        fixture
    }

    fn cli(&self, args: &[&str]) -> String {
        stdout_of(&[args, &[&format!("--brokers=127.0.0.1:{}", self.port)]].concat())
    }

    /// Returns the command of a worker whose standard error goes to the file `log`.
    fn worker(&self, flags: &[&str], command: &[&str]) -> Command {
        let brokers = format!("--brokers=127.0.0.1:{}", self.port);
        let mut worker = aklight(&[&["work", "jobs", &brokers], flags, &["--"], command].concat());
        let log = File::options().create(true).append(true).open(self.dir.path().join("log"));
        worker.current_dir(self.dir.path()).stderr(log.expect("a file"));
        worker
    }

    fn work(&self, flags: &[&str], script: &str) -> RunningProcess {
        RunningProcess::start(self.worker(flags, &["sh", "-c", script]))
    }

    fn touch(&self, name: &str) {
        File::create(self.dir.path().join(name)).expect("a file");
    }

    fn wait_for_log(&self, text: &str) {
        let log = || fs::read_to_string(self.dir.path().join("log")).expect("a log");
        wait_until(text, || log().contains(text));
    }

    fn queue_events(&self) -> String {
        self.cli(&["fetch", "$queue/jobs/state"])
    }

    fn metrics(&self) -> String {
        let mut stream = TcpStream::connect(("127.0.0.1", self.port + 70)).expect("connected");
        stream.write_all(b"GET /metrics HTTP/1.0\r\nHost: localhost\r\n\r\n").expect("sent");
        let mut text = String::new();
        stream.read_to_string(&mut text).expect("a response");
        text
    }

    fn wait_for_metric(&self, line: &str) {
        wait_until(line, || self.metrics().lines().any(|it| it == line));
    }

    fn wait_for_done(&self, count: u32) {
        self.wait_for_metric(&format!("aklight_queue_done_total{{queue=\"jobs\"}} {count}"));
    }
}

/// Waits until [`WAITS`] runs for this attempt, and returns the id of the process that it has started.
fn started(worker: &mut RunningProcess, attempt: u32) -> u32 {
    let line = worker.wait_for(&[&format!("started {attempt} ")]);
    line.rsplit(' ').next().and_then(|id| id.parse().ok()).expect("an id")
}

#[test]
fn a_command_gets_its_message_and_not_the_key() {
    let fixture = Fixture::new(&[]);
    let script =
        r#"echo "$(cat)|$AKLIGHT_QUEUE|$AKLIGHT_GROUP|$AKLIGHT_ATTR_TRACE_ID|${AKLIGHT_KEY-none}""#;
    let mut command = fixture.worker(&[], &["sh", "-c", script]);
    // This broker requires no key, and an empty `AKLIGHT_KEY` counts as unset.
    command.env("AKLIGHT_KEY", "");
    let mut worker = RunningProcess::start(command);
    fixture.cli(&["produce", "$queue/jobs", "ada", "resize 17.png", "--header", "trace-id=4bf9"]);
    assert_eq!(worker.wait_for(&["resize"]), "resize 17.png|jobs|ada|4bf9|none");
    fixture.wait_for_done(1);
}

#[test]
fn a_message_that_keeps_failing_becomes_a_dead_letter_with_the_last_line_of_errors() {
    // Both the script's input, which it never reads, and its error output are larger than a pipe's buffer.
    let fixture = Fixture::new(&[&"x".repeat(100_000)]);
    let script = "yes noise | head -n 20000 >&2; echo \"no disk $AKLIGHT_ATTEMPT\" >&2; exit 3";
    let _worker = fixture.work(&["--backoff=10ms"], script);
    fixture.wait_for_metric(r#"aklight_queue_messages{queue="jobs.dead",state="waiting"} 1"#);
    let dead = fixture.cli(&["fetch", "$queue/jobs.dead", "--output=json"]);
    assert!(dead.contains(r#"["$reason","no disk 5"]"#), "{}", dead.replace('x', ""));
}

#[test]
fn the_breaker_opens_and_closes_and_is_reported() {
    let fixture = Fixture::new(&["1", "2", "3", "4", "5", "6", "7", "8"]);
    let breaker = |name: &str, state: &str| {
        let labels = format!(r#"queue="jobs",worker="{name}",state="{state}""#);
        fixture.wait_for_metric(&format!("aklight_worker_breaker{{{labels}}} 1"));
    };
    // Worker names are unique on a host, and other test runs may share this host.
    let name = format!("w{}", fixture.port);
    let named = format!("--name={name}");
    let mut broken = fixture.work(&[&named, "--backoff=1h", "--breaker-pause=1h"], "false");
    breaker(&name, "open");
    fixture.wait_for_metric(r#"aklight_queue_messages{queue="jobs",state="delayed"} 5"#);
    fixture.wait_for_metric(r#"aklight_queue_messages{queue="jobs",state="waiting"} 3"#);
    let flags = [&named, "--backoff=0s", "--breaker-failures=1", "--breaker-pause=100ms"];
    let _healthy = fixture.work(&flags, "[ -e failed ] || { touch failed; exit 1; }");
    fixture.wait_for_done(3);
    fixture.wait_for_log("the breaker is half-open");
    fixture.wait_for_log("the breaker is closed");
    breaker(&format!("{name}-2"), "closed");
    broken.signal(Signal::SIGTERM);
    assert_eq!(broken.wait().code(), Some(0));
    wait_until("the worker is not shown", || {
        !fixture.metrics().contains(&format!(r#"worker="{name}","#))
    });
}

#[test]
fn a_command_that_cannot_be_started_costs_one_attempt_at_most() {
    let fixture = Fixture::new(&["1", "2"]);
    let fails = |program: &str, text: &str| {
        assert_eq!(RunningProcess::start(fixture.worker(&[], &[program])).wait().code(), Some(1));
        fixture.wait_for_log(text);
    };
    fails("no-such-program", "is not in PATH");
    let script = fixture.dir.path().join("script");
    fs::write(&script, "#!/no/such/shell\n").expect("written");
    fails("./script", "chmod +x");
    assert_eq!(fixture.queue_events().matches("\"take").count(), 0);
    fs::set_permissions(&script, fs::Permissions::from_mode(0o755)).expect("changed");
    fails("./script", "#! line");
    assert_eq!(fixture.queue_events().matches("\"take").count(), 1);
}

#[test]
fn after_one_signal_the_running_commands_finish() {
    let fixture = Fixture::new(&["1", "2", "3"]);
    let mut worker = fixture.work(&["--jobs=2"], WAITS);
    started(&mut worker, 1);
    started(&mut worker, 1);
    worker.signal(Signal::SIGTERM);
    fixture.wait_for_log("stopping");
    fixture.touch("go");
    assert_eq!(worker.wait().code(), Some(0));
    fixture.wait_for_done(2);
    fixture.wait_for_metric(r#"aklight_queue_messages{queue="jobs",state="waiting"} 1"#);
}

#[test]
fn no_process_outlives_a_second_signal_or_a_killed_worker_or_a_timeout() {
    let fixture = Fixture::new(&["1"]);
    let mut worker = fixture.work(&["--visibility-timeout=1h"], WAITS);
    let process = started(&mut worker, 1);
    worker.signal(Signal::SIGINT);
    fixture.wait_for_log("stopping");
    worker.signal(Signal::SIGINT);
    assert_eq!(worker.wait().code(), Some(130));
    wait_until("the process ends after a second signal", || !is_alive(process));

    let mut worker = fixture.work(&["--visibility-timeout=1h"], WAITS);
    let process = started(&mut worker, 2);
    worker.signal(Signal::SIGKILL);
    wait_until("the process ends with its worker", || !is_alive(process));

    let _worker = fixture.work(&["--timeout=100ms", "--backoff=1h"], WAITS);
    wait_until("the reason is stored", || fixture.queue_events().contains("timed out after 100ms"));
}

#[test]
fn the_visibility_timeout_is_extended_and_the_command_is_killed_on_redelivery() {
    let fixture = Fixture::new(&["1"]);
    let mut worker = fixture.work(&["--visibility-timeout=1s"], WAITS);
    let process = started(&mut worker, 1);
    wait_until("the timeout is extended", || {
        fixture.queue_events().matches("\"hold\"").count() >= 2
    });
    worker.signal(Signal::SIGSTOP);
    let mut rival = BufReader::new(TcpStream::connect(("127.0.0.1", fixture.port)).expect("open"));
    rival.get_mut().write_all(b"RECEIVE|jobs|1|90000|3600000\n").expect("sent");
    let mut task = String::new();
    rival.read_line(&mut task).expect("a line");
    assert!(task.starts_with("TASK|"), "{task}");
    worker.signal(Signal::SIGCONT);
    fixture.wait_for_log("was redelivered");
    wait_until("the process ends", || !is_alive(process));
}

#[test]
fn a_result_is_repeated_until_the_broker_is_back() {
    let mut fixture = Fixture::new(&["1"]);
    let mut worker = fixture.work(&["--visibility-timeout=1h"], WAITS);
    started(&mut worker, 1);
    fixture.broker.signal(Signal::SIGKILL);
    fixture.broker.wait();
    fixture.touch("go");
    fixture.wait_for_log("is retried until a broker responds");
    fixture.broker = start_broker(fixture.port, &fixture.dir);
    fixture.wait_for_done(1);
    assert_eq!(fixture.queue_events().matches("\"take").count(), 1);
}
