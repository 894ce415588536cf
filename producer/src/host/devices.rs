//! Selects the block devices and network interfaces whose traffic is counted.
//!
//! Devices are layered: a write to a logical volume is also a write to a disk, and a container's packet passes a
//! virtual interface, a bridge and a network card. The kernel counts it at every layer, so only one layer is added up.

use std::collections::HashMap;
use std::path::{Path, PathBuf};

use super::FsRoot;

/// Block devices whose data is in memory or on another device, and drives for removable media. `zd` is a volume of ZFS.
const VIRTUAL_BLOCK_DEVICES: [&str; 7] = ["loop", "ram", "zram", "zd", "drbd", "sr", "fd"];

/// Whether a device should be counted. The highest rank that occurs is counted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum DeviceRank {
    /// Its traffic also passes another device.
    Layered,
    /// It has no hardware, but may be the only way out of a virtual machine.
    Virtual,
    Physical,
}

/// Remembers the rank of each device, so that `/sys` is read only when the set of devices has changed.
#[derive(Debug, Default)]
pub struct DeviceFilter {
    ranks: HashMap<String, DeviceRank>,
}

impl DeviceFilter {
    /// Keeps only the devices of the highest rank among them.
    pub fn retain<T>(
        &mut self,
        devices: &mut HashMap<String, T>,
        rank: impl Fn(&str) -> DeviceRank,
    ) {
        if devices.len() != self.ranks.len()
            || devices.keys().any(|name| !self.ranks.contains_key(name))
        {
            self.ranks = devices
                .keys()
                .map(|name| (name.clone(), rank(name)))
                .collect();
        }
        let highest = self.ranks.values().max();
        devices.retain(|name, _| self.ranks.get(name) == highest);
    }
}

/// Ranks a block device by its name in `/proc/diskstats`, or by its number, such as `8:0`.
pub fn block_device_rank(root: &FsRoot, device: &str) -> DeviceRank {
    let link = std::fs::read_link(root.path(&Path::new("/sys/dev/block").join(device)));
    let name = link
        .as_deref()
        .ok()
        .and_then(|target| target.file_name()?.to_str())
        .unwrap_or(device);
    let is_numbered = |kind: &str| {
        name.strip_prefix(kind)
            .is_some_and(|rest| rest.bytes().all(|byte| byte.is_ascii_digit()))
    };

    // A partition has no directory here. The directory of `cciss/c0d0` is named `cciss!c0d0`.
    let dir = Path::new("/sys/block").join(name.replace('/', "!"));
    let is_stacked = entries(root, &dir.join("slaves")).next().is_some();

    // One path to an NVMe namespace, such as `nvme0c0n1`.
    let is_hidden = root
        .read(dir.join("hidden"))
        .is_ok_and(|text| text.trim() == "1");
    if VIRTUAL_BLOCK_DEVICES.into_iter().any(is_numbered) || is_stacked || is_hidden {
        DeviceRank::Layered
    } else if root.exists(&dir) {
        DeviceRank::Physical
    } else {
        DeviceRank::Virtual
    }
}

/// Ranks a network interface of the host.
pub fn interface_rank(root: &FsRoot, name: &str) -> DeviceRank {
    let dir = |name: &str| PathBuf::from(format!("/sys/class/net/{name}"));
    let has_device = |name: &str| root.exists(&dir(name).join("device"));
    // With accelerated networking (Azure, Hyper-V) and with the ports of a switch chip, both layers have a device.
    let has_upper_device =
        entries(root, &dir(name)).any(|entry| entry.strip_prefix("upper_").is_some_and(has_device));
    let has_lower = entries(root, &dir(name)).any(|entry| entry.starts_with("lower_"));
    let is_bridge = root.exists(&dir(name).join("bridge"));

    if has_device(name) {
        if has_upper_device {
            DeviceRank::Layered
        } else {
            DeviceRank::Physical
        }
    } else if has_lower || is_bridge || name.starts_with("veth") {
        DeviceRank::Layered
    } else {
        DeviceRank::Virtual
    }
}

fn entries(root: &FsRoot, dir: &Path) -> impl Iterator<Item = String> + use<> {
    let entries = std::fs::read_dir(root.path(dir)).into_iter().flatten();
    entries.filter_map(|entry| entry.ok()?.file_name().into_string().ok())
}

#[cfg(test)]
mod tests {
    use super::super::fixture::FakeFs;
    use super::*;

    fn counted(names: &str, rank: impl Fn(&str) -> DeviceRank) -> String {
        let mut devices = names.split(' ').map(|name| (name.to_owned(), ())).collect();
        DeviceFilter::default().retain(&mut devices, rank);
        names
            .split(' ')
            .filter(|name| devices.contains_key(*name))
            .collect::<Vec<_>>()
            .join(" ")
    }

    #[test]
    fn only_the_lowest_layer_of_block_devices_is_counted() {
        let tree = FakeFs::new(&[
            ("/sys/block/sda/hidden", "0\n"),
            ("/sys/block/dm-0/slaves/sda1/size", ""),
            ("/sys/block/zd16/size", ""),
            ("/sys/block/drbd0/size", ""),
            ("/sys/block/nvme0n1/size", ""),
            ("/sys/block/nvme0c0n1/hidden", "1\n"),
            ("/sys/dev/block/.keep", ""),
        ]);
        for (number, name) in [("8:0", "sda"), ("253:0", "dm-0")] {
            let link = tree.root().path(&Path::new("/sys/dev/block").join(number));
            std::os::unix::fs::symlink(format!("../../devices/block/{name}"), link)
                .expect("a link");
        }

        let counted = |names| counted(names, |name| block_device_rank(&tree.root(), name));
        assert_eq!(
            counted("sda sda1 dm-0 zd16 drbd0 nvme0n1 nvme0c0n1"),
            "sda nvme0n1"
        );
        assert_eq!(counted("253:0 8:0"), "8:0");
        assert_eq!(counted("253:0"), "253:0");
    }

    #[test]
    fn only_one_layer_of_interfaces_is_counted() {
        let tree = FakeFs::new(&[
            ("/sys/class/net/eth0/device/uevent", ""),
            ("/sys/class/net/eth0/lower_enP1s1", ""),
            ("/sys/class/net/eth0/upper_bond0", ""),
            ("/sys/class/net/enP1s1/device/uevent", ""),
            ("/sys/class/net/enP1s1/upper_eth0", ""),
            ("/sys/class/net/docker0/bridge/stp_state", ""),
            ("/sys/class/net/venet0.7/lower_venet0", ""),
        ]);
        let counted = |names| counted(names, |name| interface_rank(&tree.root(), name));
        assert_eq!(counted("eth0 enP1s1 bond0 docker0 veth1 wg0"), "eth0");
        assert_eq!(counted("venet0 venet0.7 docker0 veth1"), "venet0");
    }
}
