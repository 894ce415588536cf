//! `aklight backup` and `aklight restore`: copy all data of a host into one file, and back.
//!
//! The file is a gzipped tar archive, so that it can be inspected without AKLight. It contains the
//! brokers' directories below `--dir`, and the state files of the consumers ([`dirs`]). A broker that is
//! not part of a cluster may run while it is copied ([`pack`]). A backup is checked before it is
//! restored ([`unpack`]). Both commands report corrupt records and copy all others ([`integrity`]).
//! With `--cluster`, the backup is read from the running brokers instead ([`cluster`]).
//!
//! The directory `spool/` holds the records that producers could not send yet. It is not part of the
//! backup, and a restore does not change it. A producer sends these records as soon as a broker accepts
//! them.
//!
//! The cluster's secret and the key files are not part of the backup either, so a stolen backup gives no access to
//! the cluster. Users, their password hashes and the permissions of keys are in the metadata, and are restored.
#![expect(
    clippy::disallowed_methods,
    reason = "copies and restores real directories"
)]

mod cluster;
pub mod dirs;
mod integrity;
mod pack;
mod unpack;

use std::fs::{self, File};
use std::io::{self, BufWriter, IsTerminal, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use aklight_app::file_mode;
use aklight_app::settings::state_dir;
use aklight_auth::SECRET_FILE;
use aklight_cli_support::connect::block_on;
use aklight_cli_support::http::HttpArgs;
use aklight_cli_support::output::{Format, OutputArgs};
use aklight_common::clock::{Clock, SystemClock};
use aklight_verify::findings::Findings;
use anyhow::{Context, bail};
use clap::error::ErrorKind;
use clap::parser::ValueSource;
use clap::{Arg, ArgAction, ArgMatches, Args, Command, FromArgMatches};
use indicatif::ProgressBar;
use serde_json::json;

use self::pack::BackupSummary;
use self::unpack::RestoreSummary;
use crate::confirmation::ConfirmationArgs;
use crate::progress;

/// The file name that stands for standard input or output.
const STDIO: &str = "-";

/// The exit code of a backup or restore that has copied everything but corrupt data. restic uses the same code.
const EXIT_INCOMPLETE: u8 = 3;

#[derive(Debug, Args)]
pub struct BackupArgs {
    /// The file to write, a .tar.gz; an existing file is replaced; - for standard output
    #[arg(value_name = "FILE")]
    file: PathBuf,
    #[command(flatten)]
    source: BackupSource,
    #[command(flatten)]
    data: DataDirArgs,
    #[command(flatten)]
    http: HttpArgs,
    #[command(flatten)]
    output: OutputArgs,
}

/// The flag `--cluster`. It refuses the flags of the other kind of backup, but not their variables, which are set for
/// other commands too. clap's own conflicts do not make that difference.
#[derive(Debug)]
struct BackupSource {
    is_cluster: bool,
}

impl FromArgMatches for BackupSource {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let is_cluster = matches.get_flag("cluster");
        let is_given = |id: &&str| matches.value_source(id) == Some(ValueSource::CommandLine);
        let conflict = if is_cluster {
            is_given(&"dir").then(|| "--cluster reads from the brokers: omit --dir".to_owned())
        } else {
            let cluster_flag = ["brokers", "http", "context"].into_iter().find(is_given);
            cluster_flag.map(|flag| {
                format!("--{flag} needs --cluster: without it, the directories in --dir are copied")
            })
        };

        match conflict {
            Some(text) => Err(clap::Error::raw(ErrorKind::ArgumentConflict, text)),
            None => Ok(Self { is_cluster }),
        }
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}

impl Args for BackupSource {
    fn augment_args(command: Command) -> Command {
        command.arg(Arg::new("cluster").long("cluster").action(ArgAction::SetTrue).help(
            "Read all partitions from the running cluster at --brokers, instead of the directories in --dir. Such a backup can be restored as a cluster of any size",
        ))
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl BackupArgs {
    fn pack<W: Write>(&self, writer: W) -> anyhow::Result<(BackupSummary, W)> {
        if self.source.is_cluster {
            cluster::pack(&self.http, writer)
        } else {
            pack::pack(&self.data.dir, writer)
        }
    }
}

#[derive(Debug, Args)]
pub struct RestoreArgs {
    /// The file that `aklight backup` wrote; - for standard input
    #[arg(value_name = "FILE")]
    file: PathBuf,
    /// Delete the records that the directory holds now, after the backup has been checked
    #[arg(long)]
    replace: bool,
    /// Let the restored broker delete objects in the object store of the backed-up directory. Use it only if the
    /// original never runs again
    #[arg(long)]
    take_over_objects: bool,
    #[command(flatten)]
    confirmation: ConfirmationArgs,
    #[command(flatten)]
    output: OutputArgs,
    #[command(flatten)]
    data: DataDirArgs,
    #[command(flatten)]
    target: cluster::TargetArgs,
}

#[derive(Debug, Args)]
struct DataDirArgs {
    /// The directory of `aklight serve`, or the --data-dir of a broker [default: /var/lib/aklight for root,
    /// ~/.local/state/aklight for others]
    #[arg(long, env = "AKLIGHT_DIR", default_value_os_t = state_dir(), hide_default_value = true,
          value_name = "DIR")]
    dir: PathBuf,
}

pub fn backup(args: &BackupArgs) -> anyhow::Result<ExitCode> {
    let clock = SystemClock::new();
    file_mode::set_private_umask();
    let dir = &args.data.dir;
    let progress = progress::start("{spinner} {bytes} written  {elapsed}", 0)?;
    let is_stdout = args.file == Path::new(STDIO);
    let summary = if is_stdout {
        if io::stdout().is_terminal() {
            bail!("a backup is not text: write it to a file (aklight backup FILE), or into a pipe");
        }
        let writer = progress.wrap_write(BufWriter::new(io::stdout().lock()));
        let (summary, _) = args.pack(writer)?;
        summary
    } else {
        write_to_file(args, &progress)?
    };

    progress.finish_and_clear();
    let seconds = clock.monotonic_ms() as f64 / 1000.0;
    let BackupSummary {
        logs,
        bytes,
        missing,
    } = summary;

    // Printed to standard error, because the backup may go to standard output.
    let source = if args.source.is_cluster {
        "the cluster".to_owned()
    } else {
        dir.display().to_string()
    };
    anstream::eprintln!("{logs} logs of {source} copied in {seconds:.1} s: {bytes} bytes");
    anstream::eprintln!(
        "The backup holds no secret and no key. If the broker has a {SECRET_FILE}, keep a copy of it in a safe place."
    );

    // The parts of a cluster are checked while they are read.
    let brokers = if args.source.is_cluster {
        Vec::new()
    } else {
        dirs::broker_dirs(dir)?
    };
    let mut report = integrity::inspect(dir, &brokers)
        .context("the backup was written, but a restore would refuse it")?;
    for partition in missing {
        report.corruption.add(partition);
    }

    if args.output.output == Format::Json {
        let json = json!({ "logs": logs, "bytes": bytes, "seconds": seconds, "corruption": report.corruption.json() });
        if is_stdout {
            anstream::eprintln!("{json:#}")
        } else {
            args.output.print(&json, "")?
        }
    }

    let heading = if args.source.is_cluster {
        "The backup was written, but it lacks these partitions. A restore brings back everything else:"
    } else if report.has_corrupt_state {
        "The backup was written, but this data was already corrupt. It can be restored only into an empty directory:"
    } else {
        "The backup was written, but this data was already corrupt. A restore brings back everything else:"
    };
    Ok(report_corruption(&report.corruption, heading))
}

/// Prints the corruption under a heading, if there is any. Returns the exit code of the command.
fn report_corruption(corruption: &Findings, heading: &str) -> ExitCode {
    if corruption.count() == 0 {
        return ExitCode::SUCCESS;
    }
    anstream::eprintln!("{heading}");
    for line in corruption.lines() {
        anstream::eprintln!("  {line}");
    }
    ExitCode::from(EXIT_INCOMPLETE)
}

/// Writes a backup to a file. The file has a temporary name until it is complete and synced to the disk.
fn write_to_file(args: &BackupArgs, progress: &ProgressBar) -> anyhow::Result<BackupSummary> {
    let path = &args.file;
    if path.is_dir() {
        bail!(
            "{0} is a directory: name a file in it, as {0}/aklight.tar.gz",
            path.display()
        );
    }

    let mut temp_path = path.as_os_str().to_owned();
    temp_path.push(".unfinished");
    let write_error = || format!("{} cannot be written", path.display());
    let file = File::create(&temp_path).with_context(write_error)?;
    let written = args
        .pack(progress.wrap_write(BufWriter::new(&file)))
        .and_then(|(summary, mut buffer)| {
            buffer.flush().with_context(write_error)?;
            file.sync_all().with_context(write_error)?;
            fs::rename(&temp_path, path).with_context(write_error)?;
            Ok(summary)
        });
    if written.is_err() {
        // A failure to remove the unfinished file is ignored, because the error that stopped the backup is
        // reported instead.
        let _ = fs::remove_file(&temp_path);
    }
    written
}

pub fn restore(args: &RestoreArgs) -> anyhow::Result<ExitCode> {
    file_mode::set_private_umask();
    let dir = &args.data.dir;
    dirs::check_formats(dir)?;
    let file: Box<dyn io::Read> = if args.file == Path::new(STDIO) {
        Box::new(io::stdin().lock())
    } else {
        let open = File::open(&args.file);
        Box::new(open.with_context(|| format!("{} cannot be read", args.file.display()))?)
    };
    if args.replace {
        let prompt = format!("Replace all data in {} with the backup?", dir.display());
        block_on(args.confirmation.ask(async { Ok(prompt) }))?;
    }

    let progress = progress::start("{spinner} {bytes} read  {elapsed}", 0)?;
    let RestoreSummary {
        report,
        restored_access,
        reduced_streams,
    } = unpack::unpack(progress.wrap_read(file), args)?;
    progress.finish_and_clear();
    for name in reduced_streams {
        anstream::eprintln!(
            "The stream {name} had more replicas than there are brokers now, and gets the default number."
        );
    }

    let records = report.records;
    let logs = report.logs;
    let mut out: Box<dyn Write> = Box::new(anstream::stdout());
    if args.output.output == Format::Json {
        let json = json!({ "records": records, "logs": logs, "restored_access": restored_access, "corruption": report.corruption.json() });
        args.output.print(&json, "")?;
        out = Box::new(anstream::stderr());
    }

    writeln!(
        out,
        "restored {records} records in {logs} logs to {}: start AKLight again",
        dir.display()
    )?;

    let has_secret = |broker: &PathBuf| dir.join(broker).join(SECRET_FILE).exists();
    if !dirs::broker_dirs(dir)?.iter().all(has_secret) {
        writeln!(
            out,
            "A backup holds no {SECRET_FILE}. If the broker had one, put your copy back before the start. With \
             a new secret, passwords stay valid, but every client needs its key (`aklight keys show`) and the \
             certificate (`aklight secret ca`) again, and the secrets of stored channels must be entered again."
        )?;
    }

    if !restored_access.is_empty() {
        writeln!(
            out,
            "WARNING: users and keys are now as they were at the time of the backup. If you revoked any of the \
             following since then, run its command as soon as AKLight has started:"
        )?;
        for line in &restored_access {
            writeln!(out, "  {line}")?;
        }
    }

    let heading = if report.has_corrupt_state {
        "This data is corrupt in the backup. If the broker does not start, its error says what to do:"
    } else {
        "This data is corrupt in the backup, and is missing. Everything else was restored:"
    };
    Ok(report_corruption(&report.corruption, heading))
}
