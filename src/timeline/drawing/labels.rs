//! The labels in the diagram. The layout measures them and reserves space before they are drawn.

use super::canvas::Font;
use crate::{EventKind, MessageKind, TimelineEvent};

const VALUE_CHARS_MAX: usize = 24;

/// Shortens text by cutting out the middle, because similar values often differ at the end.
pub(super) fn shorten(text: &str, chars_max: usize) -> String {
    let chars: Vec<char> = text.chars().collect();
    if chars.len() <= chars_max {
        return text.to_owned();
    }

    let tail = chars.len() - chars_max * 2 / 3;
    chars[..chars_max / 3].iter().chain(&['…']).chain(&chars[tail..]).collect()
}

/// Returns the label of an event, with its value shortened.
pub(super) fn label(event: &TimelineEvent) -> String {
    match &event.value {
        Some(value) => event.label.replacen(value, &shorten(value, VALUE_CHARS_MAX), 1),
        None => event.label.clone(),
    }
}

/// Returns the text to show inside the bar that represents a stored record or a hint.
pub(super) fn contents_label(event: &TimelineEvent) -> String {
    let value =
        event.value.as_ref().map_or("tombstone".into(), |value| shorten(value, VALUE_CHARS_MAX));
    match (event.kind, event.rank, &event.peer) {
        (EventKind::Gap, ..) => event.label.clone(),
        (EventKind::Hinted, _, Some(target)) => format!("hint for {target}: {value}"),
        (_, Some(_), _) => value,
        _ => String::new(),
    }
}

pub(super) fn rank_label(event: &TimelineEvent) -> String {
    event.rank.map(|rank| format!("v{rank}")).unwrap_or_default()
}

pub(super) fn level_label<'a>(
    request: &'a TimelineEvent,
    response: Option<&TimelineEvent>,
) -> &'a str {
    match request.level.as_deref().unwrap_or_default() {
        "quorum" if response.is_some_and(|response| response.strict == Some(false)) => {
            "sloppy quorum"
        }
        level => level,
    }
}

pub(super) fn result_label(response: Option<&TimelineEvent>) -> String {
    response.map_or("no response".to_owned(), |response| format!("→ {}", label(response)))
}

/// Returns the minimum width of the box for a client operation.
pub(super) fn operation_width(request: &TimelineEvent, response: Option<&TimelineEvent>) -> f32 {
    let second_line = Font::SMALL.width(level_label(request, response))
        + 4.0
        + Font::TAG.width(&result_label(response));
    Font::STRONG.width(&label(request)).max(second_line).max(76.0)
}

/// Whether an event is an acceptor's vote on a Paxos prepare or accept. Votes are drawn as badges.
pub(super) fn is_vote(event: &TimelineEvent) -> bool {
    event.kind == EventKind::Received
        && matches!(event.message, Some(MessageKind::Prepare | MessageKind::Accept))
}

pub(super) fn is_repair(event: &TimelineEvent) -> bool {
    use MessageKind::{AntiEntropy, Handoff, ReadRepair};
    matches!(event.message, Some(Handoff | ReadRepair | AntiEntropy))
}
