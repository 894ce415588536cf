//! The timeouts, pauses and limits for requests to delivery services, such as mail servers.

use std::time::Duration;

/// The timeouts, pauses and limits for requests to a delivery service, such as a mail server. Tests use shorter ones.
#[derive(Debug, Clone)]
pub struct Patience {
    /// How long a connection to the delivery service may take.
    pub connect_timeout: Duration,
    /// How long the delivery service may take to answer. A mail server has six times as long, because it checks a mail
    /// before it answers.
    pub request_timeout: Duration,
    /// The pause before the second attempt. It doubles with each further attempt.
    pub backoff_first: Duration,
    /// The maximum pause between attempts. Jitter can at most double it.
    pub backoff_max: Duration,
    /// The number of failures in a row after which no requests are made for a while (the circuit breaker opens).
    pub breaker_failures: u32,
    /// How long no requests are made after `breaker_failures` failures in a row (the circuit breaker is open). The time
    /// doubles whenever the first request after such a pause fails.
    pub breaker_open: Duration,
    /// The maximum time in which no requests are made after failures (the circuit breaker is open).
    pub breaker_open_max: Duration,
    /// The pauses before the requests for the status of an accepted message, one for each request. Each pause begins
    /// after the previous request. After the last request, the message counts as sent.
    pub follow_up: Vec<Duration>,
    /// How long a message must have waited undelivered before the rule's fallback channel is used. The message is still
    /// tried meanwhile.
    pub fallback_after: Duration,
    /// How long a run of the consumer tries to send a message. Temporary failures are retried for all of this time.
    /// After that, the alert is considered out of date, and the message is kept as undeliverable (a dead letter).
    pub age_max: Duration,
}

impl Default for Patience {
    /// Returns values that are suitable for messages to people. An alert should arrive within seconds if possible, or
    /// within a few minutes by another channel. After an outage of at most half an hour, it should arrive within a
    /// minute. These values do not limit how long Twilio keeps a message that it has accepted: up to four hours.
    fn default() -> Self {
        Self {
            connect_timeout: Duration::from_secs(5),
            request_timeout: Duration::from_secs(10),
            backoff_first: Duration::from_secs(1),
            backoff_max: Duration::from_secs(30),
            breaker_failures: 5,
            breaker_open: Duration::from_secs(15),
            breaker_open_max: Duration::from_secs(60),
            follow_up: [5, 25, 90].map(Duration::from_secs).to_vec(),
            fallback_after: Duration::from_secs(60),
            age_max: Duration::from_secs(1800),
        }
    }
}
