//! The purge of tombstones: when one may be deleted, by rules that hold even if clocks are wrong.
//!
//! If a tombstone is dropped too early, an old copy of the value can come back: from a replica that
//! was down, from a hint, or from a write in flight. The home replicas of a slot therefore first
//! agree on a *purge floor* {G, V, L}. If a key has no record, its replicas reject writes up to
//! time G with a version up to V, and ballots up to L. The lowest-numbered home replica raises the
//! floor. Each step is on disk everywhere before the next one starts:
//!
//! 1. *Survey*: all floors are equal. If they are not, the greatest value of each part is stored on
//!    all replicas first, except on those that [missed](super::missed_floors) it. The next G must
//!    reach the greatest clock among the replies. Until the floor was complete, a replica may have
//!    accepted a write on an old base; that write is older than this clock.
//! 2. *Seal* G', some minutes in the past: replicas now reject ballots up to (G', max). A record
//!    that was accepted under such a ballot may be chosen. If it is newer than the stored record,
//!    it is settled: proposed again, accepted and written.
//! 3. *Hints*: no member has a hint written up to G', so every write acknowledged up to then is on
//!    a home replica. This step comes before the comparison, because a hint may be delivered during
//!    it.
//! 4. *Exchange*: the raising replica compares its copy with each of the others twice. The second
//!    time there is no difference written up to G'. One pass is not enough: the first replica lacks
//!    what the raising one receives from the last.
//! 5. *Floor*: every home replica stores {G', V, (G', max)}. V is the greatest version that will be
//!    dropped.
//! 6. *Drop*: replicas drop tombstones written up to the *previous* G. A tombstone stays if its
//!    register promised a ballot above L. The register of a key without a record goes, too, once
//!    no retry can need it ([`RegisterAge`]).
//!
//! Why the previous G: a conditional write may have been judged on a base that is older than the
//! tombstone. Its ballot is from before the previous floor was complete, and so below the next
//! floor. It is rejected even if the tombstone is gone.
//!
//! A step that fails ends the attempt. The seals and floors that it leaves behind only reject more
//! than they must, and the next attempt begins with the survey. The epoch must stay the same
//! throughout, and no topology change may be pending. A new replica of a slot catches up from the
//! others, so their rows must not shrink meanwhile.

use std::collections::BTreeMap;

use a3_types::{
    Ballot, Epoch, Floor, Hlc, IdempotencyHistory, NodeNum, Record, Register, Slot, SlotFloor,
    Version,
};

use crate::topology::ring::Ring;

/// The minimum age of a seal, in milliseconds, without the allowance for clock skew. It is longer
/// than any request may take.
const SEAL_AGE_MS: u64 = 120_000;
/// Number of keys of one slot that one seal returns.
pub const UNSETTLED_MAX: usize = 256;

/// Returns the age of a seal, in milliseconds. It covers the longest time that a write may be in
/// flight, and the skew of two clocks: the writer's and the raising replica's. A shorter grace
/// period takes precedence: by setting it, the operator promises that writes take less time.
pub fn seal_age_ms(grace_ms: u64, skew_max_ms: u64) -> u64 {
    SEAL_AGE_MS.saturating_add(skew_max_ms.saturating_mul(2)).min(grace_ms)
}

/// Whether the node raises the slot's floor: its lowest-numbered home replica does. No node does
/// during a topology change, because a home replica that is catching up lacks writes below a floor.
pub fn owns_floor(ring: &Ring, node: NodeNum, slot: Slot) -> bool {
    ring.topology().moving.is_none()
        && ring.placement(slot).write_sets.iter().flatten().min() == Some(&node)
}

/// Whether a tombstone may be dropped under a complete floor.
///
/// # Errors
/// The ballot that the register promised. It is above the floor, so the tombstone stays until a
/// later one.
pub fn may_drop(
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

/// Whether the register of a key without a record may be dropped: it promised no recent ballot.
pub fn may_drop_orphan(floor: &Floor, up_to: Hlc, promised: Ballot) -> bool {
    promised <= floor.ballot && promised.hlc <= up_to
}

/// The age from which no retry of a request can need an accepted state.
///
/// A state must outlive those that it overruled. Another replica may still have one of them, with a
/// result that was never chosen. Without the later state, a retry would get that result. A replica
/// cannot know what its state overruled, so every state stays for as long as such a result counts.
#[derive(Clone, Copy, Debug)]
pub struct RegisterAge {
    pub now: Hlc,
    /// Promises up to this time are old enough. The accepted ballot would not show the age: it may
    /// have been promised hours before its use.
    pub promised_up_to: Hlc,
}

impl RegisterAge {
    /// Whether a register must stay. It has no `results` if it has accepted nothing.
    pub fn keeps(&self, promised: Ballot, results: Option<&IdempotencyHistory>) -> bool {
        results.is_some_and(|own| own.is_needed(self.now) || promised.hlc > self.promised_up_to)
    }
}

/// Whether the floor cancels what was accepted under that ballot.
pub fn is_below_floor(accepted: Ballot, slot_floor: &SlotFloor) -> bool {
    accepted < slot_floor.floor.ballot
}

/// Whether the record that a register accepted must be settled before a seal. It must be if it is
/// newer than the stored record and no floor cancels it. A tombstone that the floor covers is
/// settled already: it was stored here and has been purged. Another replica that still has it may
/// cause it to be accepted again, but it could never be written here.
pub fn is_unsettled(register: &Register, record: Option<&Version>, slot_floor: &SlotFloor) -> bool {
    let Some(accepted) =
        register.accepted.as_ref().filter(|accepted| !is_below_floor(accepted.ballot, slot_floor))
    else {
        return false;
    };
    let purged = |r: &Record| {
        record.is_none() && r.is_tombstone() && slot_floor.floor.covers(&r.version, r.written)
    };
    accepted.record.as_ref().is_some_and(|r| Some(&r.version) > record && !purged(r))
}

/// The next step of the purge of a slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PurgeAction {
    /// No tombstone is old enough to be purged.
    Nothing,
    /// Some home replica lacks this floor.
    Complete(Floor),
    /// It is too early for the next seal.
    Wait,
    /// Raise the floor above this one.
    Raise(Floor),
}

/// A home replica's reply to a survey: its clock, its floor, and the time of the oldest tombstone
/// or unused register that it has to purge.
pub type SurveyReply = (Hlc, Floor, Option<Hlc>);

/// The floors that are known to be complete, each with the clock time since when.
#[derive(Clone, Debug, Default)]
pub struct CompleteFloors {
    epoch: Option<Epoch>,
    slots: BTreeMap<Slot, (Floor, Hlc)>,
}

impl CompleteFloors {
    /// Returns the next step after a survey of all home replicas of a slot. `seal` is the time that
    /// would be sealed now. Tombstones written up to `grace_cutoff` are past the grace period.
    ///
    /// A floor is raised only if some tombstone is past the grace period. If the last floor covers
    /// the tombstone, it is dropped now. Otherwise the new floor covers it, because a seal is never
    /// before the cutoff, and the tombstone is dropped with the floor after that.
    pub fn next(
        &mut self,
        epoch: Epoch,
        slot: Slot,
        replies: &[SurveyReply],
        (seal, grace_cutoff): (Hlc, Hlc),
    ) -> PurgeAction {
        if self.epoch != Some(epoch) {
            // A new instance may have joined, which lacks the floors that were complete before.
            *self = Self { epoch: Some(epoch), slots: BTreeMap::new() };
        }
        let floor = replies.iter().fold(Floor::default(), |all, (_, floor, _)| all.merge(floor));
        if replies.iter().any(|(_, theirs, _)| *theirs != floor) {
            self.slots.remove(&slot);
            return PurgeAction::Complete(floor);
        }
        let greatest = replies.iter().map(|(now, ..)| *now).max().unwrap_or_default();
        let known = self.slots.entry(slot).or_insert((floor, greatest));
        if known.0 != floor {
            *known = (floor, greatest);
        }
        if !replies.iter().any(|(_, _, oldest)| oldest.is_some_and(|oldest| oldest <= grace_cutoff))
        {
            return PurgeAction::Nothing;
        }
        if seal < known.1 || seal <= floor.written {
            PurgeAction::Wait
        } else {
            PurgeAction::Raise(floor)
        }
    }
}

/// Returns the next floor, sealed at that time. `greatest` is the greatest version to be dropped.
pub fn next_floor(floor: &Floor, sealed: Hlc, greatest: Version) -> Floor {
    floor.merge(&Floor { written: sealed, version: greatest, ballot: Ballot::sealing(sealed) })
}

/// Returns the time up to which tombstones may be dropped once a floor above `before` is complete.
/// `before` covers these tombstones, and they are past the grace period.
pub fn drop_up_to(before: &Floor, grace_cutoff: Hlc) -> Hlc {
    before.written.min(grace_cutoff)
}

#[cfg(test)]
mod tests {
    use a3_types::{
        Accepted, Content, IdempotencyId, IdempotencyRecord, IdempotentResult, Key, OpId, Writer,
    };

    use super::*;

    fn version(hlc: u64) -> Version {
        Version::plain(Hlc(hlc), Writer(1))
    }

    fn floor(g: u64, v: u64) -> Floor {
        Floor { written: Hlc(g), version: version(v), ballot: Ballot::sealing(Hlc(g)) }
    }

    #[test]
    fn tombstone_and_register_are_dropped_only_below_the_floor() {
        let at =
            |written: u64| may_drop(&floor(10, 8), Hlc(5), (&version(written), Hlc(written)), None);
        assert_eq!([at(5), at(6)], [Ok(true), Ok(false)]);
        assert_eq!(
            may_drop(&floor(10, 4), Hlc(5), (&version(5), Hlc(5)), None),
            Ok(false),
            "the version is above the floor"
        );
        let with = |hlc| {
            let promised = Ballot { hlc: Hlc(hlc), writer: Writer(3) };
            may_drop(&floor(10, 8), Hlc(5), (&version(5), Hlc(5)), Some(promised))
        };
        assert_eq!(with(10), Ok(true));
        assert!(with(11).is_err());
        let orphan = |hlc| {
            may_drop_orphan(&floor(10, 8), Hlc(5), Ballot { hlc: Hlc(hlc), writer: Writer(3) })
        };
        assert_eq!([orphan(5), orphan(6), orphan(11)], [true, false, false]);
    }

    #[test]
    fn register_stays_for_a_needed_result_or_a_recent_promise() {
        let age = RegisterAge { now: Hlc::from_ms(1000), promised_up_to: Hlc(5) };
        let [old, recent] = [5, 6].map(|hlc| Ballot { hlc: Hlc(hlc), writer: Writer(3) });
        let [expired, needed] = [1000, 1001].map(|until_ms| {
            IdempotencyHistory::new(vec![IdempotencyRecord {
                request: IdempotencyId { key: 1, request: 1 },
                answer: IdempotentResult::Replaced,
                version: version(1),
                until_ms,
            }])
        });
        assert!(age.keeps(old, Some(&needed)));
        assert!(age.keeps(recent, Some(&expired)));
        assert!(!age.keeps(old, Some(&expired)));
        assert!(!age.keeps(recent, None), "it has accepted nothing");
    }

    #[test]
    fn accepted_record_is_unsettled_until_stored_or_purged() {
        let key = Key::new("k").unwrap();
        let holding = |hlc, written: Option<u64>, content: &Content| Register {
            promised: Ballot::default(),
            accepted: Some(Accepted {
                ballot: Ballot { hlc: Hlc(hlc), writer: Writer(1) },
                op: OpId(uuid::Uuid::nil()),
                record: written.map(|v| Record::seal(&key, version(v), Hlc(v), content.clone())),
                recent: IdempotencyHistory::NONE,
            }),
        };
        let state = |hlc, written| holding(hlc, written, &Content::Tombstone);
        let none = SlotFloor::default();
        assert!(is_unsettled(&state(5, Some(4)), None, &none));
        assert!(is_unsettled(&state(5, Some(4)), Some(&version(3)), &none));
        assert!(!is_unsettled(&state(5, Some(4)), Some(&version(4)), &none));
        assert!(!is_unsettled(&state(5, None), None, &none));
        let sealed = SlotFloor { sealed: Hlc(9), ..none };
        assert!(
            is_unsettled(&state(5, Some(4)), None, &sealed),
            "a seal does not settle the write"
        );
        let ended = SlotFloor { floor: floor(5, 0), sealed: Hlc(5) };
        assert!(!is_unsettled(&state(5, Some(4)), None, &ended));
        let purged = SlotFloor { floor: floor(4, 4), sealed: Hlc(4) };
        assert!(
            !is_unsettled(&state(5, Some(4)), None, &purged),
            "the tombstone is below the floor"
        );
        assert!(
            is_unsettled(&state(6, Some(5)), None, &purged),
            "the tombstone is above the floor"
        );
        assert!(
            is_unsettled(&state(5, Some(4)), Some(&version(3)), &purged),
            "the replica has another record"
        );
        assert!(
            is_unsettled(&holding(5, Some(4), &Content::value("v")), None, &purged),
            "values are never purged"
        );
    }

    #[test]
    fn floor_is_raised_once_replicas_agree_and_time_has_passed() {
        let mut complete = CompleteFloors::default();
        let slot = Slot(3);
        let mut next = |epoch, replies: &[SurveyReply], seal| {
            complete.next(Epoch(epoch), slot, replies, (Hlc(seal), Hlc(50)))
        };
        let (low, high) = (floor(4, 1), floor(5, 0));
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
        let mut complete = CompleteFloors::default();
        let mut next = |at: u64, oldest: [Option<Hlc>; 2], grace_cutoff| {
            let replies = oldest.map(|oldest| (Hlc(at), floor(4, 1), oldest));
            complete.next(Epoch(1), Slot(3), &replies, (Hlc(at - 10), Hlc(grace_cutoff)))
        };
        // The complete floor is recorded all the same.
        assert_eq!(next(100, [None, None], 60), PurgeAction::Nothing);
        assert_eq!(next(110, [Some(Hlc(81)), None], 80), PurgeAction::Nothing);
        assert_eq!(next(110, [Some(Hlc(81)), Some(Hlc(80))], 80), PurgeAction::Raise(floor(4, 1)));
    }

    /// Surveys one tombstone at regular intervals. Returns how many floors were raised after its
    /// grace period until it was dropped.
    fn dropped_with(written: u64, grace_ms: u64, look_ms: u64) -> Option<usize> {
        let (mut complete, mut kept) = (CompleteFloors::default(), Floor::default());
        let tombstone = version(Hlc::from_ms(written).0);
        let mut floors = 0;
        for look in 1..100 {
            let now = Hlc::from_ms(written + look * look_ms);
            let seal = Hlc::from_ms(now.ms() - seal_age_ms(grace_ms, 50).min(now.ms()));
            let (reply, grace_cutoff) =
                ((now, kept, Some(tombstone.hlc)), Hlc::from_ms(now.ms().saturating_sub(grace_ms)));
            let PurgeAction::Raise(before) =
                complete.next(Epoch(1), Slot(0), &[reply, reply], (seal, grace_cutoff))
            else {
                continue;
            };
            assert!(tombstone.hlc <= grace_cutoff, "the floor was raised without need");
            floors += 1;
            let up_to = drop_up_to(&before, grace_cutoff);
            let greatest = if tombstone.hlc <= up_to { tombstone } else { Version::default() };
            kept = next_floor(&before, seal, greatest);
            if may_drop(&kept, up_to, (&tombstone, tombstone.hlc), None) == Ok(true) {
                return Some(floors);
            }
        }
        None
    }

    #[test]
    fn tombstone_is_dropped_at_the_second_floor_after_its_grace() {
        // A grace period below the age of a seal, and the default one with two survey intervals.
        for (grace_ms, look_ms) in [(2_000, 300), (86_400_000, 3_600_000), (86_400_000, 1_000_000)]
        {
            assert_eq!(
                dropped_with(500_000_000, grace_ms, look_ms),
                Some(2),
                "{grace_ms} {look_ms}"
            );
        }
    }

    #[test]
    fn only_rows_below_the_previous_floor_are_dropped() {
        let before = floor(5, 3);
        let next = next_floor(&before, Hlc(9), version(2));
        assert_eq!(
            next,
            Floor { written: Hlc(9), version: version(3), ballot: Ballot::sealing(Hlc(9)) }
        );
        let at = |ms: u64| Hlc::from_ms(ms);
        let before = Floor { written: at(50), ..before };
        assert_eq!(drop_up_to(&before, at(80)), at(50));
        assert_eq!(drop_up_to(&before, at(40)), at(40));
        assert_eq!(seal_age_ms(86_400_000, 300_000), 720_000);
        assert_eq!(seal_age_ms(5_000, 300_000), 5_000);
    }
}
