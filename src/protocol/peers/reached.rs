//! Keeps a restarted node from reporting ready until the other members have connected to it.
//!
//! Their DNS caches may still hold its previous address, and until they can reach it, a rolling
//! update must not stop the next node.

use std::collections::BTreeSet;
use std::time::Duration;

use a3_types::NodeNum;

/// After this long, a restarted node is ready even if only half of the live members have connected
/// to it. Otherwise one faulty member could keep every restarted node from serving.
const ALL_MEMBERS_TIMEOUT: Duration = Duration::from_secs(60);

/// Returns the members that this node is still waiting for. `reachable` lists the members that it
/// can reach, and `callers` those that have connected to it.
pub fn missing_connections(
    reachable: &[NodeNum],
    callers: &BTreeSet<NodeNum>,
    elapsed: Duration,
) -> Vec<NodeNum> {
    let missing: Vec<NodeNum> =
        reachable.iter().filter(|n| !callers.contains(n)).copied().collect();
    if elapsed >= ALL_MEMBERS_TIMEOUT && 2 * missing.len() <= reachable.len() {
        Vec::new()
    } else {
        missing
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_waits_for_all_living_members_and_later_for_half_of_them() {
        let [two, three] = [2, 3].map(NodeNum);
        let only_two = BTreeSet::from([two]);
        let none = BTreeSet::new();
        assert_eq!(missing_connections(&[two, three], &only_two, Duration::ZERO), [three]);
        assert_eq!(missing_connections(&[two], &only_two, Duration::ZERO), [], "n3 is dead");
        assert_eq!(missing_connections(&[two, three], &only_two, ALL_MEMBERS_TIMEOUT), []);
        assert_eq!(
            missing_connections(&[two, three], &none, 100 * ALL_MEMBERS_TIMEOUT),
            [two, three]
        );
    }
}
