//! Checks whether entries from another broker fit into a gap of this log, and finds where
//! they go.
//!
//! This relies on Raft's Log Matching Property. The given entries are committed, so the log must hold them. They begin
//! with the entry before the gap. Comparing that entry shows whether both logs are the same up to the gap. They may
//! also include the entry after the gap. Comparing that entry shows whether this log's own entry after the gap is the
//! committed one.

use std::collections::BTreeMap;
use std::sync::Arc;

use aklight_common::{Offset, RaftIndex, Term};

use super::gaps::{MissingEntries, first_index};
use super::{RepairError, io_error};
use crate::format::{BODY_BYTES_MAX, Batch, BatchHeader, BatchKind, BatchStart};
use crate::open_report::Corruption;
use crate::recovery::RecoveredLog;
use crate::scan::{BatchCursor, ScanStep};
use crate::segment::Segment;
use crate::watermarks::LogPosition;

/// Entries from another broker that fill a gap of this log, and the position of the gap.
pub(super) struct GapReplacement<'a> {
    /// The corrupt range of this log. The entries in `run` replace this range.
    pub corruption: Corruption,
    pub run: &'a [Batch],
    /// Whether the repair drops everything after the inserted entries. It does so if the log's later entries conflict
    /// with the inserted ones, or if the missing entries were at the end of the log.
    pub truncates_after: bool,
    /// The index of the first existing entry that the inserted entries (`run`) replace, if they replace any.
    pub replaces: Option<RaftIndex>,
}

impl<'a> GapReplacement<'a> {
    /// Entries that fill a gap. The entries after the gap are kept.
    pub(super) const fn filling(corruption: Corruption, run: &'a [Batch]) -> Self {
        Self {
            corruption,
            run,
            truncates_after: false,
            replaces: None,
        }
    }

    /// Entries with which the repaired log ends.
    const fn ending(corruption: Corruption, run: &'a [Batch], replaces: Option<RaftIndex>) -> Self {
        Self {
            corruption,
            run,
            truncates_after: true,
            replaces,
        }
    }
}

fn mismatch<T>(header: &BatchHeader, reason: impl Into<String>) -> Result<T, RepairError> {
    Err(RepairError::EntryMismatch {
        index: header.index,
        reason: reason.into(),
    })
}

/// Finds where to insert `run`, a list of consecutive entries from another broker, into this log. Entries with an index
/// below `committed` are committed. The call fails if `run` and this log differ in such an entry.
pub(super) fn match_entries<'a>(
    recovered: &RecoveredLog,
    gap: &MissingEntries,
    run: &'a [Batch],
    committed: RaftIndex,
) -> Result<Vec<GapReplacement<'a>>, RepairError> {
    check_run(run)?;
    let Corruption {
        from,
        from_index,
        resume_index,
        ..
    } = gap.corruption;
    let local_from = run[0]
        .header
        .index
        .min(RaftIndex(from_index.0.saturating_sub(1)));
    let local_entries = read_entries(recovered, local_from, resume_index)?;

    let overlap = run.partition_point(|batch| batch.header.index < from_index);
    for (position, Batch { header, .. }) in run[..overlap].iter().enumerate() {
        let Some(local) = local_entries.get(&header.index) else {
            continue;
        };
        if is_same(&local.header, header) {
            continue;
        }
        if header.index < committed {
            return mismatch(header, "it conflicts with a committed entry");
        }

        // This log differs from the other broker's log here. The difference may begin earlier if this is the first
        // supplied entry (`position == 0`) and this log has uncommitted entries before it. In that case, `Diverged`
        // asks the caller to supply earlier entries.
        if position == 0 && header.index > committed.max(first_index(recovered)) {
            return Err(RepairError::Diverged(header.index));
        }

        let replaces = Some(header.index);
        return Ok(vec![GapReplacement::ending(
            local.as_corruption(),
            &run[position..],
            replaces,
        )]);
    }

    let fills = &run[overlap..];
    let Some(first) = fills.first().map(|batch| batch.header) else {
        return Err(RepairError::NoGap(run[0].header.index));
    };
    if first.base_offset != from {
        let offset = first.base_offset;
        return mismatch(
            &first,
            format!("it begins with offset {offset}, not {from}"),
        );
    }
    if overlap == 0
        && from_index > committed.max(first_index(recovered))
        && local_entries.contains_key(&RaftIndex(from_index.0 - 1))
    {
        return mismatch(&first, "the preceding entry must be supplied too");
    }

    if let Some(purged) = recovered.purged
        && purged.index.next() == first.index
    {
        check_term(&first, purged.term)?;
    }

    if gap.missing_tail.is_some() {
        check_end(gap, fills)?;
        return Ok(vec![GapReplacement::ending(
            gap.ranges[0].clone(),
            fills,
            None,
        )]);
    }

    match_gap_end(
        recovered,
        gap,
        fills,
        local_entries.get(&resume_index),
        committed,
    )
}

/// Checks that `fills`, the given entries from the start of a gap on, reach the end of the gap. `local_next` is this
/// log's entry after the gap. If it conflicts with the given entries, the repaired log ends with them.
fn match_gap_end<'a>(
    recovered: &RecoveredLog,
    gap: &MissingEntries,
    fills: &'a [Batch],
    local_next: Option<&LocalEntry<'_>>,
    committed: RaftIndex,
) -> Result<Vec<GapReplacement<'a>>, RepairError> {
    let Corruption {
        from,
        from_index,
        resume,
        resume_index,
        ..
    } = gap.corruption;
    let upto = fills.last().map_or(from_index, |batch| batch.header.index);
    let count = fills.partition_point(|batch| batch.header.index < resume_index);
    let (fills, trailing) = fills.split_at(count);
    let last = fills.last().map(|batch| batch.header);
    let end = last.map_or(from, |last| last.end_offset());
    let last = match last {
        Some(last) if last.index.next() == resume_index && trailing.len() <= 1 => last,
        _ => {
            return Err(RepairError::GapNotFilled {
                upto,
                end,
                resume_index,
                resume,
            });
        }
    };

    let differs = match local_next {
        Some(local) => {
            let differs = trailing
                .first()
                .is_some_and(|batch| !is_same(&local.header, &batch.header));
            differs || end != resume || last.term > local.header.term
        }
        // No readable entry follows the lost range, so there is no header to compare. The only possible check is that
        // the replacement entries end at the same offset as the lost range (`resume`).
        None => end != resume,
    };
    if !differs {
        return Ok(split_by_segment(recovered, gap, fills));
    }
    if resume_index < committed {
        return mismatch(
            &last,
            "it conflicts with the next entry, which is committed",
        );
    }

    Ok(vec![GapReplacement::ending(
        gap.ranges[0].clone(),
        fills,
        Some(resume_index),
    )])
}

/// Splits the entries for a gap that spans several segments, so that each segment gets its own entries.
fn split_by_segment<'a>(
    recovered: &RecoveredLog,
    gap: &MissingEntries,
    run: &'a [Batch],
) -> Vec<GapReplacement<'a>> {
    let base_offset = |range: &Corruption| {
        let segment = recovered
            .segments
            .iter()
            .find(|segment| segment.path == range.segment);
        segment.map_or(range.from, |segment| segment.name.offset)
    };
    let ends = gap.ranges[1..].iter().map(base_offset).chain([Offset::MAX]);

    let mut rest = run;
    let mut matches = Vec::new();
    for (range, end) in gap.ranges.iter().zip(ends) {
        let count = rest.partition_point(|batch| batch.header.base_offset < end);
        let (run, remaining) = rest.split_at(count);
        rest = remaining;
        matches.push(GapReplacement::filling(range.clone(), run));
    }
    matches
}

/// Checks that the entries are valid and contiguous.
fn check_run(run: &[Batch]) -> Result<(), RepairError> {
    let mut before: Option<BatchHeader> = None;
    for Batch { header, body, .. } in run {
        if let Some(before) = before {
            if header.index != before.index.next() {
                return mismatch(header, format!("it comes after entry {}", before.index));
            }
            let offset = header.base_offset;
            let expected = before.end_offset();
            if offset != expected {
                return mismatch(
                    header,
                    format!("it begins with offset {offset}, not {expected}"),
                );
            }
            check_term(header, before.term)?;
        }

        if header.body_len as usize != body.len() || body.len() > BODY_BYTES_MAX {
            let reason = format!("its body has {} bytes, not {}", body.len(), header.body_len);
            return mismatch(header, reason);
        }
        if header.kind != BatchKind::Records && header.records > 0 {
            return mismatch(
                header,
                "it contains records, but entries of its kind have none",
            );
        }
        before = Some(*header);
    }
    Ok(())
}

/// Checks that the term of an entry is not below `before`, the term of the previous entry.
fn check_term(header: &BatchHeader, before: Term) -> Result<(), RepairError> {
    if header.term < before {
        return mismatch(
            header,
            format!("its term {} is below the previous, {before}", header.term),
        );
    }
    Ok(())
}

/// Checks entries that replace the lost entries at the end of the log. The last given entry must be at
/// least as up to date, in Raft's sense, as the last entry that the log had acknowledged.
fn check_end(gap: &MissingEntries, run: &[Batch]) -> Result<(), RepairError> {
    let (Some(lost), Some(last)) = (gap.missing_tail, run.last().map(|batch| batch.header)) else {
        return Ok(());
    };
    if (last.term, last.index) < (lost.term, lost.upto_index) {
        return Err(RepairError::TooFewEntries {
            upto: last.index,
            term: last.term,
            lost,
        });
    }

    let resume = gap.corruption.resume;
    for Batch { header, .. } in run {
        let is_acknowledged = header.term == lost.term && header.index == lost.upto_index;
        if is_acknowledged && header.end_offset() != resume {
            let reason = format!("it ends with offset {}, not {resume}", header.end_offset());
            return mismatch(header, reason);
        }
    }
    Ok(())
}

fn is_same(local: &BatchHeader, given: &BatchHeader) -> bool {
    (local.term, local.end_offset()) == (given.term, given.end_offset())
}

/// An entry that the log under repair already holds, with its segment and its byte position in that segment.
struct LocalEntry<'a> {
    segment: &'a Arc<Segment>,
    position: u64,
    header: BatchHeader,
}

impl LocalEntry<'_> {
    /// Returns a `Corruption` that marks the position of this entry. The repair removes the entry and all later ones.
    fn as_corruption(&self) -> Corruption {
        let from = BatchStart::of(&self.header);
        let resume = BatchStart::after(&self.header);
        Corruption {
            position: self.position,
            ..Corruption::missing(&self.segment.path, from, resume)
        }
    }
}

/// Whether this log has a readable entry with the index and the term of `position`. If so, by the Log Matching
/// Property, this log equals the other replica's log up to that entry.
pub(super) fn contains_entry(
    recovered: &RecoveredLog,
    position: LogPosition,
) -> Result<bool, RepairError> {
    let local = read_entries(recovered, position.index, position.index)?;
    Ok(local
        .get(&position.index)
        .is_some_and(|local| local.header.term == position.term))
}

/// Returns the readable entries from `from` up to and including `upto`.
fn read_entries(
    recovered: &RecoveredLog,
    from: RaftIndex,
    upto: RaftIndex,
) -> Result<BTreeMap<RaftIndex, LocalEntry<'_>>, RepairError> {
    let mut entries = BTreeMap::new();
    for segment in &recovered.segments {
        let summary = segment.summary();
        let Some(file) = segment.file() else { continue };
        if summary.first_index > upto || summary.next_index <= from {
            continue;
        }

        let mut cursor = BatchCursor::with_any_start(&**file, summary.size);
        loop {
            match cursor
                .read_next()
                .map_err(io_error("read", &segment.path))?
            {
                ScanStep::Batch(_, batch) if batch.header.index > upto => break,
                ScanStep::Batch(position, batch) if batch.header.index >= from => {
                    let header = batch.header;
                    entries.insert(
                        header.index,
                        LocalEntry {
                            segment,
                            position,
                            header,
                        },
                    );
                }
                ScanStep::Batch(..) => {}
                ScanStep::End => break,
                ScanStep::Invalid => match segment.corruption_at(cursor.position()) {
                    Some(corruption) if corruption.resume_index <= upto && corruption.bytes > 0 => {
                        cursor.skip(&corruption);
                    }
                    _ => break,
                },
            }
        }
    }
    Ok(entries)
}
