//! One round of anti-entropy with one peer.
//!
//! The round first descends both Merkle trees to find the leaves that differ (`descend_tree`). It
//! then syncs those leaves: the two nodes compare the versions in them, and each sends the records
//! that the other lacks (`sync_leaf_batch`). For example, if n1 has a newer `a` and n2 a newer `b`,
//! one round repairs both keys, whichever node started it.
//!
//! Nodes that repair the same peer start at different slots and redo comparisons older than two
//! seconds, so they share the work instead of duplicating it. If the differing records do not fit
//! in one reply, the round resumes at the last leaf received and shortens its next version list to
//! match, so that large records do not make it list the same leaves repeatedly.
//!
//! Replicas that are far out of sync need no special treatment. Even if every leaf differs, the
//! descent costs 0.6 MB and the lists cost 28 bytes per record, which is small next to the records
//! themselves.

mod copy;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use a3_ports::{PeerError, PeerReply, PeerRequest};
use a3_protocol::repair::hashtree::{self, SlotSums, WRITE_IN_FLIGHT_MS};
use a3_protocol::topology::ring::Ring;
use a3_types::limits::{
    CHUNK_HASH_SPANS_MAX, DIFFERING_KEYS_BYTES_MAX, DIFFERING_KEYS_MAX, FETCH_RANGE_ENTRIES_MAX,
};
use a3_types::{
    ChunkState, CompareDepth, Hlc, Key, Leaf, LeafComparison, LeafDifference, LeafEntry,
    PairConvergence, Slot, SlotSet, Span, SyncStatus, Token,
};
use tokio::time::Instant;

use crate::repair::anti_entropy::agreement::ChunkComparison;
use crate::repair::anti_entropy::snapshot::HashTreeSnapshot;
use crate::repair::anti_entropy::task::RoundTask;
use crate::repair::anti_entropy::write_result::{RetryBackoff, unexpected_reply};
use crate::repair::anti_entropy::{AntiEntropy, RoundError};
use crate::repair::expiry;
use crate::shared::throttle::BackgroundThrottle;

/// The timeout for each request. Listing a slot takes only about 100 ms, even with ten million
/// keys.
const CALL_TIMEOUT: Duration = Duration::from_secs(20);
/// If the Merkle trees were compared longer ago than this, a slot's hashes are rechecked before the
/// slot is synced.
const COMPARISON_AGE_MAX: Duration = Duration::from_secs(2);
/// The initial number of Merkle tree leaves per request; see [`Round::leaves_per_batch`].
const INITIAL_LEAVES_PER_LIST: usize = 32;
/// After this many attempts to finish one leaf, a round ignores the leaf's recent records.
/// Otherwise, a large value that clients keep overwriting could fill every reply.
const ATTEMPTS_WITH_RECENT_MAX: u32 = 8;

struct Round<'a> {
    anti_entropy: &'a AntiEntropy,
    task: &'a RoundTask<'a>,
    ring: Arc<Ring>,
    /// The slots to compare: those that were requested and that both nodes replicate.
    slots: SlotSet,
    /// The subset of `slots` whose hashes either side is currently recomputing.
    unhashed_slots: SlotSet,
    /// The slots in which the replicas disagreed on a record written at or before the purge cutoff.
    slots_differing_before_cutoff: SlotSet,
    /// Which chunks have a difference that this round did not repair.
    differing_chunks: [bool; Span::FANOUT],
    /// Which chunks had records to copy.
    repaired_chunks: [bool; Span::FANOUT],
    /// How many leaves to compare at a time. The number shrinks when the peer has to truncate its
    /// reply, and doubles otherwise.
    leaves_per_batch: usize,
    /// How many replies in a row were truncated before the end of the current leaf.
    attempts_at_leaf: u32,
    throttle: BackgroundThrottle<'a>,
    /// The keys that a dry run reports, truncated to fit into one reply.
    differing_keys: Vec<Key>,
    differing_key_bytes: usize,
    differing_count: u64,
}

impl AntiEntropy {
    pub(super) async fn run_round(
        &self,
        task: &RoundTask<'_>,
    ) -> Result<PairConvergence, RoundError> {
        self.new_round(task)?.run().await
    }

    /// Repairs all differences, and returns the slots that were already in sync up to the purge
    /// cutoff.
    pub(super) async fn purge_round(&self, task: &RoundTask<'_>) -> Result<SlotSet, RoundError> {
        let mut round = self.new_round(task)?;
        let leaves = round.descend_tree().await?;
        round.sync_slots(&hashtree::group_by_slot(&leaves)).await?;

        let is_equal = |slot: &Slot| {
            !round.slots_differing_before_cutoff.contains(*slot)
                && !round.unhashed_slots.contains(*slot)
        };
        Ok(round.slots.iter().filter(is_equal).collect())
    }

    /// Syncs the given leaves record by record, even if their hashes match.
    pub(super) async fn scrub_round(
        &self,
        task: &RoundTask<'_>,
        slot: Slot,
        leaves: &[Leaf],
    ) -> Result<(), RoundError> {
        self.new_round(task)?.sync_leaves(slot, leaves).await
    }

    fn new_round<'a>(&'a self, task: &'a RoundTask<'_>) -> Result<Round<'a>, RoundError> {
        let ring = self.parts.routing.ring().ok_or(RoundError::NoCluster)?;
        let shared = hashtree::shared_slots(&ring, self.parts.me, task.peer);
        let slots = shared
            .iter()
            .filter(|slot| task.chunks.is_empty() || task.chunks.contains(&chunk_of(*slot)))
            .filter(|slot| task.purge_scope.as_ref().is_none_or(|(_, slots)| slots.contains(*slot)))
            .collect();

        Ok(Round {
            anti_entropy: self,
            task,
            ring,
            slots,
            unhashed_slots: SlotSet::NONE,
            slots_differing_before_cutoff: SlotSet::NONE,
            differing_chunks: [false; Span::FANOUT],
            repaired_chunks: [false; Span::FANOUT],
            leaves_per_batch: INITIAL_LEAVES_PER_LIST,
            attempts_at_leaf: 0,
            throttle: BackgroundThrottle::new(&self.parts.served),
            differing_keys: Vec::new(),
            differing_key_bytes: 0,
            differing_count: 0,
        })
    }
}

impl Round<'_> {
    async fn run(mut self) -> Result<PairConvergence, RoundError> {
        let up_to_ms = self.anti_entropy.parts.clock.wall_ms().saturating_sub(WRITE_IN_FLIGHT_MS);

        // 1. Find where the replicas differ. A deep comparison does not trust the hashes.
        let spans = match self.task.depth {
            CompareDepth::Deep => self.slots.iter().map(Span::from_slot).collect(),
            CompareDepth::Chunks => self.differing_children(vec![Span::ALL]).await?,
            CompareDepth::Keys => self.descend_tree().await?,
        };

        // 2. Sync the differing leaves, unless the caller only asked which chunks differ.
        if self.task.depth == CompareDepth::Chunks {
            for chunk in &spans {
                self.differing_chunks[usize::from(chunk.bits())] = true;
            }
        } else {
            let unhashed =
                if self.task.include_unhashed { self.unhashed_slots } else { SlotSet::NONE };
            let slots = hashtree::group_by_slot(&spans);
            let differing_leaves: usize = slots.iter().map(|(_, leaves)| leaves.len()).sum();
            let unhashed_leaves = unhashed.iter().count() * Leaf::PER_SLOT;
            self.task.progress.add_peer((differing_leaves + unhashed_leaves) as u64);

            self.sync_slots(&slots).await?;
            self.sync_unhashed_slots(unhashed).await?;
        }

        // 3. Report what was found.
        self.differing_keys.sort();
        let scrubbed_ms = self.anti_entropy.last_scrub_ms.load(Ordering::Relaxed);
        let chunks = self.record_chunk_states(up_to_ms);
        Ok(PairConvergence {
            chunks,
            keys: self.differing_keys,
            differing: self.differing_count,
            scrubbed_ms,
        })
    }

    /// Descends from the root, one level at a time, and returns the leaves that differ.
    async fn descend_tree(&mut self) -> Result<Vec<Span>, RoundError> {
        let mut spans = vec![Span::ALL];
        while spans.first().is_some_and(|span| span.digits() < Span::DIGITS_MAX) {
            spans = self.differing_children(spans).await?;
        }
        Ok(spans)
    }

    /// Returns the children of `spans` whose hashes differ between the two nodes.
    async fn differing_children(&mut self, spans: Vec<Span>) -> Result<Vec<Span>, RoundError> {
        let mut differing = Vec::new();
        for spans in spans.chunks(CHUNK_HASH_SPANS_MAX) {
            // Request the peer's digests, leaving out the slots that we have no hashes for.
            let store = &*self.anti_entropy.parts.store;
            let tree = HashTreeSnapshot::from_store(store);
            for slot in self.slots.iter().filter(|slot| tree.slot_hash(*slot).is_none()) {
                self.unhashed_slots.insert(slot);
            }
            let left_out = Slot::all()
                .filter(|s| self.unhashed_slots.contains(*s) || self.is_excluded_by_task(*s))
                .collect();
            let request = PeerRequest::GetChunkHash {
                epoch: self.ring.epoch(),
                left_out,
                spans: spans.to_vec(),
            };
            let PeerReply::ChunkHashes(theirs) = self.call_peer(request).await? else {
                return Err(unexpected_reply());
            };

            // Compute our own digests over the same slots as the peer, and compare.
            for slot in self.slots.iter().filter(|slot| theirs.left_out.contains(*slot)) {
                self.unhashed_slots.insert(slot);
            }
            let hashed =
                self.slots.iter().filter(|slot| !self.unhashed_slots.contains(*slot)).collect();
            let ours =
                hashtree::child_digests(&HashTreeSnapshot::from_store(store), &hashed, spans);
            differing.extend(hashtree::differing_spans(spans, &ours, &theirs.digests));
        }
        Ok(differing)
    }

    fn is_excluded_by_task(&self, slot: Slot) -> bool {
        !self.slots.contains(slot)
            && (!self.task.chunks.is_empty() || self.task.purge_scope.is_some())
    }

    async fn sync_slots(&mut self, slots: &[(Slot, Vec<Leaf>)]) -> Result<(), RoundError> {
        let compared_at = Instant::now();
        for (slot, leaves) in self.in_staggered_order(slots) {
            if self.task.should_repair && compared_at.elapsed() > COMPARISON_AGE_MAX {
                let remaining = self.recheck_differing_leaves(*slot, leaves).await?;
                self.sync_leaves(*slot, &remaining).await?;
            } else {
                self.sync_leaves(*slot, leaves).await?;
            }
            self.task.progress.add_completed_leaves(leaves.len() as u64);
        }
        Ok(())
    }

    /// Syncs the slots whose hashes were unavailable earlier in the round, record by record if
    /// necessary. They come last so that an unreadable slot does not hold up the others.
    async fn sync_unhashed_slots(&mut self, slots: SlotSet) -> Result<(), RoundError> {
        for slot in slots.iter() {
            self.unhashed_slots.remove(slot);
            let all: Vec<Leaf> = Span::from_slot(slot).leaves().collect();
            let differing = self.recheck_differing_leaves(slot, &all).await?;
            self.sync_leaves(slot, &differing).await?;

            // Even if the hashes are still missing, we have now compared the whole slot.
            self.unhashed_slots.remove(slot);
            self.task.progress.add_completed_leaves(all.len() as u64);
        }
        Ok(())
    }

    /// Rotates the slots by this node's position in the member list, so that nodes repairing the
    /// same peer start at different slots and share the work.
    fn in_staggered_order<'s>(
        &self,
        slots: &'s [(Slot, Vec<Leaf>)],
    ) -> impl Iterator<Item = &'s (Slot, Vec<Leaf>)> + use<'s> {
        let members = &self.ring.topology().members;
        let position = members
            .iter()
            .position(|member| member.node == self.anti_entropy.parts.me)
            .unwrap_or_default();
        let (before, after) = slots.split_at(position * slots.len() / members.len().max(1));
        after.iter().chain(before)
    }

    /// Rechecks `leaves`, which clients, hints or other rounds may have repaired in the meantime.
    async fn recheck_differing_leaves(
        &mut self,
        slot: Slot,
        leaves: &[Leaf],
    ) -> Result<Vec<Leaf>, RoundError> {
        let spans = Span::from_slot(slot)
            .children()
            .filter(|span| span.leaves().any(|l| leaves.binary_search(&l).is_ok()));
        let differing = self.differing_children(spans.collect()).await?;
        if self.unhashed_slots.contains(slot) {
            // The slot's hashes are being recomputed, so we have to rely on the earlier result.
            return Ok(leaves.to_vec());
        }

        Ok(differing
            .into_iter()
            .flat_map(Span::leaves)
            .filter(|leaf| leaves.binary_search(leaf).is_ok())
            .collect())
    }

    /// Exchanges the given leaves with the peer until nothing is left to copy.
    async fn sync_leaves(&mut self, slot: Slot, mut leaves: &[Leaf]) -> Result<(), RoundError> {
        // Expired values are not worth sending. The peer also runs expiry before it replies.
        expiry::expire_values(&self.anti_entropy.parts).await?;

        while !leaves.is_empty() {
            self.throttle.start_step();
            let part = &leaves[..self.leaves_per_batch.min(leaves.len())];
            let is_dry_run = !self.task.should_repair;
            let contents = self.anti_entropy.read_leaves_to_compare(slot, part, is_dry_run).await?;

            // A dry run counts damaged rows as differences. Their keys are reported once, with the
            // first batch.
            let mut suspects: Vec<Key> = if self.task.should_repair {
                Vec::new()
            } else {
                contents.damaged_keys().collect()
            };
            let mut synced_count = 0;
            for (batch, entries) in
                hashtree::split_into_batches(part, &contents.intact, FETCH_RANGE_ENTRIES_MAX)
            {
                let done = self
                    .sync_leaf_batch(slot, batch, entries, std::mem::take(&mut suspects))
                    .await?;
                synced_count += done;
                if done < batch.len() {
                    break;
                }
            }
            leaves = &leaves[synced_count..];
        }
        Ok(())
    }

    /// Syncs one batch of Merkle tree leaves, and returns `n` such that the first `n` leaves are
    /// done. The caller must retry the rest, whose records did not fit into the peer's reply.
    async fn sync_leaf_batch(
        &mut self,
        slot: Slot,
        leaves: &[Leaf],
        held: &[(LeafEntry, Key)],
        suspects: Vec<Key>,
    ) -> Result<usize, RoundError> {
        // Send the versions of our records. The peer replies with any newer records that it has,
        // and with the key hashes (tokens) of the records that it needs from us.
        let request = PeerRequest::FetchRange(LeafComparison {
            epoch: self.ring.epoch(),
            slot,
            leaves: leaves.to_vec(),
            held: held.iter().map(|(entry, _)| *entry).collect(),
            names_only: !self.task.should_repair,
            up_to: self.compare_up_to(),
        });
        let PeerReply::Differences(difference) = self.call_peer(request).await? else {
            return Err(unexpected_reply());
        };
        let LeafDifference { wanted, records, names, more, serving } = difference;

        let list_bytes = held.len() * LeafEntry::BYTES + wanted.len() * size_of::<Token>();
        let key_bytes: usize = names.iter().map(|key| key.as_bytes().len()).sum();
        self.task.progress.add_bytes((list_bytes + key_bytes) as u64);
        let wanted = keys_for_tokens(held, &wanted);
        self.throttle.peer_has_clients = serving;
        self.throttle.finish_step().await;

        // A dry run only reports the keys.
        if !self.task.should_repair {
            self.record_differing_keys(slot, wanted.into_iter().chain(names).chain(suspects));
            return Ok(leaves.len());
        }

        let differing = (wanted.len() + records.len()) as u64;
        self.differing_count += differing;
        self.repaired_chunks[usize::from(chunk_of(slot))] |= differing > 0;
        self.task.progress.add_differences(differing);

        // Repair in both directions.
        let last_leaf = records.last().map(|(key, _)| Leaf::from_token(self.ring.token(key)));
        let stored = self.store_records(slot, leaves, records).await?;
        self.send_records(slot, wanted).await?;

        // Records arrive in token order, so even a truncated reply is complete for every leaf
        // before the one that contains its last record.
        let synced_count = match last_leaf {
            Some(last_leaf) if more => match leaves.partition_point(|leaf| *leaf < last_leaf) {
                // We made no progress and would get the same reply again, so skip the leaf. Recent
                // records are an exception, because their own writes may just have arrived first.
                0 if stored == 0 && !self.includes_recent() => 1,
                complete => complete,
            },
            _ => leaves.len(),
        };
        self.attempts_at_leaf = if synced_count == 0 { self.attempts_at_leaf + 1 } else { 0 };

        // Adjust the batch size to the number of leaves that fit into one reply from the peer.
        self.leaves_per_batch = if synced_count < leaves.len() {
            synced_count.max(1)
        } else {
            (self.leaves_per_batch * 2).min(Leaf::PER_SLOT)
        };
        Ok(synced_count)
    }

    fn includes_recent(&self) -> bool {
        self.task.include_recent && self.attempts_at_leaf < ATTEMPTS_WITH_RECENT_MAX
    }

    /// Returns the latest timestamp to compare, or `None` to skip only the writes in flight.
    fn compare_up_to(&self) -> Option<Hlc> {
        if self.includes_recent() {
            return Some(Hlc(u64::MAX));
        }
        self.task.purge_scope.map(|(cutoff, _)| cutoff)
    }

    /// Adds keys to the result of a dry run.
    fn record_differing_keys(&mut self, slot: Slot, keys: impl Iterator<Item = Key>) {
        // If two copies have the same version but different contents, both sides report the key.
        let mut keys: Vec<Key> = keys.collect();
        keys.sort();
        keys.dedup();

        let count = keys.len() as u64;
        self.differing_chunks[usize::from(chunk_of(slot))] |= count > 0;
        self.differing_count += count;
        self.task.progress.add_differences(count);

        // A dry run does not read the records, so it has to estimate their size.
        self.task.progress.add_bytes(count * self.anti_entropy.mean_record_bytes());

        for key in keys {
            self.differing_key_bytes += key.as_bytes().len();
            if self.differing_keys.len() < DIFFERING_KEYS_MAX
                && self.differing_key_bytes <= DIFFERING_KEYS_BYTES_MAX
            {
                self.differing_keys.push(key);
            }
        }
    }

    /// Sends a request to the peer, and retries while the peer is overloaded.
    async fn call_peer(&self, request: PeerRequest) -> Result<PeerReply, RoundError> {
        let mut backoff = RetryBackoff::default();
        loop {
            match self
                .anti_entropy
                .parts
                .call_member(self.task.peer, request.clone(), CALL_TIMEOUT)
                .await
            {
                Ok(PeerReply::WrongEpoch { epoch: theirs }) => {
                    return Err(RoundError::OtherEpoch { ours: self.ring.epoch(), theirs });
                }
                Err(PeerError::Overloaded) => backoff.wait().await?,
                reply => return Ok(reply?),
            }
        }
    }

    /// Records the result for each chunk that the round covered, and returns the chunks' states.
    fn record_chunk_states(&self, up_to_ms: u64) -> Vec<ChunkState> {
        let now_ms = self.anti_entropy.parts.clock.wall_ms();
        let overlaps = |slots: &SlotSet, chunk| slots.iter().any(|slot| chunk_of(slot) == chunk);

        let mut states = Vec::new();
        for chunk in (0..Span::FANOUT as u8).filter(|chunk| overlaps(&self.slots, *chunk)) {
            let agreement = if self.differing_chunks[usize::from(chunk)] {
                SyncStatus::Differs
            } else if overlaps(&self.unhashed_slots, chunk) {
                SyncStatus::Unknown
            } else {
                SyncStatus::Equal
            };

            let comparison = ChunkComparison {
                epoch: self.ring.epoch(),
                agreement,
                was_repaired: self.repaired_chunks[usize::from(chunk)],
                now_ms,
                up_to_ms,
            };
            states.push(self.anti_entropy.history.record(self.task.peer, chunk, comparison));
        }
        states
    }
}

/// Returns the chunk that contains `slot`, which is the slot's first hex digit.
fn chunk_of(slot: Slot) -> u8 {
    slot.0 >> 4
}

/// Looks up the keys for the `wanted` tokens in `held`, which is sorted by token.
fn keys_for_tokens(held: &[(LeafEntry, Key)], wanted: &[Token]) -> Vec<Key> {
    let mut keys = Vec::with_capacity(wanted.len());
    for token in wanted {
        let from = held.partition_point(|(entry, _)| entry.token < *token);
        // Two keys may share a token.
        let matches = held[from..].iter().take_while(|(entry, _)| entry.token == *token);
        keys.extend(matches.map(|(_, key)| key.clone()));
    }
    keys
}
