//! Starts brokers as separate processes. Each gets the addresses of the others in `--peers`, so they form a cluster.
//!
//! The system chooses the ports. They are reserved first, because every broker must know the ports
//! of all others when it starts.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::ExitStatus;
use std::thread::{self, ThreadId};

use nix::sys::signal::Signal;
use parking_lot::{Condvar, Mutex};
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::broker::READY_LOG_TEXT;
use crate::http::{get, post, try_http};
use crate::{
    BrokerProcess, FetchedRecord, LONG_TIMEOUT, LineClient, free_port, wait_until, wait_within,
};

/// A cluster of broker processes, which are killed on drop.
pub struct Cluster {
    dir: TempDir,
    flags: Vec<String>,
    nodes: BTreeMap<u64, ClusterNode>,
    _permit: ClusterPermit,
}

/// The election timeout of a cluster whose flags name none. With the default, unoptimized brokers on a busy host
/// replace leaders that are alive.
const ELECTION_TIMEOUT: &str = "--election-timeout=750ms";

/// The thread of each [`ClusterPermit`].
static PERMIT_HOLDERS: Mutex<Vec<ThreadId>> = Mutex::new(Vec::new());
static PERMIT_RELEASED: Condvar = Condvar::new();

/// Allows a test to run several brokers. An overloaded host would delay their heartbeats, so the number of such tests
/// is limited, however many threads the test runner has.
pub struct ClusterPermit(ThreadId);

impl ClusterPermit {
    /// Waits for a permit. A test that has one gets more at once, because it could otherwise wait for itself.
    pub fn acquire() -> Self {
        // The brokers of a test spend about half of their time waiting.
        let permits_max = 2 * thread::available_parallelism().map_or(1, usize::from);
        let me = thread::current().id();

        let mut holders = PERMIT_HOLDERS.lock();
        PERMIT_RELEASED.wait_while(&mut holders, |holders| {
            holders.len() >= permits_max && !holders.contains(&me)
        });
        holders.push(me);
        Self(me)
    }
}

impl Drop for ClusterPermit {
    fn drop(&mut self) {
        let mut holders = PERMIT_HOLDERS.lock();
        let index = holders
            .iter()
            .position(|holder| *holder == self.0)
            .expect("it was acquired");
        holders.swap_remove(index);
        PERMIT_RELEASED.notify_one();
    }
}

/// The addresses of a broker, and its process if it runs.
struct ClusterNode {
    client: SocketAddr,
    http: SocketAddr,
    peer: SocketAddr,
    process: Option<BrokerProcess>,
}

impl Cluster {
    /// Starts the given number of brokers. Waits until they have formed a cluster, and all of them
    /// know the leader of each Raft group.
    pub fn start(brokers: u64, flags: &[&str]) -> Self {
        let mut cluster = Self::planned(brokers, flags);
        cluster.start_all();
        cluster
    }

    /// Chooses ports and directories for brokers that are not started yet.
    pub fn planned(brokers: u64, flags: &[&str]) -> Self {
        let flags = flags.iter().map(|&flag| flag.to_owned()).collect();
        let dir = tempfile::tempdir().expect("a directory");
        let mut cluster = Self {
            dir,
            flags,
            nodes: BTreeMap::new(),
            _permit: ClusterPermit::acquire(),
        };
        cluster.plan(1..=brokers);
        cluster
    }

    /// Chooses ports for more brokers. Returns the peer address of the last one.
    pub fn plan(&mut self, ids: impl IntoIterator<Item = u64>) -> SocketAddr {
        for id in ids {
            let port = free_port();
            let [client, http, peer] =
                [0, 70, 90].map(|offset| ([127, 0, 0, 1], port + offset).into());
            let node = ClusterNode {
                client,
                http,
                peer,
                process: None,
            };
            self.nodes.insert(id, node);
        }
        self.nodes.last_key_value().expect("a broker").1.peer
    }

    /// Sets the flags of the brokers that are started from now on.
    pub fn set_flags(&mut self, flags: &[&str]) {
        self.flags = flags.iter().map(|&flag| flag.to_owned()).collect();
    }

    /// Returns all brokers, including stopped ones.
    pub fn ids(&self) -> Vec<u64> {
        self.nodes.keys().copied().collect()
    }

    /// Returns the running brokers.
    pub fn running(&self) -> Vec<u64> {
        let running = self.nodes.iter().filter(|(_, node)| node.process.is_some());
        running.map(|(id, _)| *id).collect()
    }

    /// Returns the data directory of a broker.
    pub fn data_dir(&self, id: u64) -> PathBuf {
        self.dir.path().join(format!("broker{id}"))
    }

    /// Starts a broker, and does not wait until it serves clients.
    pub fn spawn(&mut self, id: u64) {
        let peers: String = self
            .nodes
            .iter()
            .map(|(id, node)| format!("{id}@{},", node.peer))
            .collect();
        let node = &self.nodes[&id];
        let node_id = id.to_string();
        let addresses = [node.client, node.http, node.peer].map(|address| address.to_string());
        let mut flags = vec!["--node-id", &node_id, "--peers", &peers];
        let names = ["--listen", "--listen-http", "--listen-peer"];
        flags.extend(
            names
                .into_iter()
                .zip(&addresses)
                .flat_map(|(name, value)| [name, value.as_str()]),
        );
        flags.extend(self.flags.iter().map(String::as_str));
        if !flags
            .iter()
            .any(|flag| flag.starts_with("--election-timeout"))
        {
            flags.push(ELECTION_TIMEOUT);
        }
        let process = BrokerProcess::spawn(&self.data_dir(id), &flags);
        self.nodes.get_mut(&id).expect("planned").process = Some(process);
    }

    /// Starts a broker and waits until it serves clients.
    pub fn start_one(&mut self, id: u64) {
        self.spawn(id);
        self.process(id).wait_for_log(READY_LOG_TEXT);
    }

    /// Starts all stopped brokers, and waits until the cluster is ready.
    pub fn start_all(&mut self) {
        let mut stopped = self.ids();
        stopped.retain(|id| self.nodes[id].process.is_none());
        for id in &stopped {
            self.spawn(*id);
        }
        for id in stopped {
            self.process(id).wait_for_log(READY_LOG_TEXT);
        }
        self.wait_until_ready();
    }

    /// Adds a broker through broker 1, and starts it.
    pub fn add(&mut self, id: u64) {
        let peer = self.plan([id]).to_string();
        self.post_ok(1, "/cluster/add", &json!({ "id": id, "peer": peer }));
        self.start_one(id);
    }

    /// Returns the process of a running broker.
    pub fn process(&mut self, id: u64) -> &mut BrokerProcess {
        self.nodes
            .get_mut(&id)
            .and_then(|node| node.process.as_mut())
            .expect("it runs")
    }

    fn take(&mut self, id: u64) -> BrokerProcess {
        self.nodes
            .get_mut(&id)
            .and_then(|node| node.process.take())
            .expect("it runs")
    }

    /// Kills a broker with `kill -9`.
    pub fn kill(&mut self, id: u64) {
        self.take(id).kill();
    }

    /// Kills all brokers with `kill -9`, without waiting for one to exit before the next is killed.
    pub fn kill_all(&mut self) {
        let running = self.running();
        for id in &running {
            self.process(*id).signal(Signal::SIGKILL);
        }
        for id in running {
            self.kill(id);
        }
    }

    /// Stops a broker with SIGTERM, and waits until it has exited.
    pub fn stop(&mut self, id: u64) -> ExitStatus {
        self.take(id).terminate()
    }

    /// Returns a broker's address for the line protocol.
    pub fn client(&self, id: u64) -> SocketAddr {
        self.nodes[&id].client
    }

    /// Returns a broker's peer address.
    pub fn peer(&self, id: u64) -> SocketAddr {
        self.nodes[&id].peer
    }

    /// Returns a broker's address for HTTP.
    pub fn http_address(&self, id: u64) -> SocketAddr {
        self.nodes[&id].http
    }

    /// Returns the addresses of all brokers for the line protocol.
    pub fn clients(&self) -> Vec<SocketAddr> {
        self.nodes.values().map(|node| node.client).collect()
    }

    /// Connects to a broker with the line protocol.
    pub fn connect(&self, id: u64) -> LineClient {
        LineClient::connect(self.client(id))
    }

    /// Sends a broker a GET request. Returns the status and the body.
    pub fn get(&self, id: u64, path: &str) -> (u16, String) {
        get(self.nodes[&id].http, path)
    }

    /// Sends a broker an admin request. Returns the status and the text of its response.
    ///
    /// The request is repeated while the broker asks for that. On a busy host, a leadership transfer can fail and be
    /// retried, so that the removal of a broker takes longer than one request waits.
    pub fn post(&self, id: u64, path: &str, body: &Value) -> (u16, String) {
        wait_within(LONG_TIMEOUT, &format!("{path} {body} is complete"), || {
            let (status, response) = post(self.nodes[&id].http, path, &body.to_string());
            let response: Value = serde_json::from_str(&response).expect(&response);
            let field = if status == 200 { "done" } else { "error" };
            let text = response[field].as_str().expect("a text");
            (!text.contains("repeat this request to wait again")).then(|| (status, text.to_owned()))
        })
    }

    /// Sends a broker an admin request, and checks that it succeeds.
    pub fn post_ok(&self, id: u64, path: &str, body: &Value) -> String {
        let (status, text) = self.post(id, path, body);
        assert_eq!(status, 200, "{path} {body}: {text}");
        text
    }

    /// Sends a broker an admin request, and checks that it fails with this status and a text that contains `reason`.
    #[track_caller]
    pub fn post_refused(&self, id: u64, path: &str, body: &Value, status: u16, reason: &str) {
        let (actual, text) = self.post(id, path, body);
        assert!(
            actual == status && text.contains(reason),
            "{path} {body}: {actual} {text}"
        );
    }

    /// Sends an arbitrary HTTP request to a broker.
    pub fn http(&self, id: u64, head: &str, body: &str) -> (u16, String) {
        try_http(self.nodes[&id].http, head, body).expect("HTTP is served")
    }

    /// Returns a broker's reply to `GET /cluster`, or `None` if the request does not succeed.
    pub fn view(&self, id: u64) -> Option<Value> {
        let response = try_http(self.nodes[&id].http, "GET /cluster HTTP/1.1\r\n", "").ok();
        let (_, body) = response.filter(|(status, _)| *status == 200)?;
        Some(serde_json::from_str(&body).expect("JSON"))
    }

    /// Returns a Raft group (a partition or the metadata) as a broker reports it.
    pub fn group(&self, id: u64, group: &str) -> Option<Value> {
        let view = self.view(id)?;
        view["groups"]
            .as_array()?
            .iter()
            .find(|g| g["group"] == group)
            .cloned()
    }

    /// Returns the leader of a Raft group as broker `id` sees it. Returns `None` until the leader
    /// itself has reported that it leads.
    pub fn leader(&self, id: u64, group: &str) -> Option<u64> {
        let group = self.group(id, group)?;
        let has_leader = group["replicas"]
            .as_array()
            .is_some_and(|replicas| !replicas.is_empty());
        if !has_leader {
            return None;
        }
        group["leader"].as_u64()
    }

    /// Waits until all running brokers name the same running broker as the leader of a Raft group.
    /// Returns the leader's id.
    pub fn agreed_leader(&self, group: &str) -> u64 {
        let running = self.running();
        wait_until(
            &format!("all brokers agree on the leader of {group}"),
            || {
                let leaders: BTreeSet<_> =
                    running.iter().map(|id| self.leader(*id, group)).collect();
                if leaders.len() != 1 {
                    return None;
                }
                let leader = *leaders.first()?;
                leader.filter(|leader| running.contains(leader))
            },
        )
    }

    /// Waits until every running broker is ready, and every group has a leader.
    pub fn wait_until_ready(&self) {
        let running = self.running();
        wait_until("all brokers are ready", || {
            running.iter().all(|id| self.get(*id, "/readyz").0 == 200)
        });
        let view = self.view(running[0]).expect("a cluster view");
        for group in view["groups"].as_array().expect("a list") {
            self.agreed_leader(group["group"].as_str().expect("its name"));
        }
    }

    /// Returns every record of a broker, as [`read_records`] does.
    pub fn records(&self, id: u64) -> Vec<(u32, u64, String)> {
        read_records(&mut self.connect(id), 0)
    }
}

/// Returns the records of a broker from the offset `from` on, as (partition, offset, `topic|key|payload`). Checks that
/// the offsets have no gaps, and that they reach the end offsets that the broker has reported before.
pub fn read_records(client: &mut LineClient, from: u64) -> Vec<(u32, u64, String)> {
    let cluster = wait_until("the end of every partition is known", || {
        let cluster = client.listing("CLUSTER");
        let mut partitions = cluster.iter().filter(|line| line.starts_with("PARTITION|"));
        let has_leader = |line: &String| line.split('|').nth(2).is_some_and(|id| id != "-");
        partitions.all(has_leader).then_some(cluster)
    });

    let mut records = Vec::new();
    for line in cluster
        .iter()
        .filter_map(|line| line.strip_prefix("PARTITION|"))
    {
        let fields: Vec<u64> = line.split('|').map(|f| f.parse().unwrap_or(0)).collect();
        let partition = fields[0] as u32;
        let mut next = fields[2].max(from);
        let end = fields[3];
        for FetchedRecord {
            topic,
            offset,
            key,
            payload,
        } in client.fetch_all("#", partition, next, 1000)
        {
            assert_eq!(
                offset, next,
                "the offsets of partition {partition} have no gap"
            );
            records.push((partition, offset, format!("{topic}|{key}|{payload}")));
            next += 1;
        }

        assert!(
            next >= end,
            "partition {partition} ends at {end}, but was read only up to {next}"
        );
    }
    records
}

/// Checks that two brokers returned the same records. If not, the message names the first difference.
pub fn assert_same(one: &[(u32, u64, String)], other: &[(u32, u64, String)]) {
    let difference = one.iter().zip(other).find(|(one, other)| one != other);
    assert_eq!(difference, None);
    assert_eq!(one.len(), other.len(), "the record counts differ");
}
