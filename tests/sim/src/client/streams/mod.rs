//! Sets up, starts and audits the workload of [`aklight_workloads::streams`].
//!
//! The line protocol has no commands for streams, so the administrator and the audit call a broker's store directly.

mod admin;
mod auditor;

use aklight_protocol::api::{CleanupPolicy, NewStream, StreamSettings};
use aklight_store::{ChangeMode, StoreError, StoreHandle};
use aklight_workloads::streams::{COMPACTED, CONSUMERS, PRODUCERS, administer, consume, produce};
pub use auditor::{audit, read_as_of};
use tokio::runtime::Runtime;
use tokio::time::timeout;

use super::{ClientContext, RESPONSE_TIMEOUT};

/// Creates the compacted stream, and registers the consumers.
///
/// # Errors
/// When the cluster is not ready yet. The call can be repeated.
pub async fn set_up(store: StoreHandle, replicas: Option<u32>) -> Result<(), StoreError> {
    if store.streams().get(COMPACTED).await.is_err() {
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
        store.streams().create(new, ChangeMode::Apply).await?;
    }

    for consumer in CONSUMERS {
        store.consumers().register(consumer.id, true).await?;
    }
    Ok(())
}

/// Starts the clients, after [`set_up`]. `context` returns the context of the client with a given name.
pub fn start(clients: &Runtime, context: impl Fn(&str) -> ClientContext) {
    for consumer in CONSUMERS {
        let ctx = context(consumer.id);
        consumer.report_subscribed(&ctx.recorder);
        clients.spawn(consume(consumer, ctx));
    }

    for producer in PRODUCERS {
        context(producer.id).spawn_producing(clients, |ctx| produce(producer, ctx));
    }
    context("administrator").spawn_producing(clients, administer);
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
