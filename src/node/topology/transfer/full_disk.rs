//! Lets a member with a full disk finish its catch-up through a substitute.
//! [`a3_protocol::topology::full_disk`] chooses the substitute, and explains why that is safe.
//!
//! Invariants:
//! - Each pass first tries to store a slot, so a member that has space again needs no substitute.
//! - Reports and hints count only in the epoch of the transfer, because a new epoch may have
//!   replaced the substitute.
//! - A slot that is left to a substitute keeps its purge floor. The next purge raises it.

use a3_ports::{
    CallKind, ReadPart, ReplicaCall, ReplicaReply, ReplicaRequest, ReplicaResult, StoreError,
};
use a3_protocol::topology::full_disk::{self, Substitute};
use a3_protocol::topology::ring::Ring;
use a3_types::{Floor, Key, NodeNum, Record, ReplyError, Slot};
use tokio::time::Instant;

use super::pending::{FetchPass, PendingSlot};
use super::{CALL_TIMEOUT, FetchError, SlotTransfer};
use crate::shared::reply_inbox::ReplyInbox;
use crate::shared::throttle::BackgroundThrottle;
use crate::topology::advice;

/// How many records are looked up and sent together.
const RECORDS_PER_BATCH: usize = 256;

/// Why the records of a slot did not all reach the fallback.
enum HintingError {
    Source(FetchError),
    Fallback(String),
}

impl SlotTransfer {
    /// Fetches a slot, or leaves it to a substitute if the disk is full. Returns whether the slot
    /// is complete.
    pub(super) async fn fetch_or_substitute(
        &self,
        ring: &Ring,
        pending: &mut PendingSlot,
        pass: &mut FetchPass,
    ) -> Result<bool, StoreError> {
        pending.lack_of_space = None;

        // After one refusal, fetching the other slots would only waste bandwidth.
        if !pass.is_disk_full || pending.needs_no_source() {
            match self.fetch_slot(ring, pending, &mut pass.failed_sources).await {
                Err(StoreError::DiskFull) if !self.parts.routing.is_rebuilding() => {
                    pass.is_disk_full = true;
                    pending.start_over();
                }
                result => return result,
            }
        }

        match full_disk::substitute(ring, pending.slot, self.parts.me) {
            Some(Substitute::OtherReplicas) => Ok(self.rely_on_others(ring, pending, pass).await),
            Some(Substitute::Fallback(fallback)) => {
                self.rely_on_fallback(ring, pending, fallback, pass).await
            }
            None => {
                self.note_lack_of_space(ring, pending, "it must store the slot");
                Ok(false)
            }
        }
    }

    fn note_lack_of_space(&self, ring: &Ring, pending: &mut PendingSlot, reason: &str) {
        let advice = advice::for_full_disk(ring.topology(), self.parts.me);
        let slot = pending.slot;
        pending.lack_of_space = Some(format!("slot {slot} needs space ({reason}); {advice}"));
    }

    /// Returns whether a majority of the slot's new home replicas have caught up.
    async fn rely_on_others(
        &self,
        ring: &Ring,
        pending: &mut PendingSlot,
        pass: &mut FetchPass,
    ) -> bool {
        let me = self.parts.me;
        for &node in ring.topology().home_replicas(pending.slot) {
            if node != me && !pass.has_caught_up.contains_key(&node) {
                let status = self.catch_up_status_of(ring, node).await;
                pass.has_caught_up.insert(node, status.is_ok_and(|status| status.caught_up));
            }
        }

        let placement = ring.placement(pending.slot);
        let has_caught_up = |node| pass.has_caught_up.get(&node) == Some(&true);
        if full_disk::is_majority_of_new_homes(placement, has_caught_up) {
            return true;
        }

        // Waiting for replicas that are still at work is normal, and they report their own delays.
        pending.last_failure = None;
        let has_space = |node| node != me && !self.parts.health.has_full_disk(node);
        if !full_disk::is_majority_of_new_homes(placement, has_space) {
            self.note_lack_of_space(ring, pending, "too many of its replicas are full");
        }
        false
    }

    /// Returns whether the fallback has every record that this node lacks.
    async fn rely_on_fallback(
        &self,
        ring: &Ring,
        pending: &mut PendingSlot,
        fallback: NodeNum,
        pass: &mut FetchPass,
    ) -> Result<bool, StoreError> {
        for source in pending.sources.all().to_vec() {
            if pass.failed_sources.contains(&source) {
                return Ok(false);
            }

            let result = match pass.failed_fallbacks.get(&fallback) {
                Some(reason) => Err(HintingError::Fallback(reason.clone())),
                None => self.hint_missing_records(ring, pending.slot, source, fallback).await,
            };
            match result {
                Ok(()) => {}
                Err(HintingError::Source(error)) => {
                    self.on_source_failure(ring, pending, source, error).await?;
                    pass.failed_sources.insert(source);
                    return Ok(false);
                }
                Err(HintingError::Fallback(reason)) => {
                    let refusal = format!("its fallback {fallback} takes no hints: {reason}");
                    self.note_lack_of_space(ring, pending, &refusal);
                    pass.failed_fallbacks.insert(fallback, reason);
                    return Ok(false);
                }
            }
        }
        Ok(true)
    }

    /// Reads the slot from `source`, and leaves the records that this node lacks on the fallback.
    async fn hint_missing_records(
        &self,
        ring: &Ring,
        slot: Slot,
        source: NodeNum,
        fallback: NodeNum,
    ) -> Result<(), HintingError> {
        let mut existing = self.inspect_existing_rows(ring, slot, Floor::default()).await;
        let leaves = self.leaves_to_fetch(ring, slot, source, &mut existing).await;
        let leaves = leaves.map_err(HintingError::Source)?;

        let mut throttle = BackgroundThrottle::new(&self.parts.served);
        let mut after = None;
        loop {
            let page = self.fetch_page(ring, slot, source, leaves, after).await;
            let page = page.map_err(HintingError::Source)?;

            let records: Vec<(Key, Record)> = page
                .entries
                .into_iter()
                .filter_map(|(_, (key, record, _))| Some((key, record?)))
                .collect();
            for batch in records.chunks(RECORDS_PER_BATCH) {
                let missing = self.missing_records(ring, batch).await;
                self.store_hints(ring, fallback, missing).await.map_err(HintingError::Fallback)?;
            }

            throttle.finish_step().await;
            match page.next {
                Some(key) => after = Some(key),
                None => return Ok(()),
            }
        }
    }

    /// Returns the records that this node is not known to have stored, superseded or purged.
    async fn missing_records(&self, ring: &Ring, records: &[(Key, Record)]) -> Vec<(Key, Record)> {
        let reads = records.iter().map(|(key, _)| ReplicaRequest::Read {
            key: key.clone(),
            part: ReadPart::Version,
            hints: false,
        });
        let replies = self.send_all(ring, self.parts.me, reads).await;

        let mut missing = Vec::new();
        for ((key, record), reply) in records.iter().zip(replies) {
            let is_known = match reply {
                Ok(ReplicaReply::Version { seen: Some(own), .. }) => own.version >= record.version,
                Ok(ReplicaReply::Version { seen: None, floor }) => {
                    floor.covers(&record.version, record.written)
                }
                _ => false,
            };
            if !is_known {
                missing.push((key.clone(), record.clone()));
            }
        }
        missing
    }

    /// Stores the records on the fallback as counted hints for this node, or returns why it failed.
    async fn store_hints(
        &self,
        ring: &Ring,
        fallback: NodeNum,
        records: Vec<(Key, Record)>,
    ) -> Result<(), String> {
        let target = self.parts.me;
        let hints = records.into_iter().map(|(key, record)| ReplicaRequest::Hint {
            target,
            key,
            record,
            counted: true,
        });

        for reply in self.send_all(ring, fallback, hints).await {
            if !reply.as_ref().is_ok_and(ReplicaReply::has_stored_hint) {
                return Err(ReplyError::from_result(&reply).to_string());
            }
        }
        Ok(())
    }

    /// Sends the requests to one node, and returns the replies in the order of the requests.
    async fn send_all(
        &self,
        ring: &Ring,
        to: NodeNum,
        requests: impl Iterator<Item = ReplicaRequest>,
    ) -> Vec<ReplicaResult> {
        let inbox = ReplyInbox::new();
        let deadline = Some(Instant::now() + CALL_TIMEOUT);

        let mut count = 0;
        for request in requests {
            let kind = CallKind::Background;
            let call = ReplicaCall { epoch: ring.epoch(), request, deadline, kind, trace: None };
            self.parts.peers.send(to, call, inbox.reply_to(count));
            count += 1;
        }

        let mut replies = Vec::new();
        for _ in 0..count {
            replies.push(inbox.next().await);
        }
        replies.sort_by_key(|(tag, _)| *tag);
        replies.into_iter().map(|(_, reply)| reply).collect()
    }
}
