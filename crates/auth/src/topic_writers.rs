//! Finds the account to which the data of a topic is charged. Records do not name their writer, so the permissions
//! decide.

use std::cmp::Reverse;
use std::collections::HashMap;

use crate::directory::AccountDirectory;
use crate::write_scope::WriteScope;

/// The permissions to write of all accounts, at one point in time.
#[derive(Default)]
pub struct TopicWriters {
    /// The narrowest first, each with its account.
    scopes: Vec<(WriteScope, String)>,
    /// The index in `scopes` for each topic that was looked up.
    cache: HashMap<String, Option<usize>>,
}

impl TopicWriters {
    pub(crate) fn new(directory: &AccountDirectory) -> Self {
        let mut scopes = Vec::new();
        for account in directory.accounts() {
            for scope in account.acl().write_scopes() {
                scopes.push((scope, account.name.clone()));
            }
        }

        scopes.sort_by_key(|(scope, _)| Reverse(scope.narrowness()));
        Self {
            scopes,
            cache: HashMap::new(),
        }
    }

    /// Returns the account with the narrowest permission to write a topic, or the first by name of several.
    pub fn narrowest(&mut self, topic: &str) -> Option<&str> {
        let search = || {
            self.scopes
                .iter()
                .position(|(scope, _)| scope.contains(topic))
        };
        let index = *self.cache.entry(topic.to_owned()).or_insert_with(search);
        let (_, account) = &self.scopes[index?];
        Some(account)
    }
}
