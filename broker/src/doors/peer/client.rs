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

use aklight_store::transport::{Answers, Envelope, Kind, Lane, Peer, PeerError, PeerTransport};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::{self, BoxStream};
use futures_util::{FutureExt, Stream, StreamExt};
use tokio::time::timeout;
use tonic::{Status, Streaming};

use super::links::{Link, Links};
use super::wire::{self, check_length};
use crate::tls::PeerTls;

/// Carries messages over gRPC. Its futures must be polled within a tokio runtime.
#[derive(Default)]
pub struct GrpcTransport {
    links: Arc<Links>,
}

impl GrpcTransport {
    /// Creates a transport that does not encrypt. It has no connections yet.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Creates a transport that uses TLS if `tls` is given, that is, if the broker has a secret. It has no connections
    /// yet.
    #[must_use]
    pub fn with(tls: Option<PeerTls>) -> Self {
        Self { links: Arc::new(Links::with(tls)) }
    }
}

impl PeerTransport for GrpcTransport {
    fn call(
        &self,
        to: &Peer,
        message: Envelope,
        ttl: Duration,
    ) -> BoxFuture<'static, Result<Bytes, PeerError>> {
        let (links, address) = (self.links.clone(), to.address.clone());
        async move {
            check_length(&message)?;
            let lane = Kind::from_number(message.kind).map_or(Lane::Control, Kind::lane);
            let link = links.get(&address, lane)?;
            let message = wire::Envelope::from(message);
            let answered = timeout(ttl, link.client().call(message)).await;
            let reply = outcome(&links, &link, answered, ttl)?;
            link.note_answer();
            reply.into_inner().into()
        }
        .boxed()
    }

    fn stream(
        &self,
        to: &Peer,
        kind: Kind,
        messages: BoxStream<'static, Envelope>,
        ttl: Duration,
    ) -> BoxFuture<'static, Result<Answers, PeerError>> {
        let (links, address) = (self.links.clone(), to.address.clone());
        async move {
            let link = links.get(&address, kind.lane())?;
            let refused = Arc::new(OnceLock::new());
            let messages = up_to_a_refused_one(messages, refused.clone());
            let opened = timeout(ttl, link.client().stream(messages)).await;
            let replies = outcome(&links, &link, opened, ttl)?.into_inner();
            link.note_answer();
            let reading = Reading { links, link, replies, refused };
            Ok(stream::unfold(Some(reading), Reading::next).boxed())
        }
        .boxed()
    }
}

/// Reads the replies to a stream until they end.
struct Reading {
    links: Arc<Links>,
    link: Arc<Link>,
    replies: Streaming<wire::Reply>,
    /// The error for a message that could not be sent. The caller receives it after the replies to all earlier
    /// messages.
    refused: Arc<OnceLock<PeerError>>,
}

impl Reading {
    async fn next(reading: Option<Self>) -> Option<(Result<Bytes, PeerError>, Option<Self>)> {
        let mut reading = reading?;
        match reading.replies.message().await {
            Ok(Some(reply)) => {
                reading.link.note_answer();
                let answer = Result::from(reply);
                let rest = answer.is_ok().then_some(reading);
                Some((answer, rest))
            }
            Ok(None) => reading.refused.get().map(|error| (Err(error.clone()), None)),
            Err(status) => {
                reading.links.forget(&reading.link);
                Some((Err(unreachable(&reading.link, &status)), None))
            }
        }
    }
}

/// Passes on the messages of a stream, and ends the stream at the first message that is too long to be sent.
fn up_to_a_refused_one(
    messages: BoxStream<'static, Envelope>,
    refused: Arc<OnceLock<PeerError>>,
) -> impl Stream<Item = wire::Envelope> + Send {
    // The stream ends at the first message that is too long, so `refused` is set only once.
    messages.scan(refused, |refused, message| {
        let checked = check_length(&message).map_err(|error| refused.set(error));
        ready(checked.is_ok().then(|| wire::Envelope::from(message)))
    })
}

/// Returns the reply or the error of a call. The call's connection (`link`) is discarded after several timeouts in a
/// row, or at once after any other failure.
fn outcome<T>(
    links: &Links,
    link: &Arc<Link>,
    sent: Result<Result<T, Status>, tokio::time::error::Elapsed>,
    ttl: Duration,
) -> Result<T, PeerError> {
    match sent {
        Ok(Ok(answer)) => Ok(answer),
        Ok(Err(status)) => {
            links.forget(link);
            Err(unreachable(link, &status))
        }
        Err(_) => {
            links.note_timeout(link);
            let waited = format!("{}: no answer within {} ms", link.address, ttl.as_millis());
            Err(PeerError::Unreachable(waited))
        }
    }
}

/// Returns an error with the text of the innermost cause, because "transport error" alone does not help.
fn unreachable(link: &Link, status: &Status) -> PeerError {
    let mut why = match status.message() {
        "" => status.code().description().to_owned(),
        text => text.to_owned(),
    };
    let mut cause = status.source();
    while let Some(error) = cause {
        why = error.to_string();
        cause = error.source();
    }
    PeerError::Unreachable(format!("{}: {why}", link.address))
}
