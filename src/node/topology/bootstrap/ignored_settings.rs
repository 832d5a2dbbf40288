//! Settings without effect: they counted at the bootstrap or join, and the topology now differs.

use a3_types::{Announcement, Topology};

/// The default of `WEIGHT`. It counts as unset.
const WEIGHT_UNSET: u32 = 1;

/// Returns a line for each setting of this node that differs from the topology. An unset `ZONE` or
/// `WEIGHT` gives no line.
pub(super) fn without_effect(me: &Announcement, topology: &Topology) -> Vec<String> {
    let node = me.node;
    let mut lines = Vec::new();
    if topology.rf != me.rf {
        let (setting, rf) = (me.rf, topology.rf);
        lines.push(format!(
            "REPLICATION_FACTOR={setting} has no effect: the cluster has {rf} copies of each key; a3 replication-factor changes that"
        ));
    }
    let Some(member) = topology.members.iter().find(|member| member.node == node) else {
        return lines;
    };
    if let Some(setting) = me.zone.as_ref().filter(|_| me.zone != member.zone) {
        let current = member
            .zone
            .as_ref()
            .map_or_else(|| "in no zone".to_owned(), |zone| format!("in zone {zone}"));
        lines.push(format!(
            "ZONE={setting} has no effect: {node} is {current}; a3 zone {node} changes that"
        ));
    }
    if me.weight != member.weight && me.weight != WEIGHT_UNSET {
        let (setting, weight) = (me.weight, member.weight);
        lines
            .push(format!("WEIGHT={setting} has no effect: {node} has weight {weight}; a3 weight {node} changes that"));
    }
    lines
}

#[cfg(test)]
mod tests {
    use a3_types::{Features, NodeNum};

    use super::*;
    use crate::testing::fakes::topology;

    #[test]
    fn settings_that_differ_from_the_topology_are_listed() {
        let three = topology(1, 3, 2);
        let member = &three.members[0];
        let agreeing = Announcement {
            node: member.node,
            instance: member.instance,
            zone: None,
            weight: 1,
            mesh_address: String::new(),
            http_address: String::new(),
            cluster_size: 3,
            rf: 2,
            features: Features::SUPPORTED,
        };
        assert_eq!(without_effect(&agreeing, &three), [""; 0]);
        let other = Announcement { zone: Some("b".into()), weight: 2, rf: 3, ..agreeing.clone() };
        let lines = without_effect(&other, &three);
        let begins =
            ["REPLICATION_FACTOR=3 has", "ZONE=b has no effect: n1 is in no zone", "WEIGHT=2 has"];
        assert!(
            lines.len() == 3
                && lines.iter().zip(begins).all(|(line, begin)| line.starts_with(begin)),
            "{lines:?}"
        );
        let mut changed = (*three).clone();
        (changed.members[0].zone, changed.members[0].weight) = (Some("a".into()), 5);
        assert_eq!(without_effect(&agreeing, &changed), [""; 0], "an unset setting gives no line");
        let outside = Announcement { node: NodeNum(9), ..other };
        assert_eq!(
            without_effect(&outside, &three).len(),
            1,
            "a node that is no member gets only the line for the cluster"
        );
    }
}
