//! A cluster of one broker, in memory and in one thread, with a broker's default settings.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use aklight_auth::{AuthConfig, Authenticator};
use aklight_common::BrokerId;
use aklight_common::clock::{ManualClock, SharedClock};
use aklight_line::LineServer;
use aklight_log::{Log, LogOptions, MemoryDisk, OpenedDrivenLog, Retention};
use aklight_net::ClientLimits;
use aklight_store::transport::{NoPeers, Peer};
use aklight_store::{
    AdvertisedAddresses, ElectionTimeout, FaultInjector, Node, NodeEnvironment, OpenLogFn,
    PeerRpcHandler, Store, StoreConfig, Telemetry,
};
use tokio::runtime::Runtime;
use tokio::sync::Notify;

use super::load::no_fsync_options;
use crate::frozen_clock::START_S;

const ID: BrokerId = BrokerId(1);

/// A broker and its runtime.
pub struct InMemoryBroker {
    pub runtime: Runtime,
    pub store: Arc<Store>,
    /// The entry point for client connections.
    pub server: Arc<LineServer>,
    _node: Node,
}

impl InMemoryBroker {
    /// Starts a broker on an empty disk. It keeps the last `tail_cache_bytes` bytes of each log in memory.
    pub fn start(tail_cache_bytes: usize) -> anyhow::Result<Self> {
        let runtime = crate::paused_runtime()?;
        let clock: SharedClock = ManualClock::at(u64::from(START_S) * 1_000_000);
        let disk = MemoryDisk::new();
        let environment = NodeEnvironment {
            object_storage: None,
            clock: clock.clone(),
            disk: disk.shared(),
            open_log: open_log(disk, clock.clone()),
            transport: Arc::new(NoPeers),
            authenticator: Authenticator::new(AuthConfig::DISABLED, clock.clone()),
        };

        let addresses = AdvertisedAddresses {
            client: "here:7000".into(),
            ..AdvertisedAddresses::default()
        };
        let server = Arc::new(PeerRpcHandler::new(ID, Arc::new(FaultInjector::new(false))));
        let config = config(tail_cache_bytes);
        let telemetry = Telemetry::new(clock.clone());
        let node = runtime.block_on(Node::start(
            config,
            addresses,
            environment,
            server,
            telemetry,
        ))?;
        let store = node.store().clone();
        let limits = ClientLimits {
            line_bytes_max: 1 << 20,
            connections_max: 64,
            stall_timeout: Duration::from_secs(30),
        };
        let server = LineServer::new(store.clone(), limits, clock);
        Ok(Self {
            runtime,
            store,
            server,
            _node: node,
        })
    }
}

/// Returns a function that opens logs. Each log's writer runs as a tokio task, which is woken as soon as there is data
/// to write.
fn open_log(disk: MemoryDisk, clock: SharedClock) -> OpenLogFn {
    Arc::new(move |dir, options| {
        let work = Arc::new(Notify::new());
        let waker = work.clone();
        let wake = Arc::new(move || waker.notify_one());
        let OpenedDrivenLog {
            log,
            report,
            mut driver,
        } = Log::open_driven(disk.shared(), dir, options, clock.clone(), wake)?;
        tokio::spawn(async move {
            loop {
                work.notified().await;
                if !driver.run_once() {
                    return;
                }
            }
        });
        Ok((log, report))
    })
}

fn config(tail_cache_bytes: usize) -> StoreConfig {
    StoreConfig {
        has_container_stream: false,
        has_logs_stream: false,
        broker: ID,
        data_dir: PathBuf::from("/data"),
        peers: vec![Peer {
            id: ID,
            address: "here:7090".into(),
        }],
        election_timeout: ElectionTimeout::default(),
        partitions: None,
        log: LogOptions {
            tail_cache_bytes,
            ..no_fsync_options()
        },
        compression_enabled: false,
        retention: Retention::default(),
        consumer_expiry: None,
        disk_bytes: None,
        inflight_bytes_max: 256 << 20,
        series: aklight_store::SeriesConfig::default(),
        placement: aklight_store::PlacementConfig::default(),
        tiering: aklight_store::TieringConfig::default(),
    }
}
