//! Decides what a client logs about its brokers, so that each change is logged only once.
//!
//! This module does no I/O. It is informed of each connection and each failure, and returns the line to
//! log. It returns one line for the first connection, one when the client has moved to another broker,
//! one when no broker serves requests, and one when a broker serves them again. The attempts in between
//! are logged at debug level.
//!
//! A broker that has no leader may accept a connection and still be unable to serve requests. So
//! accepting a connection does not end a logged outage. The outage ends only when a broker *serves*,
//! which means that it answers a record or accepts a subscription. Invariant: at most two lines are
//! returned between the end of one period of service and the start of the next, however many attempts
//! there are.
//!
//! A failed login is an exception, because a person must correct it. It is logged at once, and once for each reason.

use super::login::LoginError;

/// At most this many different login errors are logged until a broker serves a request again. The limit is enough for a
/// person who corrects one mistake after another.
const LOGINS_TOLD_MAX: usize = 8;

/// A log message about the client's connection to the brokers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Word {
    /// An event that needs no attention, logged as information.
    Good(String),
    /// An event that may need attention, logged as a warning.
    Bad(String),
}

/// The connection state that a client logged last, and the connection failures since then.
#[derive(Debug)]
pub(crate) struct Telling {
    brokers: usize,
    /// The broker to which the client is connected, according to the last line that it logged.
    at: Option<String>,
    /// The brokers that have failed since a request was last served, each with the reason for its latest
    /// failure. There is at most one entry per broker.
    failed: Vec<(String, String)>,
    failures: usize,
    /// Whether the client has written a log line about a new connection since a broker last served a request.
    change_told: bool,
    /// Whether the current outage, in which no broker serves requests, has been logged.
    outage_told: bool,
    /// The reasons of the failed logins that were logged since a broker last served a request.
    logins_told: Vec<String>,
}

impl Telling {
    /// Returns the initial state. `brokers` is the number of brokers in the client's list.
    pub(crate) fn new(brokers: usize) -> Self {
        Self {
            brokers,
            at: None,
            failed: Vec::new(),
            failures: 0,
            change_told: false,
            outage_told: false,
            logins_told: Vec::new(),
        }
    }

    /// Notes that a broker accepted this client. Returns the line to log, if any.
    pub(crate) fn connected(&mut self, broker: &str) -> Option<Word> {
        // The connection is not logged yet if the client has just logged an outage or another connection, or is
        // reconnecting to the same broker. In these cases the broker may be failing, even though it accepts
        // connections. So logging waits until the broker has served a request.
        if self.outage_told || self.change_told || self.at.as_deref() == Some(broker) {
            return None;
        }
        let word = self.arrival(broker)?;
        self.change_told = true;
        Some(word)
    }

    /// Notes that a broker serves requests. Returns the line to log, if any.
    pub(crate) fn serves(&mut self, broker: &str) -> Option<Word> {
        let word = if self.outage_told || !self.logins_told.is_empty() && !self.change_told {
            let before = self.at.replace(broker.to_owned());
            let how = if before.is_some() { "connected again to" } else { "connected to" };
            Some(Word::Good(format!("{how} {broker}")))
        } else if self.change_told && self.at.as_deref() == Some(broker) {
            None
        } else {
            self.arrival(broker)
        };
        self.failed.clear();
        self.failures = 0;
        self.change_told = false;
        self.outage_told = false;
        self.logins_told.clear();
        word
    }

    /// Notes that a connection was lost or an attempt failed. Returns the line to log, if any.
    pub(crate) fn failed(&mut self, broker: &str, reason: &str) -> Option<Word> {
        if LoginError::is_reason(reason) {
            return self.login_failed(broker, reason);
        }
        match self.failed.iter_mut().find(|(failed, _)| failed == broker) {
            Some((_, kept)) => reason.clone_into(kept),
            None => self.failed.push((broker.to_owned(), reason.to_owned())),
        }
        self.failures += 1;
        // An outage is logged only after every broker has been tried once. If the client was connected before
        // (`self.at`), one of the `failures` is just the loss of that connection, so one more is needed.
        let enough = self.brokers + usize::from(self.at.is_some());
        if self.outage_told || self.failures < enough {
            return None;
        }
        self.outage_told = true;
        let reasons: Vec<_> =
            self.failed.iter().map(|(broker, reason)| format!("{broker}: {reason}")).collect();
        Some(Word::Bad(format!("no broker is available ({}); trying again", reasons.join("; "))))
    }

    fn login_failed(&mut self, broker: &str, reason: &str) -> Option<Word> {
        let told = &mut self.logins_told;
        if told.len() >= LOGINS_TOLD_MAX || told.iter().any(|told| told == reason) {
            return None;
        }
        told.push(reason.to_owned());
        Some(Word::Bad(format!("{broker}: {reason}; trying again")))
    }

    fn arrival(&mut self, broker: &str) -> Option<Word> {
        let before = self.at.replace(broker.to_owned());
        let failed = match &before {
            Some(before) => self.failed.iter().find(|(failed, _)| failed == before),
            None => self.failed.first(),
        };
        let because = failed.map(|(failed, reason)| format!("{failed} failed: {reason}"));
        match (before, because) {
            (None, None) => Some(Word::Good(format!("connected to {broker}"))),
            (Some(before), None) if before == broker => None,
            (_, None) => Some(Word::Bad(format!("connected to {broker}"))),
            (Some(before), Some(because)) if before == broker => {
                Some(Word::Bad(format!("new connection to {broker}, because {because}")))
            }
            (_, Some(because)) => {
                Some(Word::Bad(format!("connected to {broker}, because {because}")))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn good(text: &str) -> Option<Word> {
        Some(Word::Good(text.to_owned()))
    }

    fn bad(text: &str) -> Option<Word> {
        Some(Word::Bad(text.to_owned()))
    }

    /// Returns the state of a client that has three brokers and was served by broker `a`.
    fn at_a() -> Telling {
        let mut telling = Telling::new(3);
        assert_eq!(telling.connected("a"), good("connected to a"));
        assert_eq!(telling.serves("a"), None);
        telling
    }

    #[test]
    fn a_change_of_brokers_is_one_line() {
        let mut telling = at_a();
        assert_eq!(telling.failed("a", "closed"), None);
        assert_eq!(telling.failed("b", "refused"), None);
        assert_eq!(telling.connected("c"), bad("connected to c, because a failed: closed"));
        assert_eq!((telling.serves("c"), telling.serves("c")), (None, None));
    }

    #[test]
    fn an_outage_is_two_lines_however_long_it_lasts() {
        let mut telling = at_a();
        for _ in 0..3 {
            assert_eq!(telling.failed("a", "closed"), None);
        }
        let all = telling.failed("b", "refused");
        assert_eq!(all, bad("no broker is available (a: closed; b: refused); trying again"));
        for broker in ["c", "a", "b", "c", "a"] {
            assert_eq!(
                (telling.connected(broker), telling.failed(broker, "no leader")),
                (None, None)
            );
        }
        assert_eq!(
            (telling.connected("b"), telling.serves("b")),
            (None, good("connected again to b"))
        );
        assert_eq!(telling.failed("b", "closed"), None);
        assert_eq!(telling.connected("c"), bad("connected to c, because b failed: closed"));
    }

    #[test]
    fn brokers_that_let_in_and_do_nothing_are_not_told_one_by_one() {
        let mut telling = at_a();
        telling.failed("a", "no leader");
        assert_eq!(telling.connected("b"), bad("connected to b, because a failed: no leader"));
        assert_eq!((telling.failed("b", "no leader"), telling.connected("c")), (None, None));
        // The last logged line named broker `b`. So a new line is logged when broker `c` serves requests.
        assert_eq!(telling.serves("c"), bad("connected to c, because b failed: no leader"));
    }

    #[test]
    fn the_first_connection_says_who_was_passed_over() {
        let mut telling = Telling::new(2);
        assert_eq!(telling.failed("a", "refused"), None);
        assert_eq!(telling.connected("b"), bad("connected to b, because a failed: refused"));
        let mut telling = Telling::new(1);
        assert_eq!(
            telling.failed("a", "refused"),
            bad("no broker is available (a: refused); trying again")
        );
        assert_eq!((telling.connected("a"), telling.serves("a")), (None, good("connected to a")));
    }

    #[test]
    fn a_failed_login_is_told_once_even_during_an_outage() {
        let mut telling = at_a();
        let wrong = LoginError("wrong key".to_owned()).to_string();
        assert_eq!((0..9).filter_map(|_| telling.failed("a", "refused")).count(), 1);
        assert_eq!(telling.failed("b", &wrong), bad("b: cannot log in: wrong key; trying again"));
        assert_eq!((telling.failed("c", &wrong), telling.failed("b", &wrong)), (None, None));
        assert_eq!(telling.serves("a"), good("connected again to a"));
        assert!(telling.failed("a", &wrong).is_some());
        assert_eq!(telling.serves("a"), good("connected again to a"));
    }

    #[test]
    fn the_same_broker_again_is_told_with_the_reason() {
        let mut telling = Telling::new(1);
        telling.connected("a");
        telling.serves("a");
        telling.failed("a", "reset");
        assert_eq!(telling.connected("a"), None);
        assert_eq!(telling.serves("a"), bad("new connection to a, because a failed: reset"));
        assert_eq!(telling.serves("a"), None);
    }
}
