//! What a client needs from the test harness that runs it.

use aklight_oracle::{
    Event, ObservedRecord, ProduceOutcome, ProducerSequence, QueueClientEvent, QueueCounts,
    RecordId, StreamEvent, StreamOracle,
};
use aklight_protocol::wire::Reply;
use tokio::time::{Duration, Sleep, sleep};

use crate::consumer::ConsumerTracker;
use crate::rng::SeededRng;
use crate::{Connection, ConnectionError};

/// The phase of a run, as clients see it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum RunPhase {
    /// The normal phase: producers send new records, while the other clients consume and read them.
    Load,
    /// Producers send no new records. They only resend records whose result is still unknown.
    Drain,
    /// The final check of all replicas. The queues are empty by now, so the workers stop.
    Audit,
}

/// The cluster and the run, as one client sees them. Each client has its own instance.
pub trait ClientHarness: Send + Sync {
    /// The number of topics to which producers send records.
    const TOPICS: u16;

    /// Receives the events of all clients.
    type Recorder: EventRecorder;

    /// Returns the ids of the brokers that may accept a connection.
    fn brokers(&self) -> Vec<u64>;

    /// Connects to a broker.
    fn connect(
        &self,
        broker: u64,
    ) -> impl Future<Output = Result<Connection, ConnectionError>> + Send;

    /// Returns the client's own random numbers.
    fn rng(&mut self) -> &mut SeededRng;

    /// Returns the history of the run.
    fn recorder(&self) -> &Self::Recorder;

    /// Returns the progress of all persistent consumers.
    fn consumers(&self) -> &ConsumerTracker;

    /// Returns the current phase of the run.
    fn phase(&self) -> RunPhase;

    /// Whether the partitions may hold the records of queues.
    fn has_queues(&self) -> bool;

    /// Returns the name of the topic with this number.
    fn topic_name(&self, topic: u16) -> String;

    /// Returns the id under which a producer or consumer registers. It must be unique in the cluster.
    fn client_id(&self, name: &str) -> String;

    /// Returns the record in a MESSAGE line, or `None` for other lines.
    fn parse_record(&self, reply: &Reply<'_>) -> Option<ObservedRecord>;

    /// Called when a broker returns an error that a retry cannot cure.
    fn on_permanent_error(&self, _description: String) {}

    /// Returns by how much [`Self::throttle_ms`] lengthens a pause.
    fn slowdown(&self) -> u64 {
        1
    }

    /// Whether the load has ended.
    fn is_draining(&self) -> bool {
        self.phase() >= RunPhase::Drain
    }

    /// Returns one of [`Self::brokers`].
    fn random_broker(&mut self) -> Option<u64> {
        let brokers = self.brokers();
        self.rng().pick(&brokers).copied()
    }

    /// Pauses for a random time from `low` to `high` milliseconds.
    fn pause_ms(&mut self, low: u64, high: u64) -> Sleep {
        sleep(Duration::from_millis(self.rng().between(low, high)))
    }

    /// Pauses between two writes.
    fn throttle_ms(&mut self, low: u64, high: u64) -> Sleep {
        self.pause_ms(low, high * self.slowdown())
    }
}

/// Passes events to the oracles, and assigns the numbers that identify records and connections in these events.
pub trait EventRecorder: Send + Sync {
    /// Returns the time of the run's monotonic clock, in microseconds.
    fn now_us(&self) -> u64;

    /// Returns a number that no other connection of the run has.
    fn next_connection_id(&self) -> u32;

    /// Reports an event.
    fn observe(&self, event: &Event);

    /// Reports that a new record is about to be sent. Returns the id that is assigned to the record.
    fn send(
        &self,
        connection: u32,
        key: u32,
        topic: u16,
        sequence: Option<ProducerSequence>,
    ) -> RecordId;

    /// Reports the result that a producer got for a record.
    fn complete(&self, record: RecordId, outcome: ProduceOutcome);

    /// Reports an event of a sender or a worker.
    fn queue(&self, event: QueueClientEvent) {
        self.observe(&Event::Queue(event));
    }

    /// Returns how many messages of queues were sent, received and finished so far.
    fn queue_counts(&self) -> QueueCounts;

    /// Reports an event of the workload with streams.
    fn stream(&self, event: &StreamEvent);

    /// Calls a function with the oracle of the workload with streams.
    fn with_streams<T>(&self, inspect: impl FnOnce(&StreamOracle) -> T) -> T;
}
