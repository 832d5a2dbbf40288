//! The replica's side of a purge: executes the steps sent by the node that raises the floor.
//!
//! A step is accepted under the current epoch, and queued in the store before a newer epoch can be
//! activated. So after a topology change, a replica's data includes all earlier steps (see
//! `topology::transfer`).

use a3_ports::{PeerError, PeerReply, StoreError};
use a3_protocol::repair::missed_floors::has_missed_purge;
use a3_protocol::repair::purge;
use a3_protocol::topology::ring::Ring;
use a3_types::{
    DropResult, Epoch, Floor, Hlc, NodeNum, PurgeReply, PurgeStep, SealResult, Slot, SlotSet,
    SlotSurvey,
};
use futures_util::future::BoxFuture;

use super::Purge;

impl Purge {
    /// Executes one purge step on this replica.
    ///
    /// # Errors
    /// Returns `Refused` if the step is invalid or the store fails. In the latter case, some of the
    /// tombstones may already have been dropped.
    pub(crate) async fn handle_step(
        &self,
        from: NodeNum,
        epoch: Epoch,
        step: PurgeStep,
    ) -> Result<PeerReply, PeerError> {
        if step == PurgeStep::Status {
            return Ok(PeerReply::Purge(PurgeReply::Status(self.status())));
        }
        self.execute_step(from, epoch, step).await.map(PeerReply::Purge)
    }

    async fn execute_step(
        &self,
        from: NodeNum,
        epoch: Epoch,
        step: PurgeStep,
    ) -> Result<PurgeReply, PeerError> {
        // Block topology changes until the step is queued, but not while the store executes it.
        let queued = {
            let _epoch_guard = self.replica.hold_epoch();
            let Some(ring) = self.parts.routing.ring() else {
                return Err(PeerError::Refused("it has not joined a cluster".into()));
            };
            if ring.epoch() != epoch {
                return Ok(PurgeReply::WrongEpoch { epoch: ring.epoch() });
            }
            if self.parts.routing.is_rebuilding() {
                return Err(PeerError::Refused("it is being rebuilt".into()));
            }

            self.validate_step(from, &ring, &step)
                .map_err(|reason| PeerError::Refused(reason.into()))?;
            self.enqueue_step(step)?
        };

        self.finish_step(queued).await.map_err(|error| PeerError::Refused(error.to_string()))
    }

    /// Queues the step in the store. This happens immediately, not when its future is polled.
    fn enqueue_step(&self, step: PurgeStep) -> Result<QueuedStep, PeerError> {
        let store = &self.parts.store;
        Ok(match step {
            PurgeStep::Survey { slots } => QueuedStep::Survey(store.survey(slots)),
            PurgeStep::Seal { slots, up_to } => QueuedStep::Seal(store.seal(slots, up_to)),
            PurgeStep::Hints { up_to } => {
                QueuedStep::FindHintedSlots(store.slots_with_hints(up_to))
            }
            PurgeStep::Raise { floors } => QueuedStep::RaiseFloors(store.raise_floors(floors)),
            PurgeStep::Drop { drops } => {
                QueuedStep::DropTombstones(store.drop_tombstones(drops, self.register_retention()))
            }
            PurgeStep::Status => {
                return Err(PeerError::Protocol(
                    "expected a purge step, but received a status request".into(),
                ));
            }
        })
    }

    /// Waits for the store to complete the step, and builds the reply.
    async fn finish_step(&self, queued: QueuedStep) -> Result<PurgeReply, StoreError> {
        Ok(match queued {
            QueuedStep::Survey(survey) => {
                let slots = survey.await?;
                // A ballot that was promised before a restart may be ahead of our clock, so report
                // whichever is later.
                let promised = slots.iter().map(|survey| survey.promised).max().unwrap_or_default();
                PurgeReply::Surveyed { now: self.parts.clock.now().max(promised), slots }
            }
            QueuedStep::Seal(results) => PurgeReply::Sealed(results.await?),
            QueuedStep::FindHintedSlots(slots) => PurgeReply::Hinted(slots.await?),
            QueuedStep::RaiseFloors(commit) => {
                commit.await?;
                PurgeReply::Raised
            }
            QueuedStep::DropTombstones(commit) => {
                let dropped = commit.await?;
                self.metrics.purged_tombstones.increment(dropped.tombstones);
                self.metrics.purged_registers.increment(dropped.registers);
                self.status.lock().purged += dropped.tombstones;
                PurgeReply::Dropped(dropped)
            }
        })
    }

    /// Checks that the sender is responsible for purging the slots in `step`, and that the step is
    /// safe to apply.
    fn validate_step(
        &self,
        from: NodeNum,
        ring: &Ring,
        step: &PurgeStep,
    ) -> Result<(), &'static str> {
        let slots: SlotSet = match step {
            PurgeStep::Survey { slots } | PurgeStep::Seal { slots, .. } => *slots,
            PurgeStep::Raise { floors } => floors.iter().map(|(slot, _)| *slot).collect(),
            PurgeStep::Drop { drops } => drops.iter().map(|drop| drop.slot).collect(),
            PurgeStep::Hints { .. } | PurgeStep::Status => SlotSet::NONE,
        };
        if !slots.iter().all(|slot| ring.placement(slot).is_home(self.parts.me)) {
            return Err("it is not a home replica of every slot in the request");
        }
        if !slots.iter().all(|slot| purge::is_purge_owner(ring, from, slot)) {
            return Err("another node is responsible for purging one of the slots");
        }

        let is_missed = |(slot, floor): &(Slot, Floor)| {
            has_missed_purge(&self.parts.store.floor(*slot), floor.written)
        };
        if matches!(step, PurgeStep::Raise { floors } if floors.iter().any(is_missed)) {
            self.parts.missed.floors_needed.notify_one();
            return Err("it has missed a purge and must fetch the affected slots first");
        }

        // Reject a cutoff in the future. It would block current writes, and could never be lowered
        // again.
        if latest_timestamp(step) > self.parts.clock.read().latest {
            return Err("the purge floor is ahead of this node's clock");
        }
        Ok(())
    }
}

/// Returns the highest timestamp among the purge floors and cutoffs in `step`.
fn latest_timestamp(step: &PurgeStep) -> Hlc {
    let latest_in = |floor: &Floor| floor.written.max(floor.version.hlc).max(floor.ballot.hlc);
    let latest = match step {
        PurgeStep::Seal { up_to, .. } => Some(*up_to),
        PurgeStep::Raise { floors } => floors.iter().map(|(_, floor)| latest_in(floor)).max(),
        PurgeStep::Drop { drops } => {
            drops.iter().map(|request| latest_in(&request.floor).max(request.up_to)).max()
        }
        PurgeStep::Survey { .. } | PurgeStep::Hints { .. } | PurgeStep::Status => None,
    };
    latest.unwrap_or(Hlc::ZERO)
}

type StepFuture<T> = BoxFuture<'static, Result<T, StoreError>>;

enum QueuedStep {
    Survey(StepFuture<Vec<SlotSurvey>>),
    Seal(StepFuture<Vec<SealResult>>),
    FindHintedSlots(StepFuture<SlotSet>),
    RaiseFloors(StepFuture<()>),
    DropTombstones(StepFuture<DropResult>),
}
