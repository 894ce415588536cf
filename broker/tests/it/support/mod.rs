//! Starts a broker as a separate process, and connects to it with a client that sends and reads
//! lines, as a user of `nc` does.

pub mod cluster;
pub mod in_process;
pub mod load;
pub mod peer_client;
pub mod tmpfs;
pub mod tokens;

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::mpsc;
use std::time::{Duration, Instant};

/// The flags for a broker with one partition, which keeps two segments of 1 MiB each. The segments are
/// not compressed, so their size on the disk matches the number of bytes that were sent.
pub const TWO_SEGMENTS: [&str; 8] = [
    "--partitions",
    "1",
    "--segment-size",
    "1048576",
    "--retention-size",
    "2097152",
    "--compression",
    "none",
];

/// The maximum time that a test waits for an event. It is far longer than a busy host needs.
pub const TIMEOUT: Duration = Duration::from_secs(30);

/// A running `aklight-broker`. It is killed when this value is dropped.
pub struct BrokerProcess {
    child: Child,
    pub address: SocketAddr,
    pub http: SocketAddr,
    log: mpsc::Receiver<String>,
}

impl BrokerProcess {
    pub fn start(data_dir: &Path) -> Self {
        Self::start_with(data_dir, &[])
    }

    pub fn start_with(data_dir: &Path, flags: &[&str]) -> Self {
        let mut broker = Self::spawn(data_dir, flags);
        let line = broker.wait_for_log("serves clients on ");
        (broker.address, broker.http) = addresses(&line).expect("both addresses");
        broker
    }

    /// Starts the process, and does not wait until it serves clients.
    pub fn spawn(data_dir: &Path, flags: &[&str]) -> Self {
        let unspecified = SocketAddr::from(([0, 0, 0, 0], 0));
        let mut child = command(data_dir, flags)
            .stderr(Stdio::piped())
            .spawn()
            .expect("the broker's binary is built");
        let stderr = child.stderr.take().expect("piped");
        let (sender, log) = mpsc::channel();
        std::thread::spawn(move || {
            for line in BufReader::new(stderr).lines().map_while(Result::ok) {
                // The pipe of the broker's log must be read even when the test needs no more lines.
                // Otherwise the broker would hang when the pipe is full.
                let _ = sender.send(line);
            }
        });
        Self { child, address: unspecified, http: unspecified, log }
    }

    pub fn connect(&self) -> Nc {
        Nc::connect(self.address)
    }

    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Returns the largest resident size that the process has had, in KiB.
    pub fn peak_kib(&self) -> u64 {
        let status = std::fs::read_to_string(format!("/proc/{}/status", self.pid()));
        let status = status.expect("it runs");
        let peak = status.split_once("VmHWM:").and_then(|(_, rest)| rest.split_whitespace().next());
        peak.and_then(|kib| kib.parse().ok()).expect("a number")
    }

    /// Returns the CPU time that the process has used in user mode, in hundredths of a second.
    pub fn cpu_ticks(&self) -> u64 {
        let stat = std::fs::read_to_string(format!("/proc/{}/stat", self.pid())).expect("it runs");
        // `utime` is the 12th field after the name of the program (proc(5)).
        let ticks = stat.rsplit_once(')').and_then(|(_, rest)| rest.split_whitespace().nth(11));
        ticks.and_then(|ticks| ticks.parse().ok()).expect("a number")
    }

    /// Waits for a line of the broker's log that contains `text`. The broker may have ended already.
    pub fn wait_for_log(&self, text: &str) -> String {
        let deadline = Instant::now() + TIMEOUT;
        let mut lines = Vec::new();
        loop {
            let left = deadline.saturating_duration_since(Instant::now());
            let Ok(line) = self.log.recv_timeout(left) else {
                panic!("{text:?} is not in the broker's log: {lines:#?}");
            };
            if line.contains(text) {
                return line;
            }
            lines.push(line);
        }
    }

    /// Waits until the broker has ended by itself. Returns its exit status, and the part of its log
    /// that was not read yet.
    pub fn wait_for_exit(&mut self) -> (ExitStatus, String) {
        let status = wait_until("the broker ends", || self.child.try_wait().expect("a child"));
        // This does not block, because the pipe of the broker's log was closed when the process ended.
        (status, self.log.iter().collect::<Vec<_>>().join("\n"))
    }

    pub fn kill(mut self) {
        self.child.kill().expect("it runs");
        self.child.wait().expect("it ends");
    }

    pub fn signal(&self, signal: &str) {
        let sent = Command::new("kill").arg(signal).arg(self.pid().to_string()).status();
        assert!(sent.expect("kill is there").success());
    }

    pub fn terminate(mut self) -> ExitStatus {
        self.signal("-TERM");
        wait_until("the broker ends on SIGTERM", || self.child.try_wait().expect("a child"))
    }
}

/// Calls `poll` again and again until it returns a value.
pub fn wait_until<T>(what: &str, mut poll: impl FnMut() -> Option<T>) -> T {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        if let Some(seen) = poll() {
            return seen;
        }
        assert!(Instant::now() < deadline, "did not happen in time: {what}");
        std::thread::sleep(Duration::from_millis(20));
    }
}

/// Waits until a condition holds.
pub fn wait_for(what: &str, mut condition: impl FnMut() -> bool) {
    wait_until(what, || condition().then_some(()));
}

/// Returns whether a file contains a text.
pub fn file_contains(path: &Path, text: &[u8]) -> bool {
    find_bytes(&std::fs::read(path).expect("there"), text).is_some()
}

/// Flips a bit in the first occurrence of `text` in a file.
pub fn corrupt(path: &Path, text: &[u8]) {
    let mut bytes = std::fs::read(path).expect("there");
    let at = find_bytes(&bytes, text).expect("stored");
    bytes[at] ^= 0x10;
    std::fs::write(path, &bytes).expect("written");
}

fn find_bytes(bytes: &[u8], text: &[u8]) -> Option<usize> {
    // The search skips the megabytes of preallocated zeros at the end of a segment. Searching them is slow in a debug
    // build on a busy host. If the test has isolated a leader, that leader would lose its leadership during the
    // search.
    const ZEROS: [u8; 4096] = [0; 4096];
    let empty = bytes.rchunks(ZEROS.len()).take_while(|chunk| *chunk == ZEROS).count();
    bytes[..bytes.len() - empty * ZEROS.len()].windows(text.len()).position(|window| window == text)
}

impl Drop for BrokerProcess {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
        if std::thread::panicking() {
            for line in &self.log {
                eprintln!("broker of pid {}: {line}", self.pid());
            }
        }
    }
}

/// Returns the command that starts a broker on ports that the system chooses.
pub fn command(data_dir: &Path, flags: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_aklight-broker"));
    command.arg("--data-dir").arg(data_dir);
    if !flags.contains(&"--listen") {
        command.args(["--listen", "127.0.0.1:0"]);
    }
    command.args(flags).env_remove("RUST_LOG").env("NO_COLOR", "1");
    command
}

fn addresses(line: &str) -> Option<(SocketAddr, SocketAddr)> {
    let (_, rest) = line.split_once("serves clients on ")?;
    let (address, rest) = rest.split_once(" and HTTP on ")?;
    let (http, _) = rest.split_once(',')?;
    Some((address.parse().ok()?, http.parse().ok()?))
}

/// A connection that sends and reads lines.
pub struct Nc {
    pub socket: TcpStream,
    reader: BufReader<TcpStream>,
}

impl Nc {
    pub fn connect(address: SocketAddr) -> Self {
        Self::try_connect(address).expect("the broker listens")
    }

    pub fn try_connect(address: SocketAddr) -> io::Result<Self> {
        Self::from_socket(TcpStream::connect(address)?)
    }

    pub fn from_socket(socket: TcpStream) -> io::Result<Self> {
        socket.set_read_timeout(Some(TIMEOUT))?;
        socket.set_nodelay(true)?;
        let reader = BufReader::new(socket.try_clone()?);
        Ok(Self { socket, reader })
    }

    pub fn send(&mut self, text: &str) {
        self.send_bytes(format!("{text}\n").as_bytes());
    }

    /// Sends a line. Returns an error instead of panicking, because the broker may be killed at any time.
    pub fn try_send(&mut self, text: &str) -> io::Result<()> {
        self.socket.write_all(format!("{text}\n").as_bytes())
    }

    pub fn send_bytes(&mut self, bytes: &[u8]) {
        self.socket.write_all(bytes).expect("the broker reads");
    }

    /// Returns the next line without its newline, or `None` at the end of the connection.
    pub fn line(&mut self) -> Option<String> {
        self.try_line().unwrap_or_else(|error| panic!("no line came: {error}"))
    }

    /// Returns the next line. Returns an error instead of panicking, because the broker may be killed at any
    /// time.
    pub fn try_line(&mut self) -> io::Result<Option<String>> {
        let mut line = Vec::new();
        if self.reader.read_until(b'\n', &mut line)? == 0 {
            return Ok(None);
        }
        if line.pop() != Some(b'\n') {
            return Err(io::Error::other("half a line, and the end of the connection"));
        }
        Ok(Some(String::from_utf8_lossy(&line).into_owned()))
    }

    pub fn expect(&mut self, line: &str) {
        assert_eq!(self.line().as_deref(), Some(line));
    }

    pub fn request(&mut self, command: &str) -> String {
        self.send(command);
        self.line().expect("a reply")
    }

    /// Sends a command. Returns all lines of its reply, including the END.
    pub fn listing(&mut self, command: &str) -> Vec<String> {
        self.send(command);
        let mut lines = Vec::new();
        loop {
            let line = self.line().expect("a reply");
            let ends = line.starts_with("END|") || line.starts_with("ERR|");
            lines.push(line);
            if ends {
                return lines;
            }
        }
    }

    /// Sends a command that gets the reply `ERR|code|…`. Returns the text after the code.
    pub fn refused(&mut self, command: &str, code: &str) -> String {
        let response = self.request(command);
        let text = response.strip_prefix(&format!("ERR|{code}|"));
        text.unwrap_or_else(|| panic!("{command}: expected {code}, got {response}")).to_owned()
    }
}

/// Sends a GET request. Returns the status and the body.
pub fn get(address: SocketAddr, path: &str) -> (u16, String) {
    try_http(address, &format!("GET {path} HTTP/1.1\r\n"), "").expect("HTTP is served")
}

/// Sends a GET request. Returns the JSON of the body.
pub fn json(address: SocketAddr, path: &str) -> serde_json::Value {
    let (status, body) = get(address, path);
    assert_eq!(status, 200, "{path}: {body}");
    serde_json::from_str(&body).unwrap_or_else(|error| panic!("{path}: {error}: {body}"))
}

/// Sends a POST request with a body of JSON. Returns the status and the body.
pub fn post(address: SocketAddr, path: &str, body: &str) -> (u16, String) {
    let head = format!("POST {path} HTTP/1.1\r\nContent-Type: application/json\r\n");
    try_http(address, &head, body).expect("HTTP is served")
}

/// Sends an HTTP request. `head` holds the request line and any headers that the test needs. Returns the
/// status and the body of the response.
pub fn try_http(address: SocketAddr, head: &str, body: &str) -> io::Result<(u16, String)> {
    let mut socket = TcpStream::connect(address)?;
    socket.set_read_timeout(Some(TIMEOUT))?;
    let length = body.len();
    let host = if head.contains("\r\nHost: ") { "" } else { "Host: x\r\n" };
    write!(socket, "{head}{host}Content-Length: {length}\r\nConnection: close\r\n\r\n{body}")?;
    let mut response = String::new();
    socket.read_to_string(&mut response)?;
    let status = response.split(' ').nth(1).and_then(|code| code.parse().ok());
    let status = status.ok_or_else(|| io::Error::other("no status"))?;
    let body = response.split_once("\r\n\r\n").map_or("", |(_, body)| body).to_owned();
    Ok((status, body))
}
