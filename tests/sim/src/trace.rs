//! The trace of a run: a digest of all events, and a human-readable log of the events.
//!
//! Two runs of one seed must have the same digest. The digest covers each delivered message, each change to a
//! disk, and everything that a client received.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::rng::mix;

/// Records the events of a run. Clones share the trace.
#[derive(Clone)]
pub struct Trace {
    shared: Arc<TraceState>,
    verbose: bool,
}

#[derive(Default)]
struct TraceState {
    digest: AtomicU64,
    now_us: AtomicU64,
}

impl Trace {
    /// Returns a new trace. If `verbose` is set, events are also printed to standard error.
    pub fn new(verbose: bool) -> Self {
        Self {
            shared: Arc::default(),
            verbose,
        }
    }

    /// Sets the simulated time.
    pub fn set_now_us(&self, now_us: u64) {
        self.shared.now_us.store(now_us, Ordering::Relaxed);
    }

    /// Returns the simulated time in microseconds.
    pub fn now_us(&self) -> u64 {
        self.shared.now_us.load(Ordering::Relaxed)
    }

    /// Adds an event to the digest. `numbers` distinguishes the event from similar events.
    pub fn record(&self, event: &str, numbers: &[u64]) {
        let mut digest = self.shared.digest.load(Ordering::Relaxed);
        digest = mix(digest ^ u64::from(crc32c::crc32c(event.as_bytes())) ^ self.now_us());
        for number in numbers {
            digest = mix(digest ^ number);
        }
        self.shared.digest.store(digest, Ordering::Relaxed);
        self.log(format_args!("{event} {numbers:?}"));
    }

    /// Prints a text if events are printed. The text is not added to the digest.
    pub fn log(&self, text: fmt::Arguments<'_>) {
        if self.verbose {
            eprintln!("{:>10.3} {text}", self.now_us() as f64 / 1_000_000.0);
        }
    }

    /// Returns the digest of all events so far.
    pub fn digest(&self) -> u64 {
        self.shared.digest.load(Ordering::Relaxed)
    }
}
