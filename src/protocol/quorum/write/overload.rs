//! Retrying a write at the home replicas that were overloaded.

use a3_types::NodeNum;
use smallvec::SmallVec;

use super::{WriteMachine, WriteState, WriteToSend};
use crate::quorum::replies::Reply;

impl WriteMachine {
    /// Whether the write has failed only because home replicas were overloaded.
    pub fn failed_only_from_overload(&self) -> bool {
        let mut retry = self.clone();
        !retry.retry_overloaded().is_empty() && retry.state() != WriteState::Failed
    }

    /// Resends the write to the home replicas that were overloaded. They have not stored anything,
    /// so the round continues, and all other replies still count.
    pub fn retry_overloaded(&mut self) -> SmallVec<[WriteToSend; 4]> {
        let overloaded = self.home_replies.iter().filter(|(_, reply)| reply.is_overloaded());
        let nodes: SmallVec<[NodeNum; 4]> = overloaded.map(|(node, _)| node).collect();
        for &node in &nodes {
            self.home_replies.set(node, Reply::Overdue);
        }
        nodes.into_iter().map(|to| WriteToSend::Write { to }).collect()
    }
}
