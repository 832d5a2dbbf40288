//! The first round of a linearizable write. It reads the key's version from a majority of the home
//! replicas, so that the write can be given a higher version than any of them has.
//!
//! Source: Attiya, Bar-Noy, Dolev, "Sharing Memory Robustly in Message-Passing Systems" (JACM
//! 1995), in its multi-writer variant.

use std::sync::Arc;

use a3_ports::{ReadPart, ReplicaReply, ReplicaRequest};
use a3_protocol::quorum::{QuorumState, Replies, Reply};
use a3_protocol::topology::ring::Ring;
use a3_types::{Floor, RecordSummary, Topology, Version};

use super::Coordinator;
use crate::kv::request::{Failure, FailureKind, Put};

/// The state of a key before a write.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct PriorVersions {
    /// The greatest version that any replica has stored or purged.
    pub(super) newest_version: Version,
    /// Whether a replica had a live value.
    pub(super) has_live_value: bool,
}

type PriorVersion = (Option<RecordSummary>, Floor);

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
    /// Fails if fewer than a majority of some write set replied. Nothing was written.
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
        let mut replies = Replies::<PriorVersion>::new(Arc::clone(placement));
        let to = replies.start(&self.reachability());
        let request =
            ReplicaRequest::Read { key: put.key.clone(), part: ReadPart::Version, hints: false };
        self.trace_majority_round("read", placement, &to);
        let mut round = self.broadcast(&to, ring.epoch(), &request, put.deadline);

        let failure = |replies: &Replies<PriorVersion>, kind| {
            let (acked, failed) = replies.received_and_failed();
            Failure::with_replies(kind, put.level, placement, acked, failed).not_applied()
        };
        loop {
            match replies.state() {
                QuorumState::Met => return Ok(PriorReadOutcome::Found(merge_replies(&replies))),
                QuorumState::Failed => return Err(failure(&replies, FailureKind::Unavailable)),
                QuorumState::Waiting => {}
            }

            let Some((from, result)) = round.next_reply().await else {
                return Err(failure(&replies, FailureKind::TimedOut));
            };
            round.trace_quorum_vote(from, &result, placement);
            let reply = match result {
                Ok(ReplicaReply::WrongEpoch { topology }) => {
                    return Ok(PriorReadOutcome::NewerTopology(topology));
                }
                Ok(ReplicaReply::Version { seen, floor }) => Reply::Given((seen, floor)),
                other => Reply::from_failure(&other),
            };
            replies.on_reply(from, reply);
        }
    }
}

fn merge_replies(replies: &Replies<PriorVersion>) -> PriorVersions {
    let mut prior = PriorVersions::default();
    for (_, (summary, floor)) in replies.received() {
        prior.newest_version = prior.newest_version.max(floor.version);
        if let Some(summary) = summary {
            prior.newest_version = prior.newest_version.max(summary.version);
            prior.has_live_value |= summary.live;
        }
    }
    prior
}
