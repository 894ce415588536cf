//! A blocking client that sends and reads raw lines of the line protocol.

use std::io::{self, BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpStream};

use crate::TIMEOUT;

/// The fields of a MESSAGE line. The key and the payload are still escaped.
#[expect(
    missing_docs,
    reason = "the fields have the names of docs/reference/protocol.md"
)]
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FetchedRecord {
    pub topic: String,
    pub offset: u64,
    pub key: String,
    pub payload: String,
}

/// A connection that sends and reads lines.
pub struct LineClient {
    /// The socket. Reading from it bypasses the line buffer.
    pub socket: TcpStream,
    reader: BufReader<TcpStream>,
}

impl LineClient {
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
        self.try_line()
            .unwrap_or_else(|error| panic!("no line received: {error}"))
    }

    /// Returns the next line. Returns an error instead of panicking, because the broker may be killed at any
    /// time.
    pub fn try_line(&mut self) -> io::Result<Option<String>> {
        let mut line = Vec::new();
        if self.reader.read_until(b'\n', &mut line)? == 0 {
            return Ok(None);
        }
        if line.pop() != Some(b'\n') {
            return Err(io::Error::other(
                "the connection closed in the middle of a line",
            ));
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
            let is_last = line.starts_with("END|") || line.starts_with("ERR|");
            lines.push(line);
            if is_last {
                return lines;
            }
        }
    }

    /// Returns the records of a partition that match a pattern, from the offset `next` on. Each FETCH requests at most
    /// `max` records.
    pub fn fetch_all(
        &mut self,
        pattern: &str,
        partition: u32,
        mut next: u64,
        max: usize,
    ) -> Vec<FetchedRecord> {
        let mut records = Vec::new();
        loop {
            let listing = self.listing(&format!("FETCH|{pattern}|{next}|{partition}|{max}|0"));
            let (end, messages) = listing.split_last().expect("an END");
            assert!(end.starts_with("END|") && messages.len() <= max, "{end}");
            for message in messages {
                let fields: Vec<_> = message.splitn(6, '|').collect();
                let [topic, key, payload] = [1, 4, 5].map(|nth| fields[nth].to_owned());
                let offset = fields[2].parse().expect(message);
                records.push(FetchedRecord {
                    topic,
                    offset,
                    key,
                    payload,
                });
            }

            let resume: u64 = end
                .rsplit(':')
                .next()
                .and_then(|offset| offset.parse().ok())
                .expect(end);

            // A response without records is not the end if the broker has skipped records of other topics.
            if messages.is_empty() && resume <= next {
                return records;
            }
            next = resume;
        }
    }

    /// Sends a command that gets the reply `ACK|…`.
    #[track_caller]
    pub fn acked(&mut self, command: &str) {
        self.send(command);
        self.expect_acks(1);
    }

    /// Checks that the next `count` lines are `ACK|…`.
    #[track_caller]
    pub fn expect_acks(&mut self, count: usize) {
        for _ in 0..count {
            let reply = self.line().expect("a reply");
            assert!(reply.starts_with("ACK|"), "{reply}");
        }
    }

    /// Sends a command that gets the reply `ERR|code|…`. Returns the text after the code.
    pub fn refused(&mut self, command: &str, code: &str) -> String {
        let response = self.request(command);
        let text = response.strip_prefix(&format!("ERR|{code}|"));
        text.unwrap_or_else(|| panic!("{command}: expected {code}, got {response}"))
            .to_owned()
    }
}
