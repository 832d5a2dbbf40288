//! Assigns a color to each value. A value that is a color name, such as `blue`, gets that color.

use std::collections::BTreeMap;

use super::canvas::Paint;
use crate::TimelineEvent;

/// Values that are not color names cycle through the first ten entries, so adjacent entries should
/// be easy to tell apart.
const COLORS: [(&str, &str); 18] = [
    ("blue", "#9fc5ff"),
    ("orange", "#ffc48a"),
    ("green", "#9ee0ad"),
    ("pink", "#ffc2e0"),
    ("yellow", "#fbee8f"),
    ("purple", "#d0b5f7"),
    ("teal", "#86d9cf"),
    ("red", "#ffa69e"),
    ("lime", "#cdee87"),
    ("brown", "#d4b494"),
    ("gold", "#f3d05e"),
    ("cyan", "#9cecf7"),
    ("violet", "#dcbcff"),
    ("silver", "#ced3da"),
    ("gray", "#bcc1c8"),
    ("grey", "#bcc1c8"),
    ("white", "#f3f3ee"),
    ("black", "#949aa3"),
];
const NEUTRAL_PAINT: Paint = Paint::fixed("#dfe3e9");

pub(super) struct Palette<'a>(BTreeMap<&'a str, Paint>);

impl<'a> Palette<'a> {
    pub(super) fn from_events(events: &'a [TimelineEvent]) -> Self {
        let values = || events.iter().filter_map(color_key);
        let mut paints: BTreeMap<_, _> =
            values().filter_map(|value| Some((value, color_by_name(value)?))).collect();

        // Values that are not color names cycle through the colors that are still unused.
        let defaults = COLORS[..10].iter().map(|(_, color)| Paint::fixed(color));
        let unused: Vec<_> =
            defaults.filter(|paint| paints.values().all(|used| used != paint)).collect();
        let mut rotation = unused.into_iter().cycle();
        for value in values() {
            paints.entry(value).or_insert_with(|| rotation.next().unwrap_or(NEUTRAL_PAINT));
        }
        Self(paints)
    }

    pub(super) fn paint(&self, event: &TimelineEvent) -> Paint {
        color_key(event).and_then(|value| self.0.get(value)).copied().unwrap_or(NEUTRAL_PAINT)
    }
}

/// Returns the string that determines an event's color.
fn color_key(event: &TimelineEvent) -> Option<&str> {
    event.short_value.as_deref().or(event.value.as_deref())
}

fn color_by_name(value: &str) -> Option<Paint> {
    // Ignore surrounding quotes, because the client libraries store strings as JSON.
    let entry = COLORS.iter().find(|(name, _)| name.eq_ignore_ascii_case(value.trim_matches('"')));
    entry.map(|(_, color)| Paint::fixed(color))
}
