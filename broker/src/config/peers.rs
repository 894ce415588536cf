//! Parses `--peers`, the list of the brokers of a cluster.

use aklight_common::BrokerId;
use aklight_store::transport::Peer;

/// Parses a list of brokers such as `1@host:7090,2@host:7090`. The list must contain `own_id`.
pub(super) fn parse_peers(text: &str, own_id: BrokerId) -> Result<Vec<Peer>, String> {
    let mut peers: Vec<Peer> = Vec::new();
    for part in text.split(',').map(str::trim).filter(|part| !part.is_empty()) {
        let peer = part.split_once('@').and_then(|(id, address)| {
            let id = id.parse().ok().filter(|id| *id > 0)?;
            let (host, port) = address.rsplit_once(':')?;
            let valid = !host.is_empty() && port.parse::<u16>().is_ok_and(|port| port > 0);
            valid.then(|| Peer { id: BrokerId(id), address: address.to_owned() })
        });
        let peer = peer.ok_or_else(|| {
            format!("--peers: {part} is not a broker: write ID@HOST:PORT, as in 1@broker1:7090")
        })?;
        if peers.iter().any(|other| other.id == peer.id) {
            return Err(format!("--peers names broker {} twice", peer.id));
        }
        if let Some(other) = peers.iter().find(|other| other.address == peer.address) {
            return Err(format!(
                "--peers gives brokers {} and {} the same address, {}: each broker needs its own address",
                other.id, peer.id, peer.address
            ));
        }
        peers.push(peer);
    }
    if peers.is_empty() {
        // An empty list is probably an empty variable in a start script. If it were accepted, each broker would become
        // a cluster of its own.
        return Err("--peers is empty: write ID@HOST:PORT for each broker, or omit the flag for a single broker".to_owned());
    }
    if !peers.iter().any(|peer| peer.id == own_id) {
        return Err(format!(
            "--peers does not contain broker {own_id}, which is this broker (--node-id): list all brokers, including this one"
        ));
    }
    peers.sort_by_key(|peer| peer.id);
    Ok(peers)
}

/// Returns the port in the address of a broker.
pub(super) fn peer_port(peer: &Peer) -> Option<u16> {
    peer.address.rsplit_once(':').and_then(|(_, port)| port.parse().ok())
}
