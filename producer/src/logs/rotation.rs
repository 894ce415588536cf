//! Recognizes where Docker may have skipped a file of a log that it follows.
//!
//! When Docker has read a rotated file to its end, it opens the current one. If the log was rotated twice meanwhile,
//! the response lacks a whole file, and has no sign of that. A new response has the file, because the lines that precede
//! a request are read from all files.

use bollard::models::ContainerInspectResponse;
use bytesize::ByteSize;

/// Files of this size are not checked. A container that fills one so quickly exceeds the default rate limit, whose
/// marks show that lines are missing.
const CHECKED_FILE_BYTES_LIMIT: u64 = 10_000_000;

/// Docker writes a log at less than 250 MB a second.
const WRITE_NS_PER_BYTE_MIN: u64 = 4;

/// How much later than the arrival of a line Docker may open the next file, on a busy host.
const OPEN_DELAY_NS_MAX: u64 = 20_000_000;

/// When a line was printed, and when it arrived here, in Unix nanoseconds.
#[derive(Debug, Clone, Copy)]
pub(super) struct LineTimes {
    pub printed_ns: u64,
    pub received_ns: u64,
}

/// The size at which the log of a container is rotated.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct RotationSize(u64);

impl RotationSize {
    /// Returns `None` if the files are too large to be checked, as they are by default.
    pub(super) fn of(details: ContainerInspectResponse) -> Option<Self> {
        let options = details.host_config?.log_config?.config?;
        let size: ByteSize = options.get("max-size")?.parse().ok()?;
        (size.as_u64() < CHECKED_FILE_BYTES_LIMIT).then_some(Self(size.as_u64()))
    }

    /// Whether a whole file may be missing between a line and the next one of the response. That takes a pause in which
    /// the file can be written, and which had ended when Docker opened the file of the next line.
    pub(super) fn may_be_skipped(self, previous: LineTimes, next_printed_ns: u64) -> bool {
        let pause_ns = next_printed_ns.saturating_sub(previous.printed_ns);
        pause_ns >= self.0 * WRITE_NS_PER_BYTE_MIN
            && next_printed_ns < previous.received_ns + OPEN_DELAY_NS_MAX
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const MS: u64 = 1_000_000;

    #[test]
    fn only_small_files_are_checked() {
        let of = |options| {
            let details = json!({"HostConfig": {"LogConfig": {"Config": options}}});
            RotationSize::of(serde_json::from_value(details).expect("valid"))
        };
        assert_eq!(of(json!({"max-size": "500k"})), Some(RotationSize(500_000)));
        assert_eq!(of(json!({"max-size": "10m"})), None);
        assert_eq!(of(json!({})), None);
    }

    #[test]
    fn a_file_may_be_skipped_only_in_a_pause_that_docker_has_read_late() {
        let size = RotationSize(1_000_000);
        let line = |received_ns| LineTimes {
            printed_ns: 0,
            received_ns,
        };
        assert!(size.may_be_skipped(line(100 * MS), 50 * MS));
        assert!(!size.may_be_skipped(line(100 * MS), MS));
        assert!(!size.may_be_skipped(line(MS), 50 * MS));
    }
}
