//! The clients of a run with streams. An administrator creates, changes and deletes streams, while producers and
//! consumers use their topics. Another producer writes values and tombstones to a compacted stream.
//!
//! The line protocol has no commands for streams, so the administrator and the audit call a broker's store directly.

mod admin;
mod auditor;
mod consumer;
mod producer;

use std::sync::atomic::Ordering;

use aklight_common::Pattern;
use aklight_oracle::StreamEvent;
use aklight_protocol::api::{CleanupPolicy, NewStream, StreamSettings};
use aklight_store::{StoreError, StoreHandle};
pub use auditor::{audit, read_as_of};
use tokio::runtime::Runtime;
use tokio::time::timeout;

use super::ClientContext;
use super::connection::RESPONSE_TIMEOUT;

/// The topics whose stream changes.
const TOPICS: [&str; 5] = ["s/a/1", "s/a/2", "s/b/1", "s/b/2", "s/c"];

/// The claims of the administrator's streams. They are nested up to three deep.
const CLAIMS: [&str; 6] = ["s/#", "s/a/#", "s/a/1", "s/b/+", "s/b/2", "s/c"];

/// The id and the pattern of each persistent consumer.
const CONSUMERS: [(&str, &str); 2] = [("all", "s/#"), ("some", "s/+/1")];

/// The name of the compacted stream, which is also its only topic.
const COMPACTED: &str = "table";

/// The payload of the records with which the audit tests a partition. They are not reported to the oracle.
const PROBE_PAYLOAD: &[u8] = b"probe";

/// Creates the compacted stream, and registers the consumers.
///
/// # Errors
/// When the cluster is not ready yet. The call can be repeated.
pub async fn set_up(store: StoreHandle, replicas: Option<u32>) -> Result<(), StoreError> {
    if store.stream(COMPACTED).await.is_err() {
        // These times are shorter than the interval of retention, so that each of its rounds has work.
        let settings = StreamSettings {
            cleanup: CleanupPolicy::Compact,
            tombstone_retention_ms: Some(1000),
            compaction_lag_ms_min: Some(500),
            compaction_lag_ms_max: Some(1000),
            ..StreamSettings::default()
        };
        let name = COMPACTED.to_owned();
        let topics = vec![COMPACTED.to_owned()];
        let new = NewStream {
            name,
            topics,
            partitions: Some(2),
            replicas,
            settings,
            ..NewStream::default()
        };
        store.create_stream(new, false).await?;
    }

    for (id, _) in CONSUMERS {
        store.register(id, true).await?;
    }
    Ok(())
}

/// Starts the clients, after [`set_up`]. `context` returns the context of the client with a given name.
pub fn start(clients: &Runtime, context: impl Fn(&str) -> ClientContext) {
    for (consumer, (id, pattern)) in (0..).zip(CONSUMERS) {
        let ctx = context(id);
        let parsed = Pattern::new(pattern).expect("the patterns above are valid");
        ctx.recorder.stream(&StreamEvent::Subscribed {
            consumer,
            pattern: parsed,
        });
        clients.spawn(consumer::consume(consumer, (id, pattern), ctx));
    }

    let producing = |name: &str| {
        let ctx = context(name);
        ctx.progress.producing.fetch_add(1, Ordering::Relaxed);
        ctx
    };
    for (id, is_compacted) in [("p0", false), ("p1", false), ("p2", true)] {
        clients.spawn(producer::produce(id, is_compacted, producing(id)));
    }
    clients.spawn(admin::administer(producing("administrator")));
    clients.spawn(auditor::read_during_load(context("reader")));
}

/// Makes a request at the store of a broker. After a timeout, the broker may still carry it out.
pub(super) async fn request<T, F>(
    ctx: &ClientContext,
    broker: u64,
    make_request: impl FnOnce(StoreHandle) -> F,
) -> Result<T, String>
where
    T: Send + 'static,
    F: Future<Output = Result<T, StoreError>> + Send + 'static,
{
    let Some(task) = ctx.listeners.spawn(broker, make_request) else {
        return Err("the broker is down".to_owned());
    };
    match timeout(RESPONSE_TIMEOUT, task).await {
        Ok(Ok(response)) => response.map_err(|error| error.to_string()),
        Ok(Err(error)) => Err(format!(
            "the broker has ended (panic: {})",
            error.is_panic()
        )),
        Err(_) => Err("no response in time".to_owned()),
    }
}

/// Returns one of the brokers that accept clients.
pub(super) fn random_broker(ctx: &mut ClientContext) -> Option<u64> {
    let brokers = ctx.listeners.brokers();
    ctx.rng.pick(&brokers).copied()
}
