//! The rounds that a default write does not need: those of a linearizable write, of a retry, of read
//! repair, and of a write during which the topology changes.

use std::sync::Arc;

use a3_types::{Level, NodeNum, Record, ReplicaReply, ReplicaResult, Version};
use smallvec::SmallVec;

use super::{ACKED, WriteMachine, WriteRound, WriteToSend};
use crate::quorum::ReachabilityFn;
use crate::topology::ring::Placement;

impl WriteMachine {
    /// Creates a linearizable write, whose timestamp exceeds every version that was just read from
    /// a majority. Any newer write must be concurrent, so this one is never restamped.
    /// `live_before` says whether that read found a live value.
    pub fn linearizable(placement: Arc<Placement>, version: Version, live_before: bool) -> Self {
        Self {
            round: WriteRound::Linearizable,
            had_live_value: live_before,
            ..Self::plain(placement, Level::Linearizable, version)
        }
    }

    /// Creates a write that completes the attempt that a [retry](crate::quorum::retry) has found.
    /// What that attempt has replaced is unknown, so the key does not count as new.
    ///
    /// A fallback that has delivered the attempt reports it as possibly newer. A restamp would then
    /// undo the conditional writes that the retry is meant to keep. These need the home replicas,
    /// so the write asks all that are connected, and waits for them rather than restamp.
    pub fn resumed(placement: Arc<Placement>, level: Level, attempt: &Record) -> Self {
        let machine = match level {
            Level::Linearizable => Self::linearizable(placement, attempt.version, true),
            level => Self::plain(placement, level, attempt.version),
        };
        Self { is_resumed: true, maybe_stored: true, had_live_value: true, ..machine }
    }

    /// Creates a write that copies an existing record to the home replicas not listed in `have`.
    pub fn write_back(
        placement: Arc<Placement>,
        level: Level,
        record: &Record,
        have: &[NodeNum],
    ) -> Self {
        let mut machine = Self::plain(placement, level, record.version);
        machine.round = WriteRound::WriteBack { tombstone: record.is_tombstone() };
        for node in machine.placement().home_replicas() {
            if have.contains(&node) {
                machine.home_replies.set(node, ACKED);
            }
        }
        machine
    }

    /// Sends the write to the replicas of a newer topology, under the same version.
    ///
    /// Earlier acknowledgements no longer count. A replica may have been replaced since, or may have
    /// caught up on a newer version, which it must now report.
    pub fn switch_placement(
        &mut self,
        to: Arc<Placement>,
        reachability: ReachabilityFn<'_>,
    ) -> SmallVec<[WriteToSend; 4]> {
        self.home_replies.placement = to;
        self.restart_round(reachability)
    }

    /// Notes the record that a late reply says the write has replaced. In the current round, that
    /// replica can report only the write itself, so the key would seem to be new.
    pub fn on_reply_of_earlier_round(&mut self, reply: &ReplicaResult) {
        if let Ok(ReplicaReply::Stored { replaced }) = reply {
            self.note_replaced_record(replaced.as_ref());
        }
    }
}
