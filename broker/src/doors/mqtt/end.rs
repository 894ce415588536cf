//! The ways in which an MQTT connection ends. They decide whether the will is published, and what the client is told.

use std::io;

use aklight_store::StoreError;

use super::reason::{MALFORMED_PACKET, PACKET_TOO_LARGE, Reason};

/// Why a connection ends.
pub(super) enum End {
    /// The client has sent DISCONNECT with this reason code.
    Left(u8),
    /// The network has failed, or the client has closed the connection without DISCONNECT.
    Broken(io::Error),
    /// The broker ends the connection, and the client has done nothing wrong.
    Ended(Reason),
    /// The broker has refused a packet.
    Refused(Reason),
}

impl From<Reason> for End {
    fn from(reason: Reason) -> Self {
        Self::Refused(reason)
    }
}

impl From<StoreError> for End {
    fn from(error: StoreError) -> Self {
        Self::Refused(error.into())
    }
}

/// Translates an error of reading a packet.
pub(super) fn end_of_input(error: io::Error) -> End {
    match error.kind() {
        io::ErrorKind::FileTooLarge => {
            End::Refused(Reason::new(PACKET_TOO_LARGE, error.to_string()))
        }
        io::ErrorKind::InvalidData => {
            End::Refused(Reason::new(MALFORMED_PACKET, error.to_string()))
        }
        _ => End::Broken(error),
    }
}
