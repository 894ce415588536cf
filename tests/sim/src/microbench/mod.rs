//! Measures the cost of a record in the hot paths. The records are the same in every run, so that a tool that counts
//! instructions gets repeatable results.
//!
//! `tools/bench/scripts/instructions.py` runs a path under callgrind, and then again with twice the rounds. The
//! difference is the cost of the records, without the cost of the start. The script compares this cost with the
//! figures that are stored in the repository.
//!
//! ```text
//! path     what it does                                        what it measures
//! parse    bytes → commands                                    LineDecoder, Command
//! route    commands → a batch of records for each partition    Partitioner, RecordBatchBuilder
//! append   batches → a segment                                 Log
//! index    a segment → its index, and a search for a topic     Log
//! filter   FETCH of a quarter of the records, from segments    ┐
//! deliver  FETCH of all records, from segments                 │ a whole broker, through
//! push     SUBSCRIBE to all records, from memory               │ the line protocol
//! ingest   PRODUCE: the steps from parse to append, and Raft   ┘
//! ```
//!
//! The paths are part of the simulation because the instruction count must be the same in every run. That
//! requires one thread, stopped clocks and random numbers from a seed, and the simulation provides all three.
//! Each path uses the narrowest public interface, so that the code behind the interface can change.
//!
//! Left out: sockets, real disks, and time. The bench measures their cost.

mod broker;
mod end_to_end;
mod fake_connection;
mod lines;
mod load;
mod log;

use clap::ValueEnum;

/// A part of the broker's code that runs for every record.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum HotPath {
    /// Decode received bytes into commands
    Parse,
    /// Encode the records of commands as one batch for each partition
    Route,
    /// Append batches to a segment of the log
    Append,
    /// Build the index of a segment, and search it for a topic
    Index,
    /// Send a quarter of the stored records, selected by a pattern, to a client
    Filter,
    /// Send all stored records to a client
    Deliver,
    /// Send new records to a subscriber
    Push,
    /// Receive and store records: all steps together
    Ingest,
}

/// Runs a hot path `rounds` times. Returns the number of records that it processed.
///
/// # Errors
/// When the path gives an unexpected result. Counting the instructions of failed operations would be useless.
pub fn run(path: HotPath, rounds: u64) -> anyhow::Result<u64> {
    match path {
        HotPath::Parse => lines::parse(rounds),
        HotPath::Route => lines::route(rounds),
        HotPath::Append => log::append(rounds),
        HotPath::Index => log::index(rounds),
        HotPath::Filter => end_to_end::filter(rounds),
        HotPath::Deliver => end_to_end::deliver(rounds),
        HotPath::Push => end_to_end::push(rounds),
        HotPath::Ingest => end_to_end::ingest(rounds),
    }
}
