//! The member directory, which holds each member's address, liveness and latest status report.
//!
//! Gossip fills it, and views and drivers read it. It contains only members of the topology. It is
//! not persisted, because gossip refills it within seconds of a restart.

use std::collections::BTreeMap;
use std::sync::Arc;

use a3_ports::{InfoVersion, NodeInfo};
use a3_types::{InstanceId, NodeNum};
use parking_lot::RwLock;

#[derive(Clone, Debug, PartialEq)]
pub struct MemberEntry {
    pub instance: InstanceId,
    /// The mesh address as `host:port`, or `None` until gossip reports the member.
    pub mesh_address: Option<Arc<str>>,
    /// `Down` until gossip reports the member.
    pub liveness: Liveness,
    /// The member's latest status report.
    pub info: Option<Arc<NodeInfo>>,
}

impl MemberEntry {
    fn unknown(instance: InstanceId) -> Self {
        Self { instance, mesh_address: None, liveness: Liveness::Down, info: None }
    }
}

#[derive(Debug, Default)]
pub struct MemberDirectory(RwLock<BTreeMap<NodeNum, MemberEntry>>);

impl MemberDirectory {
    pub fn get(&self, node: NodeNum) -> Option<MemberEntry> {
        self.0.read().get(&node).cloned()
    }

    /// Returns all known members, including this node once it has started gossiping.
    pub fn entries(&self) -> BTreeMap<NodeNum, MemberEntry> {
        self.0.read().clone()
    }

    /// Returns a member's liveness, or `Down` if gossip has not reported it.
    pub fn liveness(&self, node: NodeNum) -> Liveness {
        self.0.read().get(&node).map_or(Liveness::Down, |entry| entry.liveness)
    }

    /// Counts the members with the given liveness, leaving out `except`.
    pub(crate) fn count_with_liveness(&self, except: NodeNum, liveness: Liveness) -> usize {
        self.0
            .read()
            .iter()
            .filter(|(node, entry)| **node != except && entry.liveness == liveness)
            .count()
    }

    pub fn info(&self, node: NodeNum) -> Option<Arc<NodeInfo>> {
        self.0.read().get(&node).and_then(|entry| entry.info.clone())
    }

    /// Records a member's address and liveness, and returns the previous entry if it was for the
    /// same instance. A new instance starts without a status report.
    pub(crate) fn set(
        &self,
        node: NodeNum,
        instance: InstanceId,
        address: Arc<str>,
        liveness: Liveness,
    ) -> Option<MemberEntry> {
        let mut entries = self.0.write();
        let previous = entries.get(&node).filter(|entry| entry.instance == instance).cloned();
        let info = previous.as_ref().and_then(|entry| entry.info.clone());
        entries.insert(node, MemberEntry { instance, mesh_address: Some(address), liveness, info });
        previous
    }

    /// Stores a status report if it is newer than the one already stored for that instance. Returns
    /// whether it was stored.
    pub(crate) fn update_info(&self, info: NodeInfo) -> bool {
        let InfoVersion { node, instance, .. } = info.stamp;
        let mut entries = self.0.write();
        let entry = entries.entry(node).or_insert_with(|| MemberEntry::unknown(instance));
        if entry.instance != instance {
            *entry = MemberEntry::unknown(instance);
        }

        let is_newer = entry.info.as_ref().is_none_or(|known| info.stamp.newer_than(&known.stamp));
        if is_newer {
            entry.info = Some(Arc::new(info));
        }
        is_newer
    }

    /// Returns the version of every stored status report.
    pub(crate) fn digest(&self) -> Vec<InfoVersion> {
        self.0
            .read()
            .values()
            .filter_map(|entry| entry.info.as_ref())
            .map(|info| info.stamp)
            .collect()
    }

    /// Returns the status reports that a peer needs, given the versions that it already has
    /// (`digest`).
    pub(crate) fn infos_newer_than(&self, digest: &[InfoVersion]) -> Vec<NodeInfo> {
        let known: BTreeMap<InstanceId, &InfoVersion> =
            digest.iter().map(|version| (version.instance, version)).collect();

        let entries = self.0.read();
        let infos = entries.values().filter_map(|entry| entry.info.as_deref());
        infos
            .filter(|info| {
                known.get(&info.stamp.instance).is_none_or(|theirs| info.stamp.newer_than(theirs))
            })
            .cloned()
            .collect()
    }
}

/// The state of a member, as gossip reports it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Liveness {
    Alive,
    Suspect,
    Down,
}

impl Liveness {
    pub fn as_str(self) -> &'static str {
        match self {
            Liveness::Alive => "alive",
            Liveness::Suspect => "suspect",
            Liveness::Down => "down",
        }
    }
}
