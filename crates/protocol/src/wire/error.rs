//! The errors that a broker replies with: a machine-readable code and a human-readable message.

use std::fmt;

use aklight_common::Offset;

/// The beginning of the error text with which a broker rejects requests during startup, in the line protocol and in
/// HTTP. Clients recognize it, because no error code distinguishes this case.
pub const BROKER_STARTING: &str = "this broker is starting";

/// Returns the end of the text of an error about corrupt records. `resume` is the first offset after these records.
/// Nothing may follow it in the text, because [`parse_resume_offset`] reads it from there.
#[must_use]
pub fn format_resume_offset(resume: Offset) -> String {
    format!("the next offset that can be read is {resume}")
}

/// Returns the offset at the end of an error text, where [`format_resume_offset`] puts it.
#[must_use]
pub fn parse_resume_offset(text: &str) -> Option<Offset> {
    let digits = text.rsplit(|c: char| !c.is_ascii_digit()).next()?;
    digits.parse().ok().map(Offset)
}

/// The codes of `ERR` lines.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[allow(
    missing_docs,
    reason = "each is named and explained by `as_str` and the protocol reference"
)]
pub enum ErrorCode {
    BadCommand,
    BadTopic,
    BadPattern,
    BadEscape,
    BadNumber,
    TooLarge,
    NotRegistered,
    Unauthorized,
    Forbidden,
    BadSequence,
    OffsetOutOfRange,
    StaleReceipt,
    Busy,
    Unavailable,
    Internal,
}

impl ErrorCode {
    /// Every code.
    pub const ALL: [Self; 15] = [
        Self::BadCommand,
        Self::BadTopic,
        Self::BadPattern,
        Self::BadEscape,
        Self::BadNumber,
        Self::TooLarge,
        Self::NotRegistered,
        Self::Unauthorized,
        Self::Forbidden,
        Self::BadSequence,
        Self::OffsetOutOfRange,
        Self::StaleReceipt,
        Self::Busy,
        Self::Unavailable,
        Self::Internal,
    ];

    /// Returns the code as it is written in the protocol.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::BadCommand => "bad_command",
            Self::BadTopic => "bad_topic",
            Self::BadPattern => "bad_pattern",
            Self::BadEscape => "bad_escape",
            Self::BadNumber => "bad_number",
            Self::TooLarge => "too_large",
            Self::NotRegistered => "not_registered",
            Self::Unauthorized => "unauthorized",
            Self::Forbidden => "forbidden",
            Self::BadSequence => "bad_sequence",
            Self::OffsetOutOfRange => "offset_out_of_range",
            Self::StaleReceipt => "stale_receipt",
            Self::Busy => "busy",
            Self::Unavailable => "unavailable",
            Self::Internal => "internal",
        }
    }

    /// Returns an error with this code and a message.
    #[must_use]
    pub fn with_message(self, text: &str) -> WireError {
        WireError::new(self, text)
    }

    /// Whether the same command may succeed when it is sent again later.
    #[must_use]
    pub const fn is_retryable(self) -> bool {
        matches!(self, Self::Busy | Self::Unavailable)
    }

    /// Whether the command was rejected because of the client's key or permissions.
    #[must_use]
    pub const fn is_auth_error(self) -> bool {
        matches!(self, Self::Unauthorized | Self::Forbidden)
    }
}

impl fmt::Display for ErrorCode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// The content of an `ERR` line. The text holds no newline and no carriage return.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{code}: {text}")]
pub struct WireError {
    /// The machine-readable code.
    pub code: ErrorCode,
    /// The human-readable message: the cause and a remedy.
    pub text: String,
}

impl WireError {
    /// Creates an error with a text. Line breaks in the text become spaces.
    #[must_use]
    pub fn new(code: ErrorCode, text: &str) -> Self {
        Self {
            code,
            text: text.replace(['\n', '\r'], " "),
        }
    }

    /// Whether the broker has rejected the command because it is still starting.
    #[must_use]
    pub fn is_broker_starting(&self) -> bool {
        self.code == ErrorCode::Unavailable && self.text.starts_with(BROKER_STARTING)
    }
}
