//! The server for AKLight's line protocol. Its codec is `aklight_protocol::wire`, which clients use too.
//!
//! ```text
//! socket ─▶ login ─▶ reader ─▶ queue of `WorkItem` ─▶ handler ─▶ write_buffer ─▶ socket
//! ```
//!
//! [`serve`] accepts clients on a TCP port, and [`serve_connection`] serves one client over any byte stream.
//!
//! A connection has two tasks with a queue between them. `reader` decodes the commands, and passes records to their
//! partitions immediately. It waits for replies only when a stream changes (`retry_order`), so a client can pipeline
//! commands. `handler` waits for the result of each command in order, and sends the new records of subscriptions in
//! between. So replies keep the order of the commands.
//!
//! All memory that a connection uses is limited. The lines that wait for replies have a budget for each connection. The
//! records that are being stored share the budget of the store. The write buffer limits the output. If a client stops
//! reading, the broker stops reading from it.
//!
//! `login` authenticates the client before the two tasks begin. `produce` writes records, and `fetch` handles FETCH,
//! LAST, TOPICS and CLUSTER. The fan-out cache turns records into lines once for all subscribers, and `push` selects
//! those that one connection gets. `worker` handles the queue commands, and `in_flight` tracks the messages that a
//! connection has received.
// The futures of the store are nested more deeply than the default limit allows.
#![recursion_limit = "256"]

mod errors;
mod fetch;
mod handler;
mod history;
mod in_flight;
mod listener;
mod login;
mod produce;
mod push;
mod reader;
mod retry_order;
mod worker;
mod write_buffer;

use std::sync::Arc;
use std::time::Duration;

use aklight_common::clock::SharedClock;
use aklight_net::ClientLimits;
use aklight_net::connection_limit::ConnectionLimiter;
use aklight_net::fanout_cache::FanoutCache;
use aklight_net::response_budget::ResponseBudget;
use aklight_store::Store;
pub use listener::{reject_while_starting, serve, serve_connection};

/// The maximum memory, in bytes, that all connections together may use for partly received long lines. Few
/// clients send long lines, but without a limit many incomplete lines could exhaust the memory.
const LONG_LINES_BYTES: usize = 128 << 20;

/// The time that a client gets to finish sending a long line. Only a limited number of clients may send one at once, so
/// after this time the connection may be evicted for a waiting client. It may be closed sooner if its IP
/// address has more than a fair share of the connections that send long lines.
const LONG_LINE_GRACE: Duration = Duration::from_secs(5);

/// The state that all connections share.
pub struct LineServer {
    store: Arc<Store>,
    limits: ClientLimits,
    /// The MESSAGE lines that are made once and sent to many subscribers.
    fanout: Arc<FanoutCache>,
    /// The permits for long lines. A connection needs a permit once it has received 64 KiB of an unfinished line, and
    /// keeps the permit until the line is complete. This limits the memory of all long lines to about
    /// [`LONG_LINES_BYTES`]. There are always at least two permits. This minimum cannot exceed the memory limit,
    /// because `--max-line` is at most half of that limit.
    long_lines: Arc<ConnectionLimiter>,
    /// Limits the memory of the responses that queue workers have not read yet.
    response_budget: Arc<ResponseBudget>,
}

impl LineServer {
    /// Creates the state that all client connections share.
    #[must_use]
    pub fn new(store: Arc<Store>, limits: ClientLimits, clock: SharedClock) -> Arc<Self> {
        let permits = (LONG_LINES_BYTES / limits.line_bytes_max).max(2);
        let long_lines = ConnectionLimiter::new(permits, LONG_LINE_GRACE, clock);
        let fanout = Arc::default();
        let response_budget = Arc::default();
        Arc::new(Self {
            store,
            limits,
            fanout,
            long_lines,
            response_budget,
        })
    }
}
