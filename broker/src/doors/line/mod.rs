//! The line protocol over TCP.
//!
//! ```text
//! socket ─▶ login ─▶ intake ─▶ queue of `Work` ─▶ answers ─▶ outbox ─▶ socket
//! ```
//!
//! A connection has two tasks with a queue between them. `intake` decodes the commands, and passes records to their
//! partitions immediately. It never waits for a reply, so a client can send further commands before it has the replies
//! to earlier ones. `answers` waits for the result of each command in turn, and sends the new records of subscriptions
//! in between. So replies keep the order of the commands.
//!
//! All memory that a connection uses is limited. The lines that wait for replies have a budget for each connection. The
//! records that are being stored share the budget of the store. The outbox limits the output. If a client stops
//! reading, the broker stops reading from it.
//!
//! `login` admits the client before the two tasks begin. `listing` answers FETCH, LAST and TOPICS. `doors/shared.rs`
//! turns records into lines once for all subscribers, and `due` selects those that one connection gets. `worker`
//! answers the commands of queues, and `held` remembers the messages that a connection has received.

mod answers;
mod due;
mod held;
mod intake;
mod lines;
mod listener;
mod listing;
mod login;
mod outbox;
mod refusal;
mod run;
mod worker;

use std::sync::Arc;
use std::time::Duration;

use aklight_common::clock::SharedClock;
use aklight_store::Store;

use crate::config::Limits;
use crate::doors::shared::SharedLines;
use crate::doors::unread::Unread;
use crate::places::Places;

pub use intake::Reading;
pub use listener::{converse, serve, turn_away};
pub use outbox::Writing;

/// The maximum memory, in bytes, that all connections together may use for partly received long lines. Few
/// clients send long lines, but without a limit many incomplete lines could exhaust the memory.
const LONG_LINES_BYTES: usize = 128 << 20;

/// The time that a client gets to finish sending a long line. Only a limited number of clients may send one at once, so
/// after this time the connection may be closed to make room for a waiting client. It may be closed sooner if its IP
/// address has more than a fair share of the connections that send long lines.
const LONG_LINE_MIN: Duration = Duration::from_secs(5);

/// The state that all connections share.
pub struct LineDoor {
    store: Arc<Store>,
    limits: Limits,
    /// The MESSAGE lines that are made once and sent to many subscribers.
    lines: Arc<SharedLines>,
    /// The permits for long lines. A connection needs a permit once it has received 64 KiB of an unfinished line, and
    /// keeps the permit until the line is complete. This limits the memory of all long lines to about
    /// [`LONG_LINES_BYTES`]. There are always at least two permits. This minimum cannot exceed the memory limit,
    /// because `--max-line` is at most half of that limit.
    long_lines: Arc<Places>,
    /// Limits the memory of the answers that queue workers have not read yet.
    unread: Arc<Unread>,
}

impl LineDoor {
    /// Creates the state that all client connections share.
    #[must_use]
    pub fn new(store: Arc<Store>, limits: Limits, clock: SharedClock) -> Arc<Self> {
        let places = (LONG_LINES_BYTES / limits.line_bytes_max).max(2);
        let long_lines = Places::new(places, LONG_LINE_MIN, clock);
        Arc::new(Self { store, limits, lines: Arc::default(), long_lines, unread: Arc::default() })
    }
}
