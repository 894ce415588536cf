//! Manages the connections (links) to other brokers. Messages are divided into classes (lanes), such as
//! heartbeats or snapshots. There is one connection for each combination of address and lane. It is made
//! when it is first needed.
//!
//! A connection that fails is dropped. The next message makes a new connection at once, without a pause. The
//! new connection resolves the broker's name again, because the old address may no longer be valid. If the
//! other machine is down or the network is cut, a connection may accept messages but deliver no replies.
//! Such a connection is dropped after [`TIMEOUTS_MAX`] unanswered messages.
//!
//! Invariant: At most [`LINKS_MAX`] links are kept. Dropping a link does no harm, because calls in progress
//! continue and the connection closes only after the last of them.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use aklight_store::transport::{Lane, PeerError};
use parking_lot::Mutex;
use tonic::codegen::http::Uri;

use super::WIRE_BYTES_MAX;
use super::connection::{Caller, Connection};
use super::wire::peer_client::PeerClient;
use crate::tls::PeerTls;

/// The maximum number of connections (links) at once. This is enough for sixteen brokers with four classes
/// of messages each. At this limit, a new connection replaces the least recently used one, such as a
/// connection to a removed broker.
const LINKS_MAX: usize = 64;

/// The number of consecutive timeouts after which a connection is dropped. For heartbeats, this many timeouts take
/// about a second. If a broker is merely slow, some of its replies arrive in time, so its connection is kept.
const TIMEOUTS_MAX: u32 = 4;

/// A connection to one broker, for one class of messages (lane).
pub(super) struct Link {
    pub(super) address: String,
    lane: Lane,
    client: PeerClient<Caller>,
    connection: Arc<Connection>,
    timeouts: AtomicU32,
}

/// All connections to other brokers.
#[derive(Default)]
pub(super) struct Links {
    open: Mutex<Open>,
    tls: Option<PeerTls>,
}

#[derive(Default)]
struct Open {
    links: HashMap<(String, Lane), Used>,
    /// A logical clock that is incremented whenever a connection (link) is used. Each use stores the current
    /// value in the link's `last`, so the link with the lowest `last` is the least recently used.
    now: u64,
}

struct Used {
    link: Arc<Link>,
    last: u64,
}

impl Links {
    pub(super) fn with(tls: Option<PeerTls>) -> Self {
        Self { open: Mutex::default(), tls }
    }

    /// Returns the connection to this address for this class of messages. If no connection works, creates
    /// a new one, which starts to connect.
    pub(super) fn get(&self, address: &str, lane: Lane) -> Result<Arc<Link>, PeerError> {
        let key = (address.to_owned(), lane);
        let mut open = self.open.lock();
        open.now += 1;
        let now = open.now;
        if let Some(used) = open.links.get_mut(&key)
            && !used.link.connection.is_broken()
        {
            used.last = now;
            return Ok(used.link.clone());
        }
        let link = Arc::new(Link::new(address, lane, self.tls.clone())?);
        open.links.insert(key, Used { link: link.clone(), last: now });
        if open.links.len() > LINKS_MAX {
            let oldest = open.links.iter().min_by_key(|(_, used)| used.last);
            if let Some(key) = oldest.map(|(key, _)| key.clone()) {
                open.links.remove(&key);
            }
        }
        Ok(link)
    }

    /// Drops a connection that failed, unless another one has already replaced it.
    pub(super) fn forget(&self, link: &Arc<Link>) {
        let key = (link.address.clone(), link.lane);
        let mut open = self.open.lock();
        if open.links.get(&key).is_some_and(|used| Arc::ptr_eq(&used.link, link)) {
            open.links.remove(&key);
        }
    }

    /// Notes that a message got no answer in time.
    pub(super) fn note_timeout(&self, link: &Arc<Link>) {
        if link.timeouts.fetch_add(1, Ordering::Relaxed) + 1 >= TIMEOUTS_MAX {
            self.forget(link);
        }
    }
}

impl Link {
    fn new(address: &str, lane: Lane, tls: Option<PeerTls>) -> Result<Self, PeerError> {
        let origin: Uri = format!("http://{address}").parse().map_err(|error| {
            PeerError::Unreachable(format!("{address:?} is not of the form host:port: {error}"))
        })?;
        let connection = Arc::new(Connection::new(address, tls));
        let client = PeerClient::with_origin(Caller::new(connection.clone()), origin)
            .max_decoding_message_size(WIRE_BYTES_MAX);
        let (address, timeouts) = (address.to_owned(), AtomicU32::new(0));
        Ok(Self { address, lane, client, connection, timeouts })
    }

    /// Returns a client that sends messages over this connection.
    pub(super) fn client(&self) -> PeerClient<Caller> {
        self.client.clone()
    }

    /// Resets the count of consecutive timeouts, because the broker has replied. An error reply counts too.
    pub(super) fn note_answer(&self) {
        self.timeouts.store(0, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::net::TcpListener;
    use tokio::time::timeout;

    use super::*;

    const FOR_EVER: Duration = Duration::from_secs(30);

    /// Returns a listener and a function. The function maps each number to a different address, and all these
    /// addresses reach the listener.
    async fn listener() -> (TcpListener, impl Fn(usize) -> String) {
        let listener = TcpListener::bind("0.0.0.0:0").await.expect("a port");
        let port = listener.local_addr().expect("bound").port();
        (listener, move |n| format!("127.0.0.{}:{port}", n + 1))
    }

    #[tokio::test]
    async fn a_link_is_kept_for_each_address_and_lane() {
        let (_listener, address) = listener().await;
        let links = Links::default();
        let first = links.get(&address(0), Lane::Control).expect("an address");
        assert!(Arc::ptr_eq(&first, &links.get(&address(0), Lane::Control).expect("an address")));
        assert!(!Arc::ptr_eq(&first, &links.get(&address(0), Lane::Bulk).expect("an address")));
        assert!(!Arc::ptr_eq(&first, &links.get(&address(1), Lane::Control).expect("an address")));
    }

    #[tokio::test]
    async fn the_longest_unused_link_makes_room() {
        let (_listener, address) = listener().await;
        let links = Links::default();
        let get = |n| links.get(&address(n), Lane::Append).expect("an address");
        let all: Vec<_> = (0..LINKS_MAX).map(get).collect();
        get(0);
        get(LINKS_MAX);
        assert_eq!(links.open.lock().links.len(), LINKS_MAX);
        assert!(Arc::ptr_eq(&all[0], &get(0)));
        assert!(!Arc::ptr_eq(&all[1], &get(1)));
    }

    #[tokio::test]
    async fn who_never_answers_in_time_is_forgotten_and_who_is_slow_is_not() {
        let (_listener, address) = listener().await;
        let links = Links::default();
        let get = || links.get(&address(0), Lane::Control).expect("an address");
        let link = get();
        for _ in 0..3 {
            (1..TIMEOUTS_MAX).for_each(|_| links.note_timeout(&link));
            link.note_answer();
        }
        assert!(Arc::ptr_eq(&link, &get()));
        (0..TIMEOUTS_MAX).for_each(|_| links.note_timeout(&link));
        let new = get();
        assert!(!Arc::ptr_eq(&link, &new));
        // The old connection (`link`) is reported as failed after it was replaced. This must not remove `new`.
        links.forget(&link);
        assert!(Arc::ptr_eq(&new, &get()));
    }

    #[tokio::test]
    async fn a_broken_link_is_replaced_before_anything_is_sent_on_it() {
        let (listener, address) = listener().await;
        let links = Links::default();
        let link = links.get(&address(0), Lane::Control).expect("an address");
        drop(listener.accept().await.expect("connected"));
        timeout(FOR_EVER, link.connection.until_broken()).await.expect("it breaks");
        let new = links.get(&address(0), Lane::Control).expect("an address");
        assert!(!Arc::ptr_eq(&link, &new));
    }

    #[tokio::test]
    async fn what_is_no_address_is_told() {
        let error =
            Links::default().get("not an address", Lane::Control).map(drop).expect_err("an error");
        assert!(error.to_string().contains("host:port"), "{error}");
    }
}
