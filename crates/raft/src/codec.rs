//! Encodes Raft's own state: votes, log ids and memberships. The formats are this project's own, so that a new version
//! of openraft changes no file on disk.
//!
//! Votes and log ids are little-endian numbers. Memberships are JSON, because users may want to read them:
//! `{"configs":[[1,2,3]],"nodes":{"1":"broker1:7090"}}`.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use aklight_common::record::RecordBatch;
use aklight_common::{RaftIndex, Term};
use aklight_log::{Batch, BatchKind};
use bytes::Bytes;
use openraft::EntryPayload;
use openraft::vote::RaftVote as _;
use serde::{Deserialize, Serialize};

use crate::types::{
    Entry, EntryId, LogId, Membership, Payload, Proposal, StoredMembership, Vote, log_id,
};

#[derive(Serialize, Deserialize)]
struct MembershipFile {
    configs: Vec<BTreeSet<u64>>,
    nodes: BTreeMap<u64, String>,
}

#[derive(Serialize, Deserialize)]
struct StoredMembershipFile {
    log_id: Option<EntryId>,
    membership: MembershipFile,
}

fn membership_file(membership: &Membership) -> MembershipFile {
    MembershipFile {
        configs: membership.get_joint_config().clone(),
        nodes: membership
            .nodes()
            .map(|(id, node)| (*id, node.addr.clone()))
            .collect(),
    }
}

fn membership_from(file: MembershipFile) -> io::Result<Membership> {
    // openraft accepts an empty set of voters here, although it can never form a majority.
    if file.configs.iter().any(BTreeSet::is_empty) {
        return Err(decode_error("membership"));
    }
    let nodes: BTreeMap<_, _> = file
        .nodes
        .into_iter()
        .map(|(id, addr)| (id, openraft::BasicNode { addr }))
        .collect();
    Membership::new(file.configs, nodes).map_err(io::Error::other)
}

/// Encodes a membership as the body of a log entry.
pub(crate) fn encode_membership(membership: &Membership) -> io::Result<Bytes> {
    Ok(serde_json::to_vec(&membership_file(membership))?.into())
}

/// Decodes a membership from the body of a log entry.
pub(crate) fn decode_membership(body: &[u8]) -> io::Result<Membership> {
    membership_from(serde_json::from_slice(body)?)
}

/// Encodes a membership and its position in the log.
pub(crate) fn encode_stored_membership(stored: &StoredMembership) -> io::Result<Vec<u8>> {
    let file = StoredMembershipFile {
        log_id: stored.log_id().map(EntryId::from_log_id),
        membership: membership_file(stored.membership()),
    };
    Ok(serde_json::to_vec(&file)?)
}

pub(crate) fn decode_stored_membership(bytes: &[u8]) -> io::Result<StoredMembership> {
    let file: StoredMembershipFile = serde_json::from_slice(bytes)?;
    let id = file.log_id.map(EntryId::to_log_id);
    Ok(StoredMembership::new(id, membership_from(file.membership)?))
}

/// Writes a vote: term, broker voted for, whether a quorum granted it.
pub(crate) fn encode_vote(vote: &Vote) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(17);
    bytes.extend_from_slice(&vote.leader_id.term.to_le_bytes());
    bytes.extend_from_slice(&vote.leader_id.voted_for.to_le_bytes());
    bytes.push(u8::from(vote.committed));
    bytes
}

pub(crate) fn decode_vote(bytes: &[u8]) -> io::Result<Vote> {
    let (term, rest) = take_u64(bytes)?;
    let (voted_for, rest) = take_u64(rest)?;
    let [committed @ (0 | 1)] = rest else {
        return Err(decode_error("vote"));
    };
    let leader = openraft::impls::leader_id_std::LeaderId { term, voted_for };
    Ok(Vote::from_leader_id(leader, *committed == 1))
}

/// Writes a log id. If there is none, the result is empty.
pub(crate) fn encode_log_id(id: Option<&LogId>) -> Vec<u8> {
    match id {
        Some(id) => [id.leader_id.term.to_le_bytes(), id.index.to_le_bytes()].concat(),
        None => Vec::new(),
    }
}

pub(crate) fn decode_log_id(bytes: &[u8]) -> io::Result<Option<LogId>> {
    if bytes.is_empty() {
        return Ok(None);
    }
    let (term, rest) = take_u64(bytes)?;
    let (index, rest) = take_u64(rest)?;
    if !rest.is_empty() {
        return Err(decode_error("log id"));
    }
    Ok(Some(log_id(term, index)))
}

pub(crate) fn entry_to_batch(entry: Entry) -> io::Result<Batch> {
    let (kind, body) = match entry.payload {
        EntryPayload::Blank => (BatchKind::Blank, RecordBatch::default()),
        EntryPayload::Membership(membership) => (
            BatchKind::Membership,
            RecordBatch::opaque(encode_membership(&membership)?),
        ),
        EntryPayload::Normal(Proposal { kind, body, .. }) => (kind, body),
    };
    let index = RaftIndex(entry.log_id.index);
    let term = Term(entry.log_id.leader_id.term);
    Ok(Batch::new(index, term, kind, body))
}

pub(crate) fn batch_to_entry(batch: Batch) -> io::Result<Entry> {
    let header = batch.header;
    let payload = match header.kind {
        BatchKind::Blank => Payload::Blank,
        BatchKind::Membership => Payload::Membership(decode_membership(&batch.body)?),
        BatchKind::Records | BatchKind::Command => {
            let base_offset = Some(header.base_offset);
            Payload::Normal(Proposal {
                kind: header.kind,
                body: batch.body(),
                base_offset,
            })
        }
    };
    Ok(Entry {
        log_id: log_id(header.term.0, header.index.0),
        payload,
    })
}

/// Converts a batch that another broker sent into an entry of openraft. Its offset in this broker's log is not known
/// yet.
pub(crate) fn received_batch_to_entry(batch: Batch) -> io::Result<Entry> {
    let mut entry = batch_to_entry(batch)?;
    if let Payload::Normal(proposal) = &mut entry.payload {
        proposal.base_offset = None;
    }
    Ok(entry)
}

fn take_u64(bytes: &[u8]) -> io::Result<(u64, &[u8])> {
    bytes
        .split_first_chunk::<8>()
        .map(|(number, rest)| (u64::from_le_bytes(*number), rest))
        .ok_or_else(|| decode_error("number"))
}

fn decode_error(what: &str) -> io::Error {
    io::Error::new(
        io::ErrorKind::InvalidData,
        format!("a stored {what} cannot be decoded"),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_membership_needs_voters_with_addresses() {
        let valid = br#"{"configs":[[1]],"nodes":{"1":"broker1:7090"}}"#;
        let membership = decode_membership(valid).expect("decodes");
        assert_eq!(encode_membership(&membership).expect("encodes"), &valid[..]);
        assert!(decode_membership(br#"{"configs":[[]],"nodes":{"1":"broker1:7090"}}"#).is_err());
        assert!(decode_membership(br#"{"configs":[[2]],"nodes":{"1":"broker1:7090"}}"#).is_err());
    }
}
