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
pub enum RunStage {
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
    pub clock: SharedClock,
    pub run_id: Arc<str>,
    /// The seed of all random choices.
    pub seed: u64,
    stage: watch::Receiver<RunStage>,
}

impl ChaosContext {
    /// Creates the state of a run at its first stage, and the sender that changes the stage.
    pub fn new(
        addresses: Vec<String>,
        recorder: Arc<HistoryRecorder>,
        clock: SharedClock,
        run_id: &str,
        seed: u64,
    ) -> (Self, watch::Sender<RunStage>) {
        let (sender, stage) = watch::channel(RunStage::Loading);
        let addresses = addresses.into();
        let run_id = run_id.into();
        (
            Self {
                addresses,
                recorder,
                clock,
                run_id,
                seed,
                stage,
            },
            sender,
        )
    }

    pub fn has_reached(&self, stage: RunStage) -> bool {
        *self.stage.borrow() >= stage
    }

    /// Waits until the run has reached the stage.
    pub async fn wait_for(&mut self, stage: RunStage) {
        // An error means that the channel's sender was dropped, which happens only after the run is over.
        let _ = self.stage.wait_for(|current| *current >= stage).await;
    }
}
