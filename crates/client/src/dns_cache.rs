//! A cache of the brokers' resolved addresses. It is for a single-threaded client, which is blocked
//! while it waits for the name resolver.
//!
//! When the container of a broker is stopped, the broker's name no longer exists, and the resolver may take five
//! seconds to report this. The producer has only one thread and could not measure anything during that time. So a known
//! address is used again until it has failed for [`FAILING_TTL_MS`]. Only then is the name resolved again, at most once
//! in each such period.

use std::collections::{HashMap, VecDeque};
use std::net::SocketAddr;

use crate::disconnect::DisconnectReason;

/// How long a failing address is still used before the broker's name is resolved again. The time is long
/// enough for a typical restart of a broker, and short enough that a broker with a new address is found
/// soon.
const FAILING_TTL_MS: u64 = 30_000;

/// Maps the names of brokers to their known addresses.
#[derive(Debug, Default)]
pub(crate) struct DnsCache(HashMap<String, CacheEntry>);

#[derive(Debug)]
struct CacheEntry {
    addresses: VecDeque<SocketAddr>,
    failing_since_ms: Option<u64>,
}

impl DnsCache {
    /// Returns the addresses of a broker. `resolve` may block, so it is called only if the name is new, or
    /// if its addresses have been failing for `FAILING_TTL_MS`.
    pub(crate) fn addresses(
        &mut self,
        broker: &str,
        now_ms: u64,
        resolve: impl FnOnce(&str) -> Result<VecDeque<SocketAddr>, DisconnectReason>,
    ) -> Result<VecDeque<SocketAddr>, DisconnectReason> {
        let is_expired = |since: u64| now_ms.saturating_sub(since) >= FAILING_TTL_MS;
        if let Some(entry) = self.0.get(broker)
            && !entry.failing_since_ms.is_some_and(is_expired)
        {
            return Ok(entry.addresses.clone());
        }

        match (resolve(broker), self.0.get_mut(broker)) {
            (Ok(addresses), _) => {
                let entry = CacheEntry {
                    addresses: addresses.clone(),
                    failing_since_ms: None,
                };
                self.0.insert(broker.to_owned(), entry);
                Ok(addresses)
            }
            (Err(_), Some(entry)) => {
                entry.failing_since_ms = Some(now_ms);
                Ok(entry.addresses.clone())
            }
            (Err(error), None) => Err(error),
        }
    }

    /// Records that a connection to this broker failed or was lost.
    pub(crate) fn on_failure(&mut self, broker: &str, now_ms: u64) {
        if let Some(entry) = self.0.get_mut(broker) {
            entry.failing_since_ms.get_or_insert(now_ms);
        }
    }

    /// Records that the broker responded.
    pub(crate) fn on_success(&mut self, broker: &str) {
        if let Some(entry) = self.0.get_mut(broker) {
            entry.failing_since_ms = None;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn localhost(port: u16) -> VecDeque<SocketAddr> {
        [SocketAddr::from(([127, 0, 0, 1], port))].into()
    }

    fn must_not_resolve(_: &str) -> Result<VecDeque<SocketAddr>, DisconnectReason> {
        panic!("the name must not be resolved, which may take five seconds")
    }

    #[test]
    fn a_name_is_resolved_again_only_after_prolonged_failure() {
        let mut cache = DnsCache::default();
        assert_eq!(
            cache.addresses("b:1", 0, |_| Err(DisconnectReason::other("not found"))),
            Err(DisconnectReason::other("not found"))
        );
        assert_eq!(
            cache.addresses("b:1", 0, |_| Ok(localhost(1))),
            Ok(localhost(1))
        );
        assert_eq!(
            cache.addresses("b:1", 1_000_000, must_not_resolve),
            Ok(localhost(1))
        );

        cache.on_failure("b:1", 1_000_000);
        cache.on_failure("b:1", 1_020_000);
        assert_eq!(
            cache.addresses("b:1", 1_029_999, must_not_resolve),
            Ok(localhost(1))
        );

        // The resolver reports that the name does not exist. The old address then stays in use for another 30 seconds
        // (`FAILING_TTL_MS`).
        assert_eq!(
            cache.addresses("b:1", 1_030_000, |_| Err(DisconnectReason::other(
                "not found"
            ))),
            Ok(localhost(1))
        );
        assert_eq!(
            cache.addresses("b:1", 1_059_999, must_not_resolve),
            Ok(localhost(1))
        );
        assert_eq!(
            cache.addresses("b:1", 1_060_000, |_| Ok(localhost(2))),
            Ok(localhost(2))
        );

        cache.on_failure("b:1", 1_060_000);
        cache.on_success("b:1");
        assert_eq!(
            cache.addresses("b:1", 9_000_000, must_not_resolve),
            Ok(localhost(2))
        );
    }
}
