//! The first round of a linearizable write. It reads the key's version from a majority of the home
//! replicas, so that the write can be given a higher version than any of them has. A retry begins
//! with the same round, to look for its earlier attempts.
//!
//! Source: Attiya, Bar-Noy, Dolev, "Sharing Memory Robustly in Message-Passing Systems" (JACM
//! 1995), in its multi-writer variant.

use std::sync::Arc;

use a3_ports::{ReadPart, ReplicaReply, ReplicaRequest};
use a3_protocol::quorum::QuorumState;
use a3_protocol::quorum::prior::{PriorReadMachine, PriorVersions};
use a3_protocol::topology::ring::Ring;
use a3_types::{NewContent, Topology};

use super::{Coordinator, RequestEvent};
use crate::kv::request::{Failure, FailureKind, Put};

enum PriorReadOutcome {
    Found(PriorVersions),
    /// A replica replied with a newer topology.
    NewerTopology(Arc<Topology>),
}

impl Coordinator {
    /// Reads the key's versions from its home replicas. If a replica reports a newer topology, the
    /// read starts over, so the ring that was finally used is returned as well.
    ///
    /// # Errors
    /// Fails if too few replicas of some write set replied. Nothing was written.
    pub(super) async fn read_prior_versions(
        &self,
        mut ring: Arc<Ring>,
        put: &Put,
    ) -> Result<(Arc<Ring>, PriorVersions), Failure> {
        let mut permit = None;
        loop {
            let end = self.read_versions_once(&ring, put).await;
            if end.as_ref().is_err_and(|failure| failure.is_overloaded(0))
                && self.backpressure.wait_to_retry(&mut permit, put.deadline.at).await
            {
                continue;
            }

            match end? {
                PriorReadOutcome::Found(prior) => return Ok((ring, prior)),
                PriorReadOutcome::NewerTopology(topology) => {
                    ring = self
                        .parts
                        .adopt_topology(topology, put.level, put.deadline)
                        .await
                        .map_err(Failure::not_applied)?
                }
            }
        }
    }

    async fn read_versions_once(
        &self,
        ring: &Ring,
        put: &Put,
    ) -> Result<PriorReadOutcome, Failure> {
        let placement = ring.placement(ring.token(&put.key).slot());
        let mut machine = PriorReadMachine::new(Arc::clone(placement), put.level);
        let to = machine.start(&self.reachability());
        let request =
            ReplicaRequest::Read { key: put.key.clone(), part: part_to_read(put), hints: false };
        self.trace_majority_round("read", placement, &to);
        let mut round = self.broadcast(&to, ring.epoch(), &request, put.deadline);

        let failure = |machine: &PriorReadMachine, kind| {
            let (acked, failed) = machine.received_and_failed();
            Failure::with_replies(kind, put.level, placement, acked, failed).not_applied()
        };
        loop {
            match machine.state() {
                QuorumState::Met => return Ok(PriorReadOutcome::Found(machine.versions())),
                QuorumState::Failed => return Err(failure(&machine, FailureKind::Unavailable)),
                QuorumState::Waiting => {}
            }

            match round.next_event().await {
                RequestEvent::Reply(tag, result) => {
                    round.trace_quorum_vote(tag.replying_node(), &result, placement);
                    if let Ok(ReplicaReply::WrongEpoch { topology }) = result {
                        return Ok(PriorReadOutcome::NewerTopology(topology));
                    }
                    let now = self.parts.clock.median_time().earlier;
                    machine.on_reply(tag.replying_node(), &result, now);
                }
                RequestEvent::NodesTimedOut(timed_out) => machine.on_replica_timeout(&timed_out),
                RequestEvent::DeadlinePassed => {
                    return Err(failure(&machine, FailureKind::TimedOut));
                }
            }
        }
    }
}

/// A retry recognizes its attempts by their checksum. That covers the expiry time, which only the
/// whole record reveals.
fn part_to_read(put: &Put) -> ReadPart {
    match put.content {
        NewContent::Value { ttl: Some(_), .. } if put.first_attempt_ms.is_some() => {
            ReadPart::Record
        }
        _ => ReadPart::Version,
    }
}
