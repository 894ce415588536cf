//! The rights of an account. Rights only allow; there are no rules that deny.
//!
//! | a grant | allows |
//! |---|---|
//! | `read PATTERN` | to read the records of the matching topics |
//! | `write PATTERN` | to store records there |
//! | `work PATTERN` | to take work from the queues whose names match |
//! | `admin PATTERN` | to manage accounts whose topics lie within the pattern; `admin #` also to change the cluster |
//! | `producer ID`, `consumer ID` | to use an id that has sequences or positions; a final `*` stands for any ending, within the limits of `ids` |
//! | `machine NAME` | to report as the producer `NAME`, with its series (`machine`) |
//! | `admin`, `viewer`, `producer`, `consumer` | a role: the rights in [`ROLES`] |
//!
//! An account stores a role by its name, so the role gains the rights that a later release adds to it.

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use aklight_common::Pattern;
use aklight_common::matcher::Matcher;
use aklight_common::wire::command::check_client_id;
use serde::{Deserialize, Serialize};

use crate::denial::Denial;
use crate::ids::Ids;
use crate::machine::Machine;

/// The roles, and the rights of each.
const ROLES: [(&str, &[&str]); 4] = [
    (
        "admin",
        &[
            "read #",
            "read $SYS/#",
            "read $queue/#",
            "write #",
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
        &["write metrics/#", "write info/#", "write events/#", "write rollup/#", "producer *"],
    ),
    (
        "consumer",
        &["read #", "write alerts/#", "write consumers/#", "write deliveries/#", "consumer *"],
    ),
];

/// A kind of right over topics.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Permission {
    /// Read records.
    Read,
    /// Store records.
    Write,
    /// Take work from a queue.
    Work,
    /// Manage accounts and the cluster.
    Admin,
}

impl Permission {
    const ALL: [Self; 4] = [Self::Read, Self::Write, Self::Work, Self::Admin];

    const fn name(self) -> &'static str {
        match self {
            Self::Read => "read",
            Self::Write => "write",
            Self::Work => "work",
            Self::Admin => "admin",
        }
    }
}

impl fmt::Display for Permission {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// A role or a right, as a user writes it: `viewer`, or `write metrics/shop/#`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Grant(Granted);

#[derive(Debug, Clone, PartialEq, Eq)]
enum Granted {
    Role(&'static str, &'static [&'static str]),
    Right(Right),
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Right {
    Topics(Permission, Pattern),
    Producer(Ids),
    Consumer(Ids),
    Machine(Machine),
}

impl Right {
    fn parse(text: &str) -> Result<Self, String> {
        const FORMS: &str = "write a role (admin, viewer, producer, consumer), or read, write, work or admin and a pattern, or producer or consumer and an id, or machine and a name";
        let (word, object) = text.split_once(' ').ok_or(FORMS)?;
        let object = object.trim_start();
        let ids = || match check_client_id(object.as_bytes()) {
            Ok(ids) => Ok(Ids(ids.to_owned())),
            Err(rule) => Err(format!("{rule}; a final * stands for any ending")),
        };
        match Permission::ALL.into_iter().find(|permission| permission.name() == word) {
            // In a topic, `*` is an ordinary character. In a right, it is nearly always meant as a wildcard.
            Some(_) if object.contains('*') => Err(
                "the wildcards of topics are + for one level and # for all further levels, not *"
                    .to_owned(),
            ),
            Some(permission) => {
                Ok(Self::Topics(permission, Pattern::new(object).map_err(|e| e.to_string())?))
            }
            None if word == "producer" => ids().map(Self::Producer),
            None if word == "consumer" => ids().map(Self::Consumer),
            None if word == "machine" => Machine::new(object).map(Self::Machine),
            None => Err(FORMS.to_owned()),
        }
    }

    fn covers(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Topics(mine, held), Self::Topics(theirs, wanted)) => {
                mine == theirs && held.covers(wanted)
            }
            (Self::Producer(held), Self::Producer(wanted))
            | (Self::Consumer(held), Self::Consumer(wanted)) => held.covers(wanted),
            (Self::Machine(held), Self::Machine(wanted)) => held == wanted,
            _ => false,
        }
    }
}

impl Grant {
    /// Whether this is a right `machine NAME`, which older releases cannot read.
    #[must_use]
    pub const fn is_machine(&self) -> bool {
        matches!(self.0, Granted::Right(Right::Machine(_)))
    }

    fn rights(&self) -> Vec<Right> {
        match &self.0 {
            Granted::Role(_, rights) => rights.iter().flat_map(|text| Right::parse(text)).collect(),
            Granted::Right(right @ Right::Machine(machine)) => {
                let writes =
                    machine.topics().map(|topics| Right::Topics(Permission::Write, topics));
                writes.chain([right.clone()]).collect()
            }
            Granted::Right(right) => vec![right.clone()],
        }
    }
}

impl FromStr for Grant {
    type Err = Denial;

    fn from_str(text: &str) -> Result<Self, Denial> {
        let text = text.trim();
        if let Some((name, rights)) = ROLES.iter().find(|(name, _)| *name == text) {
            return Ok(Self(Granted::Role(name, rights)));
        }
        let right = Right::parse(text);
        let right =
            right.map_err(|why| Denial::Invalid(format!("'{text}' is not a right: {why}")))?;
        Ok(Self(Granted::Right(right)))
    }
}

impl fmt::Display for Grant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.0 {
            Granted::Role(name, _) => f.write_str(name),
            Granted::Right(Right::Topics(permission, pattern)) => {
                write!(f, "{permission} {pattern}")
            }
            Granted::Right(Right::Producer(Ids(ids))) => write!(f, "producer {ids}"),
            Granted::Right(Right::Consumer(Ids(ids))) => write!(f, "consumer {ids}"),
            Granted::Right(Right::Machine(machine)) => write!(f, "machine {}", machine.name()),
        }
    }
}

impl TryFrom<String> for Grant {
    type Error = Denial;

    fn try_from(text: String) -> Result<Self, Denial> {
        text.parse()
    }
}

impl From<Grant> for String {
    fn from(grant: Grant) -> Self {
        grant.to_string()
    }
}

/// The rights of a caller at one moment. Cloning is cheap. The default is unlimited.
#[derive(Debug, Clone, Default)]
pub struct Rights(Option<Arc<Held>>);

#[derive(Debug)]
struct Held {
    rights: Vec<Right>,
    /// The prefix of the ids that the account may use without a right: its name and a colon.
    own_ids: String,
    /// Whether the account has all rights of the role `admin`. It may then use and grant every id, because it can get
    /// the credentials of every account anyway.
    is_administrator: bool,
    // The patterns of the `read` and `write` rights, compiled for fast matching.
    reads: Vec<Matcher>,
    writes: Vec<Matcher>,
}

impl Rights {
    /// The rights of the key `root`, and of every client of an open broker.
    pub const UNLIMITED: Self = Self(None);

    /// Returns the rights of the account `name`, which has these grants.
    pub(crate) fn of(name: &str, grants: &[Grant]) -> Self {
        let rights: Vec<_> = grants.iter().flat_map(Grant::rights).collect();
        let matchers = |permission| patterns(&rights, permission).map(Matcher::new).collect();
        let (reads, writes) = (matchers(Permission::Read), matchers(Permission::Write));
        let is_held = |right: &Right| rights.iter().any(|own| own.covers(right));
        let is_administrator =
            "admin".parse().is_ok_and(|role: Grant| role.rights().iter().all(is_held));
        let own_ids = format!("{name}:");
        Self(Some(Arc::new(Held { rights, own_ids, is_administrator, reads, writes })))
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
    pub fn may_read(&self, topic: &[u8]) -> bool {
        self.0.as_ref().is_none_or(|held| held.reads.iter().any(|read| read.matches(topic)))
    }

    /// Whether records may be stored in a topic.
    #[inline]
    #[must_use]
    pub fn may_write(&self, topic: &[u8]) -> bool {
        self.0.as_ref().is_none_or(|held| held.writes.iter().any(|write| write.matches(topic)))
            || self.machines().any(|machine| machine.has_series_topic(topic))
    }

    /// Whether a record is a sample of a series of the caller's machine. Call it if [`Self::may_write`] refuses the
    /// topic: a topic holds only the beginning of a long label `instance`, so the machine's name may be missing there.
    #[must_use]
    pub fn may_write_series(&self, topic: &str, payload: &[u8]) -> bool {
        self.machines().any(|machine| machine.has_series_record(topic, payload))
    }

    /// Returns the name in the caller's first right `machine NAME`.
    #[must_use]
    pub fn machine(&self) -> Option<&str> {
        self.machines().next().map(Machine::name)
    }

    fn machines(&self) -> impl Iterator<Item = &Machine> {
        self.0.iter().flat_map(|held| &held.rights).filter_map(|right| match right {
            Right::Machine(machine) => Some(machine),
            _ => None,
        })
    }

    /// Whether work may be taken from the queue with this name.
    #[must_use]
    pub fn may_work(&self, queue: &str) -> bool {
        let Some(held) = &self.0 else { return true };
        patterns(&held.rights, Permission::Work).any(|pattern| pattern.matches(queue))
    }

    /// Whether the caller may send records under this producer id, and so advance the id's sequence numbers.
    #[must_use]
    pub fn may_produce_as(&self, id: &str) -> bool {
        self.may_use(id, |right| match right {
            Right::Producer(ids) => ids.has(id),
            Right::Machine(machine) => machine.has_producer(id),
            _ => false,
        })
    }

    /// Whether the caller may use this consumer id and the read positions that are stored under it.
    #[must_use]
    pub fn may_consume_as(&self, id: &str) -> bool {
        self.may_use(id, |right| matches!(right, Right::Consumer(ids) if ids.has(id)))
    }

    /// An account may use any id that begins with its name and a colon. Returns that prefix if the consumer `id` begins
    /// with it and no granted right covers `id`.
    #[must_use]
    pub fn own_consumer_prefix(&self, id: &str) -> Option<&str> {
        let Held { rights, own_ids, .. } = &**self.0.as_ref()?;
        let is_granted =
            rights.iter().any(|right| matches!(right, Right::Consumer(ids) if ids.matches(id)));
        (!is_granted && id.starts_with(own_ids)).then_some(own_ids)
    }

    fn may_use(&self, id: &str, allows: impl Fn(&Right) -> bool) -> bool {
        let Some(held) = &self.0 else { return true };
        held.is_administrator || id.starts_with(&held.own_ids) || held.rights.iter().any(allows)
    }

    /// Whether the caller has a single right that grants `permission` for all topics that `pattern` matches.
    #[must_use]
    pub fn has(&self, permission: Permission, pattern: &Pattern) -> bool {
        let Some(held) = &self.0 else { return true };
        patterns(&held.rights, permission).any(|held| held.covers(pattern))
    }

    /// Whether there is a right of this kind for any topic.
    #[must_use]
    pub fn has_some(&self, permission: Permission) -> bool {
        self.0.as_ref().is_none_or(|held| patterns(&held.rights, permission).count() > 0)
    }

    /// Whether the caller is an administrator of anything.
    #[must_use]
    pub fn manages_accounts(&self) -> bool {
        self.has_some(Permission::Admin)
    }

    /// Narrows the pattern `asked` to the topics that the caller may read, and returns the result as a list of
    /// patterns. The list is empty if the caller may read none of these topics.
    #[must_use]
    pub fn readable(&self, asked: &Pattern) -> Vec<Pattern> {
        match &self.0 {
            Some(held) if !self.has(Permission::Read, asked) => {
                let allowed = patterns(&held.rights, Permission::Read);
                allowed.filter_map(|allowed| allowed.intersection(asked)).collect()
            }
            _ => vec![asked.clone()],
        }
    }

    /// Whether the caller may give a grant to an account. The caller must be an administrator of the grant's topics,
    /// and must have the granted rights itself.
    #[must_use]
    pub fn may_grant(&self, grant: &Grant) -> bool {
        let Some(held) = &self.0 else { return true };
        let manages_all = self.has(Permission::Admin, &Pattern::all());
        grant.rights().iter().all(|right| {
            let manages = match right {
                Right::Topics(_, topics) => manages_all || self.has(Permission::Admin, topics),
                _ if held.is_administrator => return true,
                Right::Producer(_) | Right::Consumer(_) => self.manages_accounts(),
                Right::Machine(_) => manages_all,
            };
            manages && held.rights.iter().any(|own| own.covers(right))
        })
    }
}

fn patterns(rights: &[Right], wanted: Permission) -> impl Iterator<Item = &Pattern> {
    rights.iter().filter_map(move |right| match right {
        Right::Topics(permission, pattern) if *permission == wanted => Some(pattern),
        _ => None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn grant(text: &str) -> Grant {
        text.parse().expect(text)
    }

    fn rights(grants: &[&str]) -> Rights {
        Rights::of("shop", &grants.iter().map(|text| grant(text)).collect::<Vec<_>>())
    }

    #[test]
    fn a_grant_is_shown_as_it_was_written() {
        for text in ["viewer", "admin", "admin #", "write a/+/c", "producer web-*", "consumer c1"] {
            assert_eq!(grant(text).to_string(), text);
        }
        for wrong in
            ["", "reader", "read", "read a#", "read a/*", "deny a", "producer a/b", "consumer #"]
        {
            assert!(wrong.parse::<Grant>().is_err(), "{wrong}");
        }
        for (name, texts) in ROLES {
            assert_eq!(grant(name).rights().len(), texts.len(), "{name} has an invalid right");
        }
    }

    #[test]
    fn reading_gets_the_intersection_of_what_is_asked_and_allowed() {
        let held = rights(&["read metrics/shop/#", "read +/web/cpu", "write secret/#"]);
        let readable = |asked: &str| {
            let all = held.readable(&Pattern::new(asked).expect(asked));
            all.iter().map(Pattern::to_string).collect::<Vec<_>>()
        };
        assert_eq!(readable("#"), ["metrics/shop/#", "+/web/cpu"]);
        assert_eq!(readable("metrics/+/cpu"), ["metrics/shop/cpu", "metrics/web/cpu"]);
        assert_eq!(readable("metrics/shop/+"), ["metrics/shop/+"]);
        assert!(readable("secret/a").is_empty() && readable("$SYS/#").is_empty());
        assert!(!rights(&["viewer"]).may_read(b"$SYS/audit"));
        assert!(rights(&["admin"]).may_read(b"$SYS/audit"));
    }

    #[test]
    fn an_id_needs_a_right_unless_it_begins_with_the_name_of_the_account() {
        let held = rights(&["producer web-*", "consumer c1"]);
        assert!(held.may_produce_as("web-1") && held.may_produce_as("shop:1"));
        assert!(!held.may_produce_as("c1") && !held.may_produce_as("shop"));
        assert!(held.may_consume_as("c1") && held.may_consume_as("shop:x"));
        assert!(!held.may_consume_as("c10") && !held.may_consume_as("web-1"));
    }

    #[test]
    fn only_a_full_administrator_grants_reserved_ids_and_machines() {
        let limited = rights(&["admin #", "write #", "producer *", "consumer *"]);
        for text in
            ["producer ops:*", "producer ops:1", "consumer ops:c*", "producer jobs.*", "machine m"]
        {
            assert_eq!(grant(text).to_string(), text);
            assert!(!limited.may_grant(&grant(text)) && rights(&["admin"]).may_grant(&grant(text)));
        }
        assert!(limited.may_grant(&grant("producer ops*")));
        assert!(!rights(&["producer ops*"]).may_produce_as("ops:1"));
        assert_eq!(limited.own_consumer_prefix("shop:1"), None, "`consumer *` lifts the limit");
        for wrong in ["machine a/b", "machine +", "machine a*", "machine a@b", "machine a:1"] {
            assert!(wrong.parse::<Grant>().is_err(), "{wrong}");
        }
    }

    #[test]
    fn nobody_grants_more_than_they_have() {
        let held = rights(&["admin shop/#", "read #", "write shop/a/#", "producer web-*"]);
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
            assert_eq!(held.may_grant(&grant(text)), expect, "{text}");
        }
        assert!(!rights(&["viewer"]).may_grant(&grant("read a")), "it is no administrator");
        assert!(!rights(&["admin #", "producer a**"]).may_grant(&grant("producer a*")));
        assert!(ROLES.iter().all(|(role, _)| rights(&["admin"]).may_grant(&grant(role))));
    }
}
