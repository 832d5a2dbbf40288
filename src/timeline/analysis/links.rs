//! Connects the observations that belong together: a request and its response, and the departure,
//! arrival and reply of a message. Observations are identified by their index.

use std::collections::BTreeMap;

use a3_types::NodeNum;

use crate::Cause;
use crate::observation::{Loss, Moment, Observation, Observed, Reaction, SubjectId};

#[derive(Default)]
pub(super) struct CausalLinks {
    /// The `Request`, `Sent` or `Fault` that an observation belongs to.
    pub(super) origin: BTreeMap<usize, usize>,
    /// The arrival of a `Sent`: the change on disk that it caused, or else its `Handled`.
    pub(super) arrival: BTreeMap<usize, usize>,
    /// The `Answered` of a `Sent`.
    answer: BTreeMap<usize, usize>,
}

impl CausalLinks {
    pub(super) fn of(all: &[Observed<'_>]) -> Self {
        let mut links = Self::default();
        links.link_within_nodes(all);
        links.link_across_nodes(all);
        links
    }

    fn link_within_nodes(&mut self, all: &[Observed<'_>]) {
        let mut by_id: BTreeMap<(NodeNum, Moment), usize> = BTreeMap::new();
        for (index, one) in all.iter().enumerate() {
            match one.what {
                Observation::Request(_) | Observation::Sent { .. } | Observation::Fault { .. } => {
                    by_id.insert((one.node, one.at), index);
                }
                Observation::Response { request: id, .. }
                | Observation::Answered { sent: id, .. }
                | Observation::Healed { fault: id, .. } => {
                    if let Some(origin) = by_id.remove(&(one.node, id)) {
                        self.origin.insert(index, origin);
                        self.answer.insert(origin, index);
                    }
                }
                _ => {}
            }
        }
    }

    /// Messages carry no id for the recording, so they are matched by their ends and contents.
    fn link_across_nodes(&mut self, all: &[Observed<'_>]) {
        let mut in_flight: BTreeMap<_, Vec<usize>> = BTreeMap::new();
        let mut changes = BTreeMap::new();
        for (index, Observed { node, what, .. }) in all.iter().enumerate() {
            match *what {
                Observation::Sent { to, subject, .. }
                    if self.result(all, index) != Some(Err(Loss::NotSent)) =>
                {
                    in_flight.entry((*node, to, subject.id)).or_default().push(index);
                }
                Observation::Row { copy: Some(copy), cause: Cause::Unknown } => {
                    changes.insert((*node, SubjectId::Write(copy.version)), index);
                }
                Observation::Hint { target, copy: Some(copy), .. } => {
                    changes.insert((*node, SubjectId::Hint(target, copy.version)), index);
                }
                Observation::Handled { from, subject, reply } => {
                    let change =
                        (reply == Reaction::Done).then(|| changes.remove(&(*node, subject)));
                    let candidates = in_flight.entry((from, *node, subject)).or_default();
                    // Among equal messages, prefer the one that later got this very reply.
                    let got_reply = |sent: &usize| {
                        self.result(all, *sent) == Some(Ok(reply)) && self.answer[sent] > index
                    };
                    let got_none = |sent: &usize| !matches!(self.result(all, *sent), Some(Ok(_)));
                    let found = candidates.iter().position(got_reply);
                    if let Some(found) = found.or_else(|| candidates.iter().rposition(got_none)) {
                        let sent = candidates.remove(found);
                        let arrival =
                            change.flatten().filter(|change| *change > sent).unwrap_or(index);
                        self.origin.insert(arrival, sent);
                        self.arrival.insert(sent, arrival);
                    }
                }
                _ => {}
            }
        }
    }

    /// Returns what the sender of a message learned about it.
    pub(super) fn result<'a>(
        &self,
        all: &[Observed<'a>],
        sent: usize,
    ) -> Option<Result<Reaction<'a>, Loss>> {
        match all[*self.answer.get(&sent)?].what {
            Observation::Answered { result, .. } => Some(result),
            _ => None,
        }
    }
}
