//! `aklight top`: shows every host and container live in a terminal.
//!
//! ```text
//! responses (`requests`) ─┬─► event_loop ─► app: model, page, filter, order ─► draw
//! keys, signals, time ────┘
//! ```
//!
//! These modules do no I/O: `record` (reads payloads), `series`, `container`, `alert`, `snapshots` and `model` (the
//! monitored state), `rows` (which containers are listed, and in which order), `metrics`, `detail`, `schedule` and
//! `app` (the selection, what keys do, and what is requested when), `draw` (at most ten frames a second). These modules
//! do I/O: `requests`, `screen` (the terminal) and `event_loop`.
//!
//! The program polls the HTTP routes that the web UI uses, and only for what the current page shows. The broker derives
//! the state of hosts and containers (`/api/overview`), so the two cannot disagree. The line protocol is used only for
//! the pages of the cluster and of the jobs. The mouse is not supported, and nothing is stored in files.

mod alert;
mod app;
mod container;
mod detail;
mod draw;
mod event_loop;
mod metrics;
mod model;
mod once;
mod record;
mod requests;
mod rows;
mod schedule;
mod screen;
mod series;
mod snapshots;

#[cfg(test)]
mod tests;

use std::io::{IsTerminal, stdin, stdout};
use std::ops::RangeInclusive;
use std::process::ExitCode;
use std::time::Duration;

use aklight_app::settings::{EXIT_SUCCESS, EXIT_USAGE, no_color};
use aklight_cli_support::connect::block_on;
use aklight_cli_support::http::HttpArgs;
use aklight_cli_support::output::OutputArgs;
use aklight_common::clock::{Clock, SystemClock};
use app::App;
use clap::Args;
use draw::Theme;
use nix::unistd::{Uid, User, gethostname};
use requests::{BrokerResponse, RequestSender};
use rows::RowFilter;

/// The shortest and the longest update interval that the user can choose.
const INTERVAL_RANGE: RangeInclusive<Duration> =
    Duration::from_millis(100)..=Duration::from_secs(60);

/// The arguments of `aklight top`.
#[derive(Debug, Args)]
pub struct TopArgs {
    /// Begin with this filter: a part of a name, or a pattern with + and #
    #[arg(long = "match", value_name = "PATTERN", default_value = "", hide_default_value = true,
          value_parser = parse_filter)]
    filter: RowFilter,
    /// How often to update the screen, as in 500ms or 2s
    #[arg(long, default_value = "500ms", value_name = "DURATION", value_parser = parse_interval)]
    interval: Duration,
    /// Print the list once, as plain text or JSON, and exit
    #[arg(long)]
    once: bool,
    #[command(flatten)]
    http: HttpArgs,
    #[command(flatten)]
    output: OutputArgs,
}

impl TopArgs {
    /// Whether the program takes over the whole terminal.
    pub fn is_full_screen(&self) -> bool {
        !self.once
    }
}

fn parse_filter(text: &str) -> Result<RowFilter, String> {
    let filter = RowFilter::new(text);
    match filter.error() {
        Some(error) => Err(error.to_owned()),
        None => Ok(filter),
    }
}

fn parse_interval(text: &str) -> Result<Duration, String> {
    match humantime::parse_duration(text) {
        Ok(interval) if INTERVAL_RANGE.contains(&interval) => Ok(interval),
        Ok(_) => Err("must be from 100ms to 60s".to_owned()),
        Err(error) => Err(format!("{error}: write 500ms or 2s")),
    }
}

/// Shows the containers until the user ends the program, or prints them once.
pub fn run(args: &TopArgs) -> anyhow::Result<ExitCode> {
    let mut app = App::new(
        args.filter.clone(),
        current_user(),
        SystemClock::new().wall_ms(),
    );
    if args.once {
        block_on(once::print(app, &args.http, &args.output))?;
        return Ok(ExitCode::from(EXIT_SUCCESS));
    }
    if !stdout().is_terminal() || !stdin().is_terminal() {
        anstream::eprintln!(
            "aklight: top needs a terminal: `aklight top --once` prints the list for scripts, and \
             `aklight tail 'metrics/docker/#'` prints samples as they come"
        );
        return Ok(ExitCode::from(EXIT_USAGE));
    }

    screen::block_sigtstp()?;
    let exit_code = block_on(async {
        // If the address or the key is wrong, this request reports it before the screen is taken over.
        let admin = args.http.polling().into_client();
        let counts = admin.overview(0, 0).await?;
        app.on_response(BrokerResponse::Counts(
            admin.address().to_owned(),
            Box::new(counts),
        ));

        let requester = RequestSender::new(args.http.brokers.config().await?, admin);
        let theme = if no_color() {
            Theme::MONOCHROME
        } else {
            Theme::COLOURED
        };
        event_loop::run(app, theme, requester, args.interval).await
    })?;
    Ok(ExitCode::from(exit_code))
}

/// Returns the user's name, which is stored with each action on an alert.
fn current_user() -> String {
    let user = User::from_uid(Uid::current()).ok().flatten();
    let user = user.map_or_else(|| Uid::current().to_string(), |user| user.name);
    match gethostname() {
        Ok(host) => format!("{user}@{}", host.to_string_lossy()),
        Err(_) => user,
    }
}
