//! The access control list (ACL) of an account. Entries only allow; there are no deny rules.
//!
//! | a grant | allows |
//! |---|---|
//! | `read PATTERN` | to read the records of the matching topics |
//! | `write PATTERN` | to store records there |
//! | `work PATTERN` | to receive messages from the queues whose names match |
//! | `admin PATTERN` | to manage accounts whose topics lie within the pattern; `admin #` also to change the cluster |
//! | `producer ID`, `consumer ID` | to use an id that has sequence numbers or offsets; a trailing `*` matches any suffix, within the limits of `ids` |
//! | `host NAME` | to report as the producer `NAME`, with its series (module `host_scope`) |
//! | `admin`, `viewer`, `producer`, `consumer` | a role: the permissions in [`ROLES`] |
//!
//! An account stores a role by its name, so the role gains the permissions that a later release adds to it.

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use aklight_common::Pattern;
use aklight_common::matcher::TopicMatcher;
use aklight_protocol::jobs;
use aklight_protocol::wire::command::check_client_id;
use serde::{Deserialize, Serialize};

use crate::error::AuthError;
use crate::host_scope::HostScope;
use crate::ids::IdPattern;
use crate::write_scope::WriteScope;

/// The roles, and the permissions of each.
const ROLES: [(&str, &[&str]); 4] = [
    (
        "admin",
        &[
            "read #",
            "read $SYS/#",
            "read $queue/#",
            "read $jobs/#",
            "read $logs/#",
            "write #",
            "write $jobs/#",
            "write $logs/#",
            "write $queue/#",
            "work #",
            "admin #",
            "producer *",
            "consumer *",
        ],
    ),
    ("viewer", &["read #"]),
    (
        "producer",
        &[
            "write metrics/#",
            "write info/#",
            "write events/#",
            "write history/events/#",
            "write $logs/docker/#",
            "producer *",
        ],
    ),
    (
        "consumer",
        &[
            "read #",
            "read $SYS/metrics/#",
            "read $SYS/settings/#",
            "read $logs/#",
            "write alerts/#",
            "write history/alerts/#",
            "write consumers/#",
            "write deliveries/#",
            "write metrics/series/~rules/#",
            "consumer *",
        ],
    ),
];

/// An operation that an ACL entry allows on topics.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Permission {
    /// Read records.
    Read,
    /// Store records.
    Write,
    /// Receive messages from a queue.
    Consume,
    /// Manage accounts and the cluster.
    Admin,
}

impl Permission {
    const ALL: [Self; 4] = [Self::Read, Self::Write, Self::Consume, Self::Admin];

    const fn name(self) -> &'static str {
        match self {
            Self::Read => "read",
            Self::Write => "write",
            Self::Consume => "work",
            Self::Admin => "admin",
        }
    }
}

impl fmt::Display for Permission {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// A role or a permission, as a user writes it: `viewer`, or `write metrics/shop/#`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct PermissionGrant(GrantKind);

#[derive(Debug, Clone, PartialEq, Eq)]
enum GrantKind {
    Role(&'static str, &'static [&'static str]),
    Entry(AclEntry),
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum AclEntry {
    Topics(Permission, Pattern),
    Producer(IdPattern),
    Consumer(IdPattern),
    Host(HostScope),
}

impl AclEntry {
    fn parse(text: &str) -> Result<Self, String> {
        const USAGE: &str = "write a role (admin, viewer, producer, consumer), or read, write, work or admin and a \
            pattern, or producer or consumer and an id, or host and a name";

        let (keyword, object) = text.split_once(' ').ok_or(USAGE)?;
        let object = object.trim_start();
        let ids = || match check_client_id(object.as_bytes()) {
            Ok(ids) => Ok(IdPattern(ids.to_owned())),
            Err(rule) => Err(format!("{rule}; a trailing * matches any suffix")),
        };
        match Permission::ALL
            .into_iter()
            .find(|permission| permission.name() == keyword)
        {
            // In a topic, `*` is an ordinary character. In a permission, it is nearly always meant as a wildcard.
            Some(_) if object.contains('*') => Err(
                "the wildcards of topics are + for one level and # for all further levels, not *"
                    .to_owned(),
            ),
            Some(permission) => Ok(Self::Topics(
                permission,
                Pattern::new(object).map_err(|error| error.to_string())?,
            )),
            None if keyword == "producer" => ids().map(Self::Producer),
            None if keyword == "consumer" => ids().map(Self::Consumer),
            None if keyword == "host" => HostScope::new(object).map(Self::Host),
            None => Err(USAGE.to_owned()),
        }
    }

    fn covers(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Topics(left, granted), Self::Topics(right, requested)) => {
                left == right && granted.covers(requested)
            }
            (Self::Producer(granted), Self::Producer(requested))
            | (Self::Consumer(granted), Self::Consumer(requested)) => granted.covers(requested),
            (Self::Host(granted), Self::Host(requested)) => granted == requested,
            _ => false,
        }
    }
}

impl PermissionGrant {
    fn entries(&self) -> Vec<AclEntry> {
        match &self.0 {
            GrantKind::Role(_, entries) => entries
                .iter()
                .flat_map(|text| AclEntry::parse(text))
                .collect(),
            GrantKind::Entry(entry @ AclEntry::Host(host)) => {
                let writes = host
                    .topics()
                    .map(|topics| AclEntry::Topics(Permission::Write, topics));
                writes.chain([entry.clone()]).collect()
            }
            GrantKind::Entry(entry) => vec![entry.clone()],
        }
    }
}

impl FromStr for PermissionGrant {
    type Err = AuthError;

    fn from_str(text: &str) -> Result<Self, AuthError> {
        let text = text.trim();
        if let Some((name, entries)) = ROLES.iter().find(|(name, _)| *name == text) {
            return Ok(Self(GrantKind::Role(name, entries)));
        }
        let entry = AclEntry::parse(text).map_err(|reason| {
            AuthError::Invalid(format!("'{text}' is not a permission: {reason}"))
        })?;
        Ok(Self(GrantKind::Entry(entry)))
    }
}

impl fmt::Display for PermissionGrant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.0 {
            GrantKind::Role(name, _) => f.write_str(name),
            GrantKind::Entry(AclEntry::Topics(permission, pattern)) => {
                write!(f, "{permission} {pattern}")
            }
            GrantKind::Entry(AclEntry::Producer(IdPattern(ids))) => write!(f, "producer {ids}"),
            GrantKind::Entry(AclEntry::Consumer(IdPattern(ids))) => write!(f, "consumer {ids}"),
            GrantKind::Entry(AclEntry::Host(host)) => write!(f, "host {}", host.name()),
        }
    }
}

impl TryFrom<String> for PermissionGrant {
    type Error = AuthError;

    fn try_from(text: String) -> Result<Self, AuthError> {
        text.parse()
    }
}

impl From<PermissionGrant> for String {
    fn from(grant: PermissionGrant) -> Self {
        grant.to_string()
    }
}

/// A snapshot of a principal's permissions. Cloning is cheap. The default is unlimited.
#[derive(Debug, Clone, Default)]
pub struct Acl(Option<Arc<CompiledAcl>>);

#[derive(Debug)]
struct CompiledAcl {
    entries: Vec<AclEntry>,
    /// The prefix of the ids that the account may use without a permission: its name and a colon.
    own_id_prefix: String,
    /// Whether the account has all permissions of the role `admin`. It may then use and grant every id, because it can
    /// get the credentials of every account anyway.
    is_administrator: bool,
    // The patterns of the `read` and `write` permissions, compiled for fast matching.
    reads: Vec<TopicMatcher>,
    writes: Vec<TopicMatcher>,
}

impl Acl {
    /// The ACL of the key `root`, and of every client when authentication is off.
    pub const UNLIMITED: Self = Self(None);

    /// Builds the ACL of the account `name` from its grants.
    pub(crate) fn from_grants(name: &str, grants: &[PermissionGrant]) -> Self {
        let mut entries: Vec<_> = grants.iter().flat_map(PermissionGrant::entries).collect();
        // An account that may submit jobs has topics of its own for their results.
        if granted_patterns(&entries, Permission::Write)
            .any(|pattern| pattern.matches(jobs::COMMANDS))
            && let Ok(own) = Pattern::new(&format!("{}/{name}/#", jobs::PRIVATE))
        {
            entries.push(AclEntry::Topics(Permission::Read, own.clone()));
            entries.push(AclEntry::Topics(Permission::Write, own));
        }
        Self::from_entries(format!("{name}:"), entries)
    }

    /// Returns the permissions on topics that both ACLs have. The ids that may be used stay those of `self`.
    pub(crate) fn restricted_to(&self, other: &Self) -> Self {
        let Some(other) = &other.0 else {
            return self.clone();
        };
        let is_topics = |entry: &&AclEntry| matches!(entry, AclEntry::Topics(..));
        let allowed = other.entries.iter().filter(is_topics);
        let Some(own) = &self.0 else {
            let jobs = AclEntry::Producer(IdPattern("jobs.*".to_owned()));
            return Self::from_entries(
                other.own_id_prefix.clone(),
                allowed.cloned().chain([jobs]).collect(),
            );
        };

        let mut entries: Vec<_> = own
            .entries
            .iter()
            .filter(|entry| matches!(entry, AclEntry::Producer(_) | AclEntry::Consumer(_)))
            .cloned()
            .collect();
        if own.is_administrator {
            entries.push(AclEntry::Producer(IdPattern("jobs.*".to_owned())));
        }
        for permission in Permission::ALL {
            for pattern in granted_patterns(&other.entries, permission) {
                let common = granted_patterns(&own.entries, permission)
                    .filter_map(|granted| granted.intersection(pattern));
                entries.extend(common.map(|topics| AclEntry::Topics(permission, topics)));
            }
        }
        Self::from_entries(own.own_id_prefix.clone(), entries)
    }

    fn from_entries(own_id_prefix: String, entries: Vec<AclEntry>) -> Self {
        let matchers = |permission| {
            granted_patterns(&entries, permission)
                .map(TopicMatcher::new)
                .collect()
        };
        let reads = matchers(Permission::Read);
        let writes = matchers(Permission::Write);
        let is_granted = |entry: &AclEntry| entries.iter().any(|own| own.covers(entry));
        let is_administrator = "admin"
            .parse()
            .is_ok_and(|role: PermissionGrant| role.entries().iter().all(is_granted));
        Self(Some(Arc::new(CompiledAcl {
            entries,
            own_id_prefix,
            is_administrator,
            reads,
            writes,
        })))
    }

    /// Whether everything is allowed.
    #[inline]
    #[must_use]
    pub const fn is_unlimited(&self) -> bool {
        self.0.is_none()
    }

    /// Whether `self` and `other` are the same object. If so, a decision that was cached for one is valid for both.
    #[must_use]
    pub fn is_same(&self, other: &Self) -> bool {
        self.0.as_ref().map(Arc::as_ptr) == other.0.as_ref().map(Arc::as_ptr)
    }

    /// Whether the records of a topic may be read.
    #[inline]
    #[must_use]
    pub fn can_read(&self, topic: &[u8]) -> bool {
        self.0
            .as_ref()
            .is_none_or(|acl| acl.reads.iter().any(|read| read.matches(topic)))
    }

    /// Whether records may be stored in a topic.
    #[inline]
    #[must_use]
    pub fn can_write(&self, topic: &[u8]) -> bool {
        self.0
            .as_ref()
            .is_none_or(|acl| acl.writes.iter().any(|write| write.matches(topic)))
            || self.hosts().any(|host| host.has_series_topic(topic))
    }

    /// Whether a record is a sample of a series of the principal's host. Call it if [`Self::can_write`] rejects the
    /// topic: a topic contains only a prefix of a long `instance` label, so the host name may be missing there.
    #[must_use]
    pub fn can_write_series(&self, topic: &str, payload: &[u8]) -> bool {
        self.hosts()
            .any(|host| host.has_series_record(topic, payload))
    }

    /// Returns the name in the principal's first permission `host NAME`.
    #[must_use]
    pub fn host(&self) -> Option<&str> {
        self.hosts().next().map(HostScope::name)
    }

    pub(crate) fn write_scopes(&self) -> impl Iterator<Item = WriteScope> {
        let granted = self
            .0
            .iter()
            .flat_map(|acl| granted_patterns(&acl.entries, Permission::Write))
            .cloned();
        granted
            .map(WriteScope::Topics)
            .chain(self.hosts().cloned().map(WriteScope::HostSeries))
    }

    fn hosts(&self) -> impl Iterator<Item = &HostScope> {
        self.0
            .iter()
            .flat_map(|acl| &acl.entries)
            .filter_map(|entry| match entry {
                AclEntry::Host(host) => Some(host),
                _ => None,
            })
    }

    /// Whether messages may be received from the queue with this name.
    #[must_use]
    pub fn can_consume_queue(&self, queue: &str) -> bool {
        let Some(acl) = &self.0 else { return true };
        granted_patterns(&acl.entries, Permission::Consume).any(|pattern| pattern.matches(queue))
    }

    /// Whether the principal may send records under this producer id, and so advance the id's sequence numbers.
    #[must_use]
    pub fn can_produce_as(&self, id: &str) -> bool {
        self.can_use_id(id, |entry| match entry {
            AclEntry::Producer(ids) => ids.allows(id),
            AclEntry::Host(host) => host.has_producer(id),
            _ => false,
        })
    }

    /// Whether the principal may use this consumer id and the offsets that are committed under it.
    #[must_use]
    pub fn can_consume_as(&self, id: &str) -> bool {
        self.can_use_id(
            id,
            |entry| matches!(entry, AclEntry::Consumer(ids) if ids.allows(id)),
        )
    }

    /// An account may use any id that begins with its name and a colon. Returns that prefix if the consumer `id` begins
    /// with it and no granted permission covers `id`.
    #[must_use]
    pub fn own_consumer_prefix(&self, id: &str) -> Option<&str> {
        let CompiledAcl {
            entries,
            own_id_prefix,
            ..
        } = &**self.0.as_ref()?;
        let is_granted = entries
            .iter()
            .any(|entry| matches!(entry, AclEntry::Consumer(ids) if ids.matches(id)));
        (!is_granted && id.starts_with(own_id_prefix)).then_some(own_id_prefix)
    }

    fn can_use_id(&self, id: &str, allows: impl Fn(&AclEntry) -> bool) -> bool {
        let Some(acl) = &self.0 else { return true };
        acl.is_administrator || id.starts_with(&acl.own_id_prefix) || acl.entries.iter().any(allows)
    }

    /// Whether the principal has a single entry that grants `permission` for all topics that `pattern` matches.
    #[must_use]
    pub fn has(&self, permission: Permission, pattern: &Pattern) -> bool {
        let Some(granted) = &self.0 else { return true };
        granted_patterns(&granted.entries, permission).any(|granted| granted.covers(pattern))
    }

    /// Whether `permission` is granted for any topic.
    #[must_use]
    pub fn has_any(&self, permission: Permission) -> bool {
        self.0
            .as_ref()
            .is_none_or(|acl| granted_patterns(&acl.entries, permission).count() > 0)
    }

    /// Whether the principal is an administrator of anything.
    #[must_use]
    pub(crate) fn manages_accounts(&self) -> bool {
        self.has_any(Permission::Admin)
    }

    /// Narrows the pattern `requested` to the topics that the principal may read, and returns the result as a list of
    /// patterns. The list is empty if the principal may read none of these topics.
    #[must_use]
    pub fn readable(&self, requested: &Pattern) -> Vec<Pattern> {
        self.granted(Permission::Read, requested)
    }

    /// Like [`Self::readable`], for any permission.
    #[must_use]
    pub fn granted(&self, permission: Permission, requested: &Pattern) -> Vec<Pattern> {
        match &self.0 {
            Some(acl) if !self.has(permission, requested) => {
                granted_patterns(&acl.entries, permission)
                    .filter_map(|allowed| allowed.intersection(requested))
                    .collect()
            }
            _ => vec![requested.clone()],
        }
    }

    /// Whether the principal may give a grant to an account. The principal must be an administrator of the grant's
    /// topics, and must have the granted permissions itself.
    #[must_use]
    pub(crate) fn can_grant(&self, grant: &PermissionGrant) -> bool {
        let Some(acl) = &self.0 else { return true };
        let manages_all = self.has(Permission::Admin, &Pattern::all());
        grant.entries().iter().all(|entry| {
            let manages = match entry {
                AclEntry::Topics(_, topics) => manages_all || self.has(Permission::Admin, topics),
                _ if acl.is_administrator => return true,
                AclEntry::Producer(_) | AclEntry::Consumer(_) => self.manages_accounts(),
                AclEntry::Host(_) => manages_all,
            };
            manages && acl.entries.iter().any(|own| own.covers(entry))
        })
    }
}

fn granted_patterns(entries: &[AclEntry], requested: Permission) -> impl Iterator<Item = &Pattern> {
    entries.iter().filter_map(move |entry| match entry {
        AclEntry::Topics(permission, pattern) if *permission == requested => Some(pattern),
        _ => None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn grant(text: &str) -> PermissionGrant {
        text.parse().expect(text)
    }

    fn acl_from(grants: &[&str]) -> Acl {
        Acl::from_grants(
            "shop",
            &grants.iter().map(|text| grant(text)).collect::<Vec<_>>(),
        )
    }

    #[test]
    fn a_grant_round_trips_through_text() {
        for text in [
            "viewer",
            "admin",
            "admin #",
            "write a/+/c",
            "producer web-*",
            "consumer c1",
        ] {
            assert_eq!(grant(text).to_string(), text);
        }

        for invalid in [
            "",
            "reader",
            "read",
            "read a#",
            "read a/*",
            "deny a",
            "producer a/b",
            "consumer #",
        ] {
            assert!(invalid.parse::<PermissionGrant>().is_err(), "{invalid}");
        }

        for (name, texts) in ROLES {
            assert_eq!(
                grant(name).entries().len(),
                texts.len(),
                "{name} has an invalid entry"
            );
        }
    }

    #[test]
    fn a_read_is_narrowed_to_the_allowed_topics() {
        let acl = acl_from(&["read metrics/shop/#", "read +/web/cpu", "write secret/#"]);
        let readable = |requested: &str| {
            let patterns = acl.readable(&Pattern::new(requested).expect(requested));
            patterns.iter().map(Pattern::to_string).collect::<Vec<_>>()
        };
        assert_eq!(readable("#"), ["metrics/shop/#", "+/web/cpu"]);
        assert_eq!(
            readable("metrics/+/cpu"),
            ["metrics/shop/cpu", "metrics/web/cpu"]
        );
        assert_eq!(readable("metrics/shop/+"), ["metrics/shop/+"]);
        assert!(readable("secret/a").is_empty() && readable("$SYS/#").is_empty());
        assert!(!acl_from(&["viewer"]).can_read(b"$SYS/audit"));
        assert!(acl_from(&["admin"]).can_read(b"$SYS/audit"));
    }

    #[test]
    fn a_restricted_acl_has_only_what_both_accounts_have() {
        let server = Acl::from_grants(
            "server",
            &["read #", "write a/#", "read $jobs/#", "producer jobs.*"].map(grant),
        );
        let both = server.restricted_to(&acl_from(&["read a/#", "read $queue/#", "write #"]));
        for (topic, expected) in [
            ("a/1", (true, true)),
            ("b", (false, false)),
            ("$queue/q", (false, false)),
            ("$jobs/shop/staged", (true, false)),
            ("$jobs/ada/staged", (false, false)),
        ] {
            assert_eq!(
                (
                    both.can_read(topic.as_bytes()),
                    both.can_write(topic.as_bytes())
                ),
                expected,
                "{topic}"
            );
        }
        assert!(!both.can_produce_as("shop:1") && both.can_produce_as("jobs.a-0123456789abcdef"));
        assert!(!acl_from(&["viewer"]).can_write(b"$jobs/shop/staged"));
    }

    #[test]
    fn an_id_needs_a_permission_unless_prefixed_by_the_account_name() {
        let acl = acl_from(&["producer web-*", "consumer c1"]);
        assert!(acl.can_produce_as("web-1") && acl.can_produce_as("shop:1"));
        assert!(!acl.can_produce_as("c1") && !acl.can_produce_as("shop"));
        assert!(acl.can_consume_as("c1") && acl.can_consume_as("shop:x"));
        assert!(!acl.can_consume_as("c10") && !acl.can_consume_as("web-1"));
    }

    #[test]
    fn only_a_full_administrator_grants_reserved_ids_and_hosts() {
        let limited = acl_from(&["admin #", "write #", "producer *", "consumer *"]);
        for text in [
            "producer ops:*",
            "producer ops:1",
            "consumer ops:c*",
            "producer jobs.*",
            "host m",
        ] {
            assert_eq!(grant(text).to_string(), text);
            assert!(
                !limited.can_grant(&grant(text)) && acl_from(&["admin"]).can_grant(&grant(text))
            );
        }

        assert!(limited.can_grant(&grant("producer ops*")));
        assert!(!acl_from(&["producer ops*"]).can_produce_as("ops:1"));
        assert_eq!(
            limited.own_consumer_prefix("shop:1"),
            None,
            "`consumer *` lifts the limit"
        );

        for invalid in ["host a/b", "host +", "host a*", "host a@b", "host a:1"] {
            assert!(invalid.parse::<PermissionGrant>().is_err(), "{invalid}");
        }
    }

    #[test]
    fn a_principal_can_grant_only_its_own_permissions() {
        let acl = acl_from(&["admin shop/#", "read #", "write shop/a/#", "producer web-*"]);
        for (text, expect) in [
            ("read shop/+", true),
            ("write shop/a/b", true),
            ("admin shop/a", true),
            ("producer web-1*", true),
            ("read #", false),
            ("write shop/#", false),
            ("admin #", false),
            ("producer *", false),
            ("consumer web-1", false),
            ("viewer", false),
        ] {
            assert_eq!(acl.can_grant(&grant(text)), expect, "{text}");
        }

        assert!(
            !acl_from(&["viewer"]).can_grant(&grant("read a")),
            "not an administrator"
        );
        assert!(!acl_from(&["admin #", "producer a**"]).can_grant(&grant("producer a*")));
        assert!(
            ROLES
                .iter()
                .all(|(role, _)| acl_from(&["admin"]).can_grant(&grant(role)))
        );
    }
}
