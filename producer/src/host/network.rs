//! Network: bytes received and sent per second.
//!
//! `/proc/self/net/dev` shows the network namespace of this process: a container's own interfaces inside of a
//! container, and the host's outside. If the host's files are mounted in the container, `net/dev` of the host's
//! process 1 is read instead, because that file shows the host's interfaces.
//!
//! In a container, all interfaces except the loopback count. On a host, one layer of them counts
//! ([`super::devices`]).

use std::collections::HashMap;

use aklight_protocol::monitoring::NetworkSample;

use super::cgroup::ProcessCgroups;
use super::counters::{CounterRates, DeviceCounters};
use super::devices::{DeviceFilter, interface_rank};
use super::{ClockReading, FsRoot, ReadError};
use crate::sample::Sample;

const NET_DEV: &str = "/proc/self/net/dev";
const HOST_NET_DEV: &str = "/proc/1/net/dev";

/// The number of counters of an interface: the bytes, the errors, the dropped packets and all packets, each first
/// received and then sent.
pub const COUNTERS: usize = 8;

/// The column of each of the [`COUNTERS`] in a line of `/proc/net/dev`. Columns are counted from the colon
/// that follows the interface's name. The first eight columns are for received data, the next eight for sent
/// data (proc(5)).
const COLUMNS: [usize; COUNTERS] = [0, 8, 2, 10, 3, 11, 1, 9];

/// Maps the name of each network interface to its counters, in the order of [`COUNTERS`].
pub type InterfaceCounters = HashMap<String, [u64; COUNTERS]>;

/// Measures the network traffic of a container or a host.
#[derive(Debug)]
pub struct NetworkReader {
    root: FsRoot,
    dev: &'static str,
    is_host: bool,
    filter: DeviceFilter,
    counters: DeviceCounters<COUNTERS>,
}

impl NetworkReader {
    /// Creates a reader. If the cgroups in `groups` belong to a container, the reader measures that container.
    /// Otherwise it measures the host.
    pub fn new(root: FsRoot, groups: &ProcessCgroups) -> Self {
        let dev = if root.host_name().is_some() {
            HOST_NET_DEV
        } else {
            NET_DEV
        };
        Self {
            root,
            dev,
            is_host: !groups.is_container,
            filter: DeviceFilter::default(),
            counters: DeviceCounters::default(),
        }
    }

    /// Returns a sample of the traffic since the last reading, or `None` at the first reading.
    ///
    /// # Errors
    /// When the file cannot be read.
    pub fn read(&mut self, now: ClockReading) -> Result<Option<Sample>, ReadError> {
        let mut interfaces = parse(&self.root.read(self.dev)?);
        if self.is_host {
            self.filter
                .retain(&mut interfaces, |name| interface_rank(&self.root, name));
        }
        let Some(rates) = self.counters.update(now, interfaces) else {
            return Ok(None);
        };
        Ok(Some(sample(now, rates)))
    }
}

pub fn sample(now: ClockReading, rates: CounterRates<COUNTERS>) -> Sample {
    let [rx_s, tx_s, ..] = rates.per_second;
    let [
        rx_bytes,
        tx_bytes,
        rx_errors,
        tx_errors,
        rx_dropped,
        tx_dropped,
        ..,
    ] = rates.total;
    Sample::from_payload(&NetworkSample {
        ts: now.wall_ms,
        value: rx_s.saturating_add(tx_s),
        unit: "bytes/s",
        rx_bytes_s: rx_s,
        tx_bytes_s: tx_s,
        rx_bytes,
        tx_bytes,
        rx_errors,
        tx_errors,
        rx_dropped,
        tx_dropped,
    })
}

/// Parses the counters of each interface except the loopback from the text of a `net/dev` file.
pub fn parse(text: &str) -> InterfaceCounters {
    text.lines()
        .filter_map(|line| {
            // The two lines of headings have no colon.
            let (name, counters) = line.rsplit_once(':')?;
            let name = name.trim();
            if name == "lo" {
                return None;
            }

            let columns: Vec<u64> = counters
                .split_ascii_whitespace()
                .map_while(|field| field.parse().ok())
                .collect();
            let mut picked = [0; COUNTERS];
            for (counter, column) in picked.iter_mut().zip(COLUMNS) {
                *counter = *columns.get(column)?;
            }
            Some((name.to_owned(), picked))
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::super::fixture::{FakeFs, at};
    use super::*;

    fn dev(eth0: (u64, u64), eth1: (u64, u64)) -> String {
        format!(
            "Inter-|   Receive                        |  Transmit\n \
             face |bytes packets errs drop fifo frame compressed multicast|bytes packets errs\n    \
             lo: 777 1 0 0 0 0 0 0 777 1 0 0 0 0 0 0\n  \
             eth0:{} 10 3 4 0 0 0 0 {} 20 5 6 0 0 0 0\n  \
             eth1: {} 10 0 0 0 0 0 0 {} 20 0 0 0 0 0 0\n",
            eth0.0, eth0.1, eth1.0, eth1.1
        )
    }

    #[test]
    fn interfaces_are_summed_without_the_loopback() {
        let tree = FakeFs::new(&[("/proc/self/net/dev", &dev((1000, 0), (0, 0)))]);
        let mut reader = NetworkReader::new(tree.root(), &ProcessCgroups::find(&tree.root()));
        assert_eq!(reader.read(at(0)).expect("read"), None);
        tree.put("/proc/self/net/dev", &dev((3000, 500), (100, 0)));
        let sample = reader.read(at(1)).expect("read").expect("a sample");
        assert_eq!(sample.value(), 2600.0);

        for (name, expect) in [
            ("rx_bytes_s", 2100.0),
            ("tx_bytes_s", 500.0),
            ("rx_bytes", 3100.0),
            ("tx_bytes", 500.0),
            ("rx_errors", 3.0),
            ("rx_dropped", 4.0),
            ("tx_errors", 5.0),
            ("tx_dropped", 6.0),
        ] {
            assert_eq!(sample.field(name), Some(expect), "{name}");
        }
    }

    /// The traffic of a container passes through three interfaces of its host, but must be counted once. So only
    /// interfaces that have a device (a network card) are counted.
    #[test]
    fn on_a_host_only_interfaces_with_a_device_count() {
        let tree = FakeFs::new(&[
            ("/etc/hostname", "nas"),
            ("/proc/1/net/dev", &dev((1000, 0), (1000, 0))),
            ("/sys/class/net/eth0/device/uevent", ""),
            ("/sys/class/net/eth1/uevent", ""),
        ]);
        let mut reader = NetworkReader::new(tree.root(), &ProcessCgroups::find(&tree.root()));
        assert_eq!(reader.read(at(0)).expect("read"), None);

        tree.put("/proc/1/net/dev", &dev((3000, 500), (9000, 500)));
        assert_eq!(
            reader.read(at(1)).expect("read").expect("a sample").value(),
            2500.0
        );

        // A network adapter (`usb0`) is plugged in, and a container's interface (`eth1`) is removed. The reader must
        // notice the new adapter, although the number of interfaces stays the same.
        tree.put("/sys/class/net/usb0/device/uevent", "");
        tree.put(
            "/proc/1/net/dev",
            &dev((3000, 500), (0, 0)).replace("eth1", "usb0"),
        );
        reader.read(at(2)).expect("read");
        tree.put(
            "/proc/1/net/dev",
            &dev((3000, 500), (70, 0)).replace("eth1", "usb0"),
        );
        assert_eq!(
            reader.read(at(3)).expect("read").expect("a sample").value(),
            70.0
        );
    }

    #[test]
    fn malformed_lines_and_the_loopback_are_skipped() {
        assert!(parse("garbage\nx: 1 2\n lo: 1 2 3 4 5 6 7 8 9 10 11 12\n\n").is_empty());
    }
}
