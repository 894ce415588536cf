//! The reason codes of MQTT 5 (section 2.4), and the translation of the store's errors into them.

use aklight_auth::AuthError;
use aklight_store::StoreError;

pub(super) const SUCCESS: u8 = 0;
pub(super) const NO_SUBSCRIPTION_EXISTED: u8 = 0x11;
/// The codes from this one on are errors.
pub(super) const UNSPECIFIED_ERROR: u8 = 0x80;
pub(super) const MALFORMED_PACKET: u8 = 0x81;
pub(super) const PROTOCOL_ERROR: u8 = 0x82;
pub(super) const IMPLEMENTATION_SPECIFIC_ERROR: u8 = 0x83;
pub(super) const UNSUPPORTED_PROTOCOL_VERSION: u8 = 0x84;
pub(super) const CLIENT_IDENTIFIER_NOT_VALID: u8 = 0x85;
pub(super) const BAD_USER_NAME_OR_PASSWORD: u8 = 0x86;
pub(super) const NOT_AUTHORIZED: u8 = 0x87;
pub(super) const SERVER_UNAVAILABLE: u8 = 0x88;
pub(super) const SERVER_BUSY: u8 = 0x89;
pub(super) const SERVER_SHUTTING_DOWN: u8 = 0x8b;
pub(super) const BAD_AUTHENTICATION_METHOD: u8 = 0x8c;
pub(super) const KEEP_ALIVE_TIMEOUT: u8 = 0x8d;
pub(super) const SESSION_TAKEN_OVER: u8 = 0x8e;
pub(super) const TOPIC_FILTER_INVALID: u8 = 0x8f;
pub(super) const TOPIC_NAME_INVALID: u8 = 0x90;
pub(super) const PACKET_IDENTIFIER_NOT_FOUND: u8 = 0x92;
pub(super) const RECEIVE_MAXIMUM_EXCEEDED: u8 = 0x93;
pub(super) const TOPIC_ALIAS_INVALID: u8 = 0x94;
pub(super) const PACKET_TOO_LARGE: u8 = 0x95;
pub(super) const QUOTA_EXCEEDED: u8 = 0x97;

/// Why a packet is refused, or a connection is ended.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{text}")]
pub struct Reason {
    pub(super) code: u8,
    pub(super) text: String,
}

impl Reason {
    pub(super) fn new(code: u8, text: impl Into<String>) -> Self {
        Self {
            code,
            text: text.into(),
        }
    }

    pub(super) fn malformed(text: &str) -> Self {
        Self::new(MALFORMED_PACKET, text)
    }

    pub(super) fn protocol(text: &str) -> Self {
        Self::new(PROTOCOL_ERROR, text)
    }

    pub(super) fn taken_over() -> Self {
        Self::new(SESSION_TAKEN_OVER, "another connection uses this client id")
    }

    /// Whether the same packet may succeed later.
    pub(super) const fn is_temporary(&self) -> bool {
        self.code == SERVER_BUSY
    }
}

impl From<StoreError> for Reason {
    fn from(error: StoreError) -> Self {
        let code = match &error {
            StoreError::Denied(AuthError::Unavailable(_)) => SERVER_BUSY,
            StoreError::Denied(AuthError::RateLimited { .. }) | StoreError::Refused(_) => {
                QUOTA_EXCEEDED
            }
            StoreError::Denied(_) | StoreError::Forbidden(_) => NOT_AUTHORIZED,
            StoreError::Invalid(_) | StoreError::NoQueue(_) => IMPLEMENTATION_SPECIFIC_ERROR,
            _ => SERVER_BUSY,
        };
        Self::new(code, error.to_string())
    }
}
