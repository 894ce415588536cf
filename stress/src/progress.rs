//! Shows the progress of the `stress` command on stderr: a bar on a terminal, and otherwise a line every few seconds.

use std::io::IsTerminal;

use indicatif::{ProgressBar, ProgressStyle};

use crate::host_resources;

/// How often a progress line is written if stderr is not a terminal, in milliseconds. This is rare enough for a log and
/// frequent enough to show that the run continues.
const LINE_INTERVAL_MS: u64 = 5_000;

/// The minimum time in milliseconds over which the CPU usage is measured. Over shorter times the figure varies too
/// much.
const CPU_WINDOW_MS: u64 = 1_000;

pub(crate) struct Progress {
    seconds: u64,
    bar: Option<ProgressBar>,
    next_line_ms: u64,
    last_reading_ms: u64,
    last_cpu_seconds: f64,
    cpu_percent: f64,
}

impl Progress {
    pub(crate) fn new(seconds: u64) -> Self {
        let bar = std::io::stderr().is_terminal().then(|| {
            let bar = ProgressBar::new(seconds * 1000);
            if let Ok(style) = ProgressStyle::with_template("{bar:40} {msg}") {
                bar.set_style(style);
            }
            bar
        });
        Self {
            seconds,
            bar,
            next_line_ms: LINE_INTERVAL_MS,
            last_reading_ms: 0,
            last_cpu_seconds: host_resources::cpu_seconds(),
            cpu_percent: 0.0,
        }
    }

    pub(crate) fn show(&mut self, elapsed_ms: u64, touched_mib: u64) {
        self.measure(elapsed_ms);
        let text = format!(
            "{} of {} s, CPU {:.0} %, {touched_mib} MiB",
            elapsed_ms / 1000,
            self.seconds,
            self.cpu_percent
        );
        match &self.bar {
            Some(bar) => {
                bar.set_position(elapsed_ms);
                bar.set_message(text);
            }
            None if elapsed_ms >= self.next_line_ms => {
                self.next_line_ms += LINE_INTERVAL_MS;
                eprintln!("stress: {text}");
            }
            None => {}
        }
    }

    /// Removes the progress bar.
    pub(crate) fn finish(&mut self) {
        if let Some(bar) = self.bar.take() {
            bar.finish_and_clear();
        }
    }

    fn measure(&mut self, elapsed_ms: u64) {
        let span_ms = elapsed_ms.saturating_sub(self.last_reading_ms);
        if span_ms >= CPU_WINDOW_MS {
            let cpu_seconds = host_resources::cpu_seconds();
            self.cpu_percent = (cpu_seconds - self.last_cpu_seconds) * 100_000.0 / span_ms as f64;
            self.last_reading_ms = elapsed_ms;
            self.last_cpu_seconds = cpu_seconds;
        }
    }
}
