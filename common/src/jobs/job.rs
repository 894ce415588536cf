//! The definition of a job: its work, its input and the target of its output.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use super::{COMMITS, STATUS};

/// The maximum length of a name in bytes. The id of a job contains its name, and is part of a producer id.
const NAME_BYTES_MAX: usize = 80;

/// A job, or a query.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Job {
    /// Identifies this submission. It is never used again.
    pub id: String,
    /// The name of the job; `None` for a query.
    pub name: Option<String>,
    /// What is computed.
    pub work: Work,
    /// Where the output goes.
    pub into: Target,
    /// How rows are written.
    pub format: Format,
    /// The time between two runs of a continuous job, in milliseconds.
    pub every_ms: Option<u64>,
    /// The end offset of each partition when the job was submitted. The first run reads no later record.
    pub ends: Vec<u64>,
    /// The folder from which relative paths start.
    pub dir: PathBuf,
}

/// What a job computes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "snake_case")]
pub enum Work {
    /// SQL statements. The output is the result of the last one.
    Sql {
        /// The statements, separated by semicolons.
        sql: String,
        /// The source of the table `new`, which holds this table's records since the previous run.
        from: Option<String>,
        /// The columns of the table `last`, which holds the result of the previous run.
        last: Option<String>,
        /// Whether the result is computed a second time, and compared.
        verify: bool,
    },
    /// Programs that read and write lines.
    Programs {
        /// A pattern of topics, or the location of files.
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
pub enum Target {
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
pub enum Format {
    /// Columns, for people.
    Table,
    /// CSV. It has a header line, except in a topic.
    Csv,
    /// One JSON object a line.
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
        self.name.as_ref().map_or_else(|| STATUS.to_owned(), |name| format!("{STATUS}/{name}"))
    }

    /// Returns the topic of the job's commits.
    #[must_use]
    pub fn commit_topic(&self) -> String {
        self.name.as_ref().map_or_else(|| COMMITS.to_owned(), |_| format!("{COMMITS}/{}", self.id))
    }
}

impl Target {
    /// Interprets a location as users write it. It is a file if it is a URL, begins with `/`, `./` or `../`, or has the
    /// ending of a data file. Everything else is a topic, and so is `aklight:///…`.
    #[must_use]
    pub fn of(location: &str) -> Self {
        const ENDINGS: [&str; 7] =
            [".csv", ".tsv", ".json", ".jsonl", ".ndjson", ".parquet", ".txt"];
        if let Some(topic) = location.strip_prefix("aklight:///") {
            return Self::Topic(topic.to_owned());
        }
        let is_file = location.contains("://")
            || ["/", "./", "../"].iter().any(|start| location.starts_with(start))
            || ENDINGS.iter().any(|ending| location.ends_with(ending));
        if is_file { Self::File(location.to_owned()) } else { Self::Topic(location.to_owned()) }
    }
}

impl Format {
    /// Returns the format that the ending of a file's name stands for.
    #[must_use]
    pub fn of_file(location: &str) -> Option<Self> {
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
    Err(format!("'{name}' is not a valid name: use 1 to {NAME_BYTES_MAX} letters, digits, _ and -"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_location_is_a_topic_unless_it_looks_like_a_file() {
        for file in ["./out", "../out", "/out", "out.csv", "a/b.parquet", "s3://bucket/key"] {
            assert_eq!(Target::of(file), Target::File(file.into()));
        }
        for topic in ["shop/answers", "$queue/mails", "v1.2"] {
            assert_eq!(Target::of(topic), Target::Topic(topic.into()));
        }
        assert_eq!(Target::of("aklight:///a/b.csv"), Target::Topic("a/b.csv".into()));
    }
}
