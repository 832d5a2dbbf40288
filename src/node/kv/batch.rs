//! Several client operations in one request.
//!
//! A batch is not a transaction: each operation runs as if it were a separate request, and has its
//! own result. The benefit is speed. The operations run concurrently, so they share messages
//! between nodes and transactions on disk.
//!
//! Invariants:
//! - Operations on one key run one after the other, in the given order. Those on different keys run
//!   in any order.
//! - An operation with the result [`BatchError::DeadlinePassed`] or [`BatchError::ResponseFull`]
//!   has no effect.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};

use a3_types::limits::{BATCHED_VALUE_BYTES_MAX, SMALL_VALUE_BYTES_MAX};
use a3_types::{Key, Level, Slot};
use futures_util::stream::FuturesUnordered;
use tokio::time::Instant;

use super::request::{
    ConditionalPut, Failure, FailureKind, Get, ReadPurpose, ReadResult, Receipt, Write,
};
use super::wave;
use super::window::{NARROW_WINDOW_KEYS, Weight};
use crate::Node;

/// The maximum number of conditional writes to one key that are sent in a single message. This
/// limits the size of the reply, which may contain a small value for each write.
const SEQUENCE_LENGTH_MAX: usize = 32;
/// A batch starts no more reads once it has read this many bytes. Of the reads that are already
/// running, it returns up to [`NARROW_WINDOW_KEYS`] more values.
const BATCH_READ_BYTES_MAX: usize = 16 * 1024 * 1024;

#[derive(Clone, Debug)]
#[expect(clippy::large_enum_variant, reason = "a box would cost each write an allocation")]
pub enum BatchOperation {
    Get(Get),
    Write(Write),
}

impl BatchOperation {
    fn key(&self) -> &Key {
        match self {
            BatchOperation::Get(get) => &get.key,
            BatchOperation::Write(Write::Plain(put)) => &put.key,
            BatchOperation::Write(Write::Conditional(put)) => &put.key,
        }
    }

    /// Returns the weight as far as it is known in advance. That of a read depends on its result.
    fn weight(&self) -> Weight {
        match self {
            BatchOperation::Get(_) => Weight::Light,
            BatchOperation::Write(Write::Plain(put)) => Weight::of_value(put.content.size()),
            BatchOperation::Write(Write::Conditional(_)) => Weight::Heavy,
        }
    }
}

/// The result of an operation that succeeded.
#[derive(Clone, Debug)]
pub enum BatchResult {
    /// The result of a read.
    Found(ReadResult),
    /// The receipt of a write.
    Wrote(Receipt),
}

/// Why an operation has no result.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BatchError {
    /// The operation was executed and failed.
    Failed(Failure),
    /// The deadline of the batch passed before the operation could start.
    DeadlinePassed,
    /// The value does not fit within the response's memory budget.
    ResponseFull,
}

/// Enforces [`BATCH_READ_BYTES_MAX`].
#[derive(Default)]
struct ReadBudget {
    bytes_read: AtomicUsize,
    /// How many values have arrived since the limit was reached.
    late_values: AtomicUsize,
}

impl ReadBudget {
    fn is_spent(&self) -> bool {
        self.bytes_read.load(Ordering::Relaxed) >= BATCH_READ_BYTES_MAX
    }

    /// Counts a value that has been read, and returns whether the batch may return it.
    fn admit(&self, value: &[u8]) -> bool {
        self.bytes_read.fetch_add(value.len(), Ordering::Relaxed) < BATCH_READ_BYTES_MAX
            || self.late_values.fetch_add(1, Ordering::Relaxed) < NARROW_WINDOW_KEYS
    }
}

impl Node {
    /// Executes the operations and returns their results in the same order. No operation starts
    /// after the deadline. `reserve_memory` returns whether a value fits into the response.
    pub async fn batch(
        &self,
        operations: Vec<BatchOperation>,
        deadline: Instant,
        reserve_memory: impl Fn(&[u8]) -> bool,
    ) -> Vec<Result<BatchResult, BatchError>> {
        let read_budget = ReadBudget::default();
        let execute_group = async |group: KeyGroup, ticket| {
            let results = self
                .execute_in_order(group.operations, deadline, &read_budget, &reserve_memory)
                .await;
            let weight = results.iter().map(result_weight).fold(group.weight, Ord::max);
            (group.indexes.into_iter().zip(results), ticket, weight)
        };

        let mut results = Vec::with_capacity(operations.len());
        let only_writes = operations.iter().all(|op| matches!(op, BatchOperation::Write(_)));
        let mut groups = group_by_key(operations);
        if only_writes && groups.len() > NARROW_WINDOW_KEYS {
            // The writes of one slot share database pages if they share a transaction.
            let slot_of = self.slot_lookup();
            groups.sort_by_cached_key(|group| group.operations.first().map(|op| slot_of(op.key())));
        }

        let mut window = self.window_capacity.open(groups.len(), Some(deadline));
        let mut groups = groups.into_iter().peekable();
        let mut in_flight = FuturesUnordered::new();
        loop {
            while let Some(ticket) = groups.peek().and_then(|group| window.try_start(group.weight))
                && let Some(group) = groups.next()
            {
                in_flight.push(execute_group(group, ticket));
            }

            let Some(finished) = wave::next_results(&*self.parts.peers, &mut in_flight).await
            else {
                break;
            };
            for (group_results, ticket, weight) in finished {
                window.finish(ticket, weight);
                results.extend(group_results);
            }
        }

        results.sort_unstable_by_key(|(index, _)| *index);
        results.into_iter().map(|(_, result)| result).collect()
    }

    /// Returns a function that finds a key's slot, in order to sort writes. Without a topology, all
    /// writes fail, so any order will do.
    pub(super) fn slot_lookup(&self) -> impl Fn(&Key) -> Slot + use<> {
        let ring = self.parts.routing.ring();
        move |key| ring.as_ref().map_or(Slot(0), |ring| ring.token(key).slot())
    }

    /// Executes the operations on a single key. Consecutive conditional writes are proposed
    /// together as a sequence.
    async fn execute_in_order(
        &self,
        operations: Vec<BatchOperation>,
        deadline: Instant,
        read_budget: &ReadBudget,
        reserve_memory: &impl Fn(&[u8]) -> bool,
    ) -> Vec<Result<BatchResult, BatchError>> {
        let mut results = Vec::with_capacity(operations.len());
        let mut operations = operations.into_iter();
        while let Some(operation) = operations.next() {
            // Run one operation on its own first. The following conditional writes are sent
            // together only if its result shows that the key's replicas are available.
            let result =
                self.execute_operation(operation, deadline, read_budget, reserve_memory).await;
            let has_failed =
                matches!(&result, Err(BatchError::Failed(f)) if !f.kind.is_normal_result());
            results.push(result);

            let sequence = leading_conditional_writes(operations.as_slice());
            if sequence.len() > 1
                && !has_failed
                && Instant::now() < deadline
                && self.check_joined(Level::Linearizable).is_ok()
            {
                for result in
                    Box::pin(self.conditional.put_sequence(&sequence, deadline.into())).await
                {
                    results.push(result.map(BatchResult::Wrote).map_err(BatchError::Failed));
                    operations.next();
                }
            }
        }
        results
    }

    async fn execute_operation(
        &self,
        operation: BatchOperation,
        deadline: Instant,
        read_budget: &ReadBudget,
        reserve_memory: &impl Fn(&[u8]) -> bool,
    ) -> Result<BatchResult, BatchError> {
        if Instant::now() >= deadline {
            return Err(BatchError::DeadlinePassed);
        }

        match operation {
            BatchOperation::Get(_) if read_budget.is_spent() => Err(BatchError::ResponseFull),
            BatchOperation::Get(get) => {
                self.read_in_batch(get, read_budget, reserve_memory).await.map(BatchResult::Found)
            }
            BatchOperation::Write(write) => {
                self.write(write).await.map(BatchResult::Wrote).map_err(BatchError::Failed)
            }
        }
    }

    async fn read_in_batch(
        &self,
        get: Get,
        read_budget: &ReadBudget,
        reserve_memory: &impl Fn(&[u8]) -> bool,
    ) -> Result<ReadResult, BatchError> {
        let Get { level, deadline, purpose, .. } = get;
        let may_omit = purpose == ReadPurpose::ValueUnlessLarge;
        let omitted = || BatchError::Failed(Failure::unsent(FailureKind::ValueOmitted, level));

        let found = self.get(get, || deadline.at).await.map_err(BatchError::Failed)?;

        // A large value still arrives if it is a hint, or if its replica runs an older release.
        if may_omit && found.value().len() > BATCHED_VALUE_BYTES_MAX {
            return Err(omitted());
        }
        if !read_budget.admit(found.value()) {
            return Err(BatchError::ResponseFull);
        }
        if !reserve_memory(found.value()) {
            // Another batch may fare no better, whereas a separate read waits for memory.
            return Err(if may_omit { omitted() } else { BatchError::ResponseFull });
        }
        Ok(found)
    }
}

fn result_weight(result: &Result<BatchResult, BatchError>) -> Weight {
    match result {
        Ok(BatchResult::Found(found)) => Weight::of_value(found.value().len()),
        Ok(BatchResult::Wrote(_)) => Weight::Light,
        Err(BatchError::Failed(Failure { kind: FailureKind::ValueOmitted, .. })) => Weight::Light,
        Err(_) => Weight::Heavy,
    }
}

/// Returns as many conditional writes from the front of `operations` as fit into one message.
fn leading_conditional_writes(operations: &[BatchOperation]) -> Vec<ConditionalPut> {
    let mut sequence = Vec::new();
    let mut bytes = 0;
    for operation in operations.iter().take(SEQUENCE_LENGTH_MAX) {
        let BatchOperation::Write(Write::Conditional(put)) = operation else { break };
        bytes += put.edit.size();
        if bytes > SMALL_VALUE_BYTES_MAX {
            break;
        }
        sequence.push(put.clone());
    }
    sequence
}

/// The operations of a batch on one key, in order.
struct KeyGroup {
    operations: Vec<BatchOperation>,
    /// The position of each operation in the batch.
    indexes: Vec<usize>,
    /// The weight of the heaviest operation.
    weight: Weight,
}

/// Groups the operations by key. Keys keep the order of their first operation.
fn group_by_key(operations: Vec<BatchOperation>) -> Vec<KeyGroup> {
    let mut groups = Vec::new();
    let mut group_indexes: BTreeMap<Key, usize> = BTreeMap::new();
    for (index, operation) in operations.into_iter().enumerate() {
        let group_index = *group_indexes.entry(operation.key().clone()).or_insert_with(|| {
            groups.push(KeyGroup {
                operations: Vec::new(),
                indexes: Vec::new(),
                weight: Weight::Light,
            });
            groups.len() - 1
        });

        let group = &mut groups[group_index];
        group.weight = group.weight.max(operation.weight());
        group.operations.push(operation);
        group.indexes.push(index);
    }
    groups
}

#[cfg(test)]
mod tests {
    use a3_types::NewContent;

    use super::*;
    use crate::kv::request::Put;

    fn put(key: &'static str, deadline: Instant) -> BatchOperation {
        let key = Key::new(key).unwrap();
        let content = NewContent::Tombstone;
        BatchOperation::Write(Write::Plain(Put {
            key,
            content,
            level: Level::Quorum,
            deadline: deadline.into(),
            first_attempt_ms: None,
        }))
    }

    #[test]
    fn wide_window_of_large_values_overshoots_no_further_than_a_narrow_one() {
        let budget = ReadBudget::default();
        let value = vec![0; 1024 * 1024];
        let admitted = (0..1000).filter(|_| budget.admit(&value)).count();
        assert_eq!(admitted, 16 + NARROW_WINDOW_KEYS);
    }

    #[tokio::test(start_paused = true)]
    async fn operations_on_one_key_stay_in_order() {
        let now = Instant::now();
        let groups = group_by_key(["a", "b", "a", "c", "b", "a"].map(|key| put(key, now)).into());
        let indexes: Vec<Vec<usize>> = groups.into_iter().map(|group| group.indexes).collect();
        assert_eq!(indexes, [vec![0, 2, 5], vec![1, 4], vec![3]]);
    }
}
