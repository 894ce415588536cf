//! Tests of the command line: help, usage errors, exit codes, completions and manual pages.

use std::fs;
use std::io::Write;
use std::path::Path;
use std::process::Stdio;

use crate::support::{aklight, run, temp_dir, unused_address};

const COMMANDS: [&str; 40] = [
    "serve",
    "up",
    "broker",
    "producer",
    "consumer",
    "status",
    "top",
    "hosts",
    "containers",
    "logs",
    "query",
    "alerts",
    "rules",
    "channels",
    "targets",
    "series",
    "checks",
    "forget",
    "topics",
    "produce",
    "tail",
    "fetch",
    "stream",
    "consumers",
    "transactions",
    "queue",
    "work",
    "sql",
    "job",
    "cluster",
    "context",
    "retention",
    "users",
    "keys",
    "secret",
    "backup",
    "restore",
    "doctor",
    "debug",
    "stress",
];

const HIDDEN_COMMANDS: [&str; 4] = ["completions", "man", "options", "version"];

fn check(args: &[&str], code: i32, expected: &[&str]) {
    let output = run(args);
    let text = [output.stdout, output.stderr].concat();
    let text = String::from_utf8_lossy(&text);
    assert_eq!(output.status.code(), Some(code), "{args:?}: {text}");
    for part in expected {
        assert!(
            text.contains(part),
            "{args:?} does not print {part:?}:\n{text}"
        );
    }
}

#[test]
fn every_command_has_help_with_the_common_flags() {
    let help = String::from_utf8(run(&["--help"]).stdout).expect("text");
    let (_, listed) = help.split_once("Services:").expect("groups");
    let (listed, _) = listed.split_once("Options:").expect("options");
    let listed = listed
        .lines()
        .filter_map(|line| line.strip_prefix("  ")?.split(' ').next());
    assert_eq!(listed.collect::<Vec<_>>(), COMMANDS);

    check(
        &["--help"],
        0,
        &["Monitoring:", "Troubleshooting:", "--config", "--version"],
    );
    for command in COMMANDS.into_iter().chain(HIDDEN_COMMANDS) {
        check(
            &[command, "--help"],
            0,
            &["Usage:", "--config", "--log-level", "--log-format"],
        );
    }
}

#[test]
fn the_common_options_are_described_in_one_place() {
    let help = String::from_utf8(run(&["hosts", "list", "--help"]).stdout).expect("text");
    assert!(help.lines().count() <= 20, "{help}");
    assert!(
        help.contains("`aklight options`") && !help.contains("AKLIGHT_BROKERS"),
        "{help}"
    );

    check(
        &["options"],
        0,
        &[
            "AKLIGHT_BROKERS",
            "AKLIGHT_KEY_FILE",
            "AKLIGHT_LOG_LEVEL",
            "AKLIGHT_CONFIG",
        ],
    );
}

#[test]
fn a_daemon_has_the_same_flags_after_a_common_flag() {
    let help = |args: &[&str]| run(args).stdout;
    for daemon in ["broker", "producer", "consumer"] {
        assert_eq!(
            help(&[daemon, "--help"]),
            help(&["--log-level=info", daemon, "--help"])
        );
    }
}

#[test]
fn a_variable_that_is_unsafe_to_ignore_stops_the_start() {
    for (program, dir_flag, variable, replacement) in [
        (
            "broker",
            "--data-dir",
            "AKLIGHT_CLOSED",
            "AKLIGHT_REQUIRE_AUTH",
        ),
        ("serve", "--dir", "AKLIGHT_CLOSED", "AKLIGHT_REQUIRE_AUTH"),
        ("up", "--dir", "AKLIGHT_CLOSED", "AKLIGHT_REQUIRE_AUTH"),
        (
            "broker",
            "--data-dir",
            "AKLIGHT_RETENTION_HOURS",
            "AKLIGHT_RETENTION",
        ),
    ] {
        // The directory cannot be created, so a program that ignores the variable fails with another error.
        let mut command = aklight(&[program, dir_flag, "/dev/null/data"]);
        let output = command.env(variable, "1").output().expect("ran");

        let text = String::from_utf8_lossy(&output.stderr);
        let expected = format!("{variable} is not supported: remove it, and set {replacement}");
        assert_eq!(output.status.code(), Some(2), "{program}: {text}");
        assert!(text.contains(&expected), "{program}: {text}");
    }
}

#[test]
fn usage_errors_exit_with_code_2() {
    check(&[], 2, &["Usage:"]);
    check(&["invalid"], 2, &["unrecognized subcommand"]);
    check(&["tail"], 2, &["PATTERN"]);
    check(&["tail", "a#"], 2, &["stand for whole levels"]);
    check(
        &["tail", "a", "--from-start", "--offset", "3"],
        2,
        &["cannot be used with"],
    );
    check(&["top", "--match", "a#"], 2, &["stand for whole levels"]);
    check(&["top", "--interval", "1ms"], 2, &["from 100ms to 60s"]);
    check(&["produce", "a/+"], 2, &["a topic must not contain '+'"]);
    check(&["tail", "a", "--from", "soon"], 2, &["write a time"]);
    check(&["fetch", "a", "--max", "0"], 2, &["1..=100000"]);
    check(
        &["fetch", "a", "--last", "3", "--from", "2h"],
        2,
        &["cannot be used with"],
    );
    check(
        &["fetch", "a", "--wait", "soon"],
        2,
        &["write 500ms or 10s"],
    );
    check(&["topics", "--brokers", "a:b"], 2, &["write host:port"]);
    check(&["topics", "--output", "xml"], 2, &["table", "json"]);
    check(
        &["topics", "--log-level", "deubg"],
        2,
        &["write off, error, warn"],
    );
    check(&["up", "--port", "0"], 2, &["1..=65441"]);
    check(&["up", "--brokers", "2"], 2, &["write 1, 3 or 5"]);
    check(&["cluster", "add", "broker4:7090"], 2, &["4@broker4:7090"]);
    check(&["cluster", "remove", "two"], 2, &["write 2 or broker2"]);
    check(
        &["cluster", "transfer-leader", "data", "2"],
        2,
        &["write metadata"],
    );
    check(&["cluster", "--http", "7070"], 2, &["write host:port"]);
    check(
        &["debug", "fault", "broker2", "die"],
        2,
        &["dead", "alive", "isolate", "slow"],
    );
    check(&["debug", "fault", "broker2", "slow"], 2, &["<DELAY>"]);
    check(
        &["debug", "fault", "broker2", "dead", "5"],
        2,
        &["only the fault 'slow' takes a delay"],
    );
    check(&["debug"], 2, &["events", "fault", "verify"]);
    check(&["broker", "--retention", "24"], 2, &["unit"]);
    check(&["stress", "cpu", "0"], 2, &["from 1s to 1d"]);
}

#[test]
fn an_unreachable_broker_is_reported_with_a_hint() {
    let address = unused_address();
    let line = (format!("--brokers={address}"), "is one running");
    let http = (format!("--http={address}"), "HTTP port");
    // The commands run in parallel, because most of them wait a few seconds for the broker to start.
    std::thread::scope(|scope| {
        for (command, (flag, hint)) in [
            (&["topics"][..], &line),
            (&["top", "--once"], &http),
            (&["tail", "a"], &line),
            (&["fetch", "a"], &line),
            (&["produce", "a", "", "x"], &line),
            (&["debug", "events"], &http),
            (&["cluster"], &http),
            (&["debug", "fault", "2", "dead"], &http),
        ] {
            let args = [command, &[flag]].concat();
            let address = &address;
            scope.spawn(move || check(&args, 1, &["no broker responds", address, hint]));
        }
    });
}

#[test]
fn a_config_file_is_read_and_all_errors_are_reported_at_once() {
    let temp = temp_dir();
    let file = temp.path().join("broker.toml");
    fs::write(&file, "data-dri = 'x'\nmax_connections = 'many'\n").expect("written");
    let path = file.to_str().expect("text");
    check(
        &["broker", "--config", path],
        2,
        &[
            "broker.toml:1:",
            "'data-dir'",
            "broker.toml:2: max-connections: invalid value 'many'",
        ],
    );
    fs::write(&file, "max_connections = 17\n").expect("written");
    check(
        &["broker", "--config", path, "--help"],
        0,
        &["[default: 17]"],
    );
}

/// The sample files in `config/` contain every setting, commented out. If they are uncommented, every setting must be
/// known, and the value shown must be accepted.
#[test]
fn the_sample_config_files_are_valid_and_complete() {
    for command in ["broker", "producer", "consumer"] {
        let sample =
            Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("../../config/{command}.toml"));
        let text = fs::read_to_string(&sample).expect("a sample");
        let settings: Vec<&str> = text
            .lines()
            .filter_map(|line| line.strip_prefix('#'))
            .filter(|line| !line.starts_with(' ') && line.contains(" = "))
            .collect();
        let mut file = tempfile::NamedTempFile::new().expect("a file");
        file.write_all(settings.join("\n").as_bytes())
            .expect("written");

        let path = file.path().to_str().expect("text");
        let output = run(&[command, "--config", path, "--help"]);
        let help = String::from_utf8_lossy(&output.stdout);
        let errors = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(0), "{command}: {errors}");

        // Flags are indented by six blanks, and their explanations by more.
        let flags = help
            .lines()
            .filter_map(|line| line.strip_prefix("      --"));
        let flags = flags.filter_map(|line| line.split([' ', '=']).next());
        for flag in flags.filter(|flag| *flag != "config") {
            assert!(
                settings
                    .iter()
                    .any(|line| line.starts_with(&format!("{flag} = "))),
                "config/{command}.toml does not contain {flag}"
            );
        }
    }
}

#[test]
fn completions_and_manual_pages_cover_every_command() {
    for shell in ["bash", "zsh", "fish", "elvish", "powershell"] {
        check(
            &["completions", shell],
            0,
            &["aklight", "login-link", "from-start"],
        );
    }

    check(&["man"], 0, &[".TH aklight", "aklight\\-up"]);
    let temp = temp_dir();
    let dir = temp.path().to_str().expect("text");
    check(&["man", dir], 0, &[]);
    for command in COMMANDS {
        assert!(
            temp.path().join(format!("aklight-{command}.1")).exists(),
            "{command}"
        );
    }

    for command in [
        "users-login-link",
        "debug-fault",
        "debug-verify",
        "rules-check",
    ] {
        assert!(
            temp.path().join(format!("aklight-{command}.1")).exists(),
            "{command}"
        );
    }

    check(
        &["man", "/no/such/directory"],
        1,
        &["/no/such/directory", "does this directory exist?"],
    );
}

#[test]
fn a_closed_pipe_is_not_a_failure() {
    let mut child = aklight(&["completions", "bash"])
        .stdout(Stdio::piped())
        .spawn()
        .expect("started");
    drop(child.stdout.take());
    assert_eq!(child.wait().expect("ended").code(), Some(0));
}
