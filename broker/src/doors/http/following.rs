//! Makes an event stream wait until it has something to do: read records, show that it is alive, or end.
//!
//! A stream ends when its credential expires or is revoked, and when the broker stops.

use std::pin::Pin;
use std::time::Duration;

use aklight_common::{Offset, Pattern};
use aklight_store::Access;
use aklight_store::reading::Live;
use tokio::sync::watch;
use tokio::task::yield_now;
use tokio::time::{Sleep, sleep};
use tokio_util::sync::CancellationToken;

/// The shortest pause that tokio's timers can make.
const PAUSE_MIN: Duration = Duration::from_millis(1);

const STOPPING: &str = "the broker is stopping";

/// The subscriptions of one event stream, and all that it waits for.
pub(super) struct Following {
    pub(super) store: Access,
    pub(super) live: Live,
    commits: watch::Receiver<u64>,
    stopping: CancellationToken,
    silence: Pin<Box<Sleep>>,
    silence_max: Duration,
}

/// What a stream must do next.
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
        let (commits, stopping) = (store.commits(), store.stopping());
        Self { store, live, commits, stopping, silence: Box::pin(sleep(silence_max)), silence_max }
    }

    /// Notes that the stream has sent an event.
    pub(super) fn note_sent(&mut self) {
        self.silence.set(sleep(self.silence_max));
    }

    /// Waits for the next thing to do. With `has_more`, only lets other tasks run. After a commit, waits as long as
    /// `pause` says, so that the records of further commits are read together.
    pub(super) async fn wait(&mut self, has_more: bool, pause: impl FnOnce() -> Duration) -> Woken {
        tokio::select! {
            biased;
            denial = self.store.caller().revoked() => return Woken::End(denial.to_string()),
            () = self.stopping.cancelled() => return Woken::End(STOPPING.to_owned()),
            () = &mut self.silence => return Woken::Silence,
            () = yield_now(), if has_more => return Woken::Records,
            changed = self.commits.changed(), if !has_more => if changed.is_err() {
                return Woken::End(STOPPING.to_owned());
            },
        }
        let pause = pause();
        if pause >= PAUSE_MIN {
            sleep(pause).await;
            self.commits.mark_unchanged();
        }
        Woken::Records
    }
}
