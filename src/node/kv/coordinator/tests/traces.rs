//! The steps that a coordinator records.

use super::*;
use crate::trace::{Recorder, Recording};

async fn recorded<T>(work: impl Future<Output = T>) -> (T, Recording) {
    let recorder = Recorder::new(NodeNum(1));
    let recording = recorder.recording();
    (trace::with_recorder(None, Some(recorder), work).await, recording)
}

/// Returns each step as a line.
fn lines(recording: &Recording) -> Vec<String> {
    let line = |step: a3_types::TraceStep| {
        let peer = step.peer.map_or(String::new(), |peer| format!(" {peer}"));
        format!("{}{peer} {}: {}", step.kind.as_str(), step.label, step.detail).trim().to_owned()
    };
    recording.read().steps.into_iter().map(line).collect()
}

#[track_caller]
fn assert_in_order(recording: &Recording, expected: &[&str]) {
    let lines = lines(recording);
    let mut rest = lines.iter();
    for part in expected {
        assert!(rest.any(|line| line.contains(part)), "{part}: {lines:#?}");
    }
}

#[tokio::test(start_paused = true)]
async fn write_names_the_missed_replica_and_its_hint() {
    let w = world(3, 3);
    w.net.set(3, Mode::Down);

    let (result, recording) = recorded(w.put(&w.key(2), "secret", Level::Quorum)).await;

    assert!(result.is_ok());
    assert!(recording.read().is_complete);
    assert_eq!(
        lines(&recording),
        [
            "note write: level quorum needs 2 of n1, n2, n3",
            "skip n3 not asked: unreachable",
            "send n2 write:",
            "reply n2 on disk: 1 of 2",
            "send n1 write:",
            "reply n1 on disk: 2 of 2: enough",
            "send n1 hint for n3: kept until n3 is back",
            "reply n1 hint stored:",
        ]
    );
}

#[tokio::test(start_paused = true)]
async fn trace_is_complete_after_the_last_late_reply() {
    let w = world(3, 3);
    w.net.set(3, Mode::Silent);

    let (_, recording) = recorded(w.put(&w.key(1), "v", Level::Quorum)).await;
    tokio::time::sleep(Duration::from_millis(210)).await;
    assert!(!recording.read().is_complete);

    w.net.set(3, Mode::Up);
    tokio::time::sleep(Duration::from_millis(100)).await;
    let recorded = recording.read();
    assert!(recorded.is_complete);
    // The step is timed at the reply's arrival, not at the next poll at 250 ms.
    assert!((210_000..220_000).contains(&recorded.steps.last().unwrap().at_us));
    assert_in_order(&recording, &["2 of 2: enough", "reply n3 on disk: late; 3 replies, 2 needed"]);
}

#[tokio::test(start_paused = true)]
async fn counted_hint_and_refused_write_are_explained() {
    let w = world(3, 2);
    let key = w.key(1);
    let other = w.net.ring.placement(w.net.ring.token(&key).slot()).home_replicas()[1];
    w.net.set(other.0, Mode::Down);

    let (_, recording) = recorded(w.put(&key, "v", Level::Quorum)).await;
    assert_in_order(&recording, &["stands in for", "hint stored: 2 of 2: enough"]);

    let (_, recording) = recorded(w.put(&key, "v", Level::All)).await;
    assert_in_order(&recording, &["level all needs 2", "n1 not asked: too few", "unreachable"]);
}

#[tokio::test(start_paused = true)]
async fn sloppy_read_explains_its_order() {
    let asked_first = ["the fallback is asked first", "get hints", "send n1 get value"];
    let asked_again = ["send n1 get value", "get hints", "send n1 get version: again"];

    for (mode, steps) in [(Mode::Down, asked_first), (Mode::Silent, asked_again)] {
        let w = world(3, 2);
        let key = w.key(1);
        let other = w.net.ring.placement(w.net.ring.token(&key).slot()).home_replicas()[1];
        w.net.set(other.0, mode);

        let (_, recording) = recorded(w.get(&key, Level::Quorum)).await;

        assert_in_order(&recording, &steps);
        assert!(!lines(&recording).iter().any(|line| line.contains("n1 not asked")));
    }
}

#[tokio::test(start_paused = true)]
async fn read_repair_names_the_newest_and_the_older_copy() {
    let w = world(3, 3);
    let key = w.key(1);
    w.net.set(3, Mode::Down);
    w.store_value(1, &key, version_ahead(1), "old");
    w.store_value(2, &key, version_ahead(2), "new");

    let (_, recording) = recorded(w.get(&key, Level::Quorum)).await;
    assert_in_order(
        &recording,
        &[
            "reply n1 value: 1 of 2",
            "reply n2 version: 2 of 2",
            "send n2 get value: its version is the newest",
            "read repair: the newest version is on n2, but not on n1",
            "skip n2 not asked: already has this version",
            "reply n1 on disk: 2 of 2: enough",
        ],
    );
}

#[tokio::test(start_paused = true)]
async fn replicas_get_the_same_requests_with_and_without_a_recorder() {
    let sent_requests = async |is_recorded: bool| {
        let w = world(3, 3);
        let key = w.key(1);
        w.net.set(3, Mode::Silent);
        let recorder = is_recorded.then(|| Recorder::new(NodeNum(1)));
        trace::with_recorder(None, recorder, w.put(&key, "v", Level::Quorum)).await.unwrap();
        let held = w.net.held.lock();
        held.iter()
            .map(|(_, call, _)| (call.request.clone(), call.trace.clone()))
            .collect::<Vec<_>>()
    };

    let plain = sent_requests(false).await;
    assert!(matches!(plain[..], [(ReplicaRequest::Write { .. }, None)]));
    assert_eq!(sent_requests(true).await, plain);
}
