//! Limits on rates and connections. Rates are counted by `governor`, on the clock that is passed in. Every limit
//! applies to one broker: brokers do not add up their counts.

use std::collections::HashMap;
use std::hash::Hash;
use std::net::{IpAddr, Ipv6Addr};
use std::num::NonZeroU32;
use std::sync::Arc;
use std::time::Duration;

use aklight_common::clock::SharedClock;
use governor::clock::Clock;
use governor::middleware::NoOpMiddleware;
use governor::state::keyed::HashMapStateStore;
use governor::state::{InMemoryState, NotKeyed};
use governor::{Quota, RateLimiter};
use parking_lot::Mutex;

use crate::account::{ACCOUNTS_MAX, AccountLimits};

/// The maximum number of names or addresses that one limit counts at a time, about 100 bytes each.
const KEYS_MAX: usize = 20_000;

#[derive(Clone)]
struct Monotonic(SharedClock);

impl Clock for Monotonic {
    type Instant = Duration;

    fn now(&self) -> Duration {
        Duration::from_micros(self.0.monotonic_us())
    }
}

/// A limit on one rate.
pub(crate) struct Rate {
    limiter: RateLimiter<NotKeyed, InMemoryState, Monotonic, NoOpMiddleware<Duration>>,
    burst: NonZeroU32,
}

impl Rate {
    pub(crate) fn new(quota: Quota, clock: &SharedClock) -> Self {
        let limiter = RateLimiter::direct_with_clock(quota, Monotonic(clock.clone()));
        Self { limiter, burst: quota.burst_size() }
    }

    /// Takes up to `wanted` units, but at most one burst. Returns how many were taken, or how long to wait for them.
    pub(crate) fn take(&self, wanted: u64) -> Result<u64, Duration> {
        let wanted = u32::try_from(wanted).unwrap_or(u32::MAX).min(self.burst.get());
        match NonZeroU32::new(wanted).map(|wanted| self.limiter.check_n(wanted)) {
            Some(Ok(Err(early))) => Err(early.wait_time_from(self.limiter.clock().now())),
            _ => Ok(wanted.into()),
        }
    }
}

/// A limit on a rate, for each of many names or addresses.
pub(crate) struct Rates<K: Hash + Eq + Clone> {
    limiter: RateLimiter<K, HashMapStateStore<K>, Monotonic, NoOpMiddleware<Duration>>,
    /// Limits how often the table is searched for keys that can be forgotten.
    tidying: Rate,
}

impl<K: Hash + Eq + Clone> Rates<K> {
    pub(crate) fn new(quota: Quota, clock: &SharedClock) -> Self {
        let limiter = RateLimiter::hashmap_with_clock(quota, Monotonic(clock.clone()));
        Self { limiter, tidying: Rate::new(Quota::per_second(NonZeroU32::MIN), clock) }
    }

    /// Takes one unit for a key, or returns how long to wait. While the table is full, every key must wait.
    pub(crate) fn take(&self, key: &K) -> Result<(), Duration> {
        if self.limiter.len() >= KEYS_MAX && self.tidying.take(1).is_ok() {
            self.limiter.retain_recent();
        }
        if self.limiter.len() >= KEYS_MAX {
            return Err(Duration::from_secs(1));
        }
        let taken = self.limiter.check_key(key);
        taken.map_err(|early| early.wait_time_from(self.limiter.clock().now()))
    }
}

/// Returns the address that identifies a client for limits. An IPv6 address is reduced to its /64 network, because one
/// machine usually owns that whole network.
#[must_use]
pub fn network(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() >> 64 << 64).into(),
        address @ IpAddr::V4(_) => address,
    }
}

/// The rate limiters of one account.
pub(crate) struct Meter {
    limits: AccountLimits,
    pub(crate) requests: Option<Rate>,
    pub(crate) bytes: Option<Rate>,
}

/// The rate limiters and connection counts of all accounts at this broker.
pub(crate) struct Meters {
    clock: SharedClock,
    meters: Mutex<HashMap<String, Arc<Meter>>>,
    connections: Arc<Connections>,
}

type Connections = Mutex<HashMap<String, u32>>;

impl Meters {
    pub(crate) fn new(clock: SharedClock) -> Self {
        Self { clock, meters: Mutex::default(), connections: Arc::default() }
    }

    /// Returns an account's rate limiters, or `None` if it has no rate limit. Changing the limits resets the limiters.
    pub(crate) fn of(&self, name: &str, limits: AccountLimits) -> Option<Arc<Meter>> {
        limits.requests_per_second.or(limits.bytes_per_second)?;
        let mut meters = self.meters.lock();
        if let Some(meter) = meters.get(name).filter(|meter| meter.limits == limits) {
            return Some(meter.clone());
        }
        if meters.len() > ACCOUNTS_MAX {
            // Only deleted accounts can make the table this large.
            meters.clear();
        }
        let rate = |limit| Rate::new(Quota::per_second(limit), &self.clock);
        let (requests, bytes) =
            (limits.requests_per_second.map(rate), limits.bytes_per_second.map(rate));
        let meter = Arc::new(Meter { limits, requests, bytes });
        meters.insert(name.to_owned(), meter.clone());
        Some(meter)
    }

    /// Counts a connection of an account. Returns `None` if the account has `max` connections already.
    pub(crate) fn connect(&self, name: &str, max: Option<NonZeroU32>) -> Option<CountedConnection> {
        let mut connections = self.connections.lock();
        let open = connections.entry(name.to_owned()).or_default();
        if max.is_some_and(|max| *open >= max.get()) {
            return None;
        }
        *open += 1;
        Some(CountedConnection { all: self.connections.clone(), name: name.to_owned() })
    }
}

/// A connection that counts towards the limit of its account until this value is dropped.
pub struct CountedConnection {
    all: Arc<Connections>,
    name: String,
}

impl Drop for CountedConnection {
    fn drop(&mut self) {
        let mut all = self.all.lock();
        match all.get_mut(&self.name) {
            Some(open) if *open > 1 => *open -= 1,
            _ => drop(all.remove(&self.name)),
        }
    }
}
