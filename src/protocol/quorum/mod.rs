//! Quorum reads, writes and imports: whom to contact, and when enough replicas have replied.
//!
//! The drivers in `a3_node::kv::coordinator` pass each event to a state machine: a reply
//! (`on_reply`, `on_write_reply`, `on_hint_reply`), a peer's timeout (`on_replica_timeout`) or the
//! deadline. The state machine returns the requests to send next. It uses no clock and no
//! randomness. It counts the replies ([`Replies`]) of the slot's group, or of both its old and
//! its new group during a topology change.
//!
//! The design follows the get and put state machines of Riak KV. Fallbacks and hints follow
//! DeCandia et al., "Dynamo" (SOSP 2007). Unlike Dynamo, only one fixed fallback counts toward a
//! quorum ([`crate::topology::group`]), and each receipt lists the copies that were counted.

mod hints;
mod import;
#[cfg(test)]
mod overlap_tests;
pub mod prior;
mod read;
mod replies;
pub mod retry;
mod write;

pub use import::{ImportMachine, ImportOptions, ImportState, ImportVerdict};
pub use read::{ReadMachine, ReadToSend};
pub use replies::{QuorumState, Replies, Reply};
pub use write::{WriteMachine, WriteState, WriteToSend};

pub use crate::peers::health::Reachability;
use a3_types::NodeNum;

pub type ReachabilityFn<'a> = &'a dyn Fn(NodeNum) -> Reachability;

#[cfg(test)]
pub(super) mod testing {
    //! Short names for nodes, placements and replies, shared by the tests of all state machines.

    use std::sync::Arc;

    use a3_types::{
        Content, Hlc, Key, NodeNum, Record, RecordSummary, ReplicaReply, ReplicaResult, Version,
        WriterId,
    };
    use smallvec::SmallVec;

    use super::Reachability;
    use crate::topology::ring::Placement;

    pub(super) fn n(number: u16) -> NodeNum {
        NodeNum(number)
    }

    pub(crate) fn nodes(numbers: &[u16]) -> Vec<NodeNum> {
        numbers.iter().copied().map(NodeNum).collect()
    }

    /// Returns a placement in which the first fallback completes each write set of even size.
    pub(crate) fn placement(write_sets: &[&[u16]], fallbacks: &[u16]) -> Arc<Placement> {
        let fallback_of = |set: &[u16]| fallbacks.first().filter(|_| set.len().is_multiple_of(2));
        let groups: Vec<_> =
            write_sets.iter().map(|set| (*set, fallback_of(set).copied())).collect();
        Arc::new(Placement { fallbacks: nodes(fallbacks), ..with_groups(&groups) })
    }

    /// Returns a placement with these groups, each given as its home replicas and its fallback.
    pub(crate) fn with_groups(groups: &[(&[u16], Option<u16>)]) -> Placement {
        let mut write_sets: SmallVec<_> = groups.iter().map(|(set, _)| nodes(set).into()).collect();
        write_sets.dedup();
        Placement {
            write_sets,
            previous_group_fallback: groups[0].1.map(n),
            group_fallback: groups[groups.len() - 1].1.map(n),
            ..Placement::default()
        }
    }

    pub(crate) fn all_up(_: NodeNum) -> Reachability {
        Reachability::Reachable
    }

    pub(super) fn down(numbers: &[u16]) -> impl Fn(NodeNum) -> Reachability + use<> {
        let down = nodes(numbers);
        move |node| {
            if down.contains(&node) { Reachability::Disconnected } else { Reachability::Reachable }
        }
    }

    pub(super) fn version(hlc: u64, writer: u32) -> Version {
        Version::plain(Hlc(hlc), WriterId(writer))
    }

    pub(super) fn record(version: Version, value: Option<&'static str>) -> Record {
        let content = value.map_or(Content::Tombstone, Content::value);
        Record::new(&key(), version, version.hlc, content)
    }

    pub(super) fn key() -> Key {
        Key::new("k").unwrap()
    }

    pub(super) fn summary(version: Version, live: bool) -> RecordSummary {
        RecordSummary::from_record(&record(version, live.then_some("v")), Hlc::ZERO)
    }

    pub(super) fn stored(replaced: Option<RecordSummary>) -> ReplicaResult {
        Ok(ReplicaReply::Stored { replaced })
    }

    pub(super) fn superseded(by: Version) -> ReplicaResult {
        Ok(ReplicaReply::Superseded { by: summary(by, true) })
    }
}
