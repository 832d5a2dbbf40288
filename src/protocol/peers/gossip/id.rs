//! The identity of a member in gossip.

use std::sync::Arc;

use a3_types::{InstanceId, NodeNum};
use uuid::Uuid;

/// The identity of a member in gossip. It is small, because every packet has several of them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GossipId {
    pub node: NodeNum,
    pub instance: InstanceId,
    pub generation: u64,
    /// Grows when the member learns that others report it as down.
    pub renewal: u32,
    /// The address on which its mesh listens, `host:port`.
    pub address: Arc<str>,
}

impl GossipId {
    /// Returns the identity that stands for any node at an address.
    pub(super) fn unknown_at(address: Arc<str>) -> Self {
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
