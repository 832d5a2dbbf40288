//! Finds the proposer of a key, and forwards operations to it.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use a3_ports::{Destination, PeerError, PeerReply, PeerRequest, ReadPart, ReplicaRequest, log};
use a3_protocol::topology::ring::{Placement, Ring};
use a3_types::limits::HUGE_VALUE_BYTES_MIN;
use a3_types::{Features, Level, NodeNum, OpId, Proposal, ReplyError, Verdict};
use tokio::time::{Instant, sleep, timeout};

use super::{ConditionalWrites, steps};
use crate::kv::request::Failure;
use crate::trace;

/// Limit of the time that is reserved for the proposer's reply to arrive. The reserve is a tenth of
/// the time until the client's deadline.
const REPLY_MARGIN_MAX: Duration = Duration::from_millis(100);
/// A proposer gets at least this long to answer a read. A second proposer would disturb a busy one.
const HUNG_AFTER: Duration = Duration::from_millis(250);

pub(super) enum ForwardResult {
    Verdict(Verdict),
    /// The proposal did not arrive or was rejected. Another node may propose it.
    NotDone,
    /// The proposal may have been executed.
    Lost(PeerError),
}

/// Whether the register has this result under the `Idempotency-Key`. It then holds for all attempts.
pub(super) fn is_recorded(verdict: &Verdict) -> bool {
    matches!(
        verdict,
        Verdict::Applied { .. }
            | Verdict::ConditionFailed { .. }
            | Verdict::FailedBefore { .. }
            | Verdict::Unfit { .. }
    )
}

/// Whether a second proposer may get a proposal that the first may have executed.
pub(super) fn may_retry(ring: &Ring, proposal: &Proposal) -> bool {
    // With fewer replicas, another proposer would wait for the same node.
    proposal.idempotency.is_some()
        && ring.topology().features >= Features::RESULTS_BY_TIME
        && ring.placement(ring.token(&proposal.key).slot()).home_replicas().len() > 2
}

/// Returns the time that a proposer gets, so that its reply arrives before the deadline.
pub(super) fn proposer_timeout_ms(deadline: Instant) -> u64 {
    let left = deadline.saturating_duration_since(Instant::now());
    let margin = (left / 10).min(REPLY_MARGIN_MAX);
    u64::try_from((left - margin).as_millis()).unwrap_or(u64::MAX)
}

impl ConditionalWrites {
    /// Returns the verdict of the key's proposer, and the replicas of the key.
    pub(super) async fn verdict(
        self: &Arc<Self>,
        mut proposal: Proposal,
        deadline: Instant,
    ) -> Result<(Verdict, Arc<Placement>), Failure> {
        let ring = self.ring_for(&proposal)?;
        let placement = Arc::clone(ring.placement(ring.token(&proposal.key).slot()));
        if proposal.edit.size() >= HUGE_VALUE_BYTES_MIN {
            // Only this node has set memory aside for the value.
            return Ok((self.propose(proposal, deadline).await?, placement));
        }
        let replicas = placement.home_replicas();
        let may_retry = may_retry(&ring, &proposal);
        let mut proposers = self.proposers(&replicas).into_iter();
        let mut lost = None;
        let result = loop {
            let Some(to) = proposers.next().filter(|to| *to != self.parts.me) else {
                break Some(self.propose(proposal, deadline).await);
            };
            match self.forward(to, &proposal, deadline, may_retry && lost.is_none()).await {
                ForwardResult::Verdict(verdict) => break Some(Ok(verdict)),
                ForwardResult::NotDone => {}
                ForwardResult::Lost(error) => {
                    let is_second = lost.replace((to, ReplyError::Peer(error))).is_some();
                    if is_second || !may_retry || Instant::now() >= deadline {
                        break None;
                    }
                    // Two proposers must not take each other's state for their own.
                    proposal.op = OpId(self.parts.entropy.uuid());
                }
            }
        };
        let verdict = match result {
            Some(result) if lost.is_none() || result.as_ref().is_ok_and(is_recorded) => result?,
            _ => {
                let required = Level::Linearizable.required(replicas.len());
                Verdict::Unknown { required, acked: Vec::new(), failed: Vec::from_iter(lost) }
            }
        };
        Ok((verdict, placement))
    }

    /// Returns the live home replicas in the order in which they should propose.
    pub(crate) fn proposers(&self, replicas: &[NodeNum]) -> Vec<NodeNum> {
        let mut live = replicas.to_vec();
        live.retain(|node| self.parts.health.is_reachable(*node));
        self.parts.health.view().order_for_proposals(&mut live, replicas.len());
        if self.retired.load(Ordering::Relaxed) {
            live.retain(|node| *node != self.parts.me);
        }
        live
    }

    pub(super) async fn forward(
        &self,
        to: NodeNum,
        proposal: &Proposal,
        deadline: Instant,
        may_retry: bool,
    ) -> ForwardResult {
        self.metrics.forwarded.increment(1);
        let timeout_ms = proposer_timeout_ms(deadline);
        let recorded =
            trace::recorder().map(|recorder| (steps::forwarded(&recorder, to), recorder));
        let request = PeerRequest::Propose {
            proposal: Box::new(proposal.clone()),
            timeout_ms,
            trace: trace::current(),
            wants_steps: recorded.is_some(),
            followers: Vec::new(),
        };
        let mut call = self.parts.peers.call(Destination::Member(to), request, deadline);
        let reply = match timeout(self.parts.health.timeout(to), &mut call).await {
            Ok(reply) => reply,
            Err(_) => self.await_late(to, proposal, deadline, may_retry, call).await,
        };
        if let Some((sent_us, recorder)) = recorded {
            steps::returned(&recorder, to, sent_us, &reply);
        }
        match reply {
            Ok(PeerReply::Proposed { verdict, .. }) => ForwardResult::Verdict(*verdict),
            Ok(_) => {
                ForwardResult::Lost(PeerError::Protocol("sent a reply of the wrong kind".into()))
            }
            Err(error) if error.may_have_executed() => ForwardResult::Lost(error),
            Err(error) => {
                log::debug!(%to, %error, "a replica rejected a proposal");
                ForwardResult::NotDone
            }
        }
    }

    /// Waits for a slow proposer. A read shows whether the node is busy or hangs. If it hangs,
    /// later requests are forwarded to another node. So is this one, if it may be repeated.
    pub(super) async fn await_late(
        &self,
        to: NodeNum,
        proposal: &Proposal,
        deadline: Instant,
        may_retry: bool,
        mut call: impl Future<Output = Result<PeerReply, PeerError>> + Unpin,
    ) -> Result<PeerReply, PeerError> {
        trace::note("probe", "the proposer takes long, and a read shows whether it hangs");
        let probe = || async {
            if let Ok(ring) = self.parts.ring_for(Level::Linearizable) {
                let key = proposal.key.clone();
                let part = ReadPart::Version;
                let request = ReplicaRequest::Read { key, part, hints: false };
                self.coordinator.ask(&[to], ring.epoch(), &request, deadline).next().await;
            }
        };
        let patience = self.parts.health.timeout(to).max(HUNG_AFTER);
        loop {
            tokio::select! {
                biased;
                reply = &mut call => return reply,
                () = probe() => {}
                () = sleep(patience), if may_retry => return Err(PeerError::TimedOut),
            }
            if let Ok(reply) = timeout(patience, &mut call).await {
                return reply;
            }
        }
    }
}
