//! Explains why a listing or an export failed: which nodes are missing, and what still works.

use a3_node::Node;
use a3_node::kv::request::FailureKind;
use a3_node::listing::ListingFailure;
use a3_protocol::peers::patience::Timeout;
use a3_types::{Level, NodeNum, Slot};

use super::admission::no_permit_problem;
use super::list_documents::slot_names;
use crate::http::problem::{Code, Problem};
use crate::http::response::missing::{LEVEL_ONE, RESTORE_ADVICE, join_nodes};
use crate::http::response::wait::Wait;

/// Converts a failure to a problem. Its first sentence gives the reason, and the others give advice.
pub(super) fn listing_problem(
    failure: ListingFailure,
    level: Level,
    timeout: Timeout,
    node: &Node,
) -> Problem {
    let ListingFailure { kind, slots, failed } = failure;
    let code = match kind {
        FailureKind::NotReady => return Problem::new(Code::NotReady, kind.to_string()),
        FailureKind::TimedOut => Code::TimedOut,
        _ if slots.is_empty() => return no_permit_problem(),
        _ => Code::Unavailable,
    };

    let down_for = slots.iter().filter_map(|slot| node.outage(slot, level)).max();
    let slots = slot_names(slots);
    let missing: Vec<NodeNum> = failed.iter().map(|(node, _)| *node).collect();
    let mut detail = format!("{kind}: {}", describe_slots(slots.len(), level));
    if !missing.is_empty() {
        detail.push_str(&format!(" (missing: {}). {RESTORE_ADVICE}", join_nodes(&missing, ", ")));
    }

    if level == Level::Quorum && !missing.is_empty() && has_every_slot_without(&missing, node) {
        detail.push_str(&format!(
            ", or list with {LEVEL_ONE}, which may return stale results. Deleting a prefix always \
             needs a quorum"
        ));
    } else if (1..Slot::COUNT).contains(&slots.len()) {
        detail.push_str(", or use GET /kv?partial=true to list the keys in the other slots");
    }
    if slots.is_empty() {
        detail.push_str(&format!(". {}", Wait::from(timeout).advice()));
    }
    Problem::new(code, detail).with_unreachable_slots(slots, failed).with_outage(down_for)
}

fn describe_slots(unavailable: usize, level: Level) -> String {
    let needed = if level == Level::One { "a home replica" } else { "a quorum of replicas" };
    match unavailable {
        0 => "timed out before any keys were listed".to_owned(),
        Slot::COUNT => format!("no slot has {needed} available"),
        count => format!("{count} of 256 slots lack {needed}"),
    }
}

/// Whether every slot keeps a home replica. A moving slot needs both an old and a new one.
fn has_every_slot_without(missing: &[NodeNum], node: &Node) -> bool {
    let Some(ring) = node.ring() else { return false };
    let has_replica = |homes: &[NodeNum]| homes.iter().any(|home| !missing.contains(home));

    Slot::all().all(|slot| {
        has_replica(ring.topology.home_replicas(slot))
            && ring.topology.previous_replicas(slot).is_none_or(has_replica)
    })
}
