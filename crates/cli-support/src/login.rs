//! How a command logs in: with the flags of every client, or with the cluster's secret.
//!
//! The key `root` and the cluster's certificate authority are derived from the secret. On a broker's own host no
//! flag is needed: a command looks for the secret in the usual data directories. It uses such a secret only if a broker
//! at a loopback address presents a certificate that was issued from that secret. So the key `root` never reaches
//! another program, and a stale secret of another cluster is harmless.

use std::path::PathBuf;

use aklight_app::settings::{dir_from_env, state_dir};
use aklight_auth::{ClusterSecrets, ROOT, SECRET_FILE};
use aklight_client::{ClientConfig, ClientError, Login, LoginArgs, can_connect};
use aklight_common::boxed;
use anyhow::{Context, ensure};
use clap::Args;
use serde::{Deserialize, Serialize};
use tokio::net::lookup_host;

/// The advice that is shown to the user after a failed login.
pub const LOGIN_HINT: &str = "Give a key with --key-file FILE or AKLIGHT_KEY, and the cluster's certificate with \
--ca FILE; or give --cluster-secret-file FILE. On a broker's own host, no flag is needed if the secret is in the \
default data directory and you may read it.";

/// The flags with which a command logs in.
#[derive(Debug, Clone, Default, Args, Serialize, Deserialize)]
pub struct CommandLoginArgs {
    #[command(flatten)]
    #[serde(flatten)]
    client: LoginArgs,
    /// The cluster's secret, which gives the key root and the certificate authority [default: the secret of a broker on
    /// this host]
    #[arg(
        long,
        env = "AKLIGHT_CLUSTER_SECRET_FILE",
        value_name = "FILE",
        help_heading = "Login"
    )]
    cluster_secret_file: Option<PathBuf>,
}

impl CommandLoginArgs {
    /// Returns these flags, completed with those of a saved context.
    pub(crate) fn or(self, saved: Self) -> Self {
        if self.cluster_secret_file.is_some() {
            return self;
        }
        Self {
            client: self.client.or(saved.client),
            cluster_secret_file: saved.cluster_secret_file,
        }
    }

    /// Returns flags that are valid in any directory. Fails if one of their files does not exist.
    pub fn with_absolute_paths(mut self) -> anyhow::Result<Self> {
        for path in self.client.paths_mut().chain(&mut self.cluster_secret_file) {
            ensure!(path.exists(), "{} does not exist", path.display());
            *path = std::path::absolute(&path)?;
        }
        Ok(self)
    }

    /// Returns the login for the brokers at these addresses. `--key` and `--ca` take precedence over a secret.
    #[boxed]
    pub async fn resolve(&self, addresses: &[String]) -> anyhow::Result<Login> {
        let explicit = self.client.login();
        match self.secrets()? {
            Some(secrets) => Ok(with_secret(explicit, &secrets)),
            None if explicit.is_empty() => {
                Ok(from_local_secret(addresses).await.unwrap_or(explicit))
            }
            None => Ok(explicit),
        }
    }

    /// Returns the secrets that `--cluster-secret-file` names, if the flag is given.
    pub fn secrets(&self) -> anyhow::Result<Option<ClusterSecrets>> {
        let Some(file) = &self.cluster_secret_file else {
            return Ok(None);
        };
        let missing = || format!("--cluster-secret-file {} does not exist", file.display());
        ClusterSecrets::read(file)?.with_context(missing).map(Some)
    }
}

fn with_secret(login: Login, secrets: &ClusterSecrets) -> Login {
    login
        .or_key(secrets.key(ROOT, 0))
        .or_ca_pem(secrets.ca_certificates_pem())
}

/// Derives a login from a cluster secret that is stored on this host. Returns `None` unless all `addresses` are
/// loopback addresses and one of these brokers uses that secret.
async fn from_local_secret(addresses: &[String]) -> Option<Login> {
    let local_secrets = find_secrets().ok()?;
    for address in addresses {
        let mut resolved = lookup_host(address).await.ok()?;
        if !resolved.all(|socket_address| socket_address.ip().is_loopback()) {
            return None;
        }
    }

    for address in addresses {
        for (file, secrets) in &local_secrets {
            let login = with_secret(Login::default(), secrets);
            let config = ClientConfig {
                login,
                ..ClientConfig::new(Vec::new(), ROOT)
            };
            if can_connect(&config, address).await {
                tracing::debug!(file = %file.display(), "logging in with the cluster's secret");
                return Some(config.login);
            }
        }
    }
    None
}

/// Searches the default data directories of `broker`, `serve` and `up`, in this order, and returns each readable secret
/// with its path. If no file is found, the error names each file that was tried.
pub fn find_secrets() -> anyhow::Result<Vec<(PathBuf, ClusterSecrets)>> {
    let up_dir = dir_from_env("AKLIGHT_UP_DIR").unwrap_or_else(|| state_dir().join("up"));
    let dirs = [
        dir_from_env("AKLIGHT_DATA_DIR"),
        dir_from_env("AKLIGHT_DIR").map(|dir| dir.join("data")),
        Some(state_dir().join("data")),
        Some(up_dir),
    ];
    let mut files: Vec<_> = dirs
        .iter()
        .flatten()
        .map(|dir| dir.join(SECRET_FILE))
        .collect();
    files.dedup();

    let mut local_secrets = Vec::new();
    let mut tried = Vec::new();
    for file in files {
        match ClusterSecrets::read(&file) {
            Ok(Some(secrets)) => local_secrets.push((file, secrets)),
            Ok(None) => tried.push(format!("{} does not exist", file.display())),
            Err(error) => tried.push(error.to_string()),
        }
    }

    ensure!(
        !local_secrets.is_empty(),
        "no secret was found ({}): name it with --cluster-secret-file",
        tried.join("; ")
    );
    Ok(local_secrets)
}

/// Whether a command has failed because it could not log in. Such an error is not retryable.
pub fn is_login_error(error: &anyhow::Error) -> bool {
    matches!(error.downcast_ref(), Some(ClientError::Login { .. }))
}
