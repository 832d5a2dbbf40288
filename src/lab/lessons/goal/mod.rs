//! Checks whether a challenge is solved. The checks look only at the timeline, so any solution
//! counts, whether it came from the terminal, the console or a program.

use a3_timeline::{Anomaly, EventKind, TimelineEvent};
use clap::ValueEnum;

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum GoalCheck {
    NonMonotonicRead,
    LostWrite,
    StaleQuorumRead,
}

pub(crate) struct GoalVerdict {
    pub(crate) is_solved: bool,
    /// Explains how the goal was reached, or what is still missing.
    pub(crate) text: String,
}

impl GoalCheck {
    pub(super) fn evaluate(self, events: &[TimelineEvent]) -> GoalVerdict {
        let events_with =
            |anomaly| events.iter().filter(move |event| event.anomaly == Some(anomaly));
        let proof = match self {
            Self::NonMonotonicRead => non_monotonic_read(events),
            Self::LostWrite => events_with(Anomaly::LostWrite).find_map(|write| write.note.clone()),
            Self::StaleQuorumRead => events_with(Anomaly::StaleRead)
                .filter(|read| read.level.as_deref() == Some("quorum"))
                .find_map(|read| Some(format!("{}, although {}", read.text, read.note.as_ref()?))),
        };

        if let Some(proof) = proof {
            return GoalVerdict { is_solved: true, text: format!("Solved: {proof}.") };
        }

        let missing = match self {
            Self::LostWrite => "every acknowledged write is newer than those that preceded it",
            _ if events_with(Anomaly::StaleRead).count() == 0 => {
                "no read has returned a stale value"
            }
            Self::NonMonotonicRead => {
                "a read was stale, but no earlier read had returned a newer version"
            }
            Self::StaleQuorumRead => "a read was stale, but not at `quorum`",
        };
        GoalVerdict { is_solved: false, text: format!("Not yet: {missing}.") }
    }
}

/// Finds and describes a read that returned an older version than an earlier, non-overlapping read.
fn non_monotonic_read(events: &[TimelineEvent]) -> Option<String> {
    // Each read that saw a newer version than all earlier reads, with the index of its response.
    let mut newest: Vec<(usize, &TimelineEvent)> = Vec::new();
    for (response_index, read) in events.iter().enumerate() {
        let Some(request_index) = read.follows else { continue };
        let has_result = read.kind == EventKind::Response && matches!(read.status, Some(200 | 404));
        let is_get =
            events.get(request_index).is_some_and(|request| request.label.starts_with("GET"));
        if !has_result || !is_get {
            continue;
        }

        if let Some((_, first)) = newest.iter().rfind(|(index, _)| *index < request_index)
            && first.rank > read.rank
            // Two "not found" results look the same to a client, whatever their versions.
            && (first.status, read.status) != (Some(404), Some(404))
        {
            return Some(format!("first {}, and then {}", first.text, read.text));
        }

        if newest.last().is_none_or(|(_, previous)| previous.rank < read.rank) {
            newest.push((response_index, read));
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overlapping_or_failed_reads_do_not_go_back_in_time() {
        let get = || TimelineEvent {
            kind: EventKind::Request,
            label: "GET".into(),
            ..TimelineEvent::default()
        };
        let response = |request, status, rank| TimelineEvent {
            kind: EventKind::Response,
            follows: Some(request),
            status: Some(status),
            rank,
            ..TimelineEvent::default()
        };
        let new = || response(0, 200, Some(2));

        assert!(non_monotonic_read(&[get(), new(), get(), response(2, 200, Some(1))]).is_some());
        assert!(non_monotonic_read(&[get(), get(), new(), response(1, 200, Some(1))]).is_none());
        assert!(non_monotonic_read(&[get(), new(), get(), response(2, 503, None)]).is_none());
    }
}
