//! A broker in the test's own process, whose clock the test can set.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

use aklight_app::port_reservation;
use aklight_broker::{Broker, BrokerArgs};
use aklight_common::clock::{Clock, SystemClock};
use aklight_store::Telemetry;
use clap::Parser;

/// A clock that differs from the host's clock by `skew_us`.
struct SkewedClock {
    system: SystemClock,
    skew_us: AtomicI64,
}

impl Clock for SkewedClock {
    fn wall_us(&self) -> u64 {
        self.system
            .wall_us()
            .saturating_add_signed(self.skew_us.load(Ordering::Relaxed))
    }

    fn monotonic_us(&self) -> u64 {
        self.system.monotonic_us()
    }
}

#[derive(Parser)]
struct Cli {
    #[command(flatten)]
    args: BrokerArgs,
}

pub struct InProcessBroker {
    pub runtime: tokio::runtime::Runtime,
    broker: Broker,
    clock: Arc<SkewedClock>,
    pub address: SocketAddr,
    pub http: SocketAddr,
}

impl InProcessBroker {
    /// Starts a broker whose clock is `skew_ms` ahead.
    pub fn start(dir: &Path, skew_ms: i64) -> Self {
        let [address, http] = [(); 2].map(|()| port_reservation::reserve(0).expect("a port"));
        let listen = address.to_string();
        let listen_http = http.to_string();
        let dir = dir.to_str().expect("UTF-8");
        let flags = [
            "--data-dir",
            dir,
            "--listen",
            &listen,
            "--listen-http",
            &listen_http,
        ];
        let flags = ["broker"]
            .into_iter()
            .chain(flags)
            .chain(["--segment-size", "1048576"]);
        let config = Cli::parse_from(flags).args.resolve().expect("it is right");
        let clock = Arc::new(SkewedClock {
            system: SystemClock::new(),
            skew_us: (skew_ms * 1000).into(),
        });
        let telemetry = Telemetry::new(clock.clone());
        let runtime = tokio::runtime::Runtime::new().expect("a runtime");
        let broker = runtime
            .block_on(Broker::start(config, clock.clone(), telemetry))
            .expect("it starts");
        Self {
            runtime,
            broker,
            clock,
            address,
            http,
        }
    }

    /// Sets the broker's clock to a time in Unix milliseconds. It runs on from there.
    pub fn set_clock(&self, ms: u64) {
        let skew_us = (ms * 1000).cast_signed() - self.clock.system.wall_us().cast_signed();
        self.clock.skew_us.store(skew_us, Ordering::Relaxed);
    }

    pub fn shutdown(self) {
        self.runtime.block_on(self.broker.shutdown());
    }
}
