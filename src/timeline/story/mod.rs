//! Selects the story of a timeline: its changes, faults, failures and anomalies, with their causes.
//!
//! Real programs poll, retry and renew, so most of their events say nothing new. Until the story
//! fits into a picture, it is shortened in three steps:
//!
//! 1. Identical requests are collapsed into one, such as "GET ×20" (`operations`).
//! 2. Messages between nodes are left out, starting with the most routine ones (`messages`).
//! 3. Whole stretches of time are skipped, sparing the anomalies and their causes (`excerpt`).
//!
//! However short it gets, a story stays true (`assembly`). Its events keep their order, each of
//! them sees the same disks and faults as in the timeline, and whatever is missing is counted.

mod assembly;
mod excerpt;
mod messages;
mod omissions;
mod operations;
mod outline;
#[cfg(test)]
mod tests;

use crate::{Timeline, TimelineEvent};
use messages::Importance;
pub(crate) use omissions::Omissions;
use outline::Outline;

/// No readable picture has more events than this, so longer selections are not even measured.
const MEASURED_EVENTS_MAX: usize = 400;
/// Text has space to spare, so it collapses only runs that are too long to type by hand.
const TEXT_REPETITIONS_MIN: usize = 5;

/// The part of a timeline that is shown to a reader.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Story {
    /// The selected events, in which `follows` refers to positions within the story.
    pub(crate) timeline: Timeline,
    /// Where each of these events comes from.
    pub(crate) sources: Vec<Source>,
    pub(crate) omissions: Omissions,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Source {
    /// The event's index in the complete timeline.
    pub(crate) index: usize,
    /// How many identical requests or responses the event stands for.
    pub(crate) count: usize,
    /// How long the slowest of these operations took.
    pub(crate) duration_ms: u64,
    /// Whether the event lies in a skipped stretch of time, and only carries its effect forward.
    pub(crate) is_carried: bool,
}

/// How much space a story takes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Fit {
    /// It is legible in a column of text. This is worth leaving out messages, but not requests.
    Column,
    Screen,
    TooLarge,
}

impl Story {
    /// Returns the most detailed story that fits, according to `measure`.
    pub(crate) fn select(timeline: &Timeline, measure: impl Fn(&Self) -> Fit) -> Self {
        let uncollapsed = Outline::uncollapsed(timeline);
        let collapsed = Outline::collapsed(timeline, 3);
        let tightly_collapsed = Outline::tightly_collapsed(timeline);
        let fit = |outline: &Outline<'_>, is_selected: &[bool]| {
            if is_selected.iter().filter(|is_selected| **is_selected).count() > MEASURED_EVENTS_MAX
            {
                return Fit::TooLarge;
            }
            measure(&outline.assemble(is_selected))
        };

        let attempts = [
            (&uncollapsed, Importance::Routine, Fit::Column),
            (&collapsed, Importance::Acknowledgment, Fit::Column),
            (&collapsed, Importance::Read, Fit::Column),
            (&collapsed, Importance::Write, Fit::Column),
            (&tightly_collapsed, Importance::Write, Fit::Column),
            (&tightly_collapsed, Importance::Trouble, Fit::Column),
            (&tightly_collapsed, Importance::Write, Fit::Screen),
            (&tightly_collapsed, Importance::Trouble, Fit::Screen),
            (&tightly_collapsed, Importance::Essential, Fit::Screen),
        ];
        for (outline, importance_min, space) in attempts {
            let is_selected = outline.select(importance_min);
            if fit(outline, &is_selected) <= space {
                return outline.assemble(&is_selected);
            }
        }

        let fits = |is_selected: &[bool]| fit(&tightly_collapsed, is_selected) <= Fit::Screen;
        tightly_collapsed.assemble(&excerpt::select(&tightly_collapsed, &fits))
    }

    /// Returns a story with every event.
    pub fn complete(timeline: &Timeline) -> Self {
        Self::latest(timeline, usize::MAX)
    }

    /// Returns a story with the last `count` events, and the operations that they belong to.
    pub fn latest(timeline: &Timeline, count: usize) -> Self {
        let outline = Outline::uncollapsed(timeline);
        let first = timeline.events.len().saturating_sub(count);

        let mut is_selected: Vec<_> =
            (0..timeline.events.len()).map(|index| index >= first).collect();
        for operation in &outline.operations {
            is_selected[operation.request] = operation.end() >= first;
        }
        outline.assemble(&is_selected)
    }

    /// Returns a story that leaves out nothing but long repetitions.
    pub fn without_repetitions(timeline: &Timeline) -> Self {
        let outline = Outline::collapsed(timeline, TEXT_REPETITIONS_MIN);
        outline.assemble(&outline.select(Importance::Routine))
    }

    /// Returns each event with the number of identical events that it stands for. A repetition is
    /// represented by its first request and its last response.
    pub fn events(&self) -> impl Iterator<Item = (&TimelineEvent, usize)> {
        self.timeline.events.iter().zip(self.sources.iter().map(|source| source.count))
    }
}
