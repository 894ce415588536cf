//! Tests how much disk space a log takes, and that removing its directory frees the space.

use aklight_common::RaftIndex;
use aklight_common::clock::ManualClock;
use aklight_log::disk::{DiskOp, remove_dir_all};
use aklight_log::{Log, LogOptions, MemoryDisk, RealDisk};

use crate::support::*;

#[test]
fn a_quiet_log_takes_little_space() {
    let (disk, log) = new_log(LogOptions::default());
    append(&log, vec![records(0, 1, 1, 100)]).expect("appended");
    log.save_checkpoint(RaftIndex(0), b"state".to_vec())
        .expect("saved");
    let bytes: u64 = disk
        .files()
        .iter()
        .map(|(_, bytes)| bytes.next_multiple_of(4096))
        .sum();
    assert!(bytes <= 100 << 10, "{bytes}");
}

#[test]
fn preallocation_doubles_and_begins_at_the_full_step_only_after_a_full_segment() {
    let options = LogOptions {
        segment_bytes: 1 << 20,
        preallocate_bytes: 256 << 10,
        ..small_opts()
    };
    let (disk, log) = new_log(options);
    let steps_kib = |entries| -> Vec<u64> {
        for _ in 0..entries {
            append(&log, vec![records(next_index(&log), 1, 1, 50_000)]).expect("appended");
        }
        let step = |op| match op {
            DiskOp::Preallocate(_, _, bytes) => Some(bytes >> 10),
            _ => None,
        };
        disk.take_trace().into_iter().filter_map(step).collect()
    };
    assert_eq!(steps_kib(20), [64, 64, 128, 256, 256, 256]);
    assert_eq!(steps_kib(1), [256]);
    log.roll().expect("rolled");
    assert_eq!(steps_kib(1), [64]);
}

#[test]
fn a_removed_directory_is_no_longer_listed() {
    let temp = tempfile::tempdir().expect("a directory");
    let memory = MemoryDisk::new();
    let dir = temp.path().join("partition_7.log");
    for disk in [RealDisk::shared(), memory.shared()] {
        drop(Log::open(disk.clone(), &dir, small_opts(), ManualClock::at(1)).expect("opens"));
        assert_eq!(disk.list(temp.path()).expect("listed"), ["partition_7.log"]);
        assert!(disk.remove_dir(&dir).is_err(), "it is not empty");
        for _ in 0..2 {
            remove_dir_all(&*disk, &dir).expect("removed");
            assert_eq!(disk.list(temp.path()).expect("listed"), [""; 0]);
        }
    }
    assert!((0..16).all(|seed| memory.crash(seed).files().is_empty()));
}
