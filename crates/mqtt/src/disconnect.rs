//! The ways in which an MQTT connection ends. They decide whether the will is published, and what the client receives.

use std::io;

use aklight_store::StoreError;

use super::reason::{MALFORMED_PACKET, PACKET_TOO_LARGE, Reason};

/// Why a connection ends.
pub(super) enum DisconnectReason {
    /// The client has sent DISCONNECT with this reason code.
    ByClient(u8),
    /// The network has failed, or the client has closed the connection without DISCONNECT.
    Network(io::Error),
    /// The broker ends the connection, and the client has done nothing wrong.
    ByServer(Reason),
    /// The broker has refused a packet.
    Refused(Reason),
}

impl From<Reason> for DisconnectReason {
    fn from(reason: Reason) -> Self {
        Self::Refused(reason)
    }
}

impl From<StoreError> for DisconnectReason {
    fn from(error: StoreError) -> Self {
        Self::Refused(error.into())
    }
}

/// Translates an error of reading a packet.
pub(super) fn from_read_error(error: io::Error) -> DisconnectReason {
    match error.kind() {
        io::ErrorKind::FileTooLarge => {
            DisconnectReason::Refused(Reason::new(PACKET_TOO_LARGE, error.to_string()))
        }
        io::ErrorKind::InvalidData => {
            DisconnectReason::Refused(Reason::new(MALFORMED_PACKET, error.to_string()))
        }
        _ => DisconnectReason::Network(error),
    }
}
