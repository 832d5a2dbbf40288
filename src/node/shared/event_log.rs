//! A log of the cluster events that this node has observed, such as membership changes and repairs.
//! It is purely informational: no decision depends on it.
//!
//! Invariants:
//! - The log keeps the last `EVENTS_MAX` events, each with at most `TEXT_BYTES_MAX` bytes of
//!   text. A restart clears it.
//! - Events are numbered from 1 without gaps, so a reader can resume after any of them.
//! - An event is dropped if the previous one of the same node and kind had the same text and is
//!   less than `DEDUPLICATION_WINDOW_MS` old.

use std::collections::VecDeque;
use std::sync::Arc;

use a3_ports::Clock;
use a3_types::NodeNum;
use parking_lot::Mutex;

/// How many events are kept.
pub(crate) const EVENTS_MAX: usize = 1_000;
/// Longer event texts are truncated.
const TEXT_BYTES_MAX: usize = 512;
/// How long duplicates of an event are suppressed.
const DEDUPLICATION_WINDOW_MS: u64 = 600_000;

/// The most recent events since this node started.
pub struct EventLog {
    clock: Arc<dyn Clock>,
    buffer: Mutex<EventBuffer>,
}

#[derive(Default)]
struct EventBuffer {
    /// The number of the most recent event, or 0 if there has been none.
    last_number: u64,
    events: VecDeque<Event>,
}

impl EventLog {
    pub fn new(clock: Arc<dyn Clock>) -> Arc<Self> {
        Arc::new(Self { clock, buffer: Mutex::default() })
    }

    /// Adds an event about `node`. The text is displayed after the node's name, as in "n2 is down".
    pub fn record(&self, node: NodeNum, kind: EventKind, text: impl Into<String>) {
        let at_ms = self.clock.wall_ms();
        let text = truncate(text.into());
        let mut buffer = self.buffer.lock();

        let previous = buffer.events.iter().rfind(|event| event.node == node && event.kind == kind);
        if let Some(previous) = previous
            && previous.text == text
            && at_ms.saturating_sub(previous.at_ms) < DEDUPLICATION_WINDOW_MS
        {
            return;
        }

        if buffer.events.len() == EVENTS_MAX {
            buffer.events.pop_front();
        }
        buffer.last_number += 1;
        let number = buffer.last_number;
        buffer.events.push_back(Event { number, at_ms, node, kind, text });
    }

    /// Returns the retained events after event `number`, oldest first. Pass 0 to get all of them.
    pub(crate) fn events_after(&self, number: u64) -> Vec<Event> {
        let buffer = self.buffer.lock();
        let first = buffer.events.partition_point(|event| event.number <= number);
        buffer.events.range(first..).cloned().collect()
    }
}

/// Truncates the text to [`TEXT_BYTES_MAX`] bytes, at a character boundary.
fn truncate(mut text: String) -> String {
    if text.len() > TEXT_BYTES_MAX {
        text.truncate(text.floor_char_boundary(TEXT_BYTES_MAX - '…'.len_utf8()));
        text.push('…');
    }
    text
}

/// The subject of an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum EventKind {
    /// A member joined, left, moved, stopped responding or recovered.
    Membership,
    /// A new topology was activated.
    Topology,
    /// Replicas were compared and repaired, or a repair failed.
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
    /// The event's sequence number, which restarts at 1 when the reporting node restarts.
    pub number: u64,
    /// When the event was recorded, according to the reporting node's wall clock.
    pub at_ms: u64,
    /// The node that the event is about.
    pub node: NodeNum,
    pub kind: EventKind,
    /// Displayed after the name of `node`, as in "n2 is down".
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
            events.record(N1, EventKind::Repair, format!("did {n}"));
        }

        let all = events.events_after(0);
        assert_eq!((all.len(), all[0].number, all[999].number), (EVENTS_MAX, 201, 1_200));
        assert_eq!(all[0].text, "did 201");
        assert_eq!(
            events.events_after(1_198).iter().map(|e| e.number).collect::<Vec<_>>(),
            [1_199, 1_200]
        );
        assert!(events.events_after(1_200).is_empty());
        assert!(events.events_after(u64::MAX).is_empty());
    }

    #[test]
    fn repeated_event_is_logged_once_until_the_state_changes() {
        let wall = FakeClock::at(0);
        let events = EventLog::new(wall.clone());
        let count = || events.events_after(0).len();

        for _ in 0..3 {
            events.record(N2, EventKind::Membership, "is down");
        }
        assert_eq!(count(), 1);

        events.record(N1, EventKind::Membership, "is down");
        events.record(N2, EventKind::Repair, "is down");
        assert_eq!(count(), 3, "another node or kind makes a new event");

        events.record(N2, EventKind::Membership, "answers again");
        events.record(N2, EventKind::Membership, "is down");
        assert_eq!(count(), 5);

        wall.set(DEDUPLICATION_WINDOW_MS);
        events.record(N2, EventKind::Membership, "is down");
        assert_eq!(events.events_after(5).last().map(|e| e.at_ms), Some(DEDUPLICATION_WINDOW_MS));
    }

    #[test]
    fn long_text_is_truncated_at_a_character_boundary() {
        assert_eq!(truncate("é".repeat(256)).len(), TEXT_BYTES_MAX);
        let long = truncate("é".repeat(400));
        assert!(long.len() <= TEXT_BYTES_MAX, "{long}");
        assert!(long.ends_with("é…"), "{long}");
    }
}
