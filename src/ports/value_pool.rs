//! A memory limit for the large values that a node reads from its disk or from peers.
//!
//! A value's size is unknown when its request is admitted, so the store and the mesh account for it
//! here. If the budget is exhausted, the reply becomes [`Refusal::Overloaded`] and the coordinator
//! waits. Identical values share one buffer, so a value returned by several replicas is only
//! counted once.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};

use a3_types::limits::SMALL_VALUE_BYTES_MAX;
use a3_types::{Content, Record, Refusal, ReplicaReply};
use bytes::Bytes;
use parking_lot::Mutex;

#[derive(Debug)]
pub struct ValuePool {
    bytes_max: usize,
    bytes: AtomicUsize,
    values_by_checksum: Mutex<BTreeMap<u64, Weak<PooledValue>>>,
}

/// Reserved memory, which is released on drop.
#[derive(Debug)]
pub struct Reservation {
    pool: Arc<ValuePool>,
    bytes: usize,
}

#[derive(Debug)]
struct PooledValue {
    bytes: Bytes,
    checksum: u64,
    reservation: Reservation,
}

struct SharedValue(Arc<PooledValue>);

impl ValuePool {
    pub fn new(bytes_max: usize) -> Arc<Self> {
        Arc::new(Self {
            bytes_max,
            bytes: AtomicUsize::new(0),
            values_by_checksum: Mutex::default(),
        })
    }

    /// Reserves memory for a value. This succeeds if it fits, or if nothing else is reserved.
    pub fn reserve(self: &Arc<Self>, bytes: usize) -> Option<Reservation> {
        let add = |used| (used == 0 || used + bytes <= self.bytes_max).then_some(used + bytes);
        self.bytes.fetch_update(Ordering::Relaxed, Ordering::Relaxed, add).ok()?;
        Some(Reservation { pool: Arc::clone(self), bytes })
    }

    /// Charges a reply's large values to the memory budget until they are dropped. If they do not
    /// fit, returns a refusal in place of the reply. Discarding a Paxos promise this way is safe,
    /// because it is the same as losing the reply on the network.
    pub fn reserve_for_reply(self: &Arc<Self>, mut reply: ReplicaReply) -> ReplicaReply {
        let records = match &mut reply {
            ReplicaReply::Record { record, .. } => [record.as_mut(), None],
            ReplicaReply::Promised(promise) => {
                [promise.record.as_mut(), promise.accepted.as_mut().and_then(|a| a.record.as_mut())]
            }
            _ => return reply,
        };

        let mut is_admitted = false;
        for Record { content, checksum, .. } in records.into_iter().flatten() {
            let Content::Value { bytes, .. } = content else { continue };
            if bytes.len() > SMALL_VALUE_BYTES_MAX {
                let Some(held) = self.share_or_reserve(bytes, *checksum, is_admitted) else {
                    return ReplicaReply::Refused(Refusal::Overloaded);
                };
                *bytes = Bytes::from_owner(SharedValue(held));
                is_admitted = true;
            }
        }
        reply
    }

    /// Shares the buffer of an identical value if there is one, and reserves memory otherwise.
    /// `is_admitted` means that another value in the same reply has already been accepted. The
    /// memory limit is then ignored, so that a reply with two large values is not rejected forever.
    fn share_or_reserve(
        self: &Arc<Self>,
        bytes: &Bytes,
        checksum: u64,
        is_admitted: bool,
    ) -> Option<Arc<PooledValue>> {
        let known = self.values_by_checksum.lock().get(&checksum).and_then(Weak::upgrade);
        if let Some(known) = known.filter(|known| known.bytes == bytes) {
            return Some(known);
        }

        let reservation = if is_admitted {
            self.bytes.fetch_add(bytes.len(), Ordering::Relaxed);
            Reservation { pool: Arc::clone(self), bytes: bytes.len() }
        } else {
            self.reserve(bytes.len())?
        };

        let held = Arc::new(PooledValue { bytes: bytes.clone(), checksum, reservation });
        self.values_by_checksum.lock().insert(checksum, Arc::downgrade(&held));
        Some(held)
    }
}

impl AsRef<[u8]> for SharedValue {
    fn as_ref(&self) -> &[u8] {
        &self.0.bytes
    }
}

impl Drop for PooledValue {
    fn drop(&mut self) {
        self.reservation.pool.values_by_checksum.lock().remove(&self.checksum);
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.pool.bytes.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use a3_types::{Floor, Hlc, Version};

    use super::*;

    /// All records have the same checksum, which must not make them equal.
    fn reply(byte: u8, bytes: usize) -> ReplicaReply {
        let content = Content::value(vec![byte; bytes]);
        let record =
            Record { version: Version::default(), written: Hlc::ZERO, content, checksum: 7 };
        ReplicaReply::Record { record: Some(record), floor: Floor::default() }
    }

    #[test]
    fn exhausted_budget_admits_only_small_or_shared_values() {
        let values = ValuePool::new(1);
        let large = SMALL_VALUE_BYTES_MAX + 1;
        let passes =
            |byte, bytes| values.reserve_for_reply(reply(byte, bytes)) == reply(byte, bytes);

        let first = values.reserve_for_reply(reply(1, large));
        assert!(passes(1, large));
        assert!(passes(2, large - 1));
        assert!(
            values.reserve_for_reply(reply(2, large)) == ReplicaReply::Refused(Refusal::Overloaded)
        );

        drop(first);
        assert!(passes(2, large));
        assert!(values.values_by_checksum.lock().is_empty());
    }
}
