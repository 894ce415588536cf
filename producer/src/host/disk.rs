//! Disk: bytes read and written per second, and how full the file system is.
//!
//! In a container, the bytes are those that its group read and wrote (`io.stat`, or `blkio.throttle.io_service_bytes`
//! and its recursive form). On a host, they are the sectors in `/proc/diskstats`. Both count one layer of devices
//! ([`super::devices`]).
//!
//! `fs_used_percent` describes the file system at `/`, or at `/var` if `/` is a read-only system image
//! ([`super::file_systems`]). It is computed as by `df`: `used / (used + available)` in percent, where
//! `available` is the number of blocks that an ordinary user may still fill. If the group does not count
//! disk use (a rootless container engine without the io controller), the sample has no counters and its
//! value is 0.

use std::collections::HashMap;
use std::path::PathBuf;

use aklight_protocol::monitoring::DiskSample;

use super::cgroup::{Cgroup, ProcessCgroups};
use super::counters::{CounterRates, DeviceCounters};
use super::devices::{DeviceFilter, block_device_rank};
use super::file_systems::{
    DiskConfig, FILE_SYSTEMS_INTERVAL_US, FileSystemReader, PrimaryFileSystem,
};
use super::{ClockReading, FsRoot, ReadError};
use crate::sample::Sample;

const TRAFFIC_UNIT: &str = "bytes/s";

const DISKSTATS: &str = "/proc/diskstats";

/// The number of bytes in a sector of `/proc/diskstats`. It does not depend on the device's own sector size (kernel
/// documentation, block/stat).
const SECTOR_BYTES: u64 = 512;

/// The position of the "bytes read" counter in a device's array of counters.
pub const READ: usize = 0;
/// The position of the "bytes written" counter in a device's array of counters.
pub const WRITTEN: usize = 1;

/// Bytes read and written, by device.
pub type DeviceBytes = HashMap<String, [u64; 2]>;

/// Measures the disk traffic of a container or a host, and how full its file system is.
pub struct DiskReader {
    root: FsRoot,
    group: Option<Cgroup>,
    is_container: bool,
    counters: DeviceCounters<2>,
    filter: DeviceFilter,
    file_systems: FileSystemReader,
    /// The usage of the main file system.
    primary: Option<PrimaryFileSystem>,
    /// The monotonic time until which `primary` is valid.
    primary_valid_until_us: u64,
}

impl DiskReader {
    /// Creates a reader. If the cgroups in `groups` belong to a container, the reader measures that container.
    /// Otherwise it measures the host.
    pub fn new(root: FsRoot, groups: &ProcessCgroups, disks: DiskConfig) -> Self {
        Self {
            filter: DeviceFilter::default(),
            file_systems: FileSystemReader::new(disks),
            primary: None,
            primary_valid_until_us: 0,
            root,
            group: groups.if_container(groups.blkio.as_ref()),
            is_container: groups.is_container,
            counters: DeviceCounters::default(),
        }
    }

    /// Returns a sample of the disk use since the last reading, or `None` at the first reading.
    ///
    /// # Errors
    /// When a file cannot be read.
    pub fn read(&mut self, now: ClockReading) -> Result<Option<Sample>, ReadError> {
        let devices = match (&self.group, self.is_container) {
            (Some(group), _) => group_bytes(&self.root, group)?,
            (None, true) => None,
            (None, false) => Some(host_bytes(&self.root)?),
        };
        let mut sample = match devices {
            None => DiskSample {
                ts: now.wall_ms,
                unit: TRAFFIC_UNIT,
                ..DiskSample::default()
            },
            Some(mut devices) => {
                self.filter
                    .retain(&mut devices, |device| block_device_rank(&self.root, device));
                let Some(rates) = self.counters.update(now, devices) else {
                    return Ok(None);
                };
                traffic(now, rates)
            }
        };

        if now.monotonic_us >= self.primary_valid_until_us {
            self.primary = self.file_systems.read_primary();
            self.primary_valid_until_us = now.monotonic_us + FILE_SYSTEMS_INTERVAL_US;
        }

        if let Some(primary) = &self.primary {
            primary.add_to(&mut sample);
        }
        Ok(Some(Sample::from_payload(&sample)))
    }
}

/// Returns a sample that has only the bytes read and written.
pub fn traffic(now: ClockReading, rates: CounterRates<2>) -> DiskSample {
    let [read_s, written_s] = rates.per_second;
    DiskSample {
        ts: now.wall_ms,
        value: read_s.saturating_add(written_s) as f64,
        unit: TRAFFIC_UNIT,
        read_bytes_s: Some(read_s),
        written_bytes_s: Some(written_s),
        read_bytes: Some(rates.total[READ]),
        written_bytes: Some(rates.total[WRITTEN]),
        ..DiskSample::default()
    }
}

/// Returns the number of bytes read and written for each device, or `None` if the cgroup does not count disk use.
fn group_bytes(root: &FsRoot, group: &Cgroup) -> Result<Option<DeviceBytes>, ReadError> {
    let Some(path) = group_file(root, group) else {
        return Ok(None);
    };
    Ok(Some(parse(group, &root.read(path)?)))
}

/// Returns the path of the file that counts a cgroup's disk traffic, or `None` if there is no such file.
pub fn group_file(root: &FsRoot, group: &Cgroup) -> Option<PathBuf> {
    // The file whose name ends in `_recursive` does not exist before Linux 4.17.
    let files: &[&str] = match group {
        Cgroup::V1(_) => &[
            "blkio.throttle.io_service_bytes_recursive",
            "blkio.throttle.io_service_bytes",
        ],
        Cgroup::V2(_) => &["io.stat"],
    };
    files
        .iter()
        .map(|file| group.dir().join(file))
        .find(|path| root.exists(path))
}

/// Parses the text of a [`group_file`]. Returns the bytes read and written for each device.
pub fn parse(group: &Cgroup, text: &str) -> DeviceBytes {
    match group {
        Cgroup::V1(_) => parse_blkio(text),
        Cgroup::V2(_) => parse_io_stat(text),
    }
}

/// Parses lines such as `8:0 Read 4096`, one per device and operation.
fn parse_blkio(text: &str) -> DeviceBytes {
    let mut devices = DeviceBytes::new();
    for line in text.lines() {
        let mut fields = line.split_ascii_whitespace();
        let (Some(device), Some(operation), Some(bytes)) = (
            fields.next(),
            fields.next(),
            fields.next().and_then(|field| field.parse::<u64>().ok()),
        ) else {
            continue;
        };

        let counter = match operation {
            "Read" => READ,
            "Write" => WRITTEN,
            _ => continue,
        };
        let total = &mut devices.entry(device.to_owned()).or_default()[counter];
        *total = total.wrapping_add(bytes);
    }
    devices
}

/// Parses lines such as `8:0 rbytes=4096 wbytes=0 rios=1 …`, one per device.
fn parse_io_stat(text: &str) -> DeviceBytes {
    text.lines()
        .filter_map(|line| {
            let mut fields = line.split_ascii_whitespace();
            let device = fields.next()?;
            let mut bytes = [0; 2];
            for (name, value) in fields.filter_map(|word| word.split_once('=')) {
                match name {
                    "rbytes" => bytes[READ] = value.parse().ok()?,
                    "wbytes" => bytes[WRITTEN] = value.parse().ok()?,
                    _ => {}
                }
            }
            Some((device.to_owned(), bytes))
        })
        .collect()
}

fn host_bytes(root: &FsRoot) -> Result<DeviceBytes, ReadError> {
    let text = root.read(DISKSTATS)?;
    Ok(text
        .lines()
        .filter_map(|line| {
            let mut fields = line.split_ascii_whitespace().skip(2);
            let device = fields.next()?;
            // The next fields are: reads, merged reads, sectors read, milliseconds, writes, merged writes, sectors
            // written.
            let read: u64 = fields.nth(2)?.parse().ok()?;
            let written: u64 = fields.nth(3)?.parse().ok()?;
            let bytes = [read, written].map(|sectors| sectors.wrapping_mul(SECTOR_BYTES));
            Some((device.to_owned(), bytes))
        })
        .collect())
}

#[cfg(test)]
mod tests {
    use super::super::fixture::{FakeFs, NO_CGROUPS, at};
    use super::*;

    fn reader(root: FsRoot, is_container: bool, blkio: Option<Cgroup>) -> DiskReader {
        let filter = super::super::file_systems::MountFilter::default();
        let disks = DiskConfig {
            producer: "p".to_owned(),
            host: FsRoot::system(),
            filter,
        };
        DiskReader::new(
            root,
            &ProcessCgroups {
                is_container,
                blkio,
                ..NO_CGROUPS
            },
            disks,
        )
    }

    /// `rates` and `totals` each hold the bytes read and the bytes written.
    fn check(sample: Option<Sample>, value: f64, rates: [f64; 2], totals: [f64; 2]) {
        let sample = sample.expect("a sample");
        assert_eq!(sample.value(), value);
        let field = |name: &str| sample.field(name).expect(name);
        assert_eq!(["read_bytes_s", "written_bytes_s"].map(field), rates);
        assert_eq!(["read_bytes", "written_bytes"].map(field), totals);
    }

    #[test]
    fn a_v2_group_sums_its_devices() {
        let tree = FakeFs::new(&[(
            "/g/io.stat",
            "8:0 rbytes=1000 wbytes=0 rios=1 wios=0 dbytes=0 dios=0\n254:0 rbytes=1 wbytes=2\n",
        )]);
        let mut reader = reader(tree.root(), true, Some(Cgroup::V2(PathBuf::from("/g"))));
        assert_eq!(reader.read(at(0)).expect("read"), None);

        tree.put(
            "/g/io.stat",
            "8:0 rbytes=3000 wbytes=0\n254:0 rbytes=1 wbytes=402\n",
        );
        check(
            reader.read(at(2)).expect("read"),
            1200.0,
            [1000.0, 200.0],
            [3001.0, 402.0],
        );
    }

    #[test]
    fn a_v1_group_is_read_recursively_where_the_kernel_can() {
        let plain = "8:0 Read 9\n8:0 Write 9\nTotal 18\n";
        let recursive = |read| format!("8:0 Read {read}\n8:0 Write 50\n8:0 Sync 7\nTotal 57\n");
        let tree = FakeFs::new(&[
            ("/g/blkio.throttle.io_service_bytes", plain),
            (
                "/g/blkio.throttle.io_service_bytes_recursive",
                &recursive(100),
            ),
        ]);
        let mut reader = reader(tree.root(), true, Some(Cgroup::V1(PathBuf::from("/g"))));
        reader.read(at(0)).expect("read");
        tree.put(
            "/g/blkio.throttle.io_service_bytes_recursive",
            &recursive(300),
        );
        check(
            reader.read(at(1)).expect("read"),
            200.0,
            [200.0, 0.0],
            [300.0, 50.0],
        );
        tree.remove("/g/blkio.throttle.io_service_bytes_recursive");
        let sample = reader.read(at(2)).expect("read").expect("a sample");
        assert_eq!(sample.field("read_bytes"), Some(9.0));
        assert_eq!(sample.value(), 0.0, "the lower counter is a new baseline");
    }

    #[test]
    fn a_group_without_accounting_has_no_counters_but_a_file_system() {
        let tree = FakeFs::new(&[]);
        for blkio in [None, Some(Cgroup::V2(PathBuf::from("/g")))] {
            let mut reader = reader(tree.root(), true, blkio);
            let sample = reader.read(at(0)).expect("read").expect("a sample");
            assert_eq!(sample.value(), 0.0);
            assert_eq!(sample.field("read_bytes"), None);
        }
    }

    #[test]
    fn a_host_counts_whole_disks_once() {
        let line = |name: &str, read: u64, written: u64| {
            format!("   8       0 {name} 10 0 {read} 5 20 0 {written} 9 0 1 1 0 0 0 0 0 0\n")
        };
        let stats = |read| {
            [
                "sda", "sda1", "nvme0n1", "dm-0", "md0", "loop0", "ram1", "zram0", "sr0",
            ]
            .map(|name| line(name, read, 0))
            .concat()
        };
        let tree = FakeFs::new(&[
            ("/proc/diskstats", &stats(0)),
            ("/sys/block/sda/size", ""),
            ("/sys/block/nvme0n1/size", ""),
            ("/sys/block/dm-0/slaves/sda1/size", ""),
            ("/sys/block/md0/slaves/sda/size", ""),
            ("/sys/block/loop0/size", ""),
            ("/sys/block/ram1/size", ""),
            ("/sys/block/zram0/size", ""),
            ("/sys/block/sr0/size", ""),
        ]);

        let mut reader = reader(tree.root(), false, None);
        assert_eq!(reader.read(at(0)).expect("read"), None);
        tree.put("/proc/diskstats", &stats(10));

        // Only sda and nvme0n1 must be counted, because the other devices are not whole disks. Each has read 10
        // sectors of 512 bytes.
        check(
            reader.read(at(1)).expect("read"),
            10_240.0,
            [10_240.0, 0.0],
            [10_240.0, 0.0],
        );
    }

    #[test]
    fn the_usage_of_the_root_file_system_is_a_percentage() {
        let mut reader = reader(FsRoot::system(), true, None);
        let sample = reader.read(at(0)).expect("read").expect("a sample");
        let used = sample.field("fs_used_percent").expect("a file system at /");
        assert!(used > 0.0 && used <= 100.0, "{used}");
    }
}
