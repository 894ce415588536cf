//! The findings of `aklight doctor`, and the events of a broker.

use serde::{Deserialize, Serialize};

/// How serious a finding is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "lowercase")]
pub enum FindingLevel {
    /// The check has passed.
    Ok,
    /// The finding is worth knowing, but the user may have intended this state.
    Note,
    /// Alerts may not arrive, or records may not be stored.
    Problem,
}

/// The result of one check.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Finding {
    /// How serious it is.
    pub level: FindingLevel,
    /// What was checked, such as `disks`.
    pub subject: String,
    /// What the check found, and what to do about a problem. It may quote untrusted text.
    pub text: String,
}

impl Finding {
    /// Returns the finding of a check that has passed.
    #[must_use]
    pub fn ok(subject: &str, text: String) -> Self {
        Self {
            level: FindingLevel::Ok,
            subject: subject.to_owned(),
            text,
        }
    }

    /// Returns a finding that is worth knowing.
    #[must_use]
    pub fn note(subject: &str, text: String) -> Self {
        Self {
            level: FindingLevel::Note,
            ..Self::ok(subject, text)
        }
    }

    /// Returns a finding that needs action.
    #[must_use]
    pub fn problem(subject: &str, text: String) -> Self {
        Self {
            level: FindingLevel::Problem,
            ..Self::ok(subject, text)
        }
    }
}

/// What one broker has found.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct DiagnosticsView {
    /// Whether a consumer has just started. The findings about alerting are then not final.
    pub is_consumer_starting: bool,
    /// The findings.
    pub findings: Vec<Finding>,
}

/// An operational event of this broker.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(feature = "openapi", schema(as = Event))]
#[expect(missing_docs, reason = "the comments are those of `/openapi.json`")]
pub struct EventResponse {
    #[cfg_attr(feature = "openapi", schema(format = DateTime))]
    pub at: String,
    pub level: String,
    pub kind: String,
    pub text: String,
}
