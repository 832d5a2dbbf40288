//! The steps of a purge on each replica, at the request of the node that raises the floor.
//!
//! A step is accepted under the current epoch, and queued in the store before a newer epoch can be
//! activated. So after a topology change, a replica's data includes all earlier steps (see
//! `topology::transfer`).

use a3_ports::{PeerError, PeerReply, StoreError};
use a3_protocol::repair::missed_floors::has_missed;
use a3_protocol::repair::purge;
use a3_protocol::topology::ring::Ring;
use a3_types::{
    DropResult, Epoch, Floor, Hlc, NodeNum, PurgeReply, PurgeStep, SealResult, Slot, SlotSet,
    SlotSurvey,
};
use futures_util::future::BoxFuture;

use super::Purge;

impl Purge {
    /// Does one step.
    ///
    /// # Errors
    /// `Refused` with the reason why this node cannot do it. A drop may be partly done.
    pub(crate) async fn answer(
        &self,
        from: NodeNum,
        epoch: Epoch,
        step: PurgeStep,
    ) -> Result<PeerReply, PeerError> {
        if step == PurgeStep::Status {
            return Ok(PeerReply::Purge(PurgeReply::Status(self.status())));
        }
        self.execute(from, epoch, step).await.map(PeerReply::Purge)
    }

    async fn execute(
        &self,
        from: NodeNum,
        epoch: Epoch,
        step: PurgeStep,
    ) -> Result<PurgeReply, PeerError> {
        let refused = |error: StoreError| PeerError::Refused(error.to_string());
        let store = &self.parts.store;
        // Creating the future queues the step in the store, before a newer epoch can be activated.
        let queued = {
            let _under_way = self.replica.hold_epoch();
            let Some(ring) = self.parts.routing.ring() else {
                return Err(PeerError::Refused("it has no topology".into()));
            };
            if ring.epoch() != epoch {
                return Ok(PurgeReply::WrongEpoch { epoch: ring.epoch() });
            }
            if self.parts.routing.is_rebuilding() {
                return Err(PeerError::Refused("it is being rebuilt".into()));
            }
            self.check(from, &ring, &step).map_err(|why| PeerError::Refused(why.into()))?;
            match step {
                PurgeStep::Survey { slots } => QueuedStep::Survey(store.survey(slots)),
                PurgeStep::Seal { slots, up_to } => QueuedStep::Seal(store.seal(slots, up_to)),
                PurgeStep::Hints { up_to } => QueuedStep::Hints(store.slots_with_hints(up_to)),
                PurgeStep::Raise { floors } => QueuedStep::Raise(store.raise_floors(floors)),
                PurgeStep::Drop { drops } => {
                    QueuedStep::Drop(store.drop_tombstones(drops, self.register_age()))
                }
                PurgeStep::Status => {
                    return Err(PeerError::Protocol(
                        "a request for the status is not a purge step".into(),
                    ));
                }
            }
        };
        Ok(match queued {
            QueuedStep::Survey(survey) => {
                let slots = survey.await.map_err(refused)?;
                // A promise from before a restart may be ahead of the clock.
                let promised = slots.iter().map(|survey| survey.promised).max().unwrap_or_default();
                PurgeReply::Surveyed { now: self.parts.clock.now().max(promised), slots }
            }
            QueuedStep::Seal(sealed) => PurgeReply::Sealed(sealed.await.map_err(refused)?),
            QueuedStep::Hints(slots) => PurgeReply::Hinted(slots.await.map_err(refused)?),
            QueuedStep::Raise(raised) => {
                raised.await.map_err(refused)?;
                PurgeReply::Raised
            }
            QueuedStep::Drop(dropped) => {
                let dropped = dropped.await.map_err(refused)?;
                self.metrics.purged.increment(dropped.tombstones);
                self.metrics.registers.increment(dropped.registers);
                self.status.lock().purged += dropped.tombstones;
                PurgeReply::Dropped(dropped)
            }
        })
    }

    /// Checks that the step comes from the node that raises these floors, and that no time in it is
    /// in this node's future. Floors and seals are never lowered, and reject everything below them.
    fn check(&self, from: NodeNum, ring: &Ring, step: &PurgeStep) -> Result<(), &'static str> {
        let slots: SlotSet = match step {
            PurgeStep::Survey { slots } | PurgeStep::Seal { slots, .. } => *slots,
            PurgeStep::Raise { floors } => floors.iter().map(|(slot, _)| *slot).collect(),
            PurgeStep::Drop { drops } => drops.iter().map(|drop| drop.slot).collect(),
            PurgeStep::Hints { .. } | PurgeStep::Status => SlotSet::NONE,
        };
        if !slots.iter().all(|slot| ring.placement(slot).is_home(self.parts.me)) {
            return Err("it is not a home replica of every slot in the request");
        }
        if !slots.iter().all(|slot| purge::owns_floor(ring, from, slot)) {
            return Err("another node controls the purge floor of a slot");
        }
        let is_missed = |(slot, floor): &(Slot, Floor)| {
            has_missed(ring.topology(), &self.parts.store.floor(*slot), floor.written)
        };
        if matches!(step, PurgeStep::Raise { floors } if floors.iter().any(is_missed)) {
            self.parts.missed.suspected.notify_one();
            return Err("it has missed a purge, and transfers the slots first");
        }
        let latest = |floor: &Floor| floor.written.max(floor.version.hlc).max(floor.ballot.hlc);
        let latest = match step {
            PurgeStep::Seal { up_to, .. } => *up_to,
            PurgeStep::Raise { floors } => {
                floors.iter().map(|(_, floor)| latest(floor)).max().unwrap_or_default()
            }
            PurgeStep::Drop { drops } => {
                drops.iter().map(|d| latest(&d.floor).max(d.up_to)).max().unwrap_or_default()
            }
            PurgeStep::Survey { .. } | PurgeStep::Hints { .. } | PurgeStep::Status => Hlc::ZERO,
        };
        if latest > self.parts.clock.read().latest {
            Err("the purge floor is ahead of this node's clock")
        } else {
            Ok(())
        }
    }
}

type PurgeStepResult<T> = BoxFuture<'static, Result<T, StoreError>>;

enum QueuedStep {
    Survey(PurgeStepResult<Vec<SlotSurvey>>),
    Seal(PurgeStepResult<Vec<SealResult>>),
    Hints(PurgeStepResult<SlotSet>),
    Raise(PurgeStepResult<()>),
    Drop(PurgeStepResult<DropResult>),
}
