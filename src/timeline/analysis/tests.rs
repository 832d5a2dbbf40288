//! Tests that the analysis gives true causes, using scripted observations.

use a3_types::{Hlc, Version, WriterId};

use super::*;
use crate::observation::*;
use crate::{Cause, MessageKind};

const N1: NodeNum = NodeNum(1);
const N2: NodeNum = NodeNum(2);
const N3: NodeNum = NodeNum(3);
const GET: ClientRequest = ClientRequest {
    action: RequestAction::Get,
    level: "quorum",
    condition: None,
    ttl_ms: None,
    has_idempotency_key: false,
};

/// Returns the version of the key's nth conditional write.
fn version(number: u32) -> Version {
    Version { hlc: Hlc(1), writer: WriterId(1), rmw: 2 * number }
}

fn put(value: &str) -> ClientRequest<'_> {
    ClientRequest { action: RequestAction::Put(Excerpt::from_value(value.as_bytes())), ..GET }
}

fn lock_if(condition: Precondition) -> ClientRequest<'static> {
    ClientRequest { condition: Some(condition), ..put("locked") }
}

fn response(status: u16, version: Version) -> ClientResponse<'static> {
    let problem = (status == 412).then_some("precondition-failed");
    ClientResponse { status, version: Some(version), problem, ..ClientResponse::default() }
}

fn record(number: u32, value: &str) -> RecordExcerpt<'_> {
    RecordExcerpt {
        value: Some(Excerpt::from_value(value.as_bytes())),
        ..tombstone(version(number))
    }
}

fn lease(number: u32) -> RecordExcerpt<'static> {
    RecordExcerpt { expires_at_ms: Some(2000), ..record(number, "locked") }
}

fn tombstone(version: Version) -> RecordExcerpt<'static> {
    RecordExcerpt { version, value: None, expires_at_ms: None }
}

/// Unless a test says otherwise, clients use n1 and the replica is n2.
#[derive(Default)]
struct Script<'a>(Vec<TimedObservation<'a>>);

impl<'a> Script<'a> {
    fn observe(&mut self, node: NodeNum, observation: Observation<'a>) -> Moment {
        let at = self.0.len() as Moment + 1;
        self.0.push(TimedObservation { at, node, observation });
        at
    }

    fn begin(&mut self, request: ClientRequest<'a>) -> Moment {
        self.observe(N1, Observation::Request(request))
    }

    fn begin_order(&mut self, hash: u64) -> Moment {
        let request = self.begin(ClientRequest { has_idempotency_key: true, ..put("sold") });
        self.observe(N1, Observation::IdempotencyKey { request, hash });
        request
    }

    fn end(&mut self, request: Moment, response: ClientResponse<'a>) {
        self.observe(N1, Observation::Response { request, response });
    }

    fn run(&mut self, node: NodeNum, request: ClientRequest<'a>, response: ClientResponse<'a>) {
        let request = self.observe(node, Observation::Request(request));
        self.observe(node, Observation::Response { request, response });
    }

    fn store(&mut self, record: RecordExcerpt<'a>) {
        self.observe(N2, Observation::Row { copy: Some(record), cause: Cause::Unknown });
    }

    fn acquire(&mut self, number: u32) {
        let request = self.begin(lock_if(Precondition::Absent));
        self.store(lease(number));
        self.end(request, response(201, version(number)));
    }

    fn send(&mut self, kind: MessageKind, id: SubjectId) {
        let subject = Subject::from(id);
        self.observe(N1, Observation::Sent { to: N2, kind, subject });
    }

    fn repair(&mut self, record: RecordExcerpt<'a>) {
        let subject = SubjectId::Write(record.version);
        self.send(MessageKind::ReadRepair, subject);
        self.store(record);
        self.observe(N2, Observation::Handled { from: N1, subject, reply: Reaction::Done });
    }

    fn events(&self, kind: EventKind) -> Vec<TimelineEvent> {
        let timeline = build_timeline(b"k", &[N1, N2, N3].into(), &self.0, |at| at);
        timeline.events.into_iter().filter(|event| event.kind == kind).collect()
    }

    fn details(&self) -> Vec<String> {
        let responses = self.events(EventKind::Response).into_iter();
        responses.map(|event| event.detail.unwrap_or_default()).collect()
    }

    fn band_names(&self) -> Vec<String> {
        self.events(EventKind::Stored).into_iter().filter_map(|event| event.short_value).collect()
    }

    fn has_note(&self) -> bool {
        self.events(EventKind::Response).iter().any(|event| event.note.is_some())
    }
}

#[test]
fn read_of_expired_value_is_an_expiry_rather_than_a_repair() {
    let mut script = Script::default();
    script.store(lease(1));
    script.repair(tombstone(version(1).expiry()));
    script.run(N1, GET, response(404, version(1).expiry()));

    let stored = script.events(EventKind::Stored);
    assert_eq!(stored[0].text, "n2 stores locked (v1); it expires in 2.0s");
    assert_eq!(stored[1].cause, Some(Cause::Expiry));
    assert_eq!(script.details(), ["v1 has expired"]);
}

#[test]
fn short_lifetime_is_also_given_in_milliseconds() {
    let mut script = Script::default();
    script.store(RecordExcerpt { expires_at_ms: Some(31), ..lease(1) });

    let stored = script.events(EventKind::Stored);
    assert_eq!(stored[0].text, "n2 stores locked (v1); it expires in 0.0s (30 ms)");
}

#[test]
fn acceptance_names_its_value() {
    let mut script = Script::default();
    let id = SubjectId::Accept(a3_types::Ballot::default());
    let subject = Subject { proposed: Some(record(1, "blue")), ..Subject::from(id) };
    script.observe(N1, Observation::Sent { to: N2, kind: MessageKind::Accept, subject });
    script.observe(N2, Observation::Handled { from: N1, subject: id, reply: Reaction::Done });

    assert_eq!(script.events(EventKind::Received)[0].text, "n2 accepts ballot 1 with blue");
}

#[test]
fn takeover_and_late_renewal_name_the_expiry_unless_the_lock_was_released() {
    let renew = |number| lock_if(Precondition::Version(version(number)));
    let mut script = Script::default();
    script.acquire(1);
    script.acquire(2);
    script.run(N1, renew(1), response(412, version(2)));

    script.store(tombstone(version(3)));
    script.acquire(4);
    script.run(N1, renew(2), response(412, version(4)));

    assert_eq!(script.details(), ["", "v1 has expired", "v1 has expired", "", "the key holds v4"]);
}

#[test]
fn retry_is_already_applied_only_if_another_attempt_wrote_its_version() {
    let mut script = Script::default();
    for order in [1, 2, 1] {
        let request = script.begin_order(order.into());
        script.end(request, response(200, version(order)));
    }

    // Neither of these orders gets a response at first, but one of them is applied.
    script.begin_order(3);
    script.begin_order(4);
    script.store(record(3, "sold"));
    for order in [3, 4] {
        let request = script.begin_order(order.into());
        script.end(request, response(200, version(order)));
    }

    let expected =
        ["", "", "retry, already applied as v1", "retry, already applied as v3", "retry"];
    assert_eq!(script.details(), expected);
}

#[test]
fn first_attempt_is_not_a_retry_even_if_it_is_answered_last() {
    let mut script = Script::default();
    let first = script.begin_order(1);
    let second = script.begin_order(1);
    script.end(second, response(200, version(1)));
    script.end(first, response(200, version(1)));

    assert_eq!(script.details(), ["retry", ""]);
}

#[test]
fn retry_is_recognized_when_its_first_attempt_precedes_the_timeline() {
    let mut script = Script::default();
    script.store(record(2, "sold"));
    let request = script.begin_order(1);
    script.end(request, response(200, version(1)));

    assert_eq!(script.details(), ["retry, already applied as v1"]);
}

#[test]
fn message_is_a_repair_only_if_its_receiver_is_behind() {
    let mut script = Script::default();
    script.store(record(1, "blue"));
    script.send(MessageKind::ReadRepair, SubjectId::Write(version(1)));
    script.repair(record(2, "green"));

    let sent = script.events(EventKind::Sent);
    assert_eq!(sent[0].text, "n1 sends a confirmation of blue (v1) to n2");
    assert_eq!(sent[0].message, Some(MessageKind::Write));
    assert_eq!(sent[1].message, Some(MessageKind::ReadRepair));
}

#[test]
fn failed_write_gives_its_reason_and_outcome_as_plain_text() {
    let failure = ClientResponse {
        status: 503,
        problem: Some("unavailable"),
        detail: Some("no\nquorum"),
        outcome: Some("unknown"),
        ..ClientResponse::default()
    };
    let mut script = Script::default();
    script.run(N1, put("blue"), failure);

    let event = &script.events(EventKind::Response)[0];
    assert_eq!(event.text, r"n1 responds 503: unavailable: no\nquorum (outcome unknown)");
    assert_eq!(event.label, "503, outcome unknown");
}

#[test]
fn lost_update_needs_a_sign_of_several_writers() {
    let after_reads = |nodes: &[NodeNum]| {
        let mut script = Script::default();
        for node in nodes {
            script.run(*node, GET, response(200, version(1)));
        }
        script
    };

    let cases: [(&[NodeNum], _, _); 4] = [
        (&[N1, N2, N3], "8", false),
        (&[N1, N3], "8", false),
        (&[N1, N2], "8", true),
        (&[N1, N2, N3], "9", true),
    ];
    for (read_nodes, second_value, has_note) in cases {
        let mut script = after_reads(read_nodes);
        script.run(N1, put("9"), response(200, version(2)));
        script.run(N2, put(second_value), response(200, version(3)));
        assert_eq!(script.has_note(), has_note, "{read_nodes:?}, {second_value}");
    }

    let mut script = after_reads(&[N1, N2, N3]);
    let concurrent = script.begin(put("9"));
    script.run(N1, put("8"), response(200, version(2)));
    script.end(concurrent, response(200, version(3)));
    assert!(script.has_note());
}

#[test]
fn each_holder_of_a_lock_keeps_its_own_name_across_renewals() {
    let mut script = Script::default();
    script.acquire(1);
    script.store(lease(2));
    assert_eq!(script.band_names(), ["locked", "locked"]);

    script.acquire(3);
    assert_eq!(script.band_names(), ["locked #1", "locked #1", "locked #2"]);
}

#[test]
fn long_values_get_the_same_name_only_if_they_are_equal() {
    let lengths = [0, 5, 10, 15, 40, 1000];
    for before in lengths {
        for after in lengths {
            let values = ["open", "paid", "open"]
                .map(|status| "€".repeat(before) + status + &"€".repeat(after));
            let mut script = Script::default();
            for (number, value) in (1..).zip(&values) {
                script.store(record(number, value));
            }

            let names = script.band_names();
            let is_difference_recorded = before.min(after) <= 15;
            let difference = if is_difference_recorded { "paid" } else { "#2" };
            assert!(names[1].contains(difference), "{names:?}");
            assert!(names[1].chars().count() <= 30, "{names:?}");
            assert_eq!(names[0], names[2]);
        }
    }
}

#[test]
fn reads_without_a_request_are_left_out() {
    let mut script = Script::default();
    let request = script.begin(GET);
    script.send(MessageKind::Read, SubjectId::Read);
    script.end(request, response(200, version(1)));
    script.send(MessageKind::Read, SubjectId::Read);

    assert_eq!(script.events(EventKind::Sent).len(), 1);
}

#[test]
fn acquisition_that_times_out_gets_a_number_but_a_concurrent_renewal_does_not() {
    let timeout = ClientResponse {
        status: 504,
        problem: Some("timeout"),
        outcome: Some("unknown"),
        ..ClientResponse::default()
    };
    let renew = |number| lock_if(Precondition::Version(version(number)));

    for renewal_response in [response(200, version(2)), timeout] {
        let mut script = Script::default();
        script.acquire(1);
        script.run(N1, lock_if(Precondition::Absent), timeout);
        script.run(N1, renew(1), renewal_response);
        script.store(lease(2));

        script.run(N1, lock_if(Precondition::Absent), timeout);
        script.store(lease(3));
        script.run(N1, renew(2), response(412, version(3)));
        assert_eq!(script.band_names(), ["locked #1", "locked #1", "locked #2"]);
    }
}

#[test]
fn value_after_a_tombstone_gets_a_new_number_only_if_it_has_a_ttl() {
    for (successor, name) in [(lease(3), "locked #2"), (record(3, "locked"), "locked")] {
        let mut script = Script::default();
        script.store(lease(1));
        script.store(tombstone(version(2)));
        script.store(successor);
        assert_eq!(script.band_names()[1], name);
    }
}

#[test]
fn version_that_is_reported_as_current_has_not_expired() {
    let mut script = Script::default();
    script.acquire(1);
    script.run(N1, lock_if(Precondition::Version(version(1))), response(412, version(1)));
    script.acquire(2);

    assert_eq!(script.details()[1], "the key holds v1");
}

#[test]
fn expiry_tombstone_is_a_repair_only_if_it_predates_the_read() {
    let expiry = tombstone(version(1).expiry());
    let mut script = Script::default();
    script.store(lease(1));
    script.begin(GET);
    script.observe(N1, Observation::Row { copy: Some(expiry), cause: Cause::Unknown });
    script.send(MessageKind::ReadRepair, SubjectId::Write(expiry.version));
    script.begin(GET);
    script.repair(expiry);

    let sent = script.events(EventKind::Sent);
    assert_eq!(sent[0].message, Some(MessageKind::Write));
    assert_eq!(sent[1].message, Some(MessageKind::ReadRepair));
}

#[test]
fn read_that_is_repeated_after_a_fallback_says_why() {
    for (asks_fallback, is_version_only, label) in
        [(true, true, "again"), (true, false, ""), (false, true, "")]
    {
        let mut script = Script::default();
        let request = script.begin(GET);
        script.send(MessageKind::Read, SubjectId::Read);
        if asks_fallback {
            script.observe(N1, Observation::AskedForHints);
        }
        let subject = Subject { is_version_only, ..Subject::from(SubjectId::Read) };
        script.observe(N1, Observation::Sent { to: N2, kind: MessageKind::Read, subject });
        script.end(request, response(404, version(0)));

        let [first, second] = &script.events(EventKind::Sent)[..] else { panic!("two reads") };

        assert_eq!(first.text, "n1 sends a read to n2");
        assert_eq!(second.label, label);
        assert_eq!(second.text.ends_with("because a hint may have moved there"), label == "again");
    }
}
