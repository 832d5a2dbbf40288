//! Copies the records of a round to the replica that lacks them.

use std::collections::VecDeque;
use std::time::Duration;

use a3_ports::{CallKind, PeerError, ReplicaCall, ReplicaRequest};
use a3_types::{Key, Leaf, NodeNum, Record, Slot};
use tokio::time::Instant;

use super::Round;
use crate::repair::anti_entropy::RoundError;
use crate::repair::anti_entropy::write_result::{RepairWriteResult, RetryBackoff, fate};
use crate::shared::reply_inbox::ReplyInbox;

/// How long the writes of one window may take.
const WRITE_DEADLINE: Duration = Duration::from_secs(10);
/// How many records are written together: one message, and one or a few transactions.
const WINDOW: usize = 512;

impl Round<'_> {
    /// Stores the peer's newer records here, once verified: a replica trusts its own node.
    pub(super) async fn store_records(
        &mut self,
        slot: Slot,
        leaves: &[Leaf],
        records: Vec<(Key, Record)>,
    ) -> Result<u64, RoundError> {
        let was_requested =
            |key: &Key| leaves.binary_search(&Leaf::of(self.ring.token(key))).is_ok();
        if !records.iter().all(|(key, record)| was_requested(key) && record.is_intact(key)) {
            return Err(
                PeerError::Protocol("a record is damaged or was not requested".into()).into()
            );
        }
        let taken = self.write(self.this.parts.me, slot, records).await?;
        self.task.progress.received(taken);
        self.this.metrics.received.increment(taken);
        Ok(taken)
    }

    /// Sends this node's newer records to the peer.
    pub(super) async fn send_records(
        &mut self,
        slot: Slot,
        keys: Vec<Key>,
    ) -> Result<(), RoundError> {
        let mut keys: VecDeque<(Slot, Key)> = keys.into_iter().map(|key| (slot, key)).collect();
        while !keys.is_empty() {
            let window = keys.iter().take(WINDOW).cloned().collect();
            let (records, looked_up) = self.this.parts.store.records(window).await?;
            keys.drain(..looked_up.clamp(1, keys.len()));
            let given = self.write(self.task.peer, slot, records).await?;
            self.task.progress.sent(given);
            self.this.metrics.sent.increment(given);
        }
        Ok(())
    }

    /// Writes records at one replica, window by window. Returns how many it stored.
    async fn write(
        &mut self,
        to: NodeNum,
        slot: Slot,
        records: Vec<(Key, Record)>,
    ) -> Result<u64, RoundError> {
        let mut stored = 0;
        for window in records.chunks(WINDOW) {
            stored += self.write_window(to, slot, window).await?;
            self.pace.rest().await;
        }
        Ok(stored)
    }

    /// Writes one window. Retries the records that an overloaded replica rejected. A record that is
    /// rejected for another reason leaves its chunk unsettled.
    async fn write_window(
        &mut self,
        to: NodeNum,
        slot: Slot,
        window: &[(Key, Record)],
    ) -> Result<u64, RoundError> {
        let mut stored = 0;
        let mut left: Vec<usize> = (0..window.len()).collect();
        let mut backoff = RetryBackoff::default();
        loop {
            let replies = ReplyInbox::new();
            let deadline = Some(Instant::now() + WRITE_DEADLINE);
            for index in &left {
                let (key, record) = window[*index].clone();
                self.task.progress.carried((key.as_bytes().len() + record.content_bytes()) as u64);
                let epoch = self.ring.epoch();
                let request = ReplicaRequest::Write { key, record };
                let call = ReplicaCall {
                    epoch,
                    request,
                    deadline,
                    kind: CallKind::Background,
                    trace: None,
                };
                self.this.parts.peers.send(to, call, replies.reply_to(*index as u64));
            }
            let mut retry = Vec::new();
            let mut below = Vec::new();
            for _ in 0..left.len() {
                let (index, reply) = replies.next().await;
                let fate = fate(reply)?;
                self.mark_unequal(slot, window.get(index as usize), fate);
                match fate {
                    RepairWriteResult::Stored => stored += 1,
                    RepairWriteResult::There => {}
                    RepairWriteResult::Below => below.extend(window.get(index as usize)),
                    RepairWriteResult::Later => retry.push(index as usize),
                    RepairWriteResult::Damaged => {
                        self.unsettled[usize::from(slot.0 >> 4)] = true;
                        if to == self.this.parts.me {
                            self.task
                                .newest
                                .into_iter()
                                .zip(window.get(index as usize))
                                .for_each(|(n, r)| n.add(r));
                        }
                    }
                    // One rejected record must not keep the next ones from being repaired.
                    RepairWriteResult::Refused => self.unsettled[usize::from(slot.0 >> 4)] = true,
                }
            }
            if self.task.newest.is_some() && to == self.this.parts.me {
                stored += self.replace_lost_rows(&below).await?;
            } else if below.iter().any(|(_, record)| !record.is_tombstone()) {
                // Values are never purged, so the copies still differ.
                self.unsettled[usize::from(slot.0 >> 4)] = true;
            }
            if retry.is_empty() {
                return Ok(stored);
            }
            backoff.wait().await?;
            retry.sort_unstable();
            left = retry;
        }
    }

    /// Stores values that the floor rejected. Tombstones are left out: they may be purged here.
    async fn replace_lost_rows(&self, below: &[&(Key, Record)]) -> Result<u64, RoundError> {
        let values = below.iter().filter(|(_, record)| !record.is_tombstone());
        let entry = |(key, record): &(Key, Record)| {
            (self.ring.token(key), (key.clone(), Some(record.clone()), None))
        };
        let entries: Vec<_> = values.map(|value| entry(value)).collect();
        let count = entries.len() as u64;
        if count > 0 {
            self.this.parts.store.merge_slot(entries).await?;
        }
        Ok(count)
    }

    /// Marks the slot as unequal if a record of the task's time had to be copied.
    fn mark_unequal(&mut self, slot: Slot, moved: Option<&(Key, Record)>, fate: RepairWriteResult) {
        let up_to = self.task.up_to.as_ref().map(|(up_to, _)| *up_to);
        if matches!(
            fate,
            RepairWriteResult::Stored | RepairWriteResult::Damaged | RepairWriteResult::Refused
        ) && moved.is_some_and(|(_, r)| Some(r.written) <= up_to)
        {
            self.due.insert(slot);
        }
    }
}
