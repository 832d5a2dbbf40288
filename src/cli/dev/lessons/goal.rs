//! The hidden checks of challenges. They look only at the timeline, so any way to the goal counts,
//! whether it was typed, clicked or sent by a program.

use a3_timeline::{Anomaly, EventKind, TimelineEvent};
use clap::ValueEnum;

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(in crate::cli) enum GoalCheck {
    NonMonotonicRead,
    LostWrite,
    StaleQuorumRead,
}

pub(in crate::cli) struct GoalVerdict {
    pub(in crate::cli) is_solved: bool,
    /// The proof, or what is still missing.
    pub(in crate::cli) text: String,
}

impl GoalCheck {
    pub(super) fn named(name: &str) -> Result<Self, String> {
        Self::from_str(name, false).map_err(|_| {
            let known = Self::value_variants().iter().filter_map(Self::to_possible_value);
            let names = Vec::from_iter(known.map(|value| value.get_name().to_owned()));
            format!("there is no check {name:?}; use one of {}", names.join(", "))
        })
    }

    pub(super) fn judge(self, events: &[TimelineEvent]) -> GoalVerdict {
        let marked = |anomaly| events.iter().filter(move |event| event.anomaly == Some(anomaly));
        let proof = match self {
            Self::NonMonotonicRead => backward_read(events),
            Self::LostWrite => marked(Anomaly::LostWrite).find_map(|write| write.note.clone()),
            Self::StaleQuorumRead => marked(Anomaly::StaleRead)
                .filter(|read| read.level.as_deref() == Some("quorum"))
                .find_map(|read| Some(format!("{}, although {}", read.text, read.note.as_ref()?))),
        };
        let missing = match self {
            Self::LostWrite => "every acknowledged write is newer than those that preceded it",
            _ if marked(Anomaly::StaleRead).count() == 0 => "no read has returned a stale value",
            Self::NonMonotonicRead => {
                "a read was stale, but no earlier read had returned a newer version"
            }
            Self::StaleQuorumRead => "a read was stale, but not at `quorum`",
        };
        match proof {
            Some(proof) => GoalVerdict { is_solved: true, text: format!("Solved: {proof}.") },
            None => GoalVerdict { is_solved: false, text: format!("Not yet: {missing}.") },
        }
    }
}

/// Describes a read that returned an older version than one which had finished before it began.
fn backward_read(events: &[TimelineEvent]) -> Option<String> {
    // Each read that was newer than all before it, with the position of its response.
    let mut newest: Vec<(usize, &TimelineEvent)> = Vec::new();
    for (ended, read) in events.iter().enumerate() {
        let has_result = read.kind == EventKind::Response && matches!(read.status, Some(200 | 404));
        let is_get = |at: &usize| events.get(*at).is_some_and(|sent| sent.label.starts_with("GET"));
        let Some(began) = read.follows.filter(|at| has_result && is_get(at)) else { continue };
        if let Some((_, first)) = newest.iter().rfind(|(at, _)| *at < began)
            && first.rank > read.rank
            // One absence is as good as another.
            && (first.status, read.status) != (Some(404), Some(404))
        {
            return Some(format!("first {}, and afterward {}", first.text, read.text));
        }
        if newest.last().is_none_or(|(_, before)| before.rank < read.rank) {
            newest.push((ended, read));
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
        assert!(backward_read(&[get(), new(), get(), response(2, 200, Some(1))]).is_some());
        assert!(backward_read(&[get(), get(), new(), response(1, 200, Some(1))]).is_none());
        assert!(backward_read(&[get(), new(), get(), response(2, 503, None)]).is_none());
    }
}
