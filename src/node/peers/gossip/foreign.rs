//! Nodes that answer gossip but are not members.
//!
//! Addresses at which another cluster or an untrusted node answers: the log names each address
//! once, not with every packet. It names the address again after another node answered there.
//!
//! Instances of this cluster that the topology does not list: a cluster may be recovered on both
//! sides of a network partition, and then neither topology lists the other side. So each side asks
//! the other for its topology, and the side with the lower epoch stops.

use std::collections::BTreeMap;

use a3_ports::{PeerError, PeerReply, PeerRequest, log};
use a3_protocol::peers::gossip::State;
use a3_protocol::topology::bootstrap::list;
use parking_lot::Mutex;

use super::Gossip;
use super::announce::ANNOUNCE_EVERY;
use crate::shared::directory::Liveness;

/// Each address has a reason, while the node there is untrusted.
#[derive(Debug, Default)]
pub(super) struct ForeignAddresses(Mutex<BTreeMap<String, Option<String>>>);

impl ForeignAddresses {
    pub(super) fn note(&self, address: &str, reply: &Result<PeerReply, PeerError>) {
        match reply {
            Err(PeerError::ForeignCluster(cluster)) => {
                if self.0.lock().insert(address.to_owned(), None).is_none() {
                    log::warn!(address, %cluster, "the node at this address belongs to another cluster; check SEEDS");
                }
            }
            Err(PeerError::Untrusted(reason)) => {
                if self.0.lock().insert(address.to_owned(), Some(reason.clone())).is_none() {
                    log::warn!(
                        address,
                        "no trusted connection to the node at this address: {reason}"
                    );
                }
            }
            Ok(_) => drop(self.0.lock().remove(address)),
            Err(_) => drop(self.0.lock().get_mut(address).and_then(Option::take)),
        }
    }
}

impl Gossip {
    /// Describes the members to which there is no trusted connection, if there are any.
    pub(crate) fn untrusted_members(&self) -> Option<String> {
        let reasons = self.foreign_addresses.0.lock().clone();
        let untrusted = self.others().into_iter().filter_map(|member| {
            let node = member.node;
            let reason =
                self.addresses_of(&[member]).iter().find_map(|at| reasons.get(at)?.as_ref())?;
            // A stranger may have the former address of a living member.
            (self.parts.directory.liveness(node) != Liveness::Alive).then_some((node, reason))
        });
        let (members, reasons): (Vec<_>, Vec<_>) = untrusted.unzip();
        Some(format!("no trusted connection to {}: {}", list(&members), reasons.first()?))
    }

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
