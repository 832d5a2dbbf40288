//! Upper bounds on the size of requests and replies. The bounds determine how many of them fit into
//! one message, and whether each is sent on the stream for small or for large values.
//!
//! Invariant: no request is longer on the wire than its computed size. The same holds for a
//! replica's reply, unless it carries a topology. Messages and queues therefore stay within their
//! limits.

use a3_ports::{PeerRequest, ReplicaCall, ReplicaReply, ReplicaRequest, ReplicaResult};
use a3_types::limits::{
    CHANGES_PAGE_BYTES_MAX, CHANGES_PER_PAGE_MAX, DIFFERING_KEYS_BYTES_MAX, DIFFERING_KEYS_MAX,
    KEY_BYTES_MAX, MESH_MESSAGE_BYTES_MAX, SCAN_BYTES_MAX,
};
use a3_types::{
    Accepted, ChangesRequest, CompareDepth, Condition, EntityTags, LeafEntry, Proposal, Record,
    Span, Trace, WatchFilter,
};

use super::wire::register::accepted_equals_stored;

/// Per-request overhead in addition to the key and content: IDs, versions, checksum, framing and
/// local bookkeeping.
const REQUEST_OVERHEAD_BYTES: usize = 128;
/// Per-reply overhead, in addition to the content of any records in the reply.
const REPLY_OVERHEAD_BYTES: usize = 160;
/// Size of the state that a Paxos register has accepted, excluding the record's content and the
/// idempotency records.
const ACCEPTED_STATE_BYTES: usize = 128;
/// Size of one idempotency record.
const IDEMPOTENCY_RECORD_BYTES: usize = 96;
/// Size of a request's tracing context, excluding the request ID and the `traceparent` string.
const TRACE_BYTES: usize = 12;
/// Size of a proposal without its key, content and entity tags.
const PROPOSAL_BYTES: usize = 328;
/// Size of one version in an `If-Match` or `If-None-Match` condition.
const VERSION_BYTES: usize = 24;
/// Size of the fixed part of a repair, scan or watch call, with ample space for one key.
const CALL_OVERHEAD_BYTES: usize = 4 * KEY_BYTES_MAX;
/// Size of one span (a node of the Merkle tree) plus the digests of its sixteen children.
const SPAN_BYTES: usize = 3 + Span::FANOUT * 8;
/// Size of one Merkle tree leaf number in a repair request.
const LEAF_BYTES: usize = 3;
/// Size of one token (the hash of a key) in a repair reply.
const TOKEN_BYTES: usize = 8;
/// Maximum size of a reply that lists the keys on which two replicas differ. Each key needs up to 4
/// extra bytes for its protobuf tag and length.
const DIFFERING_KEYS_REPLY_BYTES_MAX: usize = DIFFERING_KEYS_BYTES_MAX + 4 * DIFFERING_KEYS_MAX;
/// Maximum combined size of a scan request and its reply.
pub(super) const SCAN_CALL_BYTES_MAX: usize = CALL_OVERHEAD_BYTES + SCAN_BYTES_MAX;
/// Size of one change in a reply to a watch, including its version and timestamp but not its key.
const CHANGE_BYTES: usize = 64;
/// Approximate size of an encoded topology. An estimate is enough, because it is only used for
/// batching and buffering replies.
const TOPOLOGY_BYTES: usize = 32 * 1024;

/// The size of one request or reply, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct MessageSize {
    /// The size of the records' contents, which selects the stream for small or for large values.
    pub(super) content_bytes: usize,
    /// The total size, including overhead.
    pub(super) bytes: usize,
}

pub(super) fn call_size(call: &ReplicaCall) -> MessageSize {
    let (content, extra) = match &call.request {
        ReplicaRequest::Read { .. } => (0, 0),
        ReplicaRequest::Prepare { results_of, .. } => {
            (0, results_of.len() * IDEMPOTENCY_RECORD_BYTES)
        }
        ReplicaRequest::Remember { results, .. } => (0, results.len() * IDEMPOTENCY_RECORD_BYTES),
        ReplicaRequest::Write { record, .. } | ReplicaRequest::Hint { record, .. } => {
            (record.content_bytes(), 0)
        }
        ReplicaRequest::Accept { accepted, .. } => {
            (content_bytes(accepted.record.as_ref()), state_bytes(accepted))
        }
    };

    let extra = extra + trace_size(call.trace.as_deref());
    MessageSize {
        content_bytes: content,
        bytes: REQUEST_OVERHEAD_BYTES + call.request.key().as_bytes().len() + content + extra,
    }
}

pub(super) fn reply_size(result: &ReplicaResult) -> MessageSize {
    let (content, extra) = match result {
        Ok(ReplicaReply::Record { record, .. }) => (content_bytes(record.as_ref()), 0),
        Ok(ReplicaReply::Promised(promise)) => {
            let accepted = promise.accepted.as_ref();
            let accepted_content = match accepted {
                Some(accepted) if !accepted_equals_stored(promise) => {
                    content_bytes(accepted.record.as_ref())
                }
                _ => 0,
            };
            let results_bytes = (promise.results.matches.len() + 1) * IDEMPOTENCY_RECORD_BYTES;
            (
                content_bytes(promise.record.as_ref()) + accepted_content,
                accepted.map_or(0, state_bytes) + results_bytes,
            )
        }
        Ok(ReplicaReply::WrongEpoch { .. }) => (0, TOPOLOGY_BYTES),
        _ => (0, 0),
    };

    MessageSize { content_bytes: content, bytes: REPLY_OVERHEAD_BYTES + content + extra }
}

/// Returns the size of a proposal in bytes.
pub(super) fn proposal_size(proposal: &Proposal, trace: Option<&Trace>) -> usize {
    let Condition { if_match, if_none_match, .. } = &proposal.condition;
    let tags = |tags: &Option<EntityTags>| match tags {
        Some(EntityTags::Of(versions)) => versions.len() * VERSION_BYTES,
        Some(EntityTags::Any) | None => 0,
    };

    let tag_bytes = tags(if_match) + tags(if_none_match);
    PROPOSAL_BYTES
        + proposal.key.as_bytes().len()
        + proposal.edit.size()
        + tag_bytes
        + trace_size(trace)
}

fn trace_size(trace: Option<&Trace>) -> usize {
    trace.map_or(0, |t| TRACE_BYTES + t.request_id().len() + t.traceparent().map_or(0, str::len))
}

/// Returns the maximum combined size of a repair request and its reply, in bytes. Returns 0 for any
/// other kind of request.
pub(super) fn repair_size(request: &PeerRequest) -> usize {
    let extra = match request {
        PeerRequest::GetChunkHash { spans, .. } => spans.len() * SPAN_BYTES,
        PeerRequest::FetchRange(comparison) => {
            let reply = if comparison.names_only {
                DIFFERING_KEYS_REPLY_BYTES_MAX
            } else {
                MESH_MESSAGE_BYTES_MAX
            };
            comparison.leaves.len() * LEAF_BYTES
                + comparison.held.len() * (LeafEntry::BYTES + TOKEN_BYTES)
                + reply
        }
        PeerRequest::CompareSlot { digests, .. } => digests.len() * size_of::<u64>(),
        PeerRequest::FetchSlot { .. }
        | PeerRequest::FetchResults { .. }
        | PeerRequest::Purge { .. } => MESH_MESSAGE_BYTES_MAX,
        PeerRequest::Converge { look: CompareDepth::Chunks, .. } => 0,
        PeerRequest::Converge { .. } => DIFFERING_KEYS_REPLY_BYTES_MAX,
        _ => return 0,
    };
    CALL_OVERHEAD_BYTES + extra
}

/// Returns the size of a `Changes` call and its reply, in bytes. If a single key is watched, the
/// reply contains at most one change.
pub(super) fn changes_size(request: &ChangesRequest) -> usize {
    let changes = match request.watched {
        WatchFilter::One(_) => 0,
        WatchFilter::Prefix(_) => CHANGES_PAGE_BYTES_MAX + CHANGES_PER_PAGE_MAX * CHANGE_BYTES,
    };
    CALL_OVERHEAD_BYTES + changes
}

fn content_bytes(record: Option<&Record>) -> usize {
    record.map_or(0, Record::content_bytes)
}

fn state_bytes(accepted: &Accepted) -> usize {
    ACCEPTED_STATE_BYTES + accepted.recent.entries().len() * IDEMPOTENCY_RECORD_BYTES
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use a3_ports::PeerReply;
    use a3_types::limits::SMALL_VALUE_BYTES_MAX;
    use a3_types::{
        ChunkHashes, ChunkState, Digest, Epoch, Floor, Key, Leaf, LeafDifference, LeafSet, NodeNum,
        PairConvergence, Slot, SlotSet, SyncStatus, Token,
    };
    use proptest::prelude::*;
    use prost::Message;

    use super::*;
    use crate::mesh::stream::pending::Lane;
    use crate::mesh::tests::{accept, promised};
    use crate::mesh::wire::replica::{self, TopologyCache};
    use crate::mesh::wire::tests::propose::proposal;
    use crate::mesh::wire::tests::tree::{leaf_comparison, spans};
    use crate::mesh::wire::tests::{call, replica_result, topology, trace};
    use crate::mesh::wire::{CallMessage, proto};

    /// Returns the size of a request or reply on the wire.
    fn wire_size<M: CallMessage + Message>(value: M::Value) -> usize {
        M::write(value).unwrap().encoded_len()
    }

    /// Each item in a message has a tag and a length.
    const LIST_ITEM_OVERHEAD: usize = 6;

    proptest! {
        #[test]
        fn requests_fit_computed_size(id: u64, call in call()) {
            let size = call_size(&call);
            let request = replica::write_request(id, call);
            prop_assert!(request.encoded_len() + LIST_ITEM_OVERHEAD <= size.bytes);
        }

        #[test]
        fn replies_fit_computed_size(id: u64, result in replica_result()) {
            let size = reply_size(&result);
            let reply = replica::write_reply(id, result, &mut TopologyCache::default());
            prop_assert!(reply.encoded_len() + LIST_ITEM_OVERHEAD <= size.bytes);
        }

        #[test]
        fn proposals_fit_computed_size(proposal in proposal(), trace in trace()) {
            let size = proposal_size(&proposal, trace.as_deref());
            let request = PeerRequest::Propose {
                proposal: Box::new(proposal),
                timeout: a3_types::ProposalTimeout { timeout_ms: u32::MAX, patience_ms: u32::MAX, client_wait_ms: Some(u32::MAX), sent: Some(a3_types::SendTime { hlc: a3_types::Hlc(u64::MAX), wall_ms: u64::MAX }) },
                trace,
                wants_steps: true,
                followers: Vec::new(),
            };
            prop_assert!(wire_size::<proto::ProposeRequest>(request) <= size);
        }
    }

    proptest! {
        #[test]
        fn comparisons_fit_computed_size(spans in spans(), comparison in leaf_comparison()) {
            let epoch = Epoch(u64::MAX);
            let left_out = Slot::all().collect::<SlotSet>();
            let digests = vec![Digest(u64::MAX); spans.len() * Span::FANOUT];
            let hashes = PeerReply::ChunkHashes(ChunkHashes { left_out, digests });
            let request = PeerRequest::GetChunkHash { epoch, left_out, spans };
            let size = repair_size(&request);
            let request = wire_size::<proto::ChunkHashRequest>(request);
            prop_assert!(request + wire_size::<proto::ChunkHashReply>(hashes) <= size);

            let names = if comparison.names_only { DIFFERING_KEYS_MAX } else { 0 };
            let key = Key::new(vec![1; DIFFERING_KEYS_BYTES_MAX / DIFFERING_KEYS_MAX]).unwrap();
            let wanted: Vec<Token> = comparison.held.iter().map(|entry| entry.token).collect();
            let names = vec![key; names];
            let reply =
                LeafDifference { wanted, names, more: true, serving: true, records: Vec::new() };
            let reply = wire_size::<proto::RangeReply>(PeerReply::Differences(reply));

            let records = if comparison.names_only { 0 } else { MESH_MESSAGE_BYTES_MAX };
            let request = PeerRequest::FetchRange(comparison);
            let size = repair_size(&request);
            prop_assert!(wire_size::<proto::RangeRequest>(request) + reply + records <= size);
        }
    }

    #[test]
    fn slot_page_size_includes_reply() {
        let epoch = Epoch(u64::MAX);
        let slot = Slot(255);
        let after = Some(Key::new(vec![1; KEY_BYTES_MAX]).unwrap());
        let leaves = LeafSet::from_positions([255]);
        let request = PeerRequest::FetchSlot { epoch, slot, leaves, after };

        let size = repair_size(&request);
        assert!(wire_size::<proto::SlotRequest>(request) + MESH_MESSAGE_BYTES_MAX <= size);
        assert_eq!(repair_size(&PeerRequest::Topology), 0);
    }

    #[test]
    fn slot_comparison_size_includes_reply() {
        let digests = vec![Digest(u64::MAX); Leaf::PER_SLOT];
        let request = PeerRequest::CompareSlot { epoch: Epoch(u64::MAX), slot: Slot(255), digests };
        let size = repair_size(&request);
        let reply = PeerReply::SlotCompared { differing: LeafSet::ALL, floor: Floor::default() };
        let reply = wire_size::<proto::SlotReply>(reply);
        assert!(wire_size::<proto::SlotRequest>(request) + reply + 256 <= size);
    }

    #[test]
    fn convergence_size_includes_named_keys() {
        let max = u64::MAX;
        let chunk = ChunkState {
            chunk: 15,
            agreement: SyncStatus::Unknown,
            since_ms: max,
            equal_up_to_ms: max,
        };
        for (look, names) in [
            (CompareDepth::Chunks, 0),
            (CompareDepth::Keys, DIFFERING_KEYS_MAX),
            (CompareDepth::Deep, DIFFERING_KEYS_MAX),
        ] {
            let keys = vec![
                Key::new(vec![1; DIFFERING_KEYS_BYTES_MAX / DIFFERING_KEYS_MAX])
                    .unwrap();
                names
            ];
            let reply = PairConvergence {
                chunks: vec![chunk; Span::FANOUT],
                keys,
                differing: max,
                scrubbed_ms: max,
            };
            let reply = wire_size::<proto::ConvergeReply>(PeerReply::Convergence(Box::new(reply)));
            let size = repair_size(&PeerRequest::Converge { with: NodeNum(u16::MAX), look });

            assert!(reply <= size, "{look:?}: {reply} {size}");
            assert!(
                size <= reply + CALL_OVERHEAD_BYTES + DIFFERING_KEYS_MAX * 4,
                "{look:?}: {reply} {size}"
            );
        }
    }

    #[test]
    fn register_records_determine_lane() {
        let half = SMALL_VALUE_BYTES_MAX / 2 + 1;
        let lane = |size: MessageSize| Lane::for_size(size.content_bytes);
        assert_eq!(lane(call_size(&accept("k", vec![0; SMALL_VALUE_BYTES_MAX]))), Lane::Small);
        assert_eq!(lane(call_size(&accept("k", vec![0; SMALL_VALUE_BYTES_MAX + 1]))), Lane::Large);

        let promise = |accepted, stored| reply_size(&Ok(promised(accepted, stored)));
        assert_eq!(
            lane(promise(Some(vec![1; half]), Some(vec![1; half]))),
            Lane::Small,
            "the record is sent once"
        );
        assert_eq!(lane(promise(Some(vec![1; half]), Some(vec![2; half]))), Lane::Large);
        assert_eq!(lane(promise(Some(vec![1; 2 * half]), None)), Lane::Large);
        assert_eq!(lane(promise(None, Some(vec![1; 2 * half]))), Lane::Large);
        assert_eq!(lane(promise(None, None)), Lane::Small);

        let old = Ok(ReplicaReply::WrongEpoch { topology: Arc::new(topology(3)) });
        assert!(reply_size(&old).bytes > TOPOLOGY_BYTES);
    }
}
