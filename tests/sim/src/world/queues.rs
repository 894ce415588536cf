//! The additional steps of a simulation with queues: it creates the queues before the faults begin, and lets the
//! workers empty them before the final audit.
//!
//! The line protocol has no commands for settings and counts, so these steps call a broker's store directly.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use aklight_common::queue::QueueView;
use aklight_store::{StoreError, StoreHandle};
use tokio::sync::{oneshot, watch};

use super::World;
use crate::client::{self, Progress, QUEUES, Stage, Worker};

/// How long the workers may take to empty the queues after the load, in microseconds. The limit allows for the longest
/// delay, several visibility timeouts in a row, and a client's request that times out. It is short enough to leave time
/// for the final audit.
const EMPTY_US_MAX: u64 = 60_000_000;

/// The interval between two requests for the queues' counts, in microseconds.
const COUNT_US: u64 = 250_000;

/// How long the simulation waits for the response to its own request, in microseconds. A broker takes at most 5 s.
const REQUEST_US_MAX: u64 = 8_000_000;

impl World {
    /// Creates the queues, and starts their senders and workers. Returns false if the queues cannot be created.
    pub(super) fn start_queues(
        &mut self,
        stage: &watch::Sender<Stage>,
        progress: &Arc<Progress>,
    ) -> std::io::Result<bool> {
        while self.request(|store| async move { client::create(&store).await })?.is_none() {
            if self.now_us() > super::FORM_US_MAX {
                return Ok(false);
            }
        }
        for queue in QUEUES {
            let ctx = |name: &str| {
                progress.producing.fetch_add(1, Ordering::Relaxed);
                self.client_context(&format!("{name} of {}", queue.name), stage, progress)
            };
            self.clients.spawn(client::send(queue, ctx("sender")));
            for (number, is_dead) in [false, false, false, true].into_iter().enumerate() {
                let ctx = ctx(&format!("worker {number}"));
                self.clients.spawn(client::work(Worker { queue, is_dead }, ctx));
            }
        }
        Ok(true)
    }

    /// Waits until both clients and brokers count all messages as finished. On a timeout, returns a text with the
    /// counts.
    pub(super) fn empty_queues(&mut self) -> std::io::Result<Option<String>> {
        let until_us = self.now_us() + EMPTY_US_MAX;
        let (mut before, mut views) = (None, None);
        while self.now_us() < until_us {
            views = self.request(|store| async move { store.queues().await })?;
            // Two consecutive responses must agree. A single response can miss a message that moves between partitions,
            // because the partitions are queried at different times.
            if views == before && views.as_ref().is_some_and(|views| self.are_empty(views)) {
                return Ok(None);
            }
            before.clone_from(&views);
            (0..COUNT_US / super::TICK_US).try_for_each(|_| self.tick())?;
        }
        let counts: Vec<_> =
            views.iter().flatten().map(|view| (view.name.as_str(), view.counts)).collect();
        let seen = self.recorder.queue_counts();
        Ok(Some(format!(
            "the queues did not become empty: clients count {seen:?}, brokers {counts:?}"
        )))
    }

    /// Whether every message has left its queue, and brokers and clients agree about the number of messages.
    fn are_empty(&self, views: &[QueueView]) -> bool {
        let seen = self.recorder.queue_counts();
        let sent: u64 = views.iter().map(|view| view.counts.sent).sum();
        views.iter().all(|view| view.counts.done == view.counts.sent)
            && (seen.finished, sent) == (seen.sent, seen.sent + seen.dead)
    }

    /// Makes a request at a random broker, and runs the simulation until it completes. Returns `None` if it fails.
    pub(super) fn request<T, F>(
        &mut self,
        make_request: impl FnOnce(StoreHandle) -> F,
    ) -> std::io::Result<Option<T>>
    where
        T: Send + 'static,
        F: Future<Output = Result<T, StoreError>> + Send + 'static,
    {
        let (response, mut receiver) = oneshot::channel();
        let work = |store| {
            let make_request = make_request(store);
            async move { _ = response.send(make_request.await) }
        };
        let Some(host) = self.rng.pick(&self.hosts) else { return Ok(None) };
        host.spawn(work);
        for _ in 0..REQUEST_US_MAX / super::TICK_US {
            self.tick()?;
            match receiver.try_recv() {
                Err(oneshot::error::TryRecvError::Empty) => {}
                response => return Ok(response.ok().and_then(Result::ok)),
            }
        }
        Ok(None)
    }
}
