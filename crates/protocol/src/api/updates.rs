//! The response of `/api/updates`: when a container has got another image, and what it used before and after.

use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[expect(missing_docs, reason = "the comments are those of `/openapi.json`")]
pub struct ContainerUpdates {
    /// The newest first.
    pub updates: Vec<ContainerUpdate>,
    /// The number of older updates in the range.
    pub omitted: usize,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[expect(missing_docs, reason = "the comments are those of `/openapi.json`")]
pub struct ContainerUpdate {
    /// When the new image was first used, in Unix milliseconds by the host's clock.
    pub time: i64,
    pub before: ImageUsage,
    pub after: ImageUsage,
    /// The five most frequent kinds of error lines that only the new image has printed.
    pub new_errors: Vec<NewError>,
    pub errors_status: ErrorsStatus,
    /// The images and what has changed, as a few sentences.
    pub summary: String,
}

/// Error lines that are the same except for their numbers, paths and dates.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct NewError {
    /// The first of them, shortened and without escape sequences.
    pub line: String,
    /// Their number.
    pub count: u64,
    /// When the first was printed, in Unix milliseconds.
    pub time: u64,
}

/// What the list of new errors is based on.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub enum ErrorsStatus {
    /// All lines before and after the update were compared.
    Complete,
    /// There were too many lines to read all, so counts may be too low, and errors may not be new.
    Partial,
    /// No lines from before the update are stored, so the errors may not be new.
    NoEarlierLines,
    /// No lines from after the update are stored.
    #[default]
    NoLines,
    /// The client may not read the container's log.
    Forbidden,
}

/// What a container used with one image, for at most an hour next to an update. A figure without samples is null.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ImageUsage {
    /// The name of the image, which an update may keep.
    pub image: String,
    /// The first twelve digits of its id.
    pub image_id: String,
    /// The start of the compared time, in Unix milliseconds.
    pub from: i64,
    /// Its last millisecond, which may be in the future.
    pub to: i64,
    /// The mean, in percent of one CPU.
    pub cpu_percent: Option<f64>,
    /// The mean of the working set.
    pub memory_bytes: Option<f64>,
    /// Its highest value.
    pub memory_bytes_max: Option<f64>,
    /// How often the container was restarted.
    pub restarts: Option<u64>,
    /// How many of the container's alerts have begun to fire.
    pub alerts: Option<u64>,
    /// How many probes have succeeded, in percent, of the check that the container's label defines.
    pub check_success_percent: Option<f64>,
}
