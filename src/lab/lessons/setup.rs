//! Works out how a cluster must change before lessons can run on it.

use a3_types::NodeNum;

use crate::rest::NodeName;
use crate::rest::cluster::RingBody;

/// Lessons start with this many nodes, each of which stores every key.
pub(crate) const NODE_COUNT: u16 = 3;
pub(crate) const REQUIREMENTS: &str = "the nodes n1, n2 and n3, and three copies of each key";

/// A change that a cluster needs before a lesson.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum SetupChange {
    Add(NodeNum),
    /// Changes the replication factor from the given value to three.
    Copies(u8),
    Remove(NodeName),
}

impl SetupChange {
    /// Explains why the change is needed, by completing the sentence "This cluster ...".
    pub(crate) fn reason(&self) -> String {
        match self {
            Self::Add(node) => format!("has no {node}"),
            Self::Copies(1) => "keeps one copy".to_owned(),
            Self::Copies(2) => "keeps two copies".to_owned(),
            Self::Copies(copies) => format!("keeps {copies} copies"),
            Self::Remove(node) => format!("also has {node}"),
        }
    }

    /// Describes the change, by completing the prompt "Pressing Enter ...".
    pub(crate) fn action(&self) -> String {
        match self {
            Self::Add(node) => format!("adds {node}"),
            Self::Copies(_) => "switches to three copies".to_owned(),
            Self::Remove(node) => format!("removes {node}"),
        }
    }

    pub(crate) fn command(&self) -> String {
        match self {
            Self::Add(_) => "a3 dev add".to_owned(),
            Self::Copies(_) => format!("a3 replication-factor {NODE_COUNT} --yes --wait"),
            Self::Remove(node) => format!("a3 leave {node} --yes --wait"),
        }
    }
}

/// Describes each change with `describe`, and joins the phrases as "a, b and c".
pub(crate) fn join_phrases(
    changes: &[SetupChange],
    describe: fn(&SetupChange) -> String,
) -> String {
    match &changes.iter().map(describe).collect::<Vec<_>>()[..] {
        [others @ .., last] if !others.is_empty() => format!("{} and {last}", others.join(", ")),
        parts => parts.concat(),
    }
}

/// Returns the changes that a cluster needs, in the order to apply them. `last_node` is the highest
/// node number that `a3 dev` has assigned.
///
/// # Errors
/// Fails if the cluster cannot be made suitable. The message tells the user what to do instead.
pub(crate) fn required_changes(
    ring: &RingBody,
    last_node: u16,
) -> Result<Vec<SetupChange>, String> {
    if ring.moving.is_some() {
        return Err(
            "a topology change is in progress. To wait for it, run: a3 change --wait".into()
        );
    }

    let members = || ring.members.iter().map(|member| member.node.clone());
    let required = || (1..=NODE_COUNT).map(NodeNum);
    let mut changes = Vec::new();
    for node in required().filter(|node| members().all(|member| member != (*node).into())) {
        if node.0 <= last_node {
            return Err(missing_node_advice(node.0));
        }
        changes.push(SetupChange::Add(node));
    }

    // Change the replication factor before removing nodes, because a cluster cannot shrink to fewer
    // members than its replication factor.
    if u16::from(ring.rf) != NODE_COUNT {
        changes.push(SetupChange::Copies(ring.rf));
    }

    let extra = members().filter(|member| required().all(|node| *member != node.into()));
    changes.extend(extra.map(SetupChange::Remove));
    Ok(changes)
}

/// Tells the user what to do if a node that the lessons need has left the cluster. The node cannot
/// be added back, because `a3 dev` never reuses a node number.
pub(crate) fn missing_node_advice(node: u16) -> String {
    format!("this cluster has no n{node}. Stop it with Ctrl-C, and a3 learn will start a new one")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn actions(rf: u8, nodes: &[&str], last_node: u16) -> Result<String, String> {
        let members: Vec<_> = nodes.iter().map(|node| json!({ "node": node })).collect();
        let ring = serde_json::from_value(json!({ "rf": rf, "members": members })).unwrap();
        required_changes(&ring, last_node)
            .map(|changes| join_phrases(&changes, SetupChange::action))
    }

    #[test]
    fn nodes_are_added_before_the_copies_change_and_removed_after() {
        assert_eq!(actions(3, &["n1", "n2", "n3"], 4).unwrap(), "");
        assert_eq!(
            actions(2, &["n1"], 1).unwrap(),
            "adds n2, adds n3 and switches to three copies"
        );
        assert_eq!(
            actions(4, &["n1", "n2", "n3", "n5"], 5).unwrap(),
            "switches to three copies and removes n5"
        );
    }

    #[test]
    fn node_that_has_left_cannot_be_added_again() {
        assert!(actions(3, &["n1", "n3", "n4"], 4).unwrap_err().contains("has no n2"));
    }
}
