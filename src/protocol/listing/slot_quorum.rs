//! Chooses the nodes that a listing scans for one slot.
//!
//! At `quorum`, they are a majority of the slot's group, or of both groups during a topology change.
//! At `one`, a single home replica is enough. A fallback never is, because it knows only some keys.

use std::collections::{BTreeMap, BTreeSet};

use a3_types::{Level, NodeNum};
use smallvec::SmallVec;

use crate::peers::health_view::ClusterHealthView;
use crate::quorum::Reachability;
use crate::topology::ring::Placement;

/// A node, and the reason why it is scanned. During a topology change, a node can have both roles.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Role {
    Home(NodeNum),
    Fallback(NodeNum),
}

impl Role {
    pub(super) fn node(self) -> NodeNum {
        match self {
            Role::Home(node) | Role::Fallback(node) => node,
        }
    }

    pub(super) fn is_fallback(self) -> bool {
        matches!(self, Role::Fallback(_))
    }
}

pub(super) type Roles = SmallVec<[Role; 4]>;

/// Whether scanning these nodes meets the consistency level.
pub(super) fn is_enough(placement: &Placement, level: Level, roles: &[Role]) -> bool {
    let is_home = |node| roles.contains(&Role::Home(node));
    match level {
        Level::Quorum => {
            placement.has_quorum(is_home, |node| roles.contains(&Role::Fallback(node)))
        }
        Level::One | Level::All | Level::Linearizable => placement.meets(level, is_home),
    }
}

/// Whether these nodes include a majority of the home replicas.
pub(super) fn is_strict(placement: &Placement, roles: &[Role]) -> bool {
    placement.meets(Level::Quorum, |node| roles.contains(&Role::Home(node)))
}

/// What the choice depends on, apart from the slot.
pub(super) struct Preferences<'a> {
    pub(super) level: Level,
    pub(super) health_view: &'a ClusterHealthView,
    pub(super) states: BTreeMap<NodeNum, Reachability>,
    /// The nodes that are being scanned for other slots.
    pub(super) nodes_in_use: BTreeSet<NodeNum>,
}

impl Preferences<'_> {
    pub(super) fn state_of(&self, node: NodeNum) -> Reachability {
        self.states.get(&node).copied().unwrap_or(Reachability::Disconnected)
    }

    /// Returns the connected nodes of the slot's groups, best first.
    ///
    /// Nearby home replicas come first, and ties go to nodes that are being scanned anyway.
    /// Reachable fallbacks come next, and nodes that are slow or recently timed out come last.
    fn candidates(&self, placement: &Placement) -> Roles {
        let mut homes = placement.home_replicas();
        homes.sort_by_key(|node| !self.nodes_in_use.contains(node));
        self.health_view.order_for_reads(&mut homes);

        let mut roles: Roles = homes.into_iter().map(Role::Home).collect();
        if self.level == Level::Quorum {
            roles.extend(placement.groups().filter_map(|group| group.fallback).map(Role::Fallback));
            roles.dedup();
        }

        roles.retain(|role| self.state_of(role.node()) != Reachability::Disconnected);
        roles.sort_by_key(|role| self.state_of(role.node()) != Reachability::Reachable);
        roles
    }
}

/// The nodes that are scanned for one slot.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct SlotQuorum {
    pub(super) roles: Roles,
    /// The nodes whose scan of this slot has failed.
    pub(super) failed_roles: Roles,
}

impl SlotQuorum {
    /// Returns the additional nodes that the slot needs, or `None` if too few are left.
    pub(super) fn choose_more(
        &self,
        placement: &Placement,
        preferences: &Preferences<'_>,
    ) -> Option<Roles> {
        let level = preferences.level;
        let mut roles = self.roles.clone();

        for role in preferences.candidates(placement) {
            if roles.contains(&role) || self.failed_roles.contains(&role) {
                continue;
            }

            // Accept a sloppy quorum only after running out of reachable home replicas.
            let is_preferred =
                !role.is_fallback() && preferences.state_of(role.node()) == Reachability::Reachable;
            let needs_no_fallback =
                placement.meets(level, |node| roles.contains(&Role::Home(node)));
            if needs_no_fallback || (!is_preferred && is_enough(placement, level, &roles)) {
                break;
            }
            roles.push(role);
        }

        is_enough(placement, level, &roles).then(|| Roles::from_slice(&roles[self.roles.len()..]))
    }
}
