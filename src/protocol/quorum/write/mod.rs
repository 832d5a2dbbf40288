//! A quorum write: send the record to all N replicas, and succeed once W of them have it on disk.
//!
//! By default, N = W = 2: a write needs both home replicas, or one of them and a fallback (see
//! below). With N = 3 and W = 2, as in this example, one slow or dead replica delays nobody. A
//! later read asks R = 2 replicas, and because R + W > N, at least one of them has seen this write.
//!
//! ```
//! # use a3_protocol::quorum::{Reachability, WriteMachine, WriteState};
//! # use a3_protocol::topology::ring::Placement;
//! # use a3_types::{Hlc, Level, NodeNum, ReplicaReply, Version, WriterId};
//! let [n1, n2, n3] = [1, 2, 3].map(NodeNum);
//! let mut placement = Placement::default();
//! placement.write_sets.push(vec![n1, n2, n3].into());
//! let all_up = |_| Reachability::Reachable;
//!
//! // The write goes to all three replicas.
//! let version = Version::plain(Hlc::from_ms(1_000), WriterId(1));
//! let mut write = WriteMachine::plain(placement.into(), Level::Quorum, version);
//! assert_eq!(write.start(&all_up).len(), 3);
//!
//! // One acknowledgement is not enough, but two are. Nobody waits for n2.
//! let stored = Ok(ReplicaReply::Stored { replaced: None });
//! write.on_write_reply(n1, &stored, &all_up);
//! assert_eq!(write.state(), WriteState::Waiting);
//! write.on_write_reply(n3, &stored, &all_up);
//! assert_eq!(write.state(), WriteState::Met);
//! ```
//!
//! If a replica is down, a fallback stores a *hint* in its place. When the write cannot reach W
//! otherwise, the hint of the [group](crate::topology::group)'s fallback is *counted* toward the
//! quorum. This is Dynamo's sloppy quorum, limited to one fixed node. With N = W = 2, for
//! example, a write that cannot reach n2 succeeds once n1 has the record and n3 has a hint. A
//! write that a majority of home replicas acknowledges is called *strict*.
//!
//! The newest timestamp wins, so a coordinator whose clock lags could lose against an earlier
//! write. A home replica therefore reports a newer version (`Superseded`), and so does a fallback
//! ([`crate::fallback`]). Once a quorum has replied, the coordinator *restamps* the write: it sends
//! it once more, with a timestamp above all that they reported. Any two majorities of the group
//! share a node, so a write at `quorum` gets a higher version than every write that was acknowledged
//! at `quorum` or above. One that was acknowledged at `one` may still beat it.
//!
//! Invariants:
//! - Every copy that counts is on a disk, either at a home replica or as a counted hint for a home
//!   replica that has not acknowledged. No disk counts twice (`has_enough_copies`).
//! - In the first round of a plain write, a reply that reports a newer write does not count as an
//!   acknowledgement. It does count in the second round, a linearizable write and a write-back,
//!   where the newer write can only be a concurrent one (`on_write_reply`).
//! - A home replica's `BelowFloor` counts as an acknowledgement only for a tombstone that is
//!   written back (`on_write_reply`).
//! - Receipts and results are computed from replies alone (`receipt`).
//!
//! Caveat: readers may have seen a restamped write under its first timestamp.
//!
//! This file has the normal path. `fallbacks` chooses who gets a hint, `receipt` reports the result,
//! and `skipped`, `overload` and `other_rounds` cover the rare cases.

mod fallbacks;
mod other_rounds;
mod overload;
mod receipt;
mod skipped;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use a3_types::{Hlc, Level, NodeNum, ReplicaReply, ReplicaResult, Version};
use smallvec::SmallVec;

use self::skipped::{SkippedReplicas, skip_last_resorts};
use super::hints::{WriteHint, WriteHints};
use super::replies::{QuorumState, Replies, Reply};
use crate::quorum::ReachabilityFn;
use crate::topology::group::Group;
use crate::topology::ring::Placement;

/// A request that the driver must send.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WriteToSend {
    /// Send the record to a home replica.
    Write { to: NodeNum },
    /// Send a hint to a node that stores it for `target`.
    Hint { to: NodeNum, target: NodeNum, counted: bool },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WriteState {
    /// More replies are needed, and they may still arrive.
    Waiting,
    /// Enough replicas have stored the write.
    Met,
    /// The write must be retried with a timestamp above this one.
    Restamp { above: Hlc },
    /// Too few replicas are left to meet the consistency level.
    Failed,
}

/// The reply of one home replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum WriteReply {
    Acked,
    /// The replica did not store the write, and needs a timestamp above this one. It has either a
    /// newer version, or a *purge floor*: it may have had a newer tombstone, which it has purged.
    NeedsTimestampAbove(Hlc),
}

const ACKED: Reply<WriteReply> = Reply::Given(WriteReply::Acked);

/// The kind of round, which determines whether `Superseded` counts as an acknowledgement.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum WriteRound {
    /// The first attempt at an unconditional write.
    First,
    /// The second attempt at an unconditional write, with a newer timestamp.
    Restamped,
    /// A write whose timestamp was chosen after reading a majority of the home replicas.
    Linearizable,
    /// Copies an existing record to the replicas that lack it. If the record is a tombstone, a
    /// replica that has already purged it counts as up to date.
    WriteBack { tombstone: bool },
}

/// The state of one write.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct WriteMachine {
    home_replies: Replies<WriteReply>,
    skipped: SkippedReplicas,
    hints: WriteHints,
    level: Level,
    version: Version,
    first_version: Version,
    round: WriteRound,
    /// An earlier request may have stored this write on some replica.
    maybe_stored: bool,
    /// Some replica held a live value from a different write.
    had_live_value: bool,
    /// False if the write was retried with a newer timestamp before a majority of the home replicas
    /// had replied. The write is then not strict.
    majority_replied: bool,
    /// The write completes an earlier attempt, on which a conditional write may be building.
    is_resumed: bool,
}

impl WriteMachine {
    /// Creates the state machine for an unconditional write.
    pub fn plain(placement: Arc<Placement>, level: Level, version: Version) -> Self {
        Self {
            home_replies: Replies::new(placement),
            skipped: SkippedReplicas::default(),
            hints: WriteHints::default(),
            level,
            version,
            first_version: version,
            round: WriteRound::First,
            maybe_stored: false,
            had_live_value: false,
            majority_replied: true,
            is_resumed: false,
        }
    }

    /// Starts the round. The home replicas get the write, and fallbacks get hints for those that are
    /// down. A replica that has timed out recently is a *last resort*, and is asked only if the
    /// quorum needs it. If no quorum is possible, nothing is sent.
    pub fn start(&mut self, reachability: ReachabilityFn<'_>) -> SmallVec<[WriteToSend; 4]> {
        let mut requests = if self.is_resumed {
            self.send_to_home_replicas(reachability)
        } else {
            self.send_to_home_replicas(&skip_last_resorts(reachability))
        };
        requests.extend(self.send_to_fallbacks(reachability));
        requests.extend(self.ask_last_resorts_if_needed(reachability));

        if self.state() == WriteState::Failed {
            // Nothing was sent yet. Fail now instead of leaving half a write behind.
            self.home_replies.cancel_pending();
            self.hints = WriteHints::default();
            return SmallVec::new();
        }
        requests
    }

    /// Handles a home replica's reply to `Write`.
    pub fn on_write_reply(
        &mut self,
        from: NodeNum,
        reply: &ReplicaResult,
        reachability: ReachabilityFn<'_>,
    ) -> SmallVec<[WriteToSend; 4]> {
        let reply = match reply {
            // The normal case: the record is on disk.
            Ok(ReplicaReply::Stored { replaced }) => {
                self.note_replaced_record(replaced.as_ref());
                ACKED
            }
            // The replica already has this write or a newer one. In the first round, the other
            // write may only look newer because our clock is behind, so we need a higher timestamp.
            Ok(ReplicaReply::Superseded { by }) => {
                self.note_replaced_record(Some(by));
                let own = by.version.has_same_base_write(&self.version);
                if own || self.round != WriteRound::First {
                    ACKED
                } else {
                    Reply::Given(WriteReply::NeedsTimestampAbove(by.version.hlc))
                }
            }
            // The timestamp is so old that a newer tombstone may have been purged.
            Ok(ReplicaReply::BelowFloor { floor }) if self.round == WriteRound::First => {
                Reply::Given(WriteReply::NeedsTimestampAbove(floor.version.hlc))
            }
            Ok(ReplicaReply::BelowFloor { .. })
                if self.round == (WriteRound::WriteBack { tombstone: true }) =>
            {
                ACKED
            }
            other => Reply::from_failure(other),
        };

        self.record_reply(from, reply);
        self.send_to_fallbacks(reachability)
    }

    /// Handles nodes that have timed out. Fallbacks get hints for the home replicas among them, and
    /// the replicas that were skipped get the write after all.
    pub fn on_replica_timeout(
        &mut self,
        timed_out: &[NodeNum],
        reachability: ReachabilityFn<'_>,
    ) -> SmallVec<[WriteToSend; 4]> {
        self.home_replies.mark_overdue(|node| timed_out.contains(&node));

        let mut requests = self.send_to_fallbacks(reachability);
        requests.extend(self.ask_skipped_replicas(reachability));
        requests
    }

    /// Returns the outcome so far. The driver calls this after every event.
    pub fn state(&self) -> WriteState {
        // Succeed as soon as W disks have the record, and none of them knows a newer one.
        if self.has_enough_copies(|reply| *reply == ACKED, |hint| self.acknowledges(hint)) {
            return WriteState::Met;
        }

        // A node has a newer version. Wait for a quorum before restamping, so that the new
        // timestamp is above every write whose quorum overlaps this one.
        if self.may_restamp()
            && let Some(above) = self.superseding_timestamp()
            && (self.majority_replied_this_round() || self.sloppy_quorum_replied())
        {
            return WriteState::Restamp { above };
        }

        // Otherwise, keep waiting as long as the write could still reach W copies. In the first
        // round, that includes replicas with a newer version, because they may acknowledge the
        // retry. A hint is not counted if its target replica is already counted.
        let may_have_copy = |reply: &Reply<WriteReply>| match reply {
            Reply::Given(WriteReply::NeedsTimestampAbove(_)) => self.may_restamp(),
            reply => !matches!(reply, Reply::Failed(_)),
        };
        let is_other_copy =
            |hint: &WriteHint| !self.home_replies.get(hint.target).is_some_and(may_have_copy);
        if self.has_enough_copies(may_have_copy, is_other_copy) {
            return WriteState::Waiting;
        }

        // The write has failed, but the last replies may still prove that it was stored nowhere.
        if self.should_await_remaining_rejections() {
            WriteState::Waiting
        } else {
            WriteState::Failed
        }
    }

    /// Starts the second round, under a new version.
    pub fn restart(
        &mut self,
        version: Version,
        reachability: ReachabilityFn<'_>,
    ) -> SmallVec<[WriteToSend; 4]> {
        self.majority_replied = self.majority_replied && self.majority_replied_this_round();
        self.version = version;
        self.round = WriteRound::Restamped;
        self.restart_round(reachability)
    }

    fn restart_round(&mut self, reachability: ReachabilityFn<'_>) -> SmallVec<[WriteToSend; 4]> {
        self.maybe_stored = self.maybe_stored();
        self.home_replies = Replies::new(Arc::clone(self.placement()));
        self.skipped = SkippedReplicas::default();
        self.hints = WriteHints::default();
        self.start(reachability)
    }

    /// Whether a newer version would still lead to a second round.
    pub fn may_restamp(&self) -> bool {
        self.round == WriteRound::First
    }

    /// Returns the version of the current round.
    pub fn version(&self) -> Version {
        self.version
    }

    pub fn level(&self) -> Level {
        self.level
    }

    pub fn placement(&self) -> &Arc<Placement> {
        &self.home_replies.placement
    }

    pub fn replicas(&self) -> Vec<NodeNum> {
        self.placement().home_replicas().to_vec()
    }

    fn send_to_home_replicas(
        &mut self,
        reachability: ReachabilityFn<'_>,
    ) -> SmallVec<[WriteToSend; 4]> {
        let recipients = self.home_replies.send_to_home_replicas(reachability);
        recipients.into_iter().map(|to| WriteToSend::Write { to }).collect()
    }

    /// Whether there are enough copies for the consistency level. `counts` selects the replies to
    /// include, and `hint_counts` selects the hints. A slot has one group, and a second one only
    /// while the topology changes.
    fn has_enough_copies(
        &self,
        counts: impl Fn(&Reply<WriteReply>) -> bool,
        hint_counts: impl Fn(&WriteHint) -> bool,
    ) -> bool {
        let hints = |group: Group<'_>| self.count_hints(group, &hint_counts);
        self.home_replies.meets_with(self.level, counts, hints)
    }

    /// Counts the fallbacks that stand in for home replicas of this group.
    fn count_hints(&self, group: Group<'_>, counts: impl Fn(&WriteHint) -> bool) -> usize {
        self.hints.count_holders(
            group,
            self.placement().stand_ins(group, self.level),
            |hint| hint.counts_toward_quorum && counts(hint),
            |node| self.has_acked(node),
        )
    }

    fn has_acked(&self, node: NodeNum) -> bool {
        self.home_replies.get(node) == Some(&ACKED)
    }

    /// Whether a fallback's reply to this hint is an acknowledgement.
    fn acknowledges(&self, hint: &WriteHint) -> bool {
        hint.is_stored && (hint.newer_hint.is_none() || !self.may_restamp())
    }

    fn majority_replied_this_round(&self) -> bool {
        self.home_replies.state() == QuorumState::Met
    }

    /// Whether the level is met by replies of any kind, including those of fallbacks. A home replica
    /// that has not timed out is still awaited, because it can make the write strict. A resumed
    /// write awaits even one that has (see [`Self::resumed`]).
    fn sloppy_quorum_replied(&self) -> bool {
        let has_replied = |reply: &Reply<WriteReply>| matches!(reply, Reply::Given(_));
        let is_awaited = |reply: &Reply<WriteReply>| {
            *reply == Reply::Pending || (self.is_resumed && *reply == Reply::Overdue)
        };
        !self.home_replies.any(is_awaited)
            && self.has_enough_copies(has_replied, |hint| hint.is_stored)
    }

    /// Returns the timestamp that a retry must exceed, if any node has reported one.
    fn superseding_timestamp(&self) -> Option<Hlc> {
        let of_replicas = self.home_replies.received().filter_map(|(_, reply)| match reply {
            WriteReply::NeedsTimestampAbove(timestamp) => Some(*timestamp),
            WriteReply::Acked => None,
        });
        let of_fallbacks = self.hints.sent_hints.iter().filter_map(|hint| hint.newer_hint);
        of_replicas.chain(of_fallbacks).max()
    }
}
