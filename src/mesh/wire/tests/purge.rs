//! Generators and validation tests for purge messages.

use a3_types::{
    DropRequest, DropResult, PurgeReply, PurgeStatus, PurgeStep, SealResult, SlotSurvey,
};

use super::tree::slot_set;
use super::*;

fn step() -> impl Strategy<Value = PurgeStep> {
    let hlc = || any::<u64>().prop_map(Hlc);
    let slots = || prop::collection::btree_map(any::<u8>(), (floor(), hlc()), 0..5);
    let floors = slots();
    let drops = slots();
    prop_oneof![
        slot_set().prop_map(|slots| PurgeStep::Survey { slots }),
        (slot_set(), hlc()).prop_map(|(slots, up_to)| PurgeStep::Seal { slots, up_to }),
        hlc().prop_map(|up_to| PurgeStep::Hints { up_to }),
        floors.prop_map(|floors| PurgeStep::Raise {
            floors: floors.into_iter().map(|(slot, (floor, _))| (Slot(slot), floor)).collect()
        }),
        drops.prop_map(|drops| PurgeStep::Drop {
            drops: drops
                .into_iter()
                .map(|(slot, (floor, up_to))| DropRequest { slot: Slot(slot), floor, up_to })
                .collect()
        }),
        Just(PurgeStep::Status),
    ]
}

fn reply() -> impl Strategy<Value = PurgeReply> {
    let survey = (any::<u8>(), floor(), any::<(u64, u64, u64)>(), any::<[Option<u64>; 2]>());
    let survey =
        survey.prop_map(|(slot, floor, (tombstones, orphans, promised), oldest)| SlotSurvey {
            slot: Slot(slot),
            floor,
            tombstones,
            orphans,
            promised: Hlc(promised),
            oldest: oldest[0].map(Hlc),
            oldest_orphan: oldest[1].map(Hlc),
        });

    let sealed = (any::<u8>(), prop::collection::vec(key(), 0..4), any::<(bool, bool)>());
    let sealed = sealed.prop_map(|(slot, unsettled, (more, damaged))| SealResult {
        slot: Slot(slot),
        unsettled,
        more,
        damaged,
    });
    let status =
        (any::<(u64, u64, u64, u64)>(), prop::collection::vec((any::<u16>(), "[ -~]{0,20}"), 0..3));

    prop_oneof![
        (any::<u64>(), prop::collection::vec(survey, 0..4))
            .prop_map(|(now, slots)| PurgeReply::Surveyed { now: Hlc(now), slots }),
        prop::collection::vec(sealed, 0..4).prop_map(PurgeReply::Sealed),
        slot_set().prop_map(PurgeReply::Hinted),
        Just(PurgeReply::Raised),
        any::<(u64, u64, u64)>().prop_map(|(tombstones, registers, kept)| PurgeReply::Dropped(
            DropResult { tombstones, registers, kept }
        )),
        status.prop_map(|((tombstones, oldest_ms, purged, raised_ms), waiting)| {
            let waiting_for = waiting.into_iter().map(|(node, why)| (NodeNum(node), why)).collect();
            PurgeReply::Status(PurgeStatus {
                tombstones,
                oldest_ms,
                purged,
                raised_ms,
                waiting_for,
            })
        }),
        any::<u64>().prop_map(|epoch| PurgeReply::WrongEpoch { epoch: Epoch(epoch) }),
    ]
}

pub(super) fn exchange() -> impl Strategy<Value = (PeerRequest, PeerReply)> {
    (epoch(), step(), reply()).prop_map(|(epoch, step, reply)| {
        (PeerRequest::Purge { epoch, step }, PeerReply::Purge(reply))
    })
}

#[test]
fn malformed_steps_are_rejected() {
    let empty = proto::PurgeRequest::default();
    assert!(empty.read().is_err());
    assert!(proto::PurgeReply::default().read().is_err());

    let drop_request =
        |slot| DropRequest { slot: Slot(slot), floor: Floor::default(), up_to: Hlc(1) };
    let step = PurgeStep::Drop { drops: vec![drop_request(3), drop_request(3)] };
    let unordered = proto::PurgeRequest::write(PeerRequest::Purge { epoch: Epoch(1), step });
    assert!(unordered.unwrap().read().is_err());
    assert!(proto::PurgeReply::write(PeerReply::Done).is_err());
}
