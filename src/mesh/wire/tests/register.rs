//! Tests of the register's messages: states, promises, and invalid ones.

use a3_types::limits::REGISTER_RESULTS_MAX;
use a3_types::{
    Accepted, FoundResults, IdempotencyHistory, IdempotencyId, IdempotencyRecord, IdempotentResult,
    OpId, Promise, UpdateError,
};

use super::*;

pub(super) fn ballot() -> impl Strategy<Value = Ballot> {
    any::<(u64, u32)>().prop_map(|(hlc, writer)| Ballot { hlc: Hlc(hlc), writer: Writer(writer) })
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
    Record::seal(&key, Version::plain(Hlc(5), Writer(1)), Hlc(5), Content::value(value))
}

fn state(record: Option<Record>) -> Accepted {
    Accepted {
        ballot: Ballot::default(),
        op: OpId(Uuid::nil()),
        record,
        recent: IdempotencyHistory::NONE,
    }
}

fn sent(promise: Promise) -> proto::Reply {
    replica::reply(1, Ok(ReplicaReply::Promised(Box::new(promise))), &mut LastTopology::default())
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
    let one_apart = Record { checksum: record.checksum ^ 1, ..record.clone() };
    let apart = promise(record.clone(), Some(one_apart));
    let accepted_only = promise(record, None);
    let bytes = |promise: &Promise| sent(promise.clone()).encoded_len();
    assert!((1000..1200).contains(&bytes(&same)));
    assert!((1000..1200).contains(&bytes(&accepted_only)));
    assert!((2000..2400).contains(&bytes(&apart)));
    for promise in [same, apart, accepted_only] {
        let wire = wired(&sent(promise.clone()));
        let read = replica::read_reply(wire.reply, &mut LastTopology::default());
        assert_eq!(read, Ok(ReplicaReply::Promised(Box::new(promise))));
    }
}

fn sound() -> proto::Accepted {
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
        let mut state = sound();
        state.recent.iter_mut().for_each(change);
        state
    };
    vec![
        proto::Accepted { ballot: None, ..sound() },
        proto::Accepted { op: vec![3; 15].into(), ..sound() },
        proto::Accepted { op: vec![].into(), ..sound() },
        proto::Accepted { record: Some(proto::Record::default()), ..sound() },
        proto::Accepted {
            recent: vec![sound().recent[0].clone(); REGISTER_RESULTS_MAX + 1],
            ..sound()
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
    let most = proto::Accepted {
        recent: vec![sound().recent[0].clone(); REGISTER_RESULTS_MAX],
        ..sound()
    };
    assert!(replica::read_request(accept(sound())).is_ok());
    assert!(replica::read_request(accept(most)).is_ok());
    assert!(replica::read_request(proto::Request { key: "".into(), ..accept(sound()) }).is_err());
    let refers = proto::Accepted { as_stored: true, ..sound() };
    for state in broken_states().into_iter().chain([refers]) {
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
            &mut LastTopology::default(),
        )
    };
    let record = proto::Record { version: Some(proto::Version::default()), ..Default::default() };
    let refers = proto::Accepted { as_stored: true, ..sound() };
    assert!(read(sound(), None, None).is_ok());
    assert!(read(refers.clone(), Some(record.clone()), None).is_ok());
    let twice = proto::Accepted { record: Some(record.clone()), ..refers.clone() };
    assert_eq!(read(twice, Some(record.clone()), None), Err(PeerError::Lost));
    assert_eq!(
        read(refers, None, None),
        Err(PeerError::Lost),
        "there is no stored record to refer to"
    );
    assert_eq!(read(sound(), Some(proto::Record::default()), None), Err(PeerError::Lost));
    assert_eq!(read(sound(), None, Some(proto::Floor::default())), Err(PeerError::Lost));
    for state in broken_states() {
        assert_eq!(
            read(state.clone(), Some(record.clone()), None),
            Err(PeerError::Lost),
            "{state:?}"
        );
    }
}

/// Messages of the hot path are moved many times. Those of the register are boxed, so that they do
/// not enlarge the others.
#[test]
fn register_messages_do_not_enlarge_others() {
    let hint = size_of::<proto::KeepHint>();
    assert!(size_of::<request::Request>() <= hint + 8);
    assert!(size_of::<proto::reply::Reply>() <= size_of::<proto::ReadReply>() + 8);
}
