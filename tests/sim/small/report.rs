//! Presents a counterexample as a story and a picture.

use std::path::{Path, PathBuf};

use a3_timeline::{EventKind, MessageKind, Timeline, TimelineEvent};

use super::counterexample::Counterexample;
use super::plan::Cluster;

/// A longer story leaves out routine messages.
const FULL_STORY_LINES_MAX: usize = 36;
/// A story that is still longer than this loses its middle.
const STORY_LINES_MAX: usize = 80;
/// The picture is not drawn to scale, so it labels any pause of at least this length.
const LONG_PAUSE_MS: u64 = 1_000;

/// Saves the picture, and returns the text to print.
pub(super) fn publish(seed: u64, found: &Counterexample) -> String {
    let mut paragraphs = vec![format!("seed {seed}: {}", found.violation.summary())];
    if let Some(homes) = home_replicas(found.plan.cluster) {
        paragraphs.push(format!("The key's home replicas are {homes}."));
    }
    if found.is_internal {
        paragraphs.push(
            "Only disks or versions show this. The search found no read of a wrong value.".into(),
        );
    }

    let mut footer = format!("replay:  SIM_SEEDS={seed}..{} cargo test --test sim small", seed + 1);
    if !found.timeline.events.is_empty() {
        paragraphs.push(story(found));
        footer += &format!("\npicture: {}", save_picture(&picture(found)).display());
    }
    paragraphs.push(footer);
    paragraphs.join("\n\n")
}

pub(super) fn picture(found: &Counterexample) -> String {
    let mut timeline = marked_timeline(found);
    label_long_pauses(&mut timeline.events);
    label_late_writes(&mut timeline.events);
    label_lost_handoffs(&mut timeline.events, found);
    if let Some(homes) = home_replicas(found.plan.cluster) {
        timeline.key += &format!(" (home replicas {homes})");
    }

    // A message is drawn as lost only if its sender has given up, which may be after the story.
    let events = &mut timeline.events;
    for index in 0..events.len() {
        let follows = Some(index);
        if is_undelivered(found, index) && events.iter().all(|event| event.follows != follows) {
            let at_ms = events[events.len() - 1].at_ms;
            events.push(TimelineEvent {
                kind: EventKind::Lost,
                follows,
                at_ms,
                ..events[index].clone()
            });
        }
    }
    a3_timeline::draw(&timeline)
}

/// Names the key's home replicas, unless every node is one.
fn home_replicas(cluster: Cluster) -> Option<String> {
    let homes = cluster.members().take(cluster.rf.into());
    let names: Vec<_> = homes.map(|node| node.to_string()).collect();
    (names.len() < cluster.nodes.into()).then(|| names.join(" and "))
}

/// Labels each request that follows a long time in which the clients did nothing.
fn label_long_pauses(events: &mut [TimelineEvent]) {
    let mut idle_since_ms = None;
    for event in events {
        if event.kind == EventKind::Response {
            idle_since_ms = Some(event.at_ms);
        } else if event.kind == EventKind::Request {
            let pause_ms = idle_since_ms.take().map_or(0, |since_ms| event.at_ms - since_ms);
            if pause_ms >= LONG_PAUSE_MS {
                event.detail = Some(format!("{} s later", pause_ms / 1_000));
            }
        }
    }
}

fn label_late_writes(events: &mut [TimelineEvent]) {
    for index in 0..events.len() {
        let Some(departure) = events[index].follows else { continue };
        let delay_ms = events[index].at_ms - events[departure].at_ms;
        if events[index].kind == EventKind::Stored && delay_ms >= LONG_PAUSE_MS {
            events[index].label = format!("arrives {} s late", delay_ms / 1_000);
        }
    }
}

/// A handoff is normally named where it arrives, so a lost one would look like any other message.
fn label_lost_handoffs(events: &mut [TimelineEvent], found: &Counterexample) {
    for (index, event) in events.iter_mut().enumerate() {
        if event.message == Some(MessageKind::Handoff) && is_undelivered(found, index) {
            event.label = "handoff".into();
        }
    }
}

fn save_picture(svg: &str) -> PathBuf {
    let directory = Path::new(env!("CARGO_TARGET_TMPDIR"));
    let path = directory.join("counterexample.svg");
    std::fs::create_dir_all(directory).expect("the build directory is writable");
    std::fs::write(&path, svg).expect("the build directory is writable");
    path
}

/// Returns the timeline with a note on each offending request, and on no other.
fn marked_timeline(found: &Counterexample) -> Timeline {
    let mut timeline = found.timeline.clone();
    let events = &mut timeline.events;
    for event in events.iter_mut() {
        event.anomaly = None;
        event.note = None;
    }

    let requests: Vec<usize> =
        (0..events.len()).filter(|index| events[*index].kind == EventKind::Request).collect();
    for offender in &found.violation.operations {
        let earlier = found.history.iter().filter(|op| op.started_at < offender.started_at);
        let Some(&request) = requests.get(earlier.count()) else { continue };
        let response = events
            .iter()
            .position(|event| event.kind == EventKind::Response && event.follows == Some(request));

        let event = &mut events[response.unwrap_or(request)];
        if offender.receipt().is_some() {
            // The timeline derives the color from the version, which two writes may now share.
            event.value = offender.request.text().map(str::to_owned);
        }
        event.tag = Some("BUG".into());
        event.note = Some(found.violation.summary());
    }
    timeline
}

/// Returns one line per event. The offending requests are marked with an arrow.
pub(super) fn story(found: &Counterexample) -> String {
    let events = marked_timeline(found).events;
    let started_at_ms = events.first().map_or(0, |event| event.at_ms);
    let mut lines = Vec::new();
    for (index, event) in events.iter().enumerate() {
        let is_undelivered = is_undelivered(found, index);
        let is_routine =
            matches!(event.kind, EventKind::Sent | EventKind::Reply) && !is_undelivered;
        if is_routine && events.len() > FULL_STORY_LINES_MAX {
            continue;
        }

        let mark = if event.note.is_some() { "=>" } else { "  " };
        let fate = if is_undelivered { ", but it does not arrive" } else { "" };
        lines.push(format!("{mark} {:6} ms  {}{fate}", event.at_ms - started_at_ms, event.text));
    }

    if lines.len() > STORY_LINES_MAX {
        let middle = STORY_LINES_MAX / 2..lines.len() - STORY_LINES_MAX / 2;
        let gap = format!("              ({} more events)", middle.len());
        lines.splice(middle, [gap]);
    }
    lines.join("\n")
}

fn is_undelivered(found: &Counterexample, index: usize) -> bool {
    // A message that causes a panic or a hang leaves no record of its arrival either.
    if found.violation.interrupts_run {
        return false;
    }

    let events = &found.timeline.events;
    let is_arrival =
        |later: &TimelineEvent| later.follows == Some(index) && later.kind != EventKind::Lost;
    events[index].kind == EventKind::Sent && !events[index..].iter().any(is_arrival)
}
