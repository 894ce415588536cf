//! The definition of a job: its work, its input and the target of its output.

use std::path::PathBuf;

use aklight_common::PartitionOffsets;
use aklight_common::partitioner::djb2;
use serde::{Deserialize, Serialize};

use super::{COMMITS, PRIVATE, STAGED, STATUS};

/// The maximum length of the name of a job or table, in bytes. A job's name becomes part of a producer id, whose length
/// is limited.
const NAME_BYTES_MAX: usize = 80;

/// The definition of a job: what it computes and where the output goes. A job without a name is called a query.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Job {
    /// The unique id of the job. A job that is submitted again gets a new id.
    pub id: String,
    /// The name of the job; `None` for a query.
    pub name: Option<String>,
    /// What is computed.
    pub work: Computation,
    /// Where the output goes.
    pub into: OutputTarget,
    /// How rows are written.
    pub format: RowFormat,
    /// The time between two runs of a continuous job, in milliseconds.
    pub every_ms: Option<u64>,
    /// The end offset of each partition when the job was submitted. The first run reads no later record.
    pub ends: PartitionOffsets,
    /// The directory against which the job's relative paths are resolved.
    pub dir: PathBuf,
    /// The account whose permissions the job has. Brokers verify it. `None` without authentication.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub owner: Option<String>,
}

/// What a job computes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "snake_case")]
pub enum Computation {
    /// SQL statements. The output is the result of the last one.
    Sql {
        /// The statements, separated by semicolons.
        sql: String,
        /// The name of a table. The statements can read the records that were added to it since the previous run, as
        /// the table `new`.
        from: Option<String>,
        /// Column definitions, such as `store INT, n BIGINT`. If set, the statements can read the result of the
        /// previous run as the table `last`, which has these columns.
        last: Option<String>,
        /// Whether to compute the result a second time, and to fail if the two results differ.
        verify: bool,
    },
    /// A map program and an optional reduce program. Both read and write lines of text.
    Programs {
        /// The input of `map`: a pattern of topics, or the location of files.
        from: String,
        /// The name of the program that reads the records.
        map: String,
        /// The name of the program that reads the sorted output of `map`.
        reduce: Option<String>,
        /// How long one process may run, in milliseconds.
        timeout_ms: u64,
    },
}

/// Where the output of a job goes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum OutputTarget {
    /// The output is stored in the log (staged), and the client reads it from there.
    Client,
    /// Each row becomes a record of this topic.
    Topic(String),
    /// Each run replaces this file, which is a path or a URL.
    File(String),
}

/// How rows are written. Programs write lines, which are not converted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RowFormat {
    /// A table with aligned columns.
    Table,
    /// CSV. It has a header line, except in a topic.
    Csv,
    /// One JSON object per line.
    Json,
    /// A Parquet file.
    Parquet,
}

impl Job {
    /// Returns a new id for a job with this name.
    #[must_use]
    pub fn new_id(name: Option<&str>) -> String {
        format!("{}-{:016x}", name.unwrap_or("query"), rand::random::<u64>())
    }

    /// Returns the topic of the job's status.
    #[must_use]
    pub fn status_topic(&self) -> String {
        match &self.name {
            Some(name) => format!("{STATUS}/{name}"),
            None => STATUS.to_owned(),
        }
    }

    /// Returns the topic of the job's commits.
    #[must_use]
    pub fn commit_topic(&self) -> String {
        let topic = self.owned_topic(COMMITS);
        if self.name.is_some() {
            format!("{topic}/{}", self.id)
        } else {
            topic
        }
    }

    /// Returns the topic of the job's staged output.
    #[must_use]
    pub fn staged_topic(&self) -> String {
        self.owned_topic(STAGED)
    }

    /// Returns the producer id of the job's commits. It depends on the owner, because another account could submit a
    /// job with the same id and use up its sequence numbers. The owner's name itself would be too long.
    #[must_use]
    pub fn producer_id(&self) -> String {
        match &self.owner {
            Some(owner) => format!("jobs.{:08x}.{}", djb2(owner.as_bytes()), self.id),
            None => format!("jobs.{}", self.id),
        }
    }

    fn owned_topic(&self, shared: &str) -> String {
        match &self.owner {
            Some(owner) => shared.replacen("jobs", &format!("{PRIVATE}/{owner}"), 1),
            None => shared.to_owned(),
        }
    }
}

impl OutputTarget {
    /// Decides whether a location that a user wrote is a file or a topic. It is a file if it is a URL, begins with `/`,
    /// `./` or `../`, or has an extension such as `.csv`. Everything else is a topic, and so is `aklight:///…`.
    #[must_use]
    pub fn from_location(location: &str) -> Self {
        const EXTENSIONS: [&str; 7] = [
            ".csv", ".tsv", ".json", ".jsonl", ".ndjson", ".parquet", ".txt",
        ];

        if let Some(topic) = location.strip_prefix("aklight:///") {
            return Self::Topic(topic.to_owned());
        }
        let is_file = location.contains("://")
            || ["/", "./", "../"]
                .iter()
                .any(|start| location.starts_with(start))
            || EXTENSIONS
                .iter()
                .any(|extension| location.ends_with(extension));
        if is_file {
            Self::File(location.to_owned())
        } else {
            Self::Topic(location.to_owned())
        }
    }
}

impl RowFormat {
    /// Returns the format that a file's extension indicates, or `None` for an unknown extension.
    #[must_use]
    pub fn from_extension(location: &str) -> Option<Self> {
        match location.rsplit_once('.')?.1 {
            "csv" => Some(Self::Csv),
            "json" | "jsonl" | "ndjson" => Some(Self::Json),
            "parquet" => Some(Self::Parquet),
            _ => None,
        }
    }
}

/// Checks the name of a job or of a table.
///
/// # Errors
/// The rule that a name must follow.
pub fn check_name(name: &str) -> Result<&str, String> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"_-".contains(&byte);
    if (1..=NAME_BYTES_MAX).contains(&name.len()) && name.bytes().all(is_allowed) {
        return Ok(name);
    }
    Err(format!(
        "'{name}' is not a valid name: use 1 to {NAME_BYTES_MAX} letters, digits, _ and -"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_location_is_a_topic_unless_it_looks_like_a_file() {
        for file in [
            "./out",
            "../out",
            "/out",
            "out.csv",
            "a/b.parquet",
            "s3://bucket/key",
        ] {
            assert_eq!(
                OutputTarget::from_location(file),
                OutputTarget::File(file.into())
            );
        }

        for topic in ["shop/answers", "$queue/mails", "v1.2"] {
            assert_eq!(
                OutputTarget::from_location(topic),
                OutputTarget::Topic(topic.into())
            );
        }

        assert_eq!(
            OutputTarget::from_location("aklight:///a/b.csv"),
            OutputTarget::Topic("a/b.csv".into())
        );
    }
}
