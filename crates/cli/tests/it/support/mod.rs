//! Helpers for tests that run `aklight`.

pub mod terminal;

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::sync::mpsc;

use aklight_client::ClientConfig;
use aklight_common::clock::{Clock as _, SystemClock};
pub use aklight_testkit::process::{RunningProcess, children, is_alive, send, wait_for_end};
pub use aklight_testkit::{BrokerProcess, LONG_TIMEOUT as TEST_TIMEOUT, free_port, free_ports};
use aklight_testkit::{PollResult, http, process, wait_within};
use tempfile::TempDir;

/// A broker with its own port and directory. Its data is in the subdirectory `data`.
pub struct TestBroker {
    pub process: BrokerProcess,
    pub port: u16,
    /// The flag `--brokers` that names this broker.
    pub brokers: String,
    pub dir: TempDir,
}

impl TestBroker {
    pub fn start() -> Self {
        let dir = temp_dir();
        let port = free_port();
        let process = BrokerProcess::start_on(port, &dir.path().join("data"), &[]);
        Self {
            process,
            port,
            brokers: format!("--brokers=127.0.0.1:{port}"),
            dir,
        }
    }

    /// Kills the broker with SIGKILL, and waits until it has ended.
    pub fn kill(&mut self) {
        RunningProcess::kill(&mut self.process);
    }

    /// Starts the broker again after it was killed.
    pub fn restart(&mut self) {
        self.process = BrokerProcess::start_on(self.port, &self.path("data"), &[]);
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    pub fn config(&self) -> ClientConfig {
        ClientConfig::new(vec![self.process.address.to_string()], "test")
    }

    /// Runs a command against this broker, like [`stdout_of`].
    pub fn cli(&self, args: &[&str]) -> String {
        stdout_of(&[args, &[self.brokers.as_str()]].concat())
    }
}

pub fn temp_dir() -> TempDir {
    tempfile::tempdir().expect("a directory")
}

/// Returns a command that runs `aklight` with `args`.
pub fn aklight(args: &[&str]) -> Command {
    let mut command = process::program("aklight");
    command.args(args);
    command
}

/// Returns a command that runs `aklight serve` on loopback, with its data in `dir`.
pub fn serve_command(dir: &Path, port: u16, flags: &[&str]) -> Command {
    let mut command = aklight(&[&["serve"], flags].concat());
    command
        .env("AKLIGHT_DIR", dir)
        .env("AKLIGHT_LISTEN", format!("127.0.0.1:{port}"));
    command.env("AKLIGHT_LISTEN_HTTP", format!("127.0.0.1:{}", port + 70));
    command
}

/// Runs the command until it ends.
pub fn run(args: &[&str]) -> Output {
    aklight(args).output().expect("ran")
}

/// Runs the command, which must succeed, and returns what it printed.
pub fn stdout_of(args: &[&str]) -> String {
    let output = run(args);
    assert!(
        output.status.success(),
        "{args:?}: {}",
        String::from_utf8_lossy(&output.stderr)
    );
    String::from_utf8(output.stdout).expect("text")
}

/// Like [`stdout_of`], and writes `input` to the command's standard input.
pub fn stdout_with_input(mut command: Command, input: &str) -> String {
    let mut child = command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .expect("started");
    let mut stdin = child.stdin.take().expect("piped");
    let stdout = child.stdout.take().expect("piped");
    let input = input.to_owned();

    // Each pipe has its own thread, because the input and the output may be longer than a pipe holds.
    let writer = std::thread::spawn(move || stdin.write_all(input.as_bytes()));
    let reader = std::thread::spawn(move || std::io::read_to_string(stdout));
    assert!(wait_for_end(&mut child).success(), "{command:?}");
    writer.join().expect("no panic").expect("written");
    reader.join().expect("no panic").expect("text")
}

/// Runs the command, which must fail with exit code 1, and returns its standard error.
#[track_caller]
pub fn error_of(args: &[&str]) -> String {
    let output = run(args);
    assert_eq!(output.status.code(), Some(1), "{args:?}: {output:?}");
    String::from_utf8_lossy(&output.stderr).into_owned()
}

/// Waits for at most [`TEST_TIMEOUT`], because these tests run several programs.
#[track_caller]
pub fn wait_until<P: PollResult>(what: &str, poll: impl FnMut() -> P) -> P::Value {
    wait_within(TEST_TIMEOUT, what, poll)
}

/// Sends an HTTP request, and waits at most [`TEST_TIMEOUT`] for the status and the body of the response.
pub fn try_http(address: SocketAddr, head: &str, body: &str) -> std::io::Result<(u16, String)> {
    http::try_http_within(TEST_TIMEOUT, address, head, body)
}

pub fn block_on<T>(future: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build();
    runtime.expect("a runtime").block_on(future)
}

pub fn now_ms() -> u64 {
    SystemClock::new().wall_ms()
}

/// Returns an address on which no server listens.
pub fn unused_address() -> String {
    aklight_app::port_reservation::reserve(0)
        .expect("a port")
        .to_string()
}

/// Prefixes a text with its length in two bytes, as MQTT and Kafka do.
pub fn length_prefixed(text: &str) -> Vec<u8> {
    [
        &u16::try_from(text.len()).expect("short").to_be_bytes(),
        text.as_bytes(),
    ]
    .concat()
}

/// Starts an HTTP server that responds to every request with `body`. Returns its URL and the bodies of the requests.
pub fn http_server(body: &'static str) -> (String, mpsc::Receiver<String>) {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let url = format!("http://{}/", listener.local_addr().expect("an address"));
    let (sender, bodies) = mpsc::channel();
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let mut reader = BufReader::new(&stream);
            let head = (&mut reader)
                .lines()
                .map_while(Result::ok)
                .take_while(|line| !line.is_empty());
            let lengths =
                head.filter_map(|line| line.strip_prefix("content-length: ")?.parse::<u64>().ok());
            let length: u64 = lengths.sum();
            let request = std::io::read_to_string(reader.take(length)).unwrap_or_default();
            let _ = write!(stream, "HTTP/1.1 200 OK\r\nconnection: close\r\n\r\n{body}");
            let _ = sender.send(request);
        }
    });
    (url, bodies)
}

/// Returns the first segment of a partition, and the position of `payload` in it.
pub fn find_payload(data_dir: &Path, partition: u32, payload: &str) -> Option<(PathBuf, usize)> {
    let path = data_dir.join(format!(
        "partition_{partition}.log/00000000000000000000.log"
    ));
    let bytes = std::fs::read(&path).expect("read");
    let position = bytes
        .windows(payload.len())
        .position(|part| part == payload.as_bytes())?;
    Some((path, position))
}

/// Flips one bit in the byte at `position` of a file.
pub fn flip_bit(path: &Path, position: usize) {
    let mut bytes = std::fs::read(path).expect("read");
    bytes[position] ^= 1;
    std::fs::write(path, bytes).expect("written");
}
