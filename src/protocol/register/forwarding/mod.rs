//! Chooses the node that proposes an operation, and decides what to tell the client if that node
//! falls silent.
//!
//! Suppose that n3 forwards an increment to n1, and gets no reply. n1 may have applied it, or may
//! still do so. If the request has an `Idempotency-Key`, n3 can ask n2, because the replicas store
//! the result under that key and apply it only once. Otherwise, the outcome is unknown.
//!
//! Invariants:
//! - Once an attempt may have been executed, only a stored result is definite.
//! - An operation without an `Idempotency-Key` is executed by at most one node.
//! - No node is asked twice, and the second lost attempt ends the operation.

#[cfg(test)]
mod tests;

use std::time::Duration;

use a3_types::{NodeNum, PeerError, ReplyError, Verdict};
use smallvec::SmallVec;

/// With no more time than this, another proposer could not answer. A hopeless attempt would only
/// turn a definite failure into an unknown outcome.
const ATTEMPT_TIME_MIN: Duration = Duration::from_millis(100);

/// Where to send the operation next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Attempt {
    Local,
    Forward {
        to: NodeNum,
        /// Whether to stop waiting if the node hangs, because another one could take over.
        may_abandon: bool,
    },
}

/// What became of a forwarded operation.
#[derive(Clone, Debug, PartialEq)]
pub enum ForwardResult {
    Verdict(Verdict),
    /// The proposal did not arrive or was rejected. Another node may propose it.
    NotExecuted,
    /// The proposal may have been executed.
    OutcomeUnknown(PeerError),
}

/// The attempts of one operation.
#[derive(Clone, Debug)]
pub struct ForwardingMachine {
    me: NodeNum,
    quorum_size: usize,
    /// Whether a second proposer may get the operation although the first may have executed it.
    may_retry: bool,
    tried: SmallVec<[NodeNum; 4]>,
    lost_proposer: Option<NodeNum>,
    /// The last attempt that got no reply. It may still take effect.
    lost_attempt: Option<(NodeNum, PeerError)>,
}

impl ForwardingMachine {
    pub fn new(me: NodeNum, quorum_size: usize, may_retry: bool) -> Self {
        let tried = SmallVec::new();
        Self { me, quorum_size, may_retry, tried, lost_proposer: None, lost_attempt: None }
    }

    /// Avoids a node that the caller has already waited for in vain. The caller remains responsible
    /// for anything that it has sent there.
    pub fn avoid(&mut self, lost_proposer: NodeNum) {
        self.tried.push(lost_proposer);
        self.lost_proposer = Some(lost_proposer);
    }

    /// Returns the node to leave out when the replicas are ranked for the next attempt.
    pub fn lost_proposer(&self) -> Option<NodeNum> {
        self.lost_proposer
    }

    /// Picks the best of the ranked `proposers` that has not been tried. If there is none, this
    /// node proposes, even if it is not a replica.
    pub fn next_attempt(&mut self, proposers: &[NodeNum]) -> Attempt {
        match proposers.iter().find(|node| !self.tried.contains(node)) {
            Some(&to) if to != self.me => {
                self.tried.push(to);
                Attempt::Forward { to, may_abandon: self.may_survive_a_loss() }
            }
            _ => Attempt::Local,
        }
    }

    /// Returns the verdict for the client, or `None` if the driver should make another attempt.
    pub fn on_forward_result(
        &mut self,
        from: NodeNum,
        result: ForwardResult,
        time_left: Duration,
        is_reachable: impl Fn(NodeNum) -> bool,
    ) -> Option<Verdict> {
        match result {
            ForwardResult::NotExecuted => None,
            ForwardResult::Verdict(verdict) => {
                let may_skip = self.may_retry && time_left > ATTEMPT_TIME_MIN;
                if may_skip && is_proposer_cut_off(&verdict, is_reachable) {
                    return None;
                }
                Some(self.conclude(verdict))
            }
            ForwardResult::OutcomeUnknown(error) => {
                let may_go_on = self.may_survive_a_loss() && !time_left.is_zero();
                self.lost_proposer = Some(from);
                self.lost_attempt = Some((from, error));
                (!may_go_on).then(|| self.unknown())
            }
        }
    }

    /// Returns the result for the client after this node has proposed.
    ///
    /// # Errors
    /// Passes on this node's refusal to propose, unless an earlier attempt may have been executed.
    pub fn on_local_result<E>(&self, result: Result<Verdict, E>) -> Result<Verdict, E> {
        match result {
            Ok(verdict) => Ok(self.conclude(verdict)),
            Err(_) if self.lost_attempt.is_some() => Ok(self.unknown()),
            Err(refusal) => Err(refusal),
        }
    }

    /// Returns the verdict if no more attempts are made.
    pub fn give_up(&self) -> Verdict {
        let required = self.quorum_size;
        self.conclude(Verdict::Unavailable { required, acked: Vec::new(), failed: Vec::new() })
    }

    fn may_survive_a_loss(&self) -> bool {
        self.may_retry && self.lost_attempt.is_none()
    }

    fn conclude(&self, verdict: Verdict) -> Verdict {
        if self.lost_attempt.is_none() || is_stored_for_retries(&verdict) {
            verdict
        } else {
            self.unknown()
        }
    }

    fn unknown(&self) -> Verdict {
        let lost = self.lost_attempt.clone().map(|(node, error)| (node, ReplyError::Peer(error)));
        let failed = Vec::from_iter(lost);
        Verdict::Unknown { required: self.quorum_size, acked: Vec::new(), failed }
    }
}

/// Whether this verdict is stored under the `Idempotency-Key`, so that every retry gets the same
/// one.
pub fn is_stored_for_retries(verdict: &Verdict) -> bool {
    matches!(
        verdict,
        Verdict::Applied { .. }
            | Verdict::ConditionFailed { .. }
            | Verdict::FailedBefore { .. }
            | Verdict::Unfit { .. }
    )
}

/// Whether a proposer wrote nothing because it cannot reach a replica that we can. After a
/// partition, a node may receive requests before its own connections are back.
fn is_proposer_cut_off(verdict: &Verdict, is_reachable: impl Fn(NodeNum) -> bool) -> bool {
    let Verdict::Unavailable { failed, .. } = verdict else { return false };
    failed.iter().any(|(node, error)| {
        *error == ReplyError::Peer(PeerError::Unreachable) && is_reachable(*node)
    })
}
