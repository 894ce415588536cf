//! An account: a user with a password, or a program with a key. An account stores no secret, only a hash.

use std::sync::OnceLock;

pub use aklight_protocol::api::{AccountKind, AccountLimits};
use serde::{Deserialize, Serialize};

use crate::acl::{Acl, PermissionGrant};
use crate::error::AuthError;
use crate::ids::{NAME_BYTES_MAX, is_account_name};
use crate::secret::random_bytes;

/// The key with all permissions. It is derived from the cluster's secret, and cannot be changed or deleted.
pub const ROOT: &str = "root";

/// The key with the role `producer` that exists from the cluster's first start.
pub const PRODUCER_KEY: &str = "producer";

/// The key with the role `consumer` that exists from the cluster's first start.
pub const CONSUMER_KEY: &str = "consumer";

/// The name of an anonymous client, when authentication is off.
pub(crate) const ANONYMOUS: &str = "anybody";

/// The maximum number of accounts. Every checkpoint of the metadata holds all of them.
pub(crate) const ACCOUNTS_MAX: usize = 10_000;

/// A user or a key.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Account {
    /// The name of a user, or the id of a key. Users and keys share one set of names.
    pub name: String,
    /// Whether this is a user or a key.
    pub kind: AccountKind,
    /// The roles and permissions granted to the account.
    pub grants: Vec<PermissionGrant>,
    /// The account's limits on requests, bytes and connections.
    pub limits: AccountLimits,
    /// The account that created this account. `None` if the creator was a full administrator.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub created_by: Option<String>,
    /// A number that changes with the password or the key's secret. Credentials of another generation are invalid. It
    /// is random, so an account that is deleted and created again does not revive old credentials.
    pub(crate) generation: u64,
    /// A number that changes with every change of the account.
    pub(crate) revision: u64,
    /// The argon2id hash of a user's password, as a PHC string.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) password: Option<String>,
    #[serde(skip)]
    acl: OnceLock<Acl>,
}

impl Account {
    /// Returns a new account without permissions.
    pub(crate) fn new(name: String, kind: AccountKind) -> Self {
        let generation = random_number();
        let revision = random_number();
        Self {
            generation,
            revision,
            ..Self::initial(name, kind)
        }
    }

    /// Returns the built-in key `producer` or `consumer`. The key has the role of the same name.
    pub(crate) fn built_in(name: &str) -> Self {
        let grants = name.parse().into_iter().collect();
        Self {
            grants,
            ..Self::initial(name.to_owned(), AccountKind::Key)
        }
    }

    fn initial(name: String, kind: AccountKind) -> Self {
        Self {
            name,
            kind,
            grants: Vec::new(),
            limits: AccountLimits::default(),
            created_by: None,
            generation: 0,
            revision: 0,
            password: None,
            acl: OnceLock::new(),
        }
    }

    /// Returns a copy with a new revision, for the caller to change.
    pub(crate) fn revised(&self) -> Self {
        Self {
            revision: random_number(),
            acl: OnceLock::new(),
            ..self.clone()
        }
    }

    /// Makes all credentials, tokens and sessions of the account invalid.
    pub(crate) fn rotate_credentials(&mut self) {
        self.generation = random_number();
    }

    /// Whether the user has a password. A user without one logs in with links.
    #[must_use]
    pub const fn has_password(&self) -> bool {
        self.password.is_some()
    }

    pub(crate) fn acl(&self) -> &Acl {
        self.acl
            .get_or_init(|| Acl::from_grants(&self.name, &self.grants))
    }
}

impl PartialEq for Account {
    fn eq(&self, other: &Self) -> bool {
        self.name == other.name && self.revision == other.revision
    }
}

impl Eq for Account {}

/// Returns a random number of 53 bits. JSON parsers that use floats would round a larger number.
fn random_number() -> u64 {
    u64::from_be_bytes(random_bytes()) >> 11
}

/// Normalizes an account name for storage and rate limits: trims spaces, and converts it to lower case.
///
/// # Errors
/// When the text is not a valid name. The error does not repeat the text, which may be a password in the wrong field.
pub(crate) fn normalize_name(text: &str) -> Result<String, AuthError> {
    let name = text.trim().to_ascii_lowercase();
    if !is_account_name(&name) {
        return Err(AuthError::Invalid(format!(
            "a name must begin with a letter or digit, and have at most {NAME_BYTES_MAX} letters, digits and the characters . _ - @"
        )));
    }
    Ok(name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_normalized_and_wildcards_rejected() {
        assert_eq!(
            normalize_name(" Ada.L@Example.com\t"),
            Ok("ada.l@example.com".to_owned())
        );
        for invalid in [
            "",
            "#",
            "+",
            "a/b",
            "a:b",
            "a*",
            "$SYS",
            "-a",
            "..",
            "adá",
            &"a".repeat(65),
        ] {
            assert!(normalize_name(invalid).is_err(), "{invalid}");
        }
    }
}
