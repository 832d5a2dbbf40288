//! The progress of a topology change, from the reports of its members.

use a3_types::text::counted;
use a3_types::{CatchUpStatus, NodeNum, Topology};

use crate::topology::views::{ChangeView, MemberProgress};

/// A member's report of its progress, or the reason why there is none.
type CatchUpReport = Result<CatchUpStatus, NoReport>;

/// Why a member did not report its progress.
#[derive(Clone, Debug)]
pub(super) struct NoReport {
    pub why: String,
    /// Whether the member replied at all, which shows that it is alive.
    pub replied: bool,
}

/// Returns the members that take part in the change, in order.
pub(super) fn takes_part(topology: &Topology) -> Vec<NodeNum> {
    let owners: Vec<NodeNum> = topology
        .moving_slots()
        .flat_map(|slot| topology.home_replicas(slot).iter().copied())
        .collect();
    let is_affected =
        |node: &NodeNum| owners.contains(node) || topology.leaving_member() == Some(*node);
    topology.members.iter().map(|m| m.node).filter(is_affected).collect()
}

/// Returns the reason why the change cannot complete because of that member. `dead`: the member has
/// been down for so long that the change does not wait for it if it leaves.
pub(super) fn waits_for(
    topology: &Topology,
    node: NodeNum,
    report: &CatchUpReport,
    dead: bool,
) -> Option<String> {
    let leaves = topology.leaving_member() == Some(node);
    match report {
        Err(failure) if leaves && dead && !failure.replied => None,
        Err(failure) => Some(failure.why.clone()),
        Ok(status) if leaves => (status.hints > 0)
            .then(|| format!("it has {}", counted(status.hints, "undelivered hint")))
            .or_else(|| status.stuck.clone()),
        Ok(status) if status.caught_up => None,
        Ok(status) => {
            let stuck =
                status.stuck.as_ref().map_or_else(String::new, |stuck| format!("; {stuck}"));
            Some(format!("it has caught up on {} of {} slots{stuck}", status.done, status.slots))
        }
    }
}

/// Returns the view of the change for people. `None` if no change is pending.
pub(super) fn view(
    topology: &Topology,
    reports: Vec<(NodeNum, CatchUpReport)>,
    dead: impl Fn(NodeNum) -> bool,
) -> Option<ChangeView> {
    let moving = topology.moving.as_ref()?;
    let waiting = |(node, report): &(NodeNum, CatchUpReport)| {
        Some((*node, waits_for(topology, *node, report, dead(*node))?))
    };
    let waiting_for = reports.iter().filter_map(waiting).collect();
    let slots_of = |node: &NodeNum| {
        topology.moving_slots().filter(|slot| topology.home_replicas(*slot).contains(node)).count()
    };
    let members = reports.into_iter().map(|(node, report)| match report {
        Ok(CatchUpStatus { slots, done, keys, bytes, .. }) => {
            MemberProgress { node, slots, done, keys, bytes, error: None }
        }
        Err(NoReport { why, .. }) => MemberProgress {
            node,
            slots: slots_of(&node) as u64,
            done: 0,
            keys: 0,
            bytes: 0,
            error: Some(why),
        },
    });
    Some(ChangeView {
        since: moving.since,
        epoch: topology.epoch,
        change: moving.change.clone(),
        text: topology.change_text().unwrap_or_default(),
        slots: topology.moving_slots().count() as u64,
        members: members.collect(),
        waiting_for,
    })
}

#[cfg(test)]
mod tests {
    use a3_protocol::topology::change::{TopologyRequest, begin};

    use super::*;
    use crate::testing::fakes::topology;

    fn status(slots: u64, done: u64, caught_up: bool, hints: u64) -> CatchUpReport {
        Ok(CatchUpStatus { slots, done, caught_up, hints, ..CatchUpStatus::default() })
    }

    fn no_report(why: &str, replied: bool) -> CatchUpReport {
        Err(NoReport { why: why.to_owned(), replied })
    }

    #[test]
    fn change_waits_for_catch_up_and_for_hints_of_live_leaver() {
        let leaves = begin(&topology(1, 4, 2), &TopologyRequest::Leave(NodeNum(2))).unwrap();
        assert_eq!(takes_part(&leaves), [1, 2, 3, 4].map(NodeNum));
        let waits = |node: u16, report: CatchUpReport, dead| {
            waits_for(&leaves, NodeNum(node), &report, dead)
        };
        assert_eq!(
            waits(1, status(40, 40, true, 9), false),
            None,
            "a member that stays keeps its hints"
        );
        assert_eq!(
            waits(1, status(40, 39, false, 0), false).unwrap(),
            "it has caught up on 39 of 40 slots"
        );
        assert_eq!(
            waits(1, no_report("unreachable", false), true).unwrap(),
            "unreachable",
            "n1 still owns slots"
        );
        assert_eq!(waits(2, status(0, 0, true, 3), false).unwrap(), "it has 3 undelivered hints");
        assert_eq!(waits(2, status(0, 0, false, 0), false), None);
        assert_eq!(
            waits(2, no_report("unreachable", false), false).unwrap(),
            "unreachable",
            "n2 may return"
        );
        assert_eq!(waits(2, no_report("unreachable", false), true), None);
        let behind = no_report("it still uses epoch 1", true);
        assert!(
            waits(2, behind, true).is_some(),
            "n2 replies again, and may have writes that no other member has"
        );
    }

    #[test]
    fn view_lists_members_that_did_not_report() {
        let copies = begin(&topology(1, 3, 2), &TopologyRequest::ReplicationFactor(3)).unwrap();
        let reports =
            vec![(NodeNum(1), status(256, 256, true, 0)), (NodeNum(2), no_report("lost", false))];
        let view = view(&copies, reports, |_| false).unwrap();
        assert_eq!((view.slots, view.members.len(), view.members[0].done), (256, 2, 256));
        assert_eq!(view.waiting_for, [(NodeNum(2), "lost".to_owned())]);
        let silent = &view.members[1];
        assert_eq!(
            (silent.slots, silent.done, silent.error.as_deref()),
            (256, 0, Some("lost")),
            "the number of its slots is known"
        );
        assert_eq!(super::view(&topology(1, 3, 2), Vec::new(), |_| false), None);
    }
}
