//! Logging to stderr, one line per event, in the same format for every process of AKLight.
//!
//! A line holds the time (RFC 3339, UTC), the level, the module, the text and then `key=value` pairs. With
//! `--log-format json` it is one JSON object with the same parts. A level such as `debug` applies only to AKLight's own
//! modules. Libraries are limited to warnings and errors. openraft is limited to errors, because it writes too many
//! lines at the other levels. To choose levels for single modules, use directives: `--log-level info,openraft=debug`.
//!
//! The level is taken from `--log-level`, which can also be set in the environment or in the
//! configuration file. If that option is not set, `RUST_LOG` is used. The default is `info` for services
//! and `warn` for commands that print a result.
//!
//! Invariant: [`LogArgs::init`] starts no thread, because the producer forks after it. Log files and their rotation are
//! not supported, because service managers and container engines handle them better.

mod repeats;

use std::borrow::Cow;
use std::fmt;
use std::io::{self, IsTerminal, Write};

use aklight_common::clock::{Clock, SystemClock};
use aklight_common::text::is_control_char;
use clap::ValueEnum;
use parking_lot::Mutex;
use repeats::RepeatLimiter;
use tracing::{Level, Metadata};
use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::fmt::MakeWriter;
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::time::FormatTime;
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::util::SubscriberInitExt as _;

use crate::settings;

/// The format of log lines.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, ValueEnum)]
pub enum LogFormat {
    /// Human-readable: one plain line per event.
    #[default]
    Text,
    /// Machine-readable: one JSON object per line.
    Json,
}

/// The logging flags, which every command shares. Flatten them into the arguments of the root command: they are global,
/// so every subcommand accepts them.
#[derive(Debug, Clone, Default, clap::Args)]
pub struct LogArgs {
    /// How much to log: off, error, warn, info, debug, or directives such as
    /// info,openraft=debug [default: RUST_LOG, else info, or warn for a client]
    #[arg(long, value_name = "LEVEL", env = "AKLIGHT_LOG_LEVEL", value_parser = check_level,
          global = true, help_heading = "Common options")]
    pub log_level: Option<String>,
    /// The format of log lines
    #[arg(long, value_name = "FORMAT", env = "AKLIGHT_LOG_FORMAT", value_enum,
          default_value_t = LogFormat::Text, global = true, help_heading = "Common options")]
    pub log_format: LogFormat,
}

impl LogArgs {
    /// Sends this process's events to stderr from now on. Does nothing if this was already done. Also logs it if
    /// the program is not optimized.
    pub fn init(&self) {
        self.init_with_default("info");

        if env!("OPT_LEVEL") == "0" {
            tracing::info!(
                "this is an unoptimized build, which is meant for a trial: for daily use, build with \
                 `cargo build --release`, or with AKLIGHT_BUILD_PROFILE=release in Compose"
            );
        }
    }

    /// Sets up logging for commands that print a result. Unless a level is given, only warnings and errors are
    /// logged.
    pub fn init_quiet(&self) {
        self.init_with_default("warn");
    }

    fn init_with_default(&self, default: &str) {
        let level = self.log_level.clone().or_else(settings::rust_log);
        // The value of `--log-level` was already checked, but `RUST_LOG` may hold directives that only other
        // programs understand. If the directives cannot be parsed, the level `info` is used.
        let filter: Targets = to_directives(level.as_deref().unwrap_or(default))
            .parse()
            .unwrap_or_else(|_| Targets::new().with_default(LevelFilter::INFO));
        let builder = tracing_subscriber::fmt()
            .with_max_level(LevelFilter::TRACE)
            .with_writer(LogOutput {
                repeats: Mutex::new(RepeatLimiter::new()),
                clock: SystemClock::new(),
            })
            // Failures to write a log line are not reported. The report would go to stderr too, and would end the
            // process if stderr is closed.
            .log_internal_errors(false)
            .with_timer(UtcTimer(SystemClock::new()));

        // An error means that logging is already set up. The first setup stays.
        let result = match self.log_format {
            LogFormat::Json => builder
                .json()
                .flatten_event(true)
                .finish()
                .with(filter)
                .try_init(),
            LogFormat::Text => {
                let colour = std::io::stderr().is_terminal() && !settings::no_color();
                builder.with_ansi(colour).finish().with(filter).try_init()
            }
        };
        if result.is_ok() {
            for warning in settings::secret_warnings() {
                tracing::warn!("{warning}");
            }
        }
    }
}

/// Standard error, with one line per event. Line breaks inside an event, such as in the name of a client or in a label,
/// are escaped.
struct LogOutput {
    repeats: Mutex<RepeatLimiter>,
    clock: SystemClock,
}

struct LineWriter<'a> {
    output: &'a LogOutput,
    module: String,
    is_problem: bool,
}

impl<'a> MakeWriter<'a> for LogOutput {
    type Writer = LineWriter<'a>;

    fn make_writer(&'a self) -> LineWriter<'a> {
        LineWriter {
            output: self,
            module: String::new(),
            is_problem: false,
        }
    }

    fn make_writer_for(&'a self, event: &Metadata<'_>) -> LineWriter<'a> {
        LineWriter {
            output: self,
            module: event.target().to_owned(),
            is_problem: *event.level() <= Level::WARN,
        }
    }
}

impl Write for LineWriter<'_> {
    /// Writes one event. The caller always passes a whole event.
    fn write(&mut self, event: &[u8]) -> io::Result<usize> {
        let text = String::from_utf8_lossy(event);
        let line = escape_line_breaks(&text);
        let now_ms = self.output.clock.monotonic_ms();
        let lines = self
            .output
            .repeats
            .lock()
            .filter(&line, &self.module, self.is_problem, now_ms);
        io::stderr().write_all(lines.as_bytes())?;
        Ok(event.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        io::stderr().flush()
    }
}

/// Escapes the line breaks inside an event, but keeps the final newline. The ESC character is kept too,
/// because `tracing_subscriber` uses it for colours. This is safe because `tracing_subscriber` has
/// already replaced any ESC in the logged text.
fn escape_line_breaks(event: &str) -> Cow<'_, str> {
    let (line, end) = event
        .strip_suffix('\n')
        .map_or((event, ""), |line| (line, "\n"));
    let needs_escape = |c: char| is_control_char(c) && c != '\u{1b}';
    if !line.contains(needs_escape) {
        return Cow::Borrowed(event);
    }

    let escape = |c: char| {
        if needs_escape(c) {
            c.escape_default().to_string()
        } else {
            c.to_string()
        }
    };
    Cow::Owned(line.chars().map(escape).collect::<String>() + end)
}

/// Converts the log level setting into `tracing` filter directives. A single level such as `debug` applies only to
/// AKLight's own modules. openraft is limited to errors, because it logs a warning for every failed heartbeat, ten
/// times a second while a broker is unreachable. AKLight's own modules log an unreachable broker only once. rustls is
/// also limited to errors, because any client could fill the log with its warnings about malformed handshakes.
fn to_directives(filter: &str) -> String {
    match filter.parse::<LevelFilter>() {
        Ok(level) if level >= LevelFilter::WARN => {
            // These two modules log each call that is under way when a partition is deleted. The caller gets the error
            // too.
            format!(
                "warn,openraft=error,openraft::raft::raft_inner=off,openraft::raft::stream_append=off,\
                 rustls=error,aklight={level}"
            )
        }
        _ => filter.to_owned(),
    }
}

/// Checks a level or a list of directives. A single word must be a level. Otherwise a typo such as `deubg` would
/// silently be taken for the name of a module.
fn check_level(text: &str) -> Result<String, String> {
    let is_valid = text.split(',').all(|directive| {
        let directive = directive.trim();
        (!directive.is_empty() && directive.parse::<LevelFilter>().is_ok())
            || (directive.contains('=') && directive.parse::<Targets>().is_ok())
    });
    if is_valid {
        return Ok(text.to_owned());
    }

    Err(
        "write off, error, warn, info, debug or trace, or directives such as \
         info,openraft=debug"
            .to_owned(),
    )
}

/// Writes the time of an event in RFC 3339 and UTC, to the microsecond.
struct UtcTimer(SystemClock);

impl FormatTime for UtcTimer {
    fn format_time(&self, writer: &mut Writer<'_>) -> fmt::Result {
        let us = i64::try_from(self.0.wall_us()).unwrap_or(i64::MAX);
        let timestamp = jiff::Timestamp::from_microsecond(us).map_err(|_| fmt::Error)?;
        write!(writer, "{timestamp:.6}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_plain_level_applies_to_our_own_modules() {
        assert_eq!(
            to_directives("debug"),
            "warn,openraft=error,openraft::raft::raft_inner=off,openraft::raft::stream_append=off,\
             rustls=error,aklight=debug"
        );
        assert_eq!(to_directives("error"), "error");
        assert_eq!(to_directives("info,openraft=debug"), "info,openraft=debug");
    }

    #[test]
    fn an_invalid_level_is_rejected() {
        for valid in ["off", "WARN", "info,openraft=debug", "aklight_broker=trace"] {
            check_level(valid).expect(valid);
        }
        for bad in ["", "deubg", "info,loud", "x=loud"] {
            assert!(check_level(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn an_event_is_always_one_line() {
        assert_eq!(
            escape_line_breaks("at\u{1b}[2m INFO\u{1b}[0m x\n"),
            "at\u{1b}[2m INFO\u{1b}[0m x\n"
        );
        assert_eq!(
            escape_line_breaks("x\r\n*** THRESHOLD\n"),
            "x\\r\\n*** THRESHOLD\n"
        );
    }

    #[test]
    fn a_timestamp_is_rfc_3339_in_utc() {
        let mut text = String::new();
        UtcTimer(SystemClock::new())
            .format_time(&mut Writer::new(&mut text))
            .expect("written");
        assert!(
            text.ends_with('Z') && text.len() == "2026-01-01T00:00:00.000000Z".len(),
            "{text}"
        );
    }
}
