//! The versions of the data format. `control/format_version.rs` decides when a cluster begins to write a new one.

use std::io;

use aklight_raft::{WIRE_VERSION, unsupported_format_error};

/// The highest format version that this release reads. A cluster writes data of a version only after
/// `MetadataCommand::Create` or `RaiseFormatVersion` has allowed it.
pub const FORMAT_VERSION: u32 = 20;

/// The lowest format version that this release reads, at which a new cluster begins.
pub(crate) const FORMAT_VERSION_MIN: u32 = 20;

// Brokers send stored data to each other, so they must refuse a broker whose data they would refuse.
const _: () = assert!(WIRE_VERSION == FORMAT_VERSION_MIN);

/// Why this release does not read some data. The message follows the name of the data.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum FormatError {
    /// The data has a format that is no longer read.
    #[error(
        "it was written by an older release, and this one reads no format before version {FORMAT_VERSION_MIN}: use the release that wrote it, or start a new cluster in an empty directory"
    )]
    Older,
    /// The data has this format version, which is not known yet.
    #[error(
        "it was written by a newer release in format version {0}, and this one reads up to version {FORMAT_VERSION}: use that release or a later one"
    )]
    Newer(u32),
}

impl From<FormatError> for io::Error {
    fn from(error: FormatError) -> Self {
        unsupported_format_error(&error.to_string())
    }
}

/// Refuses a format version that this release would misread, or of which it would lose parts.
pub(crate) const fn check_format_version(version: u32) -> Result<(), FormatError> {
    if version < FORMAT_VERSION_MIN {
        Err(FormatError::Older)
    } else if version > FORMAT_VERSION {
        Err(FormatError::Newer(version))
    } else {
        Ok(())
    }
}
