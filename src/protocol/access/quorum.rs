//! How many members must store a revocation, and how many a starting node must ask for it.
//!
//! A revocation succeeds when a majority of the members has stored it. Any half of the members then
//! includes one that has it. While a member joins or leaves, both rules hold with it and without
//! it.

use std::collections::BTreeMap;

use a3_types::{InstanceId, Topology, majority};

/// The instances that have replied, with the node that asked. `false` marks a list that may lack
/// revocations which an earlier instance of its node had stored.
pub type Replies = BTreeMap<InstanceId, bool>;

/// Whether these instances are a majority of the members.
pub fn is_majority(topology: &Topology, replies: &Replies) -> bool {
    let counts = counts(topology, |instance| replies.contains_key(instance));
    counts.into_iter().all(|(counted, members)| counted >= majority(members))
}

/// Whether the lists of these instances together have every revocation that succeeded.
pub fn has_every_revocation(topology: &Topology, replies: &Replies) -> bool {
    let counts = counts(topology, |instance| replies.get(instance) == Some(&true));
    // If every member has replied, no other list is left to wait for.
    topology.members.iter().all(|member| replies.contains_key(&member.instance))
        || counts.into_iter().all(|(counted, members)| 2 * counted >= members)
}

/// Returns how many members count, and of how many: with a joining or leaving one, and without it.
fn counts(topology: &Topology, counts: impl Fn(&InstanceId) -> bool) -> [(usize, usize); 2] {
    [None, topology.transient_member()].map(|without| {
        let members = || topology.members.iter().filter(|member| Some(member.node) != without);
        (members().filter(|member| counts(&member.instance)).count(), members().count())
    })
}

#[cfg(test)]
mod tests {
    use a3_types::NodeNum;
    use uuid::Uuid;

    use super::*;
    use crate::topology::change::{TopologyRequest, begin};
    use crate::topology::testing::{founded, newcomer};

    /// Each bit is a node.
    fn replies(nodes: u32) -> Replies {
        let numbers = (1..=8).filter(|n| nodes >> (n - 1) & 1 == 1);
        numbers.map(|n| (InstanceId(Uuid::from_u128(n)), true)).collect()
    }

    #[test]
    fn starting_node_finds_every_revocation_also_during_a_change() {
        for members in 2..=6 {
            let before = founded(members, 1);
            let joins = TopologyRequest::Join(newcomer(members + 1, u128::from(members) + 1));
            let changes = [joins, TopologyRequest::Leave(NodeNum(members))];
            for during in changes.iter().map(|change| begin(&before, change).unwrap()) {
                let pairs = [(&before, &before), (&before, &during), (&during, &before)];
                for (revoked_in, asked_in) in pairs {
                    let stored = (0..128).filter(|n| is_majority(revoked_in, &replies(*n)));
                    let asked = (0..128).filter(|n| has_every_revocation(asked_in, &replies(*n)));
                    let asked: Vec<u32> = asked.collect();
                    assert!(!asked.is_empty());
                    stored.for_each(|stored| assert!(asked.iter().all(|n| n & stored != 0)));
                }
            }
        }
    }

    #[test]
    fn new_instance_counts_only_if_all_members_reply() {
        let with_new = |nodes| {
            let mut replies = replies(nodes);
            replies.insert(InstanceId(Uuid::from_u128(3)), false);
            has_every_revocation(&founded(3, 2), &replies)
        };
        assert_eq!([0b00, 0b01, 0b11].map(with_new), [false, false, true]);
        assert!(has_every_revocation(&founded(2, 2), &replies(0b01)), "one of two starts alone");
    }
}
