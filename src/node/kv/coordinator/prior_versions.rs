//! The first round of a linearizable write. It reads the versions of a majority of home replicas,
//! so that the new timestamp is above them.
//!
//! Source: Attiya, Bar-Noy, Dolev, "Sharing Memory Robustly in Message-Passing Systems" (JACM
//! 1995), with many writers.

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
    /// The greatest version of any row or purge floor.
    pub(super) newest: Version,
    /// Whether a replica had a live value.
    pub(super) live: bool,
}

type PriorVersion = (Option<RecordSummary>, Floor);

enum PriorReadEnd {
    Found(PriorVersions),
    /// A replica has this newer topology.
    Stale(Arc<Topology>),
}

impl Coordinator {
    /// Reads the versions of the home replicas, under the newest topology that any of them has.
    ///
    /// # Errors
    /// Some write set had no majority of replies. Nothing was written.
    pub(super) async fn read_prior_versions(
        &self,
        ring: Arc<Ring>,
        put: &Put,
    ) -> Result<(Arc<Ring>, PriorVersions), Failure> {
        let mut ring = ring;
        let mut permit = None;
        loop {
            let end = self.look_under(&ring, put).await;
            if end.as_ref().is_err_and(|failure| failure.is_overloaded(0))
                && self.backpressure.wait(&mut permit, put.deadline).await
            {
                continue;
            }
            match end? {
                PriorReadEnd::Found(before) => return Ok((ring, before)),
                PriorReadEnd::Stale(topology) => {
                    ring = self
                        .parts
                        .adopt_for(topology, put.level, put.deadline)
                        .await
                        .map_err(Failure::not_applied)?
                }
            }
        }
    }

    async fn look_under(&self, ring: &Ring, put: &Put) -> Result<PriorReadEnd, Failure> {
        let placement = ring.placement(ring.token(&put.key).slot());
        let mut replies = Replies::<PriorVersion>::new(Arc::clone(placement));
        let to = replies.start(&self.asking());
        let request =
            ReplicaRequest::Read { key: put.key.clone(), part: ReadPart::Version, hints: false };
        self.trace_majority("read", placement, &to);
        let mut round = self.ask(&to, ring.epoch(), &request, put.deadline);
        let failed = |replies: &Replies<PriorVersion>, kind| {
            let (acked, failed) = replies.given_and_failed();
            Failure::with_replies(kind, put.level, placement, acked, failed).not_applied()
        };
        loop {
            match replies.state() {
                QuorumState::Met => return Ok(PriorReadEnd::Found(newest(&replies))),
                QuorumState::Failed => return Err(failed(&replies, FailureKind::Unavailable)),
                QuorumState::Waiting => {}
            }
            let Some((from, result)) = round.next().await else {
                return Err(failed(&replies, FailureKind::TimedOut));
            };
            round.trace_count(from, &result, placement);
            let reply = match result {
                Ok(ReplicaReply::WrongEpoch { topology }) => {
                    return Ok(PriorReadEnd::Stale(topology));
                }
                Ok(ReplicaReply::Version { seen, floor }) => Reply::Given((seen, floor)),
                other => Reply::failed(&other),
            };
            replies.on_reply(from, reply);
        }
    }
}

fn newest(replies: &Replies<PriorVersion>) -> PriorVersions {
    replies.given().fold(PriorVersions::default(), |before, (_, (seen, floor))| {
        let newest = seen.map_or(floor.version, |s| s.version.max(floor.version));
        PriorVersions {
            newest: before.newest.max(newest),
            live: before.live || seen.is_some_and(|s| s.live),
        }
    })
}
