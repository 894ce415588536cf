//! Sends messages to other brokers: a [`PeerTransport`] over gRPC.
//!
//! A message that is too long is refused here, before any part of it is sent. All other errors are reported
//! as `Unreachable`, because without a reply the sender cannot know whether its message was processed.
//!
//! For a stream, a separate task reads the outgoing messages, and the caller reads the replies. Both
//! directions end together: when the replies end or are dropped, the call ends and the remaining messages
//! are dropped.

use std::error::Error;
use std::future::ready;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use aklight_net::tls::PeerTls;
use aklight_store::transport::{
    Envelope, Peer, PeerError, PeerTransport, ResponseStream, RpcKind, RpcLane,
};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::{self, BoxStream};
use futures_util::{FutureExt, Stream, StreamExt};
use tokio::time::{Instant, timeout};
use tonic::{Status, Streaming};

use super::links::{LinkPool, PeerLink};
use super::wire::{self, check_length};

/// Sends messages over gRPC, by default without TLS. Its futures must be polled within a tokio runtime.
#[derive(Default)]
pub struct GrpcTransport {
    pub(super) links: Arc<LinkPool>,
}

impl GrpcTransport {
    /// Creates a transport that uses TLS if `tls` is given, that is, if the broker has a secret.
    pub(crate) fn with_tls(tls: Option<PeerTls>) -> Self {
        Self {
            links: Arc::new(LinkPool::with_tls(tls)),
        }
    }
}

impl PeerTransport for GrpcTransport {
    fn call(
        &self,
        to: &Peer,
        message: Envelope,
        ttl: Duration,
    ) -> BoxFuture<'static, Result<Bytes, PeerError>> {
        let links = self.links.clone();
        let address = to.address.clone();
        async move {
            check_length(&message)?;
            let lane = RpcKind::from_number(message.kind).map_or(RpcLane::Control, RpcKind::lane);
            let link = links.get(&address, lane)?;
            let message = wire::Envelope::from(message);
            let result = timeout(ttl, link.call(message, ttl)).await;
            check_result(&links, &link, result, ttl)?.into()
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
        let links = self.links.clone();
        let address = to.address.clone();
        async move {
            let link = links.get(&address, kind.lane())?;
            let oversize_error = Arc::new(OnceLock::new());
            let messages = until_oversized(messages, oversize_error.clone());
            let opened = timeout(ttl, link.client().stream(messages)).await;
            let replies = check_result(&links, &link, opened, ttl)?.into_inner();
            let reader = ReplyReader {
                link,
                replies,
                oversize_error,
            };
            Ok(stream::unfold(Some(reader), ReplyReader::next).boxed())
        }
        .boxed()
    }
}

/// Reads the replies to a stream until they end.
struct ReplyReader {
    link: Arc<PeerLink>,
    replies: Streaming<wire::Reply>,
    /// The error for a message that could not be sent. The caller receives it after the replies to all earlier
    /// messages.
    oversize_error: Arc<OnceLock<PeerError>>,
}

impl ReplyReader {
    async fn next(reader: Option<Self>) -> Option<(Result<Bytes, PeerError>, Option<Self>)> {
        let mut reader = reader?;
        match reader.replies.message().await {
            Ok(Some(reply)) => {
                let response = Result::from(reply);
                let rest = response.is_ok().then_some(reader);
                Some((response, rest))
            }
            Ok(None) => reader
                .oversize_error
                .get()
                .map(|error| (Err(error.clone()), None)),
            Err(status) => Some((Err(unreachable_error(&reader.link, &status)), None)),
        }
    }
}

/// Passes on the messages of a stream, and ends the stream at the first message that is too long to be sent.
fn until_oversized(
    messages: BoxStream<'static, Envelope>,
    oversize_error: Arc<OnceLock<PeerError>>,
) -> impl Stream<Item = wire::Envelope> + Send {
    // The stream ends at the first message that is too long, so `oversize_error` is set only once.
    messages.scan(oversize_error, |oversize_error, message| {
        if let Err(error) = check_length(&message) {
            let _ = oversize_error.set(error);
            return ready(None);
        }
        ready(Some(wire::Envelope::from(message)))
    })
}

/// Returns the reply or the error of a call. A timeout is recorded, because a link that keeps timing out is dropped.
fn check_result<T>(
    links: &LinkPool,
    link: &Arc<PeerLink>,
    sent: Result<Result<T, Status>, tokio::time::error::Elapsed>,
    ttl: Duration,
) -> Result<T, PeerError> {
    match sent {
        Ok(Ok(response)) => Ok(response),
        Ok(Err(status)) => Err(unreachable_error(link, &status)),
        Err(_) => {
            links.record_timeout(link, Instant::now());
            let message = format!(
                "{}: no response within {} ms",
                link.address,
                ttl.as_millis()
            );
            Err(PeerError::Unreachable(message))
        }
    }
}

/// Returns an error with the text of the innermost cause, because "transport error" alone does not help.
fn unreachable_error(link: &PeerLink, status: &Status) -> PeerError {
    let mut reason = match status.message() {
        "" => status.code().description().to_owned(),
        text => text.to_owned(),
    };
    let mut cause = status.source();
    while let Some(error) = cause {
        reason = error.to_string();
        cause = error.source();
    }
    PeerError::Unreachable(format!("{}: {reason}", link.address))
}
