//! Finds the program `aklight-jobs`, and runs a job in it when no jobs server does.
//!
//! That program contains the SQL engine. It is not part of `aklight`, because it is several times as large. It gets the
//! job and the user's login through a pipe, so the key never appears in a command line or an environment.

use std::io::Write;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use aklight_client::job_journal::LocalJobInput;
use anyhow::{Context, ensure};
use clap::Args;
use nix::sys::signal::Signal;

use crate::child;

const PROGRAM_NAME: &str = "aklight-jobs";

/// The flag that names the program.
#[derive(Debug, Clone, Args)]
pub struct JobsExecutableArgs {
    /// The program aklight-jobs [default: the one next to this program, or in PATH]
    #[arg(long, env = "AKLIGHT_JOBS_PROGRAM", value_name = "FILE")]
    pub jobs_program: Option<PathBuf>,
}

impl JobsExecutableArgs {
    /// Returns the path of `aklight-jobs`. If the program is not found, the error says how to install it.
    pub fn find(&self) -> anyhow::Result<PathBuf> {
        if let Some(path) = &self.jobs_program {
            ensure!(
                path.is_file(),
                "--jobs-program {} does not exist",
                path.display()
            );
            return Ok(std::path::absolute(path)?);
        }
        child::find_program(PROGRAM_NAME).with_context(|| {
            // Docker and Podman create these files.
            let markers = ["/.dockerenv", "/run/.containerenv"];
            let is_container = markers.iter().any(|marker| Path::new(marker).exists());
            let hint = if is_container {
                "This container does not include it. Start a jobs server with the Compose profile `jobs`: add \
                 `--profile jobs` before `up` in your `docker compose` command. Or name the program with \
                 --jobs-program"
            } else {
                "Install it with `cargo install --locked --path crates/jobs` in AKLight's source tree, or name it with \
                 --jobs-program"
            };
            format!(
                "SQL and jobs need a jobs server, or the program aklight-jobs next to this program or in PATH. {hint}"
            )
        })
    }
}

/// Returns the directory against which the user's relative paths are resolved.
pub fn current_dir() -> anyhow::Result<PathBuf> {
    std::env::current_dir().context("the current directory cannot be read")
}

/// A process that runs one job. It is killed when this value is dropped.
pub struct LocalJobProcess(pub Child);

impl LocalJobProcess {
    /// Starts the process. If the job is a query, the process writes its result to `output`.
    pub fn start(
        program: &JobsExecutableArgs,
        job: &LocalJobInput,
        output: Stdio,
    ) -> anyhow::Result<Self> {
        let program = program.find()?;
        let mut command = Command::new(&program);
        command
            .arg("beside")
            .env_remove("AKLIGHT_CONFIG")
            .stdin(Stdio::piped())
            .stdout(output);
        if job.command.is_some() {
            // Ctrl-C must reach only this process, which then records that the job was stopped.
            command.process_group(0);
        }

        child::set_parent_death_signal(&mut command, Signal::SIGKILL);
        let start_error = || format!("{} cannot be started", program.display());
        let mut runner = Self(command.spawn().with_context(start_error)?);
        let mut input = runner.0.stdin.take().with_context(start_error)?;
        input
            .write_all(&serde_json::to_vec(job)?)
            .with_context(start_error)?;
        Ok(runner)
    }
}

impl Drop for LocalJobProcess {
    fn drop(&mut self) {
        // The two calls below fail only if the process has already exited.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}
