//! Reads and writes with an exact deadline, which means without patience.
//!
//! A client's GET or PUT does not come this way, but starts in `service.rs`. These shorthands serve
//! batches, tests and programs that embed a node.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use super::conditional::ConditionalWrites;
use super::coordinator::Coordinator;
#[cfg(doc)]
use super::request::FailureKind;
use super::request::{ConditionalPut, Failure, Get, Put, ReadResult, Receipt, Write};
use crate::Node;

impl Node {
    /// Reads a key.
    ///
    /// # Errors
    /// See [`Self::get_patiently`].
    pub async fn get(&self, get: Get) -> Result<ReadResult, Failure> {
        let deadline = get.deadline;
        self.get_with_backpressure(get, || deadline).await
    }

    /// Like [`Self::get`], but calls `begin_wait` as [`Self::get_patiently`] does.
    ///
    /// # Errors
    /// See [`Self::get_patiently`].
    pub async fn get_with_backpressure(
        &self,
        get: Get,
        begin_wait: impl FnOnce() -> Instant,
    ) -> Result<ReadResult, Failure> {
        self.get_patiently(get, Duration::ZERO, begin_wait).await
    }

    /// Executes a plain or a conditional write.
    ///
    /// # Errors
    /// See [`Self::write_patiently`].
    pub async fn write(&self, write: Write) -> Result<Receipt, Failure> {
        self.write_patiently(write, Duration::ZERO).await
    }

    /// Writes a value or a tombstone.
    ///
    /// # Errors
    /// See [`Self::write_patiently`].
    pub async fn put(&self, put: Put) -> Result<Receipt, Failure> {
        self.write(Write::Plain(put)).await
    }

    /// Writes a key if a condition holds, and at most once per `Idempotency-Key`.
    ///
    /// # Errors
    /// See [`Self::write_patiently`] and [`ConditionalWrites::put`].
    pub async fn put_if(&self, put: ConditionalPut) -> Result<Receipt, Failure> {
        self.write(Write::Conditional(put)).await
    }
}

impl Coordinator {
    /// Reads a key at any level but `linearizable`.
    ///
    /// # Errors
    /// Fails if too few replicas replied for the level, or their differences could not be repaired
    /// in time.
    pub async fn get(&self, get: Get) -> Result<ReadResult, Failure> {
        let deadline = get.deadline.into();
        self.get_until(get, deadline).await
    }

    /// Writes a value or a tombstone.
    ///
    /// # Errors
    /// The failure includes the write's outcome: `applied`, `not_applied` or `unknown`.
    pub async fn put(&self, put: Put) -> Result<Receipt, Failure> {
        let deadline = put.deadline.into();
        self.put_until(put, deadline, &mut None).await
    }
}

impl ConditionalWrites {
    /// Reads a key at `linearizable`.
    ///
    /// # Errors
    /// Fails if too few home replicas replied, or the register could not decide an expiry in time.
    pub async fn get(self: &Arc<Self>, get: Get) -> Result<ReadResult, Failure> {
        let deadline = get.deadline.into();
        self.get_until(get, deadline).await
    }

    /// Applies a write if its condition holds, and at most once per `Idempotency-Key`.
    ///
    /// # Errors
    /// After [`FailureKind::TimedOut`], the outcome is unknown. Any other error means that nothing
    /// was written.
    pub async fn put(self: &Arc<Self>, put: ConditionalPut) -> Result<Receipt, Failure> {
        let deadline = put.deadline.into();
        self.put_until(put, deadline).await
    }
}
