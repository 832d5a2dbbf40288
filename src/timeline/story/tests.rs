//! Tests the selection and drawing of stories, with scripted and random timelines.

use std::collections::{BTreeMap, BTreeSet};

use proptest::prelude::*;

use super::*;
use crate::drawing::fits_column;
use crate::{Anomaly, EventKind, MessageKind, draw, draw_story};

const NODES: usize = 3;

fn name(node: usize) -> String {
    format!("n{}", node + 1)
}

fn event(kind: EventKind, node: usize) -> TimelineEvent {
    TimelineEvent { kind, node: Some(name(node)), ..TimelineEvent::default() }
}

fn record(kind: EventKind, node: usize, rank: usize) -> TimelineEvent {
    TimelineEvent {
        value: Some(format!("value{rank}")),
        short_value: Some(format!("value{rank}")),
        version: Some(rank.to_string()),
        rank: Some(rank),
        ..event(kind, node)
    }
}

/// A toy cluster that writes its own timeline. A node that is cut off misses writes.
#[derive(Default)]
struct Cluster {
    events: Vec<TimelineEvent>,
    disks: [usize; NODES],
    cuts: [Option<usize>; NODES],
    newest_rank: usize,
    /// The responses that are still on their way to the clients.
    responses: Vec<TimelineEvent>,
}

impl Cluster {
    fn push(&mut self, event: TimelineEvent) -> Option<usize> {
        self.events.push(event);
        Some(self.events.len() - 1)
    }

    fn send(&mut self, from: usize, kind: MessageKind, arrival: TimelineEvent) {
        let message = Some(kind);
        let sent = TimelineEvent { message, rank: arrival.rank, ..event(EventKind::Sent, from) };
        let follows = self.push(sent.clone());
        let follows = self.push(TimelineEvent { message, follows, ..arrival });
        self.push(TimelineEvent { kind: EventKind::Reply, follows, ..sent });
    }

    fn begin(&mut self, node: usize, label: String, response: TimelineEvent) {
        let follows = self.push(TimelineEvent { label, ..event(EventKind::Request, node) });
        self.responses.push(TimelineEvent { follows, ..response });
    }

    fn get(&mut self, node: usize) -> &mut Self {
        let is_stale = self.disks[node] < self.newest_rank;
        let response = TimelineEvent {
            status: Some(200),
            anomaly: is_stale.then_some(Anomaly::StaleRead),
            note: is_stale.then(|| format!("v{} was acknowledged", self.newest_rank)),
            ..record(EventKind::Response, node, self.disks[node])
        };
        self.begin(node, "GET".into(), response);
        self.send(node, MessageKind::Read, event(EventKind::Received, (node + 1) % NODES));
        self
    }

    fn failing_get(&mut self, node: usize) -> &mut Self {
        let response = TimelineEvent { status: Some(503), ..event(EventKind::Response, node) };
        self.begin(node, "GET".into(), response);
        self
    }

    fn put(&mut self, node: usize) -> &mut Self {
        self.newest_rank += 1;
        let rank = self.newest_rank;
        let response =
            TimelineEvent { status: Some(200), ..record(EventKind::Response, node, rank) };
        self.begin(node, format!("PUT value{rank}"), response);

        for replica in 0..NODES {
            if self.cuts[replica].is_some() {
                let peer = Some(name(replica));
                self.push(TimelineEvent { peer, ..record(EventKind::Hinted, node, rank) });
            } else {
                self.disks[replica] = rank;
                self.send(node, MessageKind::Write, record(EventKind::Stored, replica, rank));
            }
        }
        self
    }

    /// Writes a value that need not be new, with a label such as `PUT ada if v3`.
    fn put_value(&mut self, label: &str, expires_at_ms: Option<u64>) -> &mut Self {
        let request = self.events.len();
        self.put(0);

        self.events[request].label = label.into();
        for event in &mut self.events[request..] {
            event.short_value = label.split(' ').nth(1).map(str::to_owned);
            event.expires_at_ms = expires_at_ms;
        }
        self
    }

    fn renew(&mut self) -> &mut Self {
        self.put_value(&format!("PUT ada if v{}", self.newest_rank), Some(1000))
    }

    fn rejected_put(&mut self, node: usize) -> &mut Self {
        let response = TimelineEvent { status: Some(412), ..event(EventKind::Response, node) };
        self.begin(node, format!("PUT rejected{}", self.events.len()), response);
        self
    }

    fn vote(&mut self, label: &str, failed: bool) -> &mut Self {
        let vote = TimelineEvent { label: label.into(), failed, ..event(EventKind::Received, 1) };
        self.send(0, MessageKind::Prepare, vote);
        self
    }

    fn respond(&mut self) {
        self.events.append(&mut self.responses);
    }

    fn toggle_cut(&mut self, node: usize) {
        if let Some(fault) = self.cuts[node].take() {
            self.push(TimelineEvent { follows: Some(fault), ..event(EventKind::Healed, node) });
            self.disks[node] = self.newest_rank;
            self.send(0, MessageKind::Handoff, record(EventKind::Stored, node, self.newest_rank));
            self.push(TimelineEvent { peer: Some(name(node)), ..event(EventKind::HintRemoved, 0) });
        } else {
            let text = format!("{} is cut off", name(node));
            self.cuts[node] = self.push(TimelineEvent { text, ..event(EventKind::Fault, node) });
        }
    }

    fn repeat(&mut self, count: usize, request: fn(&mut Self) -> &mut Self) {
        for _ in 0..count {
            request(self).respond();
        }
    }

    fn timeline(&self) -> Timeline {
        let nodes = (0..NODES).map(name).collect();
        Timeline { key: "k".into(), nodes, events: self.events.clone() }
    }

    fn story(&self) -> Story {
        Story::select(&self.timeline(), fits_column)
    }
}

fn requests(story: &Story) -> Vec<(&str, usize)> {
    let requests = story.events().filter(|(event, _)| event.kind == EventKind::Request);
    requests.map(|(event, count)| (event.label.as_str(), count)).collect()
}

#[test]
fn short_timeline_is_told_in_full() {
    let mut cluster = Cluster::default();
    cluster.put(0).respond();
    cluster.repeat(3, |cluster| cluster.get(1));

    assert_eq!(cluster.story().timeline, cluster.timeline());
    assert_eq!(Story::without_repetitions(&cluster.timeline()).timeline, cluster.timeline());
    assert!(!draw(&cluster.timeline()).contains("Not shown"));
}

#[test]
fn concurrent_polls_collapse_by_node_and_outcome() {
    let mut cluster = Cluster::default();
    cluster.toggle_cut(2);
    cluster.repeat(1000, |cluster| cluster.get(2).get(2).get(1));
    cluster.put(0).respond();
    cluster.repeat(10_000, |cluster| cluster.get(2));
    cluster.toggle_cut(2);
    cluster.repeat(30, |cluster| cluster.get(2));

    let expected = [("GET", 2000), ("GET", 1000), ("PUT value1", 1), ("GET", 10_000), ("GET", 30)];
    assert_eq!(requests(&cluster.story()), expected);
    assert_eq!(requests(&Story::without_repetitions(&cluster.timeline())), expected);
    assert!(fits_column(&cluster.story()));
}

#[test]
fn repetition_ends_when_the_outcome_changes() {
    let mut cluster = Cluster::default();
    cluster.repeat(20, |cluster| cluster.get(0));
    cluster.failing_get(0).respond();
    cluster.repeat(30, |cluster| cluster.get(0));

    assert_eq!(requests(&cluster.story()), [("GET", 20), ("GET", 1), ("GET", 30)]);
}

#[test]
fn latest_request_keeps_all_its_messages() {
    for (rounds, reads) in [(7, 1), (7, 5), (300, 1)] {
        let mut cluster = Cluster::default();
        cluster.repeat(rounds, |cluster| cluster.put(0).get(0));
        cluster.repeat(reads, |cluster| cluster.get(1));

        let kinds = Vec::from_iter(cluster.story().events().map(|(event, _)| event.kind));
        let read = [EventKind::Sent, EventKind::Received, EventKind::Reply, EventKind::Response];
        assert!(kinds.ends_with(&read), "{rounds} rounds, {reads} reads");
    }
}

#[test]
fn every_round_of_lost_updates_is_drawn() {
    for expires_at_ms in [None, Some(1000)] {
        let mut cluster = Cluster::default();
        let mut expected = Vec::new();
        for put in ["PUT 9", "PUT 8", "PUT 7", "PUT 6", "PUT 5"] {
            cluster.repeat(2, |cluster| cluster.get(0));
            cluster.put_value(put, expires_at_ms).respond();
            cluster.put_value(put, expires_at_ms).respond();
            expected.extend([("GET", 1), ("GET", 1), (put, 1), (put, 1)]);
        }

        assert_eq!(requests(&cluster.story()), expected);
    }
}

#[test]
fn hundred_different_requests_have_no_gap() {
    let mut cluster = Cluster::default();
    cluster.repeat(50, |cluster| cluster.put(0).get(1));

    assert_eq!(requests(&cluster.story()).len(), 100);
    assert!(!draw(&cluster.timeline()).contains("events skipped"));
}

#[test]
fn renewals_and_polls_of_a_lease_collapse() {
    let mut cluster = Cluster::default();
    cluster.repeat(300, |cluster| cluster.renew().get(1));

    assert_eq!(requests(&cluster.story()), [("PUT ada if v0", 300), ("GET", 300)]);
    assert!(fits_column(&cluster.story()));
}

#[test]
fn same_value_is_no_renewal_without_a_running_ttl() {
    for expires_at_ms in [None, Some(0)] {
        let mut cluster = Cluster::default();
        for _ in 0..20 {
            cluster.put_value("PUT ada", expires_at_ms).respond();
        }

        assert_eq!(requests(&cluster.story()), [("PUT ada", 1); 20]);
    }
}

#[test]
fn skipped_writes_are_marked_even_if_they_changed_no_disk() {
    let mut cluster = Cluster::default();
    cluster.repeat(201, |cluster| cluster.rejected_put(0));

    assert!(draw(&cluster.timeline()).contains("events skipped"));
}

#[test]
fn long_values_with_the_same_label_are_not_repetitions() {
    let mut cluster = Cluster::default();
    for _ in 0..10 {
        for name in ["long…ada", "long…bob"] {
            let response = TimelineEvent { status: Some(412), ..event(EventKind::Response, 0) };
            cluster.begin(0, "PUT long…".into(), response);

            let request = cluster.events.last_mut().unwrap();
            request.short_value = Some(name.into());
        }
        cluster.respond();
    }

    let operations = Outline::collapsed(&cluster.timeline(), 2).operations;
    assert_eq!(Vec::from_iter(operations.iter().map(|operation| operation.count)), [10, 10]);
}

#[test]
fn repetition_spans_a_fault_only_if_it_continued_during_the_fault() {
    for (polls, expected) in [(0, vec![("GET", 20); 2]), (1, vec![("GET", 41)])] {
        let mut cluster = Cluster::default();
        cluster.repeat(20, |cluster| cluster.get(0));
        cluster.toggle_cut(2);
        cluster.repeat(polls, |cluster| cluster.get(0));
        cluster.toggle_cut(2);
        cluster.repeat(20, |cluster| cluster.get(0));

        assert_eq!(requests(&cluster.story()), expected);
    }
}

#[test]
fn repetition_shows_the_duration_of_its_slowest_member() {
    let mut cluster = Cluster::default();
    cluster.repeat(20, |cluster| cluster.get(0));
    assert!(!draw(&cluster.timeline()).contains("took"));

    let slow_response = cluster.events.len() - 1;
    cluster.repeat(20, |cluster| cluster.get(0));
    for event in &mut cluster.events[slow_response..] {
        event.at_ms = 1500;
    }
    assert!(draw(&cluster.timeline()).contains(">took up to 1.5 s<"));
}

#[test]
fn band_of_an_expiry_shows_no_version() {
    let mut cluster = Cluster::default();
    cluster.push(TimelineEvent {
        value: None,
        short_value: None,
        expired: true,
        ..record(EventKind::Stored, 0, 3)
    });

    let svg = draw(&cluster.timeline());
    assert!(svg.contains(">expired<"));
    assert!(!svg.contains(">v3<"));
}

#[test]
fn command_in_the_footer_stays_on_one_line() {
    let mut cluster = Cluster::default();
    cluster.toggle_cut(2);
    cluster.repeat(10, |cluster| cluster.put(0).get(2).failing_get(1));

    for count in 1..60 {
        let svg = draw_story(&Story::latest(&cluster.timeline(), count));
        assert!(svg.contains("a3 dev timeline --all"), "{count}");
    }
}

#[test]
fn contested_round_outlasts_uncontested_ones() {
    let mut cluster = Cluster::default();
    cluster.repeat(5, |cluster| cluster.put(0).vote("P1", false).vote("P2", false));
    cluster.put(0).vote("P4", false).vote("×3", true).respond();
    cluster.get(0).respond();

    let events = cluster.story().timeline.events;
    let votes = events.iter().filter(|event| event.is_vote()).map(|event| &event.label);
    assert_eq!(Vec::from_iter(votes), ["P4", "×3"]);
}

#[test]
fn excerpt_shows_an_old_anomaly_with_its_cause_and_the_latest_request() {
    let mut cluster = Cluster::default();
    cluster.repeat(250, |cluster| cluster.put(0));
    for _ in 0..2 {
        cluster.toggle_cut(2);
        cluster.put(0).respond();
        cluster.get(2).respond();
        cluster.toggle_cut(2);
        cluster.repeat(250, |cluster| cluster.put(0));
    }

    let svg = draw(&cluster.timeline());
    for text in
        ["n3 is cut off", "PUT value502", "STALE READ (1)", "PUT value752", "events skipped"]
    {
        assert!(svg.contains(&format!(">{text}</text>")), "{text}");
    }
    assert!(svg.contains("Not shown: 1 stale read, 1 fault, "));
}

#[test]
fn band_expires_only_if_its_record_outlives_the_deadline() {
    for (lifetime_ms, expires) in [(5, true), (50, false)] {
        // The stale read keeps an early record in the story, whose replacement is skipped.
        let mut cluster = Cluster::default();
        cluster.toggle_cut(2);
        cluster.put(0).respond();
        cluster.get(2).respond();
        cluster.repeat(250, |cluster| cluster.put(0));
        for (at_ms, event) in (0..).zip(&mut cluster.events) {
            event.at_ms = at_ms;
            event.expires_at_ms = Some(at_ms + lifetime_ms);
        }

        assert_eq!(draw(&cluster.timeline()).contains(">expired<"), expires);
    }
}

#[test]
fn legend_explains_only_the_symbols_in_use() {
    let mut cluster = Cluster::default();
    cluster.put(0).vote("P1", false).respond();

    let svg = draw(&cluster.timeline());
    let entries = [">message<", ">repair<", ">lost<", "promises ballot", "rejects ballot"];
    assert_eq!(entries.map(|entry| svg.contains(entry)), [true, false, false, true, false]);
}

#[test]
fn every_text_of_an_event_is_escaped() {
    let markup = || "<b>\"é if </text>".to_owned();
    let mut cluster = Cluster::default();
    cluster.toggle_cut(2);
    cluster.put(0).failing_get(2).respond();
    for event in &mut cluster.events {
        event.text = markup();
        event.label = markup();
        event.value = Some(markup());
        event.note = Some(markup());
        event.short_value = Some(markup());
        event.detail = Some(markup());
        event.tag = Some(markup());
    }

    let svg = draw(&Timeline { key: markup(), ..cluster.timeline() });
    assert!(svg.contains("&lt;b&gt;"));
    assert!(!svg.contains("<b>"));
    assert_eq!(svg.matches("<text ").count(), svg.matches("</text>").count());
}

/// What a diagram shows behind an event: the bands, the hints, and the nodes that are cut off.
#[derive(Clone, Debug, Default, PartialEq)]
struct Background<'a> {
    ranks: BTreeMap<(&'a Option<String>, &'a Option<String>), Option<usize>>,
    faults: BTreeSet<&'a Option<String>>,
}

/// Returns the background after each event.
fn backgrounds(events: &[TimelineEvent]) -> Vec<Background<'_>> {
    let mut background = Background::default();
    let mut backgrounds = Vec::new();
    for event in events {
        match event.kind {
            EventKind::Stored | EventKind::Gap | EventKind::Hinted | EventKind::HintRemoved => {
                background.ranks.insert((&event.node, &event.peer), event.rank);
            }
            EventKind::Fault => assert!(background.faults.insert(&event.node)),
            EventKind::Healed => assert!(background.faults.remove(&event.node)),
            _ => {}
        }
        backgrounds.push(background.clone());
    }
    backgrounds
}

fn assert_order_and_state_are_kept(timeline: &Timeline, story: &Story) {
    assert!(story.sources.is_sorted_by(|earlier, later| earlier.index < later.index));

    let actual = backgrounds(&timeline.events);
    let shown = backgrounds(&story.timeline.events);
    for (position, source) in story.sources.iter().enumerate() {
        let event = &story.timeline.events[position];
        let original = &timeline.events[source.index];
        assert_eq!(&TimelineEvent { follows: original.follows, ..event.clone() }, original);
        assert!(event.kind != EventKind::Response || event.follows.is_some());
        if !source.is_carried {
            assert_eq!(shown[position], actual[source.index]);
        }
    }
    assert_eq!(shown.last(), actual.last());
}

/// Checks that each matching event is either in the story, or counted below the picture.
fn assert_accounted_for(
    timeline: &Timeline,
    story: &Story,
    noun: &str,
    matches: fn(&TimelineEvent) -> bool,
) {
    let total = timeline.events.iter().filter(|event| matches(event)).count();
    let shown: usize =
        story.events().filter(|(event, _)| matches(event)).map(|(_, count)| count).sum();
    if shown != total {
        assert!(draw_story(story).contains(&format!(" {} {noun}", total - shown)));
    }
}

/// Whether the picture has a break where the event at `index` would be.
fn is_in_break(story: &Story, index: usize) -> bool {
    let (before, after) =
        story.sources.split_at(story.sources.partition_point(|source| source.index < index));
    let carried = before.iter().rev().take_while(|source| source.is_carried);
    carried.chain(after.first()).any(|source| source.follows_break)
}

/// Whether the request at `index` lies within a drawn box that counts requests like it.
fn is_in_repetition(timeline: &Timeline, story: &Story, index: usize) -> bool {
    operations::pair(&story.timeline.events).into_iter().any(|drawn| {
        let first = story.sources[drawn.request];
        first.count > 1
            && (first.index..story.sources[drawn.end()].index).contains(&index)
            && timeline.events[first.index].short_value == timeline.events[index].short_value
            && !operations::is_read(&timeline.events[first.index])
    })
}

fn timelines(steps_max: usize) -> impl Strategy<Value = Timeline> {
    let step = (0..15, 0..NODES, prop::bool::weighted(0.7));
    prop::collection::vec(step, 0..steps_max).prop_map(|steps| {
        let mut cluster = Cluster::default();
        cluster.put(0).respond();
        for (action, node, responds) in steps {
            match action {
                0 | 1 => cluster.toggle_cut(node),
                2 => _ = cluster.push(event(EventKind::Gap, node)),
                3 => _ = cluster.failing_get(node),
                4 => _ = cluster.vote("P1", node == 0),
                5 => cluster.repeat(6, |cluster| cluster.get(2)),
                6..9 => _ = cluster.put(node),
                9 => cluster.repeat(4, Cluster::renew),
                10 => _ = cluster.put_value("PUT same", None),
                11 => _ = cluster.rejected_put(node),
                _ => _ = cluster.get(node),
            }
            if responds {
                cluster.respond();
            }
        }
        cluster.timeline()
    })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(128))]

    #[test]
    fn every_write_is_drawn_or_counted_or_in_a_marked_gap(timeline in timelines(500)) {
        let story = Story::select(&timeline, fits_column);
        let drawn: BTreeSet<_> = story.sources.iter().map(|source| source.index).collect();
        let operations = operations::pair(&timeline.events);

        for index in operations.iter().map(|operation| operation.request) {
            if !operations::is_read(&timeline.events[index]) && !drawn.contains(&index) {
                assert!(is_in_break(&story, index) || is_in_repetition(&timeline, &story, index));
            }
        }
        if operations.len() <= 200 {
            let counted: usize = requests(&story).iter().map(|(_, count)| count).sum();
            assert_eq!(counted, operations.len());
        }
        assert_order_and_state_are_kept(&timeline, &story);
    }

    #[test]
    fn story_preserves_order_and_state_and_accounts_for_omitted_events(timeline in timelines(70)) {
        let is_anomaly = |event: &TimelineEvent| event.anomaly.is_some();
        let is_fault = |event: &TimelineEvent| event.kind == EventKind::Fault;
        let is_request = |event: &TimelineEvent| event.kind == EventKind::Request;

        let selected = Story::select(&timeline, fits_column);
        assert_eq!(
            selected.timeline.events.iter().any(is_anomaly),
            timeline.events.iter().any(is_anomaly)
        );
        assert_eq!(Story::complete(&timeline).timeline, timeline);

        let collapsed = Story::without_repetitions(&timeline);
        for story in [selected, collapsed, Story::latest(&timeline, 20)] {
            assert_order_and_state_are_kept(&timeline, &story);
            assert_accounted_for(&timeline, &story, "stale read", is_anomaly);
            assert_accounted_for(&timeline, &story, "fault", is_fault);
            assert_accounted_for(&timeline, &story, "request", is_request);
        }
    }
}
