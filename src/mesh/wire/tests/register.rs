//! Generators and validation tests for Paxos register messages.

use a3_types::limits::REGISTER_RESULTS_MAX;
use a3_types::{
    Accepted, FoundResults, IdempotencyHistory, IdempotencyId, IdempotencyRecord, IdempotentResult,
    OpId, Promise, UpdateError,
};

use super::*;

pub(super) fn ballot() -> impl Strategy<Value = Ballot> {
    any::<(u64, u32)>().prop_map(|(hlc, writer)| Ballot { hlc: Hlc(hlc), writer: WriterId(writer) })
}

pub(super) fn remembered() -> impl Strategy<Value = IdempotencyRecord> {
    let answer = prop_oneof![Just(0), any::<i64>()].prop_flat_map(|number| {
        prop::sample::select(vec![
            IdempotentResult::Created,
            IdempotentResult::Replaced,
            IdempotentResult::ConditionFailed,
            IdempotentResult::Added { created: true, sum: number },
            IdempotentResult::Added { created: false, sum: number },
            IdempotentResult::Unfit(UpdateError::OutOfRange { counter: number }),
            IdempotentResult::Unfit(UpdateError::NotANumber),
            IdempotentResult::Unfit(UpdateError::NotJson),
            IdempotentResult::Unfit(UpdateError::TooLarge { bytes_max: number as u32 as usize }),
        ])
    });
    (any::<(u128, u128, u64)>(), answer, version()).prop_map(
        |((key, request, until_ms), answer, version)| IdempotencyRecord {
            request: IdempotencyId { key, request },
            answer,
            version,
            until_ms,
        },
    )
}

pub(super) fn accepted() -> impl Strategy<Value = Accepted> {
    let recent = prop::collection::vec(remembered(), 0..=12).prop_map(IdempotencyHistory::new);
    (ballot(), any::<u128>(), prop::option::of(record()), recent).prop_map(
        |(ballot, op, record, recent)| Accepted {
            ballot,
            op: OpId(Uuid::from_u128(op)),
            record,
            recent,
        },
    )
}

/// Often generates a promise whose accepted record is also the stored one.
pub(super) fn promise() -> impl Strategy<Value = Promise> {
    let parts = (prop::option::of(accepted()), prop::option::of(record()), floor(), any::<bool>());
    let results =
        (prop::collection::vec(remembered(), 0..3), any::<bool>(), any::<bool>()).prop_map(
            |(matches, has_overflow, is_full)| FoundResults { matches, has_overflow, is_full },
        );
    (parts, results).prop_map(|((accepted, record, floor, same), results)| {
        let stored = accepted.as_ref().filter(|_| same).and_then(|a| a.record.clone());
        Promise { accepted, record: stored.or(record), floor, results }
    })
}

fn stored(value: Vec<u8>) -> Record {
    let key = Key::new("k").unwrap();
    Record::new(&key, Version::plain(Hlc(5), WriterId(1)), Hlc(5), Content::value(value))
}

fn state(record: Option<Record>) -> Accepted {
    Accepted {
        ballot: Ballot::default(),
        op: OpId(Uuid::nil()),
        record,
        recent: IdempotencyHistory::NONE,
    }
}

fn encode_promise(promise: Promise) -> proto::Reply {
    replica::write_reply(
        1,
        Ok(ReplicaReply::Promised(Box::new(promise))),
        &mut TopologyCache::default(),
    )
}

#[test]
fn promise_sends_record_once_if_accepted_equals_stored() {
    let record = stored(vec![7; 1000]);
    let promise = |accepted: Record, record: Option<Record>| Promise {
        accepted: Some(state(Some(accepted))),
        record,
        floor: Floor::default(),
        results: Default::default(),
    };
    let same = promise(record.clone(), Some(record.clone()));
    let altered = Record { checksum: record.checksum ^ 1, ..record.clone() };
    let different = promise(record.clone(), Some(altered));
    let accepted_only = promise(record, None);

    let bytes = |promise: &Promise| encode_promise(promise.clone()).encoded_len();
    assert!((1000..1200).contains(&bytes(&same)));
    assert!((1000..1200).contains(&bytes(&accepted_only)));
    assert!((2000..2400).contains(&bytes(&different)));

    for promise in [same, different, accepted_only] {
        let wire = round_trip(&encode_promise(promise.clone()));
        let read = replica::read_reply(wire.reply, &mut TopologyCache::default());
        assert_eq!(read, Ok(ReplicaReply::Promised(Box::new(promise))));
    }
}

fn valid() -> proto::Accepted {
    let recent = proto::Remembered {
        number: 0,
        key: vec![1; 16].into(),
        request: vec![2; 16].into(),
        answer: proto::remembered::Answer::Replaced.into(),
        version: Some(proto::Version::default()),
        until_ms: 0,
    };
    proto::Accepted {
        ballot: Some(proto::Ballot::default()),
        op: vec![3; 16].into(),
        record: None,
        recent: vec![recent],
        as_stored: false,
        next: None,
    }
}

fn broken_states() -> Vec<proto::Accepted> {
    let recent = |change: fn(&mut proto::Remembered)| {
        let mut state = valid();
        state.recent.iter_mut().for_each(change);
        state
    };
    vec![
        proto::Accepted { ballot: None, ..valid() },
        proto::Accepted { op: vec![3; 15].into(), ..valid() },
        proto::Accepted { op: vec![].into(), ..valid() },
        proto::Accepted { record: Some(proto::Record::default()), ..valid() },
        proto::Accepted {
            recent: vec![valid().recent[0].clone(); REGISTER_RESULTS_MAX + 1],
            ..valid()
        },
        recent(|r| r.key = vec![1; 17].into()),
        recent(|r| r.request = vec![].into()),
        recent(|r| r.answer = 0),
        recent(|r| r.answer = 99),
        recent(|r| r.version = None),
    ]
}

#[test]
fn malformed_states_are_rejected() {
    let accept = |state| proto::Request {
        id: 1,
        epoch: 1,
        is_background: false,
        is_read_repair: false,
        key: "k".into(),
        request: Some(request::Request::Accept(Box::new(state))),
        trace: None,
        results_of: Vec::new(),
    };
    let at_limit = proto::Accepted {
        recent: vec![valid().recent[0].clone(); REGISTER_RESULTS_MAX],
        ..valid()
    };

    assert!(replica::read_request(accept(valid())).is_ok());
    assert!(replica::read_request(accept(at_limit)).is_ok());
    assert!(replica::read_request(proto::Request { key: "".into(), ..accept(valid()) }).is_err());

    let refers_to_stored = proto::Accepted { as_stored: true, ..valid() };
    for state in broken_states().into_iter().chain([refers_to_stored]) {
        assert!(replica::read_request(accept(state.clone())).is_err(), "{state:?}");
    }
}

#[test]
fn malformed_promise_becomes_lost() {
    let read = |accepted, record, floor| {
        let promise =
            proto::Promise { accepted: Some(accepted), record, floor, results: Default::default() };
        replica::read_reply(
            Some(proto::reply::Reply::Promised(Box::new(promise))),
            &mut TopologyCache::default(),
        )
    };

    let record = proto::Record { version: Some(proto::Version::default()), ..Default::default() };
    let refers_to_stored = proto::Accepted { as_stored: true, ..valid() };
    assert!(read(valid(), None, None).is_ok());
    assert!(read(refers_to_stored.clone(), Some(record.clone()), None).is_ok());

    let twice = proto::Accepted { record: Some(record.clone()), ..refers_to_stored.clone() };
    assert_eq!(read(twice, Some(record.clone()), None), Err(PeerError::Lost));
    assert_eq!(
        read(refers_to_stored, None, None),
        Err(PeerError::Lost),
        "there is no stored record to refer to"
    );
    assert_eq!(read(valid(), Some(proto::Record::default()), None), Err(PeerError::Lost));
    assert_eq!(read(valid(), None, Some(proto::Floor::default())), Err(PeerError::Lost));
    for state in broken_states() {
        assert_eq!(
            read(state.clone(), Some(record.clone()), None),
            Err(PeerError::Lost),
            "{state:?}"
        );
    }
}

/// Messages on the hot path are moved many times, so the large register variants are boxed to keep
/// the enums small.
#[test]
fn register_messages_do_not_enlarge_others() {
    let hint = size_of::<proto::KeepHint>();
    assert!(size_of::<request::Request>() <= hint + 8);
    assert!(size_of::<proto::reply::Reply>() <= size_of::<proto::ReadReply>() + 8);
}
