//! Decides to which broker a client connects next, and when.
//!
//! This is pure state without sockets. After a failure the client tries the next broker in the list at
//! once. It backs off only after every broker has failed, and the delay grows with each round ([`Backoff`]).
//! Connecting does not reset the count of failures. The count is reset only when the connection has made progress, such
//! as storing or delivering a record. Otherwise a client would reconnect in a busy loop to brokers that accept
//! connections and close them.
//!
//! [`ConnectionLog`] decides what is logged about the connections. The attempts themselves are logged at debug level.

use super::config::Backoff;
use super::connection_log::{ConnectionEvent, ConnectionLog};
use super::disconnect::DisconnectReason;

/// Chooses the broker that a client connects to next, and counts failed attempts.
#[derive(Debug)]
pub(crate) struct Dialer {
    brokers: Vec<String>,
    next: usize,
    failures: u32,
    backoff: Backoff,
    log: ConnectionLog,
}

impl Dialer {
    /// Starts with the first broker.
    pub(crate) fn new(brokers: Vec<String>, backoff: Backoff) -> Self {
        let log = ConnectionLog::new(brokers.len());
        Self {
            brokers,
            next: 0,
            failures: 0,
            backoff,
            log,
        }
    }

    /// Returns the current broker: the one in use or the next to try. `None` only if the list is empty.
    pub(crate) fn broker(&self) -> Option<&str> {
        self.brokers.get(self.next).map(String::as_str)
    }

    /// Records that the broker accepted this client.
    pub(crate) fn on_connected(&mut self) {
        if let Some(broker) = self.brokers.get(self.next) {
            tracing::debug!(
                broker,
                after_failures = self.failures,
                "accepted by the broker"
            );
            log_event(self.log.on_connected(broker));
        }
    }

    /// Records that the current broker is serving this client. Unlike `on_progress`, this does not reset the count of
    /// failed connections.
    pub(crate) fn on_serving(&mut self) {
        if let Some(broker) = self.brokers.get(self.next) {
            log_event(self.log.on_serving(broker));
        }
    }

    /// Resets the count of failed connections. Call this when the broker has done real work, such as storing or sending
    /// a record. Merely accepting the connection is not enough.
    pub(crate) fn on_progress(&mut self) {
        self.on_serving();
        self.failures = 0;
    }

    /// Records that the connection was lost or could not be made. Returns the delay before the next attempt, in
    /// milliseconds.
    pub(crate) fn on_failure(&mut self, reason: &DisconnectReason) -> u64 {
        let count = u32::try_from(self.brokers.len()).unwrap_or(u32::MAX).max(1);
        let broker = self.broker().unwrap_or("(none)").to_owned();
        self.next = (self.next + 1) % self.brokers.len().max(1);
        self.failures = self.failures.saturating_add(1);
        let wait_ms = if self.failures.is_multiple_of(count) {
            self.backoff.delay(self.failures / count - 1).as_millis() as u64
        } else {
            0
        };
        let next = self.broker().unwrap_or("(none)");
        tracing::debug!(
            broker,
            reason = reason.to_string(),
            next,
            wait_ms,
            "no connection"
        );
        log_event(self.log.on_failure(&broker, reason));
        wait_ms
    }
}

fn log_event(event: Option<ConnectionEvent>) {
    match event {
        None => {}
        Some(ConnectionEvent::Info(text)) => tracing::info!("{text}"),
        Some(ConnectionEvent::Warning(text)) => tracing::warn!("{text}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn dialer(brokers: &[&str]) -> Dialer {
        Dialer::new(
            brokers.iter().map(|b| (*b).to_owned()).collect(),
            Backoff::default(),
        )
    }

    #[test]
    fn backoff_begins_only_after_every_broker_has_failed() {
        let mut dialer = dialer(&["a:1", "b:1", "c:1"]);
        for round in 0..3 {
            for broker in ["a:1", "b:1", "c:1"] {
                assert_eq!(dialer.broker(), Some(broker));
                let wait_ms = dialer.on_failure(&DisconnectReason::other("refused"));
                let ceiling_ms = if broker == "c:1" { 100 << round } else { 0 };
                assert!(
                    wait_ms <= ceiling_ms,
                    "{wait_ms} ms in round {round} after {broker}"
                );
            }
        }
    }

    #[test]
    fn the_limit_of_a_delay_doubles_up_to_its_maximum() {
        let limits = (0..).zip([100, 200, 400, 800, 1600, 3200, 5000, 5000]);
        for (failures, limit) in limits.chain([(u32::MAX, 5000)]) {
            let delays = || (0..500).map(|_| Backoff::default().delay(failures).as_millis());
            let shortest = delays().min().unwrap_or(0);
            let longest = delays().max().unwrap_or(0);
            assert!(
                (limit / 2..limit * 6 / 10).contains(&shortest),
                "{shortest} of {limit}"
            );
            assert!(
                (limit * 9 / 10..=limit).contains(&longest),
                "{longest} of {limit}"
            );
        }
    }

    #[test]
    fn delays_grow_and_have_jitter() {
        let longest = |failures: usize| {
            let waits: Vec<u64> = (0..200)
                .map(|_| {
                    let mut dialer = dialer(&["a:1"]);
                    (0..failures)
                        .map(|_| dialer.on_failure(&DisconnectReason::other("refused")))
                        .last()
                        .unwrap_or(0)
                })
                .collect();
            assert!(
                waits.iter().min() < waits.iter().max(),
                "no jitter: {waits:?}"
            );
            waits.into_iter().max().unwrap_or(0)
        };

        let first = longest(1);
        let sixth = longest(6);
        let late = longest(30);
        assert!(
            first <= 100 && sixth > 200 && sixth <= 3200,
            "{first} {sixth}"
        );
        assert!(late > 3200 && late <= 5000, "{late}");
    }

    #[test]
    fn only_progress_resets_the_failure_count() {
        let mut dialer = dialer(&["a:1"]);
        for _ in 0..10 {
            dialer.on_connected();
            dialer.on_failure(&DisconnectReason::other("closed"));
        }
        assert_eq!(dialer.failures, 10);
        dialer.on_connected();
        dialer.on_progress();
        assert!(dialer.on_failure(&DisconnectReason::other("closed")) <= 100);
    }
}
