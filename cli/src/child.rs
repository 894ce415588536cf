//! Starts this same program as a child process that does not outlive its parent. The commands `up`,
//! `chaos` and `work` use this module.
//!
//! The child is in a process group of its own, so that Ctrl-C in the terminal reaches only the parent. The kernel sends
//! the child a signal if the parent dies unexpectedly. For the kernel, the parent is the *thread* that started the
//! child, so start children from the main thread.

use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Stdio};

use nix::errno::Errno;
use nix::sys::prctl::set_pdeathsig;
use nix::sys::signal::{SigSet, Signal};
use nix::unistd::{getpid, getppid};

/// Returns a command that starts this program. The kernel sends the child the signal `on_our_death` when the parent
/// dies.
pub fn command(args: &[String], on_our_death: Signal) -> Command {
    // Starts the program that is running now, even if its file has since been replaced by a newer build.
    let mut command = command_of(Path::new("/proc/self/exe"), args, on_our_death);
    command.arg0("aklight");
    command
}

/// Does the same as [`command`] for another program of AKLight.
pub fn command_of(program: &Path, args: &[String], on_our_death: Signal) -> Command {
    let mut command = Command::new(program);
    command
        .args(args)
        // The settings file of the parent does not apply to the child.
        .env_remove("AKLIGHT_CONFIG")
        // The child does not inherit the user's credentials, because they are not meant for the brokers that the parent
        // starts.
        .env_remove("AKLIGHT_KEY")
        .env_remove("AKLIGHT_KEY_FILE")
        .env_remove("AKLIGHT_CA")
        .stdin(Stdio::null())
        .process_group(0);
    tie(&mut command, on_our_death);
    command
}

/// Configures `command` so that the kernel sends its process the signal `on_our_death` when this process dies.
pub fn tie(command: &mut Command, on_our_death: Signal) {
    let parent = getpid();
    let before_exec = move || {
        set_pdeathsig(on_our_death)?;
        // If the parent died before the call of `set_pdeathsig`, the kernel will never send the signal.
        if getppid() != parent {
            return Err(Errno::ESRCH.into());
        }
        // Unblocks all signals, so that the child receives them in the usual way. The parent may have blocked
        // them in order to read them from a file descriptor.
        SigSet::empty().thread_set_mask()?;
        Ok(())
    };
    // SAFETY: between fork and exec the closure makes system calls only: it takes no lock and
    // allocates nothing, so it is safe whatever the process did before.
    #[expect(unsafe_code, reason = "the death signal can be set only there")]
    unsafe {
        command.pre_exec(before_exec);
    }
}
