//! Finds the credentials and permissions that become valid again when a backup replaces the accounts of a cluster.

use crate::account::{Account, AccountKind};
use crate::directory::Directory;

/// What an account gains when a backup is restored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Revival {
    /// The account exists only in the backup.
    Account(AccountKind),
    /// A key has another secret in the backup.
    Secret,
    /// A user has another password in the backup.
    Password,
    /// A user has sessions, tokens or login links that are valid only in the backup.
    Sessions,
    /// The account has other permissions in the backup.
    Permissions(AccountKind),
}

impl Directory {
    /// Returns what is valid in this directory and not in `replaced`, with the name of the account. Sessions that
    /// have expired at `now` (Unix seconds) are ignored.
    #[must_use]
    pub fn revivals(&self, replaced: &Self, now: u64) -> Vec<(String, Revival)> {
        let mut revivals = Vec::new();
        for account in self.accounts() {
            let Account { name, kind, .. } = &**account;
            let mut add = |revival| revivals.push((name.clone(), revival));
            let Some(other) = replaced.account(name).filter(|other| other.kind == *kind) else {
                add(Revival::Account(*kind));
                continue;
            };
            if account.generation != other.generation {
                add(match kind {
                    AccountKind::Key => Revival::Secret,
                    AccountKind::User if account.password == other.password => Revival::Sessions,
                    AccountKind::User => Revival::Password,
                });
            }
            if account.rights != other.rights {
                add(Revival::Permissions(*kind));
            }
        }
        for session in self.sessions() {
            if session.until > now && replaced.session(&session.id).is_none() {
                revivals.push((session.name.clone(), Revival::Sessions));
            }
        }
        revivals
    }
}
