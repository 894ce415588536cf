//! Jobs and their server, read from the newest records of their topics. Does no I/O.

use std::collections::BTreeMap;

use aklight_client::Message;
use aklight_protocol::jobs::{Lease, Status};

/// The state of the jobs server, according to its lease record.
#[derive(Debug)]
pub enum ServerState {
    /// A server holds this lease.
    Present(Lease),
    /// No server runs.
    Absent,
    /// The user may not read the lease.
    Hidden,
}

/// All jobs that the user may see, and their server.
#[derive(Debug)]
pub struct JobsSnapshot {
    /// Maps the name of each job to its status. The name is the last level of the status record's topic.
    pub jobs: BTreeMap<String, Status>,
    /// The state of the jobs server.
    pub server: ServerState,
}

impl JobsSnapshot {
    /// Reads the newest records of `jobs/status/+` and `jobs/server`. Malformed records are left out. `leases` is
    /// `None` if the user may not read `jobs/server`, which holds the server's lease.
    ///
    /// The lease's expiry is checked only once, against `now_ms`. If it were checked again when the page is drawn, a
    /// slow reply from the broker would make the lease look expired.
    pub fn new(statuses: &[Message], leases: Option<&[Message]>, now_ms: u64) -> Self {
        let job = |message: &Message| {
            let (_, name) = message.topic.as_str().rsplit_once('/')?;
            Some((name.to_owned(), serde_json::from_slice(&message.payload).ok()?))
        };
        let server = leases.map_or(ServerState::Hidden, |leases| {
            let lease =
                leases.last().and_then(|it| serde_json::from_slice::<Lease>(&it.payload).ok());
            lease
                .filter(|lease| lease.is_live(now_ms))
                .map_or(ServerState::Absent, ServerState::Present)
        });
        Self { jobs: statuses.iter().filter_map(job).collect(), server }
    }
}
