//! Connects the observations that belong together: a request and its response, and the departure,
//! arrival and reply of a message. Observations are identified by their index.

use std::collections::BTreeMap;

use a3_types::{NodeNum, Version};

use crate::Cause;
use crate::observation::{
    ClientRequest, MessageLoss, Moment, Observation, Reaction, SubjectId, TimedObservation,
};

#[derive(Default)]
pub(super) struct CausalLinks {
    /// Maps an observation to the `Request`, `Sent` or `Fault` observation that led to it.
    pub(super) origin: BTreeMap<usize, usize>,
    /// Maps each sent message to the observation that marks its arrival: the disk change that it
    /// caused or, if there was none, the receiver's `Handled` observation.
    pub(super) arrival: BTreeMap<usize, usize>,
    /// Maps each sent message to its reply, each request to its response, and each fault to its
    /// `Healed` observation.
    pub(super) completion: BTreeMap<usize, usize>,
}

impl CausalLinks {
    pub(super) fn from_observations(observations: &[TimedObservation<'_>]) -> Self {
        let mut links = Self::default();
        links.link_within_nodes(observations);
        links.link_across_nodes(observations);
        links
    }

    fn link_within_nodes(&mut self, observations: &[TimedObservation<'_>]) {
        let mut by_id: BTreeMap<(NodeNum, Moment), usize> = BTreeMap::new();
        for (index, entry) in observations.iter().enumerate() {
            match entry.observation {
                Observation::Request(_) | Observation::Sent { .. } | Observation::Fault { .. } => {
                    by_id.insert((entry.node, entry.at), index);
                }
                Observation::IdempotencyKey { request, .. } => {
                    if let Some(origin) = by_id.get(&(entry.node, request)) {
                        self.origin.insert(index, *origin);
                    }
                }
                Observation::Response { request: id, .. }
                | Observation::Replied { sent: id, .. }
                | Observation::Healed { fault: id, .. } => {
                    if let Some(origin) = by_id.remove(&(entry.node, id)) {
                        self.origin.insert(index, origin);
                        self.completion.insert(origin, index);
                    }
                }
                _ => {}
            }
        }
    }

    /// Links each message to its arrival. Messages carry no trace ID, so they are matched by
    /// sender, receiver and contents.
    fn link_across_nodes(&mut self, observations: &[TimedObservation<'_>]) {
        let mut in_flight: BTreeMap<_, Vec<usize>> = BTreeMap::new();
        let mut changes = BTreeMap::new();

        for (index, TimedObservation { node, observation, .. }) in observations.iter().enumerate() {
            match *observation {
                Observation::Sent { to, subject, .. }
                    if self.message_outcome(observations, index)
                        != Some(Err(MessageLoss::NotSent)) =>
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
                    let change = match reply {
                        Reaction::Done => changes.remove(&(*node, subject)),
                        _ => None,
                    };

                    let candidates = in_flight.entry((from, *node, subject)).or_default();
                    if let Some(position) = self.best_match(observations, candidates, index, reply)
                    {
                        let sent = candidates.remove(position);
                        let arrival = change.filter(|change| *change > sent).unwrap_or(index);
                        self.origin.insert(arrival, sent);
                        self.arrival.insert(sent, arrival);
                    }
                }
                _ => {}
            }
        }
    }

    /// Decides which of several identical messages was handled at `index`, and returns its position
    /// in `candidates`. Prefers a message whose sender later received `reply`, and falls back to
    /// the most recent message that was never answered.
    fn best_match(
        &self,
        observations: &[TimedObservation<'_>],
        candidates: &[usize],
        index: usize,
        reply: Reaction<'_>,
    ) -> Option<usize> {
        let got_this_reply = |sent: &usize| {
            self.message_outcome(observations, *sent) == Some(Ok(reply))
                && self.completion[sent] > index
        };
        let got_no_reply =
            |sent: &usize| !matches!(self.message_outcome(observations, *sent), Some(Ok(_)));

        candidates
            .iter()
            .position(got_this_reply)
            .or_else(|| candidates.iter().rposition(got_no_reply))
    }

    /// Returns the request that a response answers, along with its index.
    pub(super) fn request_of<'a>(
        &self,
        observations: &[TimedObservation<'a>],
        response: usize,
    ) -> Option<(usize, ClientRequest<'a>)> {
        let index = *self.origin.get(&response)?;
        match observations[index].observation {
            Observation::Request(request) => Some((index, request)),
            _ => None,
        }
    }

    /// Returns the version that a request read or wrote, if it succeeded.
    pub(super) fn resulting_version(
        &self,
        observations: &[TimedObservation<'_>],
        request: usize,
    ) -> Option<Version> {
        match observations[*self.completion.get(&request)?].observation {
            Observation::Response { response, .. } if response.problem.is_none() => {
                response.version
            }
            _ => None,
        }
    }

    /// Returns the outcome of a message as its sender saw it.
    pub(super) fn message_outcome<'a>(
        &self,
        observations: &[TimedObservation<'a>],
        sent: usize,
    ) -> Option<Result<Reaction<'a>, MessageLoss>> {
        match observations[*self.completion.get(&sent)?].observation {
            Observation::Replied { result, .. } => Some(result),
            _ => None,
        }
    }
}
