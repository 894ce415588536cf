//! Describes the fields of payloads in plain words: an alert reads `used disk space is 95.0 %` and not `fs_used_percent
//! is 95`.
//!
//! The unit in a payload belongs to `value`. The unit of any other field follows from its name. The fields that
//! AKLight's producers write have descriptions of their own (docs/reference/monitoring.md lists them). Any other field
//! is described by its name: `queue_length` is the queue length, and a field whose name ends in `_percent` is in
//! percent.

/// The known fields, each with its description and its unit. The units are written in the form that
/// [`aklight_app::format::format_value`] expects.
const KNOWN_FIELDS: [(&str, &str, &str); 32] = [
    ("bytes", "used memory", "bytes"),
    ("containers", "number of containers", ""),
    ("cpu", "CPU pressure", "percent"),
    ("cpus", "number of CPUs", ""),
    ("crashes", "number of the agent's crashes", ""),
    ("dropped", "number of dropped samples", ""),
    ("exit_code", "exit code", ""),
    ("fs_inodes_percent", "used inodes", "percent"),
    ("fs_used_percent", "used disk space", "percent"),
    ("io", "disk pressure", "percent"),
    ("limit", "limit of processes", ""),
    ("limit_bytes", "memory limit", "bytes"),
    ("limit_cpus", "CPU limit", "CPUs"),
    ("limit_percent", "CPU use", "percent"),
    ("memory", "memory pressure", "percent"),
    ("duplicates", "number of other agents of this name", ""),
    ("read_bytes", "data read", "bytes"),
    ("read_bytes_s", "read rate", "bytes/s"),
    ("refused", "number of refused samples", ""),
    ("rss_bytes", "resident memory", "bytes"),
    ("rx_bytes", "data received", "bytes"),
    ("rx_bytes_s", "receive rate", "bytes/s"),
    ("rx_dropped", "number of received packets dropped", ""),
    ("rx_errors", "number of receive errors", ""),
    ("throttled_us", "throttled time", "us"),
    ("tx_bytes", "data sent", "bytes"),
    ("tx_bytes_s", "send rate", "bytes/s"),
    ("tx_dropped", "number of sent packets dropped", ""),
    ("tx_errors", "number of send errors", ""),
    ("usage_us", "used CPU time", "us"),
    ("written_bytes", "data written", "bytes"),
    ("written_bytes_s", "write rate", "bytes/s"),
];

/// The suffixes from which a field's unit is derived, each with that unit.
const UNIT_SUFFIXES: [(&str, &str); 7] = [
    ("_percent", "percent"),
    ("_bytes_s", "bytes/s"),
    ("_bytes", "bytes"),
    ("_us", "us"),
    ("_ms", "ms"),
    ("_seconds", "s"),
    ("_s", "s"),
];

/// Returns a description of a field, and its unit.
pub fn describe_field(field: &str) -> (String, &'static str) {
    if let Some((_, description, unit)) = KNOWN_FIELDS.iter().find(|(name, ..)| *name == field) {
        return ((*description).to_owned(), unit);
    }
    let suffix = UNIT_SUFFIXES
        .iter()
        .find_map(|(end, unit)| Some((field.strip_suffix(end)?, *unit)));
    let (name, unit) = suffix
        .filter(|(name, _)| !name.is_empty())
        .unwrap_or((field, ""));
    (name.replace('_', " "), unit)
}

/// Returns a phrase which indicates that a field equals `expected` or, if `is_equal` is false, that it does not.
/// Examples are `failed`, `not healthy` and `exit code 137`.
pub fn describe_equality(field: &str, is_equal: bool, expected: &str) -> String {
    let not = |holds: bool| if holds { "" } else { "not " };
    let flag = match expected {
        "1" | "true" => Some(is_equal),
        "0" | "false" => Some(!is_equal),
        _ => None,
    };
    match (field, flag) {
        ("failed", Some(holds)) => format!("{}failed", not(holds)),
        ("ended", Some(holds)) => format!("{}ended", not(holds)),
        ("oom_killed", Some(holds)) => format!("{}OOM-killed", not(holds)),
        ("fs_read_only", Some(holds)) => format!("{}read-only", not(holds)),
        ("health" | "state", _) => format!("{}{expected}", not(is_equal)),
        _ => format!("{} {}{expected}", describe_field(field).0, not(is_equal)),
    }
}

/// The word that describes a failed container if no details are known.
pub const FAILED: &str = "failed";

/// Describes the condition of a container or host as part of a sentence, such as `failed` or `is unhealthy`. If
/// `is_resolved` is true, the text indicates that the condition has ended: `is running again` or `is no longer
/// unhealthy`. Returns `None` for fields that do not describe such a condition.
pub fn describe_condition(field: &str, description: &str, is_resolved: bool) -> Option<String> {
    let or_resolved = |text: &str| {
        if is_resolved {
            "is running again".to_owned()
        } else {
            text.to_owned()
        }
    };
    match (field, description) {
        ("failed", FAILED) => Some(or_resolved(FAILED)),
        ("ended", "ended") => Some(or_resolved("has ended, although nobody stopped it")),
        ("oom_killed", "OOM-killed") => Some(or_resolved("was OOM-killed")),
        ("state", "exited") if is_resolved => Some("has started again".to_owned()),
        ("state", "exited") => Some("has stopped".to_owned()),
        ("state", "dead") if is_resolved => Some("is back".to_owned()),
        ("state", "failing") if is_resolved => Some("works again".to_owned()),
        ("state", "down") if is_resolved => Some("is up again".to_owned()),
        ("state", "unknown") if is_resolved => Some("has a result again".to_owned()),
        ("state", "unknown") => Some("has no result".to_owned()),
        ("health" | "state" | "fs_read_only", description) => Some(format!(
            "is {}{description}",
            if is_resolved { "no longer " } else { "" }
        )),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unknown_field_is_described_by_its_name() {
        let cases = [
            ("queue_length", "queue length", ""),
            ("cache_used_percent", "cache used", "percent"),
            ("heap_bytes", "heap", "bytes"),
            ("wait_ms", "wait", "ms"),
            ("_s", " s", ""),
        ];
        for (field, description, unit) in cases {
            assert_eq!(
                describe_field(field),
                (description.to_owned(), unit),
                "{field}"
            );
        }
    }

    #[test]
    fn a_state_is_described_by_what_happened() {
        let cases = [
            ("exited", false, "has stopped"),
            ("exited", true, "has started again"),
            ("dead", true, "is back"),
            ("paused", true, "is no longer paused"),
        ];
        for (state, is_resolved, text) in cases {
            assert_eq!(
                describe_condition("state", state, is_resolved).as_deref(),
                Some(text)
            );
        }
    }

    #[test]
    fn an_equality_is_described_in_words() {
        let cases = [
            ("failed", true, "1", "failed"),
            ("failed", false, "true", "not failed"),
            ("oom_killed", false, "0", "OOM-killed"),
            ("health", true, "unhealthy", "unhealthy"),
            ("state", false, "running", "not running"),
            ("exit_code", true, "137", "exit code 137"),
            ("value", false, "0", "value not 0"),
        ];
        for (field, is_equal, expected, description) in cases {
            assert_eq!(describe_equality(field, is_equal, expected), description);
        }
    }
}
