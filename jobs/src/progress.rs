//! The progress of a run, counted in tasks. Without workers, each piece of the log that is read counts as one task.

use std::sync::atomic::{AtomicU64, Ordering};

use aklight_common::jobs::Stage;
use parking_lot::Mutex;

/// The progress of a run. The code that reads the log updates it, and so does the scheduler of the workers.
#[derive(Debug, Default)]
pub struct Progress {
    pieces: AtomicU64,
    pieces_read: AtomicU64,

    on_workers: Mutex<Option<Vec<Stage>>>,
}

impl Progress {
    /// Adds `count` to the number of pieces (ranges of the log) that the run will read.
    pub fn add_pieces(&self, count: usize) {
        self.pieces.fetch_add(count as u64, Ordering::Relaxed);
    }

    /// Notes that a piece was read.
    pub fn finish_piece(&self) {
        self.pieces_read.fetch_add(1, Ordering::Relaxed);
    }

    /// Stores the progress of each stage of a plan that runs on workers.
    pub fn set_stages(&self, stages: Vec<Stage>) {
        *self.on_workers.lock() = Some(stages);
    }

    /// Returns the progress of each stage. A run without workers has one stage, whose tasks are the pieces of the log.
    pub fn stages(&self) -> Vec<Stage> {
        self.on_workers.lock().clone().unwrap_or_else(|| {
            // One more task stands for the work after the last piece.
            let tasks = self.pieces.load(Ordering::Relaxed) + 1;
            vec![Stage { tasks, done: self.pieces_read.load(Ordering::Relaxed).min(tasks) }]
        })
    }
}
