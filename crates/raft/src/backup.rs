//! Reads the state of a Raft group for a backup, and writes it as a replica of a new group with other members.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;
use std::sync::Arc;

use aklight_common::clock::SharedClock;
use aklight_common::record::RecordBatch;
use aklight_common::{RaftIndex, Term};
use aklight_log::{Batch, BatchKind, Disk, DoneCallback, Log, LogOptions};
use bytes::Bytes;
use openraft::BasicNode;

use crate::state_machine::{end_of_snapshot, rewrite_checkpoint};
use crate::types::{Membership, Vote, log_id};
use crate::{Peer, RaftGroup, codec};

impl RaftGroup {
    /// Returns the snapshot that precedes the log, if any entry is purged, and the entry up to which the log must be copied.
    pub fn backup_snapshot(&self) -> io::Result<(Option<Bytes>, Option<RaftIndex>)> {
        self.state.backup_snapshot()
    }

    /// Returns a checkpoint of the current state.
    pub fn backup_checkpoint(&self) -> io::Result<Vec<u8>> {
        self.state.backup_checkpoint()
    }
}

/// Writes a log. All members that write it from the same input get the same entries.
pub struct LogRestorer {
    log: Log,
    membership: Membership,
}

fn wait_for(operation: impl FnOnce(DoneCallback) -> io::Result<()>) -> io::Result<()> {
    let (sender, receiver) = std::sync::mpsc::channel();
    operation(Box::new(move |result| drop(sender.send(result))))?;
    receiver.recv().map_err(io::Error::other)?
}

impl LogRestorer {
    /// Creates an empty log in `dir`.
    pub fn create(
        disk: Arc<dyn Disk>,
        dir: &Path,
        members: &[Peer],
        clock: SharedClock,
    ) -> io::Result<Self> {
        let voters: BTreeSet<_> = members.iter().map(|it| it.id.0).collect();
        let nodes: BTreeMap<_, _> = members
            .iter()
            .map(|it| (it.id.0, BasicNode::new(&it.address)))
            .collect();
        let membership = Membership::new(vec![voters], nodes).map_err(io::Error::other)?;
        let (log, _) =
            Log::open(disk, dir, LogOptions::default(), clock).map_err(io::Error::other)?;
        Ok(Self { log, membership })
    }

    /// Makes the log begin after the entry of a checkpoint or snapshot, with this state of the state machine.
    pub fn install(&self, checkpoint: &[u8], state: &[u8]) -> io::Result<()> {
        let end = end_of_snapshot(checkpoint)?;
        self.log.save_checkpoint(
            end.index,
            rewrite_checkpoint(checkpoint, self.membership.clone(), state)?,
        )?;
        wait_for(|done| {
            self.log
                .purge_to(end.term, end.index, Some(end.end_offset), done);
            Ok(())
        })
    }

    /// Makes the log begin at an offset, with this state of the state machine.
    pub fn begin_at(&self, offset: aklight_common::Offset, state: &[u8]) -> io::Result<()> {
        self.install(&crate::state_machine::first_checkpoint(offset)?, state)
    }

    /// Appends entries. Each membership in them becomes that of the new group.
    pub fn append(&self, mut batches: Vec<Batch>) -> io::Result<()> {
        for batch in batches
            .iter_mut()
            .filter(|it| it.header.kind == BatchKind::Membership)
        {
            let body = RecordBatch::opaque(codec::encode_membership(&self.membership)?);
            *batch = Batch::new(
                batch.header.index,
                batch.header.term,
                BatchKind::Membership,
                body,
            );
        }
        wait_for(|done| self.log.append(batches, done).map_err(io::Error::other))
    }

    /// Ends the log with a membership in a new term, marks all entries as committed, and closes it.
    pub fn finish(self) -> io::Result<()> {
        let bounds = self.log.bounds();
        let last = bounds.last.or(bounds.purged);
        let (term, index) = last.map_or((Term(0), RaftIndex(0)), |(term, index)| {
            (Term(term.0 + 1), index.next())
        });
        self.append(vec![Batch::new(
            index,
            term,
            BatchKind::Membership,
            RecordBatch::default(),
        )])?;

        let vote = Vote::new(
            term.0,
            self.membership.voter_ids().next().unwrap_or_default(),
        );
        wait_for(|done| {
            self.log.save_vote(codec::encode_vote(&vote), done);
            Ok(())
        })?;
        self.log
            .save_committed(codec::encode_log_id(Some(&log_id(term.0, index.0))));
        self.log.close();
        Ok(())
    }
}
