//! One round of anti-entropy with one peer.
//!
//! The round first descends both Merkle trees to find the leaves that differ (`descend`). It then
//! *settles* those leaves: the two nodes compare the versions in them, and each sends the records
//! that the other lacks (`exchange`). For example, if n1 has a newer `a` and n2 a newer `b`, one
//! round repairs both keys, whichever node started it.

mod copy;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use a3_ports::{PeerError, PeerReply, PeerRequest};
use a3_protocol::repair::hashtree::{self, IN_FLIGHT_MS, SlotSums};
use a3_protocol::topology::ring::Ring;
use a3_types::limits::{CHUNK_HASH_SPANS_MAX, EXCHANGE_ENTRIES_MAX, NAMES_BYTES_MAX, NAMES_MAX};
use a3_types::{
    Agreement, ChunkState, CompareDepth, Key, Leaf, LeafComparison, LeafDifference, LeafEntry,
    PairConvergence, Slot, SlotSet, Span, Token,
};
use tokio::time::Instant;

use crate::repair::anti_entropy::snapshot::HashTreeSnapshot;
use crate::repair::anti_entropy::task::RoundTask;
use crate::repair::anti_entropy::write_result::{RetryBackoff, wrong_kind};
use crate::repair::anti_entropy::{AntiEntropy, RoundError};
use crate::repair::expiry;
use crate::shared::throttle::BackgroundThrottle;

/// Timeout of a request to the peer. Listing a slot of ten million keys takes a tenth of a second.
const ASK_DEADLINE: Duration = Duration::from_secs(20);
/// A result of the descent that is older is checked again before its slot is listed.
const STALE_AFTER: Duration = Duration::from_secs(2);
/// How many leaves of a slot are listed together at first. See [`Round::width`].
const WIDTH_FIRST: usize = 32;

struct Round<'a> {
    this: &'a AntiEntropy,
    task: &'a RoundTask<'a>,
    ring: Arc<Ring>,
    /// The slots of the round: shared with the peer, and part of the task.
    slots: SlotSet,
    /// Those of the slots for which one of the two has no hashes now.
    unknown: SlotSet,
    /// Slots with a difference that was written up to the task's time.
    due: SlotSet,
    /// Chunks with a difference that remains.
    unsettled: [bool; Span::PARTS],
    /// Chunks with a difference that was repaired.
    moved: [bool; Span::PARTS],
    /// How many leaves one list covers: as many as fitted into one reply lately, then more.
    width: usize,
    pace: BackgroundThrottle<'a>,
    names: Vec<Key>,
    names_bytes: usize,
    differing: u64,
}

impl AntiEntropy {
    pub(super) async fn round(&self, task: &RoundTask<'_>) -> Result<PairConvergence, RoundError> {
        self.begin(task)?.run().await
    }

    /// Copies what differs. Returns the slots without a difference up to the task's time.
    pub(super) async fn exchange_round(&self, task: &RoundTask<'_>) -> Result<SlotSet, RoundError> {
        let mut round = self.begin(task)?;
        let leaves = round.descend().await?;
        round.settle_all(&hashtree::by_slot(&leaves)).await?;
        Ok(round
            .slots
            .iter()
            .filter(|slot| !round.due.contains(*slot) && !round.unknown.contains(*slot))
            .collect())
    }

    /// Copies what differs in these leaves of a slot, whatever the hashes say.
    pub(super) async fn exchange_these(
        &self,
        task: &RoundTask<'_>,
        slot: Slot,
        leaves: &[Leaf],
    ) -> Result<(), RoundError> {
        self.begin(task)?.settle(slot, leaves).await
    }

    fn begin<'a>(&'a self, task: &'a RoundTask<'_>) -> Result<Round<'a>, RoundError> {
        let ring = self.parts.routing.ring().ok_or(RoundError::NoCluster)?;
        let shared = hashtree::shared(&ring, self.parts.me, task.peer);
        let in_chunks =
            |slot: &Slot| task.chunks.is_empty() || task.chunks.contains(&(slot.0 >> 4));
        let wanted =
            |slot: &Slot| task.up_to.as_ref().is_none_or(|(_, slots)| slots.contains(*slot));
        let slots = shared.iter().filter(in_chunks).filter(wanted).collect();
        Ok(Round {
            this: self,
            task,
            ring,
            slots,
            unknown: SlotSet::NONE,
            due: SlotSet::NONE,
            unsettled: [false; Span::PARTS],
            moved: [false; Span::PARTS],
            width: WIDTH_FIRST,
            pace: BackgroundThrottle::of(&self.parts.served),
            names: Vec::new(),
            names_bytes: 0,
            differing: 0,
        })
    }
}

impl Round<'_> {
    async fn run(mut self) -> Result<PairConvergence, RoundError> {
        let up_to_ms = self.this.parts.clock.wall_ms().saturating_sub(IN_FLIGHT_MS);

        // 1. Find where the replicas differ. A deep comparison does not trust the hashes.
        let leaves = match self.task.depth {
            CompareDepth::Deep => self.slots.iter().map(Span::of_slot).collect(),
            CompareDepth::Chunks => self.differing_parts(vec![Span::ALL]).await?,
            CompareDepth::Keys => self.descend().await?,
        };

        // 2. Settle the differing leaves, unless the caller only asked which chunks differ.
        if self.task.depth == CompareDepth::Chunks {
            leaves.iter().for_each(|chunk| self.unsettled[usize::from(chunk.bits())] = true);
        } else {
            let uncounted = if self.task.is_complete { self.unknown } else { SlotSet::NONE };
            let slots = hashtree::by_slot(&leaves);
            let leaves: usize = slots.iter().map(|(_, leaves)| leaves.len()).sum();
            self.task.progress.expect((leaves + uncounted.iter().count() * Leaf::IN_SLOT) as u64);
            self.settle_all(&slots).await?;
            self.settle_uncounted(uncounted).await?;
        }

        // 3. Report what was found.
        self.names.sort();
        let scrubbed_ms = self.this.scrubbed_ms.load(Ordering::Relaxed);
        let chunks = self.chunk_states(up_to_ms);
        Ok(PairConvergence { chunks, keys: self.names, differing: self.differing, scrubbed_ms })
    }

    /// Descends from the root, one level at a time, and returns the leaves that differ.
    async fn descend(&mut self) -> Result<Vec<Span>, RoundError> {
        let mut spans = vec![Span::ALL];
        while spans.first().is_some_and(|span| span.digits() < Span::DIGITS_MAX) {
            spans = self.differing_parts(spans).await?;
        }
        Ok(spans)
    }

    /// Returns the parts of these spans that differ.
    async fn differing_parts(&mut self, spans: Vec<Span>) -> Result<Vec<Span>, RoundError> {
        let mut differing = Vec::new();
        for spans in spans.chunks(CHUNK_HASH_SPANS_MAX) {
            // Ask for the digests of the peer, leaving out the slots that we cannot sum right now.
            let store = &*self.this.parts.store;
            let tree = HashTreeSnapshot::of(store);
            let unsummed = self.slots.iter().filter(|slot| tree.slot(*slot).is_none());
            unsummed.for_each(|slot| self.unknown.insert(slot));
            let left_out = Slot::all()
                .filter(|s| self.unknown.contains(*s) || self.is_elsewhere(*s))
                .collect();
            let request = PeerRequest::GetChunkHash {
                epoch: self.ring.epoch(),
                left_out,
                spans: spans.to_vec(),
            };
            let PeerReply::ChunkHashes(theirs) = self.ask(request).await? else {
                return Err(wrong_kind());
            };
            self.slots
                .iter()
                .filter(|s| theirs.left_out.contains(*s))
                .for_each(|slot| self.unknown.insert(slot));
            // Compute our own digests over the same slots, and compare.
            let known = self.slots.iter().filter(|slot| !self.unknown.contains(*slot)).collect();
            let ours = hashtree::digests(&HashTreeSnapshot::of(store), &known, spans);
            differing.extend(hashtree::differing(spans, &ours, &theirs.digests));
        }
        Ok(differing)
    }

    /// Whether the task leaves out that slot.
    fn is_elsewhere(&self, slot: Slot) -> bool {
        !self.slots.contains(slot) && (!self.task.chunks.is_empty() || self.task.up_to.is_some())
    }

    async fn settle_all(&mut self, slots: &[(Slot, Vec<Leaf>)]) -> Result<(), RoundError> {
        let compared = Instant::now();
        for (slot, leaves) in self.in_own_order(slots) {
            if self.task.repair && compared.elapsed() > STALE_AFTER {
                let left = self.still_differing(*slot, leaves).await?;
                self.settle(*slot, &left).await?;
            } else {
                self.settle(*slot, leaves).await?;
            }
            self.task.progress.settled(leaves.len() as u64);
        }
        Ok(())
    }

    /// Settles slots that had no hash sums. Most have some by now. In the others all records are
    /// compared. They come last, because one of the two may be unable to read such a slot.
    async fn settle_uncounted(&mut self, slots: SlotSet) -> Result<(), RoundError> {
        for slot in slots.iter() {
            self.unknown.remove(slot);
            let all: Vec<Leaf> = Span::of_slot(slot).leaves().collect();
            let differing = self.still_differing(slot, &all).await?;
            self.settle(slot, &differing).await?;
            self.unknown.remove(slot);
            self.task.progress.settled(all.len() as u64);
        }
        Ok(())
    }

    /// Rotates the slots by this node's position: nodes that repair a third one split the work.
    fn in_own_order<'s>(
        &self,
        slots: &'s [(Slot, Vec<Leaf>)],
    ) -> impl Iterator<Item = &'s (Slot, Vec<Leaf>)> + use<'s> {
        let members = &self.ring.topology().members;
        let place =
            members.iter().position(|member| member.node == self.this.parts.me).unwrap_or_default();
        let (before, after) = slots.split_at(place * slots.len() / members.len().max(1));
        after.iter().chain(before)
    }

    /// Returns the leaves that still differ: clients, hints and other rounds may have settled some.
    async fn still_differing(
        &mut self,
        slot: Slot,
        leaves: &[Leaf],
    ) -> Result<Vec<Leaf>, RoundError> {
        let spans = Span::of_slot(slot)
            .parts()
            .filter(|span| span.leaves().any(|l| leaves.binary_search(&l).is_ok()));
        let differing = self.differing_parts(spans.collect()).await?;
        if self.unknown.contains(slot) {
            // The hashes are being computed again. The earlier result is all that is known.
            return Ok(leaves.to_vec());
        }
        Ok(differing
            .into_iter()
            .flat_map(Span::leaves)
            .filter(|leaf| leaves.binary_search(leaf).is_ok())
            .collect())
    }

    /// Exchanges some leaves of one slot until nothing is left to copy.
    async fn settle(&mut self, slot: Slot, mut leaves: &[Leaf]) -> Result<(), RoundError> {
        // Expired values are not worth sending. The peer expires its own before it replies.
        expiry::reap(&self.this.parts).await?;
        while !leaves.is_empty() {
            self.pace.begin();
            let part = &leaves[..self.width.min(leaves.len())];
            let contents = self.this.parts.store.leaf_contents(slot, part.to_vec()).await?;
            // A damaged row counts as no copy. The first batch names its key.
            let mut suspects: Vec<Key> =
                contents.suspects().filter(|_| !self.task.repair).collect();
            let mut settled = 0;
            for (batch, entries) in hashtree::lots(part, &contents.intact, EXCHANGE_ENTRIES_MAX) {
                let done =
                    self.exchange(slot, batch, entries, std::mem::take(&mut suspects)).await?;
                settled += done;
                if done < batch.len() {
                    break;
                }
            }
            leaves = &leaves[settled..];
        }
        Ok(())
    }

    /// Exchanges one batch. Returns how many of its leaves are settled, counted from the first. If
    /// the peer's records did not fit into one reply, the other leaves must be listed again.
    async fn exchange(
        &mut self,
        slot: Slot,
        leaves: &[Leaf],
        held: &[(LeafEntry, Key)],
        suspects: Vec<Key>,
    ) -> Result<usize, RoundError> {
        // Send our list of versions. The peer replies with its newer records, and with the tokens
        // of those that it wants from us.
        let request = PeerRequest::FetchRange(LeafComparison {
            epoch: self.ring.epoch(),
            slot,
            leaves: leaves.to_vec(),
            held: held.iter().map(|(entry, _)| *entry).collect(),
            names_only: !self.task.repair,
            up_to: self.task.up_to.as_ref().map(|(up_to, _)| *up_to),
        });
        let PeerReply::Differences(found) = self.ask(request).await? else {
            return Err(wrong_kind());
        };
        let LeafDifference { wanted, records, names, more, serving } = found;
        let listed = held.len() * LeafEntry::BYTES + wanted.len() * size_of::<Token>();
        self.task
            .progress
            .carried((listed + names.iter().map(|key| key.as_bytes().len()).sum::<usize>()) as u64);
        let wanted = keys_of(held, &wanted);
        self.pace.peer_serves = serving;
        self.pace.rest().await;

        // A dry run only names the keys.
        if !self.task.repair {
            self.record_differing_keys(slot, wanted.into_iter().chain(names).chain(suspects));
            return Ok(leaves.len());
        }
        let differing = (wanted.len() + records.len()) as u64;
        self.differing += differing;
        self.moved[usize::from(slot.0 >> 4)] |= differing > 0;
        self.task.progress.found(differing);
        // Records come in token order: all leaves before the last record's are complete.
        let last = records.last().map(|(key, _)| Leaf::of(self.ring.token(key)));

        // Repair in both directions.
        let taken = self.store_records(slot, leaves, records).await?;
        self.send_records(slot, wanted).await?;
        let settled = match last {
            Some(last) if more => match leaves.partition_point(|leaf| *leaf < last) {
                // No record of a whole reply could be stored. The next reply would be the same.
                0 if taken == 0 => leaves.len(),
                before => before,
            },
            _ => leaves.len(),
        };
        // One reply limits how much is copied, so longer lists would be read in vain.
        self.width = if settled < leaves.len() {
            settled.max(1)
        } else {
            (self.width * 2).min(Leaf::IN_SLOT)
        };
        Ok(settled)
    }

    /// Names keys that differ, each once: both sides name a key with two contents of one version.
    fn record_differing_keys(&mut self, slot: Slot, keys: impl Iterator<Item = Key>) {
        let totals = self.this.parts.store.totals();
        // The records are not read. A dry run estimates their size.
        let mean = totals.bytes / (totals.keys + totals.tombstones).max(1);
        let mut keys: Vec<Key> = keys.collect();
        keys.sort();
        keys.dedup();
        self.unsettled[usize::from(slot.0 >> 4)] |= !keys.is_empty();
        self.differing += keys.len() as u64;
        self.task.progress.found(keys.len() as u64);
        self.task.progress.carried(keys.len() as u64 * mean);
        for key in keys {
            self.names_bytes += key.as_bytes().len();
            if self.names.len() < NAMES_MAX && self.names_bytes <= NAMES_BYTES_MAX {
                self.names.push(key);
            }
        }
    }

    async fn ask(&self, request: PeerRequest) -> Result<PeerReply, RoundError> {
        let mut backoff = RetryBackoff::default();
        loop {
            match self.this.parts.ask(self.task.peer, request.clone(), ASK_DEADLINE).await {
                Ok(PeerReply::WrongEpoch { epoch: theirs }) => {
                    return Err(RoundError::OtherEpoch { ours: self.ring.epoch(), theirs });
                }
                Err(PeerError::Overloaded) => backoff.wait().await?,
                reply => return Ok(reply?),
            }
        }
    }

    /// Returns the state of each chunk that has slots in the round.
    fn chunk_states(&self, up_to_ms: u64) -> Vec<ChunkState> {
        let now_ms = self.this.parts.clock.wall_ms();
        let of = |set: &SlotSet, chunk: u8| set.iter().any(|slot| slot.0 >> 4 == chunk);
        let chunks = (0..Span::PARTS as u8).filter(|chunk| of(&self.slots, *chunk));
        let states = chunks.map(|chunk| {
            let agreement = if self.unsettled[usize::from(chunk)] {
                Agreement::Differs
            } else if of(&self.unknown, chunk) {
                Agreement::Unknown
            } else {
                Agreement::Equal
            };
            // The copied records have just made the chunk equal.
            let renewed = self.moved[usize::from(chunk)];
            self.this.history.note(
                self.ring.epoch(),
                (self.task.peer, chunk),
                agreement,
                renewed,
                [now_ms, up_to_ms],
            )
        });
        states.collect()
    }
}

/// Returns the keys of these tokens.
fn keys_of(held: &[(LeafEntry, Key)], wanted: &[Token]) -> Vec<Key> {
    let mut keys = Vec::with_capacity(wanted.len());
    for token in wanted {
        let from = held.partition_point(|(entry, _)| entry.token < *token);
        // Two keys may share a token.
        let of_token = held[from..].iter().take_while(|(entry, _)| entry.token == *token);
        keys.extend(of_token.map(|(_, key)| key.clone()));
    }
    keys
}
