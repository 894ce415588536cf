//! The timeouts and retries of requests to delivery services.

use std::time::Duration;

/// The timeouts, backoffs and limits for requests to a delivery service. Tests use shorter ones.
#[derive(Debug, Clone)]
pub struct RetryPolicy {
    /// How long it may take to connect to the delivery service.
    pub connect_timeout: Duration,
    /// How long the delivery service may take to respond. A mail server has six times as long, because it checks an
    /// e-mail before it responds.
    pub request_timeout: Duration,
    /// The initial backoff. It doubles with each attempt.
    pub backoff_initial: Duration,
    /// The maximum backoff. Jitter can at most double it.
    pub backoff_max: Duration,
    /// The number of consecutive failures that opens the circuit breaker.
    pub breaker_failures: u32,
    /// How long the circuit breaker stays open. This time doubles whenever a half-open probe fails.
    pub breaker_open: Duration,
    /// The maximum time for which the circuit breaker stays open.
    pub breaker_open_max: Duration,
    /// The delay before each status poll of an accepted notification. After the last poll, it counts as sent.
    pub status_polls: Vec<Duration>,
    /// How long a notification may stay undelivered before the consumer uses the rule's fallback channel. The consumer
    /// also keeps trying the original channel.
    pub fallback_after: Duration,
    /// How long transient failures are retried before the notification is abandoned. A restart resets this
    /// time.
    pub age_max: Duration,
}

impl Default for RetryPolicy {
    /// Returns timeouts and retry delays that suit alerts to users. An alert should arrive within seconds, or within a
    /// few minutes by a fallback channel. If a delivery service is down for up to half an hour, the alert should arrive
    /// within a minute of the service's recovery. It can still arrive later, because Twilio may hold a notification for
    /// up to four hours after accepting it.
    fn default() -> Self {
        Self {
            connect_timeout: Duration::from_secs(5),
            request_timeout: Duration::from_secs(10),
            backoff_initial: Duration::from_secs(1),
            backoff_max: Duration::from_secs(30),
            breaker_failures: 5,
            breaker_open: Duration::from_secs(15),
            breaker_open_max: Duration::from_secs(60),
            status_polls: [5, 25, 90].map(Duration::from_secs).to_vec(),
            fallback_after: Duration::from_secs(60),
            age_max: Duration::from_secs(1800),
        }
    }
}
