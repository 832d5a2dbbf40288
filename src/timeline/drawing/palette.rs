//! The color of each value. A value that names a color gets that color.

use std::collections::BTreeMap;

use super::canvas::Paint;
use crate::TimelineEvent;

/// Other values take the first ten in turn, so neighbors in this list differ clearly.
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
const NEUTRAL: Paint = Paint::fixed("#dfe3e9");

pub(super) struct Palette<'a>(BTreeMap<&'a str, Paint>);

impl<'a> Palette<'a> {
    pub(super) fn of(events: &'a [TimelineEvent]) -> Self {
        let values = || events.iter().filter_map(identity);
        let mut paints: BTreeMap<_, _> =
            values().filter_map(|value| Some((value, named(value)?))).collect();
        let all = COLORS[..10].iter().map(|(_, color)| Paint::fixed(color));
        let unused: Vec<_> =
            all.filter(|paint| paints.values().all(|used| used != paint)).collect();
        let mut next = unused.into_iter().cycle();
        for value in values() {
            paints.entry(value).or_insert_with(|| next.next().unwrap_or(NEUTRAL));
        }
        Self(paints)
    }

    pub(super) fn paint(&self, event: &TimelineEvent) -> Paint {
        identity(event).and_then(|value| self.0.get(value)).copied().unwrap_or(NEUTRAL)
    }
}

/// Shortened values may look the same although they differ, so their versions get the colors.
fn identity(event: &TimelineEvent) -> Option<&str> {
    let value = event.value.as_deref()?;
    if value.contains('…') { event.version.as_deref() } else { Some(value) }
}

fn named(value: &str) -> Option<Paint> {
    // The client packages store strings as JSON.
    let found = COLORS.iter().find(|(name, _)| name.eq_ignore_ascii_case(value.trim_matches('"')));
    found.map(|(_, color)| Paint::fixed(color))
}
