//! Fault injection, to show and to test how the other brokers react: `aklight debug fault`.
//!
//! A broker that allows faults ([`FaultInjector::is_enabled`]) has at most one at a time. A fault affects outgoing
//! messages ([`FaultyTransport`]) and incoming messages ([`crate::PeerRpcHandler`] checks
//! [`FaultInjector::is_isolated`]). The messages that set or clear a fault always pass.

use std::sync::Arc;
use std::time::Duration;

use aklight_raft::{Envelope, Peer, PeerError, PeerTransport, ResponseStream, RpcKind};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::BoxStream;
use futures_util::{FutureExt, StreamExt};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::sleep;

/// The maximum delay that can be requested, in milliseconds. With a longer delay, a broker would in effect be isolated.
pub const FAULT_DELAY_MS_MAX: u64 = 60_000;

/// A fault that a user injects into a broker.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum InjectedFault {
    /// The broker responds to neither clients nor other brokers.
    Dead,
    /// The broker and the other brokers cannot reach each other. Clients can reach it.
    Isolate,
    /// Every message to another broker is delayed by the given number of milliseconds.
    Slow(u64),
}

impl std::fmt::Display for InjectedFault {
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
pub struct FaultInjector {
    enabled: bool,
    fault: watch::Sender<Option<InjectedFault>>,
}

impl FaultInjector {
    /// Creates the state of a broker without a fault. `enabled` is whether faults may be set.
    #[must_use]
    pub fn new(enabled: bool) -> Self {
        Self {
            enabled,
            fault: watch::channel(None).0,
        }
    }

    /// Whether this broker accepts injected faults.
    pub const fn is_enabled(&self) -> bool {
        self.enabled
    }

    pub(crate) fn current(&self) -> Option<InjectedFault> {
        *self.fault.borrow()
    }

    /// Returns a channel that holds the current fault and reports every change of it.
    pub fn subscribe(&self) -> watch::Receiver<Option<InjectedFault>> {
        self.fault.subscribe()
    }

    /// Injects a fault, or ends it with `None`.
    pub fn set(&self, fault: Option<InjectedFault>) {
        self.fault.send_replace(fault);
    }

    /// Whether a fault isolates this broker from the other brokers.
    pub(crate) fn is_isolated(&self) -> bool {
        matches!(
            self.current(),
            Some(InjectedFault::Dead | InjectedFault::Isolate)
        )
    }
}

/// Sends messages to other brokers, and applies the current fault to them.
pub struct FaultyTransport {
    /// The transport that carries the messages.
    pub inner: Arc<dyn PeerTransport>,
    /// The fault that is injected into this broker, if any.
    pub faults: Arc<FaultInjector>,
}

async fn apply_fault(faults: &FaultInjector) -> Result<(), PeerError> {
    if let Some(InjectedFault::Slow(ms)) = faults.current() {
        sleep(Duration::from_millis(ms)).await;
    }
    if faults.is_isolated() {
        Err(injected_error())
    } else {
        Ok(())
    }
}

pub(crate) fn injected_error() -> PeerError {
    PeerError::Unreachable("injected fault (aklight debug fault)".to_owned())
}

impl PeerTransport for FaultyTransport {
    fn call(
        &self,
        to: &Peer,
        message: Envelope,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<Bytes, PeerError>> {
        let inner = self.inner.clone();
        let faults = self.faults.clone();
        let to = to.clone();
        async move {
            if message.kind != RpcKind::Fault as u32 {
                apply_fault(&faults).await?;
            }
            inner.call(&to, message, timeout).await
        }
        .boxed()
    }

    fn stream(
        &self,
        to: &Peer,
        kind: RpcKind,
        messages: BoxStream<'static, Envelope>,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<ResponseStream, PeerError>> {
        let inner = self.inner.clone();
        let faults = self.faults.clone();
        let to = to.clone();
        async move {
            apply_fault(&faults).await?;
            let stream_faults = faults.clone();
            let messages = messages
                .then(move |message| {
                    let faults = stream_faults.clone();
                    async move { apply_fault(&faults).await.ok().map(|()| message) }
                })
                // A message that cannot be sent ends the stream, as a broken connection would.
                .scan((), |(), message| std::future::ready(message))
                .boxed();
            let responses = inner.stream(&to, kind, messages, timeout).await?;
            let mut fault = faults.subscribe();
            let isolated = async move {
                let is_isolated = |fault: &Option<InjectedFault>| {
                    matches!(fault, Some(InjectedFault::Dead | InjectedFault::Isolate))
                };
                if fault.wait_for(is_isolated).await.is_err() {
                    std::future::pending::<()>().await;
                }
            };
            Ok(responses.take_until(isolated.boxed()).boxed())
        }
        .boxed()
    }
}
