//! Checks what each operation of the log does to the disk, including byte ranges and syncs. The
//! scripts are in `tests/golden`.
//!
//! A script consists of commands such as `> append 100 20`. Below each command are the disk
//! operations that it must cause, in order. The name of a script is the rule that it shows. If the
//! operations were changed on purpose, the test fails and prints the new text of the script. Read
//! that text before you replace the script with it.
//!
//! | command | does |
//! |---|---|
//! | `options segment=N reserve=N fsync=always\|never` | for the next `open` |
//! | `begin` | opens a new log, and leaves out its disk operations (one script shows them) |
//! | `open`, `close`, `kill` | opens; closes; ends the process without closing |
//! | `append N …` | appends batches of N body bytes together, and waits |
//! | `blank` | an entry without a body |
//! | `group N …` | one append each, queued while the first is being synced |
//! | `truncate N\|none`, `purge N`, `roll`, `vote TEXT`, `committed TEXT`, `checkpoint TEXT` | as the log's methods |
//! | `fail KIND NAME` | the next such disk operation fails |

use std::fmt::Write;
use std::path::Path;

use aklight_common::record::RecordBatch;
use aklight_common::{RaftIndex, Term};
use aklight_log::{Batch, BatchKind, Fsync, Log, LogHealth, LogOptions, MemoryDisk};

use crate::support::*;

struct ScriptRunner {
    disk: MemoryDisk,
    options: LogOptions,
    log: Option<Log>,
}

impl ScriptRunner {
    fn log(&self) -> &Log {
        self.log.as_ref().expect("the script opens the log first")
    }

    /// Returns a batch of one record, whose body is `bytes` filler bytes. Its index is the log's next index plus
    /// `index_delta`.
    fn batch(&self, index_delta: u64, bytes: usize) -> Batch {
        let bytes = vec![b'x'; bytes].into();
        let body = RecordBatch {
            records: 1,
            first_time_us: 1,
            last_time_us: 1,
            bytes,
            compressed: None,
        };
        Batch::new(
            RaftIndex(next_index(self.log()) + index_delta),
            Term(1),
            BatchKind::Records,
            body,
        )
    }

    fn set(&mut self, option: &str) {
        let (name, value) = option.split_once('=').expect("name=value");
        match name {
            "segment" => self.options.segment_bytes = parse_number(value),
            "reserve" => self.options.preallocate_bytes = parse_number(value),
            "fsync" if value == "never" => self.options.fsync = Fsync::Never,
            "fsync" => self.options.fsync = Fsync::Always,
            _ => panic!("no option {name}"),
        }
    }

    fn append(&self, batches: Vec<Batch>) -> std::io::Result<()> {
        if self.options.fsync == Fsync::Always {
            return wait(|done| self.log().append_inline(batches, done).expect("accepted"));
        }

        // An inline append would leave the hint to the next operation, but other tests can prevent an append from
        // running inline. So this one is queued, and the pool writes the hint after the acknowledgement.
        let hint = || self.disk.contents(&dir().join("committed"));
        let before = hint();
        append(self.log(), batches)?;
        wait_until("the hint is written", || hint() != before);
        Ok(())
    }

    fn group(&self, sizes: &[usize]) {
        self.disk.block_syncs();
        for (position, bytes) in sizes.iter().enumerate() {
            let batch = self.batch(0, *bytes);
            self.log()
                .append(vec![batch], Box::new(|result| result.expect("appended")))
                .expect("accepted");
            if position == 0 {
                self.disk.wait_for_blocked_sync();
            }
        }

        self.disk.unblock_syncs();
        let last = self.log().bounds().last.expect("appended").1;
        assert!(self.log().wait_flushed(last, TIMEOUT).expect("no failure"));
    }

    fn run(&mut self, command: &str) {
        let words: Vec<_> = command.split_whitespace().collect();
        let sizes = || {
            words[1..]
                .iter()
                .map(|word| parse_number(word) as usize)
                .collect::<Vec<_>>()
        };
        let mut result = Ok(());
        match words[0] {
            "options" => words[1..].iter().for_each(|option| self.set(option)),
            "begin" => {
                self.log = Some(open(&self.disk, self.options.clone()).0);
                self.disk.take_trace();
            }
            "open" => self.log = Some(open(&self.disk, self.options.clone()).0),
            "close" => self.log().close(),
            "kill" => {
                let killed = self.disk.kill();
                self.log().close();
                self.disk = killed;
            }
            "append" => {
                let batches = (0..)
                    .zip(sizes())
                    .map(|(index_delta, bytes)| self.batch(index_delta, bytes));
                let batches = batches.collect();
                result = self.append(batches);
            }
            "blank" => result = append(self.log(), vec![blank(next_index(self.log()), 1)]),
            "group" => self.group(&sizes()),
            "truncate" => result = truncate(self.log(), words[1].parse().ok()),
            "purge" => result = purge(self.log(), parse_number(words[1])),
            "roll" => result = self.log().roll(),
            "vote" => result = wait(|done| self.log().save_vote(words[1].into(), done)),
            "committed" => {
                self.log().save_committed(words[1].into());
                // `save_committed` does not wait until the writer has written the text to the file, so the test
                // waits here.
                let path = dir().join("committed");
                let is_written = |bytes: Vec<u8>| {
                    bytes
                        .windows(words[1].len())
                        .any(|part| part == words[1].as_bytes())
                };
                wait_until("it is written", || {
                    self.disk.contents(&path).is_some_and(is_written)
                });
            }
            "checkpoint" => result = self.log().save_checkpoint(RaftIndex(0), words[1].into()),
            "fail" => {
                let kind = ["write", "sync", "reserve"]
                    .into_iter()
                    .find(|kind| *kind == words[1]);
                let kind = kind.expect("a kind of disk operation");
                self.disk
                    .fail(kind, words[2], 0, std::io::ErrorKind::StorageFull);
            }
            other => panic!("no command {other}"),
        }

        if result.is_err() {
            assert_ne!(
                self.log().health(),
                LogHealth::Writable,
                "the log has failed"
            );
        }
    }
}

fn parse_number(text: &str) -> u64 {
    text.parse().expect("a number")
}

/// Runs the commands of a script. Returns the script with the disk operations that they caused.
fn run(script: &str) -> String {
    let mut state = ScriptRunner {
        disk: MemoryDisk::new(),
        options: LogOptions::default(),
        log: None,
    };
    let mut output = String::new();
    for line in script.lines() {
        if let Some(command) = line.strip_prefix("> ") {
            writeln!(output, "{line}").expect("a string");
            let disk = state.disk.clone();
            state.run(command);
            for op in disk.take_trace() {
                writeln!(output, "  {op}").expect("a string");
            }

            if state
                .log
                .as_ref()
                .is_some_and(|log| log.health() != LogHealth::Writable)
            {
                writeln!(output, "  (refuses writes)").expect("a string");
            }
        } else if line.starts_with('#') || line.is_empty() {
            writeln!(output, "{line}").expect("a string");
        }
    }
    output
}

#[test]
fn every_script_causes_its_expected_disk_operations() {
    let golden_dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden");
    let mut scripts: Vec<_> = std::fs::read_dir(golden_dir)
        .expect("exists")
        .map(|entry| entry.expect("readable").path())
        .collect();
    scripts.sort();
    assert!(scripts.len() >= 7);

    let mut changed = String::new();
    for path in scripts {
        let script = std::fs::read_to_string(&path).expect("readable");
        let output = run(&script);
        if output != script {
            write!(changed, "\n=== {}\n{output}", path.display()).expect("a string");
        }
    }

    assert!(
        changed.is_empty(),
        "these scripts have changed results:{changed}"
    );
}
