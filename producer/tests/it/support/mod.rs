//! Helpers for tests of the real program: the producer as a process, and a fake container engine.

mod engine;
mod process;

pub use aklight_testkit::fake_broker::{FakeBroker, StoredRecord};
pub use aklight_testkit::process::{is_alive, send};
pub use aklight_testkit::wait_until;
pub use engine::{FakeEngine, event};
pub use process::ProducerProcess;
use tempfile::TempDir;

/// Returns a directory for a producer's spool, and a broker that has been started.
pub fn dir_and_broker() -> (TempDir, FakeBroker) {
    (
        tempfile::tempdir().expect("a directory"),
        FakeBroker::start_ordered(),
    )
}
