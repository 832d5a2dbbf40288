//! The bands of a timeline as text, with one line for each node:
//!
//! ```text
//!   n1  blue -> green; holds a hint for n2
//!   n2  blue
//!   n3  blue -> green (read repair)
//! ```

use std::collections::BTreeSet;

use a3_timeline::{EventKind, Timeline, TimelineEvent};

/// A line shows only the last changes, so that it fits a terminal.
const CHANGES_MAX: usize = 3;

/// Formats the changes since a moment. What earlier lessons have left on the disks is omitted.
pub(super) fn render(timeline: &Timeline, since_ms: u64) -> String {
    let line = |node: &String| {
        let (mut changes, mut hints) = (Vec::new(), BTreeSet::new());
        let events = timeline.events.iter().filter(|event| event.at_ms >= since_ms);
        for event in events.filter(|event| event.node.as_ref().is_none_or(|at| at == node)) {
            match (event.kind, &event.peer) {
                (EventKind::Stored, _) => changes.push(change(event)),
                (EventKind::Gap, _) => changes.push("(not recorded)".into()),
                (EventKind::Hinted, Some(target)) => drop(hints.insert(target)),
                (EventKind::HintRemoved, Some(target)) => drop(hints.remove(target)),
                _ => {}
            }
        }
        let changes = match changes.len() {
            0 => "unchanged".to_owned(),
            1..=CHANGES_MAX => changes.join(" -> "),
            count => format!("... {}", changes[count - CHANGES_MAX..].join(" -> ")),
        };
        let hints: String =
            hints.iter().map(|target| format!("; holds a hint for {target}")).collect();
        format!("  {node}  {changes}{hints}\n")
    };
    timeline.nodes.iter().map(line).collect()
}

fn change(stored: &TimelineEvent) -> String {
    let absence = if stored.tombstone { "tombstone" } else { "nothing" };
    let value = stored.value.as_deref().unwrap_or(absence);
    if stored.label.is_empty() { value.to_owned() } else { format!("{value} ({})", stored.label) }
}
