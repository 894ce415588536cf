//! Forms a new cluster, or makes a broker part of an existing one.
//!
//! A new cluster is formed only when all brokers in `--peers` are up, have empty disks, and were given the same
//! `--peers`. So a broker that has lost its disk cannot form a new cluster while another broker still has its data. The
//! broker with the lowest id creates the cluster's id, sends it to the others, and starts the cluster. If a broker with
//! an empty disk finds an existing cluster, it may join only after a user has added it (`aklight cluster add`). A
//! broker that was a member but now has an empty disk is refused, because others may rely on the votes and records that
//! it has lost.
//!
//! A broker with an empty disk sends a handshake to the other brokers of `--peers` until it can continue:
//!
//! | the responses | this broker |
//! |---|---|
//! | a cluster exists, and expects this broker or has just accepted it | joins the cluster |
//! | a cluster exists, and this broker was removed from it or was a member with another disk | does not start |
//! | a cluster exists, but does not know this broker | retries, until it is added |
//! | all have the same `--peers`, and no cluster exists | forms one: the lowest id sends the bootstrap request |
//! | anything else | retries |
//!
//! Each step is on disk before the next one begins. After a crash at any point, the broker therefore continues with the
//! step that was not finished.

use std::sync::Arc;
use std::time::Duration;

use aklight_common::{BrokerId, boxed};
use aklight_partition::events::EventLog;
use aklight_raft::{BootstrapMode, GroupId, Peer, PeerError, Peers, RpcKind};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};

use crate::data_dir::{DataDir, DataDirError};
use crate::handshake::{
    BootstrapRequest, HandshakeHandler, HandshakeRequest, HandshakeResponse, PendingBootstrap,
    RPC_TIMEOUT, send_handshake,
};
use crate::messages::{short_name, to_json};
use crate::metadata::MemberStatus;
use crate::rpc_handler::PeerRpcHandler;

/// The interval between rounds of requests to the other brokers.
const RETRY_INTERVAL: Duration = Duration::from_millis(300);

/// How often a waiting broker logs what it is waiting for.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// Why a broker cannot become part of the cluster.
#[derive(Debug, thiserror::Error)]
pub enum JoinError {
    /// The cluster already has a member with this broker's id, but that member used another data directory.
    #[error(
        "broker {broker} is a member of cluster {cluster} with another --data-dir than this one, which is empty. The other brokers rely on the votes and records in that --data-dir. Restore it, or replace the broker with this one under a new id: aklight cluster replace {broker} NEW@HOST:7090, and start it with --node-id NEW"
    )]
    DataDirMismatch {
        /// The id of this broker.
        broker: BrokerId,
        /// The cluster.
        cluster: String,
    },
    /// The broker was removed from the cluster.
    #[error(
        "broker {broker} was removed from cluster {cluster}, and the id of a removed broker is never reused: add this broker under a new id (aklight cluster add NEW@HOST:7090), and start it with --node-id NEW and an empty --data-dir"
    )]
    Removed {
        /// The id of this broker.
        broker: BrokerId,
        /// The cluster.
        cluster: String,
    },
    /// The data directory is a copy, and the broker that it was copied from is running.
    #[error(
        "broker {broker} of cluster {cluster} is already running at {address}, and this --data-dir is a copy of its directory: two brokers with the same id would lose records. To move the broker, stop the other one first. To add a broker, start it with an empty --data-dir and a new id: aklight cluster add NEW@HOST:7090"
    )]
    DuplicateBroker {
        /// The broker.
        broker: BrokerId,
        /// The cluster.
        cluster: String,
        /// The address of the other broker, which is already running with this id.
        address: String,
    },
    /// The data directory cannot be written.
    #[error(transparent)]
    DataDir(#[from] DataDirError),
}

/// The responses of the other brokers, and the brokers that did not respond.
#[derive(Default)]
struct HandshakeResults {
    responses: Vec<(BrokerId, HandshakeResponse)>,
    unreachable: Vec<(BrokerId, PeerError)>,
}

/// The state of a broker that is joining.
struct Bootstrapper<'a> {
    rpc_handler: &'a Arc<PeerRpcHandler>,
    dir: &'a DataDir,
    peers: &'a Peers,
    events: &'a EventLog,
    /// The id and address of each broker that `--peers` names. Empty in a cluster of one.
    initial_members: Vec<Peer>,
    /// A random id that distinguishes this process from all other broker processes.
    process: String,
    bootstrap_requests: mpsc::Receiver<PendingBootstrap>,
    last_logged_at: Option<Instant>,
}

/// Makes this broker part of its cluster. Returns at once if the broker was part of the cluster before.
/// Otherwise the function waits for the other brokers. `configured` is the list from `--peers`. `has_entries` is
/// whether the metadata's log has any entries.
///
/// # Errors
/// When the cluster refuses the broker, or the data directory cannot be written.
#[boxed]
pub async fn join(
    rpc_handler: &Arc<PeerRpcHandler>,
    dir: &DataDir,
    peers: &Peers,
    configured: &[Peer],
    has_entries: bool,
    events: &EventLog,
) -> Result<BootstrapMode, JoinError> {
    let initial_members = configured.to_vec();
    for peer in configured {
        peers.set_address(peer.id, &peer.address);
    }

    // The incarnation must be on disk before another broker learns it. If this broker creates a single-broker cluster,
    // there is no other broker, so the write can wait until the cluster's id is stored.
    if initial_members.len() > 1 || !dir.identity().cluster.is_empty() {
        dir.persist_identity()?;
    }

    let (sender, bootstrap_requests) = mpsc::channel(1);
    let incarnation = dir.identity().incarnation;
    peers.set_cluster(&dir.identity().cluster);
    rpc_handler.set_cluster(&dir.identity().cluster);
    let process = random_id();
    let handshake = HandshakeHandler {
        incarnation,
        process: process.clone(),
        initial_members: initial_members.clone(),
        bootstrap_requests: sender,
    };
    rpc_handler.set_handshake_handler(Arc::new(handshake));

    let mut bootstrapper = Bootstrapper {
        rpc_handler,
        dir,
        peers,
        events,
        initial_members,
        process,
        bootstrap_requests,
        last_logged_at: None,
    };
    let mode = bootstrapper.join(has_entries).await?;
    let own_cluster = bootstrapper.dir.identity().cluster;
    peers.set_cluster(&own_cluster);
    rpc_handler.set_cluster(&own_cluster);

    // The broker that forms the cluster may restart and resend its bootstrap request, so keep serving these requests.
    let Bootstrapper {
        mut bootstrap_requests,
        ..
    } = bootstrapper;
    tokio::spawn(async move {
        while let Some((request, reply)) = bootstrap_requests.recv().await {
            let _ = reply.send(check_same_cluster(&own_cluster, &request.cluster));
        }
    });
    Ok(mode)
}

fn check_same_cluster(own_cluster: &str, requested: &str) -> Result<(), String> {
    if own_cluster == requested {
        Ok(())
    } else {
        Err("this broker belongs to another cluster".to_owned())
    }
}

/// Whether a handshake only asks for the state of the peer, or also asks to join its cluster.
#[derive(Clone, Copy, PartialEq, Eq)]
enum HandshakePurpose {
    Probe,
    Join,
}

impl Bootstrapper<'_> {
    async fn join(&mut self, has_entries: bool) -> Result<BootstrapMode, JoinError> {
        let identity = self.dir.identity();
        let me = self.peers.me();
        if !identity.cluster.is_empty() {
            self.check_not_removed(&identity.cluster).await?;
            return Ok(match identity.initial_members.first() {
                // This broker was stopped while it was forming the cluster. It continues with the stored cluster id,
                // because it may already have sent that id to the other brokers.
                Some(first) if first.id == me && !has_entries => {
                    self.distribute_cluster_id(identity.initial_members).await
                }
                Some(_) => BootstrapMode::Members(identity.initial_members),
                // This is a cluster of one broker. Either the broker was stopped before it had created all of its logs,
                // or its metadata log was moved away.
                None if self.peers.others().is_empty()
                    && !(has_entries && identity.is_complete) =>
                {
                    self.bootstrap_single()
                }
                None => BootstrapMode::Join,
            });
        }

        if has_entries || self.initial_members.len() <= 1 {
            // This broker forms a cluster by itself. Either it is the only initial member, or it has earlier data
            // (`has_entries`) but no cluster id, because its `broker.json` was lost.
            self.dir.set_cluster(&random_id(), Vec::new())?;
            return Ok(self.bootstrap_single());
        }

        loop {
            let HandshakeResults {
                responses,
                unreachable,
            } = self.handshake_all().await;
            let in_cluster = responses
                .iter()
                .find(|(_, response)| !response.cluster.is_empty());
            if let Some((from, response)) = in_cluster {
                if let Some(joined) = self.join_existing(*from, response.clone()).await? {
                    return Ok(joined);
                }
            } else if responses.len() + 1 == self.initial_members.len()
                && let Some(joined) = self.try_bootstrap(&responses).await?
            {
                return Ok(joined);
            } else if responses.len() + 1 < self.initial_members.len() {
                self.warn_unreachable(&unreachable);
            }

            if let Some(joined) = self.wait_for_bootstrap_request().await? {
                return Ok(joined);
            }
        }
    }

    /// Checks with the other brokers whether this broker was removed from the cluster while it was down. If it was, the
    /// removal is stored on disk for the next start, and an error is returned. If no broker responds, this broker
    /// continues to start. That is safe, because the other brokers refuse the messages of a removed broker.
    async fn check_not_removed(&self, cluster: &str) -> Result<(), JoinError> {
        let HandshakeResults { responses, .. } = self.handshake_all().await;
        // Copy the members' addresses from each response into `self.peers`. They are needed because the current leader
        // may have joined the cluster while this broker was down.
        for (_, response) in responses
            .iter()
            .filter(|(_, response)| response.cluster == cluster)
        {
            response.update_peers(self.peers);
        }

        if responses
            .iter()
            .any(|(_, response)| response.confirms_removal(cluster))
        {
            self.dir.mark_removed();
            let broker = self.peers.me();
            let cluster = cluster.to_owned();
            return Err(JoinError::Removed { broker, cluster });
        }
        self.check_not_duplicate(cluster).await
    }

    /// Checks that no other process responds at this broker's known address. If another process responds, the data
    /// directory was copied, and two brokers would vote under the same broker id.
    async fn check_not_duplicate(&self, cluster: &str) -> Result<(), JoinError> {
        let broker = self.peers.me();
        let Some(own_entry) = self.peers.all().into_iter().find(|peer| peer.id == broker) else {
            return Ok(());
        };

        match self.handshake(broker, HandshakePurpose::Probe).await {
            Ok(response) if response.has_member(cluster) && response.process != self.process => {
                let cluster = short_name(cluster);
                let address = own_entry.address;
                Err(JoinError::DuplicateBroker {
                    broker,
                    cluster,
                    address,
                })
            }
            _ => Ok(()),
        }
    }

    fn bootstrap_single(&self) -> BootstrapMode {
        let address = self
            .initial_members
            .first()
            .map(|peer| peer.address.clone());
        BootstrapMode::Members(vec![Peer {
            id: self.peers.me(),
            address: address.unwrap_or_default(),
        }])
    }

    /// Joins an existing cluster, if the cluster accepts this broker.
    async fn join_existing(
        &mut self,
        from: BrokerId,
        response: HandshakeResponse,
    ) -> Result<Option<BootstrapMode>, JoinError> {
        let broker = self.peers.me();
        let cluster = response.cluster.clone();
        match response.status {
            MemberStatus::IncarnationMismatch => {
                Err(JoinError::DataDirMismatch { broker, cluster })
            }
            MemberStatus::Removed => Err(JoinError::Removed { broker, cluster }),
            MemberStatus::Expected => {
                let result = self.handshake(from, HandshakePurpose::Join).await;
                let accepted = result
                    .ok()
                    .filter(|response| response.status == MemberStatus::Member);
                let Some(response) = accepted else {
                    return Ok(None);
                };

                self.dir.set_cluster(&cluster, Vec::new())?;
                // Copy the members' addresses into `self.peers`. They are taken from the reply to the join request,
                // because the earlier reply lacks any brokers that have joined since.
                response.update_peers(self.peers);
                let name = short_name(&cluster);
                self.events
                    .info("join", format!("joined cluster {name} as broker {broker}"));
                Ok(Some(BootstrapMode::Join))
            }
            // The cluster accepted this broker's join request very recently, but the reply to that request was lost.
            MemberStatus::Member => {
                self.dir.set_cluster(&cluster, Vec::new())?;
                response.update_peers(self.peers);
                Ok(Some(BootstrapMode::Join))
            }
            MemberStatus::Unknown => {
                self.warn_throttled(&format!(
                    "cluster {cluster} does not know broker {broker}: add it with aklight cluster add {broker}@HOST:PORT"
                ));
                Ok(None)
            }
            MemberStatus::Undecided => {
                self.warn_throttled(&format!(
                    "cluster {cluster} is being created, or its members are not known yet"
                ));
                Ok(None)
            }
        }
    }

    /// Forms a new cluster if this broker is the first in the list of `--peers`. Called when all brokers have responded
    /// and none of them belongs to a cluster.
    async fn try_bootstrap(
        &mut self,
        responses: &[(BrokerId, HandshakeResponse)],
    ) -> Result<Option<BootstrapMode>, JoinError> {
        if let Some((other, _)) = responses
            .iter()
            .find(|(_, response)| response.initial_members != self.initial_members)
        {
            self.warn_throttled(&format!(
                "broker {other} was started with other --peers than this broker"
            ));
            return Ok(None);
        }

        if self
            .initial_members
            .first()
            .is_none_or(|first| first.id != self.peers.me())
        {
            return Ok(None);
        }

        let cluster = random_id();
        self.dir
            .set_cluster(&cluster, self.initial_members.clone())?;
        self.rpc_handler.set_cluster(&cluster);
        let mode = self
            .distribute_cluster_id(self.initial_members.clone())
            .await;
        Ok(Some(mode))
    }

    /// Sends the id of the new cluster to the other brokers, until all of them have it.
    async fn distribute_cluster_id(&mut self, initial_members: Vec<Peer>) -> BootstrapMode {
        let cluster = self.dir.identity().cluster;
        self.peers.set_cluster(&cluster);
        let me = self.peers.me();
        let request = BootstrapRequest {
            cluster: cluster.clone(),
            initial_members,
        };
        let ids = request.initial_members.iter().map(|member| member.id);
        for id in ids.filter(|id| *id != me) {
            let body = to_json(&request).unwrap_or_default();
            while let Err(error) = self
                .peers
                .call(
                    id,
                    GroupId::Metadata,
                    RpcKind::Bootstrap,
                    body.clone(),
                    RPC_TIMEOUT,
                )
                .await
            {
                // If another broker already lists this broker as a member, the cluster has been formed. Every broker
                // then has the cluster's id, so stop sending it.
                let results = self.handshake_all().await;
                if results
                    .responses
                    .iter()
                    .any(|(_, response)| response.has_member(&cluster))
                {
                    return BootstrapMode::Members(request.initial_members.clone());
                }

                self.warn_throttled(&format!(
                    "broker {id} has not joined the new cluster yet: {error}"
                ));
                sleep(RETRY_INTERVAL).await;
            }
        }

        let name = short_name(&cluster);
        let brokers = request.initial_members.len();
        self.events.info(
            "form",
            format!("created cluster {name} with {brokers} brokers"),
        );
        BootstrapMode::Members(request.initial_members)
    }

    async fn handshake(
        &self,
        to: BrokerId,
        purpose: HandshakePurpose,
    ) -> Result<HandshakeResponse, PeerError> {
        let request = HandshakeRequest {
            initial_members: self.initial_members.clone(),
            join: purpose == HandshakePurpose::Join,
            ..HandshakeRequest::new(self.dir.identity().incarnation)
        };
        send_handshake(self.peers, to, &request).await
    }

    async fn handshake_all(&self) -> HandshakeResults {
        let others = self.peers.others();
        let requests = others
            .iter()
            .map(|peer| self.handshake(peer.id, HandshakePurpose::Probe));
        let responses = futures_util::future::join_all(requests).await;

        let mut results = HandshakeResults::default();
        for (peer, response) in others.iter().zip(responses) {
            match response {
                Ok(response) => results.responses.push((peer.id, response)),
                Err(error) => {
                    tracing::debug!(peer = %peer.id, %error, "no response");
                    results.unreachable.push((peer.id, error));
                }
            }
        }
        results
    }

    /// Waits for a short time, or until another broker sends the id of a new cluster.
    async fn wait_for_bootstrap_request(&mut self) -> Result<Option<BootstrapMode>, JoinError> {
        let pending = tokio::select! {
            biased;
            pending = self.bootstrap_requests.recv() => pending,
            () = sleep(RETRY_INTERVAL) => None,
        };
        let Some((request, reply)) = pending else {
            return Ok(None);
        };
        if request.initial_members != self.initial_members {
            let _ = reply.send(Err("this broker was started with other --peers".to_owned()));
            return Ok(None);
        }

        self.dir
            .set_cluster(&request.cluster, request.initial_members)?;
        self.rpc_handler.set_cluster(&request.cluster);

        // The cluster's id is on disk, so this broker belongs to that cluster from now on.
        let _ = reply.send(Ok(()));
        Ok(Some(BootstrapMode::Members(self.initial_members.clone())))
    }

    fn warn_unreachable(&mut self, unreachable: &[(BrokerId, PeerError)]) {
        let missing: Vec<_> = unreachable
            .iter()
            .filter_map(|(id, reason)| {
                let member = self
                    .initial_members
                    .iter()
                    .find(|member| member.id == *id)?;
                Some(format!("broker {id} at {} ({reason})", member.address))
            })
            .collect();
        self.warn_throttled(&format!(
            "waiting for {} to form a new cluster",
            missing.join(", ")
        ));
    }

    fn warn_throttled(&mut self, text: &str) {
        let now = Instant::now();
        if self
            .last_logged_at
            .is_none_or(|logged_at| now.duration_since(logged_at) >= LOG_INTERVAL)
        {
            self.last_logged_at = Some(now);
            self.events.warn("join", text);
        }
    }
}

/// Returns a random 128-bit id.
pub fn random_id() -> String {
    format!("{:032x}", rand::random::<u128>())
}
