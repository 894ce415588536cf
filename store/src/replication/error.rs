//! The error of a Raft group that does not start or stop, with advice for the user.

use std::io;

use super::transport::GroupId;

/// Why a Raft group does not start or stop on this broker.
#[derive(Debug, thiserror::Error)]
#[error("{id} {what}: {cause}{}", advice(cause))]
pub struct GroupError {
    pub(super) id: GroupId,
    pub(super) what: &'static str,
    pub(super) cause: io::Error,
}

/// Returns advice for the user about a Raft group that does not start. There is no advice if a newer release
/// wrote the data folder, because the folder is not damaged and that error already says what to do.
fn advice(cause: &io::Error) -> &'static str {
    if cause.kind() == io::ErrorKind::Unsupported {
        return "";
    }
    "; if the cluster has other brokers, replace this one (aklight cluster replace), because they rely on votes and records that an empty or older folder does not have; if this is the only broker, restore its folder from a backup"
}
