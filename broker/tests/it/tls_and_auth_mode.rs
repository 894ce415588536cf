//! Tests how a broker starts (with or without authentication), TLS for clients, and mutual TLS between brokers.

use std::fs;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use aklight_app::port_reservation;
use aklight_auth::{AUDIT_TOPIC, ClusterSecrets, IssuedCertificate, ROOT, SECRET_FILE};
use aklight_common::tls::BROKER_NAME;
use aklight_store::transport::{Peer, PeerError, RpcKind};
use aklight_testkit::FetchedRecord;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use nix::sys::signal::Signal;
use rustls::crypto::aws_lc_rs::default_provider;
use rustls::pki_types::ServerName;
use rustls::{ClientConfig, ClientConnection, StreamOwned};
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio_rustls::TlsConnector;

use crate::support::auth::{read_secrets, request_with_key, root_key};
use crate::support::cluster::Cluster;
use crate::support::load::LoadGenerator;
use crate::support::peer_client::{
    TestPeerClient, assert_healthy, cluster_id, peers, rpc_kinds, vote_request,
};
use crate::support::{BrokerProcess, LineClient, TIMEOUT, get, start_broker, try_http, wait_until};

const READY_LOG_TEXT: &str = "serves clients on ";

/// Returns a new directory, and the path of a secret in it.
fn secret_dir() -> (TempDir, PathBuf) {
    let dir = tempfile::tempdir().expect("a directory");
    let file = dir.path().join(SECRET_FILE);
    (dir, file)
}

fn text(path: &Path) -> &str {
    path.to_str().expect("UTF-8")
}

/// Writes a file of secrets in place, as an editor does.
fn write_secrets(file: &Path, secrets: &[&ClusterSecrets]) {
    fs::write(
        file,
        secrets.iter().map(|one| one.text()).collect::<String>(),
    )
    .expect("written");
    fs::set_permissions(file, fs::Permissions::from_mode(0o600)).expect("closed");
}

/// Returns the settings of a client that trusts the authority of `trusted`, and perhaps presents a certificate.
fn client_config(trusted: &ClusterSecrets, own: Option<IssuedCertificate>) -> Arc<ClientConfig> {
    let builder = ClientConfig::builder_with_provider(Arc::new(default_provider()));
    let builder = builder
        .with_safe_default_protocol_versions()
        .expect("versions");
    let builder = builder.with_root_certificates(trusted.root_store());
    Arc::new(match own {
        Some(own) => builder
            .with_client_auth_cert(vec![own.certificate], own.key)
            .expect("a key"),
        None => builder.with_no_client_auth(),
    })
}

/// A connection with TLS that sends and reads lines.
struct TlsClient(BufReader<StreamOwned<ClientConnection, TcpStream>>);

impl TlsClient {
    fn connect(
        address: SocketAddr,
        name: &'static str,
        trusted: &ClusterSecrets,
    ) -> io::Result<Self> {
        Self::with_config(address, name, client_config(trusted, None))
    }

    fn with_config(
        address: SocketAddr,
        name: &'static str,
        config: Arc<ClientConfig>,
    ) -> io::Result<Self> {
        let name = ServerName::try_from(name).expect("a name");
        let mut tls = ClientConnection::new(config, name).expect("settings");
        let mut socket = TcpStream::connect(address)?;
        socket.set_read_timeout(Some(TIMEOUT))?;
        tls.complete_io(&mut socket)?;
        Ok(Self(BufReader::new(StreamOwned::new(tls, socket))))
    }

    fn send_line(&mut self, line: &str) -> String {
        self.0
            .get_mut()
            .write_all(format!("{line}\n").as_bytes())
            .expect("the broker reads");
        self.line()
    }

    fn line(&mut self) -> String {
        let mut line = String::new();
        self.0.read_line(&mut line).expect("a line");
        line.trim_end().to_owned()
    }

    /// Sends an HTTP request, and reads the head of its response. Returns the status and the length of the body.
    fn request(&mut self, request: &str, key: &str, body: &str) -> (u16, usize) {
        let head = format!(
            "Host: x\r\nAuthorization: Bearer {key}\r\nContent-Length: {}",
            body.len()
        );
        let request = format!("{request} HTTP/1.1\r\n{head}\r\n\r\n{body}");
        self.0
            .get_mut()
            .write_all(request.as_bytes())
            .expect("the broker reads");

        let head: Vec<_> = std::iter::repeat_with(|| self.line())
            .take_while(|line| !line.is_empty())
            .collect();
        let length = head
            .iter()
            .find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
        (
            head[0][9..12].parse().expect("a status"),
            length.unwrap_or(0),
        )
    }

    /// Sends an HTTP request that must succeed. Returns the JSON of its response.
    fn json(&mut self, request: &str, key: &str, body: &str) -> Value {
        let (status, length) = self.request(request, key, body);
        let mut response = vec![0; length];
        self.0.read_exact(&mut response).expect("a body");
        assert_eq!(status, 200, "{request}: {}", response.escape_ascii());
        serde_json::from_slice(&response).expect("JSON")
    }

    /// Reads the chunks of an event stream, up to the end of an event. Returns `None` at the end of the stream.
    fn events(&mut self) -> Option<String> {
        let mut events = Vec::new();
        while !events.ends_with(b"\n\n") {
            let length = u64::from_str_radix(&self.line(), 16).expect("the length of a chunk");
            (&mut self.0)
                .take(length)
                .read_to_end(&mut events)
                .expect("a chunk");
            assert_eq!(self.line(), "");
            if length == 0 {
                return None;
            }
        }
        Some(String::from_utf8(events).expect("UTF-8"))
    }
}

fn auth_line(secrets: &ClusterSecrets) -> String {
    format!("AUTH|{}", secrets.key(ROOT, 0))
}

#[test]
fn a_broker_on_loopback_requires_authentication_only_if_configured() {
    let (dir, file) = secret_dir();
    let broker = BrokerProcess::start(dir.path());
    broker.connect().acked("PRODUCE|t|k|v");
    assert!(
        get(broker.http, "/debug/events")
            .1
            .contains("authentication is off")
    );
    assert!(!file.exists());

    let error =
        TlsClient::connect(broker.address, BROKER_NAME, &ClusterSecrets::random()).map(drop);
    assert!(
        error
            .expect_err("no certificate")
            .to_string()
            .contains("HandshakeFailure")
    );

    broker.terminate();

    let broker = BrokerProcess::start_with(dir.path(), &["--require-auth"]);
    broker.connect().refused("PRODUCE|t|k|v", "unauthorized");
    assert_eq!(
        broker
            .connect()
            .request(&auth_line(&read_secrets(dir.path()))),
        "OK"
    );

    broker.terminate();

    let broker = BrokerProcess::start(dir.path());
    // A secret does not turn authentication on.
    broker.connect().acked("PRODUCE|t|k|v");
}

#[test]
fn a_reachable_single_broker_requires_authentication_and_prints_a_link() {
    let only_itself = format!("1@{}", port_reservation::reserve(0).expect("a port"));
    for flags in [
        &["--listen", "0.0.0.0:0"][..],
        &["--listen-http", "0.0.0.0:0"],
        &["--listen-peer", "0.0.0.0:0", "--peers", &only_itself],
    ] {
        let (dir, file) = secret_dir();
        let flags = [flags, &["--public-url", "http://mon.example.com:7070"]].concat();
        let broker = BrokerProcess::start_with(dir.path(), &flags);
        assert!(
            broker
                .wait_for_log("aklight users login-link")
                .contains(text(&file))
        );

        broker.wait_for_log("http://mon.example.com:7070/#login=eyJ");
        assert_eq!(
            fs::metadata(&file).expect("created").permissions().mode() & 0o777,
            0o600
        );

        broker.connect().refused("PRODUCE|t|k|v", "unauthorized");
        let key = root_key(dir.path());
        let (_, events) = request_with_key(broker.http, &key, "GET /debug/events", "");
        assert!(events.contains("authentication is required"), "{events}");
        assert!(!events.contains("#login="), "{events}");
    }
}

#[test]
fn no_link_is_printed_once_there_is_a_user() {
    let (dir, broker) = start_broker(&["--require-auth"]);
    let key = root_key(dir.path());
    wait_until("a user is created", || {
        request_with_key(
            broker.http,
            &key,
            "POST /auth/register",
            r#"{"username":"ada"}"#,
        )
        .0 == 201
    });
    broker.kill();

    let mut broker = BrokerProcess::start_with(dir.path(), &["--require-auth"]);
    let line = broker.wait_for_log("aklight users login-link");
    assert!(
        line.contains("the web UI is at http://127.0.0.1:"),
        "{line}"
    );
    broker.signal(Signal::SIGTERM);
    assert!(!broker.wait_for_exit().1.contains("#login="));
}

#[test]
fn a_cluster_member_does_not_start_without_a_required_secret() {
    let (dir, file) = secret_dir();
    let both = format!(
        "1@{},2@127.0.0.1:1",
        port_reservation::reserve(0).expect("a port")
    );
    for flags in [
        &["--listen", "0.0.0.0:0"][..],
        &["--require-auth"],
        &["--cluster-secret-file", text(&file)],
    ] {
        let flags = [flags, &["--peers", &both]].concat();
        let mut broker = BrokerProcess::spawn(dir.path(), &flags);
        broker.expect_failure(&["--cluster-secret-file", "--insecure"]);
        assert!(!file.exists());
    }

    // The cluster has grown, but --peers still names only its first broker.
    let identity = r#"{"format_version":20,"broker":1,"peers":[[2,"127.0.0.1:1"]]}"#;
    fs::write(dir.path().join("broker.json"), identity).expect("written");
    let flags = [
        "--require-auth",
        "--peers",
        both.split(',').next().expect("the first"),
    ];
    let (_, output) = BrokerProcess::spawn(dir.path(), &flags).wait_for_exit();
    assert!(
        output.contains("needs the cluster's secret") && !file.exists(),
        "{output}"
    );
}

#[test]
fn an_insecure_broker_has_authentication_off_and_warns() {
    let (dir, file) = secret_dir();
    let broker = BrokerProcess::start_with(dir.path(), &["--listen", "0.0.0.0:0", "--insecure"]);
    broker.connect().acked("PRODUCE|t|k|v");
    assert!(
        get(broker.http, "/debug/events")
            .1
            .contains("runs with --insecure")
    );
    assert!(!file.exists());
}

#[test]
fn tls_and_plain_text_share_a_port() {
    let (dir, file) = secret_dir();
    let broker = BrokerProcess::start_with(dir.path(), &["--cluster-secret-file", text(&file)]);
    let secrets = read_secrets(dir.path());
    let mut idle = broker.connect();

    // A client that stalls in its handshake delays nobody.
    let mut stalled = broker.connect();
    stalled.send_bytes(&[22, 3, 1]);
    broker.connect().acked("PRODUCE|t|k|plain");
    let long = "x".repeat(900_000);
    for name in [BROKER_NAME, "localhost", "127.0.0.1"] {
        let mut tls = TlsClient::connect(broker.address, name, &secrets).expect(name);
        let response = tls.send_line(&format!("PRODUCE|t|k|{long}"));
        assert!(response.starts_with("ACK|"), "{response}");
        assert!(tls.send_line("LAST|t").ends_with(&long));
    }

    let mut https = TlsClient::connect(broker.http, "localhost", &secrets).expect("a handshake");
    assert_eq!(
        https.send_line("GET /livez HTTP/1.1\r\nHost: x\r\n\r"),
        "HTTP/1.1 200 OK"
    );
    assert_eq!(get(broker.http, "/livez").0, 200);

    // The end of the handshake and a long command arrive together.
    let name = ServerName::try_from(BROKER_NAME).expect("a name");
    let mut eager = ClientConnection::new(client_config(&secrets, None), name).expect("settings");
    let mut socket = broker.connect().socket;
    let mut bytes = Vec::new();
    writeln!(eager.writer(), "PRODUCE|t|k|{}", &long[..20_000]).expect("buffered");
    eager
        .write_tls(&mut socket)
        .expect("the ClientHello is sent");
    while eager.is_handshaking() {
        assert!(eager.read_tls(&mut socket).expect("the broker responds") > 0);
        eager.process_new_packets().expect("a handshake");
    }

    while eager.write_tls(&mut bytes).expect("encrypted") > 0 {}
    socket.write_all(&bytes).expect("the broker reads");
    assert!(
        TlsClient(BufReader::new(StreamOwned::new(eager, socket)))
            .line()
            .starts_with("ACK|")
    );

    // A ClientHello that announces 16 KiB is rejected before it is complete.
    let mut oversized = broker.connect();
    oversized.send_bytes(&[&[22, 3, 1, 0x40, 0][..], &[1; 9000]].concat());
    let began = std::time::Instant::now();
    let _ = oversized.socket.read_to_end(&mut Vec::new());
    assert!(
        began.elapsed().as_secs() < 8,
        "only the time limit ended it"
    );

    assert!(broker.terminate().success());
    while idle.line().is_some() {}
}

#[test]
fn plain_text_is_refused_if_tls_is_required() {
    let (dir, broker) = start_broker(&["--tls", "required"]);
    let secrets = read_secrets(dir.path());
    let mut plain = broker.connect();
    assert!(
        plain
            .refused("PRODUCE|t|k|v", "unauthorized")
            .contains("--tls required")
    );
    assert_eq!(plain.line(), None);

    for path in ["/", "/cluster", "/metrics"] {
        let (status, output) = get(broker.http, path);
        assert!(
            status == 403 && output.contains("https://"),
            "{path}: {status} {output}"
        );
    }

    assert_eq!(get(broker.http, "/livez").0, 200);
    wait_until("it is ready", || get(broker.http, "/readyz").0 == 200);
    let mut tls = TlsClient::connect(broker.address, BROKER_NAME, &secrets).expect("a handshake");
    assert!(tls.send_line("PRODUCE|t|k|v").starts_with("ACK|"));

    let mut https = TlsClient::connect(broker.http, BROKER_NAME, &secrets).expect("a handshake");
    assert_eq!(
        https.send_line("GET /cluster HTTP/1.1\r\nHost: x\r\n\r"),
        "HTTP/1.1 200 OK"
    );
}

#[test]
fn topics_and_queues_are_served_over_https() {
    let (dir, broker) = start_broker(&["--require-auth", "--tls", "required"]);
    let secrets = read_secrets(dir.path());
    let key = secrets.key(ROOT, 0);
    let connect = || TlsClient::connect(broker.http, BROKER_NAME, &secrets).expect("a handshake");
    let topic = "/messages/messages/topic/t";
    let queue = "/messages/messages/queue/jobs";
    let mut stream = connect();
    let mut client = connect();
    assert_eq!(
        connect().request(&format!("GET {topic}"), "wrong", "").0,
        401
    );
    assert_eq!(stream.request(&format!("GET {topic}"), &key, "").0, 200);
    assert!(stream.events().expect("an event").contains("event: hello"));

    // The long text needs many TLS records, and its end must not stay in a buffer.
    for data in ["short".to_owned(), "x".repeat(900_000)] {
        let body = json!({"data": data}).to_string();
        client.json(&format!("POST {topic}"), &key, &body);
        let event = wait_until("a record", || {
            stream.events().filter(|all| all.contains("\"topic\""))
        });
        assert!(event.contains(&format!("\"data\":\"{data}\"")));
        client.json(&format!("POST {queue}"), &key, &body);
        let message = client.json(&format!("GET {queue}"), &key, "")["messages"][0].take();
        assert!(message["data"] == data);
        let receipt = message["receipt"].as_str().expect("a receipt");
        client.json(&format!("POST {queue}/{receipt}/done"), &key, "");
    }

    assert!(broker.terminate().success());
    let last = std::iter::from_fn(|| stream.events()).last();
    assert!(last.expect("a reason").contains("event: cut"));
}

#[test]
fn certificates_and_secrets_are_replaced_while_the_broker_runs() {
    let (dir, file) = secret_dir();
    let certificate = dir.path().join("cert.pem");
    let key = dir.path().join("key.pem");
    let pem = |label, der: &[u8]| {
        format!(
            "-----BEGIN {label}-----\n{}\n-----END {label}-----\n",
            STANDARD.encode(der)
        )
    };

    // The certificate authorities of two other clusters stand in for public authorities.
    let first = ClusterSecrets::random();
    let second = ClusterSecrets::random();
    let [first_cert, second_cert] =
        [&first, &second].map(|by| by.issue_certificate(&["localhost".to_owned()], 0));
    let put_certificate =
        |own: &IssuedCertificate| fs::write(&certificate, pem("CERTIFICATE", &own.certificate));
    let put_key =
        |own: &IssuedCertificate| fs::write(&key, pem("PRIVATE KEY", own.key.secret_der()));
    put_certificate(&first_cert)
        .and(put_key(&first_cert))
        .expect("written");

    let flags = [
        "--require-auth",
        "--tls-cert",
        text(&certificate),
        "--tls-key",
        text(&key),
    ];
    let broker = BrokerProcess::start_with(dir.path(), &flags);
    let connect =
        |name, trusted: &ClusterSecrets| TlsClient::connect(broker.address, name, trusted);
    let old = read_secrets(dir.path());
    let mut open = connect("localhost", &first).expect("the user's certificate");
    assert_eq!(open.send_line(&auth_line(&old)), "OK");

    connect(BROKER_NAME, &old).expect("the cluster's certificate");

    put_certificate(&second_cert).expect("written");
    broker.wait_for_log("--tls-key must be the key");
    connect("localhost", &first).expect("the old certificate is kept");
    put_key(&second_cert).expect("written");
    broker.wait_for_log("--tls-cert was read again");
    connect("localhost", &second).expect("the new certificate");
    assert!(connect("localhost", &first).is_err());
    assert!(open.send_line("PRODUCE|t|k|v").starts_with("ACK|"));

    fs::write(&file, "half a li").expect("written");
    broker.wait_for_log("the previous settings stay in use");
    assert!(open.send_line("PRODUCE|t|k|v").starts_with("ACK|"));
    let new = ClusterSecrets::random();
    write_secrets(&file, &[&new]);
    broker.wait_for_log("secret was read again");
    assert!(open.line().starts_with("ERR|unauthorized|"));
    assert_eq!(
        connect(BROKER_NAME, &new)
            .expect("a new certificate")
            .send_line(&auth_line(&new)),
        "OK"
    );
}

/// Adds TLS to the plain connections of a [`TestPeerClient`].
struct TlsTunnels(tokio::runtime::Runtime);

impl TlsTunnels {
    fn new() -> Self {
        Self(tokio::runtime::Runtime::new().expect("a runtime"))
    }

    /// Returns an address whose connections lead to the broker `to`, with TLS.
    fn to(&self, to: &Peer, config: Arc<ClientConfig>) -> Peer {
        let listener = self
            .0
            .block_on(tokio::net::TcpListener::bind("127.0.0.1:0"))
            .expect("a port");
        let local = Peer {
            id: to.id,
            address: listener.local_addr().expect("bound").to_string(),
        };
        let remote = to.address.clone();
        self.0.spawn(async move {
            while let Ok((mut plain, _)) = listener.accept().await {
                let remote = remote.clone();
                let connector = TlsConnector::from(config.clone());
                tokio::spawn(async move {
                    let name = ServerName::try_from(BROKER_NAME).expect("a name");
                    let socket = tokio::net::TcpStream::connect(remote).await?;
                    socket.set_nodelay(true).and(plain.set_nodelay(true))?;
                    let mut tls = connector.connect(name, socket).await?;
                    tokio::io::copy_bidirectional(&mut plain, &mut tls).await
                });
            }
        });
        local
    }
}

/// Requests the status of a broker in the name of another member.
fn status(peer_client: &TestPeerClient, target: &Peer) -> Result<(), PeerError> {
    let message = peer_client.envelope(target.id.0 % 3 + 1, target.id.0, 0, RpcKind::Status, b"");
    peer_client.call(target, message).map(drop)
}

/// Returns the records of a pattern in the streams `default` and `audit`. [`Cluster::records`] cannot be used, because
/// its pattern does not match the entries of the audit log.
fn records(mut client: LineClient, pattern: &str) -> Vec<(u32, u64, String)> {
    let mut records = Vec::new();
    for partition in 0..3 {
        for FetchedRecord {
            topic,
            offset,
            key,
            payload,
        } in client.fetch_all(pattern, partition, 0, 1000)
        {
            records.push((partition, offset, format!("{topic}|{key}|{payload}")));
        }
    }
    records
}

fn assert_nothing_is_lost(cluster: &Cluster, load: LoadGenerator) {
    let acks = load.stop();
    for id in cluster.ids() {
        let stored = records(cluster.connect(id), "load/#");
        acks.iter().for_each(|acks| acks.check(&stored));
    }
}

#[test]
fn the_secret_is_rotated_while_records_are_produced() {
    let (_dir, file) = secret_dir();
    let old = ClusterSecrets::random();
    let new = ClusterSecrets::random();

    // Each broker reads its own copy of the secret file, so the test decides which broker sees a change first.
    let mut cluster = Cluster::planned(3, &[]);
    let copy = |id: u64| file.with_extension(id.to_string());
    for id in cluster.ids() {
        write_secrets(&copy(id), &[&old]);
        cluster.set_flags(&["--cluster-secret-file", text(&copy(id))]);
        cluster.spawn(id);
    }

    cluster
        .ids()
        .into_iter()
        .for_each(|id| drop(cluster.process(id).wait_for_log(READY_LOG_TEXT)));
    cluster.wait_until_ready();

    let peer_client = TestPeerClient::new(cluster_id(&cluster));
    let tunnels = TlsTunnels::new();
    let both = ClusterSecrets::parse(&(old.text() + &new.text())).expect("two secrets");
    let signed_by = |by: &ClusterSecrets| {
        tunnels.to(
            &peers(&cluster)[0],
            client_config(&both, Some(by.issue_certificate(&[], 0))),
        )
    };
    let with_old = signed_by(&old);
    let with_new = signed_by(&new);
    status(&peer_client, &with_old).expect("a member");
    status(&peer_client, &with_new).expect_err("not a member");

    let load = LoadGenerator::start(&cluster.clients());
    for lines in [&[&old, &new][..], &[&new, &old], &[&new]] {
        status(&peer_client, &with_old).expect("its connection is still open");
        for id in cluster.ids() {
            write_secrets(&copy(id), lines);
            cluster.process(id).wait_for_log("secret was read again");
            load.wait_for_more(20);
        }
    }

    status(&peer_client, &with_old).expect_err("its connection was closed");
    status(&peer_client, &with_new).expect("a member");
    cluster.wait_until_ready();
    assert_nothing_is_lost(&cluster, load);
}

#[test]
fn a_non_member_is_refused_whatever_it_sends_to_the_peer_port() {
    let (_dir, file) = secret_dir();
    let secrets = ClusterSecrets::random();
    write_secrets(&file, &[&secrets]);
    let cluster = Cluster::start(3, &["--cluster-secret-file", text(&file)]);
    // The attacker knows everything but the secret, and claims to be a member.
    let peer_client = TestPeerClient::new(cluster_id(&cluster));
    let tunnels = TlsTunnels::new();
    let load = LoadGenerator::start(&cluster.clients());

    for target in peers(&cluster) {
        let with = |own: Option<&ClusterSecrets>| {
            tunnels.to(
                &target,
                client_config(&secrets, own.map(|by| by.issue_certificate(&[], 0))),
            )
        };
        let member = with(Some(&secrets));
        status(&peer_client, &member).expect("only the certificate makes the difference");

        let from = target.id.0 % 3 + 1;
        for route in [
            target.clone(),
            with(None),
            with(Some(&ClusterSecrets::random())),
        ] {
            for kind in rpc_kinds() {
                let message =
                    peer_client.envelope(from, target.id.0, 1, kind, &vote_request(u64::MAX, from));
                // A handler would respond with a body or with `Refused`.
                for response in [
                    peer_client.call(&route, message.clone()),
                    peer_client.stream(&route, kind, message),
                ] {
                    let is_unreachable = matches!(response, Err(PeerError::Unreachable(_)));
                    assert!(is_unreachable, "{kind:?}: {response:?}");
                }
            }
        }
    }

    // The flood is larger than all limits of the port. Half of its connections stall in the handshake.
    let target = &peers(&cluster)[0];
    let member = client_config(&secrets, Some(secrets.issue_certificate(&[], 0)));
    let mut before =
        TlsClient::with_config(cluster.peer(1), BROKER_NAME, member.clone()).expect("a handshake");
    before.0.fill_buf().expect("the settings of HTTP/2");

    let flood: Vec<_> = (0..400)
        .map(|number| {
            let mut socket = TcpStream::connect(&target.address).expect("it listens");
            // The broker may have closed the connection already.
            let _ = socket.write_all(&[22, 3, 1][..number % 2 * 3]);
            socket
        })
        .collect();
    let after = tunnels.to(target, member);
    wait_until("a member connects during the flood", || {
        status(&peer_client, &after).is_ok()
    });
    before.0.get_ref().sock.set_nonblocking(true).expect("set");

    let end = before
        .0
        .read_to_end(&mut Vec::new())
        .expect_err("the connection is open");
    assert_eq!(
        end.kind(),
        io::ErrorKind::WouldBlock,
        "a member lost its connection"
    );

    load.wait_for_more(50);
    drop(flood);

    assert_healthy(&cluster);
    assert_nothing_is_lost(&cluster, load);
    wait_until("all three reasons are in the audit log", || {
        let entries = format!("{:?}", records(cluster.connect(1), AUDIT_TOPIC));
        let reasons = [
            "it sent plain text",
            "it has no certificate",
            "it has another secret",
        ];
        reasons.iter().all(|reason| entries.contains(reason))
    });
}

#[test]
fn brokers_whose_secrets_differ_report_it() {
    let (_dir, file) = secret_dir();
    let mut cluster = Cluster::planned(3, &[]);
    cluster.spawn(3);
    for id in [1, 2] {
        let copy = file.with_extension(id.to_string());
        write_secrets(&copy, &[&ClusterSecrets::random()]);
        cluster.set_flags(&["--cluster-secret-file", text(&copy)]);
        cluster.spawn(id);
    }

    let wait_for_event = |id, text: &str| {
        wait_until(text, || {
            let events = try_http(
                cluster.http_address(id),
                "GET /debug/events HTTP/1.1\r\n",
                "",
            );
            events.is_ok_and(|(_, events)| events.contains(text))
        });
    };
    wait_for_event(1, "the other broker has another secret");
    wait_for_event(1, "the other broker has no secret");
    wait_for_event(3, "this one has no secret");
}

#[test]
fn a_cluster_gets_its_secret_in_two_rolling_restarts() {
    let (_dir, file) = secret_dir();
    let secrets = ClusterSecrets::random();
    write_secrets(&file, &[&secrets]);
    let mut cluster = Cluster::start(3, &[]);
    let load = LoadGenerator::start(&cluster.clients());
    let with_secret = ["--insecure", "--cluster-secret-file", text(&file)];
    for (flags, accepts_plaintext) in [(&with_secret[..], true), (&with_secret[1..], false)] {
        cluster.set_flags(flags);
        for target in peers(&cluster) {
            cluster.stop(target.id.0);
            cluster.start_one(target.id.0);
            cluster.wait_until_ready();
            load.wait_for_more(20);
            let plain_client = TestPeerClient::new(cluster_id(&cluster));
            assert_eq!(status(&plain_client, &target).is_ok(), accepts_plaintext);
        }
    }
    assert_nothing_is_lost(&cluster, load);
}
