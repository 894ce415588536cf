//! Recognizes where Docker may have skipped a file of a log that it follows.
//!
//! When Docker has read a rotated file to its end, it opens the current one. If the log was rotated twice meanwhile,
//! the response lacks a whole file. The only sign of that is a pause within a burst of lines. A new response has the
//! file, because the lines that precede a request are read from all files.

use bollard::models::ContainerInspectResponse;
use bytesize::ByteSize;

/// Files of this size are not checked. A container that fills one so quickly exceeds the default rate limit, whose
/// marks show that lines are missing.
const CHECKED_FILE_BYTES_LIMIT: u64 = 10_000_000;

/// Docker writes a log at less than 250 MB a second.
const WRITE_NS_PER_BYTE_MIN: u64 = 4;

/// How much later than the arrival of a line Docker may open the next file, on a busy host.
const OPEN_DELAY_NS_MAX: u64 = 20_000_000;

/// A container prints a burst if [`BURST_LINES_MIN`] of its last 32 lines have followed their predecessor this closely.
const BURST_PAUSE_NS_MAX: u64 = 500_000;
const BURST_LINES_MIN: u32 = 24;

/// Finds the pauses within the bursts of one response.
#[derive(Debug, Default)]
pub(super) struct BurstDetector {
    /// When the previous line was printed, and when it arrived here, in Unix nanoseconds.
    printed_ns: u64,
    received_ns: u64,
    /// A bit for each of the last lines, which is set if the line has followed its predecessor closely.
    close_lines: u32,
}

impl BurstDetector {
    /// Notes the next line. Returns the pause before it in nanoseconds, if it interrupts a burst, and had ended when
    /// Docker could have opened the next file.
    pub(super) fn push(&mut self, printed_ns: u64, received_ns: u64) -> Option<u64> {
        let pause_ns = printed_ns.saturating_sub(self.printed_ns);
        let is_close = pause_ns <= BURST_PAUSE_NS_MAX;
        let is_in_burst = self.close_lines.count_ones() >= BURST_LINES_MIN;
        let was_printed_in_time = printed_ns < self.received_ns + OPEN_DELAY_NS_MAX;

        *self = Self {
            printed_ns,
            received_ns,
            close_lines: (self.close_lines << 1) | u32::from(is_close),
        };
        (is_in_burst && was_printed_in_time).then_some(pause_ns)
    }
}

/// Returns the shortest time in which Docker can fill a file of a container's log, in nanoseconds. Returns `None` if the
/// files are too large to be checked, as they are by default.
pub(super) fn fill_time_ns(details: ContainerInspectResponse) -> Option<u64> {
    let options = details.host_config?.log_config?.config?;
    let bytes = options.get("max-size")?.parse::<ByteSize>().ok()?.as_u64();
    (bytes < CHECKED_FILE_BYTES_LIMIT).then(|| bytes * WRITE_NS_PER_BYTE_MIN)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const MS: u64 = 1_000_000;

    #[test]
    fn only_small_files_are_checked() {
        let fill_time = |options| {
            let details = json!({"HostConfig": {"LogConfig": {"Config": options}}});
            fill_time_ns(serde_json::from_value(details).expect("valid"))
        };
        assert_eq!(fill_time(json!({"max-size": "500k"})), Some(2 * MS));
        assert_eq!(fill_time(json!({"max-size": "10m"})), None);
        assert_eq!(fill_time(json!({})), None);
    }

    #[test]
    fn a_pause_counts_only_in_a_burst_that_docker_has_read_late() {
        let pause_after = |interval_ns: u64, delay_ns: u64| {
            let mut detector = BurstDetector::default();
            for printed_ns in (0..=100).map(|line| line * interval_ns) {
                detector.push(printed_ns, printed_ns + delay_ns);
            }
            let printed_ns = 100 * interval_ns + 50 * MS;
            detector.push(printed_ns, printed_ns + delay_ns)
        };
        assert_eq!(pause_after(MS / 100, 100 * MS), Some(50 * MS));
        assert_eq!(pause_after(MS / 100, MS), None);
        assert_eq!(pause_after(10 * MS, 100 * MS), None);
    }
}
