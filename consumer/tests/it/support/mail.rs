//! A fake mail server. It supports as much of RFC 5321 as is needed to send an e-mail, and TLS.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Mutex};

use rustls::{ServerConfig, ServerConnection, StreamOwned};

/// How the fake mail server behaves.
#[derive(Default)]
pub struct MailServerConfig {
    /// The replies that the server gives after it has received an e-mail, one reply for each
    /// e-mail. When the list is used up, the server replies with 250.
    pub responses: Vec<&'static str>,
    /// Recipients whose address contains this text are refused.
    pub refused_recipient: &'static str,
    /// The number of connections that are accepted but get no greeting.
    pub unresponsive_connections: usize,
    pub tls_mode: TlsMode,
}

/// How connections to the fake mail server are protected.
#[derive(Default)]
pub enum TlsMode {
    #[default]
    Plain,
    /// Implicit TLS.
    Tls(Arc<ServerConfig>),
    /// The connection is upgraded to TLS by STARTTLS. E-mails are refused until then.
    StartTls(Arc<ServerConfig>),
}

/// The fake mail server, and the e-mails that it received, each with its envelope and text.
#[derive(Clone)]
pub struct MailServer {
    pub address: SocketAddr,
    mails: Arc<Mutex<Vec<String>>>,
}

impl MailServer {
    pub fn start(mut behavior: MailServerConfig) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let address = listener.local_addr().expect("an address");
        let server = Self {
            address,
            mails: Arc::default(),
        };
        behavior.responses.reverse();

        let responses = Arc::new(Mutex::new(std::mem::take(&mut behavior.responses)));
        let behavior = Arc::new(behavior);
        let mails = Arc::clone(&server.mails);
        std::thread::spawn(move || {
            let mut ignored = Vec::new();
            for stream in listener.incoming().flatten() {
                if ignored.len() < behavior.unresponsive_connections {
                    ignored.push(stream);
                    continue;
                }
                let behavior = Arc::clone(&behavior);
                let responses = Arc::clone(&responses);
                let mails = Arc::clone(&mails);
                std::thread::spawn(move || serve_connection(stream, &behavior, &responses, &mails));
            }
        });
        server
    }

    pub fn mails(&self) -> Vec<String> {
        self.mails.lock().expect("a lock").clone()
    }
}

trait ReadWrite: Read + Write {}
impl<T: Read + Write> ReadWrite for T {}

fn wrap_tls(tcp: &TcpStream, config: &Arc<ServerConfig>) -> Option<Box<dyn ReadWrite>> {
    let connection = ServerConnection::new(Arc::clone(config)).ok()?;
    Some(Box::new(StreamOwned::new(
        connection,
        tcp.try_clone().ok()?,
    )))
}

/// Serves a connection until the client closes it.
fn serve_connection(
    tcp: TcpStream,
    behavior: &MailServerConfig,
    responses: &Mutex<Vec<&'static str>>,
    mails: &Mutex<Vec<String>>,
) -> Option<()> {
    let stream = match &behavior.tls_mode {
        TlsMode::Tls(config) => wrap_tls(&tcp, config)?,
        TlsMode::Plain | TlsMode::StartTls(_) => Box::new(tcp.try_clone().ok()?),
    };
    let mut session = SmtpSession(BufReader::new(stream));
    let mut requires_tls = matches!(behavior.tls_mode, TlsMode::StartTls(_));
    session.reply("220 mail.test ESMTP")?;

    let mut envelope = String::new();
    loop {
        let line = session.read_line()?;
        match line.get(..4).unwrap_or_default().to_uppercase().as_str() {
            // Postfix gives this reply if its option `reject_non_fqdn_helo_hostname` is set, as it
            // is on many servers.
            "EHLO" | "HELO" if !line.contains('.') => {
                session.reply("504 5.5.2 Helo command rejected: need fully-qualified hostname")?;
            }
            "EHLO" | "HELO" if requires_tls => session.reply("250-mail.test\r\n250 STARTTLS")?,
            "EHLO" | "HELO" => session.reply("250-mail.test\r\n250 AUTH PLAIN")?,
            "AUTH" => {
                envelope = format!("{envelope}{line}\n");
                session.reply("235 logged in")?;
            }
            "STAR" => {
                session.reply("220 go on")?;
                let TlsMode::StartTls(config) = &behavior.tls_mode else {
                    return None;
                };
                session = SmtpSession(BufReader::new(wrap_tls(&tcp, config)?));
                requires_tls = false;
            }
            "MAIL" | "RCPT" if requires_tls => session.reply("530 STARTTLS first")?,
            "RCPT"
                if !behavior.refused_recipient.is_empty()
                    && line.contains(behavior.refused_recipient) =>
            {
                session.reply("550 5.1.1 no such user")?;
            }
            "MAIL" | "RCPT" => {
                envelope = format!("{envelope}{line}\n");
                session.reply("250 ok")?;
            }
            "DATA" => {
                session.reply("354 go on")?;
                let mut mail = std::mem::take(&mut envelope);
                loop {
                    match session.read_line()?.as_str() {
                        "." => break,
                        line => mail = format!("{mail}{line}\n"),
                    }
                }
                mails.lock().expect("a lock").push(mail);
                let response = responses.lock().expect("a lock").pop();
                session.reply(response.unwrap_or("250 taken"))?;
            }
            "QUIT" => session.reply("221 bye")?,
            _ => session.reply("250 ok")?,
        }
    }
}

struct SmtpSession(BufReader<Box<dyn ReadWrite>>);

impl SmtpSession {
    fn reply(&mut self, line: &str) -> Option<()> {
        self.0
            .get_mut()
            .write_all(format!("{line}\r\n").as_bytes())
            .ok()
    }

    fn read_line(&mut self) -> Option<String> {
        let mut line = String::new();
        match self.0.read_line(&mut line) {
            Ok(1..) => Some(line.trim_end().to_owned()),
            Ok(0) | Err(_) => None,
        }
    }
}
