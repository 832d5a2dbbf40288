//! The labels in the diagram. The layout measures them and reserves space before they are drawn.

use super::canvas::Font;
use crate::story::Source;
use crate::{EventKind, TimelineEvent};

const VALUE_CHARS_MAX: usize = 24;
/// A wider value is written on two lines.
const LINE_WIDTH_MAX: f32 = 140.0;
const DETAIL_CHARS_MAX: usize = 120;
pub(super) const EXPIRED: &str = "expired";
pub(super) const BOX_LINE_HEIGHT: f32 = 14.5;
/// Explanations in a box are wrapped at this width, unless its title or result is wider.
const BOX_WRAP_WIDTH: f32 = 96.0;

/// Splits a long label into two lines, preferably after a separator near its middle.
pub(super) fn split_long(text: &str) -> Vec<&str> {
    if Font::STRONG.width(text) <= LINE_WIDTH_MAX {
        return vec![text];
    }

    let cost = |at: &usize| {
        let splits_word = !text[..*at].ends_with([' ', ',', ':', '…']);
        at.abs_diff(text.len() / 2) + if splits_word { text.len() / 4 } else { 0 }
    };
    let middle = text.char_indices().map(|(at, _)| at).min_by_key(cost).unwrap_or_default();
    vec![text[..middle].trim_end(), text[middle..].trim_start()]
}

/// Returns the width of the widest line of a label.
pub(super) fn split_width(text: &str, font: Font) -> f32 {
    split_long(text).into_iter().map(|line| font.width(line)).fold(0.0, f32::max)
}

/// Shortens text by cutting out the middle, because similar values often differ at the end.
pub(super) fn shorten(text: &str, chars_max: usize) -> String {
    let chars: Vec<char> = text.chars().collect();
    if chars.len() <= chars_max {
        return text.to_owned();
    }

    let tail = chars.len() - chars_max * 2 / 3;
    chars[..chars_max / 3].iter().chain(&['…']).chain(&chars[tail..]).collect()
}

/// Returns the text to show inside the bar that represents a stored record or a hint.
pub(super) fn contents_label(event: &TimelineEvent) -> String {
    let absence = if event.expired { EXPIRED } else { "tombstone" };
    let value = short_value(event).unwrap_or_else(|| absence.to_owned());
    match (event.kind, event.rank, &event.peer) {
        (EventKind::Gap | EventKind::Left, ..) => event.label.clone(),
        (EventKind::Hinted, _, Some(target)) => format!("hint for {target}: {value}"),
        (_, Some(_), _) => value,
        _ => String::new(),
    }
}

/// The tombstone of an expiry shows no version, because "expired v3" would read as if v3 had
/// expired, rather than its predecessor.
pub(super) fn rank_label(event: &TimelineEvent) -> String {
    match event.rank {
        Some(rank) if !event.expired => format!("v{rank}"),
        _ => String::new(),
    }
}

/// Returns the response or request whose note belongs to an operation.
pub(super) fn remarked_event<'a>(
    request: &'a TimelineEvent,
    response: Option<&'a TimelineEvent>,
) -> Option<&'a TimelineEvent> {
    response.into_iter().chain([request]).find(|event| event.note.is_some())
}

/// Returns the label above a highlighted box, including its footnote number.
pub(super) fn tag(event: &TimelineEvent, footnote: usize) -> String {
    format!("{} ({footnote})", event.alert().unwrap_or("lost update?"))
}

/// Returns the space that a request needs for the caption before its box.
pub(super) fn request_caption_width(request: &TimelineEvent) -> f32 {
    request.detail.as_ref().map_or(0.0, |caption| Font::TAG.width(caption) + 8.0)
}

/// The text in the box of a client operation. It is stacked, because width is scarcer than height.
pub(super) struct BoxText {
    pub(super) lines: Vec<(String, Font)>,
    pub(super) width: f32,
    pub(super) has_tag: bool,
}

impl BoxText {
    /// Describes `count` identical operations. Their duration is shown only if it was at least
    /// `duration_min_ms`.
    pub(super) fn new(
        request: &TimelineEvent,
        response: Option<&TimelineEvent>,
        Source { count, duration_ms, .. }: Source,
        duration_min_ms: u64,
    ) -> Self {
        let (action, options) = split_request_label(request);
        let title = if count > 1 { format!("{action} ×{count}") } else { action };
        let result = match response {
            Some(response) => format!("→ {}", shorten_value(&response.label, response)),
            None => "no response".to_owned(),
        };

        // A conditional write is always linearizable, so its condition replaces the level.
        let level = if options.starts_with(" if ") { "" } else { level_label(request, response) };
        let wrap_width = BOX_WRAP_WIDTH
            .max(split_width(&title, Font::STRONG))
            .max(split_width(&result, Font::TAG));
        let wrap = |text: &str| {
            // A long text widens the box, so that it takes no more than about four lines.
            let width = wrap_width.max(Font::SMALL.width(text) / 3.0);
            Font::SMALL.wrap(text.trim(), width).into_iter().map(|line| (line, Font::SMALL))
        };

        let mut lines = Vec::new();
        lines.extend(split_long(&title).into_iter().map(|line| (line.to_owned(), Font::STRONG)));
        lines.extend(wrap(&format!("{level}{options}")));
        lines.extend(split_long(&result).into_iter().map(|line| (line.to_owned(), Font::TAG)));
        if let Some(response) = response {
            if let Some(detail) = &response.detail {
                lines.extend(wrap(&shorten(detail, DETAIL_CHARS_MAX)));
            }

            if duration_ms >= duration_min_ms {
                let prefix = if count > 1 { "took up to" } else { "took" };
                lines.push((format!("{prefix} {}", rounded_duration(duration_ms)), Font::SMALL));
            }
        }

        // The tag may also use the padding on both sides of the text.
        let tag_width =
            remarked_event(request, response).map(|event| Font::TAG.width(&tag(event, 1)) - 10.0);
        let widths = lines.iter().map(|(text, font)| font.width(text)).chain(tag_width);
        Self { width: widths.fold(0.0, f32::max), lines, has_tag: tag_width.is_some() }
    }

    pub(super) fn height(&self) -> f32 {
        self.lines.len() as f32 * BOX_LINE_HEIGHT + 6.5
    }
}

/// Splits a label such as `PUT ada if absent ttl=5s` into the action and its options.
fn split_request_label(request: &TimelineEvent) -> (String, &str) {
    // Skip the method and the value, which may itself look like an option.
    let label = &request.label;
    let value_length = request.value.as_ref().map_or(0, |value| 1 + value.len());
    let value_end = label.find(' ').unwrap_or(label.len()) + value_length;
    let rest = label.get(value_end..).unwrap_or_default();

    let starts = [" if ", " with ", " ttl="].into_iter().filter_map(|option| rest.find(option));
    let (action, options) = label.split_at(starts.min().map_or(label.len(), |at| value_end + at));
    (shorten_value(action, request), options)
}

/// Shortens an event's value where it occurs in `text`.
fn shorten_value(text: &str, event: &TimelineEvent) -> String {
    let Some(value) = &event.value else { return text.to_owned() };
    let short = short_value(event).unwrap_or_default();

    // Match whole words only, because the value `1` also occurs in the status 201.
    let padded = format!(" {text} ").replacen(&format!(" {value} "), &format!(" {short} "), 1);
    padded.trim().to_owned()
}

fn short_value(event: &TimelineEvent) -> Option<String> {
    event.short_value.clone().or_else(|| Some(shorten(event.value.as_ref()?, VALUE_CHARS_MAX)))
}

/// Returns how long a record has left to live when it is stored.
pub(super) fn lifetime_label(event: &TimelineEvent) -> Option<String> {
    let lifetime_ms = event.expires_at_ms?.checked_sub(event.at_ms)?;
    Some(format!("expires in {}", rounded_duration(lifetime_ms)))
}

fn level_label<'a>(request: &'a TimelineEvent, response: Option<&TimelineEvent>) -> &'a str {
    match request.level.as_deref().unwrap_or_default() {
        "quorum" if response.is_some_and(|response| response.strict == Some(false)) => {
            "sloppy quorum"
        }
        level => level,
    }
}

fn rounded_duration(ms: u64) -> String {
    let (unit_ms, unit) = match ms {
        0 => return "<1 ms".to_owned(),
        1..1000 => (1.0, "ms"),
        1000..120_000 => (1000.0, "s"),
        120_000..7_200_000 => (60_000.0, "min"),
        _ => (3_600_000.0, "h"),
    };
    format!("{} {unit}", (ms as f64 / unit_ms * 10.0).round() / 10.0)
}
