//! Decides what a client logs about its brokers, so that each change is logged only once.
//!
//! This module does no I/O. It is informed of each connection and each failure, and returns the line to
//! log. It returns one line for the first connection, one when the client has failed over,
//! one when no broker serves requests, and one when a broker serves them again. The attempts in between
//! are logged at debug level.
//!
//! A broker that has no leader may accept a connection and still be unable to serve requests. So
//! accepting a connection does not end a logged outage. The outage ends only when a broker *serves*,
//! which means that it acknowledges a record or accepts a subscription. Invariant: at most two lines are
//! returned between the end of one period of service and the start of the next, however many attempts
//! there are.
//!
//! A failed login is an exception, because an operator must correct it. It is logged at once, and once for each reason.

use super::disconnect::DisconnectReason;

/// At most this many different login errors are logged until a broker serves a request again. The limit is enough for
/// an operator who corrects one error after another.
const LOGIN_ERRORS_MAX: usize = 8;

/// A log message about the client's connection to the brokers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum ConnectionEvent {
    /// An event that needs no attention, logged as information.
    Info(String),
    /// An event that may need attention, logged as a warning.
    Warning(String),
}

#[derive(Debug)]
struct BrokerFailure {
    broker: String,
    reason: String,
}

/// The connection state that a client logged last, and the connection failures since then.
#[derive(Debug)]
pub(crate) struct ConnectionLog {
    brokers: usize,
    /// The broker to which the client is connected, according to the last line that it logged.
    current: Option<String>,
    /// The brokers that have failed since a request was last served, each with the reason for its latest
    /// failure. There is at most one entry per broker.
    failed: Vec<BrokerFailure>,
    failures: usize,
    /// Whether the client has written a log line about a new connection since a broker last served a request.
    change_logged: bool,
    /// Whether the current outage, in which no broker serves requests, has been logged.
    outage_logged: bool,
    /// The reasons of the failed logins that were logged since a broker last served a request.
    logged_login_errors: Vec<String>,
}

impl ConnectionLog {
    /// Returns the initial state. `brokers` is the number of brokers in the client's list.
    pub(crate) fn new(brokers: usize) -> Self {
        Self {
            brokers,
            current: None,
            failed: Vec::new(),
            failures: 0,
            change_logged: false,
            outage_logged: false,
            logged_login_errors: Vec::new(),
        }
    }

    /// Records that a broker accepted this client. Returns the line to log, if any.
    pub(crate) fn on_connected(&mut self, broker: &str) -> Option<ConnectionEvent> {
        // The connection is not logged yet if the client has just logged an outage or another connection, or is
        // reconnecting to the same broker. In these cases the broker may be failing, even though it accepts
        // connections. So logging waits until the broker has served a request.
        if self.outage_logged || self.change_logged || self.current.as_deref() == Some(broker) {
            return None;
        }
        let event = self.connection_event(broker)?;
        self.change_logged = true;
        Some(event)
    }

    /// Records that a broker serves requests. Returns the line to log, if any.
    pub(crate) fn on_serving(&mut self, broker: &str) -> Option<ConnectionEvent> {
        let event =
            if self.outage_logged || !self.logged_login_errors.is_empty() && !self.change_logged {
                let previous = self.current.replace(broker.to_owned());
                let prefix = if previous.is_some() {
                    "connected again to"
                } else {
                    "connected to"
                };
                Some(ConnectionEvent::Info(format!("{prefix} {broker}")))
            } else if self.change_logged && self.current.as_deref() == Some(broker) {
                None
            } else {
                self.connection_event(broker)
            };

        self.failed.clear();
        self.failures = 0;
        self.change_logged = false;
        self.outage_logged = false;
        self.logged_login_errors.clear();
        event
    }

    /// Records that a connection was lost or an attempt failed. Returns the line to log, if any.
    pub(crate) fn on_failure(
        &mut self,
        broker: &str,
        reason: &DisconnectReason,
    ) -> Option<ConnectionEvent> {
        if reason.is_login_failure() {
            return self.on_login_failure(broker, &reason.to_string());
        }

        match self
            .failed
            .iter_mut()
            .find(|failure| failure.broker == broker)
        {
            Some(failure) => failure.reason = reason.to_string(),
            None => self.failed.push(BrokerFailure {
                broker: broker.to_owned(),
                reason: reason.to_string(),
            }),
        }
        self.failures += 1;

        // An outage is logged only after every broker has been tried once. If the client was connected before
        // (`self.current`), one of the `failures` is just the loss of that connection, so one more is needed.
        let threshold = self.brokers + usize::from(self.current.is_some());
        if self.outage_logged || self.failures < threshold {
            return None;
        }

        self.outage_logged = true;
        let reasons: Vec<_> = self
            .failed
            .iter()
            .map(|failure| format!("{}: {}", failure.broker, failure.reason))
            .collect();
        Some(ConnectionEvent::Warning(format!(
            "no broker is available ({}); trying again",
            reasons.join("; ")
        )))
    }

    fn on_login_failure(&mut self, broker: &str, reason: &str) -> Option<ConnectionEvent> {
        let logged = &mut self.logged_login_errors;
        if logged.len() >= LOGIN_ERRORS_MAX || logged.iter().any(|logged| logged == reason) {
            return None;
        }
        logged.push(reason.to_owned());
        Some(ConnectionEvent::Warning(format!(
            "{broker}: {reason}; trying again"
        )))
    }

    fn connection_event(&mut self, broker: &str) -> Option<ConnectionEvent> {
        let previous = self.current.replace(broker.to_owned());
        let failed = match &previous {
            Some(previous) => self
                .failed
                .iter()
                .find(|failure| failure.broker == *previous),
            None => self.failed.first(),
        };
        let cause = failed.map(|failure| format!("{} failed: {}", failure.broker, failure.reason));
        match (previous, cause) {
            (None, None) => Some(ConnectionEvent::Info(format!("connected to {broker}"))),
            (Some(previous), None) if previous == broker => None,
            (_, None) => Some(ConnectionEvent::Warning(format!("connected to {broker}"))),
            (Some(previous), Some(cause)) if previous == broker => Some(ConnectionEvent::Warning(
                format!("new connection to {broker}, because {cause}"),
            )),
            (_, Some(cause)) => Some(ConnectionEvent::Warning(format!(
                "connected to {broker}, because {cause}"
            ))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::login_error::LoginError;

    fn info(text: &str) -> Option<ConnectionEvent> {
        Some(ConnectionEvent::Info(text.to_owned()))
    }

    fn warning(text: &str) -> Option<ConnectionEvent> {
        Some(ConnectionEvent::Warning(text.to_owned()))
    }

    /// Returns the state of a client that has three brokers and was served by broker `a`.
    fn connected_to_a() -> ConnectionLog {
        let mut log = ConnectionLog::new(3);
        assert_eq!(log.on_connected("a"), info("connected to a"));
        assert_eq!(log.on_serving("a"), None);
        log
    }

    #[test]
    fn a_failover_logs_one_line() {
        let mut log = connected_to_a();
        assert_eq!(
            log.on_failure("a", &DisconnectReason::other("closed")),
            None
        );
        assert_eq!(
            log.on_failure("b", &DisconnectReason::other("refused")),
            None
        );
        assert_eq!(
            log.on_connected("c"),
            warning("connected to c, because a failed: closed")
        );
        assert_eq!((log.on_serving("c"), log.on_serving("c")), (None, None));
    }

    #[test]
    fn an_outage_logs_two_lines_however_long_it_lasts() {
        let mut log = connected_to_a();
        for _ in 0..3 {
            assert_eq!(
                log.on_failure("a", &DisconnectReason::other("closed")),
                None
            );
        }
        let outage = log.on_failure("b", &DisconnectReason::other("refused"));
        assert_eq!(
            outage,
            warning("no broker is available (a: closed; b: refused); trying again")
        );

        for broker in ["c", "a", "b", "c", "a"] {
            assert_eq!(
                (
                    log.on_connected(broker),
                    log.on_failure(broker, &DisconnectReason::other("no leader"))
                ),
                (None, None)
            );
        }

        assert_eq!(
            (log.on_connected("b"), log.on_serving("b")),
            (None, info("connected again to b"))
        );
        assert_eq!(
            log.on_failure("b", &DisconnectReason::other("closed")),
            None
        );
        assert_eq!(
            log.on_connected("c"),
            warning("connected to c, because b failed: closed")
        );
    }

    #[test]
    fn brokers_that_accept_but_do_not_serve_are_not_each_logged() {
        let mut log = connected_to_a();
        log.on_failure("a", &DisconnectReason::other("no leader"));
        assert_eq!(
            log.on_connected("b"),
            warning("connected to b, because a failed: no leader")
        );
        assert_eq!(
            (
                log.on_failure("b", &DisconnectReason::other("no leader")),
                log.on_connected("c")
            ),
            (None, None)
        );

        // The last logged line named broker `b`. So a new line is logged when broker `c` serves requests.
        assert_eq!(
            log.on_serving("c"),
            warning("connected to c, because b failed: no leader")
        );
    }

    #[test]
    fn the_first_connection_names_the_skipped_broker() {
        let mut log = ConnectionLog::new(2);
        assert_eq!(
            log.on_failure("a", &DisconnectReason::other("refused")),
            None
        );
        assert_eq!(
            log.on_connected("b"),
            warning("connected to b, because a failed: refused")
        );

        let mut log = ConnectionLog::new(1);
        assert_eq!(
            log.on_failure("a", &DisconnectReason::other("refused")),
            warning("no broker is available (a: refused); trying again")
        );
        assert_eq!(
            (log.on_connected("a"), log.on_serving("a")),
            (None, info("connected to a"))
        );
    }

    #[test]
    fn a_failed_login_is_logged_once_even_during_an_outage() {
        let mut log = connected_to_a();
        let login_error = DisconnectReason::Login(LoginError("wrong key".to_owned()));
        assert_eq!(
            (0..9)
                .filter_map(|_| log.on_failure("a", &DisconnectReason::other("refused")))
                .count(),
            1
        );
        assert_eq!(
            log.on_failure("b", &login_error),
            warning("b: cannot log in: wrong key; trying again")
        );
        assert_eq!(
            (
                log.on_failure("c", &login_error),
                log.on_failure("b", &login_error)
            ),
            (None, None)
        );
        assert_eq!(log.on_serving("a"), info("connected again to a"));
        assert!(log.on_failure("a", &login_error).is_some());
        assert_eq!(log.on_serving("a"), info("connected again to a"));
    }

    #[test]
    fn a_reconnect_to_the_same_broker_is_logged_with_the_reason() {
        let mut log = ConnectionLog::new(1);
        log.on_connected("a");
        log.on_serving("a");
        log.on_failure("a", &DisconnectReason::other("reset"));
        assert_eq!(log.on_connected("a"), None);
        assert_eq!(
            log.on_serving("a"),
            warning("new connection to a, because a failed: reset")
        );
        assert_eq!(log.on_serving("a"), None);
    }
}
