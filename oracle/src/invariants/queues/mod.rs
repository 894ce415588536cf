//! The guarantees of work queues, one per file.
//!
//! Most of them are checked after the last event. The reason is that a worker holds a message only while its connection
//! is open. Only a later answer on that connection shows that it was still open at a given time.

mod attempts;
mod dead_once;
mod finished;
mod genuine;
mod group_order;
mod one_worker;
mod worked;

use super::Invariant;

/// Returns one checker for each guarantee of queues.
pub(super) fn all() -> [Box<dyn Invariant>; 7] {
    [
        Box::new(worked::Worked),
        Box::new(genuine::Genuine),
        Box::new(finished::Finished),
        Box::new(one_worker::OneWorker),
        Box::new(group_order::GroupOrder),
        Box::new(attempts::Attempts),
        Box::new(dead_once::DeadOnce),
    ]
}

#[cfg(test)]
mod story;
