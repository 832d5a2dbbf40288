//! Recovers a cluster that has lost too many members, when an operator asks one of the survivors.
//!
//! The rules are in [`recovery`]. This driver probes each member, and then activates the
//! next topology without a vote. The other survivors receive it like any decided topology.
//!
//! Invariants:
//! - A member is declared lost only if a direct request fails and gossip has reported it down for
//!   [`DEAD_MEMBER_TIMEOUT`]. After a power outage, it may simply be the last one to boot.
//! - The request specifies the epoch and the lost instances. If either is out of date, the recovery
//!   changes nothing.

use std::collections::BTreeSet;
use std::sync::Arc;

use a3_ports::{PeerError, PeerReply, PeerRequest, StoreError};
use a3_protocol::topology::bootstrap;
use a3_protocol::topology::recovery::{self, MemberCondition, MemberConditions};
use a3_protocol::topology::ring::Ring;
use a3_types::{Epoch, InstanceId, Member, NodeNum, Topology};
use futures_util::future::join_all;

use super::{DEAD_MEMBER_TIMEOUT, TopologyConsensus};
use crate::parts::NodeParts;
use crate::shared::directory::Liveness;
use crate::shared::event_log::EventKind;
use crate::topology::views::{MemberProbe, RecoveryView};

/// Why the cluster was not recovered. Nothing was changed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RecoveryFailure {
    #[error("the node has not joined a cluster yet")]
    NotReady,
    /// It is not known yet whether this member is lost, for the given reason.
    #[error("cannot determine yet whether {0} is lost: {1}; try again in a minute")]
    Unclear(NodeNum, String),
    #[error("no recovery is needed: the reachable members can replace or remove the others")]
    NotNeeded,
    /// The request was planned for a different epoch than this one, which is current.
    #[error("the topology has changed to epoch {0}; plan the recovery again")]
    Epoch(Epoch),
    /// The members that the request lists are not the ones that are lost.
    #[error("the request does not match the lost members ({0}); plan the recovery again")]
    Others(String),
    /// The topology without the lost members would violate an invariant.
    #[error("the new topology would be invalid: {0}")]
    Unsound(String),
    #[error("cannot store the new topology: {0}")]
    Store(#[from] StoreError),
}

/// Whether a member is intact, rebuilding or lost, with an optional explanation. An error says why
/// this could not be determined yet.
type ProbeResult = Result<(MemberCondition, Option<String>), String>;

/// Checks that the condition of every member is known and that the cluster needs a recovery.
fn check_recovery_needed(
    topology: &Topology,
    probes: &[MemberProbe],
) -> Result<MemberConditions, RecoveryFailure> {
    let mut conditions = MemberConditions::new();
    for MemberProbe { member, condition, reason } in probes {
        let Some(condition) = condition else {
            return Err(RecoveryFailure::Unclear(member.node, reason.clone().unwrap_or_default()));
        };
        conditions.insert(member.node, *condition);
    }

    if recovery::is_needed(topology, &conditions) {
        Ok(conditions)
    } else {
        Err(RecoveryFailure::NotNeeded)
    }
}

/// Checks that the operator has listed exactly the lost instances, and returns their names.
fn check_lost_members(
    probes: &[MemberProbe],
    given_up: &BTreeSet<InstanceId>,
) -> Result<String, RecoveryFailure> {
    let lost = probes.iter().filter(|probe| probe.condition == Some(MemberCondition::Lost));
    let names = bootstrap::format_nodes(lost.clone().map(|probe| &probe.member.node));
    let instances: BTreeSet<_> = lost.map(|probe| probe.member.instance).collect();

    if instances == *given_up {
        Ok(names)
    } else if names.is_empty() {
        Err(RecoveryFailure::Others("none".to_owned()))
    } else {
        Err(RecoveryFailure::Others(names))
    }
}

impl TopologyConsensus {
    async fn probe_members(&self, ring: &Ring) -> Vec<MemberProbe> {
        let probes = ring.topology().members.iter().map(|member| async move {
            let (condition, reason) = match self.probe_member(ring, member).await {
                Ok((condition, reason)) => (Some(condition), reason),
                Err(reason) => (None, Some(reason)),
            };
            MemberProbe { member: member.clone(), condition, reason }
        });
        join_all(probes).await
    }

    /// Finds out whether a member is intact, rebuilding or lost.
    async fn probe_member(&self, ring: &Ring, member: &Member) -> ProbeResult {
        let node = member.node;
        if node == self.parts.me {
            let condition = if self.parts.routing.is_rebuilding() {
                MemberCondition::Rebuilding
            } else {
                MemberCondition::Intact
            };
            return Ok((condition, None));
        }

        // The member must be reachable, and at the same epoch as we are.
        match self.call(node, PeerRequest::Topology).await {
            Ok(PeerReply::Topology { topology: Some(theirs) }) if theirs.epoch > ring.epoch() => {
                let epoch = theirs.epoch;
                self.adopt(theirs).await;
                return Err(format!("it has a newer topology (epoch {epoch})"));
            }
            Ok(PeerReply::Topology { topology: Some(theirs) }) if theirs.epoch < ring.epoch() => {
                self.publish(std::iter::once(node)).await;
                return Err(format!("it has an older topology (epoch {})", theirs.epoch));
            }
            Ok(PeerReply::Topology { topology: Some(_) }) => {}
            Ok(_) => return Err("it is starting".to_owned()),
            Err(PeerError::Overloaded | PeerError::Refused(_) | PeerError::Protocol(_)) => {
                return Err("it is running, but rejected the request".to_owned());
            }
            Err(error) => return self.classify_unreachable(member, &error),
        }

        // A member that is rebuilding refuses to report its catch-up progress.
        match self.call(node, PeerRequest::CatchUp { epoch: ring.epoch() }).await {
            Ok(PeerReply::CaughtUp(_)) => Ok((MemberCondition::Intact, None)),
            Err(PeerError::Refused(reason)) => Ok((MemberCondition::Rebuilding, Some(reason))),
            Ok(_) => Err("its topology is changing".to_owned()),
            Err(error) => Err(error.to_string()),
        }
    }

    /// Decides whether a member that did not reply can be declared lost.
    fn classify_unreachable(&self, member: &Member, error: &PeerError) -> ProbeResult {
        if let Some(entry) = self.parts.directory.get(member.node)
            && entry.instance == member.instance
            && entry.liveness != Liveness::Down
        {
            return Err(format!("{error}, but gossip reports it as {}", entry.liveness.as_str()));
        }

        let downtime = self.downtime(member.instance);
        if downtime < DEAD_MEMBER_TIMEOUT {
            return Err(format!(
                "{error}; it has been down for {} s, and a member is considered lost after {} s",
                downtime.as_secs(),
                DEAD_MEMBER_TIMEOUT.as_secs()
            ));
        }
        Ok((MemberCondition::Lost, Some(error.to_string())))
    }

    /// Removes the lost instances from the topology, so that the survivors can continue.
    ///
    /// # Errors
    /// See [`RecoveryFailure`].
    pub(crate) async fn recover(
        &self,
        epoch: Epoch,
        given_up: &BTreeSet<InstanceId>,
    ) -> Result<Arc<Topology>, RecoveryFailure> {
        let _guard = self.proposal_lock.lock().await;
        let ring = self.parts.routing.ring().ok_or(RecoveryFailure::NotReady)?;
        if ring.epoch() != epoch {
            return Err(RecoveryFailure::Epoch(ring.epoch()));
        }

        let probes = self.probe_members(&ring).await;
        let conditions = check_recovery_needed(ring.topology(), &probes)?;
        let names = check_lost_members(&probes, given_up)?;

        let mut next =
            recovery::recovered_topology(ring.topology(), &conditions, self.parts.clock.wall_ms());
        next.record_loss(
            recovery::slots_with_losses(ring.topology(), &conditions),
            self.time_of_loss(),
        );
        next.check().map_err(|error| RecoveryFailure::Unsound(error.to_string()))?;
        let next = Arc::new(next);

        let NodeParts { routing, store, peers, .. } = &self.parts;
        if !routing.adopt_if_at_epoch(epoch, &**store, &**peers, Arc::clone(&next)).await? {
            return Err(RecoveryFailure::Epoch(self.parts.routing.epoch()));
        }

        tracing::warn!(
            epoch = %next.epoch,
            given_up = %names,
            "{} recovered the cluster at a client's request",
            self.parts.me
        );
        let text = format!("recovered the cluster in epoch {} by removing {names}", next.epoch);
        self.parts.events.record(self.parts.me, EventKind::Topology, text);
        self.publish(next.members.iter().map(|m| m.node)).await;
        Ok(next)
    }

    /// Probes all members, which takes up to two seconds, and returns what a recovery would do.
    /// Returns `None` if this node has no topology yet.
    pub(crate) async fn preview_recovery(&self) -> Option<RecoveryView> {
        let ring = self.parts.routing.ring()?;
        let topology = ring.topology();
        let members = self.probe_members(&ring).await;
        let known_conditions = members
            .iter()
            .filter_map(|probe| Some((probe.member.node, probe.condition?)))
            .collect();

        Some(RecoveryView {
            asked: self.parts.me,
            epoch: ring.epoch(),
            refused: check_recovery_needed(topology, &members)
                .err()
                .map(|reason| reason.to_string()),
            losses: recovery::assess_losses(topology, &known_conditions),
            members,
        })
    }
}

#[cfg(test)]
mod tests;
