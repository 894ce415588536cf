//! Which brokers `up` runs, with their ids, ports and directories.
//!
//! ```text
//!            port for clients  for HTTP  for other brokers  for Kafka  for MQTT  directory
//!  broker1               7000      7070               7090       9092      1883  DIR/data/broker1
//!  broker2               7001      7071               7091       9093      1884  DIR/data/broker2
//! ```
//!
//! Invariant: an existing cluster keeps its number of brokers. A cluster of one broker is not extended to three,
//! although three is the default. A cluster of three brokers is not run with only one.

use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::path::{Path, PathBuf};

use aklight_protocol::HTTP_PORT_OFFSET;
use aklight_store::data_dir::IDENTITY_FILE;
use anyhow::{Context, bail};

/// The number that is added to a broker's client port to get the port on which it serves other brokers.
const PEER_PORT_OFFSET: u16 = 90;

/// The number of brokers in a new cluster. Three is the smallest number with which a cluster tolerates the loss of a
/// broker.
const BROKERS_DEFAULT: usize = 3;

/// The maximum number of brokers. Five tolerate the loss of two, and nobody needs more on one host.
const BROKERS_MAX: usize = 5;

/// The client port of the first broker, unless the user chooses another one.
pub const PORT_DEFAULT: u16 = 7000;

/// The highest allowed client port of the first broker. It leaves space for all other ports, which have higher numbers.
pub const PORT_MAX: u16 = u16::MAX - PEER_PORT_OFFSET - (BROKERS_MAX as u16 - 1);

/// The brokers to run, and notes for the user.
#[derive(Debug, Default)]
pub struct ClusterLayout {
    pub brokers: Vec<BrokerSpec>,
    /// The URL at which browsers reach the broker's web UI, if the user has given one with `--public-url`.
    pub public_url: Option<String>,
    /// Messages for the user that state at which addresses Kafka and MQTT are served, or why they are not served.
    pub listener_notes: Vec<String>,
}

/// The addresses and the directory of one broker.
#[derive(Debug)]
pub struct BrokerSpec {
    pub id: usize,
    /// The address for clients.
    pub line: SocketAddr,
    http: SocketAddr,
    peer: SocketAddr,
    data: PathBuf,
    /// The flags that make the broker listen for Kafka and MQTT clients.
    listener_flags: Vec<String>,
}

/// Parses the number of brokers that the user chose, which must be 1, 3 or 5.
pub fn parse_count(text: &str) -> Result<usize, String> {
    match text.parse() {
        Ok(count @ (1 | 3 | 5)) => Ok(count),
        _ => {
            Err("write 1, 3 or 5: an even number tolerates no more failures than one fewer".into())
        }
    }
}

impl ClusterLayout {
    /// Returns the layout of the cluster that the directory already holds. If the directory is empty, returns the
    /// layout of a new cluster with `requested` brokers, or with the default number if `requested` is `None`.
    pub fn new(dir: &Path, port: u16, requested: Option<usize>) -> anyhow::Result<Self> {
        let data = dir.join("data");
        if data.join(IDENTITY_FILE).exists() {
            bail!(
                "{} is the data directory of a single broker, not of `aklight up`: choose another --dir",
                data.display()
            );
        }

        let broker_dir = |id: usize| data.join(format!("broker{id}"));
        let highest_id = (1..=BROKERS_MAX)
            .rev()
            .find(|id| broker_dir(*id).join(IDENTITY_FILE).exists());
        let count = match highest_id {
            // A cluster has an odd number of brokers. So if the last directory is `broker2`, then `broker3` is missing.
            // It is started without its data anyway, because it then reports an error with instructions.
            Some(highest_id) => {
                let existing = if highest_id % 2 == 0 {
                    highest_id + 1
                } else {
                    highest_id
                };
                ensure_same_count(&data, existing, requested)?;
                existing
            }
            None => requested.unwrap_or(BROKERS_DEFAULT),
        };
        let brokers = (1..=count)
            .map(|id| BrokerSpec::new(id, port, broker_dir(id)))
            .collect();
        Ok(Self {
            brokers,
            ..Self::default()
        })
    }

    /// Returns the layout of `aklight serve`, which has one broker.
    pub fn single_broker(line: SocketAddr, http: SocketAddr, data: PathBuf) -> Self {
        let broker = BrokerSpec {
            id: 1,
            line,
            http,
            peer: line,
            data,
            listener_flags: Vec::new(),
        };
        Self {
            brokers: vec![broker],
            ..Self::default()
        }
    }

    /// Checks that all ports are free. This happens before the brokers start, because another process that listens on a
    /// port would be mistaken for a broker.
    pub fn check_ports_are_free(&self) -> anyhow::Result<()> {
        let mut listeners = Vec::new();
        for broker in &self.brokers {
            for address in broker.listen_addresses(self.is_single_broker()) {
                match TcpListener::bind(address) {
                    Ok(listener) => listeners.push(listener),
                    Err(error) if error.kind() == std::io::ErrorKind::AddrInUse => bail!(
                        "port {}, which broker{} would need, is in use: does another `aklight up` \
                         run? End it, or choose other ports with --port",
                        address.port(),
                        broker.id
                    ),
                    Err(error) => {
                        return Err(error).with_context(|| format!("cannot listen on {address}"));
                    }
                }
            }
        }
        Ok(())
    }

    /// Enables another protocol on all brokers, on ports that begin at `first`. If one of these ports is in use, the
    /// protocol stays disabled on all brokers. That is not an error, because many hosts already run such a server.
    pub fn enable_listener(&mut self, protocol: &str, first: Option<u16>) {
        let Some(first) = first else { return };
        let flag = protocol.to_lowercase();
        let addresses = (first..).map(|port| SocketAddr::from((Ipv4Addr::LOCALHOST, port)));
        let addresses: Vec<_> = addresses.take(self.brokers.len()).collect();
        if let Some(in_use) = addresses
            .iter()
            .find(|address| TcpListener::bind(address).is_err())
        {
            let port = in_use.port();
            self.listener_notes.push(format!(
                "{protocol} is not served, because port {port} is in use: see --{flag}-port"
            ));
            return;
        }

        for (broker, address) in self.brokers.iter_mut().zip(&addresses) {
            broker
                .listener_flags
                .push(format!("--listen-{flag}={address}"));
        }

        let addresses = join(addresses.iter().map(ToString::to_string));
        self.listener_notes
            .push(format!("{protocol} clients: {addresses}"));
    }

    /// Returns the addresses of all brokers for clients, in the format of `--brokers`.
    pub fn client_addresses(&self) -> String {
        join(self.brokers.iter().map(|broker| broker.line.to_string()))
    }

    /// Returns the flag `--http` with a blank before it, or nothing if clients can derive it from `--brokers`.
    pub fn http_flag(&self) -> String {
        let is_default = self.brokers.iter().all(|broker| {
            broker.line.port().checked_add(HTTP_PORT_OFFSET) == Some(broker.http.port())
        });
        if is_default {
            return String::new();
        }
        let addresses = join(self.brokers.iter().map(|broker| broker.http.to_string()));
        format!(" --http {addresses}")
    }

    /// Returns the address of the first broker's web UI.
    pub fn web_url(&self) -> String {
        let first = || {
            self.brokers
                .first()
                .map(|broker| format!("http://{}/", broker.http))
        };
        self.public_url.clone().or_else(first).unwrap_or_default()
    }

    /// Returns the command line of a broker.
    pub fn command_for(&self, broker: &BrokerSpec) -> Vec<String> {
        let mut command = vec![
            "broker".to_owned(),
            format!("--node-id={}", broker.id),
            format!("--data-dir={}", broker.data.to_string_lossy()),
            format!("--listen={}", broker.line),
            format!("--listen-http={}", broker.http),
        ];
        command.extend(broker.listener_flags.iter().cloned());

        if !self.is_single_broker() {
            let peers = self
                .brokers
                .iter()
                .map(|peer| format!("{}@{}", peer.id, peer.peer));
            command.push(format!("--listen-peer={}", broker.peer));
            command.push(format!("--peers={}", join(peers)));
        }
        command
    }

    fn is_single_broker(&self) -> bool {
        self.brokers.len() == 1
    }
}

impl BrokerSpec {
    fn new(id: usize, port: u16, data: PathBuf) -> Self {
        let index = u16::try_from(id - 1).unwrap_or(u16::MAX);
        let address_at = |offset: u16| {
            SocketAddr::from((
                Ipv4Addr::LOCALHOST,
                port.saturating_add(index).saturating_add(offset),
            ))
        };
        let line = address_at(0);
        let http = address_at(HTTP_PORT_OFFSET);
        let peer = address_at(PEER_PORT_OFFSET);
        Self {
            id,
            line,
            http,
            peer,
            data,
            listener_flags: Vec::new(),
        }
    }

    fn listen_addresses(&self, is_single_broker: bool) -> Vec<SocketAddr> {
        if is_single_broker {
            vec![self.line, self.http]
        } else {
            vec![self.line, self.http, self.peer]
        }
    }
}

fn ensure_same_count(data: &Path, existing: usize, requested: Option<usize>) -> anyhow::Result<()> {
    match requested {
        Some(requested) if requested != existing => bail!(
            "{} holds a cluster of {existing}: start it with --brokers {existing}, or start a new \
             one of {requested} with another --dir",
            data.display()
        ),
        _ => Ok(()),
    }
}

fn join(items: impl Iterator<Item = String>) -> String {
    items.collect::<Vec<_>>().join(",")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Creates a temporary directory with one broker directory for each of `names`. An empty name stands for `data`.
    fn dir_with(names: &[&str]) -> tempfile::TempDir {
        let dir = tempfile::tempdir().expect("a directory");
        for name in names {
            let broker_dir = dir.path().join("data").join(name);
            std::fs::create_dir_all(&broker_dir).expect("made");
            std::fs::write(broker_dir.join(IDENTITY_FILE), "{}").expect("written");
        }
        dir
    }

    fn brokers(names: &[&str], requested: Option<usize>) -> Result<usize, String> {
        let dir = dir_with(names);
        let layout =
            ClusterLayout::new(dir.path(), 7000, requested).map_err(|error| error.to_string())?;
        Ok(layout.brokers.len())
    }

    #[test]
    fn an_empty_directory_gets_three_brokers_or_the_requested_count() {
        assert_eq!((brokers(&[], None), brokers(&[], Some(1))), (Ok(3), Ok(1)));
        assert_eq!(brokers(&[], Some(5)), Ok(5));
        assert!(
            ["0", "2", "4", "7", "x"]
                .iter()
                .all(|text| parse_count(text).is_err())
        );
        assert_eq!(parse_count("3"), Ok(3));
    }

    #[test]
    fn an_existing_directory_keeps_its_broker_count() {
        let three = ["broker1", "broker2", "broker3"];
        assert_eq!(
            (brokers(&three, None), brokers(&three, Some(3))),
            (Ok(3), Ok(3))
        );
        assert!(
            brokers(&three, Some(5))
                .expect_err("refused")
                .contains("--brokers 3")
        );
        assert_eq!(
            brokers(&["broker1", "broker2"], None),
            Ok(3),
            "the third directory is lost"
        );
        assert_eq!(brokers(&["broker1"], None), Ok(1));
    }

    #[test]
    fn the_directory_of_a_single_broker_is_refused() {
        let error = brokers(&[""], None).expect_err("refused");
        assert!(error.contains("choose another --dir"), "{error}");
    }

    #[test]
    fn each_broker_has_its_own_ports_and_directory() {
        let layout = ClusterLayout::new(Path::new("/x"), 7000, Some(3)).expect("a layout");
        assert_eq!(
            layout.client_addresses(),
            "127.0.0.1:7000,127.0.0.1:7001,127.0.0.1:7002"
        );

        let command = layout.command_for(&layout.brokers[1]).join(" ");
        assert_eq!(
            command,
            "broker --node-id=2 --data-dir=/x/data/broker2 --listen=127.0.0.1:7001 \
             --listen-http=127.0.0.1:7071 --listen-peer=127.0.0.1:7091 \
             --peers=1@127.0.0.1:7090,2@127.0.0.1:7091,3@127.0.0.1:7092"
        );

        let single = ClusterLayout::new(Path::new("/x"), 7000, Some(1)).expect("a layout");
        let command = single.command_for(&single.brokers[0]).join(" ");
        assert!(!command.contains("peer"), "{command}");
        let last = BrokerSpec::new(BROKERS_MAX, PORT_MAX, PathBuf::new());
        assert_eq!(last.peer.port(), u16::MAX);
    }
}
