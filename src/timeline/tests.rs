//! End-to-end tests that send scripted observations through real sockets, analysis and drawing.

use std::sync::Arc;

use a3_ports::{CommitObserver as _, DiskChange, DiskChangeReason};
use a3_types::{Content, Hlc, Key, NodeNum, Record, Version, WriterId};

use crate::observation::{GapReason, MessageLoss, Observation, Reaction, Subject, SubjectId};
use crate::recording::history::{HISTORY_BYTES_MAX, KeyHistories, LogEntry};
use crate::recording::*;
use crate::*;

const N1: NodeNum = NodeNum(1);
const N2: NodeNum = NodeNum(2);
const PUT: RequestAction =
    RequestAction::Put(Excerpt { start: b"v", end: b"", middle_hash: None, length: 1 });

fn key() -> Key {
    Key::new("<k>").unwrap()
}

fn version(number: u64) -> Version {
    Version::plain(Hlc(number), WriterId(1))
}

fn change(number: u64, value: &[u8]) -> [DiskChange; 1] {
    let record = Record::new(&key(), version(number), Hlc(number), Content::value(value.to_vec()));
    [DiskChange {
        key: key(),
        hint_for: None,
        record: Some(record),
        reason: DiskChangeReason::Request,
    }]
}

/// Two recorders and their collector. Clients use n1.
struct Recording {
    collector: Collector,
    n1: Arc<Recorder>,
    n2: Arc<Recorder>,
}

impl Recording {
    fn new() -> Self {
        let collector = Collector::default();
        let [n1, n2] =
            [N1, N2].map(|node| Recorder::start(collector.connect(node, false).unwrap()).unwrap());
        Self { collector, n1, n2 }
    }

    fn begin(&self, action: RequestAction, has_idempotency_key: bool) -> Moment {
        let request = ClientRequest {
            action,
            level: "one",
            condition: None,
            ttl_ms: None,
            has_idempotency_key,
        };
        self.n1.record_request(&key(), request)
    }

    fn end(&self, request: Moment, number: u64) {
        let response =
            ClientResponse { status: 200, version: Some(version(number)), ..Default::default() };
        self.n1.record_response(&key(), request, response);
    }

    fn run(&self, action: RequestAction, number: u64) {
        self.end(self.begin(action, false), number);
    }

    fn store(&self, number: u64, value: &[u8]) {
        self.n2.before_commit(&change(number, value));
        self.n2.after_commit();
    }

    async fn timeline(&self) -> Timeline {
        let until = self.collector.catch_up(&[N1, N2]).await;
        self.collector.timeline(key().as_bytes(), 0, until, u64::MAX / 2).unwrap()
    }

    async fn anomalies(&self) -> Vec<Anomaly> {
        self.timeline().await.events.iter().filter_map(|event| event.anomaly).collect()
    }
}

#[tokio::test]
async fn old_version_is_an_anomaly_only_if_the_newer_write_was_acknowledged_first() {
    for (action, anomaly) in [(RequestAction::Get, Anomaly::StaleRead), (PUT, Anomaly::LostWrite)] {
        let recording = Recording::new();
        let concurrent = recording.begin(action, false);
        recording.run(PUT, 2);
        recording.end(concurrent, 1);
        assert_eq!(recording.anomalies().await, []);

        recording.run(action, 1);
        assert_eq!(recording.anomalies().await, [anomaly]);
    }
}

#[tokio::test]
async fn lane_ends_when_its_node_leaves() {
    let recording = Recording::new();
    recording.store(1, b"blue");
    recording.timeline().await;

    recording.collector.remove_member(N2);
    recording.collector.remove_member(N2);

    let timeline = recording.timeline().await;
    let kinds: Vec<_> = timeline.events.iter().map(|event| event.kind).collect();
    assert_eq!(timeline.nodes, ["n1", "n2"]);
    assert_eq!(kinds, [EventKind::Stored, EventKind::Left]);
    assert!(draw(&timeline).contains(">left the cluster<"));
}

#[tokio::test]
async fn former_member_has_no_lane_if_it_never_saw_the_key() {
    let recording = Recording::new();
    recording.run(PUT, 1);

    recording.collector.remove_member(N2);

    assert_eq!(recording.timeline().await.nodes, ["n1"]);
}

#[tokio::test]
async fn retries_and_dropped_responses_prove_nothing() {
    let recording = Recording::new();
    recording.run(PUT, 2);
    recording.end(recording.begin(PUT, true), 1);
    recording.run(PUT, 3);
    recording.n1.record_dropped_response(&key(), version(3));
    recording.run(RequestAction::Get, 2);

    assert_eq!(recording.anomalies().await, []);
}

#[tokio::test]
async fn overwriting_one_read_version_twice_gets_a_note() {
    let recording = Recording::new();
    let get = RequestAction::Get;
    for (action, number) in [(get, 1), (PUT, 2), (get, 2), (get, 2), (PUT, 3), (PUT, 4)] {
        recording.run(action, number);
    }

    let notes: Vec<_> =
        recording.timeline().await.events.iter().filter_map(TimelineEvent::remark).collect();
    assert_eq!(notes.len(), 1, "{notes:?}");
    assert!(notes[0].contains("v2, was read 2 times and then overwritten 2 times"), "{notes:?}");
}

#[tokio::test]
async fn change_is_attributed_to_the_message_that_arrived() {
    let recording = Recording::new();
    let id = SubjectId::Write(version(1));
    let send = |kind| {
        recording.n1.record(&key(), &Observation::Sent { to: N2, kind, subject: Subject::from(id) })
    };
    let [lost, handoff, _] =
        [MessageKind::Write, MessageKind::Handoff, MessageKind::AntiEntropy].map(send);

    recording.store(1, b"green");
    recording
        .n2
        .record(&key(), &Observation::Handled { from: N1, subject: id, reply: Reaction::Done });
    recording
        .n1
        .record(&key(), &Observation::Replied { sent: handoff, result: Ok(Reaction::Done) });
    recording
        .n1
        .record(&key(), &Observation::Replied { sent: lost, result: Err(MessageLoss::NoReply) });

    let events = recording.timeline().await.events;
    assert_eq!(events[3].text, "n2 stores green (v1), from the hint that n1 kept");
    assert_eq!(events.iter().filter_map(|event| event.follows).collect::<Vec<_>>(), [1, 3, 0]);
}

#[tokio::test]
async fn hint_that_arrives_after_a_repair_has_its_own_label() {
    let recording = Recording::new();
    recording.store(1, b"green");

    let id = SubjectId::Write(version(1));
    let subject = Subject::from(id);
    let reply = Reaction::Kept(version(1));
    recording.n1.record(&key(), &Observation::Sent { to: N2, kind: MessageKind::Handoff, subject });
    recording.n2.record(&key(), &Observation::Handled { from: N1, subject: id, reply });

    assert!(draw(&recording.timeline().await).contains(">late hint<"));
}

#[tokio::test]
async fn commit_that_never_finishes_is_a_gap() {
    let recording = Recording::new();
    recording.store(1, b"blue");
    recording.n2.before_commit(&change(2, b"green"));
    assert_eq!(recording.timeline().await.events.len(), 1);

    recording.n2.close();
    let kinds: Vec<_> = recording.timeline().await.events.iter().map(|event| event.kind).collect();
    assert_eq!(kinds, [EventKind::Stored, EventKind::Gap]);
}

#[tokio::test]
async fn trimmed_log_shows_a_gap_and_keeps_the_state_of_each_disk() {
    let recording = Recording::new();
    recording.store(1, b"blue");
    for _ in 0..20_000 {
        recording.run(RequestAction::Get, 1);
    }

    let timeline = recording.timeline().await;
    assert_eq!(timeline.events[0].kind, EventKind::Gap);
    assert_eq!(timeline.events[1].value.as_deref(), Some("blue"));
    assert!(timeline.events.len() < 40_000);
    assert!(draw(&timeline).contains(">blue<"));
}

#[tokio::test]
async fn polling_does_not_displace_an_early_write() {
    let recording = Recording::new();
    recording.run(PUT, 1);
    let subject = Subject::from(SubjectId::Read);
    for _ in 0..4000 {
        let request = recording.begin(RequestAction::Get, false);
        for _ in 0..10 {
            recording
                .n1
                .record(&key(), &Observation::Sent { to: N2, kind: MessageKind::Read, subject });
        }
        recording.end(request, 1);
    }

    let events = recording.timeline().await.events;
    assert_eq!(events[0].label, "PUT v");
    assert_eq!(events[events.len() - 2].message, Some(MessageKind::Read));
}

#[tokio::test]
async fn error_details_are_truncated_and_escaped() {
    let recording = Recording::new();
    let detail = "<b>".to_owned() + &"€".repeat(1 << 20);
    let failure = ClientResponse {
        status: 503,
        problem: Some("unavailable"),
        detail: Some(&detail),
        ..Default::default()
    };
    recording.n1.record_response(&key(), recording.begin(PUT, false), failure);

    let timeline = recording.timeline().await;
    assert_eq!(timeline.events[1].detail.as_deref(), Some(&detail[..198]));
    assert!(!draw(&timeline).contains("<b>"));
}

#[test]
fn busy_keys_do_not_push_out_a_quiet_one_and_memory_is_bounded() {
    let mut encoded = postcard::to_stdvec(&Observation::ResponseDropped(version(1))).unwrap();
    encoded.resize(1000, 0);
    let entry = |at| LogEntry { at, node: N1, topic: frame::Topic::Other, encoded: &encoded };
    let mut history = KeyHistories::default();
    history.add(b"quiet", entry(1));

    for (keys, is_kept) in [(500, true), (50_000, false)] {
        for at in 2..50_000_u64 {
            history.add(&(at % keys).to_le_bytes(), entry(keys + at));
            assert!(history.used_bytes <= HISTORY_BYTES_MAX);
        }
        assert_eq!(history.observations(b"quiet", 0, u64::MAX).is_some(), is_kept);
    }

    history.add(b"quiet", entry(200_000));
    assert_eq!(
        history.observations(b"quiet", 0, u64::MAX).unwrap()[0].observation,
        Observation::Gap(GapReason::Trimmed)
    );
}

#[tokio::test]
async fn keys_and_values_are_truncated_and_escaped() {
    let recording = Recording::new();
    recording.store(1, b"<b>\x1b\0\xff");
    recording.store(2, "€".repeat(1 << 20).as_bytes());

    let timeline = recording.timeline().await;
    assert_eq!(timeline.events[0].value.as_deref(), Some(r"<b>\u{1b}\u{0}\xff"));
    assert_eq!(timeline.events[1].value, Some("€".repeat(21) + "… (3145728 bytes)"));

    let svg = draw(&timeline);
    assert!(svg.contains("&lt;b&gt;"));
    assert!(!svg.contains("<b>"));
    assert!(!svg.contains("<k>"));
}

#[test]
fn different_values_under_one_version_are_told_apart() {
    let recording = MemoryRecording::new(0);
    Recorder::in_memory(N1, &recording).before_commit(&change(1, b"blue"));
    Recorder::in_memory(N2, &recording).before_commit(&change(1, b"red"));

    let timeline = recording.timeline(&key(), &[N1, N2].into());

    let sentences: Vec<_> = timeline.events.iter().map(|event| &event.text).collect();
    assert_eq!(sentences, ["n1 stores blue (v1)", "n2 stores red (v1)"]);
}

#[tokio::test]
async fn full_log_of_a_binary_value_fits_into_a_reply() {
    let recording = Recording::new();
    recording.store(1, &[0x1f; 64]);
    let subject = Subject::from(SubjectId::Write(version(1)));
    for _ in 0..20_000 {
        let message = Observation::Sent { to: N2, kind: MessageKind::Write, subject };
        recording.n1.record(&key(), &message);
    }

    // The debug format escapes strings as JSON does, and has more fields.
    let timeline = recording.timeline().await;
    let bytes = format!("{timeline:?}").len();
    assert!(bytes < 16 << 20, "{bytes}");
    assert_eq!(timeline.events[0].kind, EventKind::Gap);
    assert_eq!(timeline.events[1].kind, EventKind::Stored);
}

#[tokio::test]
async fn timeline_waits_for_a_slow_commit_instead_of_omitting_later_requests() {
    let recording = Recording::new();
    recording.n2.before_commit(&change(1, b"v"));
    recording.run(PUT, 1);
    let slow_sync = async {
        tokio::time::sleep(std::time::Duration::from_millis(100)).await;
        recording.n2.after_commit();
    };

    let (during_commit, ()) = tokio::join!(recording.timeline(), slow_sync);

    assert_eq!(during_commit.events.len(), recording.timeline().await.events.len());
}
