//! Whether the members reach a node that has just started. It is not ready before, so that a
//! rollout does not stop the next node yet. Members may have its last address in a DNS cache.

use std::collections::BTreeSet;
use std::time::Duration;

use a3_types::NodeNum;

/// After this time, half of the living members are enough. The fault is then likely to be with the
/// others, and one degraded member must not keep every restarted node from serving.
const ALL_WITHIN: Duration = Duration::from_secs(60);

/// Returns the members that a node still waits for. `living` are those that it reaches, and
/// `callers` those that have connected to it. It has waited for `waited`.
pub fn awaited(living: &[NodeNum], callers: &BTreeSet<NodeNum>, waited: Duration) -> Vec<NodeNum> {
    let missing: Vec<NodeNum> = living.iter().filter(|n| !callers.contains(n)).copied().collect();
    if waited >= ALL_WITHIN && 2 * missing.len() <= living.len() { Vec::new() } else { missing }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_waits_for_all_living_members_and_later_for_half_of_them() {
        let [two, three] = [2, 3].map(NodeNum);
        let (only_two, none) = (BTreeSet::from([two]), BTreeSet::new());
        assert_eq!(awaited(&[two, three], &only_two, Duration::ZERO), [three]);
        assert_eq!(awaited(&[two], &only_two, Duration::ZERO), [], "n3 is dead");
        assert_eq!(awaited(&[two, three], &only_two, ALL_WITHIN), []);
        assert_eq!(awaited(&[two, three], &none, 100 * ALL_WITHIN), [two, three]);
    }
}
