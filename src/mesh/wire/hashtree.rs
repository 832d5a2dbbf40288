//! Messages that replicas use to compare and repair their data: digests, record lists and pages.
//!
//! These messages are kept small by packing repeated fields and omitting empty ones. If two
//! replicas are in sync, a round of anti-entropy takes one request and one reply, totaling at most
//! 400 bytes. Each reply is checked to contain only what was requested.

use a3_ports::{PeerReply, PeerRequest, SlotEntry};
use a3_types::limits::{CHUNK_HASH_SPANS_MAX, DIFFERING_KEYS_MAX, FETCH_RANGE_ENTRIES_MAX};
use a3_types::{
    ChunkHashes, ChunkState, CompareDepth, Epoch, Hlc, Key, Leaf, LeafComparison, LeafDifference,
    LeafEntry, LeafSet, PairConvergence, Record, Span, SyncStatus, Token, Version, WriterId,
};
use bytes::{Buf, BufMut, Bytes, BytesMut};

use super::Malformed;
use super::proto::{self, chunk_state, converge_request};
use super::register::{read_register, write_register};
use super::value::{
    CallMessage, WireValue, calls, enumeration, message, read, replica_replies, values,
    wrong_call_error,
};

// ----------------------------------------------------------------------------------------- digests

message!(proto::ChunkHashReply { left_out, digests, ..Default::default() } = ChunkHashes);
values! { u32 = Span: write_span, read_span; }

calls! {
    ChunkHashRequest { epoch, left_out, spans } =
        PeerRequest::GetChunkHash { epoch, left_out, spans }, spans = check_spans(spans);
}
replica_replies! { ChunkHashReply = ChunkHashes; RangeReply = Differences; }

fn check_spans(spans: Vec<Span>) -> Result<Vec<Span>, Malformed> {
    if spans.len() > CHUNK_HASH_SPANS_MAX {
        return Err("the request has too many Merkle tree spans".into());
    }

    let digits = spans.first().map(|span| span.digits());
    if spans.iter().any(|span| Some(span.digits()) != digits) {
        return Err("the requested spans are on different Merkle tree levels".into());
    }
    if digits == Some(Span::DIGITS_MAX) {
        return Err("cannot request the child digests of a Merkle tree leaf".into());
    }
    Ok(spans)
}

pub(super) fn check_hashes(spans: &[Span], hashes: &ChunkHashes) -> Result<(), Malformed> {
    if hashes.digests.len() != spans.len() * Span::FANOUT {
        return Err("the reply does not have 16 digests for each span".into());
    }
    Ok(())
}

/// Encodes a span as a 1 bit followed by its hex digits. The position of that leading bit tells the
/// decoder how many digits there are.
fn write_span(span: Span) -> u32 {
    1 << (4 * span.digits()) | u32::from(span.bits())
}

fn read_span(wire: u32) -> Result<Span, Malformed> {
    decode_span(wire).ok_or_else(|| "invalid Merkle tree span".into())
}

fn decode_span(wire: u32) -> Option<Span> {
    let marker_bit = wire.checked_ilog2()?;
    if !marker_bit.is_multiple_of(4) {
        return None;
    }

    let digits = u8::try_from(marker_bit / 4).ok()?;
    let bits = u16::try_from(wire ^ (1 << marker_bit)).ok()?;
    Span::new(digits, bits)
}

// ------------------------------------------------------------------------------------------- lists

message!(proto::RangeRequest {
    epoch,
    slot,
    leaves if leaves.is_sorted_by(|a, b| a < b),
    held,
    names_only,
    up_to,
    ..Default::default()
} = LeafComparison);
message!(proto::RangeReply {
    wanted, records, names if names.len() <= DIFFERING_KEYS_MAX, more, serving, ..Default::default()
} = LeafDifference);

impl WireValue<Bytes> for Vec<LeafEntry> {
    fn into_wire(self) -> Bytes {
        let mut wire = BytesMut::with_capacity(self.len() * LeafEntry::BYTES);
        for LeafEntry { token, version, checksum } in self {
            wire.put_u64(token.0);
            wire.put_u64(version.hlc.0);
            wire.put_u32(version.writer.0);
            wire.put_u32(version.rmw);
            wire.put_u32(checksum);
        }
        wire.freeze()
    }

    fn from_wire(mut wire: Bytes) -> Result<Self, Malformed> {
        let count = wire.len() / LeafEntry::BYTES;
        if !wire.len().is_multiple_of(LeafEntry::BYTES) {
            return Err("the last entry in the list is truncated".into());
        }

        let entry = |_| LeafEntry {
            token: Token(wire.get_u64()),
            version: Version {
                hlc: Hlc(wire.get_u64()),
                writer: WriterId(wire.get_u32()),
                rmw: wire.get_u32(),
            },
            checksum: wire.get_u32(),
        };
        Ok((0..count).map(entry).collect())
    }
}

impl CallMessage for proto::RangeRequest {
    type Value = PeerRequest;

    fn write(request: PeerRequest) -> Result<Self, Malformed> {
        let PeerRequest::FetchRange(comparison) = request else {
            return Err(wrong_call_error(&request));
        };
        Ok(comparison.into_wire())
    }

    fn read(self) -> Result<PeerRequest, Malformed> {
        let comparison = LeafComparison::from_wire(self)?;
        let LeafComparison { slot, leaves, held, .. } = &comparison;

        if leaves.iter().any(|leaf| leaf.slot() != *slot) {
            return Err("a Merkle tree leaf is outside the requested slot".into());
        }
        if held.len() > FETCH_RANGE_ENTRIES_MAX && leaves.len() > 1 {
            return Err("the repair request lists too many records".into());
        }
        if !held.is_sorted_by_key(|entry| entry.token) {
            return Err("the entries are not in order".into());
        }
        if held.iter().any(|entry| leaves.binary_search(&Leaf::from_token(entry.token)).is_err()) {
            return Err("an entry is outside the requested leaves".into());
        }

        Ok(PeerRequest::FetchRange(comparison))
    }
}

pub(super) fn check_difference(
    request: &LeafComparison,
    reply: &LeafDifference,
) -> Result<(), Malformed> {
    let is_listed = |token| request.held.binary_search_by_key(token, |entry| entry.token).is_ok();
    if !reply.wanted.iter().all(is_listed) {
        return Err("the peer asked for a record that this node did not offer".into());
    }

    let unexpected =
        if request.names_only { !reply.records.is_empty() } else { !reply.names.is_empty() };
    if unexpected {
        return Err("the reply does not match the request's keys-only flag".into());
    }
    Ok(())
}

// ------------------------------------------------------------------------------------------- pages

impl CallMessage for proto::SlotRequest {
    type Value = PeerRequest;

    fn write(request: PeerRequest) -> Result<Self, Malformed> {
        match request {
            PeerRequest::FetchSlot { epoch, slot, leaves, after } => {
                let leaves = Some(leaves).filter(|leaves| *leaves != LeafSet::ALL).into_wire();
                let slot = slot.into_wire();
                let after = after.into_wire();
                Ok(Self { epoch: epoch.0, slot, after, leaves, ..Self::default() })
            }
            PeerRequest::CompareSlot { epoch, slot, digests } => {
                let slot = slot.into_wire();
                let digests = digests.into_wire();
                Ok(Self { epoch: epoch.0, slot, digests, ..Self::default() })
            }
            other => Err(wrong_call_error(&other)),
        }
    }

    fn read(self) -> Result<PeerRequest, Malformed> {
        let epoch = Epoch(self.epoch);
        let slot = read("slot", self.slot)?;

        match self.digests.len() {
            0 => {
                let leaves: Option<LeafSet> = read("leaves", self.leaves)?;
                let leaves = leaves.unwrap_or(LeafSet::ALL);
                let after = read("after", self.after)?;
                Ok(PeerRequest::FetchSlot { epoch, slot, leaves, after })
            }
            Leaf::PER_SLOT => {
                let digests = read("digests", self.digests)?;
                Ok(PeerRequest::CompareSlot { epoch, slot, digests })
            }
            _ => Err("the request does not have one digest for each leaf of the slot".into()),
        }
    }
}

impl CallMessage for proto::SlotReply {
    type Value = PeerReply;

    fn write(reply: PeerReply) -> Result<Self, Malformed> {
        match reply {
            PeerReply::SlotPage { entries, floor, next, has_results } => {
                let entries = entries.into_wire();
                let floor = floor.into_wire();
                Ok(Self { entries, floor, next: next.into_wire(), has_results, ..Self::default() })
            }
            PeerReply::SlotCompared { differing, floor } => {
                let floor = floor.into_wire();
                let differing = Some(differing.into_wire());
                Ok(Self { floor, differing, ..Self::default() })
            }
            PeerReply::WrongEpoch { epoch } => {
                Ok(Self { wrong_epoch: Some(epoch.0), ..Self::default() })
            }
            other => Err(wrong_call_error(&other)),
        }
    }

    fn read(self) -> Result<PeerReply, Malformed> {
        if let Some(epoch) = self.wrong_epoch {
            return Ok(PeerReply::WrongEpoch { epoch: Epoch(epoch) });
        }

        let floor = read("floor", self.floor)?;
        if let Some(differing) = read("differing", self.differing)? {
            return Ok(PeerReply::SlotCompared { differing, floor });
        }

        let entries = read("entries", self.entries)?;
        let next = read("next", self.next)?;
        Ok(PeerReply::SlotPage { entries, floor, next, has_results: self.has_results })
    }
}

/// Checks that the page's keys are sorted and greater than `after`, and that the `next` cursor
/// moves forward. Otherwise, a faulty peer could keep us fetching pages forever.
pub(super) fn check_page(
    after: Option<&Key>,
    entries: &[SlotEntry],
    next: Option<&Key>,
) -> Result<(), Malformed> {
    let mut keys = after.into_iter().chain(entries.iter().map(|(key, ..)| key));
    if !keys.clone().is_sorted_by(|a, b| a < b) {
        return Err("the keys in the page are not in order".into());
    }
    if next.is_some_and(|next| Some(next) == after || keys.any(|key| next < key)) {
        return Err("the next page begins before the end of this one".into());
    }
    Ok(())
}

impl WireValue<proto::SlotEntry> for SlotEntry {
    fn into_wire(self) -> proto::SlotEntry {
        let (key, record, state) = self;
        let register = state.map(|state| write_register(state, record.as_ref()));
        proto::SlotEntry { key: key.into_wire(), record: record.into_wire(), register }
    }

    fn from_wire(wire: proto::SlotEntry) -> Result<Self, Malformed> {
        let record: Option<Record> = read("record", wire.record)?;
        let register =
            wire.register.map(|register| read_register(register, record.as_ref())).transpose()?;
        Ok((read("key", wire.key)?, record, register))
    }
}

// ------------------------------------------------------------------------------------- convergence

message!(proto::ConvergeReply {
    chunks if chunks.is_sorted_by(|a, b| a.chunk < b.chunk),
    keys if keys.len() <= DIFFERING_KEYS_MAX,
    differing,
    scrubbed_ms,
    ..Default::default()
} = PairConvergence);
message!(proto::ChunkState {
    chunk if chunk < Span::FANOUT as u32, agreement, since_ms, equal_up_to_ms
} = ChunkState);
enumeration!(chunk_state::Agreement { Equal, Differs, Unknown } = SyncStatus);
enumeration!(converge_request::Look { Chunks, Keys, Deep } = CompareDepth);

calls! { ConvergeRequest { with, look } = PeerRequest::Converge { with, look }; }

impl CallMessage for proto::ConvergeReply {
    type Value = PeerReply;

    fn write(reply: PeerReply) -> Result<Self, Malformed> {
        let PeerReply::Convergence(convergence) = reply else {
            return Err(wrong_call_error(&reply));
        };
        Ok((*convergence).into_wire())
    }

    fn read(self) -> Result<PeerReply, Malformed> {
        PairConvergence::from_wire(self).map(|state| PeerReply::Convergence(Box::new(state)))
    }
}
