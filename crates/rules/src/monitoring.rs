//! Constants of the records that consumers and their users write, for all programs that read these records.

/// The topic of the actions of users on alerts.
pub const ACTIONS_TOPIC: &str = "actions/alerts";

/// A consumer that has written no status record for this many milliseconds counts as inactive. The limit allows for one
/// or two failed writes.
pub const STALE_AFTER_MS: u64 = 20_000;

/// The message that is shown if no consumer is active.
pub const NO_CONSUMER_MESSAGE: &str = "No consumer is running or making progress, so no alerts are sent. If one runs, check its log; otherwise start one with: aklight consumer";

/// A record under `consumers/{id}` has this value in its field `state` if a user has removed the consumer from
/// monitoring.
pub const STATE_REMOVED: &str = "forgotten";
