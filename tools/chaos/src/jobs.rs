//! `aklight-chaos --jobs`: kills brokers, jobs servers and workers in random order while four clients run queries.
//!
//! A client runs `aklight sql` and `aklight job run` alternately, as a user would. The output of a query is compared
//! with the expected result at once. Each job writes to its client's topic. At the end, that topic must hold each
//! result row of the client's jobs exactly once, and no other rows. A query or job during which two servers were killed
//! fails, and the client retries it.

use std::cell::Cell;
use std::fs;
use std::ops::Range;
use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use aklight_app::settings::EXIT_SUCCESS;
use aklight_client::{ClientConfig, ConnectionPool};
use aklight_common::Pattern;
use aklight_protocol::jobs::JobStatus;
use anyhow::{Context, anyhow, ensure};
use futures_util::future::try_join_all;
use rand::rngs::SmallRng;
use rand::seq::index;
use rand::{RngExt, SeedableRng};
use tokio::time::{sleep, timeout};

use super::brokers::TestBroker;
use super::process::{ChildProcess, POLL_INTERVAL};
use super::sales::{self, Sales};
use super::{ChaosRun, STARTUP_TIMEOUT, ShutdownSignals};

const CLIENTS: [&str; 4] = ["ada", "bob", "cy", "di"];

/// `KILL_INTERVAL_MS` is how long all processes run before the next kill. `DOWNTIME_MS` is how long a killed process
/// stays down.
const KILL_INTERVAL_MS: Range<u64> = 1_000..5_000;
const DOWNTIME_MS: Range<u64> = 0..3_000;

/// The time after which a command counts as hung. A command needs less than a minute, even if several kills interrupt
/// it.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(180);

/// The state that is shared by the clients and by the task that kills processes.
struct JobsTest<'a> {
    chaos: &'a ChaosRun,
    dir: &'a Path,
    /// The flags by which a command finds the brokers and `aklight-jobs`.
    flags: [String; 2],
    pool: ConnectionPool,
    sales: Sales,
    is_stopping: Cell<bool>,
    kills: Cell<u64>,
    results: Cell<u64>,
    longest_ms: Cell<u64>,
}

/// Runs the test. Returns the exit code, and whether no error was found.
pub async fn run(
    chaos: &ChaosRun,
    dir: &Path,
    brokers: Vec<TestBroker>,
    program: &Path,
    mut rng: SmallRng,
) -> anyhow::Result<(ExitCode, bool)> {
    let addresses: Vec<_> = brokers
        .iter()
        .map(|broker| broker.line_address.to_string())
        .collect();
    let list = addresses.join(",");
    let mut processes: Vec<_> = brokers.into_iter().map(|broker| broker.process).collect();
    processes.iter_mut().try_for_each(ChildProcess::start)?;
    chaos
        .wait_until_serving(&addresses, STARTUP_TIMEOUT)
        .await
        .map_err(|reason| anyhow!(reason))?;

    let run = JobsTest {
        chaos,
        dir,
        flags: [
            format!("--brokers={list}"),
            format!("--jobs-program={}", program.display()),
        ],
        pool: ConnectionPool::new(ClientConfig::new(addresses, "chaos")),
        sales: Sales::new(&mut rng),
        is_stopping: Cell::default(),
        kills: Cell::default(),
        results: Cell::default(),
        longest_ms: Cell::default(),
    };

    processes.extend(services(dir, program, &list));
    let mut problems = Vec::new();
    let exit = run.test(&mut processes, rng).await.unwrap_or_else(|error| {
        problems.push(format!("{error:#}"));
        EXIT_SUCCESS
    });
    problems.extend(processes.iter().flat_map(ChildProcess::panics));

    let timeline = &chaos.timeline;
    let longest_s = run.longest_ms.get() as f64 / 1000.0;
    timeline.line(&format!("\nkills        {}", run.kills.get()));
    timeline.line(&format!(
        "results      {}, the slowest in {longest_s:.1} s",
        run.results.get()
    ));
    for problem in &problems {
        timeline.line(&format!("error        {problem}"));
    }
    if !problems.is_empty() {
        return Ok((ExitCode::FAILURE, false));
    }
    timeline.line("every result was correct and was delivered once, to the right client");
    Ok((ExitCode::from(exit), true))
}

/// Prepares the `aklight-jobs` processes of the test, two servers and two workers, without starting them.
fn services(dir: &Path, program: &Path, brokers: &str) -> Vec<ChildProcess> {
    let work = format!("--work-dir={}", dir.join("work").display());
    let server = ["server", "--listen=127.0.0.1:0", "--brokers", brokers];
    let worker = ["worker", "--slots=1", &work, "--join", brokers];
    let service = |(number, role_args): (u8, &[&str])| {
        let name = format!("{}{number}", role_args[0]);
        let args = role_args
            .iter()
            .map(|&arg| arg.to_owned())
            .chain([format!("--id={name}")])
            .collect();
        ChildProcess::new(dir, name, Some(program.to_owned()), args)
    };
    [(1, &server[..]), (2, &server), (1, &worker), (2, &worker)]
        .map(service)
        .into()
}

impl JobsTest<'_> {
    /// Stores the test data, runs the clients while processes are killed, and checks the results. Returns the exit
    /// code, or the first problem as an error.
    async fn test(&self, processes: &mut [ChildProcess], mut rng: SmallRng) -> anyhow::Result<u8> {
        let mut signals = ShutdownSignals::new()?;
        let payloads = self.sales.payloads();
        let payloads: Vec<_> = payloads.iter().map(String::as_bytes).collect();
        self.pool
            .produce_once("chaos", 1, sales::TOPIC, b"", &payloads)
            .await?;
        self.command("table", &["sql", &Sales::definition()])
            .await?;
        processes.iter_mut().try_for_each(ChildProcess::start)?;
        self.chaos.timeline.event(&format!(
            "{} sales are stored; the clients begin",
            payloads.len()
        ));

        let clients = CLIENTS.map(|name| self.client(name, SmallRng::from_rng(&mut rng)));
        let killer = async {
            let exit = tokio::select! {
                Err(error) = self.kill_random_processes(processes, &mut rng) => return Err(error),
                () = sleep(Duration::from_millis(self.chaos.duration_ms)) => EXIT_SUCCESS,
                exit = signals.next() => exit,
            };
            self.is_stopping.set(true);
            self.chaos.timeline.event("waiting for the last results");
            processes.iter_mut().try_for_each(ChildProcess::start)?;
            Ok(exit)
        };
        let (published, exit) = tokio::try_join!(try_join_all(clients), killer)?;
        for (name, expected) in CLIENTS.iter().zip(published) {
            let records = self.pool.fetch_all(&Pattern::new(&topic(name))?).await?;
            let rows = records
                .iter()
                .map(|record| String::from_utf8_lossy(&record.payload).into_owned());
            compare(rows.collect(), expected)
                .with_context(|| format!("the topic {}", topic(name)))?;
        }
        Ok(exit)
    }

    /// Kills one or two processes and restarts them, in a loop.
    async fn kill_random_processes(
        &self,
        processes: &mut [ChildProcess],
        rng: &mut SmallRng,
    ) -> anyhow::Result<()> {
        loop {
            sleep(Duration::from_millis(rng.random_range(KILL_INTERVAL_MS))).await;
            processes
                .iter_mut()
                .try_for_each(ChildProcess::check)
                .map_err(|reason| anyhow!(reason))?;

            let count = rng.random_range(1..=2);
            for victim in index::sample(rng, processes.len(), count) {
                self.chaos
                    .timeline
                    .event(&format!("kill -9    {}", processes[victim].name));
                processes[victim].kill();
                self.kills.update(|kills| kills + 1);
            }
            sleep(Duration::from_millis(rng.random_range(DOWNTIME_MS))).await;
            processes.iter_mut().try_for_each(ChildProcess::start)?;
        }
    }

    /// Runs queries and jobs until the test ends. Returns the rows that the client's topic must hold.
    async fn client(&self, name: &str, mut rng: SmallRng) -> anyhow::Result<Vec<String>> {
        let mut published = Vec::new();
        let file = self.dir.join(format!("{name}.toml"));
        for number in (1_u64..).take_while(|_| !self.is_stopping.get()) {
            let query = self
                .sales
                .random_query(&format!("{name}-{number}"), &mut rng);
            let sql = &query.sql;
            let start_ms = self.chaos.clock.monotonic_ms();
            if number % 2 == 1 {
                let output = self
                    .run_with_retry(name, &["sql", sql], &["sql", sql])
                    .await?;
                let rows = output.lines().skip(1).map(str::to_owned).collect();
                compare(rows, query.expected).with_context(|| format!("the result of {sql}"))?;
            } else {
                fs::write(
                    &file,
                    format!("sql = {sql:?}\ninto = {:?}\nformat = 'csv'", topic(name)),
                )?;
                let file = file.to_string_lossy();
                self.run_with_retry(name, &["job", "run", &file], &["job", "retry", &file])
                    .await?;
                published.extend(query.expected);
            }

            self.results.update(|results| results + 1);
            self.longest_ms
                .update(|ms| ms.max(self.chaos.clock.monotonic_ms() - start_ms));
        }
        Ok(published)
    }

    /// Runs the command `first`, and then `retry` for as long as the job fails because its servers were killed.
    async fn run_with_retry(
        &self,
        name: &str,
        first: &[&str],
        retry: &[&str],
    ) -> anyhow::Result<String> {
        let mut result = self.command(name, first).await;
        while result
            .as_ref()
            .is_err_and(|error| error.to_string().contains(JobStatus::SERVERS_DIED))
        {
            self.chaos.timeline.event(&format!(
                "{name} repeats a run during which two servers died"
            ));
            result = self.command(name, retry).await;
        }
        result
    }

    /// Runs `aklight` with these arguments, and returns its output. The output is also kept in the file `NAME.log`.
    async fn command(&self, name: &str, args: &[&str]) -> anyhow::Result<String> {
        let full_args = args
            .iter()
            .map(|&arg| arg.to_owned())
            .chain(self.flags.clone())
            .collect();
        let mut process = ChildProcess::new(self.dir, name.to_owned(), None, full_args);
        fs::write(&process.log_path, "")?;
        process.start()?;

        let ended = async {
            loop {
                match process.try_exit_status() {
                    Some(status) => return status,
                    None => sleep(POLL_INTERVAL).await,
                }
            }
        };
        let command = format!("aklight {}", args.join(" "));
        let status = timeout(COMMAND_TIMEOUT, ended).await;
        let status =
            status.map_err(|_| anyhow!("{command} has not ended after {COMMAND_TIMEOUT:?}"))?;
        let output = fs::read_to_string(&process.log_path)?;
        ensure!(status.success(), "{command} has failed: {}", output.trim());
        Ok(output)
    }
}

fn topic(client: &str) -> String {
    format!("chaos/answers/{client}")
}

/// Fails unless both lists hold the same rows, in any order. Duplicates count.
fn compare(mut actual: Vec<String>, mut expected: Vec<String>) -> anyhow::Result<()> {
    actual.sort();
    expected.sort();
    let common_len = actual
        .iter()
        .zip(&expected)
        .take_while(|(actual, expected)| actual == expected)
        .count();
    let row = |rows: &[String]| {
        rows.get(common_len)
            .cloned()
            .unwrap_or_else(|| "no row".to_owned())
    };
    let actual_len = actual.len();
    let expected_len = expected.len();
    ensure!(
        actual == expected,
        "{actual_len} rows for {expected_len}, and {} instead of {}",
        row(&actual),
        row(&expected)
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_duplicate_or_foreign_row_is_reported() {
        let rows = |text: &str| text.split(' ').map(str::to_owned).collect();
        let outcome =
            |actual| compare(rows(actual), rows("a b")).map_err(|error| error.to_string());
        assert_eq!(outcome("b a"), Ok(()));
        assert_eq!(
            outcome("a"),
            Err("1 rows for 2, and no row instead of b".to_owned())
        );
        assert_eq!(
            outcome("a b a"),
            Err("3 rows for 2, and a instead of b".to_owned())
        );
        assert_eq!(
            outcome("a c"),
            Err("2 rows for 2, and c instead of b".to_owned())
        );
    }
}
