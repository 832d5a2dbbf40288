//! Merges the change logs of all replicas into a single stream without gaps.
//!
//! Each replica keeps its latest changes in a log, which is lost when it restarts. The state
//! machine follows the logs of the watched slots' [groups](super::topology::group). It reports a
//! version of a key if it is newer than the last one that it reported.
//!
//! **Guarantee.** If a write starts after the watch does, and a quorum acknowledges it, the watch
//! reports that version of the key or a later one. If it cannot, it ends with [`WatchGone`]. A
//! watch that resumes from a cursor reports every such write that was not reported before the
//! cursor.
//!
//! Such a write is in the logs of a majority of the key's group, because a fallback logs its hints.
//! A slot is *covered* while the watch follows enough logs without a gap to overlap every majority,
//! for example two out of three. A watch ends as soon as one of its slots is no longer covered.
//!
//! **Weaker writes.** A write at level `one` may reach a single node. It appears in that node's
//! log, and in those of replicas that receive it later through handoff or repair. A watch can miss
//! it silently only after two restarts. First, the only node with the write restarts. Then, once
//! that node counts toward coverage again, the next one to receive the write also restarts before
//! the watch has read it.
//!
//! **Restarts.** A restarted member is followed from the end of its new log. Its old log may have
//! held changes that the watch never saw, so the member counts toward coverage again only after the
//! rest of the slot's group has reported all of its changes. Those members must be polled at least
//! [`WRITE_IN_FLIGHT_MS`] after the restart was noticed, because a write may still be on its way to
//! them.
//!
//! **Unreachable members.** An unreachable member keeps its log position, and still counts toward
//! coverage. When it returns, its log either continues or turns out to be lost. However, it reports
//! nothing in the meantime, so the watch runs only while the remaining members cover every slot.
//!
//! **Topology changes.** A slot has two groups while it changes, and only the old one counts toward
//! coverage. Every acknowledged write reaches a majority of that group, even if its coordinator is
//! unaware of the change. Changes from new replicas outside that group are not reported, because
//! read repair fills them with old writes.
//!
//! A watch carries over into the next epoch if the same instances cover all of its slots. That is
//! the case when a change starts, is aborted, or affects only other slots. If a slot has another
//! group or an epoch was skipped, the watch ends. A cursor is valid in its own epoch. It is also
//! valid in the next one if that epoch starts a change, because only then are the old groups known.
//!
//! **Shared feeds.** The watches on a node can share a single watch of all keys, called the *feed*.
//! A new watch first subscribes to the feed, and then reads the logs to the end. At that point it
//! has seen everything that the feed reported earlier, and can rely on the feed alone. When a
//! second replica reports a change, the feed hides the duplicate from watches that received the
//! original. Watches that subscribed later are sent the key's newest change once, so that they
//! neither miss the write nor see versions go backward.
//!
//! Invariants:
//! - A key's versions are reported in ascending order for as long as [`ReportedVersions`] remembers
//!   the key, which is limited by [`REPORTED_KEYS_BYTES_MAX`]. After that, a member that was
//!   unreachable may cause an older change to be reported again.
//! - A cursor has positions only in logs that count toward coverage, and every change before them
//!   has been reported.
//!
//! Caveat: a write may reach one replica more than [`WRITE_IN_FLIGHT_MS`] before another. If the
//! first replica restarts in between and the second one afterwards, the watch may miss the write.

mod cursor;
mod reported;

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use a3_types::{ChangesPage, Epoch, KeyChange, LogPosition, NodeNum, Slot, SlotSet, Topology};
pub use cursor::{Cursor, CursorError};

use super::topology::consensus;
use super::topology::group::Group;
use super::topology::ring::Ring;
pub use reported::{REPORTED_KEYS_BYTES_MAX, ReportedVersions};

/// The longest time that a write is assumed to be in flight to the other replicas after the first
/// one has stored it. It exceeds the default timeout and its patience.
pub const WRITE_IN_FLIGHT_MS: u64 = 6_000;

/// Why a watch may have missed a change and cannot continue. The client must reread the keys and
/// start a new watch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum WatchGone {
    /// The replicas of this slot have dropped changes that the watch has not seen.
    #[error("the replicas no longer retain all changes since the cursor (slot {0})")]
    Forgotten(Slot),
    /// The watched slots may now belong to different members or instances.
    #[error("the topology changed from epoch {from} to {to} since the cursor was issued")]
    Epoch { from: Epoch, to: Epoch },
    #[error("the cursor belongs to another cluster")]
    ForeignCluster,
}

/// How far the watch has read one member's log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
enum FollowState {
    /// The position of the member's log is not known yet.
    #[default]
    Unknown,
    /// A fallback without slots that the cursor does not mention, because it comes from 0.13.0. Its
    /// log counts from the first reply on. That loses no strict write, which is all that such a
    /// cursor promises, because the slot still needs enough home replicas to be covered.
    Unlisted,
    /// All changes up to this position were reported.
    Following(LogPosition),
    /// The log has a gap, for example after a restart. The changes between the gap and `position`
    /// have been reported.
    Recovering {
        position: LogPosition,
        since_ms: u64,
        /// The other members whose logs must be read to the end before the gap counts as filled.
        waiting_for: BTreeSet<NodeNum>,
    },
}

#[derive(Clone, Debug, Default)]
struct FollowedLog {
    state: FollowState,
    /// Whether the member is a home replica of any watched slot, rather than only a fallback.
    is_home: bool,
    /// Whether the member has replied since the watch began.
    has_replied: bool,
    /// When the log was last read to the end, measured at the time the request was sent.
    caught_up_at_ms: Option<u64>,
    /// When the last reply with changes arrived.
    last_change_ms: Option<u64>,
}

impl FollowedLog {
    /// Whether the watch has read this log without a gap, or has filled the gap from the rest of
    /// the group.
    fn is_gapless_for(&self, group: Group<'_>) -> bool {
        match &self.state {
            FollowState::Unknown => false,
            FollowState::Unlisted | FollowState::Following(_) => true,
            FollowState::Recovering { waiting_for, .. } => {
                group.members().all(|node| !waiting_for.contains(&node))
            }
        }
    }
}

/// The state of one watch.
#[derive(Debug)]
pub struct WatchMachine {
    ring: Arc<Ring>,
    slots: SlotSet,
    members: BTreeMap<NodeNum, FollowedLog>,
    reported_versions: ReportedVersions,
    /// The changes for [`Self::take_duplicates`], or `None` unless other watches share this one.
    duplicates: Option<Vec<(KeyChange, u64)>>,
    /// Whether the watch was resumed from a cursor.
    has_cursor: bool,
    is_active: bool,
}

impl WatchMachine {
    /// Starts watching these slots, either from now on or from a cursor.
    ///
    /// # Errors
    /// Fails if the cursor is from another cluster or epoch, or does not cover every slot.
    pub fn new(
        ring: Arc<Ring>,
        slots: SlotSet,
        cursor: Option<&Cursor>,
    ) -> Result<Self, WatchGone> {
        let topology = ring.topology();
        if let Some(cursor) = cursor {
            if cursor.cluster != topology.cluster_id.digest() {
                return Err(WatchGone::ForeignCluster);
            }
            if cursor.epoch != topology.epoch && !starts_change_after(topology, cursor.epoch) {
                return Err(WatchGone::Epoch { from: cursor.epoch, to: topology.epoch });
            }
        }

        let mut members: BTreeMap<NodeNum, FollowedLog> = BTreeMap::new();
        for group in slots.iter().map(|slot| covering_group(&ring, slot)) {
            for node in group.members() {
                members.entry(node).or_default().is_home |= group.homes.contains(&node);
            }
        }
        if let Some(cursor) = cursor {
            for (node, member) in &mut members {
                member.state = match cursor.position(*node) {
                    Some(at) => FollowState::Following(at),
                    None if member.is_home || cursor.gaps.contains(node) => FollowState::Unknown,
                    None => FollowState::Unlisted,
                };
            }
        }

        let has_cursor = cursor.is_some();
        let reported_versions = ReportedVersions::default();
        let watch = Self {
            ring,
            slots,
            members,
            reported_versions,
            duplicates: None,
            has_cursor,
            is_active: false,
        };
        if has_cursor {
            watch.check_coverage(|_| true)?;
        }
        Ok(watch)
    }

    /// Returns the members whose logs are followed.
    pub fn members(&self) -> impl Iterator<Item = NodeNum> {
        self.members.keys().copied()
    }

    pub fn epoch(&self) -> Epoch {
        self.ring.epoch()
    }

    /// Continues the watch under a newer topology.
    ///
    /// # Errors
    /// Fails if an epoch was skipped, or if a watched slot now has a different group.
    pub fn switch_ring(&mut self, ring: Arc<Ring>) -> Result<(), WatchGone> {
        let replaced = consensus::replaced_members(self.ring.topology(), ring.topology());
        let has_same_group = |slot: Slot| {
            let before = covering_group(&self.ring, slot);
            let now = covering_group(&ring, slot);
            before.fallback == now.fallback
                && before.homes.len() == now.homes.len()
                && before.members().all(|node| now.contains(node) && !replaced.contains(&node))
        };

        let from = self.ring.epoch();
        let to = ring.epoch();
        if to.0 != from.0 + 1 || !self.slots.iter().all(has_same_group) {
            return Err(WatchGone::Epoch { from, to });
        }

        self.ring = ring;
        Ok(())
    }

    /// Returns the position from which to continue reading a member's log.
    pub fn log_position(&self, node: NodeNum) -> Option<LogPosition> {
        match self.members.get(&node)?.state {
            FollowState::Unknown | FollowState::Unlisted => None,
            FollowState::Following(position) | FollowState::Recovering { position, .. } => {
                Some(position)
            }
        }
    }

    /// Whether the members that have replied cover every slot, so that the watch can be activated.
    pub fn covers_all_slots(&self) -> bool {
        self.uncovered_slots().is_empty()
    }

    /// Whether some member has not replied yet.
    pub fn has_pending_members(&self) -> bool {
        self.members.values().any(|member| !member.has_replied)
    }

    /// Marks the watch as started. From now on, it must report every quorum write or fail.
    pub fn activate(&mut self) {
        self.is_active = true;
    }

    /// Returns the slots for which too few members have replied.
    pub fn uncovered_slots(&self) -> SlotSet {
        self.slots
            .iter()
            .filter(|slot| !self.covers_slot(*slot, |_, member| member.has_replied))
            .collect()
    }

    /// Whether the responsive members alone are enough to report every quorum write.
    ///
    /// # Errors
    /// Fails if enough members respond, but their logs have lost changes that only the unresponsive
    /// members could still report. The client must then start a new watch, because resuming on
    /// another node would run into the same gap.
    pub fn can_continue_with(
        &self,
        is_responsive: impl Fn(NodeNum) -> bool,
    ) -> Result<bool, WatchGone> {
        let are_enough =
            |slot| covering_group(&self.ring, slot).overlaps_every_quorum(&is_responsive);
        if !self.slots.iter().all(are_enough) {
            return Ok(false);
        }
        self.check_coverage(is_responsive).map(|()| true)
    }

    /// Handles a page from a member's log, and returns the changes to report. `sent_ms` is when the
    /// page was requested, and must come from the same monotonic clock as `now_ms`.
    ///
    /// # Errors
    /// Fails if the log has a gap that the other members cannot cover.
    pub fn on_page(
        &mut self,
        node: NodeNum,
        page: ChangesPage,
        (sent_ms, now_ms): (u64, u64),
    ) -> Result<Vec<KeyChange>, WatchGone> {
        let others: BTreeSet<NodeNum> =
            self.known_members().filter(|other| *other != node).collect();
        let is_starting = !self.is_active && !self.has_cursor;
        let Some(member) = self.members.get_mut(&node) else { return Ok(Vec::new()) };

        let is_at_end = page.reaches && !page.more;
        member.has_replied = true;
        if !page.changes.is_empty() {
            member.last_change_ms = Some(now_ms);
        }
        if is_at_end {
            member.caught_up_at_ms = Some(sent_ms);
        }

        // If the log no longer contains our position, we have missed changes. This does not apply
        // to the first page of a new watch, which has no position yet.
        let is_unlisted = member.state == FollowState::Unlisted;
        match &mut member.state {
            FollowState::Recovering { position, .. } if page.reaches => *position = page.at,
            state
                if page.reaches
                    || is_unlisted
                    || (is_starting && *state == FollowState::Unknown) =>
            {
                *state = FollowState::Following(page.at);
            }
            state => {
                *state = FollowState::Recovering {
                    position: page.at,
                    since_ms: now_ms,
                    waiting_for: others,
                };
            }
        }
        if !page.reaches && !is_starting && !is_unlisted {
            // Only other members can report the changes that this one lost.
            self.check_coverage(|other| other != node)?;
        }

        if is_at_end {
            self.on_end_of_log(node, sent_ms);
        }
        Ok(self.record_changes(node, page.changes))
    }

    /// Records the changes from a member's log, and returns those that have not been reported yet.
    fn record_changes(&mut self, node: NodeNum, changes: Vec<KeyChange>) -> Vec<KeyChange> {
        let mut new_changes = Vec::new();
        for change in changes {
            // Ignore changes from a member that is still copying this slot, because most of them
            // are old writes.
            let slot = self.ring.token(&change.key).slot();
            if self.ring.placement(slot).is_home(node)
                && !covering_group(&self.ring, slot).contains(node)
            {
                continue;
            }

            if self.reported_versions.record_if_new(&change) {
                new_changes.push(change);
            } else if let Some(duplicates) = &mut self.duplicates {
                duplicates.extend(self.reported_versions.report_again(&change.key));
            }
        }
        new_changes
    }

    /// Starts collecting duplicate changes for [`Self::take_duplicates`]. This is needed only if
    /// other watches share this one as their feed.
    pub fn track_duplicates(&mut self) {
        self.duplicates = Some(Vec::new());
    }

    /// Returns the duplicates that were suppressed since the last call. Each entry holds the key's
    /// newest change and the sequence number under which it was last reported.
    pub fn take_duplicates(&mut self) -> Vec<(KeyChange, u64)> {
        self.duplicates.as_mut().map(std::mem::take).unwrap_or_default()
    }

    /// Returns the sequence number of the most recently reported change.
    pub fn last_sequence(&self) -> u64 {
        self.reported_versions.last_sequence()
    }

    /// Returns the members that have sent changes within [`WRITE_IN_FLIGHT_MS`]. Other replicas may
    /// not have these writes yet.
    pub fn members_with_recent_changes(&self, now_ms: u64) -> Vec<NodeNum> {
        let is_busy = |log: &FollowedLog| {
            log.last_change_ms.is_some_and(|at| now_ms < at + WRITE_IN_FLIGHT_MS)
        };
        self.members.iter().filter(|(_, log)| is_busy(log)).map(|(node, _)| *node).collect()
    }

    /// Whether this watch has seen every change that the node's shared feed reported before
    /// `since_ms`. For that, it must have read enough logs to the end after that time to cover
    /// every slot. It must also have read the log of every member in `busy`. Those members had just
    /// sent changes to the feed, which other replicas may not have received yet.
    pub fn has_caught_up(&self, since_ms: u64, busy: &[NodeNum]) -> bool {
        let is_read = |log: &FollowedLog| log.caught_up_at_ms.is_some_and(|at| at > since_ms);
        busy.iter().all(|node| self.members.get(node).is_some_and(is_read))
            && self.slots.iter().all(|slot| self.covers_slot(slot, |_, log| is_read(log)))
    }

    /// Like [`Self::has_caught_up`], but compares this watch's log positions with the shared feed's
    /// cursor, so that the logs need not be read again.
    pub fn has_reached_cursor(&self, feed: &Cursor, busy: &[NodeNum]) -> bool {
        let is_in_feed = |node: NodeNum| feed.position(node).is_some();
        busy.iter().all(|node| is_in_feed(*node))
            && self.slots.iter().all(|slot| self.covers_slot(slot, |node, _| is_in_feed(node)))
            && self.cursor().has_passed(feed)
    }

    pub fn reported_versions_mut(&mut self) -> &mut ReportedVersions {
        &mut self.reported_versions
    }

    /// Returns the cursor from which another watch can resume.
    pub fn cursor(&self) -> Cursor {
        let followed = |(node, member): (&NodeNum, &FollowedLog)| match member.state {
            FollowState::Following(at) => Some((*node, at)),
            _ => None,
        };
        let is_fallback_with_gap = |(_, member): &(&NodeNum, &FollowedLog)| {
            !member.is_home
                && matches!(member.state, FollowState::Unknown | FollowState::Recovering { .. })
        };

        let topology = self.ring.topology();
        Cursor {
            cluster: topology.cluster_id.digest(),
            epoch: topology.epoch,
            places: self.members.iter().filter_map(followed).collect(),
            gaps: self.members.iter().filter(is_fallback_with_gap).map(|(node, _)| *node).collect(),
        }
    }

    /// Records that a member's log has been read to the end. A gap in another member's log counts
    /// as filled once all remaining logs have been read to the end, at least [`WRITE_IN_FLIGHT_MS`]
    /// after the gap was noticed.
    fn on_end_of_log(&mut self, node: NodeNum, sent_ms: u64) {
        for member in self.members.values_mut() {
            if let FollowState::Recovering { position, since_ms, waiting_for } = &mut member.state
                && sent_ms >= *since_ms + WRITE_IN_FLIGHT_MS
                && waiting_for.remove(&node)
                && waiting_for.is_empty()
            {
                member.state = FollowState::Following(*position);
            }
        }
    }

    fn known_members(&self) -> impl Iterator<Item = NodeNum> {
        self.members
            .iter()
            .filter(|(_, member)| member.state != FollowState::Unknown)
            .map(|(node, _)| *node)
    }

    /// Checks that these members cover every slot.
    ///
    /// # Errors
    /// Returns the first slot that is not covered.
    fn check_coverage(&self, counts: impl Fn(NodeNum) -> bool) -> Result<(), WatchGone> {
        match self.slots.iter().find(|slot| !self.covers_slot(*slot, |node, _| counts(node))) {
            Some(slot) => Err(WatchGone::Forgotten(slot)),
            None => Ok(()),
        }
    }

    /// Whether the watch is guaranteed to see every quorum write to the slot. Only logs that have
    /// no gap and satisfy `counts` are considered.
    fn covers_slot(&self, slot: Slot, counts: impl Fn(NodeNum, &FollowedLog) -> bool) -> bool {
        let group = covering_group(&self.ring, slot);
        group.overlaps_every_quorum(|node| {
            self.members
                .get(&node)
                .is_some_and(|log| counts(node, log) && log.is_gapless_for(group))
        })
    }
}

/// Returns the members whose logs cover a slot. Every quorum write reaches a majority of them.
fn covering_group(ring: &Ring, slot: Slot) -> Group<'_> {
    ring.placement(slot).established_group()
}

/// Whether this topology immediately follows `epoch` and starts a change.
fn starts_change_after(topology: &Topology, epoch: Epoch) -> bool {
    let starts_change =
        topology.moving.as_ref().is_some_and(|moving| moving.since == topology.epoch);
    starts_change && topology.epoch.0 == epoch.0 + 1
}
