//! Reads the TOML file that describes a job. `docs/reference/jobs.md` lists its keys.

use std::path::Path;
use std::time::Duration;

use aklight_common::{PartitionOffsets, Topic};
use aklight_protocol::jobs::{Computation, Job, OutputTarget, RowFormat, check_name};
use anyhow::{Context, anyhow, bail, ensure};
use serde::Deserialize;

/// The shortest time between two runs. Each run waits for several writes to the log.
const INTERVAL_MIN: Duration = Duration::from_millis(100);

/// How long one process of `map` or `reduce` may run, unless the file says otherwise.
const TIMEOUT_DEFAULT: Duration = Duration::from_secs(600);

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct JobFile {
    name: Option<String>,
    sql: Option<String>,
    from: Option<String>,
    last: Option<String>,
    map: Option<String>,
    reduce: Option<String>,
    timeout: Option<String>,
    into: Option<String>,
    format: Option<RowFormat>,
    every: Option<String>,
}

/// Returns the job that a file describes. The field `ends` (the end offsets of the job's input) is still empty.
pub fn read(path: &Path) -> anyhow::Result<Job> {
    let job = || {
        let text = std::fs::read_to_string(path)?;
        parse(&text, &std::path::absolute(path)?)
    };
    job().with_context(|| path.display().to_string())
}

fn parse(text: &str, path: &Path) -> anyhow::Result<Job> {
    let file: JobFile = toml::from_str(text)?;
    let dir = path.parent().unwrap_or(path).to_owned();
    let stem = || {
        path.file_stem()
            .unwrap_or_default()
            .to_string_lossy()
            .into_owned()
    };
    let name = file.name.clone().unwrap_or_else(stem);
    check_name(&name).map_err(|rule| anyhow!("{rule}; set it with name = \"…\""))?;

    let every = file
        .every
        .as_deref()
        .map(|text| parse_duration("every", text))
        .transpose()?;
    ensure!(
        every.is_none_or(|interval| interval >= INTERVAL_MIN),
        "every must be at least {INTERVAL_MIN:?}"
    );

    let into = file
        .into
        .as_deref()
        .map_or(OutputTarget::Client, OutputTarget::from_location);
    ensure!(
        every.is_none() || into != OutputTarget::Client,
        "a job with every needs into: a topic or a file"
    );
    if let OutputTarget::Topic(topic) = &into {
        Topic::new(topic).context("into")?;
        ensure!(
            !topic.starts_with("jobs/"),
            "into: the topics below jobs/ are reserved"
        );
    }

    Ok(Job {
        id: Job::new_id(Some(&name)),
        name: Some(name),
        work: file.computation(&dir)?,
        format: file.format(&into)?,
        into,
        every_ms: every.map(to_millis),
        ends: PartitionOffsets::default(),
        dir,
        owner: None,
    })
}

impl JobFile {
    fn computation(&self, dir: &Path) -> anyhow::Result<Computation> {
        let from = self.from.clone();
        let last = self.last.clone();
        let reduce = self.reduce.clone();
        match (&self.sql, &self.map) {
            (Some(sql), None) => {
                ensure!(
                    reduce.is_none() && self.timeout.is_none(),
                    "reduce and timeout need map"
                );
                ensure!(
                    self.every.is_some() || (from.is_none() && last.is_none()),
                    "with sql, from and last need every"
                );

                let is_file = sql.ends_with(".sql") && !sql.contains('\n');
                let sql = if is_file {
                    std::fs::read_to_string(dir.join(sql)).context(sql.clone())?
                } else {
                    sql.clone()
                };
                Ok(Computation::Sql {
                    sql,
                    from,
                    last,
                    verify: false,
                })
            }
            (None, Some(map)) => {
                ensure!(
                    last.is_none() && self.format.is_none(),
                    "last and format need sql"
                );
                let from = from.context("map needs from: a pattern of topics, or files")?;
                let is_topic = matches!(OutputTarget::from_location(&from), OutputTarget::Topic(_));
                ensure!(
                    is_topic || self.every.is_none(),
                    "with every, from must name topics"
                );

                let timeout = match &self.timeout {
                    Some(text) => parse_duration("timeout", text)?,
                    None => TIMEOUT_DEFAULT,
                };
                Ok(Computation::Programs {
                    from,
                    map: map.clone(),
                    reduce,
                    timeout_ms: to_millis(timeout),
                })
            }
            _ => bail!("a job must have either sql, or from and map"),
        }
    }

    fn format(&self, into: &OutputTarget) -> anyhow::Result<RowFormat> {
        match (into, self.format) {
            (OutputTarget::Topic(_), Some(RowFormat::Table | RowFormat::Parquet)) => {
                bail!("the records of a topic must have the format csv or json")
            }
            (_, Some(format)) => Ok(format),
            (OutputTarget::Topic(_), None) => Ok(RowFormat::Json),
            (OutputTarget::File(file), None) => {
                Ok(RowFormat::from_extension(file).unwrap_or(RowFormat::Csv))
            }
            (OutputTarget::Client, None) => Ok(RowFormat::Csv),
        }
    }
}

fn parse_duration(key: &str, text: &str) -> anyhow::Result<Duration> {
    humantime::parse_duration(text)
        .with_context(|| format!("{key} must be a duration such as \"30s\""))
}

fn to_millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn job(text: &str) -> anyhow::Result<Job> {
        parse(text, Path::new("/shop/top.toml"))
    }

    #[test]
    fn the_name_and_the_format_have_defaults() {
        let top = job("sql = 'select 1'\ninto = 'out.parquet'").expect("valid");
        assert_eq!(
            (top.name.as_deref(), top.format),
            (Some("top"), RowFormat::Parquet)
        );
        assert_eq!(top.dir, Path::new("/shop"));
        assert_eq!(
            job("sql = 'select 1'\ninto = 'a/b'").expect("valid").format,
            RowFormat::Json
        );
    }

    #[test]
    fn an_invalid_file_is_reported() {
        for (text, expected) in [
            ("", "either sql"),
            ("sql = 'a'\nmap = 'b'", "either sql"),
            ("map = 'b'", "map needs from"),
            ("sql = 'a'\nevery = '1s'", "needs into"),
            ("sql = 'a'\ninto = 'a'\nevery = '1ms'", "at least"),
            ("sql = 'a'\ninto = 'a/#'", "into"),
            ("sql = 'a'\ninto = 'jobs/orders'", "reserved"),
            ("sql = 'a'\ninto = 'a'\nformat = 'parquet'", "csv or json"),
            ("sql = 'a'\nfrom = 't'", "need every"),
            ("sql = 'missing.sql'", "missing.sql"),
            (
                "map = 'b'\nfrom = './x'\ninto = 'a'\nevery = '1s'",
                "must name topics",
            ),
            ("sql = 'a'\nname = 'a b'", "not a valid name"),
            ("sqll = 'a'", "unknown field"),
        ] {
            let error = format!("{:#}", job(text).expect_err(text));
            assert!(error.contains(expected), "{text}: {error}");
        }
    }
}
