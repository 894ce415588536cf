//! The built-in keys `producer` and `consumer`, with which AKLight's own processes log in.
//!
//! Monitoring stops without them. So they cannot be deleted, lose their role, or get limits. They can be renewed,
//! because that is how a leaked key is revoked. A broker that knows the key files then updates them.

use crate::account::{Account, AccountKind, AccountLimits, CONSUMER_KEY, PRODUCER_KEY};
use crate::authenticator::Authenticator;
use crate::error::AuthError;

/// The ids of the built-in keys. Each key has the role of the same name.
pub const BUILT_IN_KEYS: [&str; 2] = [PRODUCER_KEY, CONSUMER_KEY];

impl Account {
    /// Whether this is one of the keys that AKLight's own processes use.
    #[must_use]
    pub fn is_built_in(&self) -> bool {
        self.kind == AccountKind::Key && BUILT_IN_KEYS.contains(&self.name.as_str())
    }

    fn has_own_role(&self) -> bool {
        self.name
            .parse()
            .is_ok_and(|role| self.grants.contains(&role))
    }

    /// Checks that the process that uses a built-in key can still work after the key is replaced by `new`. `None`
    /// means a deletion.
    pub(crate) fn check_replacement(&self, new: Option<&Self>) -> Result<(), AuthError> {
        let name = &self.name;
        let problem = match new {
            _ if !self.is_built_in() => return Ok(()),
            None => format!("cannot be deleted; `aklight keys renew {name}` revokes its secret"),
            Some(new) if !new.has_own_role() => {
                format!("must keep the role {name}; add another key for other permissions")
            }
            Some(new) if new.limits != AccountLimits::default() => {
                "cannot have limits; add another key for clients that need them".to_owned()
            }
            Some(_) => return Ok(()),
        };
        Err(AuthError::Conflict(format!(
            "AKLight's own {name} uses the built-in key {name}, so the key {problem}"
        )))
    }
}

impl Authenticator {
    /// Returns the current value of the built-in key `id`, if `stored` is another value of that key. Both have the form
    /// `id.secret`.
    #[must_use]
    pub fn built_in_replacement(&self, id: &str, stored: &str) -> Option<String> {
        let snapshot = self.state.snapshot();
        let stored = stored.trim();
        let key = snapshot
            .directory
            .as_ref()?
            .account(id)
            .filter(|key| key.is_built_in())?;
        let is_same_key = stored.rsplit_once('.').is_some_and(|(name, _)| name == id);
        let current = snapshot.secrets.key(id, key.generation);
        (self.state.has_secret && is_same_key && current != stored).then_some(current)
    }
}
