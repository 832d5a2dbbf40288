//! Uses a key's timeline to summarize what each node stored, one line per node:
//!
//! ```text
//!   n1  blue -> green; holds a hint for n2
//!   n2  blue
//!   n3  blue -> green (read repair)
//! ```

use std::collections::BTreeSet;

use a3_timeline::{EventKind, Timeline, TimelineEvent};

/// How many recent changes to show per node, so that each line fits in a terminal.
const CHANGES_PER_NODE_MAX: usize = 3;

/// Formats each node's changes since `since_ms`. Older changes belong to earlier lessons.
pub(super) fn render(timeline: &Timeline, since_ms: u64) -> String {
    timeline.nodes.iter().map(|node| node_line(timeline, node, since_ms)).collect()
}

fn node_line(timeline: &Timeline, node: &str, since_ms: u64) -> String {
    let mut changes = Vec::new();
    let mut hints = BTreeSet::new();
    let events = timeline.events.iter().filter(|event| event.at_ms >= since_ms);
    for event in events.filter(|event| event.node.as_ref().is_none_or(|name| name == node)) {
        match (event.kind, &event.peer) {
            (EventKind::Stored, _) => changes.push(describe_change(event)),
            (EventKind::Gap, _) => changes.push("(not recorded)".into()),
            (EventKind::Left, _) => {
                changes.push("(left the cluster)".into());
                hints.clear();
            }
            (EventKind::Hinted, Some(target)) => {
                hints.insert(target);
            }
            (EventKind::HintRemoved, Some(target)) => {
                hints.remove(target);
            }
            _ => {}
        }
    }

    let changes = match changes.len() {
        0 => "unchanged".to_owned(),
        1..=CHANGES_PER_NODE_MAX => changes.join(" -> "),
        count => format!("... {}", changes[count - CHANGES_PER_NODE_MAX..].join(" -> ")),
    };
    let hints: String = hints.iter().map(|target| format!("; holds a hint for {target}")).collect();
    format!("  {node}  {changes}{hints}\n")
}

fn describe_change(event: &TimelineEvent) -> String {
    let placeholder = if event.tombstone { "tombstone" } else { "nothing" };
    let value = event.value.as_deref().unwrap_or(placeholder);
    if event.label.is_empty() { value.to_owned() } else { format!("{value} ({})", event.label) }
}
