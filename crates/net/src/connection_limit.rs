//! Limits the number of connections, and lets new connections replace idle ones. The same mechanism also
//! limits the number of concurrent operations on connections.
//!
//! Each connection holds one of a limited number of permits. When all permits are taken, a new connection evicts the
//! least useful one. Connections that never sent anything valid are evicted first, then idle connections, and then idle
//! producers. Within each group, the connection that has been idle for longest is evicted first. A connection is not
//! evicted while its client waits for the broker, unless the client stops reading the responses.
//!
//! If these rules allow no eviction, the IP address with the most permits loses one to an address that has fewer.
//! Clients behind one proxy share an address, and can have all permits as long as no other address needs one.
//!
//! Invariants: at most `max` permits are taken. At most `CLOSING_MAX` evicted connections are still closing. At that
//! limit new connections are refused, so that the number of open sockets is bounded. [`ConnectionPermit::evict`]
//! ignores this limit, because no new connection takes the permit.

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

use crate::malloc;

/// The maximum number of evicted connections that have not ended yet. Each of them still has an open socket.
const CLOSING_MAX: usize = 64;

/// The delay between two attempts to acquire a permit.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// How long a refusal is cached, in microseconds. During this time, further connections from the same
/// address are refused without searching for a connection to replace. The cache saves time, because each
/// search takes a few microseconds and many connections may arrive at once.
const REJECTION_CACHE_US: u64 = 10_000;

/// A connection that has been idle for some time may be evicted. For a producer, that time is
/// multiplied by this factor. A disconnected producer loses no records, but has to connect again.
const PRODUCER_IDLE_FACTOR: u64 = 3;

/// Limits the number of connections. Each connection needs one of `max` permits.
pub struct ConnectionLimiter {
    max: AtomicUsize,
    /// How long a connection must have been idle before it may be evicted.
    idle_timeout_us: u64,
    /// Whether the idle connections of the address with the most permits are evicted first.
    is_by_address: bool,
    clock: SharedClock,
    state: Mutex<LimiterState>,
}

#[derive(Default)]
struct LimiterState {
    connections: HashMap<u64, Arc<ConnectionState>>,
    next_id: u64,
    closing: usize,
    last_rejection: Option<CachedRejection>,
}

/// The address of the client that was refused most recently. Until the entry expires, new connections from that address
/// are refused too.
#[derive(Debug, Clone, Copy)]
struct CachedRejection {
    ip: IpAddr,
    expires_us: u64,
}

struct ConnectionState {
    peer_ip: IpAddr,
    /// The time of the client's last activity. Activity means that the client sent bytes, or that it stopped
    /// or resumed reading the broker's output.
    last_active_us: AtomicU64,
    is_valid: AtomicBool,
    is_producer: AtomicBool,
    is_busy: AtomicBool,
    is_stalled: AtomicBool,
    /// When `is_stalled` last changed. Bytes that the client sends do not update it.
    stalled_us: AtomicU64,
    evicted: CancellationToken,
}

impl ConnectionLimiter {
    /// Creates a limiter with `max` permits. A connection that has been idle for the given time can be evicted.
    #[must_use]
    pub fn new(max: usize, idle_timeout: Duration, clock: SharedClock) -> Arc<Self> {
        let idle_timeout_us = u64::try_from(idle_timeout.as_micros()).unwrap_or(u64::MAX);
        Arc::new(Self {
            max: AtomicUsize::new(max),
            idle_timeout_us,
            is_by_address: false,
            clock,
            state: Mutex::default(),
        })
    }

    /// Creates a limiter with `max` permits for unauthenticated clients. When all are taken, a new connection evicts an
    /// idle one from the address that holds the most permits. So a flood from one address does not end the connection
    /// of a client that is about to send its credential.
    #[must_use]
    pub fn per_address(max: usize, clock: SharedClock) -> Arc<Self> {
        Arc::new(Self {
            max: AtomicUsize::new(max),
            idle_timeout_us: 0,
            is_by_address: true,
            clock,
            state: Mutex::default(),
        })
    }

    /// Returns the maximum number of permits.
    #[must_use]
    pub fn limit(&self) -> usize {
        self.max.load(Ordering::Relaxed)
    }

    /// Changes the maximum number of permits. Connections that have a permit keep it.
    pub fn set_limit(&self, max: usize) {
        self.max.store(max, Ordering::Relaxed);
    }

    /// Returns a permit for a client with the address `peer_ip`, or `None` if all permits are taken and no connection
    /// can be evicted.
    pub fn try_acquire(self: &Arc<Self>, peer_ip: IpAddr) -> Option<ConnectionPermit> {
        let peer_ip = network(peer_ip);
        let now_us = self.clock.monotonic_us();
        let mut state = self.state.lock();
        if state.connections.len() >= self.limit() {
            if state
                .last_rejection
                .is_some_and(|cached| cached.ip == peer_ip && now_us < cached.expires_us)
            {
                return None;
            }

            let candidate = self
                .eviction_candidate(&state.connections, now_us)
                .or_else(|| fair_share_candidate(&state.connections, peer_ip));
            let id = match candidate {
                Some(id) if state.closing < CLOSING_MAX => id,
                _ => {
                    // On an overloaded host, the search itself can take longer than its result is cached.
                    let expires_us = self.clock.monotonic_us() + REJECTION_CACHE_US;
                    state.last_rejection = Some(CachedRejection {
                        ip: peer_ip,
                        expires_us,
                    });
                    return None;
                }
            };

            if let Some(connection) = state.connections.remove(&id) {
                state.closing += 1;
                connection.evicted.cancel();
            }
        }

        let id = state.next_id;
        state.next_id += 1;
        let connection = Arc::new(ConnectionState::new(peer_ip, now_us));
        state.connections.insert(id, connection.clone());
        Some(ConnectionPermit {
            connection,
            owner: Some((self.clone(), id)),
        })
    }

    /// Waits for a permit.
    pub async fn acquire(self: &Arc<Self>, peer_ip: IpAddr) -> ConnectionPermit {
        loop {
            if let Some(permit) = self.try_acquire(peer_ip) {
                return permit;
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }

    fn eviction_candidate(
        &self,
        connections: &HashMap<u64, Arc<ConnectionState>>,
        now_us: u64,
    ) -> Option<u64> {
        let has_timed_out = |connection: &ConnectionState| {
            let is_producer = connection.is_producer.load(Ordering::Relaxed);
            let factor = if is_producer { PRODUCER_IDLE_FACTOR } else { 1 };
            connection
                .last_active_us()
                .saturating_add(factor * self.idle_timeout_us)
                <= now_us
        };
        let idle = connections
            .iter()
            .filter(|(_, connection)| !connection.is_active() && has_timed_out(connection));
        let counts = if self.is_by_address {
            count_by_address(connections)
        } else {
            HashMap::new()
        };
        let rank = |connection: &ConnectionState| {
            (Reverse(counts.get(&connection.peer_ip)), connection.rank())
        };
        idle.min_by_key(|(_, connection)| rank(connection))
            .map(|(id, _)| *id)
    }
}

/// Counts the permits of each client address.
fn count_by_address(connections: &HashMap<u64, Arc<ConnectionState>>) -> HashMap<IpAddr, usize> {
    let mut counts = HashMap::new();
    for connection in connections.values() {
        *counts.entry(connection.peer_ip).or_default() += 1;
    }
    counts
}

/// Chooses a connection to close in favor of a new one from the address `peer_ip`. Finds the address with the most
/// connections, and returns the id of its least useful one. Returns `None` unless that address has at least two
/// connections more than `peer_ip`.
fn fair_share_candidate(
    connections: &HashMap<u64, Arc<ConnectionState>>,
    peer_ip: IpAddr,
) -> Option<u64> {
    let counts = count_by_address(connections);
    let own_count = counts.get(&peer_ip).copied().unwrap_or_default();
    let (top_address, top_count) = counts.into_iter().max_by_key(|(_, count)| *count)?;
    // With a difference of one, the two addresses would keep evicting each other's connections.
    if top_count <= own_count + 1 {
        return None;
    }
    connections
        .iter()
        .filter(|(_, connection)| connection.peer_ip == top_address)
        .min_by_key(|(_, connection)| connection.rank())
        .map(|(id, _)| *id)
}

/// The order in which connections are evicted, lowest first. The fields are compared in the order of their declaration.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct EvictionRank {
    is_active: bool,
    is_producer: bool,
    is_valid: bool,
    last_active_us: u64,
}

impl ConnectionState {
    fn new(peer_ip: IpAddr, now_us: u64) -> Self {
        Self {
            peer_ip,
            last_active_us: AtomicU64::new(now_us),
            is_valid: AtomicBool::new(false),
            is_producer: AtomicBool::new(false),
            is_busy: AtomicBool::new(true),
            is_stalled: AtomicBool::new(false),
            stalled_us: AtomicU64::new(now_us),
            evicted: CancellationToken::new(),
        }
    }

    fn last_active_us(&self) -> u64 {
        self.last_active_us.load(Ordering::Relaxed)
    }

    fn is_active(&self) -> bool {
        self.is_busy.load(Ordering::Relaxed) && !self.is_stalled.load(Ordering::Relaxed)
    }

    /// Returns the eviction rank. The connection with the lowest rank is evicted first.
    fn rank(&self) -> EvictionRank {
        EvictionRank {
            is_active: self.is_active(),
            is_producer: self.is_producer.load(Ordering::Relaxed),
            is_valid: self.is_valid.load(Ordering::Relaxed),
            last_active_us: self.last_active_us(),
        }
    }
}

/// A permit of a [`ConnectionLimiter`]. A connection keeps it until this value is dropped or the connection is evicted.
pub struct ConnectionPermit {
    connection: Arc<ConnectionState>,
    owner: Option<(Arc<ConnectionLimiter>, u64)>,
}

impl ConnectionPermit {
    /// Creates a permit that does not count towards a limit and is never evicted.
    #[must_use]
    pub fn unlimited() -> Self {
        let connection = Arc::new(ConnectionState::new(Ipv6Addr::LOCALHOST.into(), 0));
        Self {
            connection,
            owner: None,
        }
    }

    /// Returns a token that is cancelled when the connection is evicted. The connection must then end.
    #[must_use]
    pub fn evicted(&self) -> &CancellationToken {
        &self.connection.evicted
    }

    /// Returns the address of the client. For an IPv6 client, only its /64 network is returned.
    #[must_use]
    pub fn peer_ip(&self) -> IpAddr {
        self.connection.peer_ip
    }

    /// Releases the permit but leaves the connection open. Used when the connection starts to count
    /// towards a different limit.
    pub fn release(&self) {
        if let Some((limiter, id)) = &self.owner {
            limiter.state.lock().connections.remove(id);
        }
    }

    /// Evicts the connection, as if its permit were given to another one.
    pub fn evict(&self) {
        if let Some((limiter, id)) = &self.owner {
            let mut state = limiter.state.lock();
            if state.connections.remove(id).is_some() {
                state.closing += 1;
                self.connection.evicted.cancel();
            }
        }
    }

    /// Returns for how long the client has not read its pending output, or `None` if no output is pending.
    #[must_use]
    pub(crate) fn stalled_for(&self) -> Option<Duration> {
        let (limiter, _) = self.owner.as_ref()?;
        if !self.connection.is_stalled.load(Ordering::Relaxed) {
            return None;
        }
        let stalled_us = self.connection.stalled_us.load(Ordering::Relaxed);
        Some(Duration::from_micros(
            limiter.clock.monotonic_us().saturating_sub(stalled_us),
        ))
    }

    /// Records that the client has sent a valid command or message.
    pub fn mark_valid(&self) {
        self.connection.is_valid.store(true, Ordering::Relaxed);
    }

    /// Records that the client is a producer.
    pub fn mark_producer(&self) {
        self.connection.is_producer.store(true, Ordering::Relaxed);
    }

    /// Sets whether the broker is working for the client (`true`, the initial state) or waiting for the client
    /// (`false`).
    pub fn set_busy(&self, is_busy: bool) {
        self.connection.is_busy.store(is_busy, Ordering::Relaxed);
    }

    /// Sets whether the client has stopped reading the bytes that the broker sends.
    pub(crate) fn set_stalled(&self, is_stalled: bool) {
        if self.connection.is_stalled.load(Ordering::Relaxed) != is_stalled {
            self.touch();
            self.connection
                .stalled_us
                .store(self.connection.last_active_us(), Ordering::Relaxed);
            self.connection
                .is_stalled
                .store(is_stalled, Ordering::Relaxed);
        }
    }

    fn touch(&self) {
        if let Some((limiter, _)) = &self.owner {
            self.connection
                .last_active_us
                .store(limiter.clock.monotonic_us(), Ordering::Relaxed);
        }
    }
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        if let Some((limiter, id)) = &self.owner {
            malloc::record_connection_closed();
            let mut state = limiter.state.lock();
            if state.connections.remove(id).is_none() && self.connection.evicted.is_cancelled() {
                state.closing -= 1;
            }
        }
    }
}

/// Wraps a connection, or one half of it, and records the client's activity in its [`ConnectionPermit`].
pub struct ActivityTracker<S> {
    /// The connection.
    pub inner: S,
    /// The connection's permit.
    pub permit: Arc<ConnectionPermit>,
}

impl<S: AsyncRead + Unpin> AsyncRead for ActivityTracker<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let read = Pin::new(&mut self.inner).poll_read(context, buffer);
        if read.is_ready() {
            self.permit.touch();
        }
        read
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for ActivityTracker<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.inner).poll_write(context, bytes);
        self.permit.set_stalled(written.is_pending());
        written
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.inner).poll_write_vectored(context, slices);
        self.permit.set_stalled(written.is_pending());
        written
    }

    fn is_write_vectored(&self) -> bool {
        self.inner.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use aklight_common::clock::ManualClock;

    use super::*;

    fn address(last_octet: u8) -> IpAddr {
        IpAddr::from([10, 0, 0, last_octet])
    }

    #[test]
    fn an_unauthenticated_flood_evicts_only_its_own_connections() {
        let clock = ManualClock::at(0);
        let limiter = ConnectionLimiter::per_address(4, clock.clone());
        let acquire = |last_octet| {
            clock.advance_us(1);
            let permit = limiter
                .try_acquire(address(last_octet))
                .expect("one is idle");
            permit.set_busy(false);
            permit
        };
        let oldest = acquire(1);
        let flood: Vec<_> = (0..20).map(|_| acquire(2)).collect();
        assert!(!oldest.evicted().is_cancelled() && flood[0].evicted().is_cancelled());
    }

    #[test]
    fn the_least_useful_and_longest_idle_connection_is_evicted_first() {
        let clock = ManualClock::at(0);
        let limiter = ConnectionLimiter::new(5, Duration::from_secs(3), clock.clone());
        let acquire = || {
            clock.advance_us(1);
            let permit = limiter.try_acquire(address(1))?;
            permit.set_busy(false);
            Some(permit)
        };
        let permits: Vec<_> = (0..5).map(|_| acquire().expect("a free permit")).collect();
        permits[0].mark_valid();
        permits[0].mark_producer();
        permits[1].mark_valid();
        permits[4].set_busy(true);
        assert!(acquire().is_none(), "no connection has been idle for long");

        clock.advance_us(3_000_000);
        permits[2].touch();
        let is_evicted = |permit: &ConnectionPermit| permit.evicted().is_cancelled();

        // Each new connection replaces an idle one. The new connections do not replace each other, because they have
        // not been idle for long enough.
        let mut new_permits = Vec::new();
        for next in [3, 1] {
            assert!(!is_evicted(&permits[next]));
            new_permits.push(acquire().expect("one is idle"));
            assert!(is_evicted(&permits[next]), "{next}");
        }

        assert!(acquire().is_none(), "a producer may be idle for longer");
        clock.advance_us(6_000_000);
        new_permits
            .iter()
            .chain([&permits[2]])
            .for_each(ConnectionPermit::touch);
        new_permits.push(acquire().expect("the producer is idle"));
        assert!(is_evicted(&permits[0]));
        assert!(acquire().is_none() && !is_evicted(&permits[2]) && !is_evicted(&permits[4]));

        // A connection can be evicted if its client does not read what the broker sends.
        clock.advance_us(3_000_000);
        new_permits
            .iter()
            .chain([&permits[2]])
            .for_each(|permit| permit.set_busy(true));
        assert!(acquire().is_none());

        permits[4].set_stalled(true);
        assert!(acquire().is_none(), "it has only just stopped reading");
        clock.advance_us(3_000_000);
        assert!(acquire().is_some() && is_evicted(&permits[4]));
    }

    #[test]
    fn a_full_limiter_rebalances_permits_between_addresses() {
        let limiter = ConnectionLimiter::new(6, Duration::ZERO, ManualClock::at(0));
        let acquire = |peer_ip| limiter.try_acquire(address(peer_ip));
        let first: Vec<_> = (0..6).map(|_| acquire(1).expect("a free permit")).collect();
        assert!(acquire(1).is_none());
        let second: Vec<_> = std::iter::from_fn(|| acquire(2)).collect();
        assert_eq!(second.len(), 3);
        assert!(acquire(3).is_some(), "it has none");
        drop((first, second));
        let state = limiter.state.lock();
        assert_eq!((state.connections.len(), state.closing), (0, 0));
    }

    #[test]
    fn evictions_stop_at_the_limit_of_closing_connections() {
        let limiter = ConnectionLimiter::new(2 * CLOSING_MAX, Duration::ZERO, ManualClock::at(0));
        let acquire = || {
            limiter
                .try_acquire(address(1))
                .inspect(|permit| permit.set_busy(false))
        };
        let permits: Vec<_> = std::iter::from_fn(acquire).take(500).collect();
        assert_eq!(permits.len(), 3 * CLOSING_MAX);
        drop(permits);
        assert!(limiter.try_acquire(address(1)).is_some());
    }

    #[test]
    fn ipv6_prefixes_and_mapped_ipv4_addresses_count_as_one_client() {
        let same = |one: &str, other: &str| {
            network(one.parse().expect("an address")) == network(other.parse().expect("an address"))
        };
        assert!(same("2001:db8::1", "2001:db8::ffff:1") && same("::ffff:10.0.0.1", "10.0.0.1"));
        assert!(!same("2001:db8::1", "2001:db8:0:1::1") && !same("10.0.0.1", "10.0.0.2"));
    }
}
