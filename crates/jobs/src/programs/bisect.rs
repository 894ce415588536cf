//! Finds the records for which a program fails, and processes all others.
//!
//! The output of a process counts only if it succeeds. After a failure, the whole input is tried once more. Then each
//! failing part is split in halves, until it is a single unit. A unit is a line for `map`, and all lines of a key for
//! `reduce`.

use aklight_protocol::jobs::JobDeadLetter;
use anyhow::{Result, bail, ensure};

use super::process::{ProcessFailure, Program};
use super::{DEAD_LETTERS_MAX, ProgramRole, key_of};

/// A program is treated as broken if it fails for more than this many lines or keys without succeeding once. Finding
/// every failing line or key would take hours.
const CONSECUTIVE_FAILURES_MAX: usize = 20;

/// A dead letter reports a record for which a program fails. Each of its strings is truncated to this many characters,
/// because all dead letters of a run must fit into the run's commit record.
const TEXT_CHARS_MAX: usize = 300;

/// The result of running a program over an input.
#[derive(Debug, Default)]
pub struct ProgramOutput {
    pub output: Vec<u8>,
    /// One dead letter for each line (in `map`) or key (in `reduce`) for which the program fails.
    pub dead_letters: Vec<JobDeadLetter>,
    /// Whether the program was retried.
    pub was_retried: bool,
}

/// Runs a program over `input`, which consists of whole lines.
pub async fn process(program: &Program, role: ProgramRole, input: &[u8]) -> Result<ProgramOutput> {
    for was_retried in [false, true] {
        if let Ok(output) = program.run(input).await? {
            return Ok(ProgramOutput {
                output,
                dead_letters: Vec::new(),
                was_retried,
            });
        }
    }

    let command = &program.command;
    if let Err(ProcessFailure { error, .. }) = program.run(b"").await? {
        bail!("{command} fails even without input: {error}");
    }

    let bounds = split_points(role, input);
    let mut outcome = ProgramOutput {
        was_retried: true,
        ..ProgramOutput::default()
    };
    let mut has_succeeded = false;
    let units = bounds.len() - 1;
    let mut pending: Vec<_> = [units / 2..units, 0..units / 2]
        .into_iter()
        .filter(|half| !half.is_empty())
        .collect();
    while let Some(units) = pending.pop() {
        let lines = &input[bounds[units.start]..bounds[units.end]];
        let mut result = program.run(lines).await?;
        if result.is_err() && units.len() == 1 {
            result = program.run(lines).await?;
        }

        match result {
            Ok(output) => {
                has_succeeded = true;
                outcome.output.extend(output);
            }
            Err(_) if units.len() > 1 => {
                let middle = units.start.midpoint(units.end);
                pending.extend([middle..units.end, units.start..middle]);
            }
            Err(ProcessFailure { exit_code, error }) => {
                let limit = if has_succeeded {
                    DEAD_LETTERS_MAX
                } else {
                    CONSECUTIVE_FAILURES_MAX
                };
                ensure!(
                    outcome.dead_letters.len() < limit,
                    "{command} fails for over {limit} records: {error}"
                );

                let line = lines
                    .split(|byte| *byte == b'\n')
                    .next()
                    .unwrap_or_default();
                let record = if role == ProgramRole::Map {
                    line
                } else {
                    key_of(line)
                };
                outcome.dead_letters.push(JobDeadLetter {
                    command: truncate(command),
                    record: truncate(&String::from_utf8_lossy(record)),
                    exit_code,
                    error: truncate(&error),
                    location: None,
                });
            }
        }
    }
    Ok(outcome)
}

fn truncate(text: &str) -> String {
    text.chars().take(TEXT_CHARS_MAX).collect()
}

/// Returns the positions at which the input may be split, including its start and its end. For `map`, every line begins
/// a new part. For `reduce`, every new key does.
fn split_points(role: ProgramRole, input: &[u8]) -> Vec<usize> {
    let mut bounds = Vec::new();
    let mut position = 0;
    let mut last_key = None;
    for line in input.split_inclusive(|byte| *byte == b'\n') {
        let key = Some(key_of(line.strip_suffix(b"\n").unwrap_or(line)));
        if role == ProgramRole::Map || key != last_key {
            bounds.push(position);
        }
        position += line.len();
        last_key = key;
    }
    bounds.push(position);
    bounds
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::programs::ProgramDir;

    /// Returns a directory with the shell script `program`. A child process writes the script. If this process wrote
    /// it, a fork in another test could inherit the open file, and the script could not be started.
    fn dir_with_script(script: &str) -> (tempfile::TempDir, ProgramDir) {
        let dir = tempfile::tempdir().expect("a directory");
        let write = r#"printf '#!/bin/sh\n%s\n' "$0" > program && chmod +x program"#;
        let mut shell = std::process::Command::new("sh");
        assert!(
            shell
                .args(["-c", write, script])
                .current_dir(&dir)
                .status()
                .expect("sh")
                .success()
        );
        let programs = ProgramDir(Some(dir.path().into()));
        (dir, programs)
    }

    async fn run_script(script: &str, role: ProgramRole, input: &str) -> Result<ProgramOutput> {
        let (_dir, programs) = dir_with_script(script);
        process(
            &programs.find("program", Duration::from_secs(60))?,
            role,
            input.as_bytes(),
        )
        .await
    }

    const REJECT_BAD_LINES: &str = r#"awk '/bad/ { print "first" > "/dev/stderr"; print "no " $0 > "/dev/stderr"; exit 3 } 1'"#;

    #[tokio::test]
    async fn only_the_bad_lines_are_lost_and_no_line_is_written_twice() {
        let outcome = run_script(
            REJECT_BAD_LINES,
            ProgramRole::Map,
            "bad 1\na\nb\nbad 2\nc\nd\ne\n",
        )
        .await
        .expect("it runs");
        assert_eq!(String::from_utf8_lossy(&outcome.output), "a\nb\nc\nd\ne\n");

        let dead_letters: Vec<_> = outcome
            .dead_letters
            .iter()
            .map(|dead_letter| {
                (
                    &*dead_letter.record,
                    dead_letter.exit_code,
                    &*dead_letter.error,
                )
            })
            .collect();
        assert_eq!(
            dead_letters,
            [
                ("bad 1", Some(3), "no bad 1"),
                ("bad 2", Some(3), "no bad 2")
            ]
        );
    }

    #[tokio::test]
    async fn the_lines_of_a_key_stay_together() {
        let outcome = run_script(
            REJECT_BAD_LINES,
            ProgramRole::Reduce,
            "a\t1\nb\t1\nb\tbad\nb\t2\nc\t1\n",
        )
        .await
        .expect("it runs");
        assert_eq!(String::from_utf8_lossy(&outcome.output), "a\t1\nc\t1\n");
        assert_eq!(
            outcome
                .dead_letters
                .iter()
                .map(|dead_letter| &*dead_letter.record)
                .collect::<Vec<_>>(),
            ["b"]
        );
    }

    #[tokio::test]
    async fn a_broken_program_fails_the_job() {
        let error = run_script("echo oops >&2; exit 1", ProgramRole::Map, "a\n")
            .await
            .expect_err("broken");
        assert!(
            error
                .to_string()
                .ends_with("fails even without input: oops"),
            "{error}"
        );

        let error = run_script(REJECT_BAD_LINES, ProgramRole::Map, &"bad\n".repeat(1000))
            .await
            .expect_err("broken");
        assert!(
            error.to_string().contains("fails for over 20 records"),
            "{error}"
        );
    }

    #[tokio::test]
    async fn a_hanging_process_is_killed() {
        let (_dir, programs) = dir_with_script("sleep 600");
        let program = programs.find("program", Duration::from_millis(10));
        let failure = program
            .expect("found")
            .run(b"")
            .await
            .expect("it starts")
            .expect_err("ended");
        assert_eq!(
            (failure.exit_code, &*failure.error),
            (None, "not finished after 10ms")
        );
    }

    #[test]
    fn only_programs_in_the_directory_are_run() {
        let find = |dir: Option<&str>, command| {
            ProgramDir(dir.map(Into::into)).find(command, Duration::ZERO)
        };
        assert!(find(Some("/bin"), "./sh").is_ok());
        for command in ["/bin/sh", "../bin/sh", "..", "", "sh -c id"] {
            assert!(find(Some("/bin"), command).is_err(), "{command}");
        }
        assert!(find(None, "sh").is_err());
    }
}
