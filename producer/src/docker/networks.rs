//! Determines whose network a container uses: its own, the host's, or another container's.
//!
//! All processes of a network namespace see the same counters. The traffic of the host's own namespace is not
//! counted for any container. If several containers share a namespace (a pod, `--network container:web`), their
//! traffic is counted for only one of them, so that a sum includes it once.
//!
//! The configuration of a container is not enough to find its network, for two reasons. First, with
//! `container:web`, the container `web` may itself use the host's network. Second, a restarted
//! container gets a new network, but the containers that had joined its old network do not join the new
//! one. So this module compares namespaces. It identifies them by the inode of `/proc/PID/net/dev`,
//! which is the same for all processes of a namespace. Every process may read that file, whereas
//! `/proc/PID/ns/net` needs privileges. If the processes are not visible (a container engine on another
//! host), only the configuration is used.

use std::collections::{BTreeMap, HashMap};

use super::container::{Container, NetworkMode};

/// A container may join the network of a second container, which joins the network of a third, and so on. At most this
/// many steps of such a chain are followed.
const JOIN_DEPTH_MAX: usize = 8;

/// A container that may own a network. The fields are compared from first to last, and the least candidate is chosen.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct OwnerCandidate<'a> {
    has_joined: bool,
    started_ms: Option<u64>,
    id: &'a str,
}

/// Returns the network of each running container. The keys of the map are container ids.
pub fn resolve_networks(containers: &BTreeMap<String, Container>) -> HashMap<String, NetworkMode> {
    let running = || {
        containers
            .iter()
            .filter(|(_, container)| container.details.is_running())
    };

    // One container is chosen as the owner of each network, and the network's traffic is counted only for
    // the owner. Containers that were not configured to join another container's network are preferred.
    // Among equal candidates, the container that started first is the owner.
    let mut owners: HashMap<String, OwnerCandidate<'_>> = HashMap::new();
    for (id, container) in running() {
        if let Some(ns) = namespace(containers, id, container) {
            let details = &container.details;
            let candidate = OwnerCandidate {
                has_joined: details.joined_network().is_some(),
                started_ms: details.started_ms,
                id: id.as_str(),
            };
            let owner = owners.entry(ns).or_insert(candidate);
            *owner = candidate.min(*owner);
        }
    }

    let mut networks = HashMap::new();
    for (id, container) in running() {
        let network = match namespace(containers, id, container) {
            None => NetworkMode::Host,
            Some(ns) => match owners.get(&ns) {
                Some(owner) if owner.id != id.as_str() => {
                    NetworkMode::Container(containers[owner.id].topics.name().to_owned())
                }
                _ => NetworkMode::Own,
            },
        };
        networks.insert(id.clone(), network);
    }
    networks
}

/// Returns an identifier of the container's network namespace, or `None` if the container uses the host's network.
fn namespace(
    containers: &BTreeMap<String, Container>,
    id: &str,
    container: &Container,
) -> Option<String> {
    match container.network_inodes() {
        Some(inodes) if inodes.container == inodes.host => None,
        Some(inodes) => Some(inodes.container.to_string()),
        None => configured_owner(containers, id).map(str::to_owned),
    }
}

/// Returns the id of the container whose network the container `id` is configured to use. This is `id` itself unless it
/// joins another container's network. Returns `None` if it uses the host's network.
fn configured_owner<'a>(
    containers: &'a BTreeMap<String, Container>,
    id: &'a str,
) -> Option<&'a str> {
    let mut id = id;
    for _ in 0..JOIN_DEPTH_MAX {
        let Some(container) = containers.get(id) else {
            break;
        };
        if container.details.network_mode == "host" {
            return None;
        }
        let Some(joined) = container.details.joined_network() else {
            break;
        };
        id = joined;
    }
    Some(id)
}
