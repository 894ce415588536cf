//! Finds the folders that a backup copies. A folder that contains `broker.json` holds the data of a broker.
//!
//! ```text
//! DIR/broker.json                 if DIR is the --data-dir of a broker
//! DIR/data/broker.json            if DIR is the --dir of `aklight serve`
//! DIR/data/broker1/broker.json …  if DIR is the --dir of `aklight up`
//! DIR/offsets/                    the read positions, alerts and mutes of consumers
//! ```

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use aklight_log::{Disk, RealDisk};
use aklight_store::data_dir::{IDENTITY, Identity};
use anyhow::Context;

/// The name of the folder in which consumers store their state.
pub const OFFSETS: &str = "offsets";

/// The maximum depth of a broker's folder below `--dir`.
const DEPTH_MAX: usize = 2;

/// Returns the paths of the brokers' folders, sorted and relative to `dir`.
pub fn brokers(dir: &Path) -> io::Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    look(dir, Path::new(""), DEPTH_MAX, &mut found)?;
    Ok(found)
}

fn look(dir: &Path, at: &Path, depth: usize, found: &mut Vec<PathBuf>) -> io::Result<()> {
    let here = dir.join(at);
    if here.join(IDENTITY).exists() {
        found.push(at.to_owned());
        return Ok(());
    }
    if depth == 0 {
        return Ok(());
    }
    for name in names(&here)? {
        let is_place = name == "data" || name.starts_with("broker");
        if is_place && here.join(&name).is_dir() {
            look(dir, &at.join(name), depth - 1, found)?;
        }
    }
    Ok(())
}

/// Reads the identity of the broker that owns the folder.
pub fn identity(folder: &Path) -> anyhow::Result<Identity> {
    let path = folder.join(IDENTITY);
    let text = fs::read(&path).with_context(|| format!("{} cannot be read", path.display()))?;
    serde_json::from_slice(&text).with_context(|| format!("{} is damaged", path.display()))
}

/// Whether a running broker uses the folder. Also false if this user may not open the lock file.
pub fn is_running(folder: &Path) -> bool {
    let lock = RealDisk.lock(&folder.join("lock"));
    lock.is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock)
}

/// Returns the sorted names of a folder's entries. Returns an empty list if the folder does not exist.
pub fn names(dir: &Path) -> io::Result<Vec<String>> {
    let entries = match fs::read_dir(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries?,
    };
    let names = entries.map(|entry| Ok(entry?.file_name().into_string().ok()));
    let mut names: Vec<_> = names.filter_map(io::Result::transpose).collect::<io::Result<_>>()?;
    names.sort();
    Ok(names)
}
