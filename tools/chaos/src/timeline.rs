//! Prints the events of a run, one line for each, with the seconds since the beginning.
//!
//! If the reader closes the output (`| head`), the run continues, because the brokers must be stopped in any case.

use std::io::Write;

use aklight_common::clock::SharedClock;

/// Prints the events of a run. Cheap to clone.
#[derive(Clone)]
pub struct Timeline {
    clock: SharedClock,
}

impl Timeline {
    /// Creates a printer of events. `clock` gives the time that is printed with each event.
    pub fn new(clock: SharedClock) -> Self {
        Self { clock }
    }

    /// Prints an event with its time.
    pub fn event(&self, text: &str) {
        let seconds = self.clock.monotonic_ms() as f64 / 1000.0;
        self.line(&format!("{seconds:8.1} s  {text}"));
    }

    /// Prints a line without a time.
    pub fn line(&self, text: &str) {
        let mut out = anstream::stdout();
        let _ = writeln!(out, "{text}").and_then(|()| out.flush());
    }
}
