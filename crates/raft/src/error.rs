//! The error of a Raft group that does not start or stop, with advice for the user.

use std::io;

use crate::transport::GroupId;

/// Why a Raft group does not start or stop on this broker.
#[derive(Debug, thiserror::Error)]
#[error("{id} {what}: {cause}{}", advice(cause))]
pub struct GroupError {
    pub(crate) id: GroupId,
    pub(crate) what: &'static str,
    pub(crate) cause: io::Error,
}

/// The error of [`unsupported_format_error`] is identified by this text. Its `io::ErrorKind` cannot be used for that,
/// because openraft passes on only the text of an error.
const UNSUPPORTED_FORMAT: &str = "the format of the cluster's metadata is not supported";

/// Returns the error for metadata that this release cannot read. `reason` also says what to do.
pub fn unsupported_format_error(reason: &str) -> io::Error {
    io::Error::new(
        io::ErrorKind::Unsupported,
        format!("{UNSUPPORTED_FORMAT}: {reason}"),
    )
}

/// Returns advice for the user about a Raft group that does not start. There is no advice if another release wrote the
/// data directory, because the directory is then not corrupt, and `cause` already says what to do.
fn advice(cause: &io::Error) -> &'static str {
    if cause.to_string().contains(UNSUPPORTED_FORMAT) {
        return "";
    }
    "; if the cluster has other brokers, replace this one (aklight cluster replace), because they rely on votes and records that an empty or older data directory does not have; if this is the only broker, restore its data directory from a backup"
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_data_directory_of_a_newer_release_gets_no_replace_advice() {
        let text = |cause| {
            GroupError {
                id: GroupId::Metadata,
                what: "fails",
                cause,
            }
            .to_string()
        };
        let through_openraft = io::Error::other(format!(
            "when applying: {}",
            unsupported_format_error("upgrade")
        ));
        for cause in [unsupported_format_error("upgrade"), through_openraft] {
            assert!(text(cause).ends_with("upgrade"));
        }
        assert!(text(io::Error::other("a wrong checksum")).contains("aklight cluster replace"));
    }
}
