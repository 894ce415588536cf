//! Tests the check of a log's directory (`verify`). The check must read everything without changing
//! anything. It must report every real problem, and no false ones.

use std::assert_matches;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};

use aklight_common::{Offset, RaftIndex, Term};
use aklight_log::{
    Batch, Disk, DiskFile, EntryDigest, EntryScanner, Log, LogOptions, LogProblemKind, MemoryDisk,
    OpenError, RealDisk, VerifyReport, verify,
};

use crate::support::*;

fn batches(count: u64, term: u64) -> Vec<Batch> {
    (0..count)
        .map(|n| {
            if n == 4 {
                blank(n, term)
            } else {
                records(n, term, 2, 20)
            }
        })
        .collect()
}

/// Returns a disk with a log of twenty batches. Each was acknowledged on its own, and the log was
/// closed properly.
fn filled_log(term: u64) -> MemoryDisk {
    let (disk, log) = new_log(small_segments());
    for batch in batches(20, term) {
        append(&log, vec![batch]).expect("appended");
    }
    wait(|done| log.save_vote(vec![1], done)).expect("saved");
    log.save_checkpoint(RaftIndex(9), b"state".to_vec())
        .expect("saved");
    log.save_committed(b"so far".to_vec());
    log.close();
    disk
}

fn verify_log(disk: &MemoryDisk) -> VerifyReport {
    verify(&*disk.shared(), dir()).expect("there is a log")
}

fn kinds(disk: &MemoryDisk) -> Vec<LogProblemKind> {
    verify_log(disk)
        .problems
        .into_iter()
        .map(|problem| problem.kind)
        .collect()
}

fn entries(disk: &MemoryDisk) -> Vec<EntryDigest> {
    let disk = disk.shared();
    let scanner = EntryScanner::open(&*disk, dir()).expect("there is a log");
    scanner.map(|found| found.expect("no problem")).collect()
}

#[test]
fn an_intact_directory_is_counted_and_not_modified_even_while_open() {
    let disk = filled_log(1);
    let (log, _) = open(&disk, small_segments());
    purge(&log, 7).expect("purged");
    disk.take_trace();
    for _ in 0..2 {
        let found = verify_log(&disk);
        assert_eq!(found.problems, []);
        assert_eq!((found.entries, found.records), (12, 24));
        // Both the log and `verify` include purged entries in the size as long as these are still in a segment.
        assert_eq!(found.bounds, log.bounds());
        assert_eq!(found.committed, Some(b"so far".to_vec()));
        assert!(disk.take_trace().is_empty());
        log.close();
        disk.take_trace();
    }
    let nothing = verify(&MemoryDisk::new(), dir());
    assert_matches!(nothing, Err(OpenError::Io { .. }));
}

#[test]
fn every_flipped_bit_of_a_batch_is_reported_with_its_position() {
    let disk = filled_log(1);
    let digests = entries(&disk);
    let mut reported = 0;
    for path in segment_paths(&disk) {
        for byte in (0..disk.contents(&path).expect("exists").len()).step_by(7) {
            let corrupted = disk.kill();
            corrupted.flip_bit(&path, byte * 8 + byte % 8);
            let found = verify_log(&corrupted);
            let is_batch = found.entries < 20;
            assert_eq!(found.problems.is_empty(), !is_batch, "{byte}: {found:?}");

            if !is_batch {
                continue;
            }
            reported += 1;
            let problem = &found.problems[0];
            assert_eq!(
                (problem.kind.clone(), &problem.file),
                (LogProblemKind::Corrupt, &path)
            );

            let range = problem.position..problem.position + problem.bytes;
            assert!(range.contains(&(byte as u64)), "{byte}: {problem}");
            let lost = digests
                .iter()
                .find(|entry| entry.index == problem.from.0)
                .expect("one");
            assert_eq!(problem.from.1, lost.base_offset);
            assert!(problem.to_string().contains("entry"));
        }
    }
    assert!(reported > 200, "{reported}");
}

#[test]
fn missing_and_truncated_segments_are_reported() {
    let disk = filled_log(1);
    let paths = segment_paths(&disk);
    for (number, path) in paths.iter().enumerate() {
        let corrupted = disk.kill();
        corrupted.shared().remove(path).expect("removed");
        let expected = if number + 1 == paths.len() {
            LogProblemKind::MissingTail
        } else {
            LogProblemKind::Missing
        };
        assert_eq!(kinds(&corrupted), [expected], "segment {number}");

        for len in (0..500).step_by(23) {
            let corrupted = disk.kill();
            corrupted.truncate(path, len);
            assert!(
                !kinds(&corrupted).is_empty(),
                "segment {number} cut at {len}"
            );
        }
    }

    for path in &paths {
        disk.shared().remove(path).expect("removed");
    }
    assert_eq!(kinds(&disk), [LogProblemKind::MissingTail]);
}

#[test]
fn a_torn_write_after_the_acknowledged_end_is_not_a_problem() {
    for seed in 0..60 {
        let found = verify_log(&with_torn_write(seed));
        assert_eq!(found.problems, [], "seed {seed}");
        assert!(found.entries >= 2);
    }
}

#[test]
fn foreign_and_misplaced_segments_are_reported() {
    let old = filled_log(1);
    let new = filled_log(5);
    let paths = segment_paths(&new);
    let put = |path: &Path, from: &MemoryDisk, source: &Path| {
        let disk = new.kill();
        let content = from.contents(source).expect("exists");
        let file = disk.shared().create(path).expect("created");
        file.write_at(&[std::io::IoSlice::new(&content)], 0)
            .expect("written");
        kinds(&disk)
    };
    assert_eq!(
        put(&paths[1], &old, &paths[1]),
        [LogProblemKind::TermRegression]
    );
    let again = put(&paths[2], &new, &paths[1]);
    assert_eq!(again, [LogProblemKind::OutOfOrder, LogProblemKind::Missing]);
}

#[test]
fn corrupt_metadata_files_are_reported() {
    let disk = filled_log(1);
    for name in ["vote", "purged", "committed"] {
        let corrupted = disk.kill();
        corrupt_both_slots(&corrupted, name);
        let found = verify_log(&corrupted);
        assert_eq!(found.problems.len(), 1, "{name}: {found:?}");
        assert_eq!(found.problems[0].kind, LogProblemKind::MetadataFile);
        assert_eq!(found.problems[0].file, dir().join(name));
        corrupted
            .shared()
            .remove(&dir().join(name))
            .expect("removed");
        assert_eq!(kinds(&corrupted), [LogProblemKind::MetadataFile]);
    }

    disk.flip_bit(&dir().join("checkpoint"), 200);
    assert_eq!(kinds(&disk), [LogProblemKind::MetadataFile]);
    disk.shared()
        .remove(&dir().join("checkpoint"))
        .expect("removed");
    assert_eq!(kinds(&disk), [], "a checkpoint is optional");
}

#[test]
fn entry_digests_depend_only_on_the_content() {
    let one = filled_log(1);
    let two = MemoryDisk::new();
    let (log, _) = open(
        &two,
        LogOptions {
            segment_bytes: 2000,
            ..small_opts()
        },
    );
    append(&log, batches(20, 1)).expect("appended at once");
    assert_eq!(entries(&one), entries(&two));
    assert_eq!(
        entries(&one).last().map(EntryDigest::end_offset),
        Some(Offset(38))
    );

    truncate(&log, Some(11)).expect("truncated");
    let mut other = records(12, 1, 2, 20);
    let mut body = other.body.to_vec();
    *body.last_mut().expect("some") ^= 1;
    other.body = body.into();
    append(&log, vec![other]).expect("appended");

    let one = entries(&one);
    let two = entries(&two);
    assert_eq!(one[..12], two[..12]);
    assert_eq!((one[12].term, two[12].index), (Term(1), RaftIndex(12)));
    assert_ne!(one[12].body_crc, two[12].body_crc);
}

/// A disk on which the log is changed just before the n-th file is opened for reading.
struct InterferingDisk {
    disk: MemoryDisk,
    opened: AtomicUsize,
    nth_open: usize,
    interfere: Box<dyn Fn() + Send + Sync>,
}

impl Disk for InterferingDisk {
    fn create_dir_all(&self, dir: &Path) -> io::Result<()> {
        self.disk.create_dir_all(dir)
    }
    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        self.disk.list(dir)
    }
    fn open(&self, _: &Path) -> io::Result<Arc<dyn DiskFile>> {
        panic!("nothing is opened for writing")
    }
    fn open_read(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        if self.opened.fetch_add(1, Ordering::SeqCst) == self.nth_open {
            (self.interfere)();
        }
        self.disk.open_read(path)
    }
    fn create(&self, _: &Path) -> io::Result<Arc<dyn DiskFile>> {
        panic!("nothing is created")
    }
    fn remove(&self, _: &Path) -> io::Result<()> {
        panic!("nothing is removed")
    }
    fn remove_dir(&self, _: &Path) -> io::Result<()> {
        panic!("nothing is removed")
    }
    fn rename(&self, _: &Path, _: &Path) -> io::Result<()> {
        panic!("nothing is renamed")
    }
    fn sync_dir(&self, _: &Path) -> io::Result<()> {
        panic!("nothing is synced")
    }
    fn free_bytes(&self, dir: &Path) -> io::Result<u64> {
        self.disk.free_bytes(dir)
    }
    fn lock(&self, _: &Path) -> io::Result<Box<dyn aklight_log::disk::DiskLock>> {
        panic!("nothing is locked")
    }
}

#[test]
fn concurrent_changes_are_not_problems_but_corruption_is() {
    type Interference = fn(&Log);

    let append_more = |log: &Log, term| {
        let next = next_index(log);
        append(
            log,
            (next..next + 15).map(|n| records(n, term, 1, 60)).collect(),
        )
        .expect("appended");
    };
    let interferences: [Interference; 4] = [
        |log| purge(log, 13).expect("purged"),
        |log| truncate(log, Some(5)).expect("truncated"),
        |_| {},
        |log| {
            wait(|done| log.purge_to(Term(3), RaftIndex(90), Some(Offset(7)), done)).expect("done")
        },
    ];
    for (kind, interfere) in interferences.into_iter().enumerate() {
        for nth_open in 0..20 {
            for grows in [false, true] {
                let disk = filled_log(1);
                let is_corrupt = nth_open == 7 && kind == 2;
                if is_corrupt {
                    disk.flip_bit(&segment_paths(&disk)[0], 8 * 200);
                }

                let (log, _) = open(&disk, small_segments());
                let shared_log = log.clone();
                let interfere = Box::new(move || {
                    interfere(&shared_log);
                    if grows {
                        append_more(&shared_log, 4);
                    }
                });
                let disk = InterferingDisk {
                    disk,
                    opened: AtomicUsize::new(0),
                    nth_open,
                    interfere,
                };
                let expected = usize::from(is_corrupt);
                if kind < 2 && !grows {
                    // Entries are removed while the log is checked. Even a single pass over the log must recognize that
                    // they were removed on purpose, and must report no corruption.
                    let scanner = EntryScanner::open(&disk, dir()).expect("there is a log");
                    let problems: Vec<_> = scanner.filter_map(Result::err).collect();
                    assert_eq!(problems, [], "{kind} at {nth_open}");
                }

                let found = verify(&disk, dir()).expect("there is a log");
                assert_eq!(
                    found.problems.len(),
                    expected,
                    "{kind} at {nth_open}, {grows}: {found:?}"
                );
                log.close();
            }
        }
    }
}

/// The number of appends to the log during one check. Some of them are followed by a truncation or
/// a purge.
const CHANGES_PER_CHECK: u64 = 30;

#[test]
fn concurrent_appends_truncations_and_purges_cause_no_false_problems() {
    let dir = tempfile::tempdir().expect("a directory");
    let (log, _) = open_real(
        dir.path(),
        LogOptions {
            segment_bytes: 4000,
            ..small_opts()
        },
    );
    append(&log, (0..20).map(|n| records(n, 1, 2, 50)).collect()).expect("appended");

    let stop = Arc::new(AtomicBool::new(false));
    let checks = Arc::new(AtomicU64::new(0));
    let writing = log.clone();
    let stopped = stop.clone();
    let checks_done = checks.clone();
    let writer = std::thread::spawn(move || {
        let mut term = 1;
        for round in 0_u64.. {
            // The writer waits here so that it does not outrun the thread that verifies the log. Otherwise, on a fast
            // disk, the log would change hundreds of times during each attempt to verify it. Verification stops after a
            // few attempts, and would then report problems that do not exist.
            while round > CHANGES_PER_CHECK * (checks_done.load(Ordering::Relaxed) + 1)
                && !stopped.load(Ordering::Relaxed)
            {
                std::thread::yield_now();
            }

            if stopped.load(Ordering::Relaxed) {
                break;
            }
            let end = writing.bounds().last.expect("some").1.0;
            let new_batches = (end + 1..end + 12)
                .map(|n| records(n, term, 2, 50))
                .collect();
            append(&writing, new_batches).expect("appended");
            if round % 5 == 4 {
                term += 1;
                truncate(&writing, Some(end - 3)).expect("truncated");
            }
            if round % 7 == 6 {
                purge(&writing, end - 40.min(end)).expect("purged");
            }
        }
    });

    for round in 0..300 {
        let found = verify(&RealDisk, dir.path()).expect("there is a log");
        assert_eq!(found.problems, [], "round {round}");
        checks.fetch_add(1, Ordering::Relaxed);
    }

    stop.store(true, Ordering::Relaxed);
    writer.join().expect("no panic");
    log.close();
    let found = verify(&RealDisk, dir.path()).expect("there is a log");
    assert_eq!(
        (found.problems, found.bounds.last),
        (Vec::new(), log.bounds().last)
    );
}
