//! Exports the age and progress of a topology change, and warns if it has stalled.

use a3_ports::metrics::{self, Gauge};
use a3_protocol::topology::ring::Ring;
use a3_protocol::topology::stall::StallDetector;
use a3_types::{NodeNum, WarningCause};
use tokio::time::Instant;

use super::progress::{self, CatchUpReport};
use crate::parts::NodeParts;

metrics::table! {
    AGE: Gauge = "a3_change_age_seconds",
        "Time for which this node has been driving the current topology change, in seconds; 0 if \
         it drives none.";
    SLOTS_PENDING: Gauge = "a3_change_slots_pending",
        "Number of slots on which all members together must still catch up to complete the \
         topology change that this node drives.";
}

pub(super) struct ChangeMonitor {
    parts: NodeParts,
    created_at: Instant,
    detector: Option<StallDetector>,
    age: Gauge,
    slots_pending: Gauge,
}

impl ChangeMonitor {
    pub(super) fn new(parts: &NodeParts) -> Self {
        Self {
            parts: parts.clone(),
            created_at: Instant::now(),
            detector: None,
            age: metrics::gauge(AGE, &[]),
            slots_pending: metrics::gauge(SLOTS_PENDING, &[]),
        }
    }

    /// Call this whenever the node is not driving a change.
    pub(super) fn on_idle(&mut self) {
        self.detector = None;
        self.age.set(0.0);
        self.slots_pending.set(0.0);
        self.parts.warnings.set(WarningCause::ChangeStalled, false);
    }

    pub(super) fn on_reports(&mut self, ring: &Ring, reports: &[(NodeNum, CatchUpReport)]) {
        let Some(moving) = &ring.topology().moving else { return };
        let now = self.created_at.elapsed();
        self.detector.take_if(|detector| detector.change != moving.since);
        let detector = self.detector.get_or_insert_with(|| StallDetector::new(moving.since, now));

        let mut slots_pending = 0;
        for (node, report) in reports {
            let member = progress::member_progress(ring, *node, report.clone());
            slots_pending += member.slots.saturating_sub(member.done);
            if let Ok(status) = report {
                let is_leaving = ring.topology().leaving_member() == Some(*node);
                detector.on_report(*node, is_leaving, status, now);
            }
        }

        self.age.set(detector.age(now).as_secs_f64());
        self.slots_pending.set(slots_pending as f64);
        self.parts.warnings.set(WarningCause::ChangeStalled, detector.is_stalled(now));
    }
}
