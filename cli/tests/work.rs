//! Tests of `aklight work`, with a real broker and shell scripts as commands.

mod support;

use std::fs::{self, File};
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::os::unix::fs::PermissionsExt;
use std::process::Command;

use nix::sys::signal::Signal;
use support::{Running, aklight, free_port, is_alive, run, stdout_of, wait_until};

/// A script that starts a child process, prints the child's id, and waits for the child. It ends when the file `go`
/// exists, or when the test's folder is removed.
const WAITS: &str = r#"cat >/dev/null; (while [ -e log ] && [ ! -e go ]; do sleep 0.05; done) &
                       echo "started $AKLIGHT_ATTEMPT $!"; wait"#;

/// A broker with the queue `jobs`. The worker's commands run in the broker's folder.
struct Scene {
    broker: Running,
    port: u16,
    dir: tempfile::TempDir,
}

fn start_broker(port: u16, dir: &tempfile::TempDir) -> Running {
    let data = format!("--data-dir={}", dir.path().join("data").display());
    let listen = format!("--listen=127.0.0.1:{port}");
    let http = format!("--listen-http=127.0.0.1:{}", port + 70);
    let broker = Running::start(aklight(&["broker", &data, &listen, &http]));
    let brokers = format!("--brokers=127.0.0.1:{port}");
    wait_until("the broker answers", || run(&["topics", "#", &brokers]).status.success());
    broker
}

impl Scene {
    fn with(payloads: &[&str]) -> Self {
        let (dir, port) = (tempfile::tempdir().expect("a folder"), free_port());
        let scene = Self { broker: start_broker(port, &dir), port, dir };
        for payload in payloads {
            scene.ask(&["produce", "$queue/jobs", "", payload]);
        }
        scene
    }

    fn ask(&self, args: &[&str]) -> String {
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

    fn work(&self, flags: &[&str], script: &str) -> Running {
        Running::start(self.worker(flags, &["sh", "-c", script]))
    }

    fn touch(&self, name: &str) {
        File::create(self.dir.path().join(name)).expect("a file");
    }

    fn wait_for_log(&self, text: &str) {
        let log = || fs::read_to_string(self.dir.path().join("log")).expect("a log");
        wait_until(text, || log().contains(text));
    }

    fn facts(&self) -> String {
        self.ask(&["fetch", "$queue/jobs/state"])
    }

    fn metrics(&self) -> String {
        let mut stream = TcpStream::connect(("127.0.0.1", self.port + 70)).expect("connected");
        stream.write_all(b"GET /metrics HTTP/1.0\r\nHost: localhost\r\n\r\n").expect("sent");
        let mut text = String::new();
        stream.read_to_string(&mut text).expect("an answer");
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
fn started(worker: &mut Running, attempt: u32) -> u32 {
    let line = worker.wait_for(&[&format!("started {attempt} ")]);
    line.rsplit(' ').next().and_then(|id| id.parse().ok()).expect("an id")
}

#[test]
fn a_command_gets_its_message_and_not_the_key() {
    let scene = Scene::with(&[]);
    let script =
        r#"echo "$(cat)|$AKLIGHT_QUEUE|$AKLIGHT_GROUP|$AKLIGHT_ATTR_TRACE_ID|${AKLIGHT_KEY-none}""#;
    let mut command = scene.worker(&[], &["sh", "-c", script]);
    // This broker requires no key, and an empty `AKLIGHT_KEY` counts as unset.
    command.env("AKLIGHT_KEY", "");
    let mut worker = Running::start(command);
    scene.ask(&["produce", "$queue/jobs", "ada", "resize 17.png", "--header", "trace-id=4bf9"]);
    assert_eq!(worker.wait_for(&["resize"]), "resize 17.png|jobs|ada|4bf9|none");
    scene.wait_for_done(1);
}

#[test]
fn a_message_that_keeps_failing_becomes_a_dead_letter_with_the_last_line_of_errors() {
    // Both the script's input, which it never reads, and its error output are larger than a pipe's buffer.
    let scene = Scene::with(&[&"x".repeat(100_000)]);
    let script = "yes noise | head -n 20000 >&2; echo \"no disk $AKLIGHT_ATTEMPT\" >&2; exit 3";
    let _worker = scene.work(&["--backoff=10ms"], script);
    scene.wait_for_metric(r#"aklight_queue_messages{queue="jobs.dead",state="waiting"} 1"#);
    let dead = scene.ask(&["fetch", "$queue/jobs.dead", "--output=json"]);
    assert!(dead.contains(r#"["$reason","no disk 5"]"#), "{}", dead.replace('x', ""));
}

#[test]
fn the_breaker_opens_and_closes_and_is_reported() {
    let scene = Scene::with(&["1", "2", "3", "4", "5", "6", "7", "8"]);
    let breaker = |name: &str, state: &str| {
        let labels = format!(r#"queue="jobs",worker="{name}",state="{state}""#);
        scene.wait_for_metric(&format!("aklight_worker_breaker{{{labels}}} 1"));
    };
    // Worker names are unique on a machine, and other test runs may share this machine.
    let name = format!("w{}", scene.port);
    let named = format!("--name={name}");
    let mut broken = scene.work(&[&named, "--backoff=1h", "--breaker-pause=1h"], "false");
    breaker(&name, "open");
    scene.wait_for_metric(r#"aklight_queue_messages{queue="jobs",state="delayed"} 5"#);
    scene.wait_for_metric(r#"aklight_queue_messages{queue="jobs",state="waiting"} 3"#);
    let flags = [&named, "--backoff=0s", "--breaker-failures=1", "--breaker-pause=100ms"];
    let _mended = scene.work(&flags, "[ -e failed ] || { touch failed; exit 1; }");
    scene.wait_for_done(3);
    scene.wait_for_log("the breaker is half-open");
    scene.wait_for_log("the breaker is closed");
    breaker(&format!("{name}-2"), "closed");
    broken.signal(Signal::SIGTERM);
    assert_eq!(broken.wait().code(), Some(0));
    wait_until("the worker is not shown", || {
        !scene.metrics().contains(&format!(r#"worker="{name}","#))
    });
}

#[test]
fn a_command_that_cannot_be_started_costs_one_attempt_at_most() {
    let scene = Scene::with(&["1", "2"]);
    let fails = |program: &str, text: &str| {
        assert_eq!(Running::start(scene.worker(&[], &[program])).wait().code(), Some(1));
        scene.wait_for_log(text);
    };
    fails("no-such-program", "is not in PATH");
    let script = scene.dir.path().join("script");
    fs::write(&script, "#!/no/such/shell\n").expect("written");
    fails("./script", "chmod +x");
    assert_eq!(scene.facts().matches("\"take").count(), 0);
    fs::set_permissions(&script, fs::Permissions::from_mode(0o755)).expect("changed");
    fails("./script", "#! line");
    assert_eq!(scene.facts().matches("\"take").count(), 1);
}

#[test]
fn after_one_signal_the_running_commands_finish() {
    let scene = Scene::with(&["1", "2", "3"]);
    let mut worker = scene.work(&["--jobs=2"], WAITS);
    started(&mut worker, 1);
    started(&mut worker, 1);
    worker.signal(Signal::SIGTERM);
    scene.wait_for_log("stopping");
    scene.touch("go");
    assert_eq!(worker.wait().code(), Some(0));
    scene.wait_for_done(2);
    scene.wait_for_metric(r#"aklight_queue_messages{queue="jobs",state="waiting"} 1"#);
}

#[test]
fn no_process_outlives_a_second_signal_or_a_killed_worker_or_a_timeout() {
    let scene = Scene::with(&["1"]);
    let mut worker = scene.work(&["--hold=1h"], WAITS);
    let process = started(&mut worker, 1);
    worker.signal(Signal::SIGINT);
    scene.wait_for_log("stopping");
    worker.signal(Signal::SIGINT);
    assert_eq!(worker.wait().code(), Some(130));
    wait_until("the process ends after a second signal", || !is_alive(process));

    let mut worker = scene.work(&["--hold=1h"], WAITS);
    let process = started(&mut worker, 2);
    worker.signal(Signal::SIGKILL);
    wait_until("the process ends with its worker", || !is_alive(process));

    let _worker = scene.work(&["--timeout=100ms", "--backoff=1h"], WAITS);
    wait_until("the reason is stored", || scene.facts().contains("timed out after 100ms"));
}

#[test]
fn a_message_is_held_and_its_command_is_killed_when_it_is_in_other_hands() {
    let scene = Scene::with(&["1"]);
    let mut worker = scene.work(&["--hold=1s"], WAITS);
    let process = started(&mut worker, 1);
    wait_until("the timeout is extended", || scene.facts().matches("\"hold\"").count() >= 2);
    worker.signal(Signal::SIGSTOP);
    let mut rival = BufReader::new(TcpStream::connect(("127.0.0.1", scene.port)).expect("open"));
    rival.get_mut().write_all(b"RECEIVE|jobs|1|90000|3600000\n").expect("sent");
    let mut task = String::new();
    rival.read_line(&mut task).expect("a line");
    assert!(task.starts_with("TASK|"), "{task}");
    worker.signal(Signal::SIGCONT);
    scene.wait_for_log("in other hands");
    wait_until("the process ends", || !is_alive(process));
}

#[test]
fn a_result_is_repeated_until_the_broker_is_back() {
    let mut scene = Scene::with(&["1"]);
    let mut worker = scene.work(&["--hold=1h"], WAITS);
    started(&mut worker, 1);
    scene.broker.signal(Signal::SIGKILL);
    scene.broker.wait();
    scene.touch("go");
    scene.wait_for_log("is repeated until a broker answers");
    scene.broker = start_broker(scene.port, &scene.dir);
    scene.wait_for_done(1);
    assert_eq!(scene.facts().matches("\"take").count(), 1);
}
