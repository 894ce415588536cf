//! Makes an event stream wait until it has something to do: read records, show that it is alive, or end.
//!
//! A stream ends when its credential expires or is revoked, and when the broker stops.

use std::pin::Pin;
use std::time::Duration;

use aklight_common::{Offset, Pattern};
use aklight_store::Access;
use aklight_store::reading::Live;
use tokio::time::{Sleep, sleep};
use tokio_util::sync::CancellationToken;

/// The subscriptions of one event stream, and the events that can wake the stream.
pub(super) struct Following {
    pub(super) store: Access,
    pub(super) live: Live,
    stopping: CancellationToken,
    silence: Pin<Box<Sleep>>,
    silence_max: Duration,
}

/// The reason why a stream was woken.
pub(super) enum Woken {
    /// The log has records that the stream has not looked at.
    Records,
    /// The stream has sent nothing for too long.
    Silence,
    /// The stream must end, for this reason.
    End(String),
}

impl Following {
    /// Subscribes to patterns from the offsets `start` on. The stream must read once before it waits for a commit.
    pub(super) fn new(
        store: Access,
        patterns: &[Pattern],
        start: &[Offset],
        silence_max: Duration,
    ) -> Self {
        let mut live = Live::default();
        patterns.iter().for_each(|pattern| live.subscribe(pattern, start.to_vec()));
        let stopping = store.stopping();
        Self { store, live, stopping, silence: Box::pin(sleep(silence_max)), silence_max }
    }

    /// Notes that the stream has sent an event.
    pub(super) fn note_sent(&mut self) {
        self.silence.set(sleep(self.silence_max));
    }

    /// Waits for the next thing to do. The future `records` ends when there are records to read.
    pub(super) async fn wait(&mut self, records: impl Future) -> Woken {
        tokio::select! {
            biased;
            denial = self.store.caller().revoked() => Woken::End(denial.to_string()),
            () = self.stopping.cancelled() => Woken::End("the broker is stopping".to_owned()),
            () = &mut self.silence => Woken::Silence,
            _ = records => Woken::Records,
        }
    }
}
