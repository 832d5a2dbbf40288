//! Warns about settings that only apply when a node first joins, and now differ from the topology.

use a3_types::{Announcement, Topology};

/// We cannot tell the default `WEIGHT` from an explicit one, so it is treated as unset.
const WEIGHT_UNSET: u32 = 1;

/// Returns a warning for each setting that differs from the topology, except for an unset `ZONE`
/// or `WEIGHT`.
pub(super) fn warnings(me: &Announcement, topology: &Topology) -> Vec<String> {
    let node = me.node;
    let mut lines = Vec::new();
    if topology.rf != me.rf {
        lines.push(format!(
            "REPLICATION_FACTOR={} has no effect: the cluster keeps {} copies of each key; use \
             a3 replication-factor to change that",
            me.rf, topology.rf
        ));
    }

    let Some(member) = topology.members.iter().find(|member| member.node == node) else {
        return lines;
    };
    if me.zone != member.zone
        && let Some(setting) = &me.zone
    {
        let current = match &member.zone {
            Some(zone) => format!("is in zone {zone}"),
            None => "has no zone".to_owned(),
        };
        lines.push(format!(
            "ZONE={setting} has no effect: {node} {current}; use a3 zone {node} to change that"
        ));
    }

    if me.weight != member.weight && me.weight != WEIGHT_UNSET {
        lines.push(format!(
            "WEIGHT={} has no effect: {node} has weight {}; use a3 weight {node} to change that",
            me.weight, member.weight
        ));
    }
    lines
}

#[cfg(test)]
mod tests {
    use a3_types::{FeatureLevel, NodeNum};

    use super::*;
    use crate::testing::fakes::topology;

    #[test]
    fn settings_that_differ_from_the_topology_are_listed() {
        let three = topology(1, 3, 2);
        let member = &three.members[0];
        let matching = Announcement {
            node: member.node,
            instance: member.instance,
            zone: None,
            weight: 1,
            mesh_address: String::new(),
            http_address: String::new(),
            cluster_size: 3,
            rf: 2,
            features: FeatureLevel::SUPPORTED,
        };
        assert_eq!(warnings(&matching, &three), [""; 0]);

        let other = Announcement { zone: Some("b".into()), weight: 2, rf: 3, ..matching.clone() };
        let lines = warnings(&other, &three);
        let prefixes =
            ["REPLICATION_FACTOR=3 has", "ZONE=b has no effect: n1 has no zone", "WEIGHT=2 has"];
        assert_eq!(lines.len(), 3, "{lines:?}");
        for (line, prefix) in lines.iter().zip(prefixes) {
            assert!(line.starts_with(prefix), "{line}");
        }

        let mut changed = (*three).clone();
        changed.members[0].zone = Some("a".into());
        changed.members[0].weight = 5;
        assert_eq!(warnings(&matching, &changed), [""; 0], "unset settings are ignored");

        let outside = Announcement { node: NodeNum(9), ..other };
        assert_eq!(
            warnings(&outside, &three).len(),
            1,
            "a non-member is only warned about the replication factor"
        );
    }
}
