//! Shows on standard error that long work goes on, if that is a terminal.

use std::time::Duration;

use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};

/// The display is redrawn even without progress, so that its spinner shows that the command is alive.
const REDRAW_INTERVAL: Duration = Duration::from_millis(200);

/// Returns a display with an `indicatif` template. It is removed when it is dropped.
pub fn start(template: &str, length: u64) -> anyhow::Result<ProgressBar> {
    let bar = ProgressBar::new(length).with_style(ProgressStyle::with_template(template)?);
    bar.enable_steady_tick(REDRAW_INTERVAL);
    Ok(bar.with_finish(ProgressFinish::AndClear))
}
