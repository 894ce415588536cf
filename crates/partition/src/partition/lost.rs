//! Replaces a partition of which no copy is left, so that its stream can be used again.
//!
//! Nobody knows how many records it had. The new log begins at the time of the loss in Unix microseconds, which no offset
//! has reached, and which JSON can still represent exactly. All offsets before that are recorded as lost. So a reader
//! gets an error, and no offset is used twice.

use std::io;

use aklight_common::Offset;
use aklight_common::clock::SharedClock;
use aklight_raft::{LogRestorer, Peer};

use super::state_machine::state_with_base;
use crate::base::{BaseBounds, BaseDir, BaseFileWriter, BaseManifest};

/// The lowest first offset, in case the clock was never set.
const START_MIN: u64 = 1 << 50;

/// Whether a partition with these offsets has replaced a lost one, and its retention has not passed the loss yet.
#[must_use]
pub const fn replaces_lost_partition(start: u64, end: u64) -> bool {
    start < START_MIN && START_MIN <= end
}

/// Writes the log to `dir`, which must be empty. All replicas must be given the same members and time.
///
/// # Errors
/// When the disk fails.
pub fn create_lost_partition(
    dir: BaseDir,
    members: &[Peer],
    lost_us: u64,
    clock: SharedClock,
) -> io::Result<()> {
    let end = Offset(lost_us.max(START_MIN));
    let log = LogRestorer::create(dir.disk.clone(), &dir.path, members, clock)?;

    let mut writer = BaseFileWriter::new(dir);
    writer.push_loss_at(Offset(0)..end, lost_us)?;
    let base = BaseManifest {
        bounds: BaseBounds {
            end: end.0,
            ..BaseBounds::default()
        },
        files: writer.finish()?.iter().map(|file| file.stored).collect(),
    };

    log.begin_at(end, &state_with_base(base)?)?;
    log.finish()
}
