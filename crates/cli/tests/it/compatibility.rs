//! Tests that the commands, flags, environment variables and settings files of the previous release keep working.

use std::fs;
use std::process::Command;

use crate::support::{RunningProcess, aklight, free_port, run, temp_dir, wait_until};

const PREVIOUS_RELEASE: &str = include_str!("../../../../tests/fixtures/command-line.txt");

/// Adds `--help` to a command, so that it only reads its settings. Returns the help on one line.
fn help(command: &mut Command) -> String {
    let output = command.arg("--help").output().expect("ran");
    assert!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8_lossy(&output.stdout).split_whitespace().collect::<Vec<_>>().join(" ")
}

/// Runs a command with invalid arguments, and returns its error.
fn usage_error(command: &mut Command) -> String {
    let output = command.output().expect("ran");
    assert_eq!(output.status.code(), Some(2), "{command:?}");
    String::from_utf8_lossy(&output.stderr).into_owned()
}

#[test]
fn every_command_flag_variable_and_key_of_the_previous_release_is_accepted() {
    let file = tempfile::NamedTempFile::new().expect("a file");
    let sections: Vec<_> = PREVIOUS_RELEASE.split("\n[").skip(1).collect();
    assert!(sections.len() > 80, "{} commands", sections.len());
    for section in sections {
        let (path, lines) = section.split_once("]\n").expect("a command");
        let command = || aklight(&path.split_whitespace().collect::<Vec<_>>());
        let settings = lines.lines().map(|line| line.split_once(' ').unwrap_or((line, "")));
        let flags = settings.clone().map(|(flag, _)| flag);
        if path == "chaos" {
            assert!(usage_error(command().args(flags)).contains("aklight-chaos"));
            continue;
        }
        let plain_help = help(command().args(flags));
        let mut keys = String::new();
        for (flag, variable) in settings {
            let (name, value) = flag.split_once('=').unwrap_or((flag, "true"));
            keys.extend(name.strip_prefix("--").map(|key| format!("{key} = '{value}'\n")));
            // The help names the current variables, and a former one as soon as it has an effect.
            let is_named = |help: &str| {
                ['=', ']'].iter().any(|end| help.contains(&format!("[env: {variable}{end}")))
            };
            assert!(
                variable.is_empty()
                    || is_named(&plain_help)
                    || is_named(&help(command().env(variable, value))),
                "{path}: {variable} is ignored"
            );
        }
        fs::write(&file, keys).expect("written");
        help(command().env("AKLIGHT_CONFIG", file.path()));
    }
}

#[test]
fn every_former_spelling_of_require_auth_requires_a_login() {
    for program in ["broker", "serve", "up"] {
        for spelling in ["--closed", "AKLIGHT_CLOSED", "closed = true"] {
            let (dir, port) = (temp_dir(), free_port());
            let address = format!("127.0.0.1:{port}");
            let mut command = aklight(&[program]);
            match program {
                "broker" => command.args(["--listen", &address, "--data-dir"]),
                "serve" => {
                    command.args(["--listen", &address, "--listen-http=127.0.0.1:0", "--dir"])
                }
                _ => command.args(["--brokers=1", &format!("--port={port}"), "--dir"]),
            };
            command.arg(dir.path().join("data")).env("AKLIGHT_DOCKER", "off");
            let file = dir.path().join("settings.toml");
            fs::write(&file, spelling).expect("written");
            match spelling {
                "--closed" => command.arg(spelling),
                "AKLIGHT_CLOSED" => command.env(spelling, "true"),
                _ => command.arg("--config").arg(file),
            };
            let _process = RunningProcess::start(command);
            wait_until("the broker requires a login", || {
                let output = run(&["topics", "--brokers", &address]);
                assert!(!output.status.success(), "{program} with {spelling} needs no login");
                String::from_utf8_lossy(&output.stderr).contains("this broker needs a key")
            });
        }
    }
}
