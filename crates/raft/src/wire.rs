//! The format of the messages between the replicas of a Raft group. It does not depend on openraft, so two releases
//! with different versions of openraft understand each other.
//!
//! A log id is `u8` 1, `u64` term, `u64` index; a missing log id is only `u8` 0. A vote is `u64` term, `u64` broker,
//! `u8` committed. An entry is `u64` index, `u64` term, `u8` kind (the same number as in the log), `u32` records, `u64`
//! first time, `u64` last time, `u32` length, and the body. The message that announces a snapshot has the checksum of
//! the snapshot's bytes. `crate::peer_message` describes the rules that all messages follow.

use std::io;

use aklight_common::{Offset, RaftIndex, Term};
use aklight_log::{Batch, BatchKind};
use bytes::{BufMut, Bytes, BytesMut};
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, TransferLeaderRequest, VoteRequest,
    VoteResponse,
};
use openraft::vote::RaftVote as _;

use crate::codec;
use crate::peer_message::{
    decode_error, get_bytes, get_record_batch, get_u8, get_u32, get_u64, put_bytes,
    put_record_batch, seal, verify_checksum, with_checksum,
};
use crate::types::{Entry, LogId, Proposal, RaftTypes, SnapshotMeta, Vote, log_id};

/// The maximum value of a term or a log index. No log reaches this value. Larger values are refused, because adding one
/// to the highest possible number would overflow.
const TERM_OR_INDEX_MAX: u64 = 1 << 62;

/// The size of an entry in bytes, not counting its body.
const ENTRY_HEADER_BYTES: usize = 41;

pub(crate) fn encode_append(request: AppendEntriesRequest<RaftTypes>) -> io::Result<Bytes> {
    let mut out = with_checksum(256);
    put_vote(&mut out, &request.vote);
    put_log_id(&mut out, request.prev_log_id.as_ref());
    put_log_id(&mut out, request.leader_commit.as_ref());
    out.put_u32_le(encode_count(request.entries.len())?);
    for entry in request.entries {
        put_batch(&mut out, &codec::entry_to_batch(entry)?);
    }
    Ok(seal(out))
}

pub(crate) fn decode_append(body: Bytes) -> io::Result<AppendEntriesRequest<RaftTypes>> {
    let mut body = verify_checksum(body)?;
    let vote = get_vote(&mut body)?;
    let prev_log_id = get_log_id(&mut body)?;
    let leader_commit = get_log_id(&mut body)?;
    let entries = (0..get_u32(&mut body)?)
        // Entries are sent without their offsets, because each broker computes the offsets from its own log.
        .map(|_| codec::received_batch_to_entry(get_batch(&mut body, Offset(0))?))
        .collect::<io::Result<Vec<Entry>>>()?;
    let ids = prev_log_id
        .iter()
        .chain(entries.iter().map(|entry| &entry.log_id));
    let first = prev_log_id.is_none().then_some(0);
    if !are_in_order(ids, first, vote.leader_id.term) {
        return Err(decode_error("its entries are out of order"));
    }

    Ok(AppendEntriesRequest {
        vote,
        prev_log_id,
        entries,
        leader_commit,
    })
}

/// Whether the log ids are valid: their indexes have no gaps, their terms never decrease, and no term is
/// higher than the leader's term.
fn are_in_order<'a>(
    ids: impl Iterator<Item = &'a LogId>,
    first: Option<u64>,
    leader_term: u64,
) -> bool {
    let mut next = first;
    let mut term = 0;
    for id in ids {
        let follows = next.is_none_or(|next| next == id.index);
        if !follows || !(term..=leader_term).contains(&id.leader_id.term) {
            return false;
        }
        next = Some(id.index + 1);
        term = id.leader_id.term;
    }
    true
}

pub(crate) fn encode_append_response(response: &AppendResult<RaftTypes>) -> Bytes {
    let mut out = BytesMut::with_capacity(24);
    match response {
        Ok(matching) => {
            out.put_u8(0);
            put_log_id(&mut out, matching.as_ref());
        }
        // The format has no field for the hint. Without it, the leader finds the last common entry by binary search.
        Err(AppendError::Conflict {
            log_id: conflict,
            hint: _,
        }) => {
            out.put_u8(1);
            put_log_id(&mut out, Some(conflict));
        }
        Err(AppendError::HigherVote(vote)) => {
            out.put_u8(2);
            put_vote(&mut out, vote);
        }
    }
    out.freeze()
}

pub(crate) fn decode_append_response(mut body: Bytes) -> io::Result<AppendResult<RaftTypes>> {
    Ok(match get_u8(&mut body)? {
        0 => Ok(get_log_id(&mut body)?),
        1 => {
            let conflict =
                get_log_id(&mut body)?.ok_or_else(|| decode_error("a conflict names no entry"))?;
            Err(AppendError::Conflict {
                log_id: conflict,
                hint: None,
            })
        }
        2 => Err(AppendError::HigherVote(get_vote(&mut body)?)),
        _ => return Err(decode_error("the response is of an unknown kind")),
    })
}

pub(crate) fn encode_vote_request(request: &VoteRequest<RaftTypes>) -> Bytes {
    let mut out = BytesMut::with_capacity(40);
    put_vote(&mut out, &request.vote);
    put_log_id(&mut out, request.last_log_id.as_ref());
    out.put_u8(u8::from(request.leadership_transfer_from.is_some()));
    out.freeze()
}

/// Reads what [`encode_vote_request`] wrote. `local` is the vote of the receiving replica.
///
/// During a leadership transfer, openraft ignores the lease only of the leader that started the transfer. The message
/// does not name that leader. But the candidate's term directly follows that leader's, and a term has only one leader.
pub(crate) fn decode_vote_request(
    mut body: Bytes,
    local: Vote,
) -> io::Result<VoteRequest<RaftTypes>> {
    let vote = get_vote(&mut body)?;
    let last_log_id = get_log_id(&mut body)?;
    let is_transfer = get_u8(&mut body)? == 1;
    let is_previous_leader =
        local.committed && vote.leader_id.term.checked_sub(1) == Some(local.leader_id.term);
    let leadership_transfer_from = (is_transfer && is_previous_leader).then_some(local);
    Ok(VoteRequest {
        vote,
        last_log_id,
        leadership_transfer_from,
    })
}

pub(crate) fn encode_vote_response(response: &VoteResponse<RaftTypes>) -> Bytes {
    let mut out = BytesMut::with_capacity(40);
    put_vote(&mut out, &response.vote);
    out.put_u8(u8::from(response.vote_granted));
    put_log_id(&mut out, response.last_log_id.as_ref());
    out.freeze()
}

pub(crate) fn decode_vote_response(mut body: Bytes) -> io::Result<VoteResponse<RaftTypes>> {
    let vote = get_vote(&mut body)?;
    let vote_granted = get_u8(&mut body)? == 1;
    let last_log_id = get_log_id(&mut body)?;
    Ok(VoteResponse {
        vote,
        vote_granted,
        last_log_id,
    })
}

/// Encodes a Raft vote as a whole message. A broker replies with this message when it has received a snapshot.
pub(crate) fn encode_vote(vote: &Vote) -> Bytes {
    let mut out = BytesMut::with_capacity(17);
    put_vote(&mut out, vote);
    out.freeze()
}

pub(crate) fn decode_vote(mut body: Bytes) -> io::Result<Vote> {
    get_vote(&mut body)
}

/// Encodes a leader's request that the receiver take over as the leader.
pub(crate) fn encode_transfer(request: &TransferLeaderRequest<RaftTypes>) -> Bytes {
    let mut out = BytesMut::with_capacity(48);
    put_vote(&mut out, request.from_leader());
    out.put_u64_le(*request.to_node_id());
    put_log_id(&mut out, request.last_log_id());
    out.freeze()
}

pub(crate) fn decode_transfer(mut body: Bytes) -> io::Result<TransferLeaderRequest<RaftTypes>> {
    let vote = get_vote(&mut body)?;
    let to = get_u64(&mut body)?;
    Ok(TransferLeaderRequest::new(vote, to, get_log_id(&mut body)?))
}

/// The message that precedes the bytes of a snapshot.
pub(crate) struct SnapshotHeader {
    /// The leader's vote.
    pub(crate) vote: Vote,
    /// The last entry that the snapshot covers, and the membership at that entry.
    pub(crate) meta: SnapshotMeta,
    /// The size of the snapshot in bytes.
    pub(crate) bytes: usize,
    crc: u32,
}

impl SnapshotHeader {
    /// Whether `snapshot` has the length and the checksum that this message announces.
    pub(crate) fn matches(&self, snapshot: &[u8]) -> bool {
        self.bytes == snapshot.len() && self.crc == crc32c::crc32c(snapshot)
    }
}

/// Encodes the message that precedes a snapshot's bytes. It holds the leader's vote, the last entry that the snapshot
/// covers, the membership, and the snapshot's length and checksum.
pub(crate) fn encode_snapshot_header(
    vote: &Vote,
    meta: &SnapshotMeta,
    snapshot: &[u8],
) -> io::Result<Bytes> {
    let membership = codec::encode_stored_membership(&meta.last_membership)?;
    let mut out = BytesMut::with_capacity(64 + membership.len());
    put_vote(&mut out, vote);
    put_log_id(&mut out, meta.last_log_id.as_ref());
    out.put_u32_le(encode_count(snapshot.len())?);
    put_bytes(&mut out, &membership);
    out.put_u32_le(crc32c::crc32c(snapshot));
    Ok(out.freeze())
}

/// Reads what [`encode_snapshot_header`] wrote.
pub(crate) fn decode_snapshot_header(mut body: Bytes) -> io::Result<SnapshotHeader> {
    let vote = get_vote(&mut body)?;
    let last_log_id = get_log_id(&mut body)?;
    if !are_in_order(last_log_id.iter(), None, vote.leader_id.term) {
        return Err(decode_error(
            "the last entry of a snapshot has a later term than its leader",
        ));
    }

    let bytes = get_u32(&mut body)? as usize;
    let membership = get_bytes(&mut body)?;
    let last_membership = codec::decode_stored_membership(&membership)?;
    let crc = get_u32(&mut body)?;
    Ok(SnapshotHeader {
        vote,
        meta: SnapshotMeta {
            last_log_id,
            last_membership,
        },
        bytes,
        crc,
    })
}

/// Encodes a proposal that is sent to the leader.
pub(crate) fn encode_proposal(proposal: &Proposal) -> Bytes {
    let mut out = with_checksum(256);
    out.put_u8(proposal.kind as u8);
    put_record_batch(&mut out, &proposal.body);
    seal(out)
}

pub(crate) fn decode_proposal(body: Bytes) -> io::Result<Proposal> {
    let mut body = verify_checksum(body)?;
    let kind = get_kind(&mut body)?;
    Ok(Proposal {
        kind,
        body: get_record_batch(&mut body)?,
        base_offset: None,
    })
}

/// Encodes entries as the log holds them, with their offsets. They are used to repair a corrupt replica.
///
/// # Errors
/// Never for entries that were read from a log.
pub(crate) fn encode_entries(batches: &[Batch]) -> io::Result<Bytes> {
    let mut out = with_checksum(256);
    out.put_u32_le(encode_count(batches.len())?);
    for batch in batches {
        out.put_u64_le(batch.header.base_offset.0);
        put_batch(&mut out, batch);
    }
    Ok(seal(out))
}

/// Reads what `encode_entries` wrote.
///
/// # Errors
/// When the message is corrupt, or does not contain entries.
pub fn decode_entries(body: Bytes) -> io::Result<Vec<Batch>> {
    let mut body = verify_checksum(body)?;
    (0..get_u32(&mut body)?)
        .map(|_| {
            let base_offset = Offset(get_u64(&mut body)?);
            get_batch(&mut body, base_offset)
        })
        .collect()
}

pub(crate) fn encode_index(index: Option<RaftIndex>) -> Bytes {
    let mut out = BytesMut::with_capacity(9);
    out.put_u8(u8::from(index.is_some()));
    out.put_u64_le(index.map_or(0, |index| index.0));
    out.freeze()
}

pub(crate) fn decode_index(mut body: Bytes) -> io::Result<Option<RaftIndex>> {
    let is_some = get_u8(&mut body)? == 1;
    let index = get_u64(&mut body)?;
    Ok(is_some.then_some(RaftIndex(index)))
}

fn put_vote(out: &mut BytesMut, vote: &Vote) {
    out.put_slice(&codec::encode_vote(vote));
}

fn get_vote(body: &mut Bytes) -> io::Result<Vote> {
    let term = get_term_or_index(body)?;
    let voted_for = get_u64(body)?;
    let leader = openraft::impls::leader_id_std::LeaderId { term, voted_for };
    Ok(Vote::from_leader_id(leader, get_u8(body)? == 1))
}

fn put_log_id(out: &mut BytesMut, id: Option<&LogId>) {
    out.put_u8(u8::from(id.is_some()));
    if let Some(id) = id {
        out.put_u64_le(id.leader_id.term);
        out.put_u64_le(id.index);
    }
}

fn get_log_id(body: &mut Bytes) -> io::Result<Option<LogId>> {
    if get_u8(body)? == 0 {
        return Ok(None);
    }
    let term = get_term_or_index(body)?;
    Ok(Some(log_id(term, get_term_or_index(body)?)))
}

fn put_batch(out: &mut BytesMut, batch: &Batch) {
    out.reserve(ENTRY_HEADER_BYTES + batch.body.len());
    out.put_u64_le(batch.header.index.0);
    out.put_u64_le(batch.header.term.0);
    out.put_u8(batch.header.kind as u8);
    put_record_batch(out, &batch.body());
}

fn get_batch(body: &mut Bytes, base_offset: Offset) -> io::Result<Batch> {
    let index = RaftIndex(get_term_or_index(body)?);
    let term = Term(get_term_or_index(body)?);
    let mut batch = Batch::new(index, term, get_kind(body)?, get_record_batch(body)?);
    batch.header.base_offset = base_offset;
    Ok(batch)
}

fn get_kind(body: &mut Bytes) -> io::Result<BatchKind> {
    BatchKind::from_byte(get_u8(body)?)
        .ok_or_else(|| decode_error("an entry is of an unknown kind"))
}

/// Reads a Raft term or a log index.
fn get_term_or_index(body: &mut Bytes) -> io::Result<u64> {
    let number = get_u64(body)?;
    if number > TERM_OR_INDEX_MAX {
        return Err(decode_error("it names an impossible term or entry"));
    }
    Ok(number)
}

fn encode_count(number: usize) -> io::Result<u32> {
    u32::try_from(number).map_err(io::Error::other)
}

#[cfg(test)]
mod tests {
    use aklight_common::record::RecordBatch;

    use super::*;
    use crate::types::Payload;

    fn entry(index: u64, body: &'static [u8]) -> Entry {
        let bytes = Bytes::from_static(body);
        let body = RecordBatch {
            records: 3,
            first_time_us: 10,
            last_time_us: 12,
            bytes,
            compressed: None,
        };
        Entry {
            log_id: log_id(4, index),
            payload: Payload::Normal(Proposal::records(body)),
        }
    }

    fn vote(term: u64) -> Vote {
        Vote::new_committed(term, 2)
    }

    #[test]
    fn a_snapshot_corrupted_in_transit_does_not_match_its_header() {
        let meta = SnapshotMeta {
            last_log_id: Some(log_id(4, 6)),
            ..SnapshotMeta::default()
        };
        let header = encode_snapshot_header(&vote(5), &meta, b"state").expect("encodes");
        let read = decode_snapshot_header(header.clone()).expect("decodes");
        assert_eq!((read.vote, &read.meta, read.bytes), (vote(5), &meta, 5));

        let whole: Vec<_> = [&b"state"[..], b"statf", b"stat"]
            .map(|s| read.matches(s))
            .into();
        assert_eq!(whole, [true, false, false]);
        assert!(
            decode_snapshot_header(header.slice(..header.len() - 4)).is_err(),
            "no checksum"
        );

        let invalid_header = encode_snapshot_header(&vote(3), &meta, b"state").expect("encodes");
        assert!(
            decode_snapshot_header(invalid_header).is_err(),
            "no entry is of a later term than its leader"
        );
    }

    #[test]
    fn entries_round_trip_and_trailing_bytes_are_ignored() {
        let request = AppendEntriesRequest {
            vote: vote(5),
            prev_log_id: Some(log_id(4, 6)),
            entries: vec![entry(7, b"one"), entry(8, b"")],
            leader_commit: None,
        };
        let encoded = encode_append(request.clone()).expect("encodes");
        let mut longer = BytesMut::from(&encoded[..]);
        longer.put_slice(b"a field of a later release");

        let longer = seal(longer);
        for body in [encoded, longer] {
            let decoded = decode_append(body).expect("decodes");
            assert_eq!(decoded.vote, request.vote);
            assert_eq!(decoded.prev_log_id, request.prev_log_id);
            assert_eq!(decoded.leader_commit, None);
            assert_eq!(
                format!("{:?}", decoded.entries),
                format!("{:?}", request.entries)
            );
        }
    }

    #[test]
    fn a_flipped_bit_is_detected() {
        let request = AppendEntriesRequest {
            vote: vote(5),
            prev_log_id: None,
            entries: vec![entry(0, b"payload")],
            leader_commit: None,
        };
        let encoded = encode_append(request).expect("encodes");
        for bit in 0..encoded.len() * 8 {
            let mut corrupted = encoded.to_vec();
            corrupted[bit / 8] ^= 1 << (bit % 8);
            assert!(decode_append(corrupted.into()).is_err(), "bit {bit}");
        }
    }

    #[test]
    fn responses_round_trip() {
        for response in [
            Ok(None),
            Ok(Some(log_id(3, 9))),
            Err(AppendError::Conflict {
                log_id: log_id(1, 2),
                hint: None,
            }),
            Err(AppendError::HigherVote(vote(8))),
        ] {
            let body = encode_append_response(&response);
            assert_eq!(decode_append_response(body).expect("decodes"), response);
        }
    }

    fn transfer_vote_request() -> VoteRequest<RaftTypes> {
        VoteRequest {
            vote: vote(2),
            last_log_id: None,
            leadership_transfer_from: Some(vote(1)),
        }
    }

    #[test]
    fn a_truncated_message_is_rejected() {
        let request = transfer_vote_request();
        let whole = encode_vote_request(&request);
        for length in 0..whole.len() {
            assert!(
                decode_vote_request(whole.slice(..length), vote(1)).is_err(),
                "{length} bytes"
            );
        }

        assert_eq!(
            decode_vote_request(whole, vote(1)).expect("decodes"),
            request
        );
    }

    #[test]
    fn a_leadership_transfer_overrides_only_the_lease_of_the_previous_leader() {
        let transfer = encode_vote_request(&transfer_vote_request());
        // Term, broker, committed, no log id, and the flag of the transfer.
        assert_eq!(
            transfer,
            [&2_u64.to_le_bytes()[..], &2_u64.to_le_bytes(), &[1, 0, 1]].concat()
        );

        let election = encode_vote_request(&VoteRequest::new(vote(2), None));
        for (body, local, expected) in [
            (&transfer, vote(1), Some(vote(1))),
            (&transfer, vote(0), None),
            (&transfer, vote(2), None),
            (&election, vote(1), None),
        ] {
            let request = decode_vote_request(body.clone(), local).expect("decodes");
            assert_eq!(request.leadership_transfer_from, expected, "{local}");
        }
    }
}
