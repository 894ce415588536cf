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
}

/// What a container used with one image, for at most an hour next to an update. A figure without samples is null.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ImageUsage {
    /// The name of the image, which an update may keep.
    pub image: String,
    /// The first twelve digits of its id.
    pub image_id: String,
    /// The mean, in percent of one CPU.
    pub cpu_percent: Option<f64>,
    /// The mean of the working set.
    pub memory_bytes: Option<f64>,
    /// Its highest value.
    pub memory_bytes_max: Option<f64>,
    /// How often the container was restarted.
    pub restarts: Option<u64>,
}
