//! Combines the members' reports into the progress of a topology change.

use a3_protocol::topology::ring::Ring;
use a3_types::text::pluralize;
use a3_types::{CatchUpStatus, NodeNum, Topology};

use crate::topology::views::{ChangeView, MemberProgress};

/// A member's report of its progress, or the reason why there is none.
pub(super) type CatchUpReport = Result<CatchUpStatus, MissingProgressReport>;

/// Why a member did not report its progress.
#[derive(Clone, Debug)]
pub(super) struct MissingProgressReport {
    pub reason: String,
    /// Whether the member replied at all, which shows that it is alive.
    pub has_replied: bool,
}

/// Returns the members that take part in the change, in order.
pub(super) fn participants(ring: &Ring) -> Vec<NodeNum> {
    let topology = ring.topology();
    let is_affected = |node: &NodeNum| {
        slots_to_fetch(ring, *node) > 0 || topology.leaving_member() == Some(*node)
    };
    topology.members.iter().map(|m| m.node).filter(is_affected).collect()
}

/// Returns the number of slots on which a member must catch up.
fn slots_to_fetch(ring: &Ring, node: NodeNum) -> usize {
    ring.slots_with_new_group().filter(|slot| ring.placement(*slot).remains_home(node)).count()
}

/// Returns why `node` keeps the change from completing, if it does. A leaving member that is
/// presumed dead does not block the change, unless it has just replied after all.
pub(super) fn blocking_reason(
    topology: &Topology,
    node: NodeNum,
    report: &CatchUpReport,
    is_dead: bool,
) -> Option<String> {
    let is_leaving = topology.leaving_member() == Some(node);
    let stuck = report.as_ref().ok().and_then(|status| status.stuck.as_ref());
    let stuck = stuck.map_or_else(String::new, |reason| format!("; {reason}"));

    match report {
        Ok(status) if is_leaving && status.hints > 0 => {
            Some(format!("it has {}{stuck}", pluralize(status.hints, "undelivered hint")))
        }
        Ok(status) if is_leaving => status.stuck.clone(),
        Ok(status) if status.caught_up => None,
        Ok(status) => {
            Some(format!("it has caught up on {} of {} slots{stuck}", status.done, status.slots))
        }
        Err(failure) if is_leaving && is_dead && !failure.has_replied => None,
        Err(failure) => Some(failure.reason.clone()),
    }
}

/// Summarizes the pending change for operators, or returns `None` if there is none.
pub(super) fn change_view(
    ring: &Ring,
    reports: Vec<(NodeNum, CatchUpReport)>,
    is_dead: impl Fn(NodeNum) -> bool,
) -> Option<ChangeView> {
    let topology = ring.topology();
    let moving = topology.moving.as_ref()?;

    let mut waiting_for = Vec::new();
    let mut members = Vec::new();
    for (node, report) in reports {
        if let Some(reason) = blocking_reason(topology, node, &report, is_dead(node)) {
            waiting_for.push((node, reason));
        }
        members.push(member_progress(ring, node, report));
    }

    Some(ChangeView {
        since: moving.since,
        epoch: topology.epoch,
        change: moving.change.clone(),
        text: topology.describe_pending_change().unwrap_or_default(),
        slots: topology.moving_slots().count() as u64,
        members,
        waiting_for,
    })
}

pub(super) fn member_progress(ring: &Ring, node: NodeNum, report: CatchUpReport) -> MemberProgress {
    match report {
        Ok(CatchUpStatus { slots, done, keys, bytes, stuck, .. }) => {
            let is_stalled = done < slots && stuck.is_some();
            MemberProgress { node, slots, done, keys, bytes, is_stalled, error: None }
        }
        Err(MissingProgressReport { reason, .. }) => {
            // Even without a report, the topology tells us how much work the member has.
            let slots = slots_to_fetch(ring, node) as u64;
            let error = Some(reason);
            MemberProgress { node, slots, done: 0, keys: 0, bytes: 0, is_stalled: false, error }
        }
    }
}

#[cfg(test)]
mod tests {
    use a3_protocol::topology::change::{TopologyRequest, begin};

    use super::*;
    use crate::testing::fakes::topology;

    fn status(slots: u64, done: u64, caught_up: bool, hints: u64) -> CatchUpReport {
        Ok(CatchUpStatus { slots, done, caught_up, hints, ..CatchUpStatus::default() })
    }

    fn no_report(reason: &str, has_replied: bool) -> CatchUpReport {
        Err(MissingProgressReport { reason: reason.to_owned(), has_replied })
    }

    #[test]
    fn change_waits_for_catch_up_and_for_hints_of_live_leaver() {
        let n2_leaving = begin(&topology(1, 4, 2), &TopologyRequest::Leave(NodeNum(2))).unwrap();
        assert_eq!(participants(&Ring::new(n2_leaving.clone().into())), [1, 2, 3, 4].map(NodeNum));
        let reason_for = |node: u16, report: CatchUpReport, is_dead| {
            blocking_reason(&n2_leaving, NodeNum(node), &report, is_dead)
        };

        assert_eq!(
            reason_for(1, status(40, 40, true, 9), false),
            None,
            "a member that stays keeps its hints"
        );
        assert_eq!(
            reason_for(1, status(40, 39, false, 0), false).unwrap(),
            "it has caught up on 39 of 40 slots"
        );
        assert_eq!(
            reason_for(1, no_report("unreachable", false), true).unwrap(),
            "unreachable",
            "n1 still owns slots"
        );

        assert_eq!(
            reason_for(2, status(0, 0, true, 3), false).unwrap(),
            "it has 3 undelivered hints"
        );
        assert_eq!(reason_for(2, status(0, 0, false, 0), false), None);
        assert_eq!(
            reason_for(2, no_report("unreachable", false), false).unwrap(),
            "unreachable",
            "n2 may return"
        );
        assert_eq!(reason_for(2, no_report("unreachable", false), true), None);

        let behind = no_report("it is still at epoch 1", true);
        assert!(
            reason_for(2, behind, true).is_some(),
            "n2 is back, and may hold writes that no other member has"
        );
    }

    #[test]
    fn view_lists_members_that_did_not_report() {
        let rf_change = begin(&topology(1, 3, 2), &TopologyRequest::ReplicationFactor(3)).unwrap();
        let reports =
            vec![(NodeNum(1), status(256, 256, true, 0)), (NodeNum(2), no_report("lost", false))];

        let view = change_view(&Ring::new(rf_change.into()), reports, |_| false).unwrap();
        assert_eq!((view.slots, view.members.len(), view.members[0].done), (256, 2, 256));
        assert_eq!(view.waiting_for, [(NodeNum(2), "lost".to_owned())]);

        let silent = &view.members[1];
        assert_eq!(
            (silent.slots, silent.done, silent.error.as_deref()),
            (256, 0, Some("lost")),
            "the number of its slots is known"
        );

        assert_eq!(change_view(&Ring::new(topology(1, 3, 2)), Vec::new(), |_| false), None);
    }
}
