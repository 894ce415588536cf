//! The severity of alerts and of the rules that fire them.

use serde::{Deserialize, Serialize};

/// The severity of an alert, from the lowest to the highest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    /// Is recorded, and notifies nobody.
    None,
    /// For information only.
    Info,
    /// Needs attention.
    Warning,
    /// Needs immediate action: pages the on-call engineer.
    Critical,
}

impl Severity {
    /// All severities with their names.
    pub const BY_NAME: [(&'static str, Self); 4] = [
        ("none", Self::None),
        ("info", Self::Info),
        ("warning", Self::Warning),
        ("critical", Self::Critical),
    ];

    /// Returns the name of the severity.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::None => "none",
            Self::Info => "info",
            Self::Warning => "warning",
            Self::Critical => "critical",
        }
    }
}
