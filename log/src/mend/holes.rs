//! The holes of a log: the ranges of missing entries, which can be requested from another broker.

use aklight_common::RaftIndex;

use crate::recovery::Recovered;
use crate::report::{Damage, LostEnd};

/// A range of entries that the log lacks. The field `lost` is set if the range is at the end of the log.
pub(super) struct Hole {
    /// All missing entries of this hole, as one damaged range. Its `segment` and `position` say where the hole begins.
    pub damage: Damage,
    pub lost: Option<LostEnd>,
    /// The damaged ranges that make up the hole. Usually there is one. There are several if the damage continues from
    /// one segment into the next, because recovery reports a range for each segment.
    pub parts: Vec<Damage>,
}

/// Returns the ranges of missing entries (holes) in a log, in order. Damaged entries that have been purged in the
/// meantime are left out.
pub(super) fn holes_of(found: &Recovered) -> Vec<Hole> {
    let mut damaged = found.report.damaged.clone();
    if let Some(purged) = found.purged {
        damaged.retain(|d| d.resume_index > purged.index.next() || d.resume > purged.end_offset);
    }
    damaged.sort_by_key(|damage| (damage.from_index, damage.from, damage.resume_index));
    let mut holes: Vec<Hole> = Vec::new();
    for damage in damaged {
        match holes.last_mut() {
            Some(hole) if hole.goes_on_in(&damage) => hole.add(damage),
            _ => holes.push(Hole { damage: damage.clone(), lost: None, parts: vec![damage] }),
        }
    }
    if let Some(lost) = found.report.lost_end
        && let Some(end) = holes.iter_mut().rfind(|hole| hole.damage.from_index == lost.from_index)
    {
        end.lost = Some(lost);
    }
    holes
}

/// Returns the index at which a log begins, even if the entry at that index is missing.
pub(super) fn first_index(found: &Recovered) -> RaftIndex {
    found.purged.map_or(RaftIndex(0), |point| point.index.next())
}

/// Whether the entries around the damage follow each other, so that no entry is missing.
fn is_no_entry(damage: &Damage) -> bool {
    (damage.from_index, damage.from) == (damage.resume_index, damage.resume) && damage.bytes > 0
}

impl Hole {
    /// Whether the hole is only a range of damaged bytes, with no entry lost.
    pub(super) fn lacks_nothing(&self) -> bool {
        self.lost.is_none() && is_no_entry(&self.damage)
    }

    /// Whether this hole (a missing range of the log) and the damaged range `next` are one loss that crosses a segment
    /// boundary. Recovery reports such a loss as two ranges. The first one contains offsets but no Raft indexes,
    /// because recovery cannot tell the index at the boundary.
    fn goes_on_in(&self, next: &Damage) -> bool {
        let Damage { from, resume, from_index, resume_index, .. } = self.damage;
        from_index == resume_index
            && from < resume
            && (next.from_index, next.from) == (resume_index, resume)
    }

    fn add(&mut self, damage: Damage) {
        self.damage.resume = damage.resume;
        self.damage.resume_index = damage.resume_index;
        self.parts.push(damage);
    }
}
