//! Runs the command for one message: writes its standard input, forwards its standard error, and waits for its exit.
//!
//! The command has its own process group, so Ctrl-C in the terminal reaches only the worker. When the command
//! ends, or a [`CommandProcess`] is dropped, the whole group is killed. So nothing continues to work on the message.
//!
//! Invariant: the command is reaped only after its group was killed. Until the command is reaped, no other process can
//! get its id, so the kill cannot hit an unrelated group.

use std::ffi::OsString;
use std::io::{self, Write};
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};

use aklight_cli_support::child;
use aklight_common::queue::REASON_BYTES_MAX;
use aklight_common::text::one_line;
use nix::sys::signal::{Signal, killpg};
use nix::sys::wait::{Id, WaitPidFlag, WaitStatus, waitid};
use nix::unistd::{Pid, read};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::unix::pipe;
use tokio::signal::unix::{self, SignalKind};
use tokio::task::spawn_blocking;

use super::environment::{MessageEnv, withheld_variables};
use super::guard::ProcessGuard;
use crate::secret_settings::without_secrets;

/// The size of one read from standard error. It equals the default capacity of a pipe.
const CHUNK_BYTES: usize = 64 << 10;

/// The maximum number of reads from standard error after the command has ended. This many reads empty the pipe even if
/// the command has enlarged it to 1 MiB.
const DRAIN_READS_MAX: usize = 16;

/// A running command.
pub struct CommandProcess<'a> {
    child: Child,
    guard: &'a ProcessGuard,
    /// Wakes the caller when any child of the worker has ended.
    sigchld: unix::Signal,
}

impl<'a> CommandProcess<'a> {
    /// Starts a program. Call this on the main thread, because the program is killed when the calling thread ends.
    pub fn start(
        argv: &[OsString],
        variables: &MessageEnv,
        guard: &'a ProcessGuard,
    ) -> io::Result<Self> {
        let (program, args) = argv.split_first().ok_or(io::ErrorKind::NotFound)?;
        let sigchld = unix::signal(SignalKind::child())?;
        let mut command = without_secrets(Command::new(program));
        for name in withheld_variables() {
            command.env_remove(name);
        }

        command.args(args).envs(&variables.values).process_group(0);
        command.stdin(Stdio::piped()).stderr(Stdio::piped());
        child::set_parent_death_signal(&mut command, Signal::SIGKILL);
        let process = Self {
            child: command.spawn()?,
            guard,
            sigchld,
        };
        guard.register(process.id());
        Ok(process)
    }

    /// Returns the id of the process. Its process group has the same id.
    pub fn id(&self) -> Pid {
        Pid::from_raw(self.child.id().cast_signed())
    }

    /// Writes `payload` to the command's standard input, and waits until the command ends. Returns `None` if the
    /// command succeeded, and otherwise the reason for the failure.
    pub async fn finish(mut self, payload: &[u8]) -> io::Result<Option<String>> {
        let (Some(input), Some(stderr)) = (self.child.stdin.take(), self.child.stderr.take())
        else {
            return Err(io::ErrorKind::BrokenPipe.into());
        };
        let mut input = pipe::Sender::from_owned_fd(input.into())?;
        let mut stderr = pipe::Receiver::from_owned_fd(stderr.into())?;

        // An error means that the command does not read all its input, which is allowed.
        let writing = async move { input.write_all(payload).await.is_ok() };
        tokio::pin!(writing);
        let mut is_written = false;
        let mut is_eof = false;
        let mut chunk = vec![0; CHUNK_BYTES];
        let mut last_line = LastLine::default();
        let exit = loop {
            tokio::select! {
                exit = self.wait_for_exit() => break exit?,
                _ = &mut writing, if !is_written => is_written = true,
                count = stderr.read(&mut chunk), if !is_eof => match count? {
                    0 => is_eof = true,
                    count => forward_stderr(&chunk[..count], &mut last_line).await,
                },
            }
        };

        drop(self);
        // Read what is left of standard error, but do not wait for end-of-file. A process that has left the command's
        // process group may keep the pipe open.
        for _ in 0..DRAIN_READS_MAX {
            let Ok(count @ 1..) = read(&stderr, &mut chunk) else {
                break;
            };
            forward_stderr(&chunk[..count], &mut last_line).await;
        }

        Ok(match (exit, last_line.text()) {
            (ExitKind::Code(0), _) => None,
            (ExitKind::Code(_), Some(line)) => Some(line),
            (ExitKind::Code(code), None) => Some(format!("exit code {code}")),
            (ExitKind::Killed(signal), Some(line)) => Some(format!("killed by {signal}: {line}")),
            (ExitKind::Killed(signal), None) => Some(format!("killed by {signal}")),
        })
    }

    /// Waits until the command has ended, without reaping it.
    async fn wait_for_exit(&mut self) -> io::Result<ExitKind> {
        let flags = WaitPidFlag::WEXITED | WaitPidFlag::WNOHANG | WaitPidFlag::WNOWAIT;
        loop {
            match waitid(Id::Pid(self.id()), flags)? {
                WaitStatus::Exited(_, code) => return Ok(ExitKind::Code(code)),
                WaitStatus::Signaled(_, signal, _) => return Ok(ExitKind::Killed(signal)),
                _ => self.sigchld.recv().await,
            };
        }
    }
}

impl Drop for CommandProcess<'_> {
    fn drop(&mut self) {
        // The command is also killed directly, because it may have left its process group. An error from either call
        // means that the processes have already ended.
        let _ = killpg(self.id(), Signal::SIGKILL);
        let _ = self.child.kill();
        self.guard.unregister(self.id());
        // A process that has not ended yet is reaped on another thread, so that the other worker loops are not blocked.
        // Disk I/O can delay the end even after SIGKILL.
        if let Ok(None) = self.child.try_wait() {
            let id = self.id();
            std::thread::spawn(move || nix::sys::wait::waitpid(id, None));
        }
    }
}

/// How a command has ended.
enum ExitKind {
    Code(i32),
    Killed(Signal),
}

/// Copies a part of the command's standard error to the worker's.
async fn forward_stderr(part: &[u8], last_line: &mut LastLine) {
    last_line.push(part);
    let part = part.to_vec();
    // The write may block, so it runs on another thread. Otherwise the worker loops could not extend their messages'
    // visibility timeouts meanwhile. A failed write is ignored, so the worker continues even if its standard error is
    // closed.
    let _ = spawn_blocking(move || io::stderr().write_all(&part)).await;
}

/// The beginning of the last non-blank line of a stream.
#[derive(Default)]
struct LastLine {
    bytes: Vec<u8>,
    is_complete: bool,
}

impl LastLine {
    fn push(&mut self, part: &[u8]) {
        for &byte in part {
            if matches!(byte, b'\n' | b'\r') {
                self.is_complete = true;
                continue;
            }

            // Leading whitespace is skipped, so that a blank line does not replace the previous line.
            let is_line_start = self.is_complete || self.bytes.is_empty();
            if is_line_start && byte.is_ascii_whitespace() {
                continue;
            }

            if self.is_complete {
                self.is_complete = false;
                self.bytes.clear();
            }
            if self.bytes.len() < REASON_BYTES_MAX {
                self.bytes.push(byte);
            }
        }
    }

    fn text(&self) -> Option<String> {
        let text = String::from_utf8_lossy(self.bytes.trim_ascii_end()).replace('\t', " ");
        (!text.is_empty()).then(|| one_line(&text).into_owned())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn last_of(parts: &[&str]) -> Option<String> {
        let mut last_line = LastLine::default();
        parts
            .iter()
            .for_each(|part| last_line.push(part.as_bytes()));
        last_line.text()
    }

    #[test]
    fn the_reason_is_the_last_line_that_is_not_blank() {
        assert_eq!(
            last_of(&["first\n  no ", "disk \r\n", " \n\n"]).as_deref(),
            Some("no disk")
        );
        assert_eq!(
            last_of(&["10 %\r20 %\u{1b}"]).as_deref(),
            Some("20 %\u{fffd}")
        );
        assert_eq!(last_of(&[" \n"]), None);
        assert_eq!(
            last_of(&[&"x".repeat(9000)]),
            Some("x".repeat(REASON_BYTES_MAX))
        );
    }
}
