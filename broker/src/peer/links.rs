//! The pool of connections to other brokers. There is one link for each address and lane (a traffic class, such as
//! heartbeats or snapshots), which connects on first use.
//!
//! A connection that fails is replaced by the next message, but at most once in [`CONNECT_INTERVAL_MIN`]. All callers
//! share that attempt and its error. The new connection resolves the broker's name again, because the old address may
//! no longer be valid. If the other host is down or the network is partitioned, a connection may accept messages but
//! deliver no replies. Such a connection is dropped when its calls have kept timing out for [`UNRESPONSIVE_TIMEOUT`].
//!
//! Invariant: At most [`LINKS_MAX`] links are kept. Dropping a link does no harm, because calls in progress
//! continue and the connection closes only after the last of them.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use aklight_net::tls::PeerTls;
use aklight_store::transport::{PeerError, RpcLane};
use parking_lot::Mutex;
use tokio::time::Instant;
use tonic::Status;
use tonic::codegen::http::Uri;

use super::WIRE_BYTES_MAX;
use super::batch_client::BatchClient;
use super::connection::{H2Connection, H2Service};
use super::wire::peer_client::PeerClient;
use super::wire::{Envelope, Reply};

/// The maximum number of links. This is enough for 128 brokers with six lanes each. At this limit, a new
/// connection replaces the least recently used one, such as a connection to a removed broker.
const LINKS_MAX: usize = 768;

/// A connection is dropped when two timeouts are this far apart and no response came in between. The timeouts are not
/// counted, because thousands of groups can time out in the same moment at a broker that is merely slow. Heartbeats
/// detect a dead connection in about one and a half seconds.
const UNRESPONSIVE_TIMEOUT: Duration = Duration::from_millis(750);

/// The minimum time between two attempts to replace a broken connection. Until then, calls fail at once. Otherwise,
/// every group would make its own attempts at a broker that is down. It is short compared with an election.
pub(super) const CONNECT_INTERVAL_MIN: Duration = Duration::from_millis(50);

/// A connection to one broker, for one lane.
pub(super) struct PeerLink {
    pub(super) address: String,
    lane: RpcLane,
    client: PeerClient<H2Service>,
    connection: Arc<H2Connection>,
    /// The stream that all calls share. Only the control lane has one.
    batch_client: Option<BatchClient>,
    created: Instant,
}

/// All connections to other brokers.
#[derive(Default)]
pub(super) struct LinkPool {
    state: Mutex<PoolState>,
    tls: Option<PeerTls>,
}

#[derive(Default)]
struct PoolState {
    links: HashMap<(String, RpcLane), PoolEntry>,
    /// The logical clock for LRU eviction. Each use of a link increments it and stores it in `last_used`.
    use_counter: u64,
}

struct PoolEntry {
    link: Arc<PeerLink>,
    last_used: u64,
}

impl LinkPool {
    pub(super) fn with_tls(tls: Option<PeerTls>) -> Self {
        Self {
            state: Mutex::default(),
            tls,
        }
    }

    /// Returns the connection for this address and lane. If no connection works, creates
    /// a new one, which starts to connect.
    pub(super) fn get(&self, address: &str, lane: RpcLane) -> Result<Arc<PeerLink>, PeerError> {
        self.get_at(address, lane, Instant::now())
    }

    fn get_at(
        &self,
        address: &str,
        lane: RpcLane,
        now: Instant,
    ) -> Result<Arc<PeerLink>, PeerError> {
        let key = (address.to_owned(), lane);
        let mut state = self.state.lock();
        state.use_counter += 1;
        let use_counter = state.use_counter;
        if let Some(entry) = state.links.get_mut(&key)
            && (now < entry.link.created + CONNECT_INTERVAL_MIN || !entry.link.is_broken())
        {
            entry.last_used = use_counter;
            return Ok(entry.link.clone());
        }

        let link = Arc::new(PeerLink::new(address, lane, self.tls.clone(), now)?);
        let entry = PoolEntry {
            link: link.clone(),
            last_used: use_counter,
        };
        state.links.insert(key, entry);
        if state.links.len() > LINKS_MAX {
            let oldest = state.links.iter().min_by_key(|(_, entry)| entry.last_used);
            if let Some(key) = oldest.map(|(key, _)| key.clone()) {
                state.links.remove(&key);
            }
        }
        Ok(link)
    }

    /// Records that a message timed out. Drops the link if it is unresponsive, unless another has already replaced it.
    pub(super) fn record_timeout(&self, link: &Arc<PeerLink>, now: Instant) {
        if link.connection.record_timeout(now) < UNRESPONSIVE_TIMEOUT {
            return;
        }

        let key = (link.address.clone(), link.lane);
        let mut state = self.state.lock();
        if state
            .links
            .get(&key)
            .is_some_and(|entry| Arc::ptr_eq(&entry.link, link))
        {
            state.links.remove(&key);
        }
    }
}

impl PeerLink {
    fn new(
        address: &str,
        lane: RpcLane,
        tls: Option<PeerTls>,
        created: Instant,
    ) -> Result<Self, PeerError> {
        let origin: Uri = format!("http://{address}").parse().map_err(|error| {
            PeerError::Unreachable(format!("{address:?} is not of the form host:port: {error}"))
        })?;
        let connection = Arc::new(H2Connection::new(address, tls));
        let client = PeerClient::with_origin(H2Service(connection.clone()), origin)
            .max_decoding_message_size(WIRE_BYTES_MAX);
        let batch_client = (lane == RpcLane::Control).then(|| BatchClient::new(client.clone()));
        Ok(Self {
            address: address.to_owned(),
            lane,
            client,
            connection,
            batch_client,
            created,
        })
    }

    fn is_broken(&self) -> bool {
        self.connection.is_broken()
            || self
                .batch_client
                .as_ref()
                .is_some_and(BatchClient::is_broken)
    }

    /// Returns a client that sends messages over this connection.
    pub(super) fn client(&self) -> PeerClient<H2Service> {
        self.client.clone()
    }

    /// Sends a message and waits for its reply. The caller must drop this future after `ttl`.
    pub(super) async fn call(&self, message: Envelope, ttl: Duration) -> Result<Reply, Status> {
        if let Some(batch_client) = &self.batch_client {
            return batch_client.call(message, ttl).await;
        }
        let mut client = self.client();
        let response = client.call(message).await?;
        Ok(response.into_inner())
    }
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;
    use tokio::time::timeout;

    use super::*;

    const TEST_TIMEOUT: Duration = Duration::from_secs(30);

    /// Returns a listener and a function. The function maps each number to a different address, and all these
    /// addresses reach the listener.
    async fn listener() -> (TcpListener, impl Fn(usize) -> String) {
        let listener = TcpListener::bind("0.0.0.0:0").await.expect("a port");
        let port = listener.local_addr().expect("bound").port();
        (listener, move |n| format!("127.0.0.{}:{port}", n + 1))
    }

    #[tokio::test]
    async fn a_link_is_cached_for_each_address_and_lane() {
        let (_listener, address) = listener().await;
        let links = LinkPool::default();
        let first = links
            .get(&address(0), RpcLane::Control)
            .expect("an address");
        assert!(Arc::ptr_eq(
            &first,
            &links
                .get(&address(0), RpcLane::Control)
                .expect("an address")
        ));
        assert!(!Arc::ptr_eq(
            &first,
            &links.get(&address(0), RpcLane::Bulk).expect("an address")
        ));
        assert!(!Arc::ptr_eq(
            &first,
            &links
                .get(&address(1), RpcLane::Control)
                .expect("an address")
        ));
    }

    #[tokio::test]
    async fn the_least_recently_used_link_is_evicted() {
        let (_listener, address) = listener().await;
        let links = LinkPool::default();
        let get = |n| links.get(&address(n), RpcLane::Append).expect("an address");
        let created: Vec<_> = (0..LINKS_MAX).map(get).collect();
        get(0);
        get(LINKS_MAX);
        assert_eq!(links.state.lock().links.len(), LINKS_MAX);
        assert!(Arc::ptr_eq(&created[0], &get(0)));
        assert!(!Arc::ptr_eq(&created[1], &get(1)));
    }

    #[tokio::test]
    async fn a_link_that_keeps_timing_out_is_dropped_and_a_slow_one_is_not() {
        let (_listener, address) = listener().await;
        let links = LinkPool::default();
        let get = || {
            links
                .get(&address(0), RpcLane::Control)
                .expect("an address")
        };
        let link = get();

        let mut now = Instant::now();
        for _ in 0..3 {
            (0..1000).for_each(|_| links.record_timeout(&link, now));
            links.record_timeout(&link, now + UNRESPONSIVE_TIMEOUT / 2);
            link.connection.record_response();
            now += UNRESPONSIVE_TIMEOUT;
        }

        links.record_timeout(&link, now);
        assert!(Arc::ptr_eq(&link, &get()));
        links.record_timeout(&link, now + UNRESPONSIVE_TIMEOUT);
        let new = get();
        assert!(!Arc::ptr_eq(&link, &new));

        // The old connection (`link`) is reported as failed after it was replaced. This must not remove `new`.
        links.record_timeout(&link, now + UNRESPONSIVE_TIMEOUT);
        assert!(Arc::ptr_eq(&new, &get()));
    }

    #[tokio::test]
    async fn a_broken_link_is_replaced_once_the_connect_interval_has_passed() {
        let (listener, address) = listener().await;
        let links = LinkPool::default();
        let link = links
            .get(&address(0), RpcLane::Control)
            .expect("an address");
        drop(listener.accept().await.expect("connected"));
        timeout(TEST_TIMEOUT, link.connection.until_broken())
            .await
            .expect("it breaks");

        let get = |now| {
            links
                .get_at(&address(0), RpcLane::Control, now)
                .expect("an address")
        };
        assert!(Arc::ptr_eq(
            &link,
            &get(link.created + CONNECT_INTERVAL_MIN / 2)
        ));
        assert!(!Arc::ptr_eq(
            &link,
            &get(link.created + CONNECT_INTERVAL_MIN)
        ));
    }

    #[tokio::test]
    async fn an_invalid_address_is_reported() {
        let link = LinkPool::default().get("not an address", RpcLane::Control);
        let error = link.map(drop).expect_err("an error");
        assert!(error.to_string().contains("host:port"), "{error}");
    }
}
