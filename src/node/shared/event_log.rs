//! The events of the cluster that this node saw: members, topology, repairs, hints, damage. They
//! are for people only; no decision depends on them.
//!
//! Invariants:
//! - The log keeps the last [`EVENTS_MAX`] events, each with at most `TEXT_BYTES_MAX` bytes of
//!   text. A restart clears it.
//! - Events are numbered from 1 without gaps, so a reader can resume after any of them.
//! - An event that repeats the node's last one of its kind within `REPEAT_AFTER_MS` is not added.

use std::collections::VecDeque;
use std::sync::Arc;

use a3_ports::Clock;
use a3_types::NodeNum;
use parking_lot::Mutex;

/// How many events are kept.
pub const EVENTS_MAX: usize = 1_000;
/// The longest text of an event, in bytes. The rest is cut.
const TEXT_BYTES_MAX: usize = 512;
/// How long the same event of a node is not repeated, in milliseconds.
const REPEAT_AFTER_MS: u64 = 600_000;

/// The events since this node's start.
pub struct EventLog {
    clock: Arc<dyn Clock>,
    buffer: Mutex<EventBuffer>,
}

#[derive(Default)]
struct EventBuffer {
    /// The number of the last event, or 0.
    last: u64,
    events: VecDeque<Event>,
}

impl EventLog {
    pub fn new(clock: Arc<dyn Clock>) -> Arc<Self> {
        Arc::new(Self { clock, buffer: Mutex::default() })
    }

    /// Adds an event about `node`. The text continues after the node's name: "is down".
    pub fn note(&self, node: NodeNum, kind: EventKind, text: impl Into<String>) {
        let (at_ms, text) = (self.clock.wall_ms(), cut(text.into()));
        let mut buffer = self.buffer.lock();
        let before =
            buffer.events.iter().rev().find(|event| event.node == node && event.kind == kind);
        if before.is_some_and(|event| {
            event.text == text && at_ms.saturating_sub(event.at_ms) < REPEAT_AFTER_MS
        }) {
            return;
        }
        buffer.last += 1;
        let number = buffer.last;
        if buffer.events.len() == EVENTS_MAX {
            buffer.events.pop_front();
        }
        buffer.events.push_back(Event { number, at_ms, node, kind, text });
    }

    /// Returns the events after that number, oldest first, as far as they are still kept. 0: all.
    pub fn after(&self, number: u64) -> Vec<Event> {
        let buffer = self.buffer.lock();
        let first = buffer.events.partition_point(|event| event.number <= number);
        buffer.events.range(first..).cloned().collect()
    }
}

/// Cuts the text to [`TEXT_BYTES_MAX`] bytes, between characters.
fn cut(mut text: String) -> String {
    if text.len() > TEXT_BYTES_MAX {
        text.truncate(text.floor_char_boundary(TEXT_BYTES_MAX - '…'.len_utf8()));
        text.push('…');
    }
    text
}

/// The subject of an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum EventKind {
    /// A member joined, left, moved, hung or answered again.
    Membership,
    /// Another topology was activated.
    Topology,
    /// Copies were compared and repaired, or could not be.
    Repair,
    /// Hints were delivered or dropped.
    Hints,
    /// Data on a disk is damaged.
    Damage,
}

impl EventKind {
    pub fn as_str(self) -> &'static str {
        match self {
            EventKind::Membership => "membership",
            EventKind::Topology => "topology",
            EventKind::Repair => "repair",
            EventKind::Hints => "hints",
            EventKind::Damage => "damage",
        }
    }
}

/// An event in the cluster, as the reporting node saw it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Event {
    /// Numbered from 1 since the start of the reporting node.
    pub number: u64,
    /// The wall clock of the reporting node.
    pub at_ms: u64,
    /// The node that the event is about.
    pub node: NodeNum,
    pub kind: EventKind,
    /// Continues after the name of `node`: "is down".
    pub text: String,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::fakes::FakeClock;

    const N1: NodeNum = NodeNum(1);
    const N2: NodeNum = NodeNum(2);

    #[test]
    fn log_keeps_and_numbers_the_last_thousand_events() {
        let events = EventLog::new(FakeClock::at(0));
        for n in 1..=1_200 {
            events.note(N1, EventKind::Repair, format!("did {n}"));
        }
        let all = events.after(0);
        assert_eq!((all.len(), all[0].number, all[999].number), (EVENTS_MAX, 201, 1_200));
        assert_eq!(all[0].text, "did 201");
        assert_eq!(
            events.after(1_198).iter().map(|e| e.number).collect::<Vec<_>>(),
            [1_199, 1_200]
        );
        assert!(events.after(1_200).is_empty() && events.after(u64::MAX).is_empty());
    }

    #[test]
    fn repeated_event_is_logged_once_until_the_state_changes() {
        let wall = FakeClock::at(0);
        let events = EventLog::new(wall.clone());
        let count = || events.after(0).len();
        for _ in 0..3 {
            events.note(N2, EventKind::Membership, "is down");
        }
        assert_eq!(count(), 1);
        events.note(N1, EventKind::Membership, "is down");
        events.note(N2, EventKind::Repair, "is down");
        assert_eq!(count(), 3, "another node or kind makes a new event");
        events.note(N2, EventKind::Membership, "answers again");
        events.note(N2, EventKind::Membership, "is down");
        assert_eq!(count(), 5);
        wall.set(REPEAT_AFTER_MS);
        events.note(N2, EventKind::Membership, "is down");
        assert_eq!(events.after(5).last().map(|e| e.at_ms), Some(REPEAT_AFTER_MS));
    }

    #[test]
    fn long_text_is_cut_between_characters() {
        assert_eq!(cut("é".repeat(256)).len(), TEXT_BYTES_MAX);
        let long = cut("é".repeat(400));
        assert!(long.len() <= TEXT_BYTES_MAX && long.ends_with("é…"), "{long}");
    }
}
