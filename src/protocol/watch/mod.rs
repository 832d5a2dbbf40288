//! One stream of changes from the logs of all replicas, without a gap.
//!
//! Each replica keeps its latest changes in a log, and loses this log at a restart. The state
//! machine follows the logs of the members that own the watched slots. It reports a version of a
//! key if it is newer than the last one that it reported.
//!
//! **Guarantee.** A watch reports every write that a majority of home replicas acknowledged and
//! that began after the watch. It reports this version or a later one, or it ends with
//! [`WatchGone`]. A watch that resumes from a cursor reports every such write that was not reported
//! before the cursor.
//!
//! Such a write is in the logs of a majority of the key's home replicas. A slot is *covered* while
//! `RF - majority + 1` of these logs are followed without a gap, because every majority then
//! includes one of them. A watch ends when one of its slots is not covered any more.
//!
//! **Weaker writes.** A write may have fewer acknowledgements, at `one` or with a counted hint. The
//! replicas that have it report it, and so do those that get it later by handoff or repair. A watch
//! misses such a write without notice only after two restarts. First its only replica restarts and
//! covers again. Then the next replica that gets the write restarts before it reports the change.
//!
//! **Restarts.** A restarted member is followed from the end of its new log. Its old log may have
//! had changes that the watch has not seen. So the member covers a slot again only after the slot's
//! other home replicas have reported all their changes. They must be asked at least
//! [`IN_FLIGHT_MS`] after the restart was noticed, because a lost write may still be on its way to
//! them. An unreachable member keeps its log position and continues to cover. When it returns, its
//! log is either continued or found to be lost.
//!
//! **Silence.** A member that does not reply reports nothing, though it covers. So a watch
//! continues only while the members that reply cover its slots by themselves.
//!
//! **Topology changes.** A slot that moves has two write sets, and the previous one alone covers
//! it. Every acknowledged write has a majority there, even if its coordinator does not know of the
//! change. Changes from the new replicas are not reported, because most of them are old writes from
//! the catch-up.
//!
//! A watch continues in the next epoch if the same instances of the same members cover all its
//! slots. This is so when a change starts or is aborted, and when a change does not concern these
//! slots. If a slot has moved or an epoch was skipped, the watch ends. A cursor is valid in its own
//! epoch. It is also valid in the next epoch if a change started there, because only this topology
//! still has the previous write sets.
//!
//! **Shared feeds.** The watches of a node can share one watch of all keys, its *feed*. A watch
//! first subscribes to the feed, and then reads the logs to their ends. It has then reported all
//! that the feed had reported before, and can rely on the feed from there on. The feed leaves out
//! a further copy of a change only for the watches that had subscribed when it reported the first.
//! The others get the newest change of that key, once, so that versions never descend.
//!
//! Invariants:
//! - The versions of one key are reported in ascending order while `ReportedVersions` has the
//!   key. It has the last keys that fit into [`REPORTED_BYTES_MAX`]. An older change, from a
//!   member that was unreachable, may be reported again.
//! - A cursor has positions only of members that cover, and all changes before them were reported.
//!
//! Caveat: a write may take longer than [`IN_FLIGHT_MS`] from one replica to another. If the first
//! one restarts meanwhile and the second one afterwards, the watch may miss the write.

mod cursor;
mod reported;

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use a3_types::{ChangesPage, Epoch, KeyChange, LogPosition, NodeNum, Slot, SlotSet, Topology};
pub use cursor::{Cursor, CursorError};

use super::topology::consensus;
use super::topology::ring::{Ring, WriteSet};
pub use reported::{REPORTED_BYTES_MAX, ReportedVersions};

/// The maximum time in milliseconds that a stored write takes to the other replicas. After it, the
/// write has arrived or is lost.
pub const IN_FLIGHT_MS: u64 = 5_000;

/// The reason why a watch cannot continue: it may have missed a change. The client must read the
/// keys and start a new watch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum WatchGone {
    /// The replicas of this slot have dropped changes that the watch has not seen.
    #[error("the replicas no longer remember all changes since the cursor (slot {0})")]
    Forgotten(Slot),
    /// Other members or instances own the watched slots.
    #[error("the topology changed from epoch {from} to {to} since the cursor")]
    Epoch { from: Epoch, to: Epoch },
    #[error("the cursor belongs to another cluster")]
    Foreign,
}

/// The position of the watch in the log of one member.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
enum FollowState {
    /// The position of the member's log is not known yet.
    #[default]
    Unknown,
    /// All changes up to this position were reported.
    Followed(LogPosition),
    /// The member has a new log. All its changes up to `at` were reported.
    Joining {
        at: LogPosition,
        since_ms: u64,
        /// The members whose logs must still be read to the end.
        waiting_for: BTreeSet<NodeNum>,
    },
}

#[derive(Clone, Debug, Default)]
struct FollowedLog {
    tail: FollowState,
    /// The member has replied since the watch began.
    replied: bool,
    /// When the last request was sent whose reply reached the end of the log.
    read_to_end_ms: Option<u64>,
    /// When the last reply with changes arrived.
    changed_ms: Option<u64>,
}

/// The state of one watch.
#[derive(Debug)]
pub struct WatchMachine {
    ring: Arc<Ring>,
    slots: SlotSet,
    members: BTreeMap<NodeNum, FollowedLog>,
    reported: ReportedVersions,
    /// For a feed: see [`Self::take_repeats`].
    repeats: Option<Vec<(KeyChange, u64)>>,
    /// The watch resumed from a cursor.
    has_cursor: bool,
    active: bool,
}

impl WatchMachine {
    /// Creates a watch of the keys in these slots, from now on or from a cursor.
    ///
    /// # Errors
    /// The watch cannot resume from this cursor.
    pub fn new(
        ring: Arc<Ring>,
        slots: SlotSet,
        cursor: Option<&Cursor>,
    ) -> Result<Self, WatchGone> {
        let topology = ring.topology();
        if let Some(cursor) = cursor {
            if cursor.cluster != topology.cluster_id.digest() {
                return Err(WatchGone::Foreign);
            }
            if cursor.epoch != topology.epoch && !begins_after(topology, cursor.epoch) {
                return Err(WatchGone::Epoch { from: cursor.epoch, to: topology.epoch });
            }
        }
        let followed = slots.iter().flat_map(|slot| covering(&ring, slot));
        let mut members: BTreeMap<NodeNum, FollowedLog> =
            followed.map(|node| (*node, FollowedLog::default())).collect();
        for (node, at) in cursor.iter().flat_map(|cursor| &cursor.places) {
            if let Some(member) = members.get_mut(node) {
                member.tail = FollowState::Followed(*at);
            }
        }
        let (reported, has_cursor) = (ReportedVersions::default(), cursor.is_some());
        let watch =
            Self { ring, slots, members, reported, repeats: None, has_cursor, active: false };
        if has_cursor {
            watch.check(|_| true)?;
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
    /// The watch cannot continue under this topology.
    pub fn move_to(&mut self, ring: Arc<Ring>) -> Result<(), WatchGone> {
        let (from, to) = (self.ring.epoch(), ring.epoch());
        let replaced = consensus::replaced_members(self.ring.topology(), ring.topology());
        let same = |slot: Slot| {
            let (before, now) = (covering(&self.ring, slot), covering(&ring, slot));
            before.len() == now.len()
                && before.iter().all(|node| now.contains(node) && !replaced.contains(node))
        };
        if to.0 != from.0 + 1 || !self.slots.iter().all(same) {
            return Err(WatchGone::Epoch { from, to });
        }
        self.ring = ring;
        Ok(())
    }

    /// Returns the log position after which a member is asked for changes.
    pub fn place(&self, node: NodeNum) -> Option<LogPosition> {
        match self.members.get(&node)?.tail {
            FollowState::Unknown => None,
            FollowState::Followed(at) | FollowState::Joining { at, .. } => Some(at),
        }
    }

    /// Whether the watch can be activated: members that replied cover every slot.
    pub fn is_covered(&self) -> bool {
        self.uncovered().is_empty()
    }

    /// Whether some member has not replied yet.
    pub fn has_pending_members(&self) -> bool {
        self.members.values().any(|member| !member.replied)
    }

    /// Activates the watch. From now on, its guarantee holds.
    pub fn activate(&mut self) {
        self.active = true;
    }

    /// Returns the slots that the members that replied do not cover.
    pub fn uncovered(&self) -> SlotSet {
        self.slots.iter().filter(|slot| !self.covers(*slot, |_, member| member.replied)).collect()
    }

    /// Whether these members alone report every strict write.
    ///
    /// # Errors
    /// They are enough for a new watch, but some have lost changes that only the others could
    /// report. No member could resume this watch, perhaps for ever.
    pub fn can_continue_with(&self, replies: impl Fn(NodeNum) -> bool) -> Result<bool, WatchGone> {
        let are_enough = |slot| self.ring.placement(slot).is_covered_by(&replies);
        if !self.slots.iter().all(are_enough) {
            return Ok(false);
        }
        self.check(replies).map(|()| true)
    }

    /// Handles a member's reply to a request for the changes after its position. Returns the
    /// changes to report. The request was sent at `sent_ms`. Both times are milliseconds of one
    /// clock that never goes back.
    ///
    /// # Errors
    /// The watch may have missed a change.
    pub fn on_page(
        &mut self,
        node: NodeNum,
        page: ChangesPage,
        (sent_ms, now_ms): (u64, u64),
    ) -> Result<Vec<KeyChange>, WatchGone> {
        let others: BTreeSet<NodeNum> =
            self.known_members().filter(|other| *other != node).collect();
        let starts = !self.active && !self.has_cursor;
        let Some(member) = self.members.get_mut(&node) else { return Ok(Vec::new()) };
        member.replied = true;
        member.changed_ms = (!page.changes.is_empty()).then_some(now_ms).or(member.changed_ms);
        if page.reaches && !page.more {
            member.read_to_end_ms = Some(sent_ms);
        }
        let tail = match (&member.tail, page.reaches) {
            (FollowState::Joining { since_ms, waiting_for, .. }, true) => FollowState::Joining {
                at: page.at,
                since_ms: *since_ms,
                waiting_for: waiting_for.clone(),
            },
            (_, true) => FollowState::Followed(page.at),
            (FollowState::Unknown, false) if starts => FollowState::Followed(page.at),
            (_, false) => {
                FollowState::Joining { at: page.at, since_ms: now_ms, waiting_for: others }
            }
        };
        member.tail = tail;
        if !page.reaches && !starts {
            // Only other members can report the changes that this one lost.
            self.check(|one| one != node)?;
        }
        if page.reaches && !page.more {
            self.on_end_of_log(node, sent_ms);
        }
        let is_reported = |change: &KeyChange| {
            let slot = self.ring.token(&change.key).slot();
            covering(&self.ring, slot).contains(&node) || !self.ring.placement(slot).is_home(node)
        };
        let mut news = Vec::new();
        for change in page.changes.into_iter().filter(is_reported) {
            if self.reported.record_if_new(&change) {
                news.push(change);
            } else if let Some(repeats) = &mut self.repeats {
                repeats.extend(self.reported.repeat(&change.key));
            }
        }
        Ok(news)
    }

    /// Makes this the state machine of a feed.
    pub fn keep_repeats(&mut self) {
        self.repeats = Some(Vec::new());
    }

    /// For each change that a feed has left out since the last call, returns the newest change of
    /// its key, and the number of the last report of that change.
    pub fn take_repeats(&mut self) -> Vec<(KeyChange, u64)> {
        self.repeats.as_mut().map(std::mem::take).unwrap_or_default()
    }

    /// Returns the number of the last report.
    pub fn reports(&self) -> u64 {
        self.reported.count()
    }

    /// Returns the members that have sent changes within [`IN_FLIGHT_MS`]. Other replicas may not
    /// have these writes yet.
    pub fn busy_members(&self, now_ms: u64) -> Vec<NodeNum> {
        let is_busy =
            |log: &FollowedLog| log.changed_ms.is_some_and(|at| now_ms < at + IN_FLIGHT_MS);
        self.members.iter().filter(|(_, log)| is_busy(log)).map(|(node, _)| *node).collect()
    }

    /// Whether this watch has reported all that a feed had reported before `since_ms`. `busy` are
    /// the [busy members](Self::busy_members) of the feed at that time. The log of another member
    /// need not be read: the logs that cover its slots have its writes, too.
    pub fn has_caught_up(&self, since_ms: u64, busy: &[NodeNum]) -> bool {
        let is_read = |log: &FollowedLog| log.read_to_end_ms.is_some_and(|at| at > since_ms);
        busy.iter().all(|node| self.members.get(node).is_some_and(is_read))
            && self.slots.iter().all(|slot| self.covers(slot, |_, log| is_read(log)))
    }

    /// Like [`Self::has_caught_up`], by the cursor that the feed had. This needs no further request.
    pub fn has_passed(&self, feed: &Cursor, busy: &[NodeNum]) -> bool {
        busy.iter().all(|node| feed.places.iter().any(|(one, _)| one == node))
            && self.slots.iter().all(|slot| {
                self.covers(slot, |node, _| feed.places.iter().any(|(one, _)| *one == node))
            })
            && self.cursor().has_passed(feed)
    }

    pub fn reported_mut(&mut self) -> &mut ReportedVersions {
        &mut self.reported
    }

    /// Returns the cursor from which another watch can resume.
    pub fn cursor(&self) -> Cursor {
        let followed = |(node, member): (&NodeNum, &FollowedLog)| match member.tail {
            FollowState::Followed(at) => Some((*node, at)),
            _ => None,
        };
        let topology = self.ring.topology();
        Cursor {
            cluster: topology.cluster_id.digest(),
            epoch: topology.epoch,
            places: self.members.iter().filter_map(followed).collect(),
        }
    }

    /// Handles a log that was read to its end. Members that restarted at least [`IN_FLIGHT_MS`]
    /// before the request do not wait for this log any more.
    fn on_end_of_log(&mut self, node: NodeNum, sent_ms: u64) {
        for member in self.members.values_mut() {
            if let FollowState::Joining { at, since_ms, waiting_for } = &mut member.tail
                && sent_ms >= *since_ms + IN_FLIGHT_MS
                && waiting_for.remove(&node)
                && waiting_for.is_empty()
            {
                member.tail = FollowState::Followed(*at);
            }
        }
    }

    fn known_members(&self) -> impl Iterator<Item = NodeNum> {
        self.members
            .iter()
            .filter(|(_, member)| member.tail != FollowState::Unknown)
            .map(|(node, _)| *node)
    }

    /// Checks that these members cover every slot.
    ///
    /// # Errors
    /// Returns the first slot that is not covered.
    fn check(&self, counts: impl Fn(NodeNum) -> bool) -> Result<(), WatchGone> {
        match self.slots.iter().find(|slot| !self.covers(*slot, |node, _| counts(node))) {
            Some(slot) => Err(WatchGone::Forgotten(slot)),
            None => Ok(()),
        }
    }

    /// Whether enough home replicas of a slot are followed that every majority includes one of
    /// them.
    fn covers(&self, slot: Slot, counts: impl Fn(NodeNum, &FollowedLog) -> bool) -> bool {
        let homes = covering(&self.ring, slot);
        let follows = |node: &NodeNum| {
            self.members.get(node).is_some_and(|member| {
                counts(*node, member)
                    && match &member.tail {
                        FollowState::Unknown => false,
                        FollowState::Followed(_) => true,
                        FollowState::Joining { waiting_for, .. } => {
                            homes.iter().all(|home| !waiting_for.contains(home))
                        }
                    }
            })
        };
        self.ring.placement(slot).is_covered_by(|node| follows(&node))
    }
}

/// Returns the home replicas whose logs cover a slot. Every acknowledged write has a majority of
/// them. While the slot moves, these are the previous home replicas.
fn covering(ring: &Ring, slot: Slot) -> &[NodeNum] {
    ring.placement(slot).write_sets.first().map_or(&[], WriteSet::as_slice)
}

/// Whether this topology started a change, directly after that epoch.
fn begins_after(topology: &Topology, epoch: Epoch) -> bool {
    let began = topology.moving.as_ref().is_some_and(|moving| moving.since == topology.epoch);
    began && topology.epoch.0 == epoch.0 + 1
}

// Former names, kept for compatibility.
#[doc(hidden)]
pub use WatchMachine as WatchFold;
