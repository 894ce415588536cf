//! `aklight logs`: prints and searches what containers and applications have printed.
//!
//! A broker searches for a limited time, and returns a cursor. This command follows the cursors to the end, so its
//! output is complete unless it says otherwise.

use std::collections::BTreeSet;
use std::process::ExitCode;
use std::time::Duration;

use aklight_app::settings::EXIT_SUCCESS;
use aklight_cli_support::http::{AdminArgs, HttpSession};
use aklight_cli_support::login::is_login_error;
use aklight_cli_support::merge_reader::{EndTime, parse_end, parse_time};
use aklight_cli_support::output::{Format, Output, format_local_time, printable};
use aklight_client::SearchOptions;
use aklight_common::text::without_escape_sequences;
use aklight_common::topic::unescape;
use aklight_common::{Pattern, series};
use aklight_protocol::api::{RecordFilter, RecordView, SearchCursor, SearchOrder, SearchPage};
use aklight_protocol::monitoring::log::{
    ALL_LOGS, LOGS_PREFIX, LogTopic, SKIPPED_HEADER, TIME_HEADER, TRUNCATED_HEADER,
};
use anstyle::{AnsiColor, Style};
use anyhow::{Context as _, bail};
use clap::Args;

use crate::tail::print_until_stopped;

/// The number of lines that are printed if neither `--since` nor `--tail` is given.
const TAIL_DEFAULT: usize = 100;

/// The most lines that a broker returns in one response.
const PAGE_LINES: usize = 1000;

/// The most names that an error suggests.
const SIMILAR_NAMES_MAX: usize = 8;

/// How often new lines are requested.
const FOLLOW_INTERVAL: Duration = Duration::from_millis(300);

const EXAMPLES: &str = "\
Examples:
  aklight logs web                                 its last 100 lines, even if it was removed
  aklight logs web db --since 1h --grep timeout -f
  aklight logs --host nas -i --grep 'error|panic' --exclude healthcheck";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct LogsArgs {
    /// Containers, services of OpenTelemetry, or patterns below $logs/; all by default
    #[arg(value_name = "NAME", num_args = 0..=8)]
    names: Vec<String>,
    /// Only the containers of this host
    #[arg(long)]
    host: Option<String>,
    /// Begin at a time (2026-12-17T22:00, 22:00), or this long ago (2h)
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    since: Option<u64>,
    /// End at a time, or this long ago
    #[arg(long, value_name = "TIME", value_parser = parse_end, conflicts_with = "follow")]
    until: Option<EndTime>,
    /// Only the last N lines; 100 unless --since is given
    #[arg(long, short = 'n', value_name = "N", value_parser = clap::value_parser!(u32).range(..=1_000_000))]
    tail: Option<u32>,
    /// Only lines that match this regular expression
    #[arg(long, value_name = "REGEX", allow_hyphen_values = true)]
    grep: Option<String>,
    /// Only lines that contain this text
    #[arg(long, value_name = "TEXT", allow_hyphen_values = true)]
    contains: Option<String>,
    /// No lines that match this regular expression
    #[arg(long, value_name = "REGEX", allow_hyphen_values = true)]
    exclude: Option<String>,
    /// Ignore case in --grep, --contains and --exclude
    #[arg(long, short)]
    ignore_case: bool,
    /// Keep printing new lines
    #[arg(long, short)]
    follow: bool,
    /// Print only the text of each line, without its time and its container
    #[arg(long)]
    no_prefix: bool,
    #[command(flatten)]
    admin: AdminArgs,
}

impl LogsArgs {
    /// Returns the patterns of the topics that a name may stand for.
    fn patterns_of(&self, name: &str) -> anyhow::Result<Vec<String>> {
        if name.starts_with(LOGS_PREFIX) {
            Pattern::new(name).with_context(|| format!("{name} is not a pattern"))?;
            return Ok(vec![name.to_owned()]);
        }

        let mut patterns = Vec::new();
        if !name.contains('/') {
            let container = LogTopic::Container {
                host: self.host.as_deref().unwrap_or("+"),
                container: name,
                stream: "+",
            };
            patterns.push(container.to_string());
        }
        if self.host.is_none() {
            // Other shippers choose their own topics, and are shown by these.
            let topic = format!("{LOGS_PREFIX}{name}");
            if name.contains('/') && Pattern::new(&topic).is_ok() {
                patterns.push(topic);
            }

            let metrics_topic = series::source_topic(name, "");
            let levels = series::source(&metrics_topic).unwrap_or_default();
            let service = levels.split('/').next().unwrap_or_default();
            patterns.push(
                LogTopic::Otlp {
                    service,
                    instance: "+",
                }
                .to_string(),
            );
        }
        if patterns.is_empty() {
            bail!("{name} is not the name of a container");
        }
        Ok(patterns)
    }

    fn search_options(&self) -> anyhow::Result<SearchOptions> {
        let mut patterns = Vec::new();
        for name in &self.names {
            patterns.extend(self.patterns_of(name)?);
        }
        if patterns.is_empty() {
            patterns = match self.host {
                Some(_) => self.patterns_of("+")?,
                None => vec![ALL_LOGS.to_owned()],
            };
        }

        let from_ms = self.since.unwrap_or_default();
        let to_ms = self
            .until
            .map(|until| until.after(from_ms).context("--until is before --since"));
        Ok(SearchOptions {
            patterns,
            filter: RecordFilter {
                contains: self.contains.clone(),
                regex: self.grep.clone(),
                exclude: self.exclude.clone(),
                ignore_case: self.ignore_case,
            },
            from_ms,
            to_ms: to_ms.transpose()?,
            order: SearchOrder::Oldest,
            limit: PAGE_LINES,
            cursor: None,
        })
    }
}

pub fn run(args: &LogsArgs) -> anyhow::Result<ExitCode> {
    print_until_stopped(async {
        let mut printer = LogPrinter {
            args,
            http: args.admin.http.any_broker(),
            output: Output::new(&args.admin.output),
            options: args.search_options()?,
        };
        printer.check_names().await?;

        let tail = args.tail.map(|count| count as usize);
        let mut cursor = match tail.or(args.since.is_none().then_some(TAIL_DEFAULT)) {
            Some(count) => printer.print_newest(count).await?,
            None => printer.print_from(SearchCursor::default()).await?,
        };
        if args.follow {
            printer.follow(&mut cursor).await?;
        }
        Ok(EXIT_SUCCESS)
    })
}

struct LogPrinter<'a> {
    args: &'a LogsArgs,
    http: HttpSession,
    output: Output,
    options: SearchOptions,
}

impl LogPrinter<'_> {
    async fn search(&mut self, options: &SearchOptions) -> anyhow::Result<SearchPage> {
        let page = self.http.query(|admin| admin.search(options)).await?;
        if page.progress.gaps {
            anstream::eprintln!(
                "warning: some lines are missing, because they were deleted or are corrupt"
            );
        }
        Ok(page)
    }

    /// Fails if a name or the host has no lines at all, because empty output would look like a search without result.
    async fn check_names(&mut self) -> anyhow::Result<()> {
        if let Some(host) = &self.args.host
            && !self.has_lines("+").await?
        {
            self.report_no_lines(format!(
                "no lines of the host {host} are stored. `aklight containers` lists the hosts that have containers"
            ))?;
        }
        for name in &self.args.names {
            if self.has_lines(name).await? {
                continue;
            }
            let similar = self.similar_names(name).await?;
            let hint = if similar.is_empty() {
                "`aklight containers` lists the names of containers; those with the label aklight.logs=false have no lines".to_owned()
            } else {
                format!("These containers have lines: {}", similar.join(", "))
            };
            self.report_no_lines(format!("no lines of {name} are stored. {hint}"))?;
        }
        Ok(())
    }

    async fn has_lines(&mut self, name: &str) -> anyhow::Result<bool> {
        let options = SearchOptions {
            patterns: self.args.patterns_of(name)?,
            limit: 1,
            ..SearchOptions::default()
        };
        Ok(!self.search(&options).await?.progress.tail.0.is_empty())
    }

    /// Returns containers whose names contain a text, such as the name of their Compose project or service.
    async fn similar_names(&mut self, text: &str) -> anyhow::Result<Vec<String>> {
        let pattern = LogTopic::Container {
            host: self.args.host.as_deref().unwrap_or("+"),
            container: "+",
            stream: "+",
        };
        let pattern = pattern.to_string();
        let latest = self
            .http
            .query(|admin| admin.latest_records(&pattern))
            .await?;

        let mut names = BTreeSet::new();
        for record in &latest.records {
            if let Some(LogTopic::Container { container, .. }) = LogTopic::parse(&record.topic)
                && container.contains(text.trim_matches('*'))
            {
                names.insert(printable(container));
            }
        }
        Ok(names.into_iter().take(SIMILAR_NAMES_MAX).collect())
    }

    fn report_no_lines(&self, text: String) -> anyhow::Result<()> {
        if !self.args.follow {
            bail!(text);
        }
        anstream::eprintln!("warning: {}", printable(text));
        Ok(())
    }

    /// Prints the newest lines. Returns the cursor of those that follow.
    async fn print_newest(&mut self, count: usize) -> anyhow::Result<SearchCursor> {
        let mut options = SearchOptions {
            order: SearchOrder::Newest,
            ..self.options.clone()
        };
        let mut lines = Vec::new();
        let mut tail = None;
        loop {
            options.limit = (count - lines.len()).clamp(1, PAGE_LINES);
            let page = self.search(&options).await?;
            lines.extend(page.records);
            tail.get_or_insert(page.progress.tail);
            options.cursor = page.progress.next;
            if options.cursor.is_none() || lines.len() >= count {
                break;
            }
        }

        lines.truncate(count);
        lines.reverse();
        self.print(lines)?;
        Ok(tail.unwrap_or_default())
    }

    /// Prints one page of lines from a cursor on, and moves the cursor. Returns whether more lines may follow.
    async fn print_page(&mut self, cursor: &mut SearchCursor) -> anyhow::Result<bool> {
        let options = SearchOptions {
            cursor: Some(cursor.clone()),
            ..self.options.clone()
        };
        let page = self.search(&options).await?;
        self.print(page.records)?;
        *cursor = page.progress.tail;
        Ok(page.progress.next.is_some())
    }

    /// Prints all lines from a cursor on. Returns the cursor of those that follow.
    async fn print_from(&mut self, mut cursor: SearchCursor) -> anyhow::Result<SearchCursor> {
        while self.print_page(&mut cursor).await? {}
        Ok(cursor)
    }

    /// Prints new lines forever. It waits for a broker that is away, and then misses no line.
    async fn follow(&mut self, cursor: &mut SearchCursor) -> anyhow::Result<()> {
        let mut has_failed = false;
        loop {
            match self.print_page(cursor).await {
                Ok(has_more) => {
                    has_failed = false;
                    if has_more {
                        continue;
                    }
                }
                Err(error) if is_login_error(&error) || !error.chain().any(is_temporary) => {
                    return Err(error);
                }
                Err(error) => {
                    if !std::mem::replace(&mut has_failed, true) {
                        anstream::eprintln!(
                            "warning: {}; still trying",
                            printable(format!("{error:#}"))
                        );
                    }
                }
            }
            tokio::time::sleep(FOLLOW_INTERVAL).await;
        }
    }

    /// Prints lines that are in the order of their arrival. The containers send theirs in batches, so they are sorted.
    fn print(&mut self, mut lines: Vec<RecordView>) -> anyhow::Result<()> {
        lines.sort_by_cached_key(|line| {
            let printed_ns =
                header(line, TIME_HEADER).and_then(|digits| digits.parse::<u64>().ok());
            (line.time, printed_ns)
        });
        for line in &lines {
            let text = match self.output.format() {
                Format::Json => serde_json::to_string(line)?,
                Format::Table => format_line(line, self.args.no_prefix),
            };
            self.output.line(&text)?;
        }
        Ok(())
    }
}

fn is_temporary(error: &(dyn std::error::Error + 'static)) -> bool {
    error
        .downcast_ref::<aklight_client::ClientError>()
        .is_some_and(aklight_client::ClientError::is_retryable)
}

fn header<'a>(line: &'a RecordView, name: &str) -> Option<&'a str> {
    let headers = line.other.get("headers")?.as_array()?;
    headers.iter().find(|pair| pair[0] == name)?[1].as_str()
}

/// Returns a line for a terminal. If it has line breaks, the further lines are indented, so that they cannot pass for
/// those of another container.
fn format_line(line: &RecordView, no_prefix: bool) -> String {
    // Shippers such as rsyslog end each record with a line break.
    let parts = line
        .payload
        .as_str()
        .unwrap_or_default()
        .split_terminator('\n');
    let parts: Vec<_> = parts.map(without_escape_sequences).collect();
    let mut text = parts.join("\n    ");
    if let Some(bytes) = header(line, TRUNCATED_HEADER) {
        text += &format!(" [{} more bytes were not stored]", printable(bytes));
    }
    if header(line, SKIPPED_HEADER).is_some() {
        text = format!("[aklight: {text}]");
    }
    if no_prefix {
        return text;
    }

    let name = |level| printable(unescape(level));
    let source = match LogTopic::parse(&line.topic) {
        Some(LogTopic::Container {
            host, container, ..
        }) => format!("{}@{}", name(container), name(host)),
        Some(LogTopic::Otlp { service, .. }) => name(service),
        None => printable(line.topic.trim_start_matches(LOGS_PREFIX)),
    };
    let time = format_local_time(line.time).unwrap_or_default();
    let style = Style::new().fg_color(Some(AnsiColor::Cyan.into()));
    format!(
        "{time}.{:03}  {style}{source}{style:#}  {text}",
        line.time % 1000
    )
}
