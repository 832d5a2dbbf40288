//! Sequences: consecutive conditional writes to one key in a batch, which must be decided in order.
//!
//! Run separately, each write would take several round trips. Instead, they reach the proposer in
//! one message and enter its queue together, so they share a ballot.
//!
//! Admission control counts a sequence as one operation. A busy proposer therefore takes only the
//! first write of a sequence. The remaining writes could fill its queue and force it to reject
//! requests that were already admitted.

use std::sync::Arc;

use a3_ports::{Destination, PeerError, PeerReply, PeerRequest};
use a3_protocol::register::forwarding::is_stored_for_retries;
use a3_protocol::topology::ring::Ring;
use a3_types::{Level, NodeNum, OpId, Proposal, ReplyError, Verdict};

use super::age::Timing;
use super::forward::may_retry;
use super::propose::{quorum_size, unknown_verdict};
use super::{ConditionalWrites, client_result, without_large_value};
use crate::kv::request::{ConditionalPut, Failure, Receipt};
use crate::shared::deadline::Deadline;
use crate::trace;

impl ConditionalWrites {
    /// Executes a prefix of `puts`, usually all of them, and returns their results. The remaining
    /// writes have had no effect, so the caller may run them individually.
    pub(crate) async fn put_sequence(
        self: &Arc<Self>,
        puts: &[ConditionalPut],
        deadline: Deadline,
    ) -> Vec<Result<Receipt, Failure>> {
        let started_at = self.coordinator.begin_operation();
        let proposals: Vec<_> = puts.iter().map(|put| self.new_proposal(put.clone())).collect();
        let Some(first) = puts.first() else { return Vec::new() };
        let Ok(ring) = self.parts.ring_for(Level::Linearizable) else { return Vec::new() };
        let placement = ring.placement(ring.token(&first.key).slot());

        let mut verdicts = match self.proposers(&placement.home_replicas()).first() {
            Some(&to) if to != self.parts.me => {
                self.forward_sequence(to, &ring, proposals, deadline).await
            }
            _ => self.propose_sequence(proposals, self.local_timing(deadline)).await,
        };

        // Drop the trailing `Unavailable` results. Those writes had no effect, so the caller can
        // retry them one by one, which lets them wait for an overloaded replica to recover.
        while let Some(Verdict::Unavailable { .. }) = verdicts.last() {
            verdicts.pop();
        }

        let mut results = Vec::with_capacity(verdicts.len());
        for (verdict, put) in verdicts.into_iter().zip(puts) {
            self.metrics.record_verdict(&verdict);
            let result = client_result(verdict, Arc::clone(placement));
            self.coordinator.record_write(
                put.edit.is_delete(),
                Level::Linearizable,
                started_at,
                result.as_ref(),
            );
            results.push(result);
        }
        results
    }

    /// Proposes several consecutive writes to one key, which another node forwarded together.
    pub(super) async fn serve_sequence(
        self: &Arc<Self>,
        first: Proposal,
        mut proposals: Vec<Proposal>,
        timing: Timing,
    ) -> Result<PeerReply, PeerError> {
        proposals.insert(0, first);
        let verdicts = self.propose_sequence(proposals, timing).await;
        let mut verdicts = verdicts.into_iter().map(without_large_value);

        let first = verdicts.next().ok_or_else(|| {
            PeerError::Refused("the node cannot act as proposer right now".into())
        })?;
        Ok(PeerReply::Proposed {
            verdict: Box::new(first),
            steps: Vec::new(),
            followers: verdicts.collect(),
        })
    }

    async fn forward_sequence(
        self: &Arc<Self>,
        to: NodeNum,
        ring: &Ring,
        proposals: Vec<Proposal>,
        deadline: Deadline,
    ) -> Vec<Verdict> {
        let Some((first, followers)) = proposals.split_first() else { return Vec::new() };
        self.metrics.forwarded_proposals.increment(proposals.len() as u64);
        let request = PeerRequest::Propose {
            proposal: Box::new(first.clone()),
            timeout: self.proposer_timeout(deadline),
            trace: trace::current_trace(),
            wants_steps: false,
            followers: followers.to_vec(),
        };

        let may_retry = proposals.iter().all(|proposal| may_retry(ring, proposal));
        let call = self.parts.peers.call(Destination::Member(to), request, deadline.end());
        let reply = self.await_proposer(to, first, deadline, may_retry, call).await;

        match reply {
            Ok(PeerReply::Proposed { verdict, followers, .. }) => {
                [vec![*verdict], followers].concat()
            }
            Err(error) if !error.may_have_executed() => Vec::new(),
            // Any of the writes may have been applied. Retry them to find out if that is safe, and
            // otherwise report their outcomes as unknown.
            other => {
                let unknown =
                    unknown_verdict(ring, &first.key, to, other.err().unwrap_or(PeerError::Lost));
                let mut verdicts = if may_retry {
                    self.retry_each(&proposals, to, deadline).await
                } else {
                    Vec::new()
                };
                verdicts.resize(proposals.len(), unknown);
                verdicts
            }
        }
    }

    /// Retries the proposals in order, and stops at the first one whose outcome remains unknown.
    async fn retry_each(
        self: &Arc<Self>,
        proposals: &[Proposal],
        lost_proposer: NodeNum,
        deadline: Deadline,
    ) -> Vec<Verdict> {
        let mut verdicts = Vec::new();
        for proposal in proposals {
            let retry = Proposal { op: OpId(self.parts.entropy.uuid()), ..proposal.clone() };
            match Box::pin(self.route_proposal(retry, Some(lost_proposer), deadline)).await {
                Ok((verdict, _)) if is_stored_for_retries(&verdict) => verdicts.push(verdict),
                _ => break,
            }
        }
        verdicts
    }

    async fn propose_sequence(
        self: &Arc<Self>,
        mut proposals: Vec<Proposal>,
        timing: Timing,
    ) -> Vec<Verdict> {
        let Some(key) = proposals.first().map(|first| first.key.clone()) else { return Vec::new() };
        let Ok(ring) = self.parts.ring_for(Level::Linearizable) else { return Vec::new() };
        let deadline = timing.deadline;
        if self.coordinator.check_clock(&ring, &key, Level::Linearizable, deadline).await.is_err() {
            return Vec::new();
        }

        let mut tickets = Vec::new();
        for proposal in &mut proposals {
            let Ok(ticket) = self.enqueue(proposal, &ring, timing) else { break };
            tickets.push(ticket);
            if self.queue.is_busy() {
                break;
            }
        }

        let mut verdicts = Vec::new();
        for mut ticket in tickets {
            verdicts.push(match self.wait_for_verdict(&mut ticket, &ring, &key, deadline).await {
                Ok(verdict) => verdict,
                Err(failure) => Verdict::Unavailable {
                    required: quorum_size(&ring, &key),
                    acked: Vec::new(),
                    failed: vec![(self.parts.me, ReplyError::Other(failure.kind.to_string()))],
                },
            });
        }
        verdicts
    }
}
