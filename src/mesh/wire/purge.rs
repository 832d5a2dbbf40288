//! Messages for purging tombstones. Each covers many slots, so sets of slots are sent as bitmaps.

use a3_ports::{PeerReply, PeerRequest};
use a3_protocol::repair::purge::UNSETTLED_KEYS_PER_SLOT_MAX;
use a3_types::{
    DropRequest, DropResult, Floor, NodeNum, PurgeReply, PurgeStatus, PurgeStep, SealResult, Slot,
    SlotSurvey,
};

use super::Malformed;
use super::proto::{self, purge_reply, purge_request};
use super::value::{
    CallMessage, WireValue, calls, convert, message, oneof, read, wrong_call_error,
};

/// Maximum length of the message that explains why a member is blocking the purge, in characters.
/// Longer messages are truncated.
const REASON_CHARS_MAX: usize = 200;

oneof!(purge_request::Step = PurgeStep {
    Survey(slots) = Survey { slots },
    Seal(purge_request::Seal { slots, up_to }) = Seal { slots, up_to },
    Hints(up_to) = Hints { up_to },
    Raise(purge_request::Floors { floors }) = Raise { floors },
    Drop(purge_request::Floors { floors }) = Drop { drops: floors },
    Status(true) = Status {},
} else "unknown purge step");
message!(purge_request::SlotFloor { slot, floor, ..Default::default() } =
    (Slot, Floor): (slot, floor));
message!(purge_request::SlotFloor { slot, floor, up_to } = DropRequest);

oneof!(purge_reply::Said = PurgeReply {
    WrongEpoch(epoch) = WrongEpoch { epoch },
    Surveyed(purge_reply::Surveyed { now, slots }) = Surveyed { now, slots },
    Sealed(purge_reply::SealedSlots { slots }) = Sealed(slots),
    Hinted(slots) = Hinted(slots),
    Raised(true) = Raised {},
    Dropped(result) = Dropped(result),
    Status(status) = Status(status),
} else "unknown purge reply type");
message!(
    purge_reply::Survey { slot, floor, tombstones, orphans, promised, oldest, oldest_orphan } =
        SlotSurvey
);
message!(purge_reply::SealedSlot {
    slot, unsettled if unsettled.len() <= UNSETTLED_KEYS_PER_SLOT_MAX, more, damaged
} = SealResult);
message!(purge_reply::Dropped { tombstones, registers, kept } = DropResult);
message!(
    purge_reply::Status { tombstones, oldest_ms, purged, raised_ms, waiting_for } = PurgeStatus
);

calls! {
    PurgeRequest { epoch, step } = PeerRequest::Purge { epoch, step },
        step = check_slot_order(step);
    PurgeReply { said } = PeerReply::Purge(said);
}

fn check_slot_order(step: PurgeStep) -> Result<PurgeStep, Malformed> {
    let ascending = match &step {
        PurgeStep::Raise { floors } => floors.is_sorted_by(|(a, _), (b, _)| a < b),
        PurgeStep::Drop { drops } => drops.is_sorted_by(|a, b| a.slot < b.slot),
        _ => true,
    };
    if ascending { Ok(step) } else { Err("the slots are not in order".into()) }
}

impl WireValue<purge_reply::Waiting> for (NodeNum, String) {
    fn into_wire(self) -> purge_reply::Waiting {
        let (node, why) = self;
        let why = why.chars().take(REASON_CHARS_MAX).collect();
        purge_reply::Waiting { node: node.into_wire(), why }
    }

    fn from_wire(wire: purge_reply::Waiting) -> Result<Self, Malformed> {
        Ok((read("node", wire.node)?, wire.why))
    }
}
