//! Finds the corruption in the directories of brokers, and the credentials that a restore makes valid again.
//!
//! A broker skips corrupt records, so such corruption does not prevent a backup or a restore. Both commands report it.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use aklight_auth::{AccountDirectory, AccountKind, RestoredAccess};
use aklight_common::clock::{Clock, SystemClock};
use aklight_log::{LogProblemKind, RealDisk};
use aklight_store::data_dir::METADATA_DIR;
use aklight_verify::findings::Findings;
use aklight_verify::log_check::{list_logs, missing_logs, read_inventory, verify_log};
use anyhow::Context;

/// The result of reading all logs of some brokers.
#[derive(Debug, Default)]
pub struct IntegrityReport {
    pub logs: u64,
    /// The number of intact records.
    pub records: u64,
    /// The corruption. Paths are relative to the inspected directory.
    pub corruption: Findings,
    /// Whether anything other than log entries, `.base` files and blocks is corrupt. A broker may then refuse to start.
    pub has_corrupt_state: bool,
}

/// Reads all logs of the brokers, whose directories are relative to `dir`. The brokers may be running.
pub fn inspect(dir: &Path, brokers: &[PathBuf]) -> anyhow::Result<IntegrityReport> {
    use LogProblemKind::{Corrupt, Missing, MissingTail};

    let mut report = IntegrityReport::default();
    for broker in brokers {
        let broker_dir = dir.join(broker);
        super::dirs::read_identity(&broker_dir)?;
        for name in missing_logs(&broker_dir) {
            report.has_corrupt_state = true;
            report
                .corruption
                .add(format!("{} is missing", broker.join(name).display()));
        }

        for (_, log) in list_logs(&broker_dir, &read_inventory(&broker_dir))? {
            let Some((verified, base)) = verify_log(&log)? else {
                continue;
            };
            report.logs += 1;
            report.records += verified.records + base.records;
            for (file, problem) in &base.problems {
                let file = file.strip_prefix(dir).unwrap_or(file);
                report
                    .corruption
                    .add(format!("{} {problem}", file.display()));
            }

            for mut problem in verified.problems {
                problem.file = problem
                    .file
                    .strip_prefix(dir)
                    .unwrap_or(&problem.file)
                    .to_owned();
                if !matches!(problem.kind, Corrupt | Missing | MissingTail) {
                    report.has_corrupt_state = true;
                }
                report.corruption.add(problem.to_string());
            }
        }
    }
    Ok(report)
}

/// Reads the accounts in the directory of a broker that is not running.
pub fn read_accounts(broker: &Path) -> anyhow::Result<AccountDirectory> {
    let log = broker.join(METADATA_DIR);
    aklight_store::read_accounts(&RealDisk, &log, Arc::new(SystemClock::new()))
        .context("the users and keys cannot be read from metadata.log")
}

/// Returns one line for each credential that is valid in `restored` and not in the broker's directory `replaced`, with
/// the command that revokes it.
pub fn restored_access(restored: &AccountDirectory, replaced: &Path) -> BTreeSet<String> {
    // If the directory is new or corrupt, nothing is known about revocations, and every account is listed.
    let replaced = read_accounts(replaced).unwrap_or_default();
    let restored_access =
        restored.restored_access(&replaced, SystemClock::new().wall_us() / 1_000_000);
    restored_access
        .into_iter()
        .map(|(name, access)| describe_access(&name, access))
        .collect()
}

/// Describes a credential that is valid again, with the command that revokes it.
fn describe_access(name: &str, access: RestoredAccess) -> String {
    let (kind, change, command) = match access {
        RestoredAccess::Account(kind) => (kind, "exists", "remove"),
        RestoredAccess::Secret => (AccountKind::Key, "has its earlier secret", "renew"),
        RestoredAccess::Password => (AccountKind::User, "has the earlier password", "password"),
        RestoredAccess::Sessions => (
            AccountKind::User,
            "has earlier sessions or tokens",
            "logout",
        ),
        RestoredAccess::Permissions(kind) => (kind, "has the earlier permissions", "set"),
    };
    let kind = kind.name();
    let flags = if matches!(access, RestoredAccess::Permissions(_)) {
        " --role …"
    } else {
        ""
    };
    format!("the {kind} {name} {change}: aklight {kind}s {command} {name}{flags}")
}
