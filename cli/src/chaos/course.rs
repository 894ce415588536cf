//! The state that all tasks of an `aklight chaos` run share: the addresses of the brokers, the witness (which collects
//! what clients observe), the clock, and the current stage.
//!
//! ```text
//!  Loading ───────► Draining ────────────► Over
//!  producers        producers wait for     all tasks end
//!  send records     the last answers,
//!                   consumers catch up
//! ```

use std::sync::Arc;

use aklight_common::clock::SharedClock;
use tokio::sync::watch;

use super::witness::Witness;

/// The stage of an `aklight chaos` run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Stage {
    Loading,
    Draining,
    Over,
}

/// The shared state of a run. Cheap to clone.
#[derive(Clone)]
pub struct Course {
    /// The addresses of the brokers for the line protocol.
    pub addresses: Arc<[String]>,
    /// Collects what clients observe, and passes it to the oracle, which finds lost or changed records.
    pub witness: Arc<Witness>,
    /// The clock that all tasks use.
    pub clock: SharedClock,
    /// The name of this run.
    pub run: Arc<str>,
    /// The seed of all random choices.
    pub seed: u64,
    stage: watch::Receiver<Stage>,
}

impl Course {
    /// Creates the state of a run at its first stage, and the sender that changes the stage.
    pub fn new(
        addresses: Vec<String>,
        witness: Arc<Witness>,
        clock: SharedClock,
        run: &str,
        seed: u64,
    ) -> (Self, watch::Sender<Stage>) {
        let (sender, stage) = watch::channel(Stage::Loading);
        let course =
            Self { addresses: addresses.into(), witness, clock, run: run.into(), seed, stage };
        (course, sender)
    }

    /// Whether the run has reached the stage.
    pub fn is_at(&self, stage: Stage) -> bool {
        *self.stage.borrow() >= stage
    }

    /// Waits until the run has reached the stage.
    pub async fn reaches(&mut self, stage: Stage) {
        // An error means that the channel's sender was dropped, which happens only after the run is over.
        let _ = self.stage.wait_for(|now| *now >= stage).await;
    }
}
