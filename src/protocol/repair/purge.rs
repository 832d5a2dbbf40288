//! Decides when a tombstone may be purged, using rules that hold even if clocks are wrong.
//!
//! If a tombstone is dropped too early, an old copy of the value can come back: from a replica that
//! was down, from a hint, or from a write in flight. The home replicas of a slot therefore first
//! agree on a *purge floor*, which consists of a time, a version and a ballot ([`Floor`]). If a key
//! has no record, its replicas reject writes that exceed neither that time nor that version. They
//! also reject Paxos ballots up to the floor's ballot.
//!
//! The lowest-numbered home replica raises the floor to a new *cutoff* time, a few minutes in the
//! past. Each step is on disk on every replica before the next one starts:
//!
//! 1. *Survey*: check that all replicas have the same floor. If not, first store the maximum of
//!    each field on all replicas, except those that [missed](super::missed_floors) a purge. A
//!    replica with a lower floor may have accepted a write based on an old value. To cover such
//!    writes, the purge waits until the cutoff reaches the time when the floors were found equal.
//! 2. *Seal*: replicas start to reject all ballots up to the cutoff. A record that was accepted
//!    under such a ballot may already have been chosen. If it is newer than the stored record, it
//!    is proposed again, accepted and written.
//! 3. *Hints*: check that no member holds a hint written up to the cutoff, so that every write
//!    acknowledged by then is on a home replica. This must come before the exchange, which could
//!    otherwise miss a hint that is delivered while it runs.
//! 4. *Exchange*: sync with each of the other replicas twice. The second pass must find no
//!    difference up to the cutoff. One pass is not enough, because the first replica would still
//!    lack whatever the last one contributes.
//! 5. *Floor*: every home replica stores the new floor, which consists of the cutoff, the greatest
//!    version that will be dropped, and the highest sealed ballot.
//! 6. *Drop*: replicas drop tombstones written up to the *previous* cutoff. A tombstone stays if
//!    its register has promised a ballot above the floor. Registers of keys without a record are
//!    dropped too, once no retry can need them ([`RegisterRetention`]).
//!
//! The last step uses the previous cutoff because a conditional write may have been evaluated
//! against a value that is older than the tombstone. Such a write began before all replicas had the
//! previous floor, so the new floor rejects its ballot even after the tombstone is gone.
//!
//! If a step fails, the attempt is abandoned, and the next one starts with a new survey. Any seals
//! and floors left behind are safe, because they merely reject more than necessary. The epoch must
//! stay the same throughout, and no topology change may be pending, because rows must not disappear
//! while a new replica is copying them.
//!
//! A register without a record is purged at the same age as a tombstone, measured from its last
//! promise. If it holds an accepted state, that promise must also be ten minutes older than the
//! cutoff. Otherwise another replica might still hold an overruled state, from which a retry could
//! get a result that was never chosen. Below the floor, an expired result is trusted only if the
//! key cannot have been purged since.

use std::collections::BTreeMap;

use a3_types::{
    Ballot, Epoch, Floor, Hlc, IdempotencyHistory, NodeNum, Register, Slot, SlotFloor, Version,
};

use crate::topology::ring::Ring;

/// The minimum age of a ballot that a purge may seal, not counting clock skew. This is longer than
/// any request may take.
const SEAL_AGE_MS: u64 = 120_000;
/// The maximum number of keys with unfinished Paxos writes that a replica reports per slot.
pub const UNSETTLED_KEYS_PER_SLOT_MAX: usize = 256;

/// Returns how old a ballot must be before a purge may seal it. This covers the longest time that a
/// write can be in flight, plus the clock skew of both the writer and the purging replica. The
/// result is capped at the grace period, since an operator who shortens that period asserts that no
/// write takes longer.
pub fn seal_age_ms(grace_ms: u64, skew_max_ms: u64) -> u64 {
    SEAL_AGE_MS.saturating_add(skew_max_ms.saturating_mul(2)).min(grace_ms)
}

/// Whether the node is responsible for purging the slot, which is the job of its lowest-numbered
/// replica. Purging pauses during a topology change, because new replicas may still lack old
/// writes.
pub fn is_purge_owner(ring: &Ring, node: NodeNum, slot: Slot) -> bool {
    ring.topology().moving.is_none()
        && ring.placement(slot).write_sets.iter().flatten().min() == Some(&node)
}

/// Whether a tombstone may be dropped, given a purge floor that all home replicas have stored.
///
/// # Errors
/// Returns the register's promised ballot if it is above the floor. The tombstone must then wait
/// for a later floor.
pub fn check_tombstone_droppable(
    floor: &Floor,
    up_to: Hlc,
    (version, written): (&Version, Hlc),
    promised: Option<Ballot>,
) -> Result<bool, Ballot> {
    if written > up_to || !floor.covers(version, written) {
        return Ok(false);
    }
    match promised {
        Some(promised) if promised > floor.ballot => Err(promised),
        _ => Ok(true),
    }
}

/// Whether a register without a record may be dropped, because its last promise is old enough.
pub fn may_drop_orphan_register(floor: &Floor, up_to: Hlc, promised: Ballot) -> bool {
    promised <= floor.ballot && promised.hlc <= up_to
}

/// Decides when a register is so old that no retry can need its accepted state.
///
/// Another replica may still hold an older state that Paxos never chose, including a result for an
/// idempotency key. If the newer state were dropped, a retry would find that result and wrongly
/// return it. A replica cannot know whether this is the case, so it keeps its register until any
/// such result would have expired.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct RegisterRetention {
    pub now: Hlc,
    /// A register is old enough if its last promise was made by this time. The accepted ballot is a
    /// poor measure of age, because it may have been reserved hours before it was used.
    pub promised_up_to: Hlc,
}

impl RegisterRetention {
    /// Whether a register must be kept. `results` is `None` if the register has never accepted a
    /// state.
    pub fn must_keep(&self, promised: Ballot, results: Option<&IdempotencyHistory>) -> bool {
        results.is_some_and(|own| own.is_needed(self.now) || promised.hlc > self.promised_up_to)
    }
}

/// Whether this ballot is below the purge floor, so that any state accepted under it is ignored.
pub fn is_below_floor(accepted: Ballot, slot_floor: &SlotFloor) -> bool {
    accepted < slot_floor.floor.ballot
}

/// Whether the register holds an unfinished write that must be completed before the purge. A write
/// is unfinished if the accepted record is newer than the `stored` version, and no earlier purge
/// has invalidated it.
pub fn has_unfinished_write(
    register: &Register,
    stored: Option<&Version>,
    slot_floor: &SlotFloor,
) -> bool {
    let Some(accepted) = &register.accepted else { return false };
    let Some(record) = &accepted.record else { return false };
    if is_below_floor(accepted.ballot, slot_floor) {
        return false;
    }

    // Ignore a tombstone that this replica has already purged. Another replica may propose it
    // again, but it can never be stored here.
    let was_purged = stored.is_none()
        && record.is_tombstone()
        && slot_floor.floor.covers(&record.version, record.written);
    Some(&record.version) > stored && !was_purged
}

/// What the purge should do next for a slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PurgeAction {
    /// No tombstone is old enough to be purged.
    NothingToPurge,
    /// Resend this floor, because some home replica has not stored it yet.
    Complete(Floor),
    /// Wait, because the current floor reached all replicas too recently to be raised again.
    Wait,
    /// Raise the floor above this one.
    Raise(Floor),
}

/// A home replica's clock, its purge floor, and the timestamp of its oldest tombstone or orphaned
/// register.
pub type SurveyReply = (Hlc, Floor, Option<Hlc>);

/// Tracks, for each slot, the purge floor that all home replicas have stored, and when they were
/// first seen to agree on it.
#[derive(Clone, Debug, Default)]
pub struct ReplicatedFloors {
    epoch: Option<Epoch>,
    slots: BTreeMap<Slot, (Floor, Hlc)>,
}

impl ReplicatedFloors {
    /// Decides the next purge step for a slot, given the survey replies of all its home replicas.
    ///
    /// - `seal` is the time to which the floor would be raised.
    /// - `grace_cutoff` is the time `GC_GRACE` ago. The floor is raised only if the slot has a
    ///   tombstone or an orphaned register that is at least this old.
    ///
    /// The floor must be raised twice before a tombstone is dropped: once past the tombstone's
    /// write time, and then once more. The module documentation explains why.
    pub fn next(
        &mut self,
        epoch: Epoch,
        slot: Slot,
        replies: &[SurveyReply],
        (seal, grace_cutoff): (Hlc, Hlc),
    ) -> PurgeAction {
        if self.epoch != Some(epoch) {
            // Start over in a new epoch, because a new replica may not have the earlier floors.
            *self = Self { epoch: Some(epoch), slots: BTreeMap::new() };
        }

        // All replicas must have the current floor before it can be raised.
        let floor = replies.iter().fold(Floor::default(), |all, (_, floor, _)| all.merge(floor));
        if replies.iter().any(|(_, theirs, _)| *theirs != floor) {
            self.slots.remove(&slot);
            return PurgeAction::Complete(floor);
        }

        let latest_clock = replies.iter().map(|(now, ..)| *now).max().unwrap_or_default();
        let completed_at = match self.slots.get(&slot) {
            Some(&(known_floor, completed_at)) if known_floor == floor => completed_at,
            _ => latest_clock,
        };
        self.slots.insert(slot, (floor, completed_at));

        let oldest_tombstone = replies.iter().filter_map(|(_, _, oldest)| *oldest).min();
        if oldest_tombstone.is_none_or(|written| written > grace_cutoff) {
            PurgeAction::NothingToPurge
        } else if seal < completed_at || seal <= floor.written {
            PurgeAction::Wait
        } else {
            PurgeAction::Raise(floor)
        }
    }
}

/// Returns the next purge floor, which covers writes and ballots up to the time `sealed`.
/// `greatest` is the highest version among the tombstones that will be dropped.
pub fn next_floor(floor: &Floor, sealed: Hlc, greatest: Version) -> Floor {
    floor.merge(&Floor { written: sealed, version: greatest, ballot: Ballot::highest_at(sealed) })
}

/// Returns the cutoff for dropping tombstones. A tombstone must be past the grace period, and also
/// be covered by the previous floor, `before`.
pub fn tombstone_drop_cutoff(before: &Floor, grace_cutoff: Hlc) -> Hlc {
    before.written.min(grace_cutoff)
}

#[cfg(test)]
mod tests {
    use a3_types::{
        Accepted, Content, IdempotencyId, IdempotencyRecord, IdempotentResult, Key, OpId, Record,
        WriterId,
    };

    use super::*;

    fn version(hlc: u64) -> Version {
        Version::plain(Hlc(hlc), WriterId(1))
    }

    fn floor(g: u64, v: u64) -> Floor {
        Floor { written: Hlc(g), version: version(v), ballot: Ballot::highest_at(Hlc(g)) }
    }

    #[test]
    fn tombstone_and_register_are_dropped_only_below_the_floor() {
        let at = |written: u64| {
            check_tombstone_droppable(
                &floor(10, 8),
                Hlc(5),
                (&version(written), Hlc(written)),
                None,
            )
        };
        assert_eq!([at(5), at(6)], [Ok(true), Ok(false)]);
        assert_eq!(
            check_tombstone_droppable(&floor(10, 4), Hlc(5), (&version(5), Hlc(5)), None),
            Ok(false),
            "the version is above the floor"
        );

        let with = |hlc| {
            let promised = Ballot { hlc: Hlc(hlc), writer: WriterId(3) };
            check_tombstone_droppable(&floor(10, 8), Hlc(5), (&version(5), Hlc(5)), Some(promised))
        };
        assert_eq!(with(10), Ok(true));
        assert!(with(11).is_err());

        let orphan = |hlc| {
            may_drop_orphan_register(
                &floor(10, 8),
                Hlc(5),
                Ballot { hlc: Hlc(hlc), writer: WriterId(3) },
            )
        };
        assert_eq!([orphan(5), orphan(6), orphan(11)], [true, false, false]);
    }

    #[test]
    fn register_stays_for_a_needed_result_or_a_recent_promise() {
        let age = RegisterRetention { now: Hlc::from_ms(1000), promised_up_to: Hlc(5) };
        let [old, recent] = [5, 6].map(|hlc| Ballot { hlc: Hlc(hlc), writer: WriterId(3) });
        let [expired, needed] = [1000, 1001].map(|until_ms| {
            IdempotencyHistory::new(vec![IdempotencyRecord {
                request: IdempotencyId { key: 1, request: 1 },
                answer: IdempotentResult::Replaced,
                version: version(1),
                until_ms,
            }])
        });

        assert!(age.must_keep(old, Some(&needed)));
        assert!(age.must_keep(recent, Some(&expired)));
        assert!(!age.must_keep(old, Some(&expired)));
        assert!(!age.must_keep(recent, None), "it has accepted nothing");
    }

    #[test]
    fn accepted_record_is_unsettled_until_stored_or_purged() {
        let key = Key::new("k").unwrap();
        let holding = |hlc, written: Option<u64>, content: &Content| Register {
            promised: Ballot::default(),
            accepted: Some(Accepted {
                ballot: Ballot { hlc: Hlc(hlc), writer: WriterId(1) },
                op: OpId(uuid::Uuid::nil()),
                record: written.map(|v| Record::new(&key, version(v), Hlc(v), content.clone())),
                recent: IdempotencyHistory::NONE,
            }),
        };
        let state = |hlc, written| holding(hlc, written, &Content::Tombstone);

        let none = SlotFloor::default();
        assert!(has_unfinished_write(&state(5, Some(4)), None, &none));
        assert!(has_unfinished_write(&state(5, Some(4)), Some(&version(3)), &none));
        assert!(!has_unfinished_write(&state(5, Some(4)), Some(&version(4)), &none));
        assert!(!has_unfinished_write(&state(5, None), None, &none));

        let sealed = SlotFloor { sealed: Hlc(9), ..none };
        assert!(
            has_unfinished_write(&state(5, Some(4)), None, &sealed),
            "a seal does not settle the write"
        );

        let raised = SlotFloor { floor: floor(5, 0), sealed: Hlc(5) };
        assert!(!has_unfinished_write(&state(5, Some(4)), None, &raised));

        let purged = SlotFloor { floor: floor(4, 4), sealed: Hlc(4) };
        assert!(
            !has_unfinished_write(&state(5, Some(4)), None, &purged),
            "the tombstone is below the floor"
        );
        assert!(
            has_unfinished_write(&state(6, Some(5)), None, &purged),
            "the tombstone is above the floor"
        );
        assert!(
            has_unfinished_write(&state(5, Some(4)), Some(&version(3)), &purged),
            "the replica has another record"
        );
        assert!(
            has_unfinished_write(&holding(5, Some(4), &Content::value("v")), None, &purged),
            "values are never purged"
        );
    }

    #[test]
    fn floor_is_raised_once_replicas_agree_and_time_has_passed() {
        let mut complete = ReplicatedFloors::default();
        let slot = Slot(3);
        let mut next = |epoch, replies: &[SurveyReply], seal| {
            complete.next(Epoch(epoch), slot, replies, (Hlc(seal), Hlc(50)))
        };
        let low = floor(4, 1);
        let high = floor(5, 0);
        let both = low.merge(&high);
        let old = Some(Hlc(50));

        assert_eq!(
            next(1, &[(Hlc(90), low, old), (Hlc(95), high, None)], 99),
            PurgeAction::Complete(both)
        );
        assert_eq!(
            next(1, &[(Hlc(100), both, old), (Hlc(105), both, None)], 99),
            PurgeAction::Wait
        );
        assert_eq!(
            next(1, &[(Hlc(200), both, None), (Hlc(205), both, old)], 104),
            PurgeAction::Wait
        );
        assert_eq!(
            next(1, &[(Hlc(300), both, None), (Hlc(305), both, old)], 105),
            PurgeAction::Raise(both)
        );
        assert_eq!(
            next(2, &[(Hlc(300), both, old), (Hlc(305), both, old)], 304),
            PurgeAction::Wait,
            "a new epoch starts from nothing"
        );
    }

    #[test]
    fn floor_stays_until_a_tombstone_is_past_its_grace_period() {
        let mut complete = ReplicatedFloors::default();
        let mut next = |at: u64, oldest: [Option<Hlc>; 2], grace_cutoff| {
            let replies = oldest.map(|oldest| (Hlc(at), floor(4, 1), oldest));
            complete.next(Epoch(1), Slot(3), &replies, (Hlc(at - 10), Hlc(grace_cutoff)))
        };

        // The complete floor is recorded all the same.
        assert_eq!(next(100, [None, None], 60), PurgeAction::NothingToPurge);
        assert_eq!(next(110, [Some(Hlc(81)), None], 80), PurgeAction::NothingToPurge);
        assert_eq!(next(110, [Some(Hlc(81)), Some(Hlc(80))], 80), PurgeAction::Raise(floor(4, 1)));
    }

    /// Surveys one tombstone at regular intervals. Returns how many floors were raised after its
    /// grace period until it was dropped.
    fn floors_until_dropped(written: u64, grace_ms: u64, interval_ms: u64) -> Option<usize> {
        let mut complete = ReplicatedFloors::default();
        let mut stored_floor = Floor::default();
        let tombstone = version(Hlc::from_ms(written).0);
        let mut floors = 0;

        for survey in 1..100 {
            let now = Hlc::from_ms(written + survey * interval_ms);
            let seal = Hlc::from_ms(now.ms() - seal_age_ms(grace_ms, 50).min(now.ms()));
            let reply = (now, stored_floor, Some(tombstone.hlc));
            let grace_cutoff = Hlc::from_ms(now.ms().saturating_sub(grace_ms));
            let PurgeAction::Raise(before) =
                complete.next(Epoch(1), Slot(0), &[reply, reply], (seal, grace_cutoff))
            else {
                continue;
            };

            assert!(tombstone.hlc <= grace_cutoff, "the floor was raised without need");
            floors += 1;
            let up_to = tombstone_drop_cutoff(&before, grace_cutoff);
            let greatest = if tombstone.hlc <= up_to { tombstone } else { Version::default() };
            stored_floor = next_floor(&before, seal, greatest);
            if check_tombstone_droppable(&stored_floor, up_to, (&tombstone, tombstone.hlc), None)
                == Ok(true)
            {
                return Some(floors);
            }
        }
        None
    }

    #[test]
    fn tombstone_is_dropped_at_the_second_floor_after_its_grace() {
        // A grace period below the age of a seal, and the default one with two survey intervals.
        for (grace_ms, interval_ms) in
            [(2_000, 300), (86_400_000, 3_600_000), (86_400_000, 1_000_000)]
        {
            assert_eq!(
                floors_until_dropped(500_000_000, grace_ms, interval_ms),
                Some(2),
                "{grace_ms} {interval_ms}"
            );
        }
    }

    #[test]
    fn only_rows_below_the_previous_floor_are_dropped() {
        let before = floor(5, 3);
        let next = next_floor(&before, Hlc(9), version(2));
        assert_eq!(
            next,
            Floor { written: Hlc(9), version: version(3), ballot: Ballot::highest_at(Hlc(9)) }
        );

        let at = |ms: u64| Hlc::from_ms(ms);
        let before = Floor { written: at(50), ..before };
        assert_eq!(tombstone_drop_cutoff(&before, at(80)), at(50));
        assert_eq!(tombstone_drop_cutoff(&before, at(40)), at(40));

        assert_eq!(seal_age_ms(86_400_000, 300_000), 720_000);
        assert_eq!(seal_age_ms(5_000, 300_000), 5_000);
    }
}
