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

use a3_types::limits::SMALL_VALUE_BYTES_MAX;
use a3_types::{Key, Level};
use futures_util::stream::{self, StreamExt};
use tokio::time::Instant;

use super::request::{ConditionalPut, Failure, Get, ReadResult, Receipt, Write};
use crate::Node;

/// How many keys a batch works on concurrently.
pub const CONCURRENT_KEYS: usize = 64;
/// The maximum number of conditional writes to one key that are sent in a single message. This
/// limits the size of the reply, which may contain a small value for each write.
const SEQUENCE_LENGTH_MAX: usize = 32;
/// A batch starts no more reads once it has read this many bytes. The reads that are already
/// running can exceed the limit by up to [`CONCURRENT_KEYS`] values.
const BATCH_READ_BYTES_MAX: usize = 16 * 1024 * 1024;

#[derive(Clone, Debug)]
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

impl Node {
    /// Executes the operations and returns their results in the same order. No operation starts
    /// after the deadline. `reserve_memory` returns whether a value fits into the response.
    pub async fn batch(
        &self,
        operations: Vec<BatchOperation>,
        deadline: Instant,
        reserve_memory: impl Fn(&[u8]) -> bool,
    ) -> Vec<Result<BatchResult, BatchError>> {
        let bytes_read = AtomicUsize::new(0);
        let groups = group_by_key(operations).into_iter().map(|group| async {
            let (indexes, operations): (Vec<_>, Vec<_>) = group.into_iter().unzip();
            let results =
                self.execute_in_order(operations, deadline, &bytes_read, &reserve_memory).await;
            indexes.into_iter().zip(results)
        });
        let results: Vec<_> =
            stream::iter(groups).buffer_unordered(CONCURRENT_KEYS).collect().await;

        let mut results: Vec<_> = results.into_iter().flatten().collect();
        results.sort_unstable_by_key(|(index, _)| *index);
        results.into_iter().map(|(_, result)| result).collect()
    }

    /// Executes the operations on a single key. Consecutive conditional writes are proposed
    /// together as a sequence.
    async fn execute_in_order(
        &self,
        operations: Vec<BatchOperation>,
        deadline: Instant,
        bytes_read: &AtomicUsize,
        reserve_memory: &impl Fn(&[u8]) -> bool,
    ) -> Vec<Result<BatchResult, BatchError>> {
        let mut results = Vec::with_capacity(operations.len());
        let mut operations = operations.into_iter();
        while let Some(operation) = operations.next() {
            // Run one operation on its own first. The following conditional writes are sent
            // together only if its result shows that the key's replicas are available.
            let result =
                self.execute_operation(operation, deadline, bytes_read, reserve_memory).await;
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
        bytes_read: &AtomicUsize,
        reserve_memory: &impl Fn(&[u8]) -> bool,
    ) -> Result<BatchResult, BatchError> {
        if Instant::now() >= deadline {
            return Err(BatchError::DeadlinePassed);
        }

        match operation {
            BatchOperation::Get(_)
                if bytes_read.load(Ordering::Relaxed) >= BATCH_READ_BYTES_MAX =>
            {
                Err(BatchError::ResponseFull)
            }
            BatchOperation::Get(get) => {
                let deadline = get.deadline.at;
                let found = self.get(get, || deadline).await.map_err(BatchError::Failed)?;
                bytes_read.fetch_add(found.value().len(), Ordering::Relaxed);
                let fits = reserve_memory(found.value());
                if fits { Ok(BatchResult::Found(found)) } else { Err(BatchError::ResponseFull) }
            }
            BatchOperation::Write(write) => {
                self.write(write).await.map(BatchResult::Wrote).map_err(BatchError::Failed)
            }
        }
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

/// Groups the operations by key, each with its index in the batch. Keys keep the order of their
/// first operation.
fn group_by_key(operations: Vec<BatchOperation>) -> Vec<Vec<(usize, BatchOperation)>> {
    let mut groups: Vec<Vec<(usize, BatchOperation)>> = Vec::new();
    let mut group_indexes: BTreeMap<Key, usize> = BTreeMap::new();
    for (index, operation) in operations.into_iter().enumerate() {
        let group = *group_indexes.entry(operation.key().clone()).or_insert_with(|| {
            groups.push(Vec::new());
            groups.len() - 1
        });
        groups[group].push((index, operation));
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
        }))
    }

    #[tokio::test(start_paused = true)]
    async fn operations_on_one_key_stay_in_order() {
        let now = Instant::now();
        let groups = group_by_key(["a", "b", "a", "c", "b", "a"].map(|key| put(key, now)).into());
        let indexes: Vec<Vec<usize>> =
            groups.iter().map(|group| group.iter().map(|(index, _)| *index).collect()).collect();
        assert_eq!(indexes, [vec![0, 2, 5], vec![1, 4], vec![3]]);
    }
}
