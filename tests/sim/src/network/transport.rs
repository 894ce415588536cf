//! Connects a broker to the simulated network: see [`PeerTransport`].

use std::time::Duration;

use aklight_store::transport::{Envelope, Peer, PeerError, PeerTransport, ResponseStream, RpcKind};
use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use futures_util::stream::BoxStream;
use tokio::time::timeout;

use super::SimNetwork;

/// The transport that one broker uses to reach the others.
pub struct SimTransport {
    net: SimNetwork,
    from: u64,
}

impl SimTransport {
    pub(super) const fn new(net: SimNetwork, from: u64) -> Self {
        Self { net, from }
    }
}

impl PeerTransport for SimTransport {
    fn call(
        &self,
        to: &Peer,
        message: Envelope,
        ttl: Duration,
    ) -> BoxFuture<'static, Result<Bytes, PeerError>> {
        let net = self.net.clone();
        debug_assert_eq!((message.from, message.to), (self.from, to.id.0), "as addressed");
        async move {
            let waiting = {
                let now_us = net.trace.now_us();
                net.inner.lock().send_call(message, now_us)
            };
            match timeout(ttl, waiting).await {
                Ok(Ok(response)) => response,
                Ok(Err(_)) => Err(PeerError::Unreachable("the connection broke".to_owned())),
                Err(_) => Err(PeerError::Unreachable("no response in time".to_owned())),
            }
        }
        .boxed()
    }

    fn stream(
        &self,
        to: &Peer,
        kind: RpcKind,
        messages: BoxStream<'static, Envelope>,
        ttl: Duration,
    ) -> BoxFuture<'static, Result<ResponseStream, PeerError>> {
        let (net, from, to) = (self.net.clone(), self.from, to.id.0);
        async move { net.open_stream(from, to, kind, messages, ttl).await }.boxed()
    }
}
