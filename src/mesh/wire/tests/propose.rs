//! Generators and validation tests for proposals and verdicts.

use a3_types::limits::{CONDITION_TAGS_MAX, MEMBERS_MAX, PROPOSAL_TIMEOUT_MS_MAX, TTL_MS_MAX};
use a3_types::{
    Addition, Condition, Edit, EntityTags, IdempotencyId, MergePatch, NewContent, OpId, Proposal,
    ReplyError, TraceStep, TraceStepKind, Ttl, Update, UpdateError, Verdict,
};

use super::*;
use crate::mesh::wire::proto::{condition, propose_reply};

fn tags() -> impl Strategy<Value = Option<EntityTags>> {
    let listed = prop::collection::vec(version(), 0..4).prop_map(EntityTags::Of);
    prop::option::of(prop_oneof![Just(EntityTags::Any), listed])
}

fn edit() -> impl Strategy<Value = Edit> {
    let ttl = || prop::option::of((1..=TTL_MS_MAX).prop_map(|ms| Ttl::from_ms(ms).unwrap()));
    let write = (content(), ttl()).prop_map(|(content, ttl)| {
        Edit::Write(match content {
            Content::Value { bytes, content_type, .. } => {
                NewContent::Value { bytes, content_type, ttl }
            }
            Content::Tombstone => NewContent::Tombstone,
        })
    });

    let patch = MergePatch::new(r#"{"a":null}"#.into()).unwrap();
    let update = prop_oneof![
        any::<[i64; 3]>().prop_map(|[amount, min, max]| Update::Add(Addition { amount, min, max })),
        any::<bool>().prop_map(move |needs_object| Update::Merge {
            patch: patch.clone().with_needs_object(needs_object),
            bytes_max: 9,
        }),
        Just(Update::Replace { bytes: "".into(), content_type: None }),
    ];
    let update = (update, ttl()).prop_map(|(update, ttl)| Edit::Update { update, ttl });
    prop_oneof![3 => write, 1 => ttl().prop_map(|ttl| Edit::Touch { ttl }), 2 => update]
}

pub(in crate::mesh) fn proposal() -> impl Strategy<Value = Proposal> {
    let condition =
        (tags(), tags(), any::<Option<u64>>()).prop_map(|(if_match, if_none_match, since)| {
            Condition {
                if_match,
                if_none_match,
                if_unmodified_since: since,
                ..Condition::default()
            }
        });
    let idempotency = any::<Option<(u128, u128)>>();
    let parts = (key(), condition, edit(), any::<u128>(), idempotency);
    parts.prop_map(|(key, condition, edit, op, idempotency)| Proposal {
        key,
        condition,
        edit,
        op: OpId(Uuid::from_u128(op)),
        idempotency: idempotency.map(|(key, request)| IdempotencyId { key, request }),
    })
}

fn nodes() -> impl Strategy<Value = Vec<NodeNum>> {
    prop::collection::vec(any::<u16>().prop_map(NodeNum), 0..5)
}

fn shortfall() -> impl Strategy<Value = (usize, Vec<NodeNum>, Vec<(NodeNum, ReplyError)>)> {
    let known = [
        ReplyError::NoReply,
        ReplyError::Refused(Refusal::DiskFull),
        ReplyError::Refused(Refusal::PrefixFull),
    ];
    let reason =
        prop_oneof![prop::sample::select(known.to_vec()), ".{0,9}".prop_map(ReplyError::Other)];
    let failed = prop::collection::vec((any::<u16>().prop_map(NodeNum), reason), 0..5);
    (any::<u32>().prop_map(|r| r as usize), nodes(), failed)
}

fn verdict() -> impl Strategy<Value = Verdict> {
    prop_oneof![
        (version(), any::<bool>(), any::<Option<u64>>(), nodes()).prop_map(
            |(version, created, expires_at_ms, acked)| Verdict::Applied {
                version,
                created,
                expires_at_ms,
                value: created.then(|| "1".into()),
                acked
            }
        ),
        any::<(i64, Option<u64>)>().prop_map(|(counter, expires_at_ms)| Verdict::Unfit {
            error: UpdateError::OutOfRange { counter },
            expires_at_ms
        }),
        prop::option::of(record()).prop_map(|current| Verdict::ConditionFailed { current }),
        prop::option::of(version()).prop_map(|version| Verdict::FailedBefore { version }),
        prop::sample::select(vec![
            Verdict::IdempotencyKeyReused,
            Verdict::Conflict,
            Verdict::VersionsExhausted
        ]),
        shortfall().prop_map(|(required, acked, failed)| Verdict::Unavailable {
            required,
            acked,
            failed
        }),
        shortfall().prop_map(|(required, acked, failed)| Verdict::Unknown {
            required,
            acked,
            failed
        }),
    ]
}

fn step() -> impl Strategy<Value = TraceStep> {
    let kind =
        "send|reply|skip|silence|note|response".prop_map(|name| TraceStepKind::from_name(&name));
    (any::<(u64, u16, Option<u16>)>(), kind, ".{0,9}", ".{0,9}").prop_map(
        |((at_us, node, peer), kind, label, detail)| {
            let node = NodeNum(node);
            let peer = peer.map(NodeNum);
            TraceStep { at_us, node, kind, peer, label, detail }
        },
    )
}

pub(super) fn exchange() -> impl Strategy<Value = (PeerRequest, PeerReply)> {
    let steps = prop::collection::vec(step(), 0..3);
    let sent = any::<(u64, u64)>()
        .prop_map(|(hlc, wall_ms)| a3_types::SendTime { hlc: Hlc(hlc), wall_ms });
    let timeout = (
        0..=PROPOSAL_TIMEOUT_MS_MAX as u32,
        0..=4_000_u32,
        any::<Option<u32>>(),
        prop::option::of(sent),
    )
        .prop_map(|(timeout_ms, patience_ms, client_wait_ms, sent)| {
            a3_types::ProposalTimeout { timeout_ms, patience_ms, client_wait_ms, sent }
        });
    (proposal(), timeout, trace(), verdict(), steps).prop_map(
        |(proposal, timeout, trace, verdict, steps)| {
            let proposal = Box::new(proposal);
            let wants_steps = !steps.is_empty();
            let request = PeerRequest::Propose {
                proposal,
                timeout,
                trace,
                wants_steps,
                followers: Vec::new(),
            };
            (
                request,
                PeerReply::Proposed { verdict: Box::new(verdict), steps, followers: Vec::new() },
            )
        },
    )
}

fn valid() -> proto::ProposeRequest {
    proto::ProposeRequest {
        update: None,
        header: None,
        key: "k".into(),
        condition: None,
        content: Some(proto::Content::default()),
        op: vec![1; 16].into(),
        idempotency: None,
        timeout_ms: PROPOSAL_TIMEOUT_MS_MAX,
        patience_ms: 0,
        client_wait_ms: None,
        sent: None,
        ttl_ms: TTL_MS_MAX,
        trace: None,
        wants_steps: false,
        followers: Vec::new(),
    }
}

/// The encoding must match that of the releases that predate trace steps.
#[test]
fn untraced_proposal_keeps_its_original_encoding() {
    use prost::Message as _;
    let sent = [&b"\x12\x01k\x2a\x10"[..], &[1; 16], b"\x38\x09"].concat();
    let request = proto::ProposeRequest::decode(&sent[..]).unwrap().read().unwrap();
    assert!(matches!(request, PeerRequest::Propose { wants_steps: false, .. }));
    assert_eq!(proto::ProposeRequest::write(request).unwrap().encode_to_vec(), sent);

    let reply = PeerReply::Proposed {
        verdict: Box::new(Verdict::Conflict),
        steps: Vec::new(),
        followers: Vec::new(),
    };
    assert_eq!(proto::ProposeReply::write(reply).unwrap().encode_to_vec(), b"\x28\x02");
}

fn with_etags(any: bool, versions: usize) -> proto::ProposeRequest {
    let tags = condition::Tags { any, versions: vec![proto::Version::default(); versions] };
    let condition = proto::Condition { if_none_match: Some(tags), ..Default::default() };
    proto::ProposeRequest { condition: Some(condition), ..valid() }
}

#[test]
fn malformed_proposals_are_rejected() {
    assert!(valid().read().is_ok());
    assert!(with_etags(true, 0).read().is_ok());
    assert!(with_etags(false, CONDITION_TAGS_MAX).read().is_ok());

    let content = |content| proto::ProposeRequest { content: Some(content), ..valid() };
    let idempotency = |key: usize, request: usize| proto::ProposeRequest {
        idempotency: Some(proto::Idempotency {
            key: vec![0; key].into(),
            request: vec![0; request].into(),
        }),
        ..valid()
    };
    assert!(idempotency(16, 16).read().is_ok());

    let broken = [
        proto::ProposeRequest { key: "".into(), ..valid() },
        proto::ProposeRequest { key: vec![0; 1025].into(), ..valid() },
        proto::ProposeRequest { ttl_ms: TTL_MS_MAX + 1, ..valid() },
        content(proto::Content { tombstone: true, ..Default::default() }),
        content(proto::Content { expires_at_ms: Some(5), ..Default::default() }),
        proto::ProposeRequest { op: vec![1; 17].into(), ..valid() },
        proto::ProposeRequest { timeout_ms: PROPOSAL_TIMEOUT_MS_MAX + 1, ..valid() },
        proto::ProposeRequest { patience_ms: u32::MAX, ..valid() },
        content(proto::Content { tombstone: true, value: "v".into(), ..Default::default() }),
        content(proto::Content { content_type: "a\nb".into(), ..Default::default() }),
        idempotency(15, 16),
        idempotency(16, 0),
        with_etags(true, 1),
        with_etags(false, CONDITION_TAGS_MAX + 1),
    ];
    for request in broken {
        assert!(request.clone().read().is_err(), "{request:?}");
    }
}

#[test]
fn malformed_verdicts_are_rejected() {
    use propose_reply::shortfall::Failed;
    use propose_reply::{Applied, ConditionFailed, Shortfall, Verdict as Wire};
    let read = |verdict| proto::ProposeReply { verdict, ..Default::default() }.read();
    let shortfall = |acked: usize, failed: usize| Shortfall {
        required: 2,
        acked: vec![1; acked],
        failed: vec![
            Failed { node: 1, reason: String::new(), is_prefix_full: false, cause: 0 };
            failed
        ],
    };
    assert!(read(Some(Wire::Unknown(shortfall(MEMBERS_MAX, MEMBERS_MAX)))).is_ok());

    let broken = [
        None,
        Some(Wire::Applied(Applied { created: true, ..Applied::default() })),
        Some(Wire::Applied(Applied {
            version: Some(proto::Version::default()),
            acked: vec![65536],
            ..Applied::default()
        })),
        Some(Wire::ConditionFailed(ConditionFailed { current: Some(proto::Record::default()) })),
        Some(Wire::Plain(0)),
        Some(Wire::Plain(99)),
        Some(Wire::Unknown(shortfall(MEMBERS_MAX + 1, 0))),
        Some(Wire::Unavailable(shortfall(0, MEMBERS_MAX + 1))),
    ];
    for verdict in broken {
        assert!(read(verdict.clone()).is_err(), "{verdict:?}");
    }
}
