//! Tests of the verdicts, on timelines that contain only requests and responses.

use super::GoalCheck::{LostWrite, NonMonotonicRead, StaleQuorumRead};
use super::*;

/// Builds a timeline from the lesson's own write and the learner's consecutive operations, such as
/// `PUT green 2 n1 quorum 200`. The third word is the rank, and an optional last one the anomaly.
fn timeline(operations: &[&str]) -> Vec<TimelineEvent> {
    let mut events = Vec::new();
    for (at_ms, operation) in (0..).zip(["PUT blue 1 n1 all 201"].iter().chain(operations)) {
        let words = Vec::from_iter(operation.split(' ').map(str::to_owned));
        let anomaly = if words[0] == "GET" { Anomaly::StaleRead } else { Anomaly::LostWrite };
        let request = TimelineEvent {
            kind: EventKind::Request,
            label: words[0].clone(),
            node: Some(words[3].clone()),
            at_ms,
            ..TimelineEvent::default()
        };
        let response = TimelineEvent {
            kind: EventKind::Response,
            follows: Some(events.len()),
            value: Some(words[1].clone()),
            rank: words[2].parse().ok(),
            level: Some(words[4].clone()),
            status: words[5].parse().ok(),
            anomaly: words.get(6).map(|_| anomaly),
            note: Some(words[1].clone()),
            ..request.clone()
        };
        events.extend([request, response]);
    }
    events
}

fn verdict(check: GoalCheck, operations: &[&str]) -> String {
    check.evaluate(&timeline(operations), 0).text.plain_text()
}

const GREEN: &str = "PUT green 3 n1 quorum 200";
const READ_GREEN: &str = "GET green 3 n1 quorum 200";

#[test]
fn verdict_names_the_missing_part_of_a_lost_write() {
    for (operations, expected) in [
        (&[][..], "you have not written"),
        (&[GREEN], "the second is missing"),
        (&[GREEN, "PUT red - n3 quorum 503"], "was not acknowledged"),
        (&[GREEN, "PUT green 2 n3 one 200 lost"], "the same value"),
        (&[GREEN, "PUT red 4 n1 one 200"], "n1 had already seen"),
        (&[GREEN, "PUT red 4 n3 one 200"], "n3 had not seen"),
        (&[GREEN, "PUT *red* 2 n3 one 200 lost"], "Solved: *red*."),
    ] {
        let text = verdict(LostWrite, operations);
        assert!(text.contains(expected), "{operations:?}: {text}");
    }
}

#[test]
fn verdict_names_the_missing_part_of_a_stale_read() {
    let blue_again =
        ["PUT blue 2 n1 one 200", "GET blue 2 n1 one 200", "GET blue 1 n3 quorum 200 stale"];
    for (operations, expected) in [
        (&["GET blue 1 n1 one 200"][..], "you have not written"),
        (&["PUT red - n3 quorum 503"], "was not acknowledged"),
        (&[GREEN], "no read has followed"),
        (&[GREEN, "GET - - n3 quorum 503"], "last read failed"),
        (&[GREEN, READ_GREEN], "no read has returned a stale value"),
        (&blue_again, "the same value"),
        (&[GREEN, READ_GREEN, "GET blue 1 n3 quorum 200 stale"], "Solved"),
    ] {
        for check in [NonMonotonicRead, StaleQuorumRead] {
            let text = verdict(check, operations);
            assert!(text.contains(expected), "{check:?}, {operations:?}: {text}");
        }
    }
}

#[test]
fn overlapping_or_failed_reads_do_not_go_back_in_time() {
    let is_solved = |events: &[TimelineEvent]| NonMonotonicRead.evaluate(events, 0).is_solved;
    let mut events = timeline(&[READ_GREEN, "GET blue 1 n3 one 200"]);
    assert!(is_solved(&events));

    // The second request now precedes the first response.
    events.swap(3, 4);
    events[5].follows = Some(3);
    assert!(!is_solved(&events));

    assert!(!is_solved(&timeline(&[READ_GREEN, "GET - - n3 quorum 503"])));
}
