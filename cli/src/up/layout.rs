//! Which brokers `up` runs, with their numbers, ports and folders.
//!
//! ```text
//!            port for clients  for HTTP  for other brokers  for Kafka  for MQTT  folder
//!  broker1               7000      7070               7090       9092      1883  DIR/data/broker1
//!  broker2               7001      7071               7091       9093      1884  DIR/data/broker2
//! ```
//!
//! The first version of `up` ran only one broker, with the folder `DIR/data`. Such a folder can still be used.
//!
//! Invariant: an existing cluster keeps its number of brokers. A cluster of one broker is not extended to three,
//! although three is the default. A cluster of three brokers is not run with only one.

use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::path::{Path, PathBuf};

use aklight_broker::config::HTTP_ABOVE;
use aklight_store::data_dir::IDENTITY;
use anyhow::{Context, bail};

/// The number that is added to a broker's client port to get the port on which it serves other brokers.
const PEER_ABOVE: u16 = 90;

/// The number of brokers in a new cluster. Three is the smallest number with which a cluster tolerates the loss of a
/// broker.
const BROKERS_DEFAULT: usize = 3;

/// The maximum number of brokers. Five tolerate the loss of two, and nobody needs more on one machine.
const BROKERS_MAX: usize = 5;

/// The client port of the first broker, unless the user chooses another one.
pub const PORT_DEFAULT: u16 = 7000;

/// The highest allowed client port of the first broker. It leaves room for all other ports, which have higher numbers.
pub const PORT_MAX: u16 = u16::MAX - PEER_ABOVE - (BROKERS_MAX as u16 - 1);

/// The brokers to run, and a remark for the user.
#[derive(Debug)]
pub struct Layout {
    /// The brokers with their addresses and folders.
    pub brokers: Vec<Broker>,
    /// A message that explains the number of brokers. It is set only if the number may surprise the user.
    pub remark: Option<String>,
    /// The URL at which browsers reach the broker's web page, if the user has given one with `--public-url`.
    pub public_url: Option<String>,
    /// Messages for the user that say at which addresses Kafka and MQTT are served, or why they are not served.
    pub doors: Vec<String>,
}

/// The addresses and the folder of one broker.
#[derive(Debug)]
pub struct Broker {
    /// The broker's id.
    pub id: usize,
    /// The address for clients.
    pub line: SocketAddr,
    http: SocketAddr,
    peer: SocketAddr,
    data: PathBuf,
    /// The flags that make the broker listen for Kafka and MQTT clients.
    doors: Vec<String>,
}

/// Parses the number of brokers that the user chose, which must be 1, 3 or 5.
pub fn count(text: &str) -> Result<usize, String> {
    match text.parse() {
        Ok(count @ (1 | 3 | 5)) => Ok(count),
        _ => {
            Err("write 1, 3 or 5: an even number tolerates no more failures than one fewer".into())
        }
    }
}

impl Layout {
    /// Returns the layout of the cluster that the folder already holds. If the folder is empty, returns the layout of a
    /// new cluster with `wanted` brokers, or with the default number if `wanted` is `None`.
    pub fn new(dir: &Path, port: u16, wanted: Option<usize>) -> anyhow::Result<Self> {
        let data = dir.join("data");
        let place = |id: usize, data: PathBuf| Broker::new(id, port, data);
        if data.join(IDENTITY).exists() {
            refuse_other(&data, 1, wanted)?;
            let remark = wanted.is_none().then(|| {
                format!(
                    "{} holds a cluster of one broker, which starts again; for {BROKERS_DEFAULT} \
                     brokers, start a new cluster with another --dir",
                    data.display()
                )
            });
            return Ok(Self {
                brokers: vec![place(1, data)],
                remark,
                public_url: None,
                doors: Vec::new(),
            });
        }
        let folder = |id: usize| data.join(format!("broker{id}"));
        let highest = (1..=BROKERS_MAX).rev().find(|id| folder(*id).join(IDENTITY).exists());
        let count = match highest {
            // A cluster has an odd number of brokers. So if the last folder is, say, `broker2`, then `broker3` is
            // missing. `broker3` is started without its data anyway, because it then reports an error that tells the
            // user what to do.
            Some(highest) => {
                let held = highest + usize::from(highest % 2 == 0);
                refuse_other(&data, held, wanted)?;
                held
            }
            None => wanted.unwrap_or(BROKERS_DEFAULT),
        };
        let brokers = (1..=count).map(|id| place(id, folder(id))).collect();
        Ok(Self { brokers, remark: None, public_url: None, doors: Vec::new() })
    }

    /// Returns the layout of `aklight serve`, which has one broker.
    pub fn alone(line: SocketAddr, http: SocketAddr, data: PathBuf) -> Self {
        Self {
            brokers: vec![Broker { id: 1, line, http, peer: line, data, doors: Vec::new() }],
            remark: None,
            public_url: None,
            doors: Vec::new(),
        }
    }

    /// Checks that all ports are free. This happens before the brokers start, because another process that answers on a
    /// port would be mistaken for a broker.
    pub fn check_ports_are_free(&self) -> anyhow::Result<()> {
        let mut held = Vec::new();
        for broker in &self.brokers {
            for address in broker.listens(self.is_alone()) {
                match TcpListener::bind(address) {
                    Ok(listener) => held.push(listener),
                    Err(error) if error.kind() == std::io::ErrorKind::AddrInUse => bail!(
                        "port {}, which broker{} would need, is taken: does another `aklight up` \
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
    /// protocol stays disabled on all brokers. That is not an error, because many machines already run such a server.
    pub fn open_door(&mut self, protocol: &str, first: Option<u16>) {
        let Some(first) = first else { return };
        let flag = protocol.to_lowercase();
        let addresses = (first..).map(|port| SocketAddr::from((Ipv4Addr::LOCALHOST, port)));
        let addresses: Vec<_> = addresses.take(self.brokers.len()).collect();
        if let Some(taken) = addresses.iter().find(|address| TcpListener::bind(address).is_err()) {
            let port = taken.port();
            self.doors.push(format!(
                "{protocol} is not served, because port {port} is taken: see --{flag}-port"
            ));
            return;
        }
        for (broker, address) in self.brokers.iter_mut().zip(&addresses) {
            broker.doors.push(format!("--{flag}-listen={address}"));
        }
        self.doors.push(format!(
            "{protocol} clients: {}",
            join(addresses.iter().map(ToString::to_string))
        ));
    }

    /// Returns the addresses of all brokers for clients, in the format of `--brokers`.
    pub fn for_clients(&self) -> String {
        join(self.brokers.iter().map(|broker| broker.line.to_string()))
    }

    /// Returns the address of the first broker's web page.
    pub fn page(&self) -> String {
        let first = || self.brokers.first().map(|broker| format!("http://{}/", broker.http));
        self.public_url.clone().or_else(first).unwrap_or_default()
    }

    /// Returns the command line of a broker.
    pub fn command_of(&self, broker: &Broker) -> Vec<String> {
        let mut command = vec![
            "broker".to_owned(),
            format!("--node-id={}", broker.id),
            format!("--data-dir={}", broker.data.to_string_lossy()),
            format!("--listen={}", broker.line),
            format!("--listen-http={}", broker.http),
        ];
        command.extend(broker.doors.iter().cloned());
        if !self.is_alone() {
            let peers = self.brokers.iter().map(|peer| format!("{}@{}", peer.id, peer.peer));
            command.push(format!("--listen-peer={}", broker.peer));
            command.push(format!("--peers={}", join(peers)));
        }
        command
    }

    fn is_alone(&self) -> bool {
        self.brokers.len() == 1
    }
}

impl Broker {
    fn new(id: usize, port: u16, data: PathBuf) -> Self {
        let above = u16::try_from(id - 1).unwrap_or(u16::MAX);
        let at = |step: u16| {
            SocketAddr::from((Ipv4Addr::LOCALHOST, port.saturating_add(above).saturating_add(step)))
        };
        Self {
            id,
            line: at(0),
            http: at(HTTP_ABOVE),
            peer: at(PEER_ABOVE),
            data,
            doors: Vec::new(),
        }
    }

    fn listens(&self, alone: bool) -> impl Iterator<Item = SocketAddr> {
        [self.line, self.http].into_iter().chain((!alone).then_some(self.peer))
    }
}

fn refuse_other(data: &Path, held: usize, wanted: Option<usize>) -> anyhow::Result<()> {
    match wanted {
        Some(wanted) if wanted != held => bail!(
            "{} holds a cluster of {held}: start it with --brokers {held}, or start a new \
             one of {wanted} with another --dir",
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

    /// Creates a temporary folder with one broker folder for each of `names`. An empty name stands for the layout of
    /// the first version, in which the only broker uses `data` itself.
    fn holding(names: &[&str]) -> tempfile::TempDir {
        let dir = tempfile::tempdir().expect("a folder");
        for name in names {
            let folder = dir.path().join("data").join(name);
            std::fs::create_dir_all(&folder).expect("made");
            std::fs::write(folder.join(IDENTITY), "{}").expect("written");
        }
        dir
    }

    fn brokers(names: &[&str], wanted: Option<usize>) -> Result<usize, String> {
        let dir = holding(names);
        let layout = Layout::new(dir.path(), 7000, wanted).map_err(|error| error.to_string())?;
        Ok(layout.brokers.len())
    }

    #[test]
    fn an_empty_folder_gets_three_or_as_many_as_are_wanted() {
        assert_eq!((brokers(&[], None), brokers(&[], Some(1))), (Ok(3), Ok(1)));
        assert_eq!(brokers(&[], Some(5)), Ok(5));
        assert!(["0", "2", "4", "7", "x"].iter().all(|text| count(text).is_err()));
        assert_eq!(count("3"), Ok(3));
    }

    #[test]
    fn a_folder_goes_on_as_what_it_was() {
        assert_eq!((brokers(&[""], None), brokers(&[""], Some(1))), (Ok(1), Ok(1)));
        assert!(brokers(&[""], Some(3)).expect_err("refused").contains("--brokers 1"));
        let three = ["broker1", "broker2", "broker3"];
        assert_eq!((brokers(&three, None), brokers(&three, Some(3))), (Ok(3), Ok(3)));
        assert!(brokers(&three, Some(5)).expect_err("refused").contains("--brokers 3"));
        assert_eq!(brokers(&["broker1", "broker2"], None), Ok(3), "the third folder is lost");
        assert_eq!(brokers(&["broker1"], None), Ok(1));
        let old = holding(&[""]);
        let layout = Layout::new(old.path(), 7000, None).expect("goes on");
        assert!(layout.remark.expect("said").contains("a cluster of one broker"));
        assert_eq!(layout.brokers[0].data, old.path().join("data"));
    }

    #[test]
    fn each_broker_has_ports_and_a_folder_of_its_own() {
        let layout = Layout::new(Path::new("/x"), 7000, Some(3)).expect("a layout");
        assert_eq!(layout.for_clients(), "127.0.0.1:7000,127.0.0.1:7001,127.0.0.1:7002");
        let command = layout.command_of(&layout.brokers[1]).join(" ");
        assert_eq!(
            command,
            "broker --node-id=2 --data-dir=/x/data/broker2 --listen=127.0.0.1:7001 \
             --listen-http=127.0.0.1:7071 --listen-peer=127.0.0.1:7091 \
             --peers=1@127.0.0.1:7090,2@127.0.0.1:7091,3@127.0.0.1:7092"
        );
        let alone = Layout::new(Path::new("/x"), 7000, Some(1)).expect("a layout");
        let command = alone.command_of(&alone.brokers[0]).join(" ");
        assert!(!command.contains("peer"), "{command}");
        let last = Broker::new(BROKERS_MAX, PORT_MAX, PathBuf::new());
        assert_eq!(last.peer.port(), u16::MAX);
    }
}
