//! Helpers for tests of the real program: the producer as a process, a fake broker and a fake
//! container engine.

mod broker;
mod engine;
mod process;

pub use broker::{FakeBroker, StoredRecord};
pub use engine::{FakeEngine, event, frames};
pub use process::{ProducerProcess, alive, send, wait_until};
