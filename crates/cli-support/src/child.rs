//! Starts this same program as a child process that does not outlive its parent. The commands `up`,
//! `chaos` and `work` use this module.
//!
//! The child has its own process group, so that Ctrl-C in the terminal reaches only the parent. The kernel sends
//! the child a signal if the parent dies unexpectedly. For the kernel, the parent is the *thread* that started the
//! child, so start children from the main thread.
#![expect(clippy::disallowed_methods, reason = "finds programs in PATH")]

use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use nix::errno::Errno;
use nix::sys::prctl::set_pdeathsig;
use nix::sys::signal::{SigSet, Signal};
use nix::unistd::{getpid, getppid};

/// Returns a command that starts this program. The kernel sends the child the signal `parent_death_signal` when the
/// parent dies.
pub fn command(args: &[String], parent_death_signal: Signal) -> Command {
    // Starts the program that is running now, even if its file has since been replaced by a newer build.
    let mut command = command_for(Path::new("/proc/self/exe"), args, parent_death_signal);
    command.arg0("aklight");
    command
}

/// Does the same as [`command`] for another program of AKLight.
pub fn command_for(program: &Path, args: &[String], parent_death_signal: Signal) -> Command {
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
    set_parent_death_signal(&mut command, parent_death_signal);
    command
}

/// Returns the path of another program of AKLight: next to this program, in the source tree's build of
/// `aklight-jobs`, or in `PATH`.
pub fn find_program(name: &str) -> Option<PathBuf> {
    let mut dirs: Vec<PathBuf> = Vec::new();
    if let Ok(exe) = std::env::current_exe()
        && let Some(exe_dir) = exe.parent()
    {
        let relative_dirs = [
            "",
            "../../crates/jobs/target/release",
            "../../crates/jobs/target/debug",
        ];
        dirs.extend(relative_dirs.map(|dir| exe_dir.join(dir)));
    }
    let path = std::env::var_os("PATH").unwrap_or_default();
    dirs.extend(std::env::split_paths(&path));

    dirs.iter()
        .map(|dir| dir.join(name))
        .find(|file| file.is_file())
}

/// Configures `command` so that the kernel sends its process the signal `parent_death_signal` when this process dies.
pub fn set_parent_death_signal(command: &mut Command, parent_death_signal: Signal) {
    let parent = getpid();
    let before_exec = move || {
        set_pdeathsig(parent_death_signal)?;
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
