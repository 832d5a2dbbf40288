//! Announces this node to its seeds and peers, and saves the peers' addresses for the next startup.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::Duration;

use a3_types::Member;

use super::Gossip;
use crate::shared::directory::Liveness;

/// The time between two announcements in a small cluster.
pub(super) const ANNOUNCE_INTERVAL: Duration = Duration::from_secs(5);
/// Clusters with more members than this announce less often, to avoid overloading the seeds.
const SMALL_CLUSTER_SIZE: usize = 10;

impl Gossip {
    pub(super) fn announce_interval(&self) -> Duration {
        let members = self.parts.routing.ring().map_or(1, |ring| ring.topology().members.len());
        let scale = members.max(SMALL_CLUSTER_SIZE) as f64 / SMALL_CLUSTER_SIZE as f64;
        ANNOUNCE_INTERVAL.mul_f64(scale.sqrt())
    }

    pub(super) fn addresses_of(&self, members: &[Member]) -> BTreeSet<String> {
        members.iter().map(|member| self.latest_address(member)).collect()
    }

    /// Once gossip has seen a member elsewhere, its address in the topology must not be contacted.
    /// This cluster may be a copy, and would mix with an original that starts at that address.
    fn latest_address(&self, member: &Member) -> String {
        self.gossiped_address(member).as_deref().unwrap_or(&member.mesh_address).to_owned()
    }

    /// Picks just one of a seed's addresses, because a DNS name may resolve to every node.
    fn pick_seed_address(&self, seed: &str) -> Option<String> {
        let addresses = self.parts.peers.addresses_of(seed);
        let count = addresses.len() as u64;
        let index = if count > 1 { self.parts.entropy.below(count) } else { 0 };
        addresses.into_iter().nth(index as usize)
    }

    /// Announces this node to the seeds and to one member. A member that is down is preferred, so
    /// that the two sides of a partition find each other again. If no member is responding, the
    /// announcement goes to every known address.
    pub(super) fn announce(&self) {
        let members = self.other_members();
        let mut targets: BTreeSet<String> = BTreeSet::new();
        if self.is_isolated() {
            targets.extend(self.parts.seed_addresses());
            targets.extend(self.addresses_of(&members));
            targets.extend(self.parts.store.identity().known_addresses);
        } else {
            targets.extend(
                self.parts.options.seeds.iter().filter_map(|seed| self.pick_seed_address(seed)),
            );

            let down: Vec<Member> = members
                .iter()
                .filter(|m| self.parts.directory.liveness(m.node) == Liveness::Down)
                .cloned()
                .collect();
            let addresses = self.addresses_of(if down.is_empty() { &members } else { &down });
            let index = self.parts.entropy.below(addresses.len() as u64) as usize;
            targets.extend(addresses.into_iter().nth(index));
        }

        targets.remove(&self.parts.options.mesh_address);
        for address in targets {
            self.step(|membership| membership.announce(&address));
        }
    }

    /// Saves the members' addresses in the identity file, in case no seed is up after a restart.
    pub(super) async fn save_addresses(&self) {
        if !self.addresses_changed.swap(false, Ordering::Relaxed) {
            return;
        }

        let current_address = |member: Member| {
            let gossiped = self.parts.directory.get(member.node).and_then(|e| e.mesh_address);
            gossiped.map_or(member.mesh_address, |address| address.to_string())
        };
        let addresses: Vec<String> =
            self.other_members().into_iter().map(current_address).collect();
        if addresses.is_empty() || self.parts.store.identity().known_addresses == addresses {
            return;
        }

        let update = self
            .parts
            .store
            .update_identity(Box::new(|identity| identity.known_addresses = addresses));
        if let Err(error) = update.await {
            tracing::warn!("cannot save the members' addresses: {error}");
            self.addresses_changed.store(true, Ordering::Relaxed);
        }
    }
}
