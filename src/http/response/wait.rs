//! Explains how long a failed request waited, and why it did not wait longer.

use std::collections::BTreeSet;

use a3_node::Node;
use a3_node::kv::request::Failure;
use a3_protocol::peers::patience::{Silence, Timeout, describe_silence};
use a3_types::NodeNum;
use a3_types::units::format_duration;

/// Advice for a request that ran out of time although no replica has failed.
pub(super) const TIMEOUT_ADVICE: &str = "If the nodes are slow, give this request a \
    longer ?timeout= (--timeout in the CLI). Without one, the nodes' REQUEST_TIMEOUT applies";

/// The wait of a request that has just failed.
#[derive(Clone, Debug)]
pub(in crate::http) struct Wait {
    pub(super) timeout: Timeout,
    /// The nodes that still owed a reply, provided that all of them are silent.
    pub(super) silent_nodes: Vec<(NodeNum, Silence)>,
}

impl Wait {
    pub(in crate::http) fn before(failure: &Failure, timeout: Timeout, node: &Node) -> Self {
        let late_replies = failure.failed.iter().filter(|(_, error)| error.is_late());
        let late_nodes: BTreeSet<NodeNum> = late_replies.map(|(late, _)| *late).collect();
        let silent_nodes = node.silent_among(late_nodes.iter().copied());

        if silent_nodes.len() == late_nodes.len() {
            Self { timeout, silent_nodes }
        } else {
            timeout.into()
        }
    }

    /// Says which timeout applied, and how to get a longer one.
    pub(in crate::http) fn advice(&self) -> String {
        let Timeout { duration, patience } = self.timeout;
        let advice = format!("{TIMEOUT_ADVICE}. The timeout was {}", format_duration(duration));

        if patience.is_zero() {
            advice
        } else if self.silent_nodes.is_empty() {
            format!("{advice}, plus up to {} for nodes that are alive", format_duration(patience))
        } else {
            let cause = describe_silence(&self.silent_nodes);
            format!("{advice}. The request gave up without further waiting because {cause}")
        }
    }
}

impl From<Timeout> for Wait {
    fn from(timeout: Timeout) -> Self {
        Self { timeout, silent_nodes: Vec::new() }
    }
}
