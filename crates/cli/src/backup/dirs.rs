//! Finds the directories that a backup copies. A directory with `broker.json` or a log holds the data of a broker.
//!
//! ```text
//! DIR/broker.json                 if DIR is the --data-dir of a broker
//! DIR/data/broker.json            if DIR is the --dir of `aklight serve`
//! DIR/data/broker1/broker.json …  if DIR is the --dir of `aklight up`
//! DIR/offsets/                    the offsets, alerts and silences of consumers
//! ```

use std::path::{Path, PathBuf};
use std::{fs, io};

use aklight_log::{Disk, RealDisk};
use aklight_store::data_dir::{BrokerIdentity, IDENTITY_FILE, check_format, is_data_entry};
use anyhow::Context;

/// The name of the directory in which consumers store their state.
pub const OFFSETS_DIR: &str = "offsets";

/// The maximum depth of a broker's directory below `--dir`.
const DEPTH_MAX: usize = 2;

/// Returns the paths of the brokers' directories, sorted and relative to `dir`.
pub fn broker_dirs(dir: &Path) -> io::Result<Vec<PathBuf>> {
    let mut brokers = Vec::new();
    find_brokers(dir, Path::new(""), DEPTH_MAX, &mut brokers)?;
    Ok(brokers)
}

/// Checks that this release reads the directories of all brokers in `dir`. Nothing is written.
pub fn check_formats(dir: &Path) -> anyhow::Result<()> {
    let brokers = broker_dirs(dir).with_context(|| format!("{} cannot be read", dir.display()))?;
    for broker in brokers {
        check_format(&RealDisk, &dir.join(broker))?;
    }
    Ok(())
}

fn find_brokers(
    dir: &Path,
    relative: &Path,
    depth: usize,
    brokers: &mut Vec<PathBuf>,
) -> io::Result<()> {
    let current = dir.join(relative);
    let names = entry_names(&current)?;
    if names.iter().any(|name| is_data_entry(name)) {
        brokers.push(relative.to_owned());
        return Ok(());
    }
    if depth == 0 {
        return Ok(());
    }

    for name in names {
        let is_candidate = name == "data" || name.starts_with("broker");
        if is_candidate && current.join(&name).is_dir() {
            find_brokers(dir, &relative.join(name), depth - 1, brokers)?;
        }
    }
    Ok(())
}

/// Reads the identity of the broker that owns the directory.
pub fn read_identity(dir: &Path) -> anyhow::Result<BrokerIdentity> {
    let path = dir.join(IDENTITY_FILE);
    let text = fs::read(&path).with_context(|| format!("{} cannot be read", path.display()))?;
    serde_json::from_slice(&text).with_context(|| format!("{} is corrupt", path.display()))
}

/// Whether a running broker uses the directory. Also false if this user may not open the lock file.
pub fn is_running(dir: &Path) -> bool {
    let lock = RealDisk.lock(&dir.join("lock"));
    lock.is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock)
}

/// Returns the sorted names of a directory's entries. Returns an empty list if the directory does not exist.
pub fn entry_names(dir: &Path) -> io::Result<Vec<String>> {
    let entries = match fs::read_dir(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries?,
    };

    let mut names = Vec::new();
    for entry in entries {
        if let Ok(name) = entry?.file_name().into_string() {
            names.push(name);
        }
    }
    names.sort();
    Ok(names)
}
