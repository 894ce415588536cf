//! A broker in the test's own process, whose clock the test can set.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

use aklight_broker::{Broker, BrokerArgs};
use aklight_common::clock::{Clock, SystemClock};
use aklight_common::ports;
use aklight_store::Telemetry;
use clap::Parser;

/// A clock that differs from the machine's clock by `off_us`.
struct WrongClock {
    machine: SystemClock,
    off_us: AtomicI64,
}

impl Clock for WrongClock {
    fn wall_us(&self) -> u64 {
        self.machine.wall_us().saturating_add_signed(self.off_us.load(Ordering::Relaxed))
    }

    fn monotonic_us(&self) -> u64 {
        self.machine.monotonic_us()
    }
}

#[derive(Parser)]
struct Cli {
    #[command(flatten)]
    args: BrokerArgs,
}

pub struct Running {
    pub runtime: tokio::runtime::Runtime,
    broker: Broker,
    clock: Arc<WrongClock>,
    pub address: SocketAddr,
    pub http: SocketAddr,
}

impl Running {
    /// Starts a broker whose clock is `off_ms` ahead.
    pub fn start(folder: &Path, off_ms: i64) -> Self {
        let [address, http] = [(); 2].map(|()| ports::reserve(0).expect("a port"));
        let (listen, listen_http) = (address.to_string(), http.to_string());
        let folder = folder.to_str().expect("UTF-8");
        let flags = ["--data-dir", folder, "--listen", &listen, "--listen-http", &listen_http];
        let flags = ["broker"].into_iter().chain(flags).chain(["--segment-bytes", "1048576"]);
        let config = Cli::parse_from(flags).args.resolve().expect("it is right");
        let clock =
            Arc::new(WrongClock { machine: SystemClock::new(), off_us: (off_ms * 1000).into() });
        let telemetry = Telemetry::new(clock.clone());
        let runtime = tokio::runtime::Runtime::new().expect("a runtime");
        let broker =
            runtime.block_on(Broker::start(config, clock.clone(), telemetry)).expect("it starts");
        Self { runtime, broker, clock, address, http }
    }

    /// Sets the broker's clock to a time in Unix milliseconds. It runs on from there.
    pub fn set_clock(&self, ms: u64) {
        let off_us = (ms * 1000).cast_signed() - self.clock.machine.wall_us().cast_signed();
        self.clock.off_us.store(off_us, Ordering::Relaxed);
    }

    pub fn end(self) {
        self.runtime.block_on(self.broker.shutdown());
    }
}
