//! The quorums for storing a revocation, and for fetching revocations when a node starts.
//!
//! A revocation succeeds once a majority of the members have stored it, so any half of the members
//! includes at least one that knows about it. While a member is joining or leaving, each quorum
//! must be met both with and without that member.

use std::collections::BTreeMap;

use a3_types::{InstanceId, Topology, majority};

/// Maps each instance that has replied, including the requester, to whether its token list is
/// complete. The list of a newly replaced member is incomplete until that member has fetched all
/// revocations.
pub type ListCompletenessByInstance = BTreeMap<InstanceId, bool>;

/// Whether these instances are a majority of the members.
pub fn is_majority(topology: &Topology, replies: &ListCompletenessByInstance) -> bool {
    let tallies = count_members(topology, |instance| replies.contains_key(instance));
    tallies.into_iter().all(|(counted, members)| counted >= majority(members))
}

/// Whether enough members have replied that their token lists, taken together, must contain every
/// successful revocation.
pub fn has_every_revocation(topology: &Topology, replies: &ListCompletenessByInstance) -> bool {
    let tallies = count_members(topology, |instance| replies.get(instance) == Some(&true));
    // If every member has replied, no other list is left to wait for.
    topology.members.iter().all(|member| replies.contains_key(&member.instance))
        || tallies.into_iter().all(|(counted, members)| 2 * counted >= members)
}

/// Returns how many members satisfy `counts`, paired with the total number of members. The first
/// pair includes any member that is joining or leaving, and the second excludes it.
fn count_members(topology: &Topology, counts: impl Fn(&InstanceId) -> bool) -> [(usize, usize); 2] {
    [None, topology.joining_or_leaving_member()].map(|excluded| {
        let members = || topology.members.iter().filter(|member| Some(member.node) != excluded);
        (members().filter(|member| counts(&member.instance)).count(), members().count())
    })
}

#[cfg(test)]
mod tests {
    use a3_types::NodeNum;
    use uuid::Uuid;

    use super::*;
    use crate::topology::change::{TopologyRequest, begin};
    use crate::topology::testing::{initial_topology, newcomer};

    /// Builds replies from a bitmask of nodes.
    fn replies(nodes: u32) -> ListCompletenessByInstance {
        let numbers = (1..=8).filter(|n| nodes >> (n - 1) & 1 == 1);
        numbers.map(|n| (InstanceId(Uuid::from_u128(n)), true)).collect()
    }

    #[test]
    fn starting_node_finds_every_revocation_even_during_a_change() {
        for members in 2..=6 {
            let before = initial_topology(members, 1);
            let joins = TopologyRequest::Join(newcomer(members + 1, u128::from(members) + 1));
            let changes = [joins, TopologyRequest::Leave(NodeNum(members))];

            for during in changes.iter().map(|change| begin(&before, change).unwrap()) {
                let pairs = [(&before, &before), (&before, &during), (&during, &before)];
                for (revoked_in, fetched_in) in pairs {
                    let write_quorums = (0..128).filter(|n| is_majority(revoked_in, &replies(*n)));
                    let read_quorums =
                        (0..128).filter(|n| has_every_revocation(fetched_in, &replies(*n)));
                    let read_quorums: Vec<u32> = read_quorums.collect();

                    assert!(!read_quorums.is_empty());
                    for write_quorum in write_quorums {
                        assert!(
                            read_quorums.iter().all(|read_quorum| read_quorum & write_quorum != 0)
                        );
                    }
                }
            }
        }
    }

    #[test]
    fn new_instance_counts_only_if_all_members_reply() {
        let with_new = |nodes| {
            let mut replies = replies(nodes);
            replies.insert(InstanceId(Uuid::from_u128(3)), false);
            has_every_revocation(&initial_topology(3, 2), &replies)
        };
        assert_eq!([0b00, 0b01, 0b11].map(with_new), [false, false, true]);
        assert!(
            has_every_revocation(&initial_topology(2, 2), &replies(0b01)),
            "one of two starts alone"
        );
    }
}
