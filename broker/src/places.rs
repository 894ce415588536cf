//! Limits the number of connections, and lets new connections replace idle ones. The same mechanism also
//! limits the number of concurrent operations on connections.
//!
//! Each connection holds one of a limited number of slots, called places. When all places are taken, a new
//! connection replaces the least useful one. Connections that never sent anything valid are replaced first,
//! then idle connections, and then idle producers. Within each group, the connection that has been quiet for
//! longest is replaced first. A connection is not replaced while its client waits for the broker, unless the
//! client stops reading the answers.
//!
//! If these rules allow no replacement, the IP address with the most places loses one to an address that has
//! fewer. Clients behind one proxy share an address, and can have all places as long as no other address
//! needs one.
//!
//! Invariants: at most `max` places are taken. At most `LEAVING_MAX` replaced connections are still closing.
//! At that limit new connections are refused, so that the number of open sockets is bounded. [`Place::evict`]
//! ignores this limit, because no new connection takes the place.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, Ipv6Addr};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use aklight_auth::network;
use aklight_common::clock::SharedClock;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_util::sync::CancellationToken;

use crate::memory;

/// The maximum number of connections that were evicted to make room for new ones, but have not ended yet. Each of them
/// still has an open socket.
const LEAVING_MAX: usize = 64;

/// The pause between two attempts to get a connection slot (a place).
const WAIT_STEP: Duration = Duration::from_millis(100);

/// How long a refusal is cached, in microseconds. During this time, further connections from the same
/// address are refused without searching for a connection to replace. The cache saves time, because each
/// search takes a few microseconds and many connections may arrive at once.
const REFUSED_FOR_US: u64 = 10_000;

/// A connection that has been idle for some time may be closed to make room for a new one. For a producer, that time is
/// multiplied by this factor. A disconnected producer loses no records, but has to connect again.
const PRODUCER_PATIENCE: u64 = 3;

/// If a broker requires a login, each of its ports holds at most this many connections that have not logged in yet.
/// Each such connection takes up to 30 KiB for TLS, and as much for its first message.
const LOBBY_MAX: usize = 256;

/// Limits the number of connections. Each connection needs one of `max` slots, called places.
pub struct Places {
    max: AtomicUsize,
    /// How long a connection must have been idle before it may be closed to make room for a new one.
    quiet_us: u64,
    /// Whether the idle connections of the address with the most places are replaced first.
    is_by_address: bool,
    clock: SharedClock,
    state: Mutex<Seats>,
}

#[derive(Default)]
struct Seats {
    seats: HashMap<u64, Arc<Seat>>,
    taken_before: u64,
    leaving: usize,
    /// The address of the client that was refused most recently, and a deadline. Until the deadline, new connections
    /// from that address are refused too.
    refused: Option<(IpAddr, u64)>,
}

/// The state of one connection.
struct Seat {
    from: IpAddr,
    /// The time of the client's last activity. Activity means that the client sent bytes, or that it stopped
    /// or resumed reading the broker's output.
    since_us: AtomicU64,
    is_valid: AtomicBool,
    produces: AtomicBool,
    is_served: AtomicBool,
    is_stalled: AtomicBool,
    /// When `is_stalled` last changed. Bytes that the client sends do not renew this time.
    stalled_us: AtomicU64,
    lost: CancellationToken,
}

impl Places {
    /// Creates `max` connection slots (places). A connection that has been idle for the duration `quiet` can lose its
    /// slot to a new connection.
    #[must_use]
    pub fn new(max: usize, quiet: Duration, clock: SharedClock) -> Arc<Self> {
        let quiet_us = u64::try_from(quiet.as_micros()).unwrap_or(u64::MAX);
        let max = AtomicUsize::new(max);
        Arc::new(Self { max, quiet_us, is_by_address: false, clock, state: Mutex::default() })
    }

    /// Creates `max` connection slots (places) for clients that have not logged in. When all are taken, a new
    /// connection replaces an idle one from the address that holds the most slots. So a flood from one address does not
    /// end the connection of a client that is about to send its credential.
    #[must_use]
    pub fn for_strangers(max: usize, clock: SharedClock) -> Arc<Self> {
        let max = AtomicUsize::new(max);
        Arc::new(Self { max, quiet_us: 0, is_by_address: true, clock, state: Mutex::default() })
    }

    /// Creates a lobby: the few slots that the connections to one port hold until they have logged in. The lobby bounds
    /// the memory that unauthenticated clients can take. When it is full, a new connection may replace one that has
    /// been idle for the duration `login`.
    #[must_use]
    pub fn lobby(login: Duration, clock: SharedClock) -> Arc<Self> {
        Self::new(LOBBY_MAX, login, clock)
    }

    /// Returns the maximum number of connection slots (places).
    #[must_use]
    pub fn limit(&self) -> usize {
        self.max.load(Ordering::Relaxed)
    }

    /// Changes the maximum number of connection slots. Connections that have a slot keep it.
    pub fn set_limit(&self, max: usize) {
        self.max.store(max, Ordering::Relaxed);
    }

    /// Returns a connection slot (a place) for a client with the address `from`. Returns `None` if all slots are taken
    /// and no connection can be replaced.
    pub fn take(self: &Arc<Self>, from: IpAddr) -> Option<Place> {
        let from = network(from);
        let now_us = self.clock.monotonic_us();
        let mut state = self.state.lock();
        if state.seats.len() >= self.limit() {
            if state.refused.is_some_and(|(last, until_us)| last == from && now_us < until_us) {
                return None;
            }
            let least_useful = self.least_useful(&state.seats, now_us);
            let number = least_useful.or_else(|| of_the_largest(&state.seats, from));
            let Some(number) = number.filter(|_| state.leaving < LEAVING_MAX) else {
                state.refused = Some((from, now_us + REFUSED_FOR_US));
                return None;
            };
            if let Some(seat) = state.seats.remove(&number) {
                state.leaving += 1;
                seat.lost.cancel();
            }
        }
        let number = state.taken_before;
        state.taken_before += 1;
        let seat = Arc::new(Seat::new(from, now_us));
        state.seats.insert(number, seat.clone());
        Some(Place { seat, of: Some((self.clone(), number)) })
    }

    /// Waits until a connection slot (a place) is available and returns it.
    pub async fn wait(self: &Arc<Self>, from: IpAddr) -> Place {
        loop {
            if let Some(place) = self.take(from) {
                return place;
            }
            tokio::time::sleep(WAIT_STEP).await;
        }
    }

    fn least_useful(&self, seats: &HashMap<u64, Arc<Seat>>, now_us: u64) -> Option<u64> {
        let quiet = |seat: &Seat| {
            let patience =
                if seat.produces.load(Ordering::Relaxed) { PRODUCER_PATIENCE } else { 1 };
            seat.since_us().saturating_add(patience * self.quiet_us) <= now_us
        };
        let idle = seats.iter().filter(|(_, seat)| !seat.is_needed() && quiet(seat));
        let counts = if self.is_by_address { counts(seats) } else { HashMap::new() };
        let rank = |seat: &Seat| (Reverse(counts.get(&seat.from)), seat.rank());
        idle.min_by_key(|(_, seat)| rank(seat)).map(|(number, _)| *number)
    }
}

/// Counts how many connection slots each client address holds.
fn counts(seats: &HashMap<u64, Arc<Seat>>) -> HashMap<IpAddr, usize> {
    let mut counts = HashMap::new();
    seats.values().for_each(|seat| *counts.entry(seat.from).or_default() += 1);
    counts
}

/// Chooses a connection to close in favour of a new one from the address `from`. Finds the address with the most
/// connections, and returns the id of its least useful one. Returns `None` unless that address has at least two
/// connections more than `from`.
fn of_the_largest(seats: &HashMap<u64, Arc<Seat>>, from: IpAddr) -> Option<u64> {
    let counts = counts(seats);
    let own = counts.get(&from).copied().unwrap_or_default();
    let (largest, most) = counts.into_iter().max_by_key(|(_, count)| *count)?;
    // A connection of the address `largest` is evicted only if that address has at least two more connections than
    // `from`, the new client's address. With a difference of one, the two addresses would keep evicting each other's
    // connections.
    let of_it = seats.iter().filter(|(_, seat)| seat.from == largest && most > own + 1);
    of_it.min_by_key(|(_, seat)| seat.rank()).map(|(number, _)| *number)
}

impl Seat {
    fn new(from: IpAddr, now_us: u64) -> Self {
        Self {
            from,
            since_us: AtomicU64::new(now_us),
            is_valid: AtomicBool::new(false),
            produces: AtomicBool::new(false),
            is_served: AtomicBool::new(true),
            is_stalled: AtomicBool::new(false),
            stalled_us: AtomicU64::new(now_us),
            lost: CancellationToken::new(),
        }
    }

    fn since_us(&self) -> u64 {
        self.since_us.load(Ordering::Relaxed)
    }

    fn is_needed(&self) -> bool {
        self.is_served.load(Ordering::Relaxed) && !self.is_stalled.load(Ordering::Relaxed)
    }

    /// Returns the rank of the connection. When all slots are taken, the connection with the lowest rank is the first
    /// to lose its slot to a new one.
    fn rank(&self) -> (bool, bool, bool, u64) {
        let is = |flag: &AtomicBool| flag.load(Ordering::Relaxed);
        (self.is_needed(), is(&self.produces), is(&self.is_valid), self.since_us())
    }
}

/// One of a limited number of connection slots. A connection keeps its slot until this value is dropped or the slot is
/// given to another connection.
pub struct Place {
    seat: Arc<Seat>,
    of: Option<(Arc<Places>, u64)>,
}

impl Place {
    /// Creates a connection slot that does not count towards a limit and that no other connection can take.
    #[must_use]
    pub fn alone() -> Self {
        Self { seat: Arc::new(Seat::new(Ipv6Addr::LOCALHOST.into(), 0)), of: None }
    }

    /// Returns a token that is cancelled when this connection's slot is given to another connection. This connection
    /// must then end.
    #[must_use]
    pub fn lost(&self) -> &CancellationToken {
        &self.seat.lost
    }

    /// Returns the address of the client. For an IPv6 client, only its /64 network is returned.
    #[must_use]
    pub fn from(&self) -> IpAddr {
        self.seat.from
    }

    /// Releases the connection's slot but leaves the connection open. Used when the connection starts to count
    /// towards a different limit.
    pub fn give_back(&self) {
        if let Some((places, number)) = &self.of {
            places.state.lock().seats.remove(number);
        }
    }

    /// Takes the slot away, as if it were given to another connection.
    pub fn evict(&self) {
        if let Some((places, number)) = &self.of {
            let mut state = places.state.lock();
            if state.seats.remove(number).is_some() {
                state.leaving += 1;
                self.seat.lost.cancel();
            }
        }
    }

    /// Returns for how long the client has not read its pending output, or `None` if no output is pending.
    #[must_use]
    pub fn stalled_for(&self) -> Option<Duration> {
        let (places, _) =
            self.of.as_ref().filter(|_| self.seat.is_stalled.load(Ordering::Relaxed))?;
        let stalled_us = self.seat.stalled_us.load(Ordering::Relaxed);
        Some(Duration::from_micros(places.clock.monotonic_us().saturating_sub(stalled_us)))
    }

    /// Notes that the client has sent a valid command or message.
    pub fn note_valid(&self) {
        self.seat.is_valid.store(true, Ordering::Relaxed);
    }

    /// Notes that the client is a producer.
    pub fn note_producer(&self) {
        self.seat.produces.store(true, Ordering::Relaxed);
    }

    /// Sets whether the broker is working for the client (`true`, the initial state) or waiting for the client
    /// (`false`).
    pub fn serve(&self, is_served: bool) {
        self.seat.is_served.store(is_served, Ordering::Relaxed);
    }

    /// Sets whether the client has stopped reading the bytes that the broker sends.
    pub(crate) fn stall(&self, is_stalled: bool) {
        if self.seat.is_stalled.load(Ordering::Relaxed) != is_stalled {
            self.touch();
            self.seat.stalled_us.store(self.seat.since_us(), Ordering::Relaxed);
            self.seat.is_stalled.store(is_stalled, Ordering::Relaxed);
        }
    }

    fn touch(&self) {
        if let Some((places, _)) = &self.of {
            self.seat.since_us.store(places.clock.monotonic_us(), Ordering::Relaxed);
        }
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        if let Some((places, number)) = &self.of {
            memory::note_end();
            let mut state = places.state.lock();
            if state.seats.remove(number).is_none() && self.seat.lost.is_cancelled() {
                state.leaving -= 1;
            }
        }
    }
}

/// Wraps a connection, or one half of it, and records the client's activity in the connection's slot ([`Place`]).
pub struct Noting<S> {
    /// The connection.
    pub under: S,
    /// The slot that the connection holds under the connection limit.
    pub place: Arc<Place>,
}

impl<S: AsyncRead + Unpin> AsyncRead for Noting<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let read = Pin::new(&mut self.under).poll_read(context, buffer);
        if read.is_ready() {
            self.place.touch();
        }
        read
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Noting<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.under).poll_write(context, bytes);
        self.place.stall(written.is_pending());
        written
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        pieces: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.under).poll_write_vectored(context, pieces);
        self.place.stall(written.is_pending());
        written
    }

    fn is_write_vectored(&self) -> bool {
        self.under.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.under).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.under).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use aklight_common::clock::ManualClock;

    use super::*;

    fn address(last: u8) -> IpAddr {
        IpAddr::from([10, 0, 0, last])
    }

    #[test]
    fn a_flood_of_strangers_replaces_only_its_own_connections() {
        let clock = ManualClock::at(0);
        let places = Places::for_strangers(4, clock.clone());
        let take = |last| {
            clock.advance_us(1);
            let place = places.take(address(last)).expect("one is idle");
            place.serve(false);
            place
        };
        let oldest = take(1);
        let flood: Vec<_> = (0..20).map(|_| take(2)).collect();
        assert!(!oldest.lost().is_cancelled() && flood[0].lost().is_cancelled());
    }

    #[test]
    fn the_least_useful_and_longest_quiet_connection_goes_first() {
        let clock = ManualClock::at(0);
        let places = Places::new(5, Duration::from_secs(3), clock.clone());
        let take = || {
            clock.advance_us(1);
            let place = places.take(address(1))?;
            place.serve(false);
            Some(place)
        };
        let all: Vec<_> = (0..5).map(|_| take().expect("there is room")).collect();
        all[0].note_valid();
        all[0].note_producer();
        all[1].note_valid();
        all[4].serve(true);
        assert!(take().is_none(), "no connection has been quiet for long");
        clock.advance_us(3_000_000);
        all[2].touch();
        let lost = |place: &Place| place.lost().is_cancelled();
        // Each new connection replaces an idle one. The new connections do not replace each other, because they have
        // not been idle for long enough.
        let mut newcomers = Vec::new();
        for next in [3, 1] {
            assert!(!lost(&all[next]));
            newcomers.push(take().expect("one is quiet"));
            assert!(lost(&all[next]), "{next}");
        }
        assert!(take().is_none(), "a producer may be quiet for longer");
        clock.advance_us(6_000_000);
        newcomers.iter().chain([&all[2]]).for_each(Place::touch);
        newcomers.push(take().expect("the producer is quiet"));
        assert!(lost(&all[0]));
        assert!(take().is_none() && !lost(&all[2]) && !lost(&all[4]));
        // A connection can be closed to make room for a new one if its client does not read what the broker sends.
        clock.advance_us(3_000_000);
        newcomers.iter().chain([&all[2]]).for_each(|place| place.serve(true));
        assert!(take().is_none());
        all[4].stall(true);
        assert!(take().is_none(), "it stopped reading only a moment ago");
        clock.advance_us(3_000_000);
        assert!(take().is_some() && lost(&all[4]));
    }

    #[test]
    fn the_address_with_most_places_gives_up_some_until_others_have_as_many() {
        let places = Places::new(6, Duration::ZERO, ManualClock::at(0));
        let take = |from| places.take(address(from));
        let first: Vec<_> = (0..6).map(|_| take(1).expect("there is room")).collect();
        assert!(take(1).is_none());
        let second: Vec<_> = std::iter::from_fn(|| take(2)).collect();
        assert_eq!(second.len(), 3);
        assert!(take(3).is_some(), "it has none");
        drop((first, second));
        let state = places.state.lock();
        assert_eq!((state.seats.len(), state.leaving), (0, 0));
    }

    #[test]
    fn as_many_as_can_end_at_once_lose_their_places_and_no_more() {
        let places = Places::new(2 * LEAVING_MAX, Duration::ZERO, ManualClock::at(0));
        let take = || places.take(address(1)).inspect(|place| place.serve(false));
        let all: Vec<_> = std::iter::from_fn(take).take(500).collect();
        assert_eq!(all.len(), 3 * LEAVING_MAX);
        drop(all);
        assert!(places.take(address(1)).is_some());
    }

    #[test]
    fn addresses_that_one_client_can_choose_from_are_one() {
        let same = |one: &str, other: &str| {
            network(one.parse().expect("an address")) == network(other.parse().expect("an address"))
        };
        assert!(same("2001:db8::1", "2001:db8::ffff:1") && same("::ffff:10.0.0.1", "10.0.0.1"));
        assert!(!same("2001:db8::1", "2001:db8:0:1::1") && !same("10.0.0.1", "10.0.0.2"));
    }
}
