//! The status that a consumer reports in its records under `consumers/{id}`: the numbers of hosts, containers and
//! rules, the channels that it notifies, and the silences. The web UI, `aklight top` and `aklight alerts list` use this
//! status to show whether a consumer is active. A consumer that takes over restores the silences from it, because
//! retention deletes the actions that created them.

use aklight_common::text::shorten;
use aklight_protocol::monitoring::SilenceStatus;
use aklight_rules::silence::Silence;

/// The maximum number of silences that a consumer reports. If there are more, those that expire last are reported.
const SILENCES_MAX: usize = 100;

/// The maximum length of each text of a reported silence, in characters. An edited state file may hold longer ones.
const TEXT_CHARS_MAX: usize = 300;

/// The maximum number of rule names that a consumer reports.
pub(crate) const NAMES_MAX: usize = 100;

/// The field of a status record that a successor restores.
pub(crate) const INHERITED_FIELD: &str = "silences";

/// Converts silences for the consumer's status report. If there are more than `SILENCES_MAX`, those that expire last
/// are kept.
pub(crate) fn silence_statuses(silences: &[Silence]) -> Vec<SilenceStatus> {
    let mut silences: Vec<_> = silences.iter().map(Silence::definition).collect();
    silences.sort_by_key(|silence| std::cmp::Reverse(silence.until.unwrap_or(u64::MAX)));
    let short = |text: &str| shorten(text, TEXT_CHARS_MAX, |_| 1).into_owned();
    let statuses = silences
        .into_iter()
        .take(SILENCES_MAX)
        .map(|silence| SilenceStatus {
            rule: short(&silence.rule),
            by: short(&silence.by),
            reason: short(&silence.reason),
            ..silence.clone()
        });
    statuses.collect()
}
