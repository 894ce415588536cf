//! Runs one process of a user's program: lines in, lines out, and an exit code.

use std::os::unix::process::ExitStatusExt;
use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use tokio::process::Command;

/// The maximum output of one process, in bytes. It is kept in memory until the process has succeeded.
const OUTPUT_BYTES_MAX: u64 = 1 << 30;

/// Only this many bytes at the end of a process's standard error are kept.
const ERROR_BYTES_MAX: usize = 4 << 10;

/// The absolute path of the directory with the programs that jobs may run. If it is `None`, jobs may run no programs.
#[derive(Debug, Clone)]
pub struct ProgramDir(pub Option<PathBuf>);

/// A user's program that was found in the program directory, with the time limit for one process.
#[derive(Debug)]
pub struct Program {
    /// The name of the program, as written in the job.
    pub command: String,
    file: PathBuf,
    timeout: Duration,
}

#[derive(Debug)]
pub struct ProcessFailure {
    /// The exit code, unless a signal or the timeout ended the process.
    pub exit_code: Option<i32>,
    /// The last line of standard error, or how the process ended.
    pub error: String,
}

impl ProgramDir {
    /// Returns the program with this name.
    ///
    /// A job cannot pass arguments to a program. If the program is a script, its interpreter would receive them. An
    /// argument such as awk's `-f FILE` could then run any file.
    pub fn find(&self, command: &str, timeout: Duration) -> Result<Program> {
        let name = command.strip_prefix("./").unwrap_or(command);
        let dir = self
            .0
            .as_ref()
            .context("this jobs server or worker runs no programs: start it with --programs DIR")?;
        let file = dir.join(name);
        ensure!(
            !name.contains('/') && file.is_file(),
            "'{name}' is not a file in {}: map and reduce name a program in that directory, without \
             arguments. A script needs a first line such as #!/usr/bin/env python3",
            dir.display()
        );
        Ok(Program {
            command: command.to_owned(),
            file,
            timeout,
        })
    }
}

impl Program {
    /// Runs a process, and returns its output if it succeeds. The outer error means that the program cannot be used.
    pub async fn run(&self, input: &[u8]) -> Result<Result<Vec<u8>, ProcessFailure>> {
        let mut command = Command::new(&self.file);
        command.current_dir(self.file.parent().unwrap_or(&self.file));
        command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        for secret in [
            "AKLIGHT_KEY",
            "AKLIGHT_KEY_FILE",
            "AKLIGHT_CLUSTER_SECRET_FILE",
        ] {
            command.env_remove(secret);
        }

        let mut child = command.process_group(0).spawn().with_context(|| {
            format!(
                "{} cannot be started; it must be executable",
                self.file.display()
            )
        })?;
        let mut group = ProcessGroupGuard(child.id());
        let (Some(mut stdin), Some(stdout), Some(stderr)) =
            (child.stdin.take(), child.stdout.take(), child.stderr.take())
        else {
            bail!("the process has no pipes");
        };

        let communicate = async {
            // A program need not read all of its input, so an error here is not a failure.
            let write_input = async move { stdin.write_all(input).await.or(Ok(())) };
            let ((), output, error) = tokio::try_join!(
                write_input,
                self.read_output(stdout),
                read_last_line(stderr)
            )?;
            anyhow::Ok((child.wait().await?, output, error))
        };
        let Ok(result) = tokio::time::timeout(self.timeout, communicate).await else {
            let error = format!(
                "not finished after {}",
                humantime::format_duration(self.timeout)
            );
            return Ok(Err(ProcessFailure {
                exit_code: None,
                error,
            }));
        };

        let (status, output, error) = result?;
        // Dropping `group` must no longer kill the process group. The process has ended, so its id may be reused.
        group.0 = None;
        if status.success() {
            return Ok(Ok(output));
        }

        let error = match status.signal() {
            Some(signal) => format!("killed by signal {signal}"),
            None => error,
        };
        Ok(Err(ProcessFailure {
            exit_code: status.code(),
            error,
        }))
    }

    async fn read_output(&self, stdout: impl AsyncRead + Unpin) -> Result<Vec<u8>> {
        let mut output = Vec::new();
        let read = stdout
            .take(OUTPUT_BYTES_MAX)
            .read_to_end(&mut output)
            .await?;
        ensure!(
            (read as u64) < OUTPUT_BYTES_MAX,
            "one process of {} has written 1 GiB",
            self.command
        );
        if output.last().is_some_and(|last| *last != b'\n') {
            output.push(b'\n');
        }
        Ok(output)
    }
}

async fn read_last_line(mut stderr: impl AsyncRead + Unpin) -> Result<String> {
    let mut tail = Vec::with_capacity(2 * ERROR_BYTES_MAX);
    while stderr.read_buf(&mut tail).await? > 0 {
        tail.drain(..tail.len().saturating_sub(ERROR_BYTES_MAX));
    }
    Ok(String::from_utf8_lossy(&tail)
        .trim_end()
        .lines()
        .last()
        .unwrap_or_default()
        .to_owned())
}

/// A guard that kills a process and its children on drop. This happens after a timeout, or when the job is stopped.
struct ProcessGroupGuard(Option<u32>);

impl Drop for ProcessGroupGuard {
    fn drop(&mut self) {
        if let Some(leader) = self.0.and_then(|id| i32::try_from(id).ok()) {
            let _ = killpg(Pid::from_raw(leader), Signal::SIGKILL);
        }
    }
}
