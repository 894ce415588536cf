//! Example histories for the tests of queues. They use queue 0, group 1, and timeouts of 100 ms. Message n has the id
//! n. Times are in milliseconds.

use super::super::story::Story;
use crate::{Event, QueueEvent, Task};

const HOLD_US: u64 = 100_000;
pub(super) const ATTEMPTS_MAX: u32 = 3;

/// Returns the `Task` for delivery number `attempt` of `message`. The message comes from its original queue.
pub(super) const fn task(message: u64, attempt: u32) -> Task {
    Task { message, queue: 0, is_dead: false, group: 1, id: message, attempt }
}

/// Returns the `Task` for the first delivery of `message` from the dead-letter queue, where it has the id `id`.
pub(super) const fn dead(message: u64, id: u64) -> Task {
    Task { is_dead: true, id, ..task(message, 1) }
}

/// Returns an example history in which `count` messages were sent and acknowledged.
pub(super) fn messages(count: u64) -> Story {
    (0..count).fold(Story::new(), |story, message| {
        let sent = QueueEvent::Sent { message, queue: 0, group: 1, attempts_max: ATTEMPTS_MAX };
        story.queue(sent).queue(QueueEvent::Accepted { message, id: message })
    })
}

impl Story {
    pub(super) fn queue(self, event: QueueEvent) -> Self {
        self.tell(Event::Queue(event))
    }

    /// Adds a delivery: a worker sends a RECEIVE at `asked_ms` and receives the message at `at_ms`.
    pub(super) fn received(self, task: Task, asked_ms: u64, at_ms: u64) -> Self {
        let (asked_us, at_us) = (asked_ms * 1000, at_ms * 1000);
        self.queue(QueueEvent::Received { task, connection: 1, asked_us, hold_us: HOLD_US, at_us })
    }

    pub(super) fn open(self, asked_ms: u64) -> Self {
        self.queue(QueueEvent::Open { connection: 1, asked_us: asked_ms * 1000 })
    }

    pub(super) fn extended(self, task: Task, asked_ms: u64) -> Self {
        self.queue(QueueEvent::Extended { task, asked_us: asked_ms * 1000 })
    }

    pub(super) fn returning(self, task: Task, at_ms: u64) -> Self {
        self.queue(QueueEvent::Returning { task, at_us: at_ms * 1000 })
    }

    pub(super) fn finishing(self, task: Task, at_ms: u64) -> Self {
        self.queue(QueueEvent::Finishing { task, at_us: at_ms * 1000 })
    }

    pub(super) fn finished(self, task: Task, at_ms: u64) -> Self {
        self.finishing(task, at_ms).queue(QueueEvent::Finished { task, at_us: at_ms * 1000 })
    }
}
