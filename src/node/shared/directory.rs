//! The directory of members: their addresses, their liveness, and their reports about themselves.
//!
//! Gossip fills it, and views and drivers read it. It contains only members of the topology. It is
//! in memory only, and fills within seconds after a restart.

use std::collections::BTreeMap;
use std::sync::Arc;

use a3_ports::{InfoVersion, NodeInfo};
use a3_types::{InstanceId, NodeNum};
use parking_lot::RwLock;

#[derive(Clone, Debug, PartialEq)]
pub struct MemberEntry {
    pub instance: InstanceId,
    /// `host:port` of its mesh. `None` until gossip reports the member after this node's start.
    pub mesh_address: Option<Arc<str>>,
    /// `Down` until gossip reports the member.
    pub liveness: Liveness,
    /// The member's newest report about itself.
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

    /// Returns all reported members, in order. Includes this node once its gossip runs.
    pub fn all(&self) -> BTreeMap<NodeNum, MemberEntry> {
        self.0.read().clone()
    }

    /// Returns a member's liveness, or `Down` if gossip has not reported it.
    pub fn liveness(&self, node: NodeNum) -> Liveness {
        self.0.read().get(&node).map_or(Liveness::Down, |e| e.liveness)
    }

    /// Returns how many members other than `except` have that liveness.
    pub fn count(&self, except: NodeNum, liveness: Liveness) -> usize {
        self.0.read().iter().filter(|(node, e)| **node != except && e.liveness == liveness).count()
    }

    pub fn info(&self, node: NodeNum) -> Option<Arc<NodeInfo>> {
        self.0.read().get(&node).and_then(|e| e.info.clone())
    }

    /// Sets what gossip reports of a member, and returns the previous entry of the same instance. A
    /// new instance starts without an info.
    pub(crate) fn set(
        &self,
        node: NodeNum,
        instance: InstanceId,
        address: Arc<str>,
        liveness: Liveness,
    ) -> Option<MemberEntry> {
        let mut entries = self.0.write();
        let before = entries.get(&node).filter(|e| e.instance == instance).cloned();
        let info = before.as_ref().and_then(|e| e.info.clone());
        entries.insert(node, MemberEntry { instance, mesh_address: Some(address), liveness, info });
        before
    }

    /// Stores an info if it is newer than the one of the same instance. Returns whether it was.
    pub(crate) fn learn(&self, info: NodeInfo) -> bool {
        let InfoVersion { node, instance, .. } = info.stamp;
        let mut entries = self.0.write();
        let entry = entries.entry(node).or_insert_with(|| MemberEntry::unknown(instance));
        if entry.instance != instance {
            *entry = MemberEntry::unknown(instance);
        }
        let newer = entry.info.as_ref().is_none_or(|known| info.stamp.newer_than(&known.stamp));
        if newer {
            entry.info = Some(Arc::new(info));
        }
        newer
    }

    /// Returns the version of every stored info.
    pub(crate) fn digest(&self) -> Vec<InfoVersion> {
        self.0.read().values().filter_map(|e| e.info.as_ref()).map(|info| info.stamp).collect()
    }

    /// Returns the infos that are newer than those in the digest, or missing there.
    pub(crate) fn newer_than(&self, digest: &[InfoVersion]) -> Vec<NodeInfo> {
        let known: BTreeMap<InstanceId, &InfoVersion> =
            digest.iter().map(|s| (s.instance, s)).collect();
        let entries = self.0.read();
        let infos = entries.values().filter_map(|e| e.info.as_deref());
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
