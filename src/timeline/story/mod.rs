//! Selects the story of a timeline: what remains without repetitions and routine messages.
//!
//! An application's bug is usually legal for the store, so no rule can tell which requests matter.
//! A picture therefore grows as wide as its requests need, and is shortened in only three ways:
//!
//! 1. Identical requests are collapsed into one, such as "GET ×20" (`operations`).
//! 2. Messages of older requests are left out, starting with the most routine ones (`messages`).
//! 3. Of hundreds of different requests, the oldest are skipped (`excerpt`).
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

/// More events than this never fit into a column of text, so they are not even measured.
const MEASURED_EVENTS_MAX: usize = 400;
/// A picture with more events than this omits older messages, to keep the console responsive.
const DETAILED_EVENTS_MAX: usize = 1000;
/// Two identical requests are more likely a race between two clients than a loop.
const PICTURE_REPETITIONS_MIN: usize = 3;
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

#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) struct Source {
    /// The event's index in the complete timeline.
    pub(crate) index: usize,
    /// How many identical requests or responses the event stands for.
    pub(crate) count: usize,
    /// How long the slowest of these operations took.
    pub(crate) duration_ms: u64,
    /// Whether the event lies in a skipped stretch of time, and only carries its effect forward.
    pub(crate) is_carried: bool,
    /// Whether a break before the event marks skipped requests or changes.
    pub(crate) follows_break: bool,
}

impl Story {
    /// Returns the most detailed story that fits into a column of text, or else one that scrolls.
    pub(crate) fn select(timeline: &Timeline, fits_column: impl Fn(&Self) -> bool) -> Self {
        if timeline.events.len() <= MEASURED_EVENTS_MAX {
            let story = Self::complete(timeline);
            if fits_column(&story) {
                return story;
            }
        }

        let outline = Outline::collapsed(timeline, PICTURE_REPETITIONS_MIN);
        let story_with = |importance| outline.assemble(&excerpt::select(&outline, importance));
        let scrolling = story_with(Importance::Write);
        if scrolling.sources.len() > DETAILED_EVENTS_MAX {
            return story_with(Importance::Essential);
        }

        [Importance::Acknowledgment, Importance::Read, Importance::Write, Importance::Trouble]
            .into_iter()
            .map(story_with)
            .find(|story| story.sources.len() <= MEASURED_EVENTS_MAX && fits_column(story))
            .unwrap_or(scrolling)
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
