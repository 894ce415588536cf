//! The progress of a run, counted in tasks. Without workers, each split of the log that is read counts as one task.

use std::sync::atomic::{AtomicU64, Ordering};

use aklight_protocol::jobs::StageProgress;
use parking_lot::Mutex;

/// The progress of a run. The code that reads the log updates it, and so does the scheduler of the workers.
#[derive(Debug, Default)]
pub struct RunProgress {
    splits: AtomicU64,
    splits_read: AtomicU64,
    worker_stages: Mutex<Option<Vec<StageProgress>>>,
}

impl RunProgress {
    pub fn add_splits(&self, count: usize) {
        self.splits.fetch_add(count as u64, Ordering::Relaxed);
    }

    pub fn finish_split(&self) {
        self.splits_read.fetch_add(1, Ordering::Relaxed);
    }

    /// Stores the progress of each stage of a plan that runs on workers.
    pub fn set_stages(&self, stages: Vec<StageProgress>) {
        *self.worker_stages.lock() = Some(stages);
    }

    /// Returns the progress of each stage. A run without workers has one stage, whose tasks are the splits of the log.
    pub fn stages(&self) -> Vec<StageProgress> {
        self.worker_stages.lock().clone().unwrap_or_else(|| {
            // One more task stands for the work after the last split.
            let tasks = self.splits.load(Ordering::Relaxed) + 1;
            vec![StageProgress {
                tasks,
                done: self.splits_read.load(Ordering::Relaxed).min(tasks),
            }]
        })
    }
}
