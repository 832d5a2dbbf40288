//! Tests of the conversions: every message survives the round trip, and no input causes a panic.

mod changes;
mod damage;
mod peer;
pub(in crate::mesh) mod propose;
mod purge;
mod register;
mod scan;
pub(in crate::mesh) mod tree;

use std::sync::Arc;

use a3_ports::{
    CallKind, Header, PeerError, PeerReply, PeerRequest, ReadPart, RecordSummary, Refusal,
    ReplicaCall, ReplicaReply, ReplicaRequest, ReplicaResult,
};
use a3_types::{
    Ballot, ClusterId, Content, ContentType, Epoch, FeatureLevel, Floor, Hlc, InstanceId, Key,
    Member, NodeNum, Record, Slot, Topology, Trace, Version, WriterId,
};
use proptest::prelude::*;
use prost::Message;
use uuid::Uuid;

use super::proto::{self, request};
use super::replica::{self, TopologyCache};
use super::{CallMessage, read_header, read_reply, write_header};

pub(in crate::mesh) fn topology(members: u16) -> Topology {
    let member = |n: u16| Member {
        node: NodeNum(n),
        instance: InstanceId(Uuid::from_u128(n.into())),
        writer: WriterId(n.into()),
        zone: None,
        weight: 1,
        mesh_address: format!("127.0.0.1:5005{n}"),
        http_address: format!("127.0.0.1:800{n}"),
    };
    Topology {
        epoch: Epoch(1),
        cluster_id: ClusterId(Uuid::from_u128(9)),
        rf: 1,
        members: (1..=members).map(member).collect(),
        ring: Slot::all().map(|s| vec![NodeNum(u16::from(s.0) % members + 1)]).collect(),
        next_writer: WriterId(u32::from(members) + 1),
        moving: None,
        features: FeatureLevel::SUPPORTED,
        data_losses: Vec::new(),
    }
}

fn epoch() -> impl Strategy<Value = Epoch> {
    any::<u64>().prop_map(Epoch)
}

fn node() -> impl Strategy<Value = NodeNum> {
    any::<u16>().prop_map(NodeNum)
}

fn instance() -> impl Strategy<Value = InstanceId> {
    any::<u128>().prop_map(|id| InstanceId(Uuid::from_u128(id)))
}

prop_compose! {
    fn header()(
        cluster in any::<Option<u128>>(), node in node(), instance in instance(),
        (hlc, wall_ms) in any::<(u64, u64)>(), [mark, known_mark] in any::<[Option<u64>; 2]>(),
    ) -> Header {
        let cluster = cluster.map(|id| ClusterId(Uuid::from_u128(id)));
        Header { cluster, node, instance, hlc: Hlc(hlc), wall_ms, mark, known_mark }
    }
}

fn key() -> impl Strategy<Value = Key> {
    prop::collection::vec(any::<u8>(), 1..40).prop_map(|bytes| Key::new(bytes).unwrap())
}

fn version() -> impl Strategy<Value = Version> {
    any::<(u64, u32, u32)>().prop_map(|(h, w, rmw)| Version {
        hlc: Hlc(h),
        writer: WriterId(w),
        rmw,
    })
}

fn content() -> impl Strategy<Value = Content> {
    let bytes =
        prop_oneof![19 => prop::collection::vec(any::<u8>(), 0..40), 1 => Just(vec![7u8; 100_000])];
    let value = (bytes, prop::option::of("[ -~]{1,20}"), any::<Option<u64>>());
    prop_oneof![
        Just(Content::Tombstone),
        value.prop_map(|(bytes, content_type, expires_at_ms)| Content::Value {
            bytes: bytes.into(),
            content_type: content_type.map(|c| ContentType::new(c).unwrap()),
            expires_at_ms,
        }),
    ]
}

/// Also generates records with a wrong checksum. The wire carries them unchanged, and the replica
/// rejects them.
fn record() -> impl Strategy<Value = Record> {
    (version(), any::<u64>(), content(), any::<u64>()).prop_map(
        |(version, written, content, checksum)| Record {
            version,
            written: Hlc(written),
            content,
            checksum,
        },
    )
}

pub(in crate::mesh) fn trace() -> impl Strategy<Value = Option<Arc<Trace>>> {
    let parent = prop::option::of("[0-9a-e]{2}-[0-9a-f]{32}-[0-9a-f]{16}-[0-9a-f]{2}");
    let trace = ("[!-~]{1,128}", parent)
        .prop_map(|(id, parent)| Trace::new(&id, parent.as_deref()).unwrap());
    prop::option::of(trace.prop_map(Arc::new))
}

pub(in crate::mesh) fn call() -> impl Strategy<Value = ReplicaCall> {
    let part = proptest::sample::select(vec![
        ReadPart::Record,
        ReadPart::Version,
        ReadPart::RecordUnlessLarge,
        ReadPart::VersionUnlessLarge,
    ]);
    let request = prop_oneof![
        (key(), part, any::<bool>()).prop_map(|(key, part, hints)| ReplicaRequest::Read {
            key,
            part,
            hints
        }),
        (key(), record()).prop_map(|(key, record)| ReplicaRequest::Write { key, record }),
        (key(), record(), any::<u16>(), any::<bool>()).prop_map(
            |(key, record, target, counted)| {
                ReplicaRequest::Hint { target: NodeNum(target), key, record, counted }
            }
        ),
        (key(), register::ballot(), prop::collection::vec(any::<u128>(), 0..3)).prop_map(
            |(key, ballot, results_of)| ReplicaRequest::Prepare { key, ballot, results_of }
        ),
        (key(), prop::collection::vec(register::remembered(), 0..3))
            .prop_map(|(key, results)| ReplicaRequest::Remember { key, results }),
        (key(), register::accepted(), register::ballot()).prop_map(|(key, accepted, next)| {
            ReplicaRequest::Accept { key, accepted: Box::new(accepted), next }
        }),
    ];

    let kind =
        prop::sample::select(&[CallKind::Client, CallKind::ReadRepair, CallKind::Background][..]);
    (any::<u64>(), request, kind, trace()).prop_map(|(epoch, request, kind, trace)| {
        let epoch = Epoch(epoch);
        ReplicaCall { epoch, request, deadline: None, kind, trace }
    })
}

fn floor() -> impl Strategy<Value = Floor> {
    let raised = (any::<u64>(), version(), any::<u64>(), any::<u32>()).prop_map(
        |(written, version, hlc, writer)| Floor {
            written: Hlc(written),
            version,
            ballot: Ballot { hlc: Hlc(hlc), writer: WriterId(writer) },
        },
    );
    prop_oneof![Just(Floor::default()), raised]
}

fn seen() -> impl Strategy<Value = RecordSummary> {
    let parts = (version(), any::<u64>(), any::<bool>(), any::<bool>(), any::<u64>());
    parts.prop_map(|(version, written, live, tombstone, checksum)| RecordSummary {
        version,
        written: Hlc(written),
        live,
        tombstone,
        checksum,
    })
}

fn refusal() -> impl Strategy<Value = Refusal> {
    prop_oneof![
        any::<u64>().prop_map(|ahead_ms| Refusal::ClockSkew { ahead_ms }),
        any::<u64>().prop_map(|bytes| Refusal::TooLarge { bytes }),
        prop::sample::select(vec![
            Refusal::DiskFull,
            Refusal::PrefixFull,
            Refusal::WritesStopped,
            Refusal::HintsFull,
            Refusal::Damaged,
            Refusal::Corrupt,
            Refusal::NotMember,
            Refusal::NotReady,
            Refusal::Overloaded,
        ]),
    ]
}

pub(in crate::mesh) fn replica_result() -> impl Strategy<Value = ReplicaResult> {
    prop_oneof![
        (prop::option::of(record()), floor())
            .prop_map(|(record, floor)| Ok(ReplicaReply::Record { record, floor })),
        (prop::option::of(seen()), floor())
            .prop_map(|(seen, floor)| Ok(ReplicaReply::Version { seen, floor })),
        prop::option::of(seen()).prop_map(|replaced| Ok(ReplicaReply::Stored { replaced })),
        seen().prop_map(|by| Ok(ReplicaReply::Superseded { by })),
        floor().prop_map(|floor| Ok(ReplicaReply::BelowFloor { floor })),
        any::<u64>().prop_map(|at| Ok(ReplicaReply::HintedBelow { newest: Hlc(at) })),
        Just(Ok(ReplicaReply::Hinted)),
        register::promise().prop_map(|promise| Ok(ReplicaReply::Promised(Box::new(promise)))),
        Just(Ok(ReplicaReply::Accepted)),
        register::ballot().prop_map(|promised| Ok(ReplicaReply::Preempted { promised })),
        (1u16..4).prop_map(|n| Ok(ReplicaReply::WrongEpoch { topology: Arc::new(topology(n)) })),
        refusal().prop_map(|refusal| Ok(ReplicaReply::Refused(refusal))),
        Just(Err(PeerError::Lost)),
        ".{0,20}".prop_map(|what| Err(PeerError::Protocol(what))),
        ".{0,20}".prop_map(|why| Err(PeerError::Refused(why))),
    ]
}

/// Encodes and decodes a message, as the wire does.
fn round_trip<M: Message + Default>(message: &M) -> M {
    M::decode(&*message.encode_to_vec()).unwrap()
}

/// Generates a unary request of any kind, together with a valid reply.
pub(in crate::mesh) fn exchange() -> impl Strategy<Value = (PeerRequest, PeerReply)> {
    let exchange = prop_oneof![
        9 => peer::exchange().boxed(),
        5 => tree::exchange().boxed(),
        2 => purge::exchange().boxed(),
        2 => propose::exchange().boxed(),
        1 => scan::exchange().boxed(),
        1 => changes::exchange().boxed(),
    ];

    (exchange, prop::option::weighted(0.1, epoch())).prop_map(|((request, reply), epoch)| {
        match (&reply, epoch) {
            (
                PeerReply::ChunkHashes(_)
                | PeerReply::Differences(_)
                | PeerReply::SlotPage { .. }
                | PeerReply::SlotCompared { .. }
                | PeerReply::CaughtUp(_)
                | PeerReply::Scanned(_)
                | PeerReply::Changed(_),
                Some(epoch),
            ) => (request, PeerReply::WrongEpoch { epoch }),
            _ => (request, reply),
        }
    })
}

proptest! {
    #[test]
    fn replica_messages_round_trip(
        id: u64, call in call(), results in prop::collection::vec(replica_result(), 1..4),
    ) {
        let wire = round_trip(&replica::write_request(id, call.clone()));
        prop_assert_eq!(wire.id, id);
        prop_assert_eq!(replica::read_request(wire), Ok(call));

        let mut sender_cache = TopologyCache::default();
        let mut receiver_cache = TopologyCache::default();
        for (id, result) in (0..).zip(results) {
            let wire = round_trip(&replica::write_reply(id, result.clone(), &mut sender_cache));
            prop_assert_eq!(wire.id, id);
            prop_assert_eq!(replica::read_reply(wire.reply, &mut receiver_cache), result);
        }
    }

    #[test]
    fn header_round_trips(original in header(), to in prop::option::of(instance())) {
        prop_assert_eq!(read_header(Some(round_trip(&write_header(&original, to)))), Ok((original, to)));
    }
}

#[test]
fn malformed_requests_are_rejected() {
    let write = |record: Option<proto::Record>, key: &'static [u8]| proto::Request {
        id: 1,
        epoch: 1,
        is_background: false,
        is_read_repair: false,
        key: key.into(),
        request: Some(request::Request::Write(proto::Write { record })),
        trace: None,
        results_of: Vec::new(),
    };
    let valid = proto::Record { version: Some(proto::Version::default()), ..Default::default() };
    assert!(replica::read_request(write(Some(valid.clone()), b"k")).is_ok());

    let content_type =
        |bytes: &'static [u8]| proto::Record { content_type: bytes.into(), ..valid.clone() };
    let broken = [
        write(Some(valid.clone()), b""),
        write(Some(valid.clone()), &[0; 1025]),
        write(None, b"k"),
        write(Some(proto::Record { version: None, ..valid.clone() }), b"k"),
        write(Some(proto::Record { tombstone: true, value: "v".into(), ..valid.clone() }), b"k"),
        write(Some(content_type(b"a\nb")), b"k"),
        write(Some(content_type(&[b'a'; 256])), b"k"),
        proto::Request { request: None, ..write(None, b"k") },
        proto::Request {
            request: Some(request::Request::Hint(proto::KeepHint {
                target: 65536,
                record: Some(valid.clone()),
                counted: true,
            })),
            ..write(None, b"k")
        },
    ];

    for request in broken {
        assert!(replica::read_request(request.clone()).is_err(), "{request:?}");
    }

    assert!(read_header(None).is_err());
    let short = proto::Header { instance: vec![1u8; 15].into(), ..Default::default() };
    assert!(read_header(Some(short)).is_err());
}

#[test]
fn malformed_reply_becomes_lost() {
    let reply = proto::reply::Reply::WrongEpoch("{}".into());
    assert_eq!(
        replica::read_reply(Some(reply), &mut TopologyCache::default()),
        Err(PeerError::Lost)
    );
    assert_eq!(replica::read_reply(None, &mut TopologyCache::default()), Err(PeerError::Lost));
}
