//! The members of one consumer group, under Kafka's classic protocol. This is a state machine without I/O.
//!
//! ```text
//! stable ──a member joins, leaves or expires────▶ joining ──all have joined, or timeout─────▶ syncing
//!    ▲                                                                                           │
//!    └────────────────────────── the leader has sent the assignments ────────────────────────────┘
//! ```
//!
//! The oldest member is the leader. Times are milliseconds on a monotonic clock.

use std::collections::BTreeSet;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::{Deserialize, Serialize};

use super::codec::request::MemberIdentity;
use super::codec::wire::Decoder;
use super::error::{
    ErrorCode, FENCED_INSTANCE_ID, GROUP_MAX_SIZE_REACHED, ILLEGAL_GENERATION,
    INCONSISTENT_GROUP_PROTOCOL, REBALANCE_IN_PROGRESS, UNKNOWN_MEMBER_ID,
};

/// The maximum number of members. Members beyond the number of partitions get no records anyway.
const MEMBERS_MAX: usize = 1000;

/// Each member has memory reserved for a subscription and an assignment of this many bytes. So ordinary groups can
/// still rebalance when the coordinator's memory is used up.
pub(super) const RESERVED_BYTES: usize = 16 << 10;

/// Bytes that only the clients interpret. They are saved in base64.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub(super) struct OpaqueBytes(pub(super) Vec<u8>);

impl TryFrom<String> for OpaqueBytes {
    type Error = base64::DecodeError;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        STANDARD.decode(text).map(Self)
    }
}

impl From<OpaqueBytes> for String {
    fn from(bytes: OpaqueBytes) -> Self {
        STANDARD.encode(bytes.0)
    }
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(super) struct GroupMember {
    pub(super) id: String,
    pub(super) instance: Option<String>,
    pub(super) client_id: String,
    pub(super) host: String,
    pub(super) account: String,
    pub(super) session_ms: u64,
    pub(super) rebalance_ms: u64,
    pub(super) protocols: Vec<(String, OpaqueBytes)>,
    pub(super) assignment: OpaqueBytes,
    #[serde(skip)]
    pub(super) last_heartbeat_ms: u64,
    /// Whether the member has sent JoinGroup for the next generation.
    #[serde(skip)]
    pub(super) has_joined: bool,
}

impl GroupMember {
    /// Returns the metadata that the member sent for a protocol, or `None` if it does not support the protocol.
    pub(super) fn metadata(&self, protocol: &str) -> Option<&[u8]> {
        self.protocols
            .iter()
            .find(|(name, _)| name == protocol)
            .map(|(_, bytes)| &bytes.0[..])
    }

    /// Returns the topics of a consumer. Its metadata begins with a version number and the list of its topics.
    fn topics(&self, protocol: &str) -> Option<BTreeSet<&str>> {
        let mut reader = Decoder::new(self.metadata(protocol)?.get(2..)?);
        Some(reader.list(Decoder::string)?.collect())
    }

    /// Returns how many bytes of the coordinator's memory the member counts for.
    pub(super) fn bytes(&self) -> usize {
        self.subscription_bytes().max(RESERVED_BYTES) + self.assignment.0.len().max(RESERVED_BYTES)
    }

    /// Returns the size in bytes of the data that the member sent when it joined.
    pub(super) fn subscription_bytes(&self) -> usize {
        let protocols = self
            .protocols
            .iter()
            .map(|(name, bytes)| 64 + name.len() + bytes.0.len());
        let names = self.client_id.len() + self.instance.as_ref().map_or(0, String::len);
        names + protocols.sum::<usize>()
    }
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum GroupPhase {
    #[default]
    Stable,
    Joining {
        deadline_ms: u64,
    },
    Syncing {
        deadline_ms: u64,
    },
}

/// A consumer group. It is saved in the cluster's metadata only while its phase is `Stable`.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct ConsumerGroup {
    pub(super) generation: i32,
    /// The last generation for which the group's leader has sent the assignments.
    assigned_generation: i32,
    pub(super) protocol_type: String,
    pub(super) protocol: String,
    pub(super) members: Vec<GroupMember>,
    #[serde(skip)]
    pub(super) phase: GroupPhase,
    /// Rises with each new generation, and whenever a static member is replaced.
    #[serde(skip)]
    pub(super) revision: u64,
    /// The revision that the next coordinator would load.
    #[serde(skip)]
    pub(super) saved_revision: u64,
}

impl ConsumerGroup {
    /// Returns the topics to which the members subscribe, or `None` if they do not use the protocol of consumers.
    pub(super) fn subscribed_topics(&self) -> Option<BTreeSet<String>> {
        let mut topics = BTreeSet::new();
        for (_, subscription) in self.members.iter().flat_map(|member| &member.protocols) {
            if self.protocol_type != "consumer" {
                return None;
            }
            let mut decoder = Decoder::new(&subscription.0);
            let _version = decoder.i16()?;
            topics.extend(decoder.list(Decoder::string)?.map(str::to_owned));
        }
        Some(topics)
    }

    /// Expires members, and begins the next generation once all remaining members have joined.
    pub(super) fn tick(&mut self, now_ms: u64) {
        self.remove(now_ms, |member| {
            now_ms > member.last_heartbeat_ms + member.session_ms
        });
        match self.phase {
            GroupPhase::Joining { deadline_ms } => {
                self.members
                    .retain(|member| member.has_joined || now_ms < deadline_ms);
                if self.members.iter().all(|member| member.has_joined) {
                    self.begin_generation(now_ms);
                }
            }
            GroupPhase::Syncing { deadline_ms } if now_ms >= deadline_ms => {
                let leader = self.leader().to_owned();
                self.remove(now_ms, |member| member.id == leader);
            }
            _ => {}
        }
    }

    fn begin_generation(&mut self, now_ms: u64) {
        self.generation = self.generation.checked_add(1).unwrap_or(1);
        self.revision += 1;
        let is_shared = |name: &str| {
            self.members
                .iter()
                .all(|member| member.metadata(name).is_some())
        };
        let shared = self
            .members
            .first()
            .and_then(|leader| leader.protocols.iter().find(|(name, _)| is_shared(name)));
        self.protocol = shared.map(|(name, _)| name.clone()).unwrap_or_default();

        for member in &mut self.members {
            member.has_joined = false;
            member.assignment = OpaqueBytes::default();
        }

        let deadline_ms = self.deadline(now_ms);
        self.phase = if self.members.is_empty() {
            GroupPhase::Stable
        } else {
            GroupPhase::Syncing { deadline_ms }
        };
    }

    fn deadline(&self, now_ms: u64) -> u64 {
        let timeouts = self.members.iter().map(|member| member.rebalance_ms);
        now_ms + timeouts.max().unwrap_or_default()
    }

    fn rebalance(&mut self, now_ms: u64) {
        if !matches!(self.phase, GroupPhase::Joining { .. }) {
            self.phase = GroupPhase::Joining {
                deadline_ms: self.deadline(now_ms),
            };
        }
    }

    /// Removes members. Returns whether there were any.
    pub(super) fn remove(
        &mut self,
        now_ms: u64,
        should_remove: impl Fn(&GroupMember) -> bool,
    ) -> bool {
        let before = self.members.len();
        self.members.retain(|member| !should_remove(member));
        if self.members.len() < before {
            self.rebalance(now_ms);
        }
        self.members.len() < before
    }

    /// Returns the id of the leader.
    pub(super) fn leader(&self) -> &str {
        self.members.first().map_or("", |leader| &leader.id)
    }

    /// Returns the position in `members` of the member with the same instance id, if `identity` has one.
    fn static_member(&self, identity: MemberIdentity<'_>) -> Option<usize> {
        let instance = identity.instance?;
        self.members
            .iter()
            .position(|member| member.instance.as_deref() == Some(instance))
    }

    /// Returns the position of a member in `members`.
    fn position(&self, identity: MemberIdentity<'_>) -> Result<usize, ErrorCode> {
        self.members
            .iter()
            .position(|member| member.id == identity.member)
            .ok_or_else(|| {
                if self.static_member(identity).is_some() {
                    FENCED_INSTANCE_ID
                } else {
                    UNKNOWN_MEMBER_ID
                }
            })
    }

    /// Records that a member is alive, and returns its position in `members`.
    pub(super) fn touch(
        &mut self,
        identity: MemberIdentity<'_>,
        now_ms: u64,
    ) -> Result<usize, ErrorCode> {
        let index = self.position(identity)?;
        self.members[index].last_heartbeat_ms = now_ms;
        Ok(index)
    }

    /// Like [`Self::touch`], for a member that must be in the current generation.
    fn touch_current(
        &mut self,
        identity: MemberIdentity<'_>,
        now_ms: u64,
    ) -> Result<usize, ErrorCode> {
        let index = self.touch(identity, now_ms)?;
        if identity.generation == self.generation {
            Ok(index)
        } else {
            Err(ILLEGAL_GENERATION)
        }
    }

    /// Adds a member to the next generation. For a new member, `identity.member` is empty. A new member replaces an old
    /// one with the same instance id. If both read the same topics, the new member takes over the assignment, and the
    /// group does not rebalance.
    pub(super) fn join(
        &mut self,
        identity: MemberIdentity<'_>,
        protocol_type: &str,
        member: GroupMember,
        now_ms: u64,
    ) -> Result<(), ErrorCode> {
        let existing = match identity.member {
            "" => self.static_member(identity),
            _ => Some(self.touch(identity, now_ms)?),
        };
        let others = || {
            self.members
                .iter()
                .enumerate()
                .filter(|(index, _)| Some(*index) != existing)
        };
        let is_shared = |name: &str| others().all(|(_, other)| other.metadata(name).is_some());
        if !member.protocols.iter().any(|(name, _)| is_shared(name))
            || others().count() > 0 && self.protocol_type != protocol_type
        {
            return Err(INCONSISTENT_GROUP_PROTOCOL);
        }

        let member = GroupMember {
            last_heartbeat_ms: now_ms,
            has_joined: true,
            ..member
        };
        let is_restart = identity.member.is_empty() && self.phase == GroupPhase::Stable;
        let has_same_topics = |old: &GroupMember| {
            old.topics(&self.protocol)
                .is_some_and(|topics| Some(topics) == member.topics(&self.protocol))
        };
        match existing {
            Some(index)
                if is_restart
                    && protocol_type == "consumer"
                    && has_same_topics(&self.members[index]) =>
            {
                let assignment = std::mem::take(&mut self.members[index].assignment);
                self.members[index] = GroupMember {
                    assignment,
                    has_joined: false,
                    ..member
                };
                self.revision += 1;
                return Ok(());
            }
            Some(index) => self.members[index] = member,
            None if self.members.len() < MEMBERS_MAX => self.members.push(member),
            None => return Err(GROUP_MAX_SIZE_REACHED),
        }

        protocol_type.clone_into(&mut self.protocol_type);
        self.rebalance(now_ms);
        Ok(())
    }

    /// Stores the assignments if the member is the leader. Returns the member's assignment, or `None` if it must wait.
    pub(super) fn sync<'a>(
        &mut self,
        identity: MemberIdentity<'_>,
        assignments: impl Iterator<Item = (&'a str, &'a [u8])>,
        now_ms: u64,
    ) -> Result<Option<Vec<u8>>, ErrorCode> {
        let index = self.touch_current(identity, now_ms)?;
        if index == 0 && matches!(self.phase, GroupPhase::Syncing { .. }) {
            for (id, bytes) in assignments {
                if let Some(member) = self.members.iter_mut().find(|member| member.id == id) {
                    member.assignment = OpaqueBytes(bytes.to_vec());
                }
            }
            self.phase = GroupPhase::Stable;
            self.assigned_generation = self.generation;
        }

        match self.phase {
            _ if self.assigned_generation == self.generation => {
                Ok(Some(self.members[index].assignment.0.clone()))
            }
            GroupPhase::Syncing { .. } => Ok(None),
            _ => Err(REBALANCE_IN_PROGRESS),
        }
    }

    pub(super) fn heartbeat(
        &mut self,
        identity: MemberIdentity<'_>,
        now_ms: u64,
    ) -> Result<(), ErrorCode> {
        self.touch_current(identity, now_ms)?;
        match self.phase {
            GroupPhase::Joining { .. } => Err(REBALANCE_IN_PROGRESS),
            _ => Ok(()),
        }
    }

    /// Checks that a client may commit offsets. A non-member may do so only if the group has no members.
    pub(super) fn check_commit(
        &mut self,
        identity: MemberIdentity<'_>,
        now_ms: u64,
    ) -> Result<(), ErrorCode> {
        if identity.generation < 0 && self.members.is_empty() {
            return Ok(());
        }
        self.touch_current(identity, now_ms)?;
        match self.phase {
            GroupPhase::Syncing { .. } => Err(REBALANCE_IN_PROGRESS),
            _ => Ok(()),
        }
    }

    /// Checks that a producer may add offsets to its transaction. As in Kafka, it need not name a member, and the
    /// member need not have its assignment yet.
    pub(super) fn check_transactional_commit(
        &self,
        identity: MemberIdentity<'_>,
    ) -> Result<(), ErrorCode> {
        if identity.generation < 0 && identity.member.is_empty() && identity.instance.is_none() {
            return Ok(());
        }
        self.position(identity)?;
        if identity.generation == self.generation {
            Ok(())
        } else {
            Err(ILLEGAL_GENERATION)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn identity(member: &str, generation: i32) -> MemberIdentity<'_> {
        MemberIdentity {
            group: "g",
            generation,
            member,
            instance: None,
        }
    }

    fn join(
        group: &mut ConsumerGroup,
        id: &str,
        protocols: &[&str],
        now_ms: u64,
    ) -> Result<(), ErrorCode> {
        let is_member = group.members.iter().any(|member| member.id == id);
        let protocols = protocols
            .iter()
            .map(|name| ((*name).to_owned(), OpaqueBytes::default()))
            .collect();
        let member = GroupMember {
            id: id.into(),
            session_ms: 10,
            rebalance_ms: 30,
            protocols,
            ..GroupMember::default()
        };
        let joined = group.join(
            identity(if is_member { id } else { "" }, -1),
            "consumer",
            member,
            now_ms,
        );
        group.tick(now_ms);
        joined
    }

    /// Returns a stable group of the members `a` and `b` in generation 2.
    fn two_members() -> ConsumerGroup {
        let mut group = ConsumerGroup::default();
        join(&mut group, "a", &["sticky", "range"], 0).expect("joins");
        join(&mut group, "b", &["range"], 0).expect("joins");
        assert_eq!(
            group.heartbeat(identity("a", 1), 0),
            Err(REBALANCE_IN_PROGRESS)
        );

        join(&mut group, "a", &["sticky", "range"], 0).expect("joins");
        assert_eq!(
            (group.generation, group.leader(), group.protocol.as_str()),
            (2, "a", "range")
        );

        let assignments = [("a", &b"0"[..]), ("b", b"1")].into_iter();
        assert_eq!(
            group.sync(identity("b", 2), assignments.clone(), 0),
            Ok(None)
        );
        assert_eq!(
            group.check_commit(identity("b", 2), 0),
            Err(REBALANCE_IN_PROGRESS)
        );
        assert_eq!(
            group.sync(identity("a", 2), assignments.clone(), 0),
            Ok(Some(b"0".to_vec()))
        );
        assert_eq!(
            group.sync(identity("b", 2), assignments, 0),
            Ok(Some(b"1".to_vec()))
        );
        group
    }

    #[test]
    fn a_member_whose_session_expires_is_removed_and_cannot_commit() {
        let mut group = two_members();
        group.heartbeat(identity("b", 2), 8).expect("stable");
        group.tick(11);
        assert_eq!(
            group.check_commit(identity("a", 2), 11),
            Err(UNKNOWN_MEMBER_ID)
        );
        assert_eq!(group.check_commit(identity("b", 2), 11), Ok(()));

        join(&mut group, "b", &["range"], 12).expect("joins");
        assert_eq!((group.generation, group.leader()), (3, "b"));
        assert_eq!(
            group.check_commit(identity("b", 2), 12),
            Err(ILLEGAL_GENERATION)
        );
        assert_eq!(
            group.check_commit(identity("", -1), 12),
            Err(UNKNOWN_MEMBER_ID)
        );
    }

    #[test]
    fn a_member_that_is_alive_but_does_not_rejoin_is_removed() {
        let mut group = two_members();
        join(&mut group, "b", &["range"], 0).expect("joins");
        for now_ms in [9, 18, 27, 30] {
            assert_eq!(group.generation, 2);
            ["a", "b"]
                .iter()
                .for_each(|id| _ = group.touch(identity(id, 2), now_ms));
            group.tick(now_ms);
        }

        assert_eq!(
            (group.generation, group.leader(), group.members.len()),
            (3, "b", 1)
        );
    }

    #[test]
    fn a_static_member_restarts_without_a_rebalance_unless_its_topics_change() {
        let protocols_for = |topic| {
            vec![(
                "range".to_owned(),
                OpaqueBytes(vec![0, 0, 0, 0, 0, 1, 0, 1, topic]),
            )]
        };
        let static_member = |id| MemberIdentity {
            instance: Some("host"),
            ..identity(id, 2)
        };
        let mut group = two_members();
        group.members[1].instance = Some("host".into());
        group.members[1].protocols = protocols_for(b't');

        let restart = |group: &mut ConsumerGroup, id: &str, topic| {
            let id = id.into();
            let protocols = protocols_for(topic);
            let assignment = OpaqueBytes::default();
            let member = GroupMember {
                id,
                protocols,
                assignment,
                ..group.members[1].clone()
            };
            group
                .join(static_member(""), "consumer", member, 0)
                .expect("joins");
            group.heartbeat(identity("a", 2), 0)
        };
        assert_eq!(restart(&mut group, "c", b't'), Ok(()));
        assert_eq!(
            group.sync(static_member("c"), std::iter::empty(), 0),
            Ok(Some(b"1".to_vec()))
        );
        assert_eq!(
            group.heartbeat(static_member("b"), 0),
            Err(FENCED_INSTANCE_ID)
        );
        assert_eq!(restart(&mut group, "d", b'u'), Err(REBALANCE_IN_PROGRESS));
    }

    #[test]
    fn a_member_without_a_shared_protocol_does_not_disturb_the_group() {
        let mut group = two_members();
        assert_eq!(
            join(&mut group, "c", &["sticky"], 0),
            Err(INCONSISTENT_GROUP_PROTOCOL)
        );
        assert_eq!(group.phase, GroupPhase::Stable);
    }
}
