//! The timeouts, pauses and limits for requests to delivery services, such as mail servers.

use std::time::Duration;

/// The timeouts, pauses and limits for requests to a delivery service, such as a mail server. Tests use shorter ones.
#[derive(Debug, Clone)]
pub struct RetryPolicy {
    /// How long it may take to connect to the delivery service.
    pub connect_timeout: Duration,
    /// How long the delivery service may take to respond. A mail server has six times as long, because it checks a mail
    /// before it responds.
    pub request_timeout: Duration,
    /// The pause before the second attempt. It doubles with each further attempt.
    pub backoff_initial: Duration,
    /// The maximum pause between attempts. Jitter can at most double it.
    pub backoff_max: Duration,
    /// The number of consecutive failures that opens the circuit breaker. While the breaker is open, no
    /// requests are made.
    pub breaker_failures: u32,
    /// How long the circuit breaker blocks requests after `breaker_failures` consecutive failures. This time doubles
    /// whenever the first request after such a pause fails.
    pub breaker_open: Duration,
    /// The maximum time for which the circuit breaker stays open. While the breaker is open, no requests are
    /// made.
    pub breaker_open_max: Duration,
    /// The pauses between the status requests for a message that the delivery service has accepted. Each
    /// element is the pause before one status request, counted from the previous request. After the last
    /// request, the consumer treats the message as sent.
    pub status_polls: Vec<Duration>,
    /// How long a message may stay undelivered before the consumer uses the rule's fallback channel. The
    /// consumer also keeps trying the original channel.
    pub fallback_after: Duration,
    /// How long the consumer tries to send a message. The time starts again if the consumer is restarted.
    /// Temporary failures are retried for all of this time. After that, the alert is considered out of date,
    /// and the message is kept as undeliverable (a dead letter).
    pub age_max: Duration,
}

impl Default for RetryPolicy {
    /// Returns timeouts and retry delays that suit alerts to users. An alert should arrive within seconds, or within a
    /// few minutes by a fallback channel. If a delivery service is down for up to half an hour, the alert should arrive
    /// within a minute of the service's recovery. It can still arrive later, because Twilio may hold a message for up
    /// to four hours after accepting it.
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
