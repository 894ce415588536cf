//! The accounts and sessions of a cluster. They are a part of its metadata, so every broker applies the same changes
//! in the same order.
//!
//! Applying a change never fails. A change that conflicts is a no-op, which the broker that proposed it detects with
//! [`AccountDirectory::has_applied`].

use std::collections::BTreeMap;
use std::sync::Arc;

pub use aklight_protocol::api::Session;
use serde::{Deserialize, Serialize};

use crate::account::{ANONYMOUS, Account, CONSUMER_KEY, PRODUCER_KEY};

/// The maximum number of sessions of one account. A further login evicts the oldest.
const SESSIONS_MAX: usize = 32;

/// Follows the name of a creator that was deleted. No name contains a space.
const DELETED_SUFFIX: &str = " (deleted)";

/// A change of the accounts or sessions.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DirectoryChange {
    /// Creates or changes an account.
    Put {
        /// The new state of the account.
        account: Account,
        /// The revision that the stored account must still have, or the change is ignored. `None` for a new account.
        replaces: Option<u64>,
    },
    /// Deletes an account and its sessions.
    Delete {
        /// The name of the account.
        name: String,
        /// The revision that the stored account must still have, or the deletion is ignored.
        replaces: u64,
    },
    /// Opens a session.
    LogIn {
        /// The new session.
        session: Session,
        /// The id of the login link that this login redeems, and its expiry in Unix seconds.
        link: Option<(String, u64)>,
    },
    /// Ends a session.
    LogOut {
        /// The id of the session.
        id: String,
    },
}

/// The accounts and sessions of a cluster.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct AccountDirectory {
    /// The log index of the last change, or `None` before the first. A broker that gets a snapshot may be sent older
    /// entries afterwards. They are skipped, because they could restore a deleted account.
    applied: Option<u64>,
    accounts: BTreeMap<String, Arc<Account>>,
    sessions: BTreeMap<String, Session>,
    /// The login links that were used and are still valid, with their expiry in Unix seconds.
    used_links: BTreeMap<String, u64>,
}

impl Default for AccountDirectory {
    fn default() -> Self {
        let built_in = |name: &str| (name.to_owned(), Arc::new(Account::built_in(name)));
        let accounts = [PRODUCER_KEY, CONSUMER_KEY].map(built_in).into();
        Self {
            applied: None,
            accounts,
            sessions: BTreeMap::new(),
            used_links: BTreeMap::new(),
        }
    }
}

impl AccountDirectory {
    /// Whether no change has been applied yet.
    #[must_use]
    pub const fn is_new(&self) -> bool {
        self.applied.is_none()
    }

    /// Applies the change in the log entry `index`, which was proposed at `now` (Unix seconds).
    pub fn apply(&mut self, change: DirectoryChange, index: u64, now: u64) {
        if self.applied >= Some(index) {
            return;
        }
        self.applied = Some(index);
        self.sessions.retain(|_, session| session.until > now);
        self.used_links.retain(|_, until| *until > now);

        match change {
            DirectoryChange::Put { account, replaces } => {
                let old = self.accounts.get(&account.name);
                if old.map(|old| old.revision) == replaces {
                    if old.is_none_or(|old| old.generation != account.generation) {
                        self.sessions
                            .retain(|_, session| session.name != account.name);
                    }
                    let creator = account.created_by.clone();
                    self.accounts
                        .insert(account.name.clone(), Arc::new(account));

                    // The creator may have been deleted since it proposed the change.
                    if let Some(creator) = creator
                        && creator != ANONYMOUS
                        && !creator.ends_with(DELETED_SUFFIX)
                        && !self.accounts.contains_key(&creator)
                    {
                        self.disown_accounts_of(&creator);
                    }
                }
            }
            DirectoryChange::Delete { name, replaces } => {
                if self
                    .accounts
                    .get(&name)
                    .is_some_and(|old| old.revision == replaces)
                {
                    self.accounts.remove(&name);
                    self.sessions.retain(|_, session| session.name != name);
                    self.disown_accounts_of(&name);
                }
            }
            DirectoryChange::LogIn { session, link } => {
                let is_allowed = match link {
                    Some((id, until)) => until > now && self.used_links.insert(id, until).is_none(),
                    None => true,
                };
                if is_allowed {
                    self.open_session(session);
                }
            }
            DirectoryChange::LogOut { id } => {
                self.sessions.remove(&id);
            }
        }
    }

    /// Keeps a later account with the name of a deleted one from managing the accounts that this one has created.
    fn disown_accounts_of(&mut self, deleted: &str) {
        for account in self
            .accounts
            .values_mut()
            .filter(|account| account.created_by.as_deref() == Some(deleted))
        {
            Arc::make_mut(account).created_by = Some(format!("{deleted}{DELETED_SUFFIX}"));
        }
    }

    fn open_session(&mut self, session: Session) {
        let own = self
            .sessions
            .values()
            .filter(|own| own.name == session.name);
        if own.clone().count() >= SESSIONS_MAX
            && let Some(oldest) = own.min_by_key(|own| own.since).map(|own| own.id.clone())
        {
            self.sessions.remove(&oldest);
        }
        self.sessions.insert(session.id.clone(), session);
    }

    /// Whether `change` has taken effect, according to the current accounts and sessions.
    #[must_use]
    pub fn has_applied(&self, change: &DirectoryChange) -> bool {
        match change {
            DirectoryChange::Put { account, .. } => self
                .account(&account.name)
                .is_some_and(|stored| **stored == *account),
            DirectoryChange::Delete { name, .. } => self.account(name).is_none(),
            DirectoryChange::LogIn { session, .. } => self.session(&session.id).is_some(),
            DirectoryChange::LogOut { id } => self.session(id).is_none(),
        }
    }

    pub(crate) fn account(&self, name: &str) -> Option<&Arc<Account>> {
        self.accounts.get(name)
    }

    pub(crate) fn accounts(&self) -> impl ExactSizeIterator<Item = &Arc<Account>> {
        self.accounts.values()
    }

    pub(crate) fn session(&self, id: &str) -> Option<&Session> {
        self.sessions.get(id)
    }

    pub(crate) fn sessions(&self) -> impl Iterator<Item = &Session> {
        self.sessions.values()
    }

    pub(crate) fn has_used_link_unknown_to(&self, other: &Self, now: u64) -> bool {
        self.used_links
            .iter()
            .any(|(link, until)| *until > now && !other.is_link_used(link))
    }

    pub(crate) fn is_link_used(&self, link: &str) -> bool {
        self.used_links.contains_key(link)
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;
    use crate::account::AccountKind;

    fn log_in(id: &str, since: u64, link: Option<&str>) -> DirectoryChange {
        let id = id.to_owned();
        let name = "ada".to_owned();
        let from = Ipv4Addr::LOCALHOST.into();
        let link = link.map(|link| (link.to_owned(), 100));
        DirectoryChange::LogIn {
            session: Session {
                id,
                name,
                from,
                since,
                until: 1000,
            },
            link,
        }
    }

    /// Applies a change as the next entry. Returns whether it had its effect.
    fn apply(directory: &mut AccountDirectory, change: &DirectoryChange, now: u64) -> bool {
        directory.apply(
            change.clone(),
            directory.applied.map_or(0, |index| index + 1),
            now,
        );
        directory.has_applied(change)
    }

    #[test]
    fn the_first_of_two_changes_to_one_revision_wins() {
        let mut directory = AccountDirectory::default();
        let ada = || Account::new("ada".to_owned(), AccountKind::User);
        let put = |account, replaces| DirectoryChange::Put { account, replaces };
        let first = ada();
        assert!(apply(&mut directory, &put(first.clone(), None), 1));
        assert!(!apply(&mut directory, &put(ada(), None), 1));
        assert!(apply(
            &mut directory,
            &put(first.revised(), Some(first.revision)),
            1
        ));
        assert!(!apply(
            &mut directory,
            &put(first.revised(), Some(first.revision)),
            1
        ));

        let delete = DirectoryChange::Delete {
            name: "ada".to_owned(),
            replaces: first.revision,
        };
        assert!(!apply(&mut directory, &delete, 1));
    }

    #[test]
    fn entries_replayed_after_a_snapshot_restore_no_account() {
        let mut directory = AccountDirectory::default();
        let account = Account::new("ada".to_owned(), AccountKind::User);
        let delete = DirectoryChange::Delete {
            name: "ada".to_owned(),
            replaces: account.revision,
        };
        let create = DirectoryChange::Put {
            account,
            replaces: None,
        };
        assert!(apply(&mut directory, &create, 1) && apply(&mut directory, &delete, 1));

        let snapshot = serde_json::to_string(&directory).expect("JSON");
        let mut directory: AccountDirectory = serde_json::from_str(&snapshot).expect("a directory");
        directory.apply(create, 0, 1);
        assert!(directory.account("ada").is_none() && directory.account("producer").is_some());
    }

    #[test]
    fn a_link_opens_one_session() {
        let mut directory = AccountDirectory::default();
        assert!(apply(&mut directory, &log_in("a", 1, Some("link")), 1));
        assert!(apply(
            &mut directory,
            &DirectoryChange::LogOut { id: "a".to_owned() },
            2
        ));
        assert!(!apply(&mut directory, &log_in("b", 3, Some("link")), 3));
        // The expired link is removed from `used_links`. A broker with a slow clock may still propose a login with it.
        assert!(!apply(&mut directory, &log_in("c", 99, Some("link")), 100));
        assert!(directory.used_links.is_empty());
    }

    #[test]
    fn sessions_are_bounded_and_expire() {
        let mut directory = AccountDirectory::default();
        for n in 0..40 {
            assert!(apply(&mut directory, &log_in(&n.to_string(), n, None), n));
        }
        assert_eq!(
            directory.sessions().map(|session| session.since).min(),
            Some(8)
        );

        apply(
            &mut directory,
            &DirectoryChange::LogOut { id: String::new() },
            1000,
        );
        assert_eq!(directory.sessions().count(), 0);
    }
}
