//! `aklight secret`: creates and replaces the file of the cluster's secret, and prints what is derived from it.
//! No broker is contacted.
//!
//! A secret is replaced in three steps, so that every broker accepts the new one before any broker uses it:
//!
//! ```text
//! [old] ─ add ─▶ [old, new] ─ use new ─▶ [new, old] ─ remove old ─▶ [new]
//! ```
//!
//! The file does not show which of two secrets is the newer one. So the later steps name a secret by its public id, and
//! a step that is repeated or left out cannot remove the secret in use.

use std::path::{Path, PathBuf};

use aklight_auth::{ClusterSecrets, ROOT};
use aklight_cli_support::login::find_secrets;
use aklight_cli_support::output::OutputArgs;
use anyhow::{Context, bail, ensure};
use clap::{Args, Subcommand};

use crate::client_keys::{self, ClientKeyDir};

const EXAMPLES: &str = "\
Examples:
  aklight secret new cluster.secret     then copy the file to every broker
  aklight secret ca > ca.pem            for the --ca of clients
  aklight secret add                    begins to replace the secret, and prints the next steps";

/// The instructions that are printed after each change of the secret's file.
const COPY_INSTRUCTIONS: &str =
    "Copy the file to every other broker. Brokers read it within two seconds, without a restart.";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct SecretArgs {
    #[command(subcommand)]
    command: SecretCommand,
    #[command(flatten)]
    output: OutputArgs,
}

#[derive(Debug, Subcommand)]
enum SecretCommand {
    /// Create a file with a new secret; an existing file is never replaced
    New {
        /// The file to create
        file: PathBuf,
    },
    /// Print the certificates by which clients recognize the brokers, for --ca; they are not secret
    Ca(SecretFileArgs),
    /// Print the key root, which may do everything
    RootKey(SecretFileArgs),
    /// Replace the secret, step 1 of 3: add a new secret, which brokers accept but do not use yet
    Add(SecretFileArgs),
    /// Replace the secret, step 2 of 3: use the new secret; the old one is still accepted
    Use(SecretIdArgs),
    /// Replace the secret, step 3 of 3: remove the old secret
    Remove(SecretIdArgs),
    /// Create the secret if it is missing, and write the keys producer and consumer and the certificates for clients
    ///
    /// The files are DIR/producer/producer.key, DIR/consumer/consumer.key, and a ca.pem next to each. Run the command
    /// again after each change of the secret. It never replaces a key that it has not written itself. After `aklight
    /// keys renew producer`, a broker with --client-keys-dir writes the new key into the file; without that flag, do it
    /// yourself.
    ClientKeys {
        /// The directory for the clients' files
        dir: PathBuf,
        /// The file of the secret
        #[arg(long, env = "AKLIGHT_CLUSTER_SECRET_FILE", value_name = "FILE")]
        cluster_secret_file: PathBuf,
    },
}

#[derive(Debug, Args)]
struct SecretFileArgs {
    /// The file of the secret [default: that of a broker on this host]
    #[arg(long, env = "AKLIGHT_CLUSTER_SECRET_FILE", value_name = "FILE")]
    cluster_secret_file: Option<PathBuf>,
}

#[derive(Debug, Args)]
struct SecretIdArgs {
    /// The id of the secret, as printed by the previous step
    #[arg(allow_hyphen_values = true)]
    id: String,
    #[command(flatten)]
    file: SecretFileArgs,
}

pub fn run(args: &SecretArgs) -> anyhow::Result<()> {
    let output = match &args.command {
        SecretCommand::New { file } => create(file)?,
        SecretCommand::Ca(file) => {
            let (_, secrets) = file.read()?;
            secrets.ca_certificates_pem()
        }
        SecretCommand::RootKey(file) => {
            let (_, secrets) = file.read()?;
            secrets.key(ROOT, 0)
        }
        SecretCommand::Add(file) => add(file)?,
        SecretCommand::Use(args) => activate(args)?,
        SecretCommand::Remove(args) => remove(args)?,
        SecretCommand::ClientKeys {
            dir,
            cluster_secret_file,
        } => {
            let secrets = ClusterSecrets::read_or_create(cluster_secret_file)?;
            let mut lines = ClientKeyDir(dir.clone()).write(&secrets, &[])?;
            lines.push(format!("The keys of the clients are in {}.", dir.display()));
            lines.join("\n")
        }
    };

    let field = match args.command {
        SecretCommand::Ca(_) => "ca",
        SecretCommand::RootKey(_) => "key",
        _ => "done",
    };
    args.output
        .print(&serde_json::json!({ field: output }), output.trim_end())
}

impl SecretFileArgs {
    fn read(&self) -> anyhow::Result<(PathBuf, ClusterSecrets)> {
        if let Some(file) = &self.cluster_secret_file {
            let missing = || {
                format!(
                    "{} does not exist: `aklight secret new` creates it",
                    file.display()
                )
            };
            let secrets = ClusterSecrets::read(file)?.with_context(missing)?;
            return Ok((file.clone(), secrets));
        }

        match <[_; 1]>::try_from(find_secrets()?) {
            Ok([(file, secrets)]) => {
                // The path is printed, because the file may belong to a different cluster than the user expects.
                eprintln!("using the secret in {}", file.display());
                Ok((file, secrets))
            }
            Err(candidates) => {
                let files: Vec<_> = candidates
                    .iter()
                    .map(|(file, _)| file.to_string_lossy())
                    .collect();
                bail!(
                    "there are several secrets ({}): name one with --cluster-secret-file",
                    files.join(", ")
                )
            }
        }
    }

    /// Returns the command that the user must type for the given step in replacing the secret.
    fn step_command(&self, step: &str, id: &str) -> String {
        let flag = match &self.cluster_secret_file {
            Some(file) => format!(" --cluster-secret-file {}", file.display()),
            None => String::new(),
        };
        format!("aklight secret {step} {id}{flag}")
    }
}

/// One secret, with its id and its line in the secret's file. This type has no `Debug`, so that a secret cannot reach a
/// log by accident.
struct SecretLine {
    id: String,
    text: String,
}

fn secret_lines(secrets: &ClusterSecrets) -> Vec<SecretLine> {
    let line = |(id, text): (&str, &str)| SecretLine {
        id: id.to_owned(),
        text: format!("{text}\n"),
    };
    secrets
        .ids()
        .zip(secrets.text().lines())
        .map(line)
        .collect()
}

fn write(file: &Path, lines: &[SecretLine]) -> anyhow::Result<()> {
    let text: String = lines.iter().map(|line| line.text.as_str()).collect();
    client_keys::replace(file, &text)
        .with_context(|| format!("{} cannot be written", file.display()))
}

/// Returns the index of the secret `id` in `lines`. The error does not repeat `id`, which may be a secret that was
/// pasted by mistake.
fn index_of(file: &Path, lines: &[SecretLine], id: &str) -> anyhow::Result<usize> {
    lines
        .iter()
        .position(|line| line.id == id)
        .with_context(|| {
            let ids: Vec<_> = lines.iter().map(|line| line.id.as_str()).collect();
            format!(
                "{} has no secret with this id: it has {}",
                file.display(),
                ids.join(" and ")
            )
        })
}

fn create(file: &Path) -> anyhow::Result<String> {
    ensure!(
        !file.exists(),
        "{} exists, and is not replaced: `aklight secret add` replaces the secret of a cluster",
        file.display()
    );
    ClusterSecrets::read_or_create(file)?;
    Ok(format!(
        "{} is created. Copy it to every broker with its mode 0600, and name it with --cluster-secret-file. Whoever \
         can read it may do everything. Backups do not contain it, so keep a copy.",
        file.display()
    ))
}

fn add(args: &SecretFileArgs) -> anyhow::Result<String> {
    let (file, secrets) = args.read()?;
    let mut entries = secret_lines(&secrets);
    if let [active, other] = &entries[..] {
        bail!(
            "{} already has two secrets, and {} is in use. Continue with `{}` if the other one is newer, \
             or else with `{}`",
            file.display(),
            active.id,
            args.step_command("use", &other.id),
            args.step_command("remove", &other.id)
        );
    }

    entries.extend(secret_lines(&ClusterSecrets::random()));
    write(&file, &entries)?;
    Ok(format!(
        "Step 1 of 3 is done: {} has a new secret, which is accepted but not used.\n\
         1. {COPY_INSTRUCTIONS}\n\
         2. Give every client with --ca the new output of `aklight secret ca`.\n\
         3. Run: {}",
        file.display(),
        args.step_command("use", &entries[1].id)
    ))
}

fn activate(SecretIdArgs { id, file: args }: &SecretIdArgs) -> anyhow::Result<String> {
    let (file, secrets) = args.read()?;
    let mut entries = secret_lines(&secrets);
    ensure!(
        entries.len() == 2,
        "{} has only one secret: `aklight secret add` adds one",
        file.display()
    );

    let index = index_of(&file, &entries, id)?;
    entries.swap(0, index);
    write(&file, &entries)?;
    Ok(format!(
        "Step 2 of 3 is done: the secret {id} in {} is used, and the other one is still accepted.\n\
         1. {COPY_INSTRUCTIONS}\n\
         2. Every key now has a new secret: give every client the output of `aklight keys show ID`.\n\
         3. Run: {}",
        file.display(),
        args.step_command("remove", &entries[1].id)
    ))
}

fn remove(SecretIdArgs { id, file: args }: &SecretIdArgs) -> anyhow::Result<String> {
    let (file, secrets) = args.read()?;
    let entries = secret_lines(&secrets);
    ensure!(
        index_of(&file, &entries, id)? != 0,
        "the secret {id} is in use, and is not removed: `aklight secret use` must activate another one first"
    );
    write(&file, &entries[..1])?;
    Ok(format!(
        "Step 3 of 3 is done: the secret {id} is removed from {}. Its keys, links and sessions are refused. Passwords \
         stay valid.\n\
         1. {COPY_INSTRUCTIONS}\n\
         2. Give every client with --ca the new output of `aklight secret ca`, which lacks the old certificate.\n\
         3. Replace the copy of the file that you keep.",
        file.display()
    ))
}
