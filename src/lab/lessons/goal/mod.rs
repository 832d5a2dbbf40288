//! Checks whether a challenge is solved. The checks look only at the timeline, so any solution
//! counts, whether it came from the terminal, the console or a program.
//!
//! An anomaly counts only if a client could notice it, so it must involve two different values.

#[cfg(test)]
mod tests;

use a3_timeline::{Anomaly, EventKind, TimelineEvent};
use clap::ValueEnum;

use crate::toolkit::output::prose::Prose;

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum GoalCheck {
    NonMonotonicRead,
    LostWrite,
    StaleQuorumRead,
}

pub(crate) struct GoalVerdict {
    pub(crate) is_solved: bool,
    /// Explains how the goal was reached, or what is still missing.
    pub(crate) text: Prose,
}

impl GoalCheck {
    /// The requests up to `began_ms` belong to the lesson's steps, and later ones to the learner.
    pub(super) fn evaluate(self, events: &[TimelineEvent], began_ms: u64) -> GoalVerdict {
        let history = History::new(events, began_ms);
        let proof = match self {
            Self::NonMonotonicRead => history.non_monotonic_read(),
            Self::LostWrite => history.lost_write(),
            Self::StaleQuorumRead => history.stale_quorum_read(),
        };
        if let Some(proof) = proof {
            // The proof quotes the learner's values, which may look like markup.
            let text = Prose::literal(&format!("Solved: {proof}."));
            return GoalVerdict { is_solved: true, text };
        }

        let missing = match self {
            Self::NonMonotonicRead => history.missing_for_non_monotonic_read().to_owned(),
            Self::LostWrite => history.missing_for_lost_write(),
            Self::StaleQuorumRead => history.missing_for_stale_quorum_read().to_owned(),
        };
        GoalVerdict { is_solved: false, text: Prose::line(&format!("Not yet: {missing}.")) }
    }
}

/// A client's request that has received a response.
struct Operation<'a> {
    request_index: usize,
    response_index: usize,
    response: &'a TimelineEvent,
    is_read: bool,
    is_by_learner: bool,
}

impl Operation<'_> {
    fn has_succeeded(&self) -> bool {
        match self.response.status {
            Some(404) => self.is_read,
            Some(..300) => !self.response.failed,
            _ => false,
        }
    }

    /// Returns the value that was read or written, or `None` if the key has none.
    fn value(&self) -> Option<&str> {
        if self.response.status == Some(404) { None } else { self.response.value.as_deref() }
    }

    fn precedes(&self, other: &Self) -> bool {
        self.response_index < other.request_index
    }

    fn is_at_quorum(&self) -> bool {
        self.response.level.as_deref() == Some("quorum")
    }
}

/// The operations on a key, in the order of their responses.
struct History<'a> {
    events: &'a [TimelineEvent],
    operations: Vec<Operation<'a>>,
}

impl<'a> History<'a> {
    fn new(events: &'a [TimelineEvent], began_ms: u64) -> Self {
        let operation = |(response_index, response): (usize, &'a TimelineEvent)| {
            if response.kind != EventKind::Response {
                return None;
            }
            let request_index = response.follows?;
            let request = events.get(request_index)?;
            Some(Operation {
                request_index,
                response_index,
                response,
                is_read: request.label.starts_with("GET"),
                is_by_learner: request.at_ms > began_ms,
            })
        };
        Self { events, operations: events.iter().enumerate().filter_map(operation).collect() }
    }

    fn reads(&self) -> impl DoubleEndedIterator<Item = &Operation<'a>> {
        self.operations.iter().filter(|read| read.is_read && read.has_succeeded())
    }

    fn writes(&self) -> impl DoubleEndedIterator<Item = &Operation<'a>> {
        self.operations.iter().filter(|write| !write.is_read && write.has_succeeded())
    }

    fn with_anomaly(&self, anomaly: Anomaly) -> impl Iterator<Item = &Operation<'a>> {
        self.operations.iter().filter(move |operation| operation.response.anomaly == Some(anomaly))
    }

    /// Whether an operation's value differs from the newest one that was acknowledged before it.
    fn differs_from_newest_write(&self, operation: &Operation<'_>) -> bool {
        let earlier = self.writes().filter(|write| write.precedes(operation));
        let newest = earlier.max_by_key(|write| write.response.rank);
        newest.is_none_or(|write| write.value() != operation.value())
    }

    fn lost_write(&self) -> Option<String> {
        let mut lost = self.with_anomaly(Anomaly::LostWrite);
        lost.find(|write| self.differs_from_newest_write(write))?.response.note.clone()
    }

    fn stale_quorum_read(&self) -> Option<String> {
        let mut stale = self.with_anomaly(Anomaly::StaleRead);
        let read =
            stale.find(|read| read.is_at_quorum() && self.differs_from_newest_write(read))?;
        Some(format!("{}, although {}", read.response.text, read.response.note.as_ref()?))
    }

    /// Finds and describes a read that returned an older value than an earlier read.
    fn non_monotonic_read(&self) -> Option<String> {
        // Each read that saw a newer version than all earlier reads.
        let mut newest: Vec<&Operation<'_>> = Vec::new();
        for read in self.reads() {
            let rank = read.response.rank;
            let mut newer = newest.iter().rev().take_while(|first| first.response.rank > rank);
            if let Some(first) =
                newer.find(|first| first.precedes(read) && first.value() != read.value())
            {
                return Some(format!(
                    "first {}, and then {}",
                    first.response.text, read.response.text
                ));
            }

            if newest.last().is_none_or(|previous| previous.response.rank < rank) {
                newest.push(read);
            }
        }
        None
    }

    fn missing_for_lost_write(&self) -> String {
        let mut writes = self.writes().rev().filter(|write| write.is_by_learner);
        let second = match writes.next() {
            Some(second) if !self.has_last_write_failed() => second,
            _ => return self.missing_write().to_owned(),
        };

        let missing = match writes.next() {
            None => "one write was acknowledged, but the second is missing",
            Some(first) if first.value() == second.value() => {
                "the last two writes have the same value, so nobody could tell which one won"
            }
            Some(first) if !first.precedes(second) => {
                "the last two writes overlapped, but the first must finish before the second begins"
            }
            Some(_) if second.response.anomaly.is_some() => {
                "a write was lost, but the one that won has the same value"
            }
            Some(first) => return self.explain_why_second_won(first, second),
        };
        missing.to_owned()
    }

    fn explain_why_second_won(&self, first: &Operation<'_>, second: &Operation<'_>) -> String {
        let coordinator = &second.response.node;
        let has_seen_first = self.events[..second.request_index]
            .iter()
            .any(|event| event.node == *coordinator && event.rank == first.response.rank);

        let node = coordinator.as_deref().unwrap_or_default();
        let reason = if has_seen_first {
            format!("{node} had already seen your first write when it coordinated the second")
        } else {
            format!(
                "{node} had not seen your first write, but still gave the second a later timestamp"
            )
        };
        format!("every acknowledged write is newer than those that preceded it. {reason}")
    }

    fn missing_for_non_monotonic_read(&self) -> &'static str {
        self.missing_for_stale_read()
            .unwrap_or("a read was stale, but no earlier read had returned a newer value")
    }

    fn missing_for_stale_quorum_read(&self) -> &'static str {
        self.missing_for_stale_read().unwrap_or("a read was stale, but not at `quorum`")
    }

    /// Returns the first part of a stale read that is missing, or `None` if there has been one.
    fn missing_for_stale_read(&self) -> Option<&'static str> {
        if self.with_anomaly(Anomaly::StaleRead).any(|read| self.differs_from_newest_write(read)) {
            return None;
        }

        let write = self.writes().next_back();
        let Some(write) =
            write.filter(|write| write.is_by_learner && !self.has_last_write_failed())
        else {
            return Some(self.missing_write());
        };
        let mut later_reads =
            self.operations.iter().filter(|read| read.is_read && write.precedes(read));

        Some(match later_reads.next_back() {
            _ if self.writes().all(|other| other.value() == write.value()) => {
                "you wrote the same value that the key already had, so no read can look stale"
            }
            None => "a write was acknowledged, but no read has followed it",
            Some(read) if !read.has_succeeded() => "your last read failed, so it returned no value",
            Some(_) => "no read has returned a stale value",
        })
    }

    fn has_last_write_failed(&self) -> bool {
        let last = self.operations.iter().rfind(|write| !write.is_read && write.is_by_learner);
        last.is_some_and(|write| !write.has_succeeded())
    }

    fn missing_write(&self) -> &'static str {
        if self.has_last_write_failed() {
            "your last write was not acknowledged"
        } else {
            "you have not written the key"
        }
    }
}
