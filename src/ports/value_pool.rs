//! A memory limit for the large values that a node reads from its disk or from peers.
//!
//! A value's size is unknown when its request is admitted, so the store and the mesh account for it
//! here. If the budget is exhausted, the reply becomes [`Refusal::Overloaded`] and the coordinator
//! waits. Identical values share one buffer, so a value returned by several replicas is only
//! counted once.
//!
//! A value can only be compared with the others once it is in memory. Until then, it needs memory
//! of its own: while it is *loading* from the disk, or *arriving* from a peer.
//!
//! Handoff and anti-entropy load their huge values from the same budget. They get only half of it,
//! because a slow peer can keep a value in memory for a long time.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use a3_types::limits::{HUGE_VALUE_BYTES_MIN, SMALL_VALUE_BYTES_MAX};
use a3_types::{Content, Record, Refusal, ReplicaReply};
use bytes::Bytes;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

/// How long an arriving value waits for loads to finish. A stalled disk must not block the peers'
/// replies, which the node then depends on.
const ARRIVAL_WAIT_MAX: Duration = Duration::from_millis(500);
const ARRIVAL_CHECK_INTERVAL: Duration = Duration::from_millis(5);
/// How long repair waits for memory. It then exceeds the budget, and its own share by one value,
/// because neither clients nor one slow peer may stop it.
const REPAIR_WAIT_MAX: Duration = Duration::from_secs(10);

#[derive(Debug)]
pub struct ValuePool {
    bytes_max: usize,
    usage: Mutex<Usage>,
    values_by_checksum: Mutex<BTreeMap<u64, Weak<PooledValue>>>,
}

/// The number of reserved bytes for each [`Purpose`].
#[derive(Debug, Default)]
struct Usage {
    loading: usize,
    arriving: usize,
    held: usize,
    /// The part of `loading` and `held` that repair uses.
    repair: usize,
    /// The one value by which repair exceeds its share.
    extra_repair: usize,
}

#[derive(Clone, Copy, Debug)]
enum Purpose {
    Loading,
    Arriving,
    Held,
    Repair,
    ExtraRepair,
}

/// Reserved memory, which is released on drop.
#[derive(Debug)]
pub struct Reservation {
    pool: Arc<ValuePool>,
    purpose: Purpose,
    bytes: usize,
}

/// Memory for a value that repair is about to load.
#[derive(Debug)]
pub struct RepairReservation {
    loading: Reservation,
    share: Reservation,
}

#[derive(Debug)]
struct PooledValue {
    bytes: Bytes,
    checksum: u64,
    reservation: Reservation,
}

struct SharedValue(Arc<PooledValue>);

struct RepairValue {
    bytes: Bytes,
    _share: Reservation,
}

impl ValuePool {
    pub fn new(bytes_max: usize) -> Arc<Self> {
        Arc::new(Self { bytes_max, usage: Mutex::default(), values_by_checksum: Mutex::default() })
    }

    /// Reserves memory for loading a value. This succeeds if it fits, or if no other value is
    /// loading or held.
    pub fn reserve(self: &Arc<Self>, bytes: usize) -> Option<Reservation> {
        self.reserve_if(Purpose::Loading, bytes, |usage| self.can_load(usage, bytes))
    }

    /// Like [`Self::reserve`], but for repair, which has already `waited` for the memory. Repair
    /// may use half of the budget, or one value of any size.
    pub fn reserve_for_repair(
        self: &Arc<Self>,
        bytes: usize,
        waited: Duration,
    ) -> Option<RepairReservation> {
        let mut usage = self.usage.lock();
        let is_within_share = usage.repair == 0 || usage.repair + bytes <= self.bytes_max / 2;
        let is_overdue = waited >= REPAIR_WAIT_MAX;
        let share = if is_within_share {
            Purpose::Repair
        } else if is_overdue && usage.extra_repair == 0 {
            Purpose::ExtraRepair
        } else {
            return None;
        };

        (is_overdue || self.can_load(&usage, bytes)).then(|| RepairReservation {
            loading: self.add(&mut usage, Purpose::Loading, bytes),
            share: self.add(&mut usage, share, bytes),
        })
    }

    /// Reserves memory for receiving a huge value. This never fails, because the value may turn out
    /// to be one that the pool already holds. If it does not fit, it first waits for the values
    /// that are loading, which often turn out to be duplicates too.
    pub async fn reserve_for_arrival(self: &Arc<Self>, bytes: usize) -> Reservation {
        let reservation = self.add(&mut self.usage.lock(), Purpose::Arriving, bytes);

        let deadline = Instant::now() + ARRIVAL_WAIT_MAX;
        while self.is_overfull_while_loading() && Instant::now() < deadline {
            sleep(ARRIVAL_CHECK_INTERVAL).await;
        }
        reservation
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
                if !self.share_or_hold(bytes, *checksum, is_admitted) {
                    return ReplicaReply::Refused(Refusal::Overloaded);
                }
                is_admitted = true;
            }
        }
        reply
    }

    /// Makes `bytes` share the buffer of an identical value if there is one, and reserves memory
    /// otherwise. Returns false if the value does not fit.
    ///
    /// `is_admitted` means that the limit has already been checked, for this value or for another
    /// one in the same reply. A reply with two large values could otherwise be rejected forever.
    fn share_or_hold(
        self: &Arc<Self>,
        bytes: &mut Bytes,
        checksum: u64,
        is_admitted: bool,
    ) -> bool {
        let known = self.values_by_checksum.lock().get(&checksum).and_then(Weak::upgrade);
        if let Some(known) = known.filter(|known| known.bytes == *bytes) {
            *bytes = Bytes::from_owner(SharedValue(known));
            return true;
        }

        let length = bytes.len();
        let fits = |usage: &Usage| is_admitted || self.has_room(usage, length);
        let Some(reservation) = self.reserve_if(Purpose::Held, length, fits) else { return false };

        let held = Arc::new(PooledValue { bytes: bytes.clone(), checksum, reservation });
        self.values_by_checksum.lock().insert(checksum, Arc::downgrade(&held));
        *bytes = Bytes::from_owner(SharedValue(held));
        true
    }

    /// Loads make way for arriving values. A transfer from a distant peer can take many seconds,
    /// so an eighth of the budget stays available to values that are not huge.
    fn can_load(&self, usage: &Usage, bytes: usize) -> bool {
        let spared_bytes = if bytes < HUGE_VALUE_BYTES_MIN { self.bytes_max / 8 } else { 0 };
        self.has_room(usage, bytes + usage.arriving.saturating_sub(spared_bytes))
    }

    fn has_room(&self, usage: &Usage, bytes: usize) -> bool {
        let used_bytes = usage.loading + usage.held;
        used_bytes == 0 || used_bytes + bytes <= self.bytes_max
    }

    fn is_overfull_while_loading(&self) -> bool {
        let usage = self.usage.lock();
        usage.total() > self.bytes_max && usage.loading >= HUGE_VALUE_BYTES_MIN
    }

    fn reserve_if(
        self: &Arc<Self>,
        purpose: Purpose,
        bytes: usize,
        is_allowed: impl FnOnce(&Usage) -> bool,
    ) -> Option<Reservation> {
        let mut usage = self.usage.lock();
        is_allowed(&usage).then(|| self.add(&mut usage, purpose, bytes))
    }

    fn add(self: &Arc<Self>, usage: &mut Usage, purpose: Purpose, bytes: usize) -> Reservation {
        *usage.bytes_for(purpose) += bytes;
        Reservation { pool: Arc::clone(self), purpose, bytes }
    }
}

impl RepairReservation {
    /// Keeps the loaded value charged until it is dropped.
    pub fn attach_to(self, record: &mut Record) {
        let Content::Value { bytes, .. } = &mut record.content else { return };

        self.loading.pool.share_or_hold(bytes, record.checksum, true);
        *bytes = Bytes::from_owner(RepairValue { bytes: bytes.clone(), _share: self.share });
    }
}

impl Usage {
    fn total(&self) -> usize {
        self.loading + self.arriving + self.held
    }

    fn bytes_for(&mut self, purpose: Purpose) -> &mut usize {
        match purpose {
            Purpose::Loading => &mut self.loading,
            Purpose::Arriving => &mut self.arriving,
            Purpose::Held => &mut self.held,
            Purpose::Repair => &mut self.repair,
            Purpose::ExtraRepair => &mut self.extra_repair,
        }
    }
}

impl AsRef<[u8]> for SharedValue {
    fn as_ref(&self) -> &[u8] {
        &self.0.bytes
    }
}

impl AsRef<[u8]> for RepairValue {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Drop for PooledValue {
    fn drop(&mut self) {
        self.reservation.pool.values_by_checksum.lock().remove(&self.checksum);
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        *self.pool.usage.lock().bytes_for(self.purpose) -= self.bytes;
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

    const MIB: usize = 1024 * 1024;

    #[tokio::test(start_paused = true)]
    async fn arriving_value_takes_the_room_of_a_huge_load_but_not_of_all_smaller_ones() {
        let values = ValuePool::new(16 * MIB);
        let _held = values.reserve_for_reply(reply(1, 8 * MIB));

        let arrival = values.reserve_for_arrival(8 * MIB).await;
        assert!(values.reserve(2 * MIB).is_none());
        let smaller = Vec::from_iter(std::iter::from_fn(|| values.reserve(MIB)));
        assert_eq!(smaller.len(), 2);

        drop((arrival, smaller));
        assert!(values.reserve(8 * MIB).is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn arriving_value_never_locks_out_the_only_load() {
        let values = ValuePool::new(MIB);
        let _arrival = values.reserve_for_arrival(8 * MIB).await;

        assert!(values.reserve(8 * MIB).is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn arriving_value_waits_only_for_loads_that_leave_no_room() {
        let short = ARRIVAL_WAIT_MAX / 2;
        let stalled = Duration::from_secs(3600);

        for (load_mib, load_time, expected_wait) in
            [(8, short, Duration::ZERO), (16, short, short), (16, stalled, ARRIVAL_WAIT_MAX)]
        {
            let values = ValuePool::new(16 * MIB);
            let load = values.reserve(load_mib * MIB).unwrap();
            let finish_load = async {
                sleep(load_time - Duration::from_millis(1)).await;
                drop(load);
            };
            let arrive = async {
                let started_at = Instant::now();
                values.reserve_for_arrival(8 * MIB).await;
                started_at.elapsed()
            };

            let ((), waited) = tokio::join!(finish_load, arrive);
            assert_eq!(waited, expected_wait, "{load_mib} MiB, {load_time:?}");
        }

        let values = ValuePool::new(16 * MIB);
        let _held = values.reserve_for_reply(reply(1, 16 * MIB));
        let started_at = Instant::now();
        values.reserve_for_arrival(8 * MIB).await;
        assert!(started_at.elapsed().is_zero(), "a held value may stay for minutes");
    }

    #[test]
    fn repair_gets_half_of_the_budget_or_one_value_and_one_more_after_waiting() {
        for (value_mib, expected_count) in [(2, 16), (16, 2), (32, 1), (100, 1)] {
            let values = ValuePool::new(64 * MIB);
            let reserve_all = |waited| {
                let reserve = || values.reserve_for_repair(value_mib * MIB, waited);
                Vec::from_iter(std::iter::from_fn(reserve))
            };

            let within_share = reserve_all(Duration::ZERO);
            assert_eq!(within_share.len(), expected_count, "{value_mib} MiB");

            // The extra value can be taken again once it is released.
            for _ in 0..2 {
                assert_eq!(reserve_all(REPAIR_WAIT_MAX).len(), 1, "{value_mib} MiB");
            }
        }
    }

    #[test]
    fn clients_delay_repair_only_while_its_value_does_not_fit() {
        let values = ValuePool::new(64 * MIB);
        let _clients = values.reserve(60 * MIB);

        assert!(values.reserve_for_repair(4 * MIB, Duration::ZERO).is_some());
        assert!(values.reserve_for_repair(5 * MIB, Duration::ZERO).is_none());
        assert!(values.reserve_for_repair(5 * MIB, REPAIR_WAIT_MAX).is_some());
    }
}
