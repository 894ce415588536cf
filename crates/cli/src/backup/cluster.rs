//! The backup of a running cluster, which is read over HTTP, and its restore as a broker of a new cluster.

use std::io::{self, Read, Write};
use std::path::Path;
use std::sync::Arc;

use aklight_cli_support::http::HttpArgs;
use aklight_common::BrokerId;
use aklight_common::clock::SystemClock;
use aklight_log::RealDisk;
use aklight_store::backup::{BackupRequest, ClusterRestore, copy_cluster};
use aklight_store::transport::Peer;
use anyhow::bail;
use clap::Args;
use flate2::Compression;
use flate2::write::GzEncoder;
use tar::{Builder, Entry, Header};

use super::pack::BackupSummary;

/// The cluster that a backup is restored as.
#[derive(Debug, Args)]
#[command(next_help_heading = "For the backup of a cluster")]
pub struct TargetArgs {
    /// The id of the broker that uses --dir as its --data-dir [default: --dir is that of `aklight serve`]
    #[arg(long, value_name = "N")]
    node_id: Option<u64>,
    /// All brokers of the new cluster, as in their --peers. Restore on each of them with the same list before you start
    /// any [default: a single broker]
    #[arg(long, value_name = "ID@ADDR,…", requires = "node_id")]
    peers: Option<String>,
}

impl TargetArgs {
    pub const fn is_given(&self) -> bool {
        self.node_id.is_some()
    }

    fn resolve(&self) -> anyhow::Result<(BrokerId, Vec<Peer>)> {
        let id = BrokerId(self.node_id.unwrap_or(1));
        if id.0 == 0 {
            bail!("--node-id must be at least 1");
        }

        let peers = match &self.peers {
            Some(text) => {
                aklight_broker::config::parse_peers(text, id).map_err(anyhow::Error::msg)?
            }
            None => vec![Peer {
                id,
                address: String::new(),
            }],
        };
        Ok((id, peers))
    }
}

/// Writes a backup of the cluster to the writer, and returns the writer.
pub fn pack<W: Write>(http: &HttpArgs, writer: W) -> anyhow::Result<(BackupSummary, W)> {
    let mut archive = Builder::new(GzEncoder::new(writer, Compression::fast()));
    let mut bytes = 0;
    let write = |name: &str, part: &[u8]| {
        let mut header = Header::new_gnu();
        header.set_mode(0o600);
        header.set_size(part.len() as u64);
        bytes += part.len() as u64;
        archive.append_data(&mut header, name, part)
    };
    let report = super::block_on(async {
        let http = http.any_broker();
        let fetch = async |request: &BackupRequest| {
            let part = http.call(|admin| admin.backup_part(request)).await;
            part.map(Into::into).map_err(|error| {
                // A partition is tried for minutes, and the user may want to start its brokers meanwhile.
                anstream::eprintln!("warning: a request has failed: {error:#}");
                io::Error::other(format!("{error:#}"))
            })
        };
        Ok(copy_cluster(fetch, write, SystemClock::shared().wall_us()).await?)
    })?;

    let mut writer = archive.into_inner().and_then(GzEncoder::finish)?;
    writer.flush()?;
    let summary = BackupSummary {
        logs: report.partitions + 1,
        bytes,
        missing: report.missing,
    };
    Ok((summary, writer))
}

/// Writes the data directory of one broker to `dir`.
pub fn unpack<'a, R: Read + 'a>(
    entries: impl Iterator<Item = io::Result<Entry<'a, R>>>,
    dir: &Path,
    target: &TargetArgs,
) -> anyhow::Result<ClusterRestore> {
    let (broker, peers) = target.resolve()?;
    let mut restore = ClusterRestore::new(
        RealDisk::shared(),
        Arc::new(SystemClock::new()),
        dir,
        broker,
        peers,
    );
    for entry in entries {
        let mut entry = entry?;
        let mut bytes = Vec::new();
        entry.read_to_end(&mut bytes)?;
        restore.add(&entry.path()?.to_string_lossy(), &bytes)?;
    }

    if !restore.is_complete {
        bail!("it is incomplete");
    }
    Ok(restore)
}
