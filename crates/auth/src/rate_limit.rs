//! Limits on rates and connections. Rate limits use `governor` with the injected clock. All limits are per broker.

use std::collections::HashMap;
use std::hash::Hash;
use std::net::{IpAddr, Ipv6Addr};
use std::num::NonZeroU32;
use std::sync::Arc;
use std::time::Duration;

use aklight_common::clock::SharedClock;
use aklight_common::quota::QuotaUsage;
use governor::clock::Clock;
use governor::middleware::NoOpMiddleware;
use governor::state::keyed::HashMapStateStore;
use governor::state::{InMemoryState, NotKeyed};
use governor::{Quota, RateLimiter};
use parking_lot::Mutex;

use crate::account::{ACCOUNTS_MAX, AccountLimits};

/// The maximum number of names or addresses that one keyed limiter tracks, about 100 bytes each.
const KEYS_MAX: usize = 20_000;

/// How long a key must wait while the table is full. A cleanup may make room in the meantime.
const FULL_TABLE_DELAY: Duration = Duration::from_secs(1);

#[derive(Clone)]
struct MonotonicClock(SharedClock);

impl Clock for MonotonicClock {
    type Instant = Duration;

    fn now(&self) -> Duration {
        Duration::from_micros(self.0.monotonic_us())
    }
}

/// A single rate limiter.
pub(crate) struct DirectRateLimiter {
    limiter: RateLimiter<NotKeyed, InMemoryState, MonotonicClock, NoOpMiddleware<Duration>>,
    burst: NonZeroU32,
}

impl DirectRateLimiter {
    pub(crate) fn new(quota: Quota, clock: &SharedClock) -> Self {
        let limiter = RateLimiter::direct_with_clock(quota, MonotonicClock(clock.clone()));
        Self {
            limiter,
            burst: quota.burst_size(),
        }
    }

    /// Acquires up to `amount` units, but at most one burst. Returns how many were acquired, or how long to wait for
    /// them.
    pub(crate) fn try_acquire(&self, amount: u64) -> Result<u64, Duration> {
        let amount = u32::try_from(amount)
            .unwrap_or(u32::MAX)
            .min(self.burst.get());
        match NonZeroU32::new(amount).map(|amount| self.limiter.check_n(amount)) {
            Some(Ok(Err(not_until))) => Err(not_until.wait_time_from(self.limiter.clock().now())),
            _ => Ok(amount.into()),
        }
    }
}

/// A rate limiter per key, such as an account name or an address.
pub(crate) struct KeyedRateLimiter<K: Hash + Eq + Clone> {
    limiter: RateLimiter<K, HashMapStateStore<K>, MonotonicClock, NoOpMiddleware<Duration>>,
    /// Limits how often the table is searched for keys that can be evicted.
    cleanup: DirectRateLimiter,
}

impl<K: Hash + Eq + Clone> KeyedRateLimiter<K> {
    pub(crate) fn new(quota: Quota, clock: &SharedClock) -> Self {
        let limiter = RateLimiter::hashmap_with_clock(quota, MonotonicClock(clock.clone()));
        Self {
            limiter,
            cleanup: DirectRateLimiter::new(Quota::per_second(NonZeroU32::MIN), clock),
        }
    }

    /// Acquires one unit for a key, or returns how long to wait. While the table is full, every key must wait.
    pub(crate) fn try_acquire(&self, key: &K) -> Result<(), Duration> {
        if self.limiter.len() >= KEYS_MAX && self.cleanup.try_acquire(1).is_ok() {
            self.limiter.retain_recent();
        }
        if self.limiter.len() >= KEYS_MAX {
            return Err(FULL_TABLE_DELAY);
        }
        self.limiter
            .check_key(key)
            .map_err(|not_until| not_until.wait_time_from(self.limiter.clock().now()))
    }
}

/// Returns the address that identifies a client for limits. An IPv6 address is reduced to its /64 network, because one
/// host usually owns that whole network.
#[must_use]
pub fn network(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() >> 64 << 64).into(),
        address @ IpAddr::V4(_) => address,
    }
}

/// The rate limiters of one account.
pub(crate) struct AccountLimiter {
    limits: AccountLimits,
    pub(crate) requests: Option<DirectRateLimiter>,
    pub(crate) bytes: Option<DirectRateLimiter>,
}

/// The rate limiters and connection counts of all accounts at this broker.
pub(crate) struct AccountLimiters {
    clock: SharedClock,
    limiters: Mutex<HashMap<String, Arc<AccountLimiter>>>,
    connections: Arc<ConnectionCounts>,
}

/// The connections of each account, by port.
type ConnectionCounts = Mutex<HashMap<String, HashMap<&'static str, u64>>>;

impl AccountLimiters {
    pub(crate) fn new(clock: SharedClock) -> Self {
        Self {
            clock,
            limiters: Mutex::default(),
            connections: Arc::default(),
        }
    }

    /// Returns an account's rate limiters, or `None` if it has no rate limit. Changing the limits resets the limiters.
    pub(crate) fn get(&self, name: &str, limits: AccountLimits) -> Option<Arc<AccountLimiter>> {
        if limits.requests_per_second.is_none() && limits.bytes_per_second.is_none() {
            return None;
        }

        let mut limiters = self.limiters.lock();
        if let Some(limiter) = limiters
            .get(name)
            .filter(|limiter| limiter.limits == limits)
        {
            return Some(limiter.clone());
        }

        if limiters.len() > ACCOUNTS_MAX {
            // Only deleted accounts can make the table this large.
            limiters.clear();
        }
        let rate = |limit| DirectRateLimiter::new(Quota::per_second(limit), &self.clock);
        let requests = limits.requests_per_second.map(rate);
        let bytes = limits.bytes_per_second.map(rate);
        let limiter = Arc::new(AccountLimiter {
            limits,
            requests,
            bytes,
        });
        limiters.insert(name.to_owned(), limiter.clone());
        Some(limiter)
    }

    /// Counts a connection of an account to a port, if `check` allows it. `check` gets the number of the account's
    /// connections to all ports, and the usage of this port, which has `limit` connections.
    pub(crate) fn connect<E>(
        &self,
        name: &str,
        port: &'static str,
        limit: usize,
        check: impl FnOnce(u64, QuotaUsage) -> Result<(), E>,
    ) -> Result<ConnectionGuard, E> {
        let mut counts = self.connections.lock();
        let used = counts.values().filter_map(|ports| ports.get(port)).sum();
        let ports = counts.entry(name.to_owned()).or_default();
        let own = ports.get(port).copied().unwrap_or(0);
        let connections = ports.values().sum();
        let usage = QuotaUsage {
            own,
            used,
            limit: limit as u64,
        };
        check(connections, usage)?;

        ports.insert(port, own + 1);
        Ok(ConnectionGuard {
            counts: self.connections.clone(),
            name: name.to_owned(),
            port,
        })
    }
}

/// A connection that counts towards the limit of its account until this value is dropped.
pub struct ConnectionGuard {
    counts: Arc<ConnectionCounts>,
    name: String,
    port: &'static str,
}

impl Drop for ConnectionGuard {
    fn drop(&mut self) {
        let mut counts = self.counts.lock();
        let Some(ports) = counts.get_mut(&self.name) else {
            return;
        };
        ports.entry(self.port).and_modify(|count| *count -= 1);
        if ports.values().all(|count| *count == 0) {
            counts.remove(&self.name);
        }
    }
}
