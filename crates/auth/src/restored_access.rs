//! Finds the credentials and permissions that become valid again when a backup replaces the accounts of a cluster.

use crate::account::{Account, AccountKind};
use crate::directory::AccountDirectory;

/// What an account gains when a backup is restored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RestoredAccess {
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

impl AccountDirectory {
    /// Returns what is valid in this directory and not in `replaced`, with the name of the account. Sessions that
    /// have expired at `now` (Unix seconds) are ignored.
    #[must_use]
    pub fn restored_access(&self, replaced: &Self, now: u64) -> Vec<(String, RestoredAccess)> {
        let mut restored_access = Vec::new();
        for account in self.accounts() {
            let Account { name, kind, .. } = &**account;
            let mut add = |access| restored_access.push((name.clone(), access));
            let Some(other) = replaced.account(name).filter(|other| other.kind == *kind) else {
                add(RestoredAccess::Account(*kind));
                continue;
            };
            if account.generation != other.generation {
                add(match kind {
                    AccountKind::Key => RestoredAccess::Secret,
                    AccountKind::User if account.password == other.password => {
                        RestoredAccess::Sessions
                    }
                    AccountKind::User => RestoredAccess::Password,
                });
            }

            if account.grants != other.grants {
                add(RestoredAccess::Permissions(*kind));
            }
        }

        for session in self.sessions() {
            if session.until > now && replaced.session(&session.id).is_none() {
                restored_access.push((session.name.clone(), RestoredAccess::Sessions));
            }
        }

        // A login link that was used after the backup can be used again. Its account has a session that is not in the
        // backup.
        if replaced.has_used_link_unknown_to(self, now) {
            for session in replaced.sessions() {
                if self.session(&session.id).is_none() {
                    restored_access.push((session.name.clone(), RestoredAccess::Sessions));
                }
            }
        }
        restored_access
    }
}
