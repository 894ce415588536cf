//! Exchanges a join token for the key of this host, and keeps the key in the spool directory.
//!
//! The token usually stays in the producer's settings. The saved key is used as long as the token is the same, and
//! another token replaces it.
#![expect(clippy::disallowed_methods, reason = "the file of the key")]

use std::fs;
use std::io::{self, Write as _};
use std::path::Path;

use aklight_app::atomic_file;
use aklight_client::{Client, ClientConfig, Login};
use aklight_protocol::api::JoinToken;
use anyhow::Context;
use nix::sys::wait::waitpid;
use tracing::info;

use crate::collector::fork_process;

/// The file has a checksum of the token on its first line, and the key on its second.
const KEY_FILE: &str = "join.key";

/// Returns the login of the host that the token names.
///
/// # Errors
/// When no broker accepts the token, or the key cannot be saved.
pub(crate) fn login(token: &JoinToken, brokers: &[String], dir: &Path) -> anyhow::Result<Login> {
    let login = Login::from_ca_fingerprints(token.ca_fingerprints.clone());
    let path = dir.join(KEY_FILE);
    let checksum = format!("{:08x}\n", crc32c::crc32c(token.code.as_bytes()));
    let saved = fs::read_to_string(&path).unwrap_or_default();
    if let Some(key) = read_key(&saved, &checksum) {
        return Ok(login.or_key(key));
    }

    // The token works once, so it is not used before it is known that the key can be saved. An empty file would
    // fit on a full disk.
    save(dir, &format!("{}\n", saved.trim_end()))?;
    let config = ClientConfig {
        login: login.clone(),
        ..ClientConfig::new(brokers.to_vec(), &token.host)
    };
    let join = || -> anyhow::Result<()> {
        let key = new_runtime()?.block_on(Client::join(config, &token.credential()))?;
        save(dir, &format!("{checksum}{key}\n"))
    };

    // A runtime leaves descriptors in global state, which collectors would inherit. So a child process has it.
    let (reader, mut writer) = io::pipe()?;
    let child = fork_process(move || {
        if let Err(error) = join()
            && write!(writer, "{error:#}").is_err()
        {
            return 1;
        }
        0
    })?;
    let error = io::read_to_string(reader)?;
    waitpid(child, None)?;

    let key = read_key(&fs::read_to_string(&path)?, &checksum)
        .with_context(|| format!("cannot join the cluster: {error}"))?;
    info!(
        "joined the cluster as {}; the key is in {}",
        token.host,
        path.display()
    );
    Ok(login.or_key(key))
}

/// Logs in to a broker. The process must not fork afterwards.
///
/// # Errors
/// When no broker responds, or the key is refused.
pub(crate) fn check_login(config: ClientConfig) -> anyhow::Result<()> {
    new_runtime()?.block_on(Client::connect(config))?;
    Ok(())
}

fn new_runtime() -> io::Result<tokio::runtime::Runtime> {
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
}

/// Replaces the key file in a directory.
fn save(dir: &Path, text: &str) -> anyhow::Result<()> {
    let path = dir.join(KEY_FILE);
    let written = fs::create_dir_all(dir).and_then(|()| atomic_file::write(&path, text.as_bytes()));
    written.with_context(|| {
        format!(
            "{} cannot be written: free some disk space, or name a writable --spool-dir",
            path.display()
        )
    })
}

/// Returns the key in the text of the key file, if it was saved for the token with this checksum.
fn read_key(text: &str, checksum: &str) -> Option<String> {
    text.strip_prefix(checksum).map(|key| key.trim().to_owned())
}
