//! The identity of a member in gossip.

use std::sync::Arc;

use a3_types::{InstanceId, NodeNum};
use uuid::Uuid;

/// Identifies a member. It is kept small, because every packet contains several identities.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GossipId {
    pub node: NodeNum,
    pub instance: InstanceId,
    pub generation: u64,
    /// Incremented whenever the member learns that it has wrongly been declared down.
    pub renewal: u32,
    /// The member's mesh address, as `host:port`.
    pub address: Arc<str>,
}

impl GossipId {
    /// Returns a wildcard identity that matches whichever node listens at `address`.
    pub(super) fn wildcard_for(address: Arc<str>) -> Self {
        Self {
            node: NodeNum(0),
            instance: InstanceId(Uuid::nil()),
            generation: 0,
            renewal: 0,
            address,
        }
    }

    pub(super) fn is_unknown(&self) -> bool {
        self.instance.0.is_nil()
    }
}

impl foca::Identity for GossipId {
    type Addr = InstanceId;

    fn renew(&self) -> Option<Self> {
        Some(Self { renewal: self.renewal.checked_add(1)?, ..self.clone() })
    }

    fn addr(&self) -> InstanceId {
        self.instance
    }

    fn win_addr_conflict(&self, other: &Self) -> bool {
        (self.generation, self.renewal, &self.address)
            > (other.generation, other.renewal, &other.address)
    }
}
