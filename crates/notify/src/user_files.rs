//! Reads the files that the settings of channels name: a secret, or a webhook's template.
//!
//! This crate accesses the disk only through this module.
#![expect(clippy::disallowed_methods, reason = "reads templates and token files")]

use std::io;
use std::path::Path;

/// The maximum length of a template in bytes.
const BYTES_MAX: u64 = 1 << 20;

/// Reads a file that holds one secret, without surrounding whitespace.
pub(crate) fn load_secret(path: &Path) -> io::Result<String> {
    std::fs::read_to_string(path).map(|text| text.trim().to_owned())
}

/// Reads a webhook's template.
///
/// # Errors
/// If the file cannot be read or is too long for a template.
pub(crate) fn load_template(path: &Path) -> io::Result<String> {
    if std::fs::metadata(path)?.len() > BYTES_MAX {
        return Err(io::Error::other(format!(
            "it has more than {BYTES_MAX} bytes"
        )));
    }
    std::fs::read_to_string(path)
}
