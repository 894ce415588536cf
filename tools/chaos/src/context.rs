//! The state that all tasks of an `aklight-chaos` run share: the addresses of the brokers, the history recorder, the
//! clock, and the current stage.
//!
//! ```text
//!  Loading ───────► Draining ────────────► Finished
//!  producers        producers wait for     all tasks end
//!  send records     the last replies,
//!                   consumers catch up
//! ```

use std::sync::Arc;

use aklight_common::clock::SharedClock;
use tokio::sync::watch;

use super::recorder::HistoryRecorder;

/// The stage of an `aklight-chaos` run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Stage {
    Loading,
    Draining,
    Finished,
}

/// The shared state of a run. Cheap to clone.
#[derive(Clone)]
pub struct ChaosContext {
    /// The addresses of the brokers for the line protocol.
    pub addresses: Arc<[String]>,
    /// Collects what clients observe, and passes it to the oracle, which finds lost or changed records.
    pub recorder: Arc<HistoryRecorder>,
    /// The clock that all tasks use.
    pub clock: SharedClock,
    /// The name of this run.
    pub run_id: Arc<str>,
    /// The seed of all random choices.
    pub seed: u64,
    stage: watch::Receiver<Stage>,
}

impl ChaosContext {
    /// Creates the state of a run at its first stage, and the sender that changes the stage.
    pub fn new(
        addresses: Vec<String>,
        recorder: Arc<HistoryRecorder>,
        clock: SharedClock,
        run_id: &str,
        seed: u64,
    ) -> (Self, watch::Sender<Stage>) {
        let (sender, stage) = watch::channel(Stage::Loading);
        let context = Self {
            addresses: addresses.into(),
            recorder,
            clock,
            run_id: run_id.into(),
            seed,
            stage,
        };
        (context, sender)
    }

    /// Whether the run has reached the stage.
    pub fn has_reached(&self, stage: Stage) -> bool {
        *self.stage.borrow() >= stage
    }

    /// Waits until the run has reached the stage.
    pub async fn wait_for(&mut self, stage: Stage) {
        // An error means that the channel's sender was dropped, which happens only after the run is over.
        let _ = self.stage.wait_for(|now| *now >= stage).await;
    }
}
