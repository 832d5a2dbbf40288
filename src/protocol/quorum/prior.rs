//! The read that precedes some writes, and finds the key's newest copy on the home replicas.
//!
//! A linearizable write waits for a majority. A [retry](super::retry) at a lower level has to work
//! whenever the write itself would, so it settles for fewer replicas if the others are down or slow.
//! They must still overlap every majority, as one of two does, because that is where an
//! acknowledged conditional write is.

use std::sync::Arc;

use a3_types::{
    Hlc, Level, NodeNum, RecordSummary, ReplicaReply, ReplicaResult, ReplyError, Version,
};
use smallvec::SmallVec;

use super::ReachabilityFn;
use super::replies::{QuorumState, Replies, Reply};
use crate::topology::ring::Placement;

/// The state of a key before a write.
#[derive(Clone, Copy, Debug, Default)]
pub struct PriorVersions {
    /// The greatest version that any replica has stored or purged.
    pub newest_version: Version,
    /// Whether a replica had a live value.
    pub has_live_value: bool,
    pub newest_copy: Option<PriorCopy>,
}

#[derive(Clone, Copy, Debug)]
pub struct PriorCopy {
    pub summary: RecordSummary,
    /// Known only if the replica was asked for its whole record.
    pub expires_at_ms: Option<u64>,
}

#[derive(Debug)]
pub struct PriorReadMachine {
    replies: Replies<()>,
    /// The level of the write.
    level: Level,
    versions: PriorVersions,
}

impl PriorReadMachine {
    pub fn new(placement: Arc<Placement>, level: Level) -> Self {
        Self { replies: Replies::new(placement), level, versions: PriorVersions::default() }
    }

    /// Returns the replicas to ask, which is none if too few are connected.
    pub fn start(&mut self, reachability: ReachabilityFn<'_>) -> SmallVec<[NodeNum; 4]> {
        let mut recipients = self.replies.send_to_home_replicas(reachability);
        if self.state() == QuorumState::Failed {
            self.replies.cancel_pending();
            recipients.clear();
        }
        recipients
    }

    /// Handles a replica's version or record. The caller's clock, `now`, says if a record is live.
    pub fn on_reply(&mut self, from: NodeNum, result: &ReplicaResult, now: Hlc) {
        let (copy, floor) = match result {
            Ok(ReplicaReply::Version { seen, floor }) => {
                (seen.map(|summary| PriorCopy { summary, expires_at_ms: None }), floor)
            }
            Ok(ReplicaReply::Record { record, floor }) => {
                let copy = record.as_ref().map(|record| PriorCopy {
                    summary: RecordSummary::from_record(record, now),
                    expires_at_ms: record.expires_at_ms(),
                });
                (copy, floor)
            }
            other => return self.replies.on_reply(from, Reply::from_failure(other)),
        };
        self.replies.on_reply(from, Reply::Given(()));

        let versions = &mut self.versions;
        versions.newest_version = versions.newest_version.max(floor.version);
        let Some(copy) = copy else { return };
        versions.newest_version = versions.newest_version.max(copy.summary.version);
        versions.has_live_value |= copy.summary.live;
        if versions.newest_copy.is_none_or(|newest| newest.summary.version < copy.summary.version) {
            versions.newest_copy = Some(copy);
        }
    }

    pub fn on_replica_timeout(&mut self, timed_out: &[NodeNum]) {
        self.replies.mark_overdue(|node| timed_out.contains(&node));
    }

    pub fn state(&self) -> QuorumState {
        let majority = self.replies.state();
        if majority == QuorumState::Met || self.level == Level::Linearizable {
            return majority;
        }

        let expects_reply = self.replies.any(|reply| *reply == Reply::Pending);
        if !expects_reply && self.overlaps_every_majority(|reply| *reply == Reply::Given(())) {
            QuorumState::Met
        } else if self.overlaps_every_majority(|reply| !matches!(reply, Reply::Failed(_))) {
            QuorumState::Waiting
        } else {
            QuorumState::Failed
        }
    }

    pub fn versions(&self) -> PriorVersions {
        self.versions
    }

    /// Returns the replicas that replied, and the reason why each of the others did not.
    pub fn received_and_failed(&self) -> (Vec<NodeNum>, Vec<(NodeNum, ReplyError)>) {
        self.replies.received_and_failed()
    }

    /// Whether the replicas whose replies do not count are too few for a majority in any write set.
    fn overlaps_every_majority(&self, counts: impl Fn(&Reply<()>) -> bool) -> bool {
        let mut groups = self.replies.placement.groups();
        groups.all(|group| self.replies.falls_short(group, Level::Quorum, |reply| !counts(reply)))
    }
}

#[cfg(test)]
mod tests {
    use a3_types::Floor;

    use super::*;
    use crate::quorum::testing::{all_up, down, n, placement};

    fn reply(read: &mut PriorReadMachine, from: NodeNum) {
        let absent = Ok(ReplicaReply::Version { seen: None, floor: Floor::default() });
        read.on_reply(from, &absent, Hlc::ZERO);
    }

    #[test]
    fn read_needs_only_the_home_replicas_that_its_write_needs() {
        for (homes, dead, level, state) in [
            (&[1, 2][..], &[2][..], Level::Quorum, QuorumState::Met),
            (&[1, 2], &[2], Level::Linearizable, QuorumState::Failed),
            (&[1, 2, 3], &[3], Level::Quorum, QuorumState::Met),
            (&[1, 2, 3], &[2, 3], Level::Quorum, QuorumState::Failed),
            (&[1, 2, 3, 4], &[3, 4], Level::Quorum, QuorumState::Met),
            (&[1, 2, 3, 4], &[2, 3, 4], Level::Quorum, QuorumState::Failed),
        ] {
            let mut read = PriorReadMachine::new(placement(&[homes], &[9]), level);

            for node in read.start(&down(dead)) {
                reply(&mut read, node);
            }

            assert_eq!(read.state(), state, "{homes:?} without {dead:?} at {level}");
        }
    }

    #[test]
    fn read_waits_for_a_majority_until_a_replica_times_out() {
        let mut read = PriorReadMachine::new(placement(&[&[1, 2]], &[3]), Level::Quorum);
        read.start(&all_up);

        reply(&mut read, n(1));
        assert_eq!(read.state(), QuorumState::Waiting);

        read.on_replica_timeout(&[n(2)]);
        assert_eq!(read.state(), QuorumState::Met);
    }
}
