//! Nodes that answer gossip but are not members.
//!
//! If an address belongs to another cluster or to an untrusted node, we log it once rather than for
//! every packet. It is logged again only if a valid reply has come from there in between.
//!
//! A node may also belong to this cluster without being in our topology. That happens if the
//! cluster was recovered on both sides of a network partition. Each side therefore asks the other
//! for its topology, and the side with the lower epoch stops.

use std::collections::BTreeMap;

use a3_ports::{PeerError, PeerReply, PeerRequest};
use a3_protocol::peers::gossip::State;
use a3_protocol::topology::bootstrap::format_nodes;
use parking_lot::Mutex;

use super::Gossip;
use super::announce::ANNOUNCE_INTERVAL;
use crate::shared::directory::Liveness;

/// The addresses that we have already warned about. While an address keeps failing authentication,
/// its entry holds the error message.
#[derive(Debug, Default)]
pub(super) struct ForeignAddresses(Mutex<BTreeMap<String, Option<String>>>);

impl ForeignAddresses {
    pub(super) fn record_reply(&self, address: &str, reply: &Result<PeerReply, PeerError>) {
        match reply {
            Err(PeerError::ForeignCluster(cluster)) => {
                if self.0.lock().insert(address.to_owned(), None).is_none() {
                    tracing::warn!(
                        address,
                        %cluster,
                        "the node at this address belongs to another cluster; check SEEDS"
                    );
                }
            }
            Err(PeerError::Untrusted(reason)) => {
                if self.0.lock().insert(address.to_owned(), Some(reason.clone())).is_none() {
                    tracing::warn!(
                        address,
                        "no trusted connection to the node at this address: {reason}"
                    );
                }
            }
            Ok(_) => {
                self.0.lock().remove(address);
            }
            Err(_) => {
                // The stored authentication error may be outdated, so clear it. Keep the entry to
                // avoid repeating the warning.
                if let Some(reason) = self.0.lock().get_mut(address) {
                    *reason = None;
                }
            }
        }
    }
}

impl Gossip {
    /// Describes the members to which there is no trusted connection, if there are any.
    pub(crate) fn describe_untrusted_members(&self) -> Option<String> {
        let reasons = self.foreign_addresses.0.lock().clone();
        let untrusted = self.other_members().into_iter().filter_map(|member| {
            let node = member.node;
            let reason =
                self.addresses_of(&[member]).iter().find_map(|at| reasons.get(at)?.as_ref())?;
            // If the member is alive, the error came from an unrelated node that now uses the
            // member's old address.
            (self.parts.directory.liveness(node) != Liveness::Alive).then_some((node, reason))
        });

        let (members, reasons): (Vec<_>, Vec<_>) = untrusted.unzip();
        Some(format!("no trusted connection to {}: {}", format_nodes(&members), reasons.first()?))
    }

    /// Picks a live instance that is not in our topology, and adopts its topology if that is newer.
    pub(super) fn check_unlisted_instance(&self) {
        let unlisted: Vec<String> = {
            let machine = self.machine.lock();
            let members = machine.membership.members().filter(|(id, state)| {
                *state == State::Alive && id.instance != self.identity.instance && !self.is_peer(id)
            });
            members.map(|(id, _)| id.address.to_string()).collect()
        };
        if unlisted.is_empty() {
            return;
        }

        let index = self.parts.entropy.below(unlisted.len() as u64) as usize;
        let parts = self.parts.clone();
        let address = unlisted[index].clone();
        self.parts.spawn.spawn(Box::pin(async move {
            let reply =
                parts.call_address(&address, PeerRequest::Topology, ANNOUNCE_INTERVAL).await;
            if let Ok(PeerReply::Topology { topology: Some(theirs) }) = reply
                && let Err(error) = parts.adopt(theirs).await
            {
                tracing::warn!(%error, "cannot adopt a newer topology");
            }
        }));
    }
}
