//! Copies records to whichever of the two replicas is missing them.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use a3_ports::{CallKind, MergeLogging, PeerError, ReplicaCall, ReplicaRequest};
use a3_types::{Key, Leaf, NodeNum, Record, Slot};
use tokio::time::Instant;

use super::{Round, chunk_of};
use crate::repair::anti_entropy::RoundError;
use crate::repair::anti_entropy::write_result::{RepairWriteResult, RetryBackoff, classify_reply};
use crate::shared::reply_inbox::ReplyInbox;

/// How long a replica may take to store one batch.
const WRITE_TIMEOUT: Duration = Duration::from_secs(10);
/// A batch travels in one message, and is stored in one or a few transactions.
const RECORDS_PER_BATCH: usize = 512;

impl Round<'_> {
    /// Stores the peer's newer records locally, and returns how many were stored. They must be
    /// verified here, because the local replica trusts writes from its own node.
    pub(super) async fn store_records(
        &mut self,
        slot: Slot,
        leaves: &[Leaf],
        records: Vec<(Key, Record)>,
    ) -> Result<u64, RoundError> {
        let was_requested =
            |key: &Key| leaves.binary_search(&Leaf::from_token(self.ring.token(key))).is_ok();
        if !records.iter().all(|(key, record)| was_requested(key) && record.is_intact(key)) {
            return Err(
                PeerError::Protocol("received a damaged or unrequested record".into()).into()
            );
        }

        let stored = self.write(self.anti_entropy.parts.me, slot, records).await?;
        self.task.progress.add_received(stored);
        self.anti_entropy.metrics.records_received.increment(stored);
        Ok(stored)
    }

    /// Sends this node's newer records to the peer.
    pub(super) async fn send_records(
        &mut self,
        slot: Slot,
        keys: Vec<Key>,
    ) -> Result<(), RoundError> {
        let mut keys: VecDeque<(Slot, Key)> = keys.into_iter().map(|key| (slot, key)).collect();
        while !keys.is_empty() {
            let batch = keys.iter().take(RECORDS_PER_BATCH).cloned().collect();
            let (records, looked_up) = self.anti_entropy.parts.store.records(batch).await?;
            keys.drain(..looked_up.clamp(1, keys.len()));

            let stored = self.write(self.task.peer, slot, records).await?;
            self.task.progress.add_sent(stored);
            self.anti_entropy.metrics.records_sent.increment(stored);
        }
        Ok(())
    }

    /// Writes records to one replica in batches, and returns how many it stored.
    async fn write(
        &mut self,
        to: NodeNum,
        slot: Slot,
        records: Vec<(Key, Record)>,
    ) -> Result<u64, RoundError> {
        let mut stored = 0;
        for batch in records.chunks(RECORDS_PER_BATCH) {
            stored += self.write_batch(to, slot, batch).await?;
            self.throttle.finish_step().await;
        }
        Ok(stored)
    }

    /// Writes one batch, retrying the records that the replica rejects because of overload. If a
    /// record is rejected for any other reason, its chunk is marked as still differing.
    async fn write_batch(
        &mut self,
        to: NodeNum,
        slot: Slot,
        batch: &[(Key, Record)],
    ) -> Result<u64, RoundError> {
        let chunk = usize::from(chunk_of(slot));
        let replacements =
            if to == self.anti_entropy.parts.me { self.task.replacements } else { None };
        let mut stored = 0;
        let mut pending: Vec<usize> = (0..batch.len()).collect();
        let mut backoff = RetryBackoff::default();

        loop {
            let replies = self.send_writes(to, batch, &pending);

            let mut retries = Vec::new();
            let mut values_below_floor = Vec::new();
            for _ in 0..pending.len() {
                let (index, reply) = replies.next().await;
                let (key, record) = &batch[index as usize];
                let result = classify_reply(reply)?;
                self.check_against_cutoff(slot, record, result);

                match result {
                    RepairWriteResult::Stored => stored += 1,
                    RepairWriteResult::AlreadyPresent => {}
                    // The replica may simply have purged this tombstone.
                    RepairWriteResult::BelowFloor if record.is_tombstone() => {}
                    RepairWriteResult::BelowFloor => values_below_floor.push((key, record)),
                    RepairWriteResult::Overloaded => retries.push(index as usize),
                    RepairWriteResult::Damaged => {
                        self.differing_chunks[chunk] = true;
                        if let Some(replacements) = replacements {
                            replacements.add(key, record);
                        }
                    }
                    // One rejected record must not keep the next ones from being repaired.
                    RepairWriteResult::Refused => self.differing_chunks[chunk] = true,
                }
            }

            if replacements.is_some() {
                stored += self.replace_lost_rows(&values_below_floor).await?;
            } else if !values_below_floor.is_empty() {
                // The replica rejected live values as older than its purge floor. Only tombstones
                // are ever purged, so the two replicas really do differ.
                self.differing_chunks[chunk] = true;
            }

            if retries.is_empty() {
                return Ok(stored);
            }
            backoff.wait().await?;
            retries.sort_unstable();
            pending = retries;
        }
    }

    /// Sends the records at `indexes`. Each reply is tagged with the index of its record.
    fn send_writes(
        &self,
        to: NodeNum,
        batch: &[(Key, Record)],
        indexes: &[usize],
    ) -> Arc<ReplyInbox> {
        let replies = ReplyInbox::new();
        let deadline = Some(Instant::now() + WRITE_TIMEOUT);

        for &index in indexes {
            let (key, record) = batch[index].clone();
            self.task.progress.add_bytes((key.as_bytes().len() + record.content_bytes()) as u64);
            let call = ReplicaCall {
                epoch: self.ring.epoch(),
                request: ReplicaRequest::Write { key, record },
                deadline,
                kind: CallKind::Background,
                trace: None,
            };
            self.anti_entropy.parts.peers.send(to, call, replies.reply_to(index as u64));
        }
        replies
    }

    /// Stores values locally even though they are below the purge floor. Returns how many it
    /// stored.
    async fn replace_lost_rows(&self, values: &[(&Key, &Record)]) -> Result<u64, RoundError> {
        let entries: Vec<_> = values
            .iter()
            .map(|&(key, record)| (self.ring.token(key), (key.clone(), Some(record.clone()), None)))
            .collect();
        if !entries.is_empty() {
            self.anti_entropy.parts.store.merge_slot(entries, MergeLogging::Logged).await?;
        }
        Ok(values.len() as u64)
    }

    /// In a round that precedes a purge, marks the slot as out of sync if a replica was missing a
    /// record written at or before the purge cutoff.
    fn check_against_cutoff(&mut self, slot: Slot, record: &Record, result: RepairWriteResult) {
        let Some((cutoff, _)) = self.task.purge_scope else { return };
        let was_missing = matches!(
            result,
            RepairWriteResult::Stored | RepairWriteResult::Damaged | RepairWriteResult::Refused
        );
        if was_missing && record.written <= cutoff {
            self.slots_differing_before_cutoff.insert(slot);
        }
    }
}
