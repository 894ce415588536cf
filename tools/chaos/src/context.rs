//! The environment of the clients of an `aklight-chaos` run: the addresses of the brokers, the history recorder, the
//! clock, and the current stage.
//!
//! ```text
//!  Loading ───────► Draining ────────────► Auditing ────────► Finished
//!  producers        producers wait for     workers end,       all tasks end
//!  send records     the last replies,      consumers
//!                   workers empty queues   catch up
//! ```

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use aklight_common::clock::SharedClock;
use aklight_oracle::ObservedRecord;
use aklight_protocol::wire::Reply;
use aklight_workloads::consumer::ConsumerTracker;
use aklight_workloads::rng::SeededRng;
use aklight_workloads::{ClientHarness, Connection, ConnectionError, EventRecorder, RunPhase};
use tokio::sync::watch;
use tokio::task::JoinSet;

use super::cluster_poller::ChaosHttpClient;
use super::recorder::{HistoryRecorder, TOPICS};
use super::report::Timeline;
use super::{ChaosRun, connection};

/// The range from which each connection's reply timeout is chosen under load, so that some connections survive the
/// pause of a broker and others do not. After the load, the timeout is the end of this range.
const REPLY_TIMEOUT_MS: Range<u64> = 2_000..10_000;

/// The stage of an `aklight-chaos` run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum RunStage {
    Loading,
    Draining,
    Auditing,
    Finished,
}

/// The state of a run. Clones share everything but the random numbers.
#[derive(Clone)]
pub struct ChaosContext {
    /// The addresses of the brokers for the line protocol, in the order of their ids.
    pub addresses: Arc<[String]>,
    /// Collects what clients observe, and passes it to the oracle, which finds lost or changed records.
    pub recorder: Arc<HistoryRecorder>,
    pub clock: SharedClock,
    pub http: ChaosHttpClient,
    pub timeline: Timeline,
    run_id: Arc<str>,
    seed: u64,
    rng: SeededRng,
    consumers: Arc<ConsumerTracker>,
    stage: watch::Receiver<RunStage>,
}

impl ChaosContext {
    /// Creates the state of a run at its first stage, and the sender that changes the stage.
    pub fn new(
        run: &ChaosRun,
        addresses: Vec<String>,
        http: ChaosHttpClient,
    ) -> (Self, watch::Sender<RunStage>) {
        let (sender, stage) = watch::channel(RunStage::Loading);
        let context = Self {
            addresses: addresses.into(),
            recorder: Arc::new(HistoryRecorder::new(&run.run_id, run.clock.clone())),
            clock: run.clock.clone(),
            http,
            timeline: run.timeline.clone(),
            run_id: run.run_id.as_str().into(),
            seed: run.seed,
            rng: SeededRng::for_component(run.seed, "run"),
            consumers: Arc::default(),
            stage,
        };
        (context, sender)
    }

    /// Returns a clone with the random numbers of the client `name`.
    pub fn for_client(&self, name: &str) -> Self {
        Self {
            rng: SeededRng::for_component(self.seed, name),
            ..self.clone()
        }
    }

    /// Starts the client `name`, and cancels it when the run is over.
    pub fn spawn<F>(&self, tasks: &mut JoinSet<()>, name: &str, client: impl FnOnce(Self) -> F)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let client = client(self.for_client(name));
        let mut context = self.clone();
        tasks.spawn(async move {
            tokio::select! {
                () = client => {}
                () = context.wait_for(RunStage::Finished) => {}
            }
        });
    }

    /// Returns the address of a broker for the line protocol. Ids begin at 1.
    pub fn address(&self, broker: u64) -> &str {
        &self.addresses[broker as usize - 1]
    }

    /// Connects to a broker, with a given timeout for its replies.
    pub async fn connect_with_timeout(
        &self,
        broker: u64,
        reply_timeout: Duration,
    ) -> Result<Connection, ConnectionError> {
        let number = self.recorder.next_connection_id();
        connection::open(self.address(broker), broker, number, reply_timeout).await
    }

    /// Waits until the run has reached the stage.
    pub async fn wait_for(&mut self, stage: RunStage) {
        // An error means that the channel's sender was dropped, which happens only after the run is over.
        let _ = self.stage.wait_for(|current| *current >= stage).await;
    }
}

impl ClientHarness for ChaosContext {
    const TOPICS: u16 = TOPICS;

    type Recorder = HistoryRecorder;

    fn brokers(&self) -> Vec<u64> {
        (1..=self.addresses.len() as u64).collect()
    }

    async fn connect(&self, broker: u64) -> Result<Connection, ConnectionError> {
        let timeout_ms = if self.is_draining() {
            REPLY_TIMEOUT_MS.end
        } else {
            rand::random_range(REPLY_TIMEOUT_MS)
        };
        self.connect_with_timeout(broker, Duration::from_millis(timeout_ms))
            .await
    }

    fn rng(&mut self) -> &mut SeededRng {
        &mut self.rng
    }

    fn recorder(&self) -> &HistoryRecorder {
        &self.recorder
    }

    fn consumers(&self) -> &ConsumerTracker {
        &self.consumers
    }

    fn phase(&self) -> RunPhase {
        match *self.stage.borrow() {
            RunStage::Loading => RunPhase::Load,
            RunStage::Draining => RunPhase::Drain,
            RunStage::Auditing | RunStage::Finished => RunPhase::Audit,
        }
    }

    /// Even with `--against`, because the cluster may have queues of its own.
    fn has_queues(&self) -> bool {
        true
    }

    fn topic_name(&self, topic: u16) -> String {
        self.recorder.topic(topic)
    }

    fn client_id(&self, name: &str) -> String {
        format!("chaos-{}-{name}", self.run_id)
    }

    fn parse_record(&self, reply: &Reply<'_>) -> Option<ObservedRecord> {
        self.recorder.parse_record(reply)
    }

    fn on_permanent_error(&self, description: String) {
        self.recorder.record_error_once(description);
    }
}
