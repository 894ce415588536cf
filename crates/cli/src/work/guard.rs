//! The guard: a second process that kills the commands of a worker if the worker dies, for example by `kill -9`.
//!
//! The broker redelivers the messages of a dead worker to other workers, so its commands must not continue. The kernel
//! can kill the child of a dead process, but not the child's children, such as the programs that a shell script starts.
//!
//! The worker writes lines to the guard's standard input: `+ID` when a process group starts, and `-ID` once it has
//! killed the group, before the kernel can reuse the id. When the input ends, the guard kills the groups that are left.

use std::collections::BTreeSet;
use std::io::{self, BufRead, Write};
use std::process::{Child, Stdio};

use aklight_cli_support::child;
use aklight_common::queue::QueueName;
use nix::sys::signal::{SigSet, Signal, killpg};
use nix::unistd::Pid;

/// The worker's handle to the guard process.
pub struct ProcessGuard(Child);

impl ProcessGuard {
    /// Starts the guard process. `queue` only appears in the guard's arguments, so that `ps` shows it.
    pub fn start(queue: &QueueName) -> io::Result<Self> {
        let args = ["work", "--guard", &format!("guard-of-{queue}"), "--", "-"].map(str::to_owned);
        // The parent-death signal is the harmless SIGCONT, because the guard must outlive the worker.
        let mut command = child::command(&args, Signal::SIGCONT);
        command
            .env_clear()
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .spawn()
            .map(Self)
    }

    /// Notifies the guard that a process group has started.
    pub fn register(&self, group: Pid) {
        self.send(&format!("+{group}\n"));
    }

    /// Notifies the guard that a process group has ended.
    pub fn unregister(&self, group: Pid) {
        self.send(&format!("-{group}\n"));
    }

    fn send(&self, line: &str) {
        if let Some(mut input) = self.0.stdin.as_ref()
            && let Err(error) = input.write_all(line.as_bytes())
            && line.starts_with('+')
        {
            tracing::warn!(%error, "the guard has ended, so processes may outlive this worker: restart the worker");
        }
    }
}

impl Drop for ProcessGuard {
    fn drop(&mut self) {
        // `wait` closes the guard's input, which makes the guard exit. An error means that the guard has ended already.
        let _ = self.0.wait();
    }
}

/// Does the work of the guard, until the worker has ended.
pub fn run() -> nix::Result<()> {
    // The guard blocks these signals, because it must outlive the worker. A service manager may send them to all
    // processes of the service, and the worker does not end at once.
    SigSet::from_iter([Signal::SIGTERM, Signal::SIGINT, Signal::SIGHUP]).thread_block()?;
    let mut groups = BTreeSet::new();
    for line in io::stdin().lock().lines().map_while(Result::ok) {
        match line.parse::<i32>() {
            Ok(id @ 2..) => groups.insert(id),
            Ok(id) => groups.remove(&id.saturating_neg()),
            Err(_) => false,
        };
    }

    for group in groups {
        // An error means that the group has ended by itself.
        let _ = killpg(Pid::from_raw(group), Signal::SIGKILL);
    }
    Ok(())
}
