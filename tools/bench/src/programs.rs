//! Finds the programs of the measured systems on this host.

use std::env::{split_paths, var_os};
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};

/// Returns the path of a program. Searches `PATH` and the directories for system administration programs (`sbin`).
pub fn find_in_path(name: &str) -> Option<PathBuf> {
    split_paths(&var_os("PATH").unwrap_or_default())
        .chain([PathBuf::from("/usr/sbin"), PathBuf::from("/usr/local/sbin")])
        .map(|dir| dir.join(name))
        .find(|program| program.is_file())
}

/// Returns the version that a program prints, in one line.
pub fn version(program: &Path) -> Option<String> {
    // RabbitMQ's version is taken from the name of its directory, because running its script would start a server.
    if program.ends_with("rabbitmq-server") {
        let script = program.canonicalize().ok()?;
        return Some(
            script
                .ancestors()
                .nth(2)?
                .file_name()?
                .to_string_lossy()
                .into_owned(),
        );
    }

    // Mosquitto and collectd print their version only in their help. Mosquitto prints it first and exits with an error;
    // collectd prints it near the end.
    let version_in_help = program.ends_with("mosquitto") || program.ends_with("collectd");
    let flag = if version_in_help {
        "-h"
    } else if program.ends_with("netdata") {
        "-v"
    } else {
        "--version"
    };
    let output = Command::new(program).arg(flag).output().ok()?;
    let text = String::from_utf8_lossy(&output.stdout);
    let mut lines = text.lines();
    let line = if program.ends_with("collectd") {
        lines.find(|line| line.starts_with("collectd "))
    } else {
        lines.next()
    };
    Some(line?.trim().to_owned())
}

/// Returns the path of the `aklight` program to measure. This is `path` if it is set. Otherwise it is the
/// optimized build of this repository, which is built now if it is missing. The path is absolute, because
/// servers are started in directories of their own.
///
/// # Errors
/// When the given program does not exist, or the build fails.
pub fn aklight(path: Option<&Path>) -> Result<PathBuf> {
    if let Some(path) = path {
        return path
            .canonicalize()
            .with_context(|| format!("looking for {}", path.display()));
    }

    let workspace = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let target = var_os("CARGO_TARGET_DIR")
        .map_or_else(|| workspace.join("target"), |target| workspace.join(target));
    let program = target.join("release/aklight");
    if !program.is_file() {
        let built = Command::new("cargo")
            .args(["build", "--release", "--package", "aklight"])
            .current_dir(&workspace)
            .status()
            .context("starting cargo to build aklight (or give a program: --aklight PATH)")?;
        ensure!(built.success(), "aklight does not build");
    }

    program
        .canonicalize()
        .with_context(|| format!("looking for {}", program.display()))
}
