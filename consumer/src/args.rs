//! The command line options of the consumer.

use std::path::PathBuf;
use std::time::Duration;

use aklight_app::settings::state_dir;
use aklight_client::LoginArgs;
use aklight_common::Pattern;
use aklight_notify::ChannelArgs;
use aklight_notify::console::OutputFormat;
use aklight_notify::heartbeat::HeartbeatArgs;

/// The patterns of the topics that the consumer reads if the user names no others.
const DEFAULT_PATTERNS: &str = "metrics/docker/#,info/docker/#,events/docker/#,actions/alerts";

/// Subscribes to topics, evaluates alert rules, and sends notifications.
#[derive(Debug, Clone, clap::Args)]
pub struct ConsumerArgs {
    /// The brokers, separated by commas; the port is 7000 where none is given
    #[arg(
        long,
        env = "AKLIGHT_BROKERS",
        default_value = "127.0.0.1:7000",
        value_name = "HOST:PORT,…"
    )]
    pub brokers: String,
    /// The name of this consumer, under which its offsets and alerts are stored
    #[arg(
        long,
        env = "AKLIGHT_ID",
        default_value = "consumer1",
        value_name = "NAME"
    )]
    pub id: String,
    /// The topics to subscribe to: '+' stands for one level, '#' for all below. Topics that rules name are added,
    /// unless you change the default: then only the given topics are read, so that consumers can share the work.
    /// Without info/docker/#, rules in containers' labels are ignored; without events/docker/#, alerts do not say how a
    /// container ended; without actions/alerts, alerts cannot be acknowledged or silenced
    #[arg(
        long,
        env = "AKLIGHT_PATTERNS",
        default_value = DEFAULT_PATTERNS,
        value_delimiter = ',',
        value_name = "PATTERN,…"
    )]
    pub patterns: Vec<Pattern>,
    /// Whether to continue where the last run ended; otherwise begin with new records, and store no offsets or alerts
    #[arg(
        long,
        env = "AKLIGHT_PERSISTENT",
        default_value_t = true,
        action = clap::ArgAction::Set,
        value_name = "true|false"
    )]
    pub persistent: bool,
    /// A file of your rules, or a directory of such files, in addition to the built-in ones, which `aklight rules
    /// defaults` prints. A rule replaces the built-in rule of the same name. Rule files of Prometheus are accepted too.
    /// The files are read again on SIGHUP
    #[arg(long, env = "AKLIGHT_RULES", value_parser = parse_optional_path, value_name = "FILE")]
    pub rules: Option<PathBuf>,
    /// The directory of NAME.offsets, which holds the offsets and the alerts
    /// [default: offsets in /var/lib/aklight for root, in ~/.local/state/aklight for others]
    #[arg(long, env = "AKLIGHT_OFFSETS_DIR", default_value_os_t = state_dir().join("offsets"),
          hide_default_value = true, value_name = "DIR")]
    pub offsets_dir: PathBuf,
    /// How to print samples and alerts
    #[arg(long, short, env = "AKLIGHT_OUTPUT", value_enum, default_value_t = OutputFormat::Text)]
    pub output: OutputFormat,
    /// How long an alert waits for others, so that they are sent in one message
    #[arg(long, env = "AKLIGHT_GROUP_WAIT", default_value = "5s", value_parser = parse_group_wait, value_name = "DURATION")]
    pub group_wait: Duration,
    /// Print every sample, not only alerts
    #[arg(long, env = "AKLIGHT_SAMPLES", value_parser = clap::builder::FalseyValueParser::new(), action = clap::ArgAction::SetTrue)]
    pub samples: bool,
    /// How long no rule may be evaluated, for whatever reason, before every channel is notified; at least 10s
    #[arg(long, env = "AKLIGHT_WATCHDOG_TIMEOUT", default_value = WATCHDOG_TIMEOUT, value_parser = parse_watchdog_timeout, value_name = "DURATION")]
    pub watchdog_timeout: Duration,
    /// Report progress to the watchdog of `aklight serve` or `aklight up`, whose socket is standard input
    #[arg(long, hide = true)]
    pub supervised: bool,
    /// The outgoing heartbeat.
    #[command(flatten)]
    pub heartbeat: HeartbeatArgs,
    /// The key and the certificate authorities.
    #[command(flatten)]
    pub login: LoginArgs,
    /// The channels for messages.
    #[command(flatten)]
    pub channels: ChannelArgs,
}

/// The maximum of `--group-wait`. With a longer wait, users would be notified too late.
const GROUP_WAIT_MAX: Duration = Duration::from_secs(300);

fn parse_group_wait(text: &str) -> Result<Duration, String> {
    match humantime::parse_duration(text) {
        Ok(wait) if wait <= GROUP_WAIT_MAX => Ok(wait),
        Ok(_) => Err(format!(
            "must be at most {}",
            humantime::format_duration(GROUP_WAIT_MAX)
        )),
        Err(error) => Err(format!("{error}: write 5s or 1m")),
    }
}

/// The default timeout of the watchdog. It is longer than a restart or an election, and leaves a minute for delivery if
/// the notification is to arrive within three minutes.
const WATCHDOG_TIMEOUT: &str = "2m";

/// The shortest timeout of the watchdog. A system without samples shows progress only every 4 s.
const WATCHDOG_TIMEOUT_MIN: Duration = Duration::from_secs(10);

/// Parses the watchdog's timeout. An empty value, which Docker Compose files may pass, means the default.
fn parse_watchdog_timeout(text: &str) -> Result<Duration, String> {
    let text = if text.is_empty() {
        WATCHDOG_TIMEOUT
    } else {
        text
    };
    match humantime::parse_duration(text) {
        Ok(timeout) if timeout >= WATCHDOG_TIMEOUT_MIN => Ok(timeout),
        Ok(_) => Err(format!(
            "must be at least {}",
            humantime::format_duration(WATCHDOG_TIMEOUT_MIN)
        )),
        Err(error) => Err(format!("{error}: write 30s or 2m")),
    }
}

/// Parses a path that may be empty, because Docker Compose files may pass an empty value. The method `rules_file`
/// treats an empty path as no file.
#[expect(clippy::unnecessary_wraps, reason = "clap's parsers give a Result")]
fn parse_optional_path(text: &str) -> Result<PathBuf, !> {
    Ok(PathBuf::from(text))
}

impl ConsumerArgs {
    /// Whether the user chose topics other than the default ones. If so, the consumer subscribes only to the
    /// chosen topics, and does not add the topics of its rules.
    pub(crate) fn has_custom_patterns(&self) -> bool {
        !self
            .patterns
            .iter()
            .map(Pattern::as_str)
            .eq(DEFAULT_PATTERNS.split(','))
    }

    /// Returns the rules file, if the user named one.
    pub(crate) fn rules_file(&self) -> Option<&std::path::Path> {
        self.rules
            .as_deref()
            .filter(|path| !path.as_os_str().is_empty())
    }
}
