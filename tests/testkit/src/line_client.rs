//! A client that sends and reads lines, as a user of `nc` does.

use std::io::{self, BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpStream};

use crate::TIMEOUT;

/// A connection that sends and reads lines.
pub struct Nc {
    /// The socket. Reading from it bypasses the buffer of lines.
    pub socket: TcpStream,
    reader: BufReader<TcpStream>,
}

impl Nc {
    /// Connects to a port of the line protocol.
    pub fn connect(address: SocketAddr) -> Self {
        Self::try_connect(address).expect("the broker listens")
    }

    /// Connects. Returns an error instead of panicking, because the broker may be down.
    pub fn try_connect(address: SocketAddr) -> io::Result<Self> {
        Self::from_socket(TcpStream::connect(address)?)
    }

    /// Uses a socket that is connected already.
    pub fn from_socket(socket: TcpStream) -> io::Result<Self> {
        socket.set_read_timeout(Some(TIMEOUT))?;
        socket.set_nodelay(true)?;
        let reader = BufReader::new(socket.try_clone()?);
        Ok(Self { socket, reader })
    }

    /// Sends a line.
    pub fn send(&mut self, text: &str) {
        self.send_bytes(format!("{text}\n").as_bytes());
    }

    /// Sends a line. Returns an error instead of panicking, because the broker may be killed at any time.
    pub fn try_send(&mut self, text: &str) -> io::Result<()> {
        self.socket.write_all(format!("{text}\n").as_bytes())
    }

    /// Sends bytes, and adds no newline.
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

    /// Checks the next line.
    pub fn expect(&mut self, line: &str) {
        assert_eq!(self.line().as_deref(), Some(line));
    }

    /// Sends a command, and returns the first line of its reply.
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
