//! Recovery of a cluster by one of the remaining members, at a person's request.
//!
//! The decision is in [`recovery`]. This driver asks each member for its state and activates the
//! next topology without a vote. The other remaining members receive it like any decided topology.
//!
//! Invariants:
//! - A member that may be alive is never given up: it must have been unreachable, for direct calls
//!   and for gossip, for [`DOWN_FOR`]. After a power cut it may only be the last to start.
//! - The request names the topology and each instance to give up. If either has changed, the
//!   recovery changes nothing.

use std::collections::BTreeSet;
use std::sync::Arc;

use a3_ports::{PeerError, PeerReply, PeerRequest, StoreError, log};
use a3_protocol::topology::bootstrap;
use a3_protocol::topology::recovery::{self, Conditions, MemberCondition};
use a3_protocol::topology::ring::Ring;
use a3_types::{Epoch, InstanceId, Member, NodeNum, Topology};
use futures_util::future::join_all;

use super::{DOWN_FOR, TopologyConsensus};
use crate::shared::directory::Liveness;
use crate::shared::event_log::EventKind;
use crate::topology::views::{FoundMember, RecoveryView};

/// Why the cluster was not recovered. Nothing was changed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RecoveryFailure {
    #[error("the node has not joined a cluster yet")]
    NotReady,
    #[error("it is not known yet whether {0} is lost: {1}; try again in a minute")]
    Unclear(NodeNum, String),
    #[error("no recovery is needed: the members that reply can replace or remove the others")]
    NotNeeded,
    #[error("the topology has changed to epoch {0}; plan the recovery again")]
    Epoch(Epoch),
    #[error("the lost members are {0}, but the request names others; plan the recovery again")]
    Others(String),
    #[error("the new topology would be invalid: {0}")]
    Unsound(String),
    #[error("cannot store the new topology: {0}")]
    Store(#[from] StoreError),
}

/// Returns the state of all members.
///
/// # Errors
/// It is unknown whether a member is alive.
fn conditions(found: &[FoundMember]) -> Result<Conditions, RecoveryFailure> {
    let known = |found: &FoundMember| {
        let unclear = || {
            RecoveryFailure::Unclear(found.member.node, found.reason.clone().unwrap_or_default())
        };
        found.condition.map(|condition| (found.member.node, condition)).ok_or_else(unclear)
    };
    found.iter().map(known).collect()
}

/// Returns the state of all members if the cluster needs a recovery.
///
/// # Errors
/// The cluster needs no recovery, or the state of a member is unknown.
fn needed(topology: &Topology, found: &[FoundMember]) -> Result<Conditions, RecoveryFailure> {
    let conditions = conditions(found)?;
    if recovery::is_needed(topology, &conditions) {
        Ok(conditions)
    } else {
        Err(RecoveryFailure::NotNeeded)
    }
}

impl TopologyConsensus {
    async fn find_members(&self, ring: &Ring) -> Vec<FoundMember> {
        let found = ring.topology().members.iter().map(|member| async move {
            let (condition, reason) = match self.find(ring, member).await {
                Ok((condition, reason)) => (Some(condition), reason),
                Err(reason) => (None, Some(reason)),
            };
            FoundMember { member: member.clone(), condition, reason }
        });
        join_all(found).await
    }

    /// Returns the state of a member, and the evidence for it.
    ///
    /// # Errors
    /// The reason why the state is not known yet.
    async fn find(
        &self,
        ring: &Ring,
        member: &Member,
    ) -> Result<(MemberCondition, Option<String>), String> {
        let node = member.node;
        if node == self.parts.me {
            let condition = if self.parts.routing.is_rebuilding() {
                MemberCondition::Rebuilding
            } else {
                MemberCondition::Whole
            };
            return Ok((condition, None));
        }
        match self.ask(node, PeerRequest::Topology).await {
            Ok(PeerReply::Topology { topology: Some(theirs) }) if theirs.epoch > ring.epoch() => {
                let epoch = theirs.epoch;
                self.adopt(theirs).await;
                return Err(format!("it uses epoch {epoch}"));
            }
            Ok(PeerReply::Topology { topology: Some(theirs) }) if theirs.epoch < ring.epoch() => {
                self.publish(std::iter::once(node)).await;
                return Err(format!("it uses epoch {}", theirs.epoch));
            }
            Ok(PeerReply::Topology { topology: Some(_) }) => {}
            Ok(_) => return Err("it is starting".to_owned()),
            Err(PeerError::Overloaded | PeerError::Refused(_) | PeerError::Protocol(_)) => {
                return Err("it replies, but rejects the request".to_owned());
            }
            Err(error) => {
                let entry = self
                    .parts
                    .directory
                    .get(node)
                    .filter(|entry| entry.instance == member.instance);
                let down_for = self.down_for(member.instance);
                return match entry {
                    Some(entry) if entry.liveness != Liveness::Down => Err(format!(
                        "{error}, but gossip reports it as {}",
                        entry.liveness.as_str()
                    )),
                    _ if down_for < DOWN_FOR => {
                        let [now, lost] = [down_for, DOWN_FOR].map(|down| down.as_secs());
                        Err(format!("{error}, down for {now} s; it counts as lost after {lost} s"))
                    }
                    _ => Ok((MemberCondition::Lost, Some(error.to_string()))),
                };
            }
        }
        match self.ask(node, PeerRequest::CatchUp { epoch: ring.epoch() }).await {
            Ok(PeerReply::CaughtUp(_)) => Ok((MemberCondition::Whole, None)),
            Err(PeerError::Refused(why)) => Ok((MemberCondition::Rebuilding, Some(why))),
            Ok(_) => Err("its topology is changing".to_owned()),
            Err(error) => Err(error.to_string()),
        }
    }

    /// Removes these instances from the topology. The remaining members continue.
    ///
    /// # Errors
    /// The reason why nothing was changed.
    pub(crate) async fn recover(
        &self,
        epoch: Epoch,
        given_up: &BTreeSet<InstanceId>,
    ) -> Result<Arc<Topology>, RecoveryFailure> {
        let _one = self.proposing.lock().await;
        let ring = self.parts.routing.ring().ok_or(RecoveryFailure::NotReady)?;
        if ring.epoch() != epoch {
            return Err(RecoveryFailure::Epoch(ring.epoch()));
        }
        let found = self.find_members(&ring).await;
        let conditions = needed(ring.topology(), &found)?;
        let lost = || {
            found
                .iter()
                .filter(|found| found.condition == Some(MemberCondition::Lost))
                .map(|found| &found.member)
        };
        let names = bootstrap::list(lost().map(|member| &member.node));
        if lost().map(|member| member.instance).collect::<BTreeSet<_>>() != *given_up {
            return Err(RecoveryFailure::Others(if names.is_empty() {
                "none".to_owned()
            } else {
                names
            }));
        }
        let mut next =
            recovery::recovered(ring.topology(), &conditions, self.parts.clock.wall_ms());
        next.record_loss(
            recovery::slots_with_losses(ring.topology(), &conditions),
            self.time_of_loss(),
        );
        next.check().map_err(|error| RecoveryFailure::Unsound(error.to_string()))?;
        let next = Arc::new(next);
        if !self
            .parts
            .routing
            .adopt_after(epoch, &*self.parts.store, &*self.parts.peers, Arc::clone(&next))
            .await?
        {
            return Err(RecoveryFailure::Epoch(self.parts.routing.epoch()));
        }
        log::warn!(epoch = %next.epoch, given_up = %names, "{} recovered the cluster, as a client requested", self.parts.me);
        let text = format!("recovered the cluster: epoch {} continues without {names}", next.epoch);
        self.parts.events.note(self.parts.me, EventKind::Topology, text);
        self.publish(next.members.iter().map(|m| m.node)).await;
        Ok(next)
    }

    /// Returns what a recovery would do now. `None` before there is a topology. Asks all members,
    /// which takes up to two seconds.
    pub(crate) async fn recovery(&self) -> Option<RecoveryView> {
        let ring = self.parts.routing.ring()?;
        let topology = ring.topology();
        let members = self.find_members(&ring).await;
        let known = members
            .iter()
            .filter_map(|found| Some((found.member.node, found.condition?)))
            .collect();
        Some(RecoveryView {
            asked: self.parts.me,
            epoch: ring.epoch(),
            refused: needed(topology, &members).err().map(|why| why.to_string()),
            losses: recovery::losses(topology, &known),
            members,
        })
    }
}

#[cfg(test)]
mod tests;
