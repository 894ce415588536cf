//! Faults that are set on purpose, to show and to test how the other brokers react: `aklight fault`.
//!
//! A broker that allows faults ([`Faults::allowed`]) has at most one at a time. A fault affects outgoing messages
//! ([`FaultyTransport`]) and incoming messages ([`super::Door`] checks [`Faults::cut_off`]). The messages that set or
//! clear a fault always pass.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::BoxStream;
use futures_util::{FutureExt, StreamExt};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::sleep;

use crate::replication::{Answers, Envelope, Kind, Peer, PeerError, PeerTransport};

/// The maximum delay that can be requested, in milliseconds. With a longer delay, a broker would in effect be isolated.
pub const SLOW_MS_MAX: u64 = 60_000;

/// A fault that a user injects into a broker.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Fault {
    /// The broker answers neither clients nor other brokers.
    Dead,
    /// The broker and the other brokers cannot reach each other. Clients can reach it.
    Isolate,
    /// Every message to another broker is delayed by the given number of milliseconds.
    Slow(u64),
}

impl std::fmt::Display for Fault {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Dead => f.write_str("dead"),
            Self::Isolate => f.write_str("isolate"),
            Self::Slow(ms) => write!(f, "slow {ms}"),
        }
    }
}

/// The current fault of a broker, if any.
#[derive(Debug)]
pub struct Faults {
    allowed: bool,
    fault: watch::Sender<Option<Fault>>,
}

impl Faults {
    /// Creates the state of a broker without a fault. `allowed` is whether faults may be set.
    #[must_use]
    pub fn new(allowed: bool) -> Self {
        Self { allowed, fault: watch::channel(None).0 }
    }

    /// Whether faults may be set on this broker.
    #[must_use]
    pub const fn allowed(&self) -> bool {
        self.allowed
    }

    /// Returns the current fault.
    #[must_use]
    pub fn now(&self) -> Option<Fault> {
        *self.fault.borrow()
    }

    /// Returns a channel that holds the current fault and reports every change of it.
    #[must_use]
    pub fn follow(&self) -> watch::Receiver<Option<Fault>> {
        self.fault.subscribe()
    }

    /// Sets a fault, or clears it.
    pub fn set(&self, fault: Option<Fault>) {
        self.fault.send_replace(fault);
    }

    /// Whether a fault cuts this broker off from the other brokers.
    #[must_use]
    pub fn cut_off(&self) -> bool {
        matches!(self.now(), Some(Fault::Dead | Fault::Isolate))
    }
}

/// Sends messages to other brokers, and applies the current fault to them.
pub struct FaultyTransport {
    inner: Arc<dyn PeerTransport>,
    faults: Arc<Faults>,
}

impl FaultyTransport {
    /// Returns a transport that sends its messages through `inner`.
    #[must_use]
    pub fn new(inner: Arc<dyn PeerTransport>, faults: Arc<Faults>) -> Self {
        Self { inner, faults }
    }
}

async fn delay(faults: &Faults) -> Result<(), PeerError> {
    if let Some(Fault::Slow(ms)) = faults.now() {
        sleep(Duration::from_millis(ms)).await;
    }
    if faults.cut_off() { Err(broken()) } else { Ok(()) }
}

fn broken() -> PeerError {
    PeerError::Unreachable("broken on purpose (aklight fault)".to_owned())
}

impl PeerTransport for FaultyTransport {
    fn call(
        &self,
        to: &Peer,
        message: Envelope,
        ttl: Duration,
    ) -> BoxFuture<'static, Result<Bytes, PeerError>> {
        let (inner, faults, to) = (self.inner.clone(), self.faults.clone(), to.clone());
        async move {
            if message.kind != Kind::Fault as u32 {
                delay(&faults).await?;
            }
            inner.call(&to, message, ttl).await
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
        let (inner, faults, to) = (self.inner.clone(), self.faults.clone(), to.clone());
        async move {
            delay(&faults).await?;
            let slowed = faults.clone();
            let messages = messages
                .then(move |message| {
                    let faults = slowed.clone();
                    async move { delay(&faults).await.ok().map(|()| message) }
                })
                // A message that cannot be sent ends the stream, as a broken connection would.
                .scan((), |(), message| std::future::ready(message))
                .boxed();
            let answers = inner.stream(&to, kind, messages, ttl).await?;
            let mut fault = faults.follow();
            let cut = async move {
                let is_cut =
                    |fault: &Option<Fault>| matches!(fault, Some(Fault::Dead | Fault::Isolate));
                if fault.wait_for(is_cut).await.is_err() {
                    std::future::pending::<()>().await;
                }
            };
            Ok(answers.take_until(cut.boxed()).boxed())
        }
        .boxed()
    }
}
