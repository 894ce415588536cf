//! Tests of `aklight top` on a real terminal, with a real broker.

use std::fs;

use aklight_client::{Client, ProducerRecord};
use nix::sys::signal::Signal;
use serde_json::{Value, json};

use crate::support::terminal::Terminal;
use crate::support::{TestBroker, block_on, is_alive, now_ms, run, send, stdout_of, wait_until};

impl TestBroker {
    /// Stores records, and uses the topic of each record as its key. Each payload consists of the given JSON
    /// fields and the current time.
    fn store(&self, records: &[(String, Value)]) {
        let payload = |(_, fields): &(String, Value)| {
            let mut payload = fields.clone();
            payload["ts"] = json!(now_ms());
            payload.to_string()
        };
        let payloads: Vec<_> = records.iter().map(payload).collect();
        let lines: Vec<_> = (records.iter().zip(&payloads))
            .map(|((topic, _), payload)| ProducerRecord {
                topic,
                key: topic.as_bytes(),
                payload: payload.as_bytes(),
            })
            .collect();
        block_on(async {
            let mut client = Client::connect(self.config()).await.expect("connected");
            let responses = client.produce_all(&lines).await.expect("responses");
            assert!(responses.iter().all(Result::is_ok), "{responses:?}");
        });
    }

    /// Stores the records of two containers, and an alert.
    fn seed(&self) {
        let mut records = container("db", 12.5, 200 << 20);
        records.extend(container("api", 49.9, 100 << 20));
        let topic = "metrics/docker/web/db/memory";
        let alert = json!({ "state": "firing", "rule": "memory-high", "topic": topic, "value": 97,
                            "severity": "critical", "unit": "percent", "text": "db is full" });
        records.push((format!("alerts/memory-high/{topic}"), alert));
        self.store(&records);
    }
}

fn seeded_broker() -> TestBroker {
    let broker = TestBroker::start();
    broker.seed();
    broker
}

fn container(name: &str, cpu: f64, bytes: u64) -> Vec<(String, Value)> {
    let topic = |metric: &str| format!("metrics/docker/web/{name}/{metric}");
    let limit = 256 << 20;
    vec![
        (
            format!("info/docker/web/{name}"),
            json!({ "value": 1, "image": format!("{name}:1"), "limit_bytes": limit, "limit_cpus": 2 }),
        ),
        (
            topic("cpu"),
            json!({ "value": cpu, "cpus": 4, "limit_cpus": 2 }),
        ),
        (
            topic("memory"),
            json!({ "value": bytes * 100 / limit, "bytes": bytes, "limit_bytes": limit }),
        ),
        (
            topic("state"),
            json!({ "value": 1, "state": "running", "health": "healthy" }),
        ),
    ]
}

/// Starts `aklight top` from a shell, which prints the exit code afterwards. The shell saves the
/// terminal settings (`stty -g`) before and after the run.
fn top(broker: &TestBroker) -> Terminal {
    top_via(broker, "")
}

/// Starts `aklight top` like the function `top`, but through the program `wrapper`, such as `setsid`.
fn top_via(broker: &TestBroker, wrapper: &str) -> Terminal {
    let command = format!(
        "stty -g > {dir}/before; {wrapper} {program} top {brokers} --http=127.0.0.1:{http}; \
         echo \"ended with $?\"; stty -g > {dir}/after; echo done",
        program = env!("CARGO_BIN_EXE_aklight"),
        brokers = broker.brokers,
        http = broker.port + 70,
        dir = broker.dir.path().display(),
    );
    Terminal::start(&command)
}

/// Waits until `aklight top` has ended, and checks that it has restored the terminal to its original
/// state.
fn assert_exit(broker: &TestBroker, terminal: &Terminal, code: i32) {
    terminal.wait_for_log("done");
    let screen = terminal.screen();
    assert!(
        screen.log.contains(&format!("ended with {code}")),
        "{}",
        screen.log
    );
    assert!(
        !screen.is_alternate && !screen.is_cursor_hidden,
        "the terminal was not restored"
    );
    let modes = |name: &str| fs::read_to_string(broker.dir.path().join(name)).expect("modes");
    assert_eq!(modes("before"), modes("after"));
}

/// Returns the number of the first line that contains `part`.
fn line_of(text: &str, part: &str) -> usize {
    text.lines()
        .position(|line| line.contains(part))
        .unwrap_or(usize::MAX)
}

#[test]
fn it_shows_sorts_filters_opens_and_acknowledges() {
    let broker = seeded_broker();
    let mut terminal = top(&broker);
    let text = terminal.wait_for(&["db", "api", "49.9", "12.5", "▲1", "Containers 2"]);
    assert!(line_of(&text, "49.9") < line_of(&text, "12.5"), "{text}");

    // The cursor is hidden at the end of the first frame.
    wait_until("the alternate screen is active", || {
        terminal.screen().is_alternate && terminal.screen().is_cursor_hidden
    });

    terminal.press("r");
    wait_until("the order is reversed", || {
        let text = terminal.screen().text();
        line_of(&text, "12.5") < line_of(&text, "49.9")
    });
    terminal.press("/metrics/docker/+/api/#\r");
    terminal.wait_for(&["Containers 1 of 2", "49.9"]);
    terminal.press("\x1b");
    terminal.wait_for(&["Containers 2 ─", "12.5"]);

    broker.store(&[(
        "history/events/docker/web/db".to_owned(),
        json!({ "event": "die", "exit_code": 137, "oom_killed": true, "last_cpu": [1, 50, 99] }),
    )]);
    terminal.press("n");
    wait_until("it is sorted by name", || {
        let text = terminal.screen().text();
        line_of(&text, "49.9") < line_of(&text, "12.5") && text.contains("NAME▲")
    });
    terminal.press("\x1b[B\r");
    terminal.wait_for(&[
        "web/db",
        "limit 2 CPUs",
        "limit 256M",
        "exit code 137, OOM-killed",
    ]);
    terminal.wait_for(&["the last minute before die", "99.0%"]);
    broker.store(&container("db", 77.7, 1));
    terminal.wait_for(&["77.7%"]);
    terminal.press("t");
    terminal.wait_for(&["-1h"]);

    terminal.press("2");
    terminal.wait_for(&["● firing", "memory-high", "db is full"]);
    terminal.press("a");
    terminal.wait_for(&["acknowledged memory-high of web/db memory"]);
    let stored = stdout_of(&["fetch", "actions/alerts", "--output=json", &broker.brokers]);
    let stored: Value = serde_json::from_str(stored.trim()).expect("one record");
    let payload = stored["payload"].as_str().expect("text");
    let payload: Value = serde_json::from_str(payload).expect("json");
    assert_eq!(payload["action"], "acknowledge");
    assert_eq!(payload["match"], "metrics/docker/web/db/memory");
    assert_eq!(
        (&stored["key"], payload["rule"].as_str()),
        (&json!("alerts"), Some("memory-high"))
    );

    terminal.press("3");
    terminal.wait_for(&[
        "Brokers",
        "alive",
        "voter",
        "partition 0",
        "LAG OF 1",
        "leader",
    ]);
    terminal.press("?");
    terminal.wait_for(&["Everywhere"]);
    terminal.press("q");
    assert_exit(&broker, &terminal, 0);
}

#[test]
fn it_survives_a_broker_that_is_killed_and_started_again() {
    let mut broker = seeded_broker();
    let mut terminal = top(&broker);
    terminal.wait_for(&["Containers 2", "12.5"]);
    broker.process.signal(Signal::SIGKILL);
    terminal.wait_for(&["○ lost, trying again", "12.5"]);
    broker.restart();
    terminal.wait_for(&[&format!("● 127.0.0.1:{}", broker.port + 70)]);
    broker.store(&container("db", 77.7, 1));

    let text = terminal.wait_for(&["77.7"]);
    assert!(!text.contains("WARN"), "log lines on the screen:\n{text}");
    terminal.press("q");
    assert_exit(&broker, &terminal, 0);
}

#[test]
fn it_restores_the_terminal_when_a_signal_terminates_it() {
    let broker = seeded_broker();
    let ends = [
        (Signal::SIGTERM, 0),
        (Signal::SIGINT, 130),
        (Signal::SIGHUP, 0),
    ];
    for (signal, code) in ends {
        let terminal = top(&broker);
        terminal.wait_for(&["Containers 2"]);
        send(terminal.process("aklight"), signal);
        assert_exit(&broker, &terminal, code);
    }

    let mut terminal = top(&broker);
    terminal.wait_for(&["Containers 2"]);
    terminal.press("\x03");
    assert_exit(&broker, &terminal, 130);
}

#[test]
fn it_suspends_and_resumes() {
    let broker = seeded_broker();
    let mut terminal = Terminal::start("PS1='> ' bash --norc --noprofile -i");
    let program = env!("CARGO_BIN_EXE_aklight");
    terminal.press(&format!("{program} top {}\r", broker.brokers));
    terminal.wait_for(&["Containers 2"]);

    let process = terminal.process("aklight");
    for by_key in [true, false] {
        if by_key {
            terminal.press("\x1a");
        } else {
            send(process, Signal::SIGTSTP);
        }
        wait_for_prompt(&terminal);
        assert!(terminal.screen().log.contains("Stopped"));
        terminal.press("echo still $((40 + 2)) here; fg\r");
        terminal.wait_for_log("still 42 here");
        terminal.wait_for(&["Containers 2", "49.9"]);
        assert!(terminal.screen().is_alternate);
    }

    terminal.press("q");
    wait_for_prompt(&terminal);
    terminal.press("echo ended with $?\r");
    terminal.wait_for_log("ended with 0");
}

/// Waits until the shell is reading from the terminal again. Keys that are typed earlier may be consumed
/// by the program that is about to stop.
fn wait_for_prompt(terminal: &Terminal) {
    wait_until("the shell is back", || {
        let screen = terminal.screen();
        !screen.is_alternate && !screen.is_cursor_hidden && screen.log.ends_with("\n> ")
    });
}

#[test]
fn it_exits_when_its_terminal_is_closed() {
    let broker = seeded_broker();
    // `setsid` starts `top` in a new session, where it gets no SIGHUP when the terminal is closed. It must
    // then end because its writes to the terminal fail.
    for wrapper in ["", "setsid -w"] {
        let mut terminal = top_via(&broker, wrapper);
        terminal.wait_for(&["Containers 2"]);
        let process = terminal.process("aklight");
        terminal.close();
        wait_until("it ends", || !is_alive(process));
    }
}

#[test]
fn it_follows_the_size_of_its_terminal() {
    let broker = seeded_broker();
    let terminal = top(&broker);
    terminal.wait_for(&["Containers 2"]);
    let pty = fs::read_link(format!("/proc/{}/fd/0", terminal.process("aklight"))).expect("a pty");
    let resize = |rows: &str, columns: &str| {
        let status = std::process::Command::new("stty")
            .args([
                "-F",
                pty.to_str().expect("text"),
                "rows",
                rows,
                "cols",
                columns,
            ])
            .status();
        assert!(status.expect("stty").success());
    };
    resize("20", "60");
    terminal.wait_for(&["1 Containers  2 ▲1  3  4  5  6"]);
    resize("24", "80");
    terminal.wait_for(&["Containers 2", "49.9"]);
}

#[test]
fn without_a_terminal_it_prints_once_or_suggests_alternatives() {
    let broker = seeded_broker();
    let output = run(&["top", &broker.brokers]);
    let text = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(2), "{text}");
    assert!(
        text.contains("aklight tail") && text.contains("--once"),
        "{text}"
    );

    broker.seed();
    let text = stdout_of(&["top", "--once", &broker.brokers]);
    let lines: Vec<Vec<&str>> = text
        .lines()
        .map(|line| line.split("  ").filter(|cell| !cell.is_empty()).collect())
        .collect();
    assert_eq!(lines.len(), 3, "{text}");

    let start: Vec<&str> = lines[2][..6].iter().map(|cell| cell.trim()).collect();
    assert_eq!(
        start,
        ["db", "web", "healthy", "12.5%", "200M / 256M", "78.0%"],
        "{text}"
    );

    broker.seed();
    let one = [
        "top",
        "--once",
        "--match=+/api",
        "--output=json",
        &broker.brokers,
    ];
    let json: Value = serde_json::from_str(&stdout_of(&one)).expect("json");
    assert_eq!(json.as_array().map(Vec::len), Some(1));
    assert_eq!(
        (&json[0]["name"], &json[0]["cpu_percent"]),
        (&json!("api"), &json!(49.9))
    );
    assert_eq!(
        (&json[0]["pids"], &json[0]["silent"]),
        (&Value::Null, &json!(false))
    );
}
