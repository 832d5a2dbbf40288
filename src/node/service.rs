//! The operations that clients request from a node. Each one calls the driver that executes it.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use super::Node;
#[cfg(doc)]
use super::kv::conditional::ConditionalWrites;
#[cfg(doc)]
use super::kv::coordinator::Coordinator;
use super::kv::request::{
    ConditionalPut, Failure, FailureKind, Get, Put, ReadResult, Receipt, Write,
};
#[cfg(doc)]
use super::listing::Lister;
use super::listing::{KeyPage, ListRequest, ListingFailure};
use super::topology::change::ChangeFailure;
use super::topology::consensus::recover::RecoveryFailure;
use super::topology::views::{ChangeView, PlanView, RecoveryView};
#[cfg(doc)]
use super::watch::Watches;
use a3_ports::{Backup, BackupError};
use a3_protocol::topology::change::TopologyRequest;
use a3_types::{Epoch, InstanceId, Key, Level, NodeNum, Topology};
use bytes::Bytes;

use super::watch::{ActiveWatch, Cursor, WatchError};

impl Node {
    /// Reads a key; see [`Coordinator::get`] and [`ConditionalWrites::get`].
    ///
    /// # Errors
    /// As there, and [`FailureKind::NotReady`] while the node has no topology.
    pub async fn get(&self, get: Get) -> Result<ReadResult, Failure> {
        let deadline = get.deadline;
        self.get_waiting(get, || deadline).await
    }

    /// Like [`Self::get`]. If replicas have no memory for the value, it calls `begin_wait` for a
    /// new deadline. A caller can thus let other operations go first.
    ///
    /// # Errors
    /// As [`Self::get`].
    pub async fn get_waiting(
        &self,
        get: Get,
        begin_wait: impl FnOnce() -> Instant,
    ) -> Result<ReadResult, Failure> {
        let read = |deadline| self.get_once(Get { deadline, ..get.clone() });
        self.coordinator
            .backpressure
            .read(read, get.deadline, begin_wait)
            .await
            .map_err(|failure| self.with_outage(failure))
    }

    async fn get_once(&self, get: Get) -> Result<ReadResult, Failure> {
        match get.level {
            // Boxed, so that the futures of other reads need no memory for it.
            Level::Linearizable => Box::pin(self.conditional.get(get)).await,
            _ => self.coordinator.get(get).await,
        }
    }

    /// Writes a key; see [`Coordinator::put`].
    ///
    /// # Errors
    /// As there, and [`FailureKind::NotReady`] before the node has joined. Until its clock was
    /// compared with the other members' clocks, a timestamp could be far ahead, and such a write
    /// would stay.
    pub async fn put(&self, put: Put) -> Result<Receipt, Failure> {
        self.check_joined(put.level)?;
        self.coordinator.put(put).await.map_err(|failure| self.with_outage(failure))
    }

    /// Writes a key if a condition is true, or once for an `Idempotency-Key`; see
    /// [`ConditionalWrites::put`].
    ///
    /// # Errors
    /// As there, and [`FailureKind::NotReady`] as for [`Self::put`].
    pub async fn put_if(&self, put: ConditionalPut) -> Result<Receipt, Failure> {
        self.check_joined(Level::Linearizable)?;
        self.conditional.put(put).await.map_err(|failure| self.with_outage(failure))
    }

    /// Returns this node, and the home replica that serves such a request with the fewest hops: the
    /// nearest one for a read, and the proposer for a write. `None` if none is reachable.
    pub fn route(&self, key: &Key, is_read: bool) -> Option<(NodeNum, NodeNum)> {
        let (ring, health) = (self.parts.routing.ring()?, &self.parts.health);
        let replicas = ring.placement(ring.token(key).slot()).home_replicas();
        let homes = if is_read {
            let mut live = replicas.to_vec();
            live.retain(|node| health.is_reachable(*node));
            health.view().order_for_reads(&mut live);
            live
        } else {
            self.conditional.proposers(&replicas)
        };
        Some((self.parts.me, *homes.first()?))
    }

    /// Returns a page of keys in order; see [`Lister::page`].
    ///
    /// # Errors
    /// As there.
    pub async fn list(
        &self,
        request: ListRequest,
        deadline: Instant,
    ) -> Result<KeyPage, ListingFailure> {
        self.lister.page(request, deadline).await
    }

    /// Adds the huge value that a page with values ends with; see [`Lister::complete`].
    ///
    /// # Errors
    /// As there.
    pub async fn complete_page(
        &self,
        page: &mut KeyPage,
        deadline: Instant,
    ) -> Result<(), Failure> {
        self.lister.complete(page, deadline).await
    }

    /// Starts a watch; see [`Watches::begin`].
    ///
    /// # Errors
    /// As there.
    pub async fn watch(
        &self,
        client: &str,
        prefix: Bytes,
        cursor: Option<&Cursor>,
        deadline: Instant,
    ) -> Result<ActiveWatch, WatchError> {
        self.watches.begin(client, prefix, cursor, deadline).await
    }

    /// Reads a key until `is_new` accepts the result, `until` has passed or the node stops; see
    /// [`Watches::wait`]. `timeout` limits each read.
    ///
    /// # Errors
    /// As [`Self::get`].
    pub async fn get_new(
        &self,
        get: Get,
        timeout: Duration,
        is_new: impl Fn(&ReadResult) -> bool,
        until: Instant,
    ) -> Result<ReadResult, Failure> {
        let read = || self.get(Get { deadline: Instant::now() + timeout, ..get.clone() });
        self.watches.wait(&get.key, (until, timeout), is_new, || self.is_stopping(), read).await
    }

    /// Executes a plain or a conditional write.
    ///
    /// # Errors
    /// As [`Self::put`] and [`Self::put_if`].
    pub async fn write(&self, write: Write) -> Result<Receipt, Failure> {
        match write {
            Write::Plain(put) => self.put(put).await,
            // Boxed, so that the futures of plain writes stay small.
            Write::Conditional(put) => Box::pin(self.put_if(put)).await,
        }
    }

    /// Returns a verified copy of this node's whole database. A node that may lack records gives no
    /// backup: it is being rebuilt, or has no cluster yet.
    ///
    /// # Errors
    /// See [`BackupError`]. A failed backup leaves no file.
    pub async fn backup(&self) -> Result<Backup, BackupError> {
        if !self.self_report.has_joined() {
            let why =
                self.transfer.waiting().unwrap_or_else(|| "has not joined its cluster yet".into());
            return Err(BackupError::NotReady(format!("the node {why}")));
        }
        self.parts.store.backup().await
    }

    /// Returns what a topology change would move. Starts nothing.
    ///
    /// # Errors
    /// The change is not possible now.
    pub async fn plan(&self, request: &TopologyRequest) -> Result<PlanView, ChangeFailure> {
        self.change_driver.plan(request).await
    }

    /// Starts a topology change, which then continues by itself.
    ///
    /// # Errors
    /// The reason why it did not start. [`ChangeFailure::Undecided`]: it may have started.
    pub async fn begin_change(
        &self,
        request: TopologyRequest,
    ) -> Result<ChangeView, ChangeFailure> {
        if !self.self_report.has_joined() {
            return Err(ChangeFailure::NotReady);
        }
        self.change_driver.begin(request).await
    }

    /// Aborts the pending change: the slots return to their previous home replicas.
    ///
    /// # Errors
    /// The reason why it was not aborted. [`ChangeFailure::Undecided`]: it may have been.
    pub async fn abort_change(&self) -> Result<ChangeView, ChangeFailure> {
        if !self.self_report.has_joined() {
            return Err(ChangeFailure::NotReady);
        }
        self.change_driver.abort().await
    }

    /// Returns the pending topology change and its progress, within about two seconds.
    pub async fn change(&self) -> Option<ChangeView> {
        self.change_driver.view().await
    }

    /// Returns what a recovery would do now. `None` before there is a topology. Asks all members,
    /// which takes up to two seconds.
    pub async fn recovery(&self) -> Option<RecoveryView> {
        self.consensus.recovery().await
    }

    /// Removes these instances, which are permanently lost, so that the remaining members continue.
    /// `epoch` is the topology that lists them.
    ///
    /// # Errors
    /// The reason why nothing was changed.
    pub async fn recover(
        &self,
        epoch: Epoch,
        given_up: &BTreeSet<InstanceId>,
    ) -> Result<Arc<Topology>, RecoveryFailure> {
        self.consensus.recover(epoch, given_up).await
    }

    /// Adds how long the failed replicas have been down, so that a client can tell a restart from
    /// an outage that is not worth waiting for.
    fn with_outage(&self, failure: Failure) -> Failure {
        let outages =
            failure.failed.iter().filter_map(|(node, _)| self.parts.health.down_for(*node));
        Failure { down_for: outages.max(), ..failure }
    }

    /// Rejects a write before the node's clock was compared with the other members' clocks.
    pub(crate) fn check_joined(&self, level: Level) -> Result<(), Failure> {
        if self.self_report.has_joined() {
            return Ok(());
        }
        Err(Failure::unsent(FailureKind::NotReady, level).not_applied())
    }
}
