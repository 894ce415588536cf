//! The beginning of a connection to a closed broker: the client must send `AUTH` before anything else.
//!
//! Until then, the connection has one small buffer and no task of its own. The client can send a few KiB, for a few
//! seconds, and try one credential. Other lines are answered with an error, so that a user of `nc` learns what to do.

use std::io::{self, Cursor};
use std::net::IpAddr;
use std::time::Duration;

use aklight_auth::{Attempt, Caller, CountedConnection, Credential, Denial};
use aklight_common::wire::{Command, Reply};
use aklight_store::Store;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::timeout;

use super::intake::Reading;
use super::outbox::Writing;
use super::refusal;

/// The maximum number of bytes that a client may send before it has logged in. An `AUTH` line has less than 1 KiB.
const BYTES_MAX: usize = 4096;

/// A client is disconnected once it has sent this many lines without sending `AUTH`.
const OTHER_LINES_MAX: usize = 3;

/// How long a client may take to log in. A person needs some time to paste a key.
pub(super) const LOGIN_WAIT: Duration = Duration::from_secs(30);

/// A client that has logged in.
pub(super) struct Admitted {
    pub(super) caller: Caller,
    /// Counts the connection towards the limit of the account. An open broker has no accounts.
    pub(super) _counted: Option<CountedConnection>,
}

/// Admits the client of a new connection. Returns `None` if the client was refused and told why, or has left.
/// Afterwards, `reading` begins with the bytes that followed the `AUTH` line.
pub(super) async fn admit(
    store: &Store,
    from: IpAddr,
    reading: &mut Reading,
    writing: &mut Writing,
) -> io::Result<Option<Admitted>> {
    let nothing = Attempt { credential: Credential::None, from, action: "connect" };
    if let Ok(caller) = store.gate().try_admit(&nothing) {
        return Ok(Some(Admitted { caller, _counted: None }));
    }
    let mut login = Login { store, from, writing, unread: Vec::new(), room: BYTES_MAX };
    let Ok(admitted) = timeout(LOGIN_WAIT, login.run(reading)).await else { return Ok(None) };
    if !login.unread.is_empty() {
        let rest = std::mem::replace(reading, Box::new(tokio::io::empty()));
        *reading = Box::new(Cursor::new(login.unread).chain(rest));
    }
    admitted
}

struct Login<'a> {
    store: &'a Store,
    from: IpAddr,
    writing: &'a mut Writing,
    unread: Vec<u8>,
    /// The number of bytes that may still be read.
    room: usize,
}

impl Login<'_> {
    async fn run(&mut self, reading: &mut Reading) -> io::Result<Option<Admitted>> {
        for _ in 0..OTHER_LINES_MAX {
            let Some(line) = self.line(reading).await? else { break };
            if let Some(error) = refusal::of_http(&line) {
                return self.say(&Reply::Err(error)).await.map(|()| None);
            }
            match Command::decode(&line) {
                Ok(Command::Auth { token }) => return self.auth(token).await,
                Ok(Command::Quit) => return self.say(&Reply::Bye).await.map(|()| None),
                // The line is valid, so its first field is the name of a command and cannot be a secret.
                Ok(_) => {
                    let name = line.split(|byte| *byte == b'|').next().unwrap_or_default();
                    self.refuse(&String::from_utf8_lossy(name)).await?;
                }
                Err(_) => self.refuse("an invalid line").await?,
            }
        }
        Ok(None)
    }

    /// Returns the next line that is not empty, without its line break. Returns `None` if the client has left, or has
    /// sent too much.
    async fn line(&mut self, reading: &mut Reading) -> io::Result<Option<Vec<u8>>> {
        loop {
            while let Some(end) = memchr::memchr(b'\n', &self.unread) {
                let line: Vec<_> = self.unread.drain(..=end).collect();
                if !line.trim_ascii().is_empty() {
                    return Ok(Some(line.trim_ascii_end().to_vec()));
                }
            }
            if self.room == 0 {
                return self.refuse("a long line").await.map(|()| None);
            }
            self.unread.reserve_exact(self.room);
            match (&mut *reading).take(self.room as u64).read_buf(&mut self.unread).await? {
                0 => return Ok(None),
                read => self.room -= read,
            }
        }
    }

    async fn auth(&mut self, token: &[u8]) -> io::Result<Option<Admitted>> {
        let credential = Credential::of(std::str::from_utf8(token).unwrap_or_default());
        let caller =
            self.store.admit(&Attempt { credential, from: self.from, action: "AUTH" }).await;
        match caller.and_then(|caller| Ok(Admitted { _counted: Some(caller.connect()?), caller })) {
            Ok(admitted) => self.say(&Reply::Ok).await.map(|()| Some(admitted)),
            Err(denial) => self.say(&Reply::Err(refusal::of_denial(&denial))).await.map(|()| None),
        }
    }

    async fn refuse(&mut self, action: &str) -> io::Result<()> {
        let denial = Denial::Unauthorized(
            "this broker needs a key: send AUTH|id.secret first, or give the program --key-file; `aklight keys` makes keys"
                .to_owned(),
        );
        self.store.gate().refuse(self.from, action, &denial);
        self.say(&Reply::Err(refusal::of_denial(&denial))).await
    }

    async fn say(&mut self, reply: &Reply<'_>) -> io::Result<()> {
        let mut line = Vec::new();
        reply.encode(&mut line);
        self.writing.write_all(&line).await?;
        self.writing.flush().await
    }
}
