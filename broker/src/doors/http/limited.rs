//! Limits the number of HTTP connections, and of the requests that run at once.
//!
//! Each kind of client has its own pool of connection slots, called places ([`Places`]). So unauthenticated clients
//! (strangers) cannot take the places of authenticated callers:
//!
//! - A new connection takes one of [`STRANGERS_MAX`] places. The connections of an open broker stay there.
//! - A connection that has shown a valid credential moves to the [`KNOWN_MAX`] places of known callers.
//! - An event stream of the web page moves to the [`STREAMS_MAX`] places of streams.
//! - A connection that sends, receives or follows messages ([`Turn::Messages`]) moves to the [`MESSAGING_MAX`] places
//!   of messaging clients, and stays there.
//!
//! When a limit is reached, a new connection replaces one whose client is idle, sends slowly or does not read its
//! reply.
//!
//! Only a few slow requests of each kind run at the same time ([`Turns`]). Even all kinds together cannot occupy
//! all connections, so health checks are always answered. Requests for messages are exempt from these limits, because
//! thousands of them may wait at once.
//!
//! `connection` limits how long a connection may last.

pub(super) mod connection;

use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use aklight_auth::{Caller, CountedConnection, Denial};
use aklight_common::clock::SharedClock;
use axum::body::{Body, Bytes, HttpBody};
use axum::response::{IntoResponse, Response};
use parking_lot::Mutex;
use tokio::time::{sleep, timeout};

use super::body;
use super::problem::Problem;
use crate::doors::permits::{AccountSemaphore, Permit};
use crate::places::{Place, Places};

/// The maximum number of connections that have not shown a valid credential. On an open broker this is enough for a
/// metrics scraper, a health check and a few users.
pub(super) const STRANGERS_MAX: usize = 64;

/// The maximum number of connections of known callers, not counting event streams. A browser opens up to six.
pub(super) const KNOWN_MAX: usize = 256;

/// The maximum number of event streams (`/api/live`) at once.
pub(super) const STREAMS_MAX: usize = 32;

/// The maximum number of connections that send, receive or follow messages. It is enough for 10,000 event streams and
/// some thousand workers that wait.
pub const MESSAGING_MAX: usize = 16_384;

/// The number of messaging connections that are allowed even if the system's limit on open files is low.
const MESSAGING_MIN: usize = 32;

/// The number of file descriptors that the HTTP server needs. Messaging clients can use up to [`MESSAGING_MAX`] more
/// files.
pub const CONNECTIONS_MAX: usize = STRANGERS_MAX + KNOWN_MAX + STREAMS_MAX + MESSAGING_MIN;

/// A request body of up to this many bytes is read without waiting for a slot (see `LONG_BODIES_MAX`). This is enough
/// for ten messages of the usual size.
pub(super) const SHORT_BODY_BYTES: u64 = 8 << 10;

/// The maximum number of request bodies in memory that are longer than `SHORT_BODY_BYTES`. Each takes a slot.
const LONG_BODIES_MAX: usize = 96;

/// The maximum number of long bodies from connections that have not shown a valid credential yet. The body of a signed
/// request must be read before its signature can be checked. So anybody can fill these slots, with at most 13 MiB.
const UNPROVEN_BODIES_MAX: usize = 4;

/// The time that a client gets to send a long body before its slot may be given to another client.
const LONG_BODY_MIN: Duration = Duration::from_secs(5);

/// Replaces `LONG_BODY_MIN` for connections that have not shown a valid credential yet. They share only a few slots, so
/// the time is longer. Otherwise clients on a slow link would keep evicting each other.
const UNPROVEN_BODY_MIN: Duration = Duration::from_secs(60);

/// The maximum length of a request's line and headers in bytes. It is also nginx's limit for one header.
pub(super) const HEAD_BYTES_MAX: usize = 8192;

/// How long the broker waits for the head of a request. A scraper that asks every 15 seconds keeps its connection.
pub(super) const HEAD_WAIT: Duration = Duration::from_secs(20);

/// Each kind of request has a limit on how many may run at once. A request over the limit waits this long for its turn,
/// and is then refused.
const TURN_WAIT: Duration = Duration::from_secs(10);

/// The part of a connection's state that is available to request handlers.
#[derive(Clone)]
pub(crate) struct Lease {
    /// Whether the connection is encrypted.
    pub(super) is_tls: bool,
    held: Arc<Held>,
}

struct Held {
    /// The slot that the connection got when it was accepted.
    first: Arc<Place>,
    /// The connection's slot in the pool for authenticated callers, once it has moved there.
    known: OnceLock<Arc<Place>>,
    /// The connection's slot in the pool for clients that send or receive messages, once it has moved there.
    messaging: OnceLock<Arc<Place>>,
    /// The slot in the pool for long bodies, if the current request has a long body.
    long_body: Mutex<Option<Place>>,
    /// The account whose connection limit this connection counts towards. The account can change, because a proxy may
    /// use one connection for several accounts.
    counted: Mutex<Option<(String, CountedConnection)>>,
    is_stream: AtomicBool,
    /// Whether the broker is working on a request that sends or receives messages, and has not begun to write the
    /// answer. Meanwhile, the time limit of the connection does not apply.
    is_answer_due: AtomicBool,
}

impl Lease {
    /// Returns the slot that the connection holds now.
    pub(super) fn place(&self) -> &Arc<Place> {
        self.held.messaging.get().or(self.held.known.get()).unwrap_or(&self.held.first)
    }

    /// Whether the connection is still one of the [`STRANGERS_MAX`] new connections.
    fn is_stranger(&self) -> bool {
        Arc::ptr_eq(self.place(), &self.held.first)
    }

    /// Returns the address of the client.
    pub(super) fn from(&self) -> IpAddr {
        self.place().from()
    }

    /// Counts the connection towards the limit of the caller's account, and moves it to a slot in `known`. If no such
    /// slot is available, the connection keeps its current slot.
    pub(super) fn admit(&self, caller: &Caller, known: &Arc<Places>) -> Result<(), Denial> {
        let Some(name) = caller.account_name() else { return Ok(()) };
        let mut counted = self.held.counted.lock();
        if counted.as_ref().is_none_or(|(counted, _)| counted != name) {
            *counted = Some((name.to_owned(), caller.connect()?));
        }
        if self.is_stranger() {
            self.move_to(known, &self.held.known);
        }
        Ok(())
    }

    /// Moves the connection to a slot in `places`, and stores that slot in `kept`. Does nothing if no slot is
    /// available.
    fn move_to(&self, places: &Arc<Places>, kept: &OnceLock<Arc<Place>>) {
        let Some(place) = places.take(self.from()) else { return };
        self.place().give_back();
        // A connection that has just been evicted does not get the new slot. It must close, because only a few evicted
        // connections may be open at a time.
        if !self.place().lost().is_cancelled() {
            place.serve(false);
            kept.get_or_init(|| Arc::new(place));
        }
    }

    /// Turns the connection into an event stream that keeps its current slot. It does not count as idle any more,
    /// unless its client stops reading.
    pub(super) fn begin_stream(&self) {
        self.held.is_stream.store(true, Ordering::Relaxed);
    }

    /// Turns the connection into an event stream, and releases its slot, because streams have their own pool.
    pub(super) fn extend(&self) {
        self.begin_stream();
        self.place().give_back();
    }

    /// Releases the slot of the request's long body. Called when the request is answered or refused.
    pub(super) fn release_body(&self) {
        self.held.long_body.lock().take();
    }
}

/// A kind of request that may take long.
#[derive(Debug, Clone, Copy)]
pub(super) enum Turn {
    /// Requests that read records or manage topics and queues. The web page sends several of them at once.
    Questions,
    /// Requests that change the cluster, for example by adding a broker. Some of them may be waiting for a broker that
    /// does not reply.
    Orders,
    Scrapes,
    /// Requests of known callers about accounts and sessions.
    Accounts,
    /// Logins with a password or a link. Anybody can send them, so they share their limit with no other kind.
    Logins,
    /// Requests that send, receive or follow messages or metrics. They may wait for minutes and have bodies of up to
    /// [`body::MESSAGES_BYTES_MAX`]. Only the number of their connections is limited.
    Messages,
    /// PromQL requests. They share the limit of [`Self::Questions`], and a body may have [`body::QUERY_BYTES_MAX`].
    Queries,
}

/// The maximum number of concurrent requests of each kind, in the order of [`Turn`].
const TURNS_MAX: [usize; 5] = [32, 8, 8, 8, 4];

/// The maximum number of concurrent [`Turn::Questions`] of one account. The remaining ones are left to other accounts,
/// which may have the same address behind a proxy.
const ACCOUNT_QUESTIONS_MAX: usize = 16;

const _: () = {
    let [questions, orders, scrapes, accounts, logins] = TURNS_MAX;
    assert!(questions + orders + scrapes + accounts + logins < STRANGERS_MAX);
};

/// Limits how many requests of each kind run at the same time.
pub(super) struct Turns {
    kinds: [Arc<Places>; TURNS_MAX.len()],
    account_questions: AccountSemaphore,
    messaging: Arc<Places>,
    long_bodies: Arc<Places>,
    unproven_bodies: Arc<Places>,
}

fn busy() -> Problem {
    Problem::passing("too many requests at the moment: try again, or ask another broker")
}

impl Turns {
    pub(super) fn new(clock: &SharedClock) -> Self {
        Self {
            kinds: TURNS_MAX.map(|max| Places::new(max, Duration::ZERO, clock.clone())),
            account_questions: AccountSemaphore::new(KNOWN_MAX, ACCOUNT_QUESTIONS_MAX),
            messaging: Places::new(MESSAGING_MIN, Duration::ZERO, clock.clone()),
            long_bodies: Places::new(LONG_BODIES_MAX, LONG_BODY_MIN, clock.clone()),
            unproven_bodies: Places::new(UNPROVEN_BODIES_MAX, UNPROVEN_BODY_MIN, clock.clone()),
        }
    }

    /// Lets messaging clients use `files` open files in addition to [`CONNECTIONS_MAX`].
    pub(super) fn allow_messaging(&self, files: usize) {
        self.messaging.set_limit((MESSAGING_MIN + files).min(MESSAGING_MAX));
    }

    /// Moves the connection to the pool for messaging clients if its request is for messages. Otherwise does nothing.
    pub(super) fn seat(&self, turn: Option<Turn>, lease: &Lease) -> Result<(), Problem> {
        let messaging = &lease.held.messaging;
        if !matches!(turn, Some(Turn::Messages)) || messaging.get().is_some() {
            return Ok(());
        }
        lease.move_to(&self.messaging, messaging);
        messaging.get().map(drop).ok_or_else(|| {
            Problem::passing(format!(
                "this broker serves {} clients of messages over HTTP already: ask another broker; if that is fewer than {MESSAGING_MAX}, raise `ulimit -n`",
                self.messaging.limit()
            ))
        })
    }

    /// Waits for the whole body of a request and returns it. `content` can be read again afterwards. A long body takes
    /// a slot until [`Lease::release_body`] is called.
    pub(super) async fn read_body(
        &self,
        turn: Option<Turn>,
        lease: &Lease,
        content: &mut Body,
    ) -> Result<Bytes, Problem> {
        match turn {
            Some(Turn::Messages) => {}
            Some(Turn::Queries) => return body::read_up_to(content, body::QUERY_BYTES_MAX).await,
            _ => return body::read(content).await,
        }
        let is_short = content.size_hint().upper().is_some_and(|bytes| bytes <= SHORT_BODY_BYTES);
        if is_short || lease.held.long_body.lock().is_some() {
            return body::read_messages(content).await;
        }
        let bodies = if lease.is_stranger() { &self.unproven_bodies } else { &self.long_bodies };
        let place = timeout(TURN_WAIT, bodies.wait(lease.from())).await;
        let place = place.map_err(|_| busy())?;
        place.serve(false);
        let bytes = place.lost().run_until_cancelled(body::read_messages(content)).await;
        let bytes = bytes.ok_or_else(busy)??;
        place.serve(true);
        *lease.held.long_body.lock() = Some(place);
        Ok(bytes)
    }

    /// Waits until the connection's account is below its own limit for this kind of request, if there is one.
    async fn account_permit(&self, kind: Turn, lease: &Lease) -> Option<Permit> {
        let Turn::Questions = kind else { return None };
        let account = lease.held.counted.lock().as_ref()?.0.clone();
        Some(self.account_questions.acquire(&account).await)
    }

    /// Waits until the number of running requests of this kind is below its limit, and then answers the request. Its
    /// body must have been read. Otherwise, a client that sends slowly would keep the requests of others waiting.
    pub(super) async fn run(
        &self,
        turn: Option<Turn>,
        lease: &Lease,
        answer: impl Future<Output = Response>,
    ) -> Response {
        let kind = match turn {
            None => return answer.await,
            Some(Turn::Queries) => Turn::Questions,
            Some(kind) => kind,
        };
        if let Err(problem) = self.seat(turn, lease) {
            return problem.into_response();
        }
        let busy = || busy().into_response();
        // While the request waits, the broker may evict its connection to make room for another client. The request
        // must then be ended here, because the HTTP library (hyper) notices an eviction only when it uses the socket.
        // It does not use the socket until it has handled the requests already received.
        let connection = lease.place();
        let (place, _permit) = match self.kinds.get(kind as usize) {
            Some(places) => tokio::select! {
                (permit, place) = async {
                    (self.account_permit(kind, lease).await, places.wait(lease.from()).await)
                } => (Some(place), permit),
                () = sleep(TURN_WAIT) => return busy(),
                () = connection.lost().cancelled() => return busy(),
            },
            None => (None, None),
        };
        lease.held.is_answer_due.store(place.is_none(), Ordering::Relaxed);
        connection.serve(true);
        let answer = tokio::select! {
            answer = answer => answer,
            () = place.as_ref().unwrap_or(connection).lost().cancelled() => busy(),
            () = connection.lost().cancelled() => busy(),
        };
        connection.serve(lease.held.is_stream.load(Ordering::Relaxed));
        answer
    }
}
