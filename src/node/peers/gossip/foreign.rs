//! Nodes that answer gossip but are not members.
//!
//! Addresses at which another cluster or an untrusted node answers: the log names each address
//! once, not with every packet. It names the address again after another node answered there.
//!
//! Instances of this cluster that the topology does not list: a cluster may be recovered on both
//! sides of a network partition, and then neither topology lists the other side. So each side asks
//! the other for its topology, and the side with the lower epoch stops.

use std::collections::BTreeSet;

use a3_ports::{PeerError, PeerReply, PeerRequest, log};
use a3_protocol::peers::gossip::State;
use parking_lot::Mutex;

use super::Gossip;
use super::announce::ANNOUNCE_EVERY;

#[derive(Debug, Default)]
pub(super) struct ForeignAddresses(Mutex<BTreeSet<String>>);

impl ForeignAddresses {
    pub(super) fn note(&self, address: &str, reply: &Result<PeerReply, PeerError>) {
        match reply {
            Err(PeerError::ForeignCluster(cluster)) => {
                if self.0.lock().insert(address.to_owned()) {
                    log::warn!(address, %cluster, "the node at this address belongs to another cluster; check SEEDS");
                }
            }
            Err(PeerError::Untrusted(reason)) => {
                if self.0.lock().insert(address.to_owned()) {
                    log::warn!(
                        address,
                        "no trusted connection to the node at this address: {reason}"
                    );
                }
            }
            Ok(_) => drop(self.0.lock().remove(address)),
            Err(_) => {}
        }
    }
}

impl Gossip {
    /// Asks one unlisted instance that is alive for its topology, and adopts it if it is newer.
    pub(super) fn ask_unlisted(&self) {
        let unlisted: Vec<String> = {
            let machine = self.machine.lock();
            let members = machine.membership.members().filter(|(id, state)| {
                *state == State::Alive && id.instance != self.identity.instance && !self.listed(id)
            });
            members.map(|(id, _)| id.address.to_string()).collect()
        };
        if unlisted.is_empty() {
            return;
        }
        let chosen = self.parts.entropy.below(unlisted.len() as u64) as usize;
        let parts = self.parts.clone();
        let address = unlisted[chosen].clone();
        self.parts.spawn.spawn(Box::pin(async move {
            let reply = parts.ask_at(&address, PeerRequest::Topology, ANNOUNCE_EVERY).await;
            if let Ok(PeerReply::Topology { topology: Some(theirs) }) = reply
                && let Err(error) = parts.adopt(theirs).await
            {
                log::warn!(%error, "cannot adopt a newer topology");
            }
        }));
    }
}
