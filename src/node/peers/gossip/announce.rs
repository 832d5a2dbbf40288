//! Announces this node wherever members may be, now and after a restart.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::Duration;

use a3_ports::log;
use a3_types::Member;

use super::Gossip;
use crate::shared::directory::Liveness;

/// The time between two announcements in a small cluster.
pub(super) const ANNOUNCE_EVERY: Duration = Duration::from_secs(5);
/// From this many members on, announcements become rarer, so that they do not overload a seed.
const ANNOUNCE_MEMBERS: usize = 10;

impl Gossip {
    pub(super) fn announce_every(&self) -> Duration {
        let members = self.parts.routing.ring().map_or(1, |ring| ring.topology().members.len());
        let scale = members.max(ANNOUNCE_MEMBERS) as f64 / ANNOUNCE_MEMBERS as f64;
        ANNOUNCE_EVERY.mul_f64(scale.sqrt())
    }

    /// Returns the possible addresses of members: from the topology and from gossip.
    pub(super) fn addresses_of(&self, members: &[Member]) -> BTreeSet<String> {
        let live = |m: &Member| {
            let entry = self.parts.directory.get(m.node).filter(|e| e.instance == m.instance);
            entry.and_then(|e| e.mesh_address).map(|address| address.to_string())
        };
        members.iter().flat_map(|m| [Some(m.mesh_address.clone()), live(m)]).flatten().collect()
    }

    /// Returns one address of a seed. A name may stand for every member of a large cluster.
    fn one_of(&self, seed: &str) -> Option<String> {
        let addresses = self.parts.peers.addresses_of(seed);
        let count = addresses.len() as u64;
        let chosen = if count > 1 { self.parts.entropy.below(count) } else { 0 };
        addresses.into_iter().nth(chosen as usize)
    }

    /// Announces this node to the seeds and to one known address, or to all known addresses while
    /// no member answers. Prefers the address of a member that is down, so that two sides of a
    /// partition find each other.
    pub(super) fn announce(&self) {
        let members = self.others();
        let mut targets: BTreeSet<String> = BTreeSet::new();
        if self.alone() {
            targets.extend(self.parts.seed_addresses());
            targets.extend(self.addresses_of(&members));
            targets.extend(self.parts.store.identity().known_addresses);
        } else {
            targets.extend(self.parts.options.seeds.iter().filter_map(|seed| self.one_of(seed)));
            let down: Vec<Member> = members
                .iter()
                .filter(|m| self.parts.directory.liveness(m.node) == Liveness::Down)
                .cloned()
                .collect();
            let known = self.addresses_of(if down.is_empty() { &members } else { &down });
            let chosen = self.parts.entropy.below(known.len() as u64) as usize;
            targets.extend(known.into_iter().nth(chosen));
        }
        targets.remove(&self.parts.options.mesh_address);
        for address in targets {
            self.step(|membership| membership.announce(&address));
        }
    }

    /// Saves the members' addresses in the identity file, for a start at which no seed helps.
    pub(super) async fn remember(&self) {
        if !self.moved.swap(false, Ordering::Relaxed) {
            return;
        }
        let known: Vec<String> = {
            let live = |m: &Member| {
                self.parts.directory.get(m.node).and_then(|e| e.mesh_address).map(|a| a.to_string())
            };
            self.others()
                .iter()
                .map(|m| live(m).unwrap_or_else(|| m.mesh_address.clone()))
                .collect()
        };
        if known.is_empty() || self.parts.store.identity().known_addresses == known {
            return;
        }
        let update =
            self.parts.store.update_identity(Box::new(|identity| identity.known_addresses = known));
        if let Err(error) = update.await {
            log::warn!("cannot save the addresses of the members: {error}");
            self.moved.store(true, Ordering::Relaxed);
        }
    }
}
