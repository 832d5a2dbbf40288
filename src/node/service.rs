//! The operations that a node offers to clients. Each one delegates to the responsible driver.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use a3_ports::{Backup, BackupError};
use a3_protocol::peers::patience::{Silence, Timeout};
use a3_protocol::topology::change::TopologyRequest;
use a3_types::{Degradation, Epoch, InstanceId, Key, Level, NodeNum, Slot, Topology};
use bytes::Bytes;
use tokio::time::Instant;

use super::Node;
use super::kv::request::{Failure, FailureKind, Get, ReadResult, Receipt, Write};
#[cfg(doc)]
use super::listing::Lister;
use super::listing::{KeyPage, ListRequest, ListingFailure};
use super::shared::deadline::Deadline;
use super::topology::change::ChangeFailure;
use super::topology::consensus::recover::RecoveryFailure;
use super::topology::views::{ChangeView, PlanView, RecoveryView};
#[cfg(doc)]
use super::watch::Watches;
use super::watch::{ActiveWatch, Cursor, WatchError, WatchTimeouts};

impl Node {
    /// Executes a plain or a conditional write.
    ///
    /// # Errors
    /// The failure includes the write's outcome: `applied`, `not_applied` or `unknown`. It is
    /// [`FailureKind::NotReady`] until the node has joined. A clock that has not been compared with
    /// its peers could be far ahead, and would produce a write that cannot be overwritten.
    pub async fn write(&self, write: Write) -> Result<Receipt, Failure> {
        let result = match write {
            Write::Plain(put) => {
                self.check_joined(put.level)?;
                self.coordinator.put(put).await.map_err(|failed| failed.failure)
            }
            Write::Conditional(put) => {
                self.check_joined(Level::Linearizable)?;
                // Boxed, so that the futures of plain writes stay small.
                Box::pin(self.conditional.put_if(put)).await
            }
        };
        result.map_err(|failure| self.with_outage(failure))
    }

    /// Reads a key.
    ///
    /// `begin_wait` is called before waiting for replicas that are short of memory. It returns a
    /// new deadline, and can let other operations run in the meantime.
    ///
    /// # Errors
    /// Fails if too few replicas replied, or the node has no topology yet
    /// ([`FailureKind::NotReady`]).
    pub async fn get(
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
            // Boxed to keep the future small for reads at other levels.
            Level::Linearizable => Box::pin(self.conditional.get(get)).await,
            _ => self.coordinator.get(get).await,
        }
    }

    /// Returns this node's number and the best home replica for a request: the nearest one for a
    /// read, or the proposer for a write. Returns `None` if no home replica is reachable.
    ///
    /// If that replica is at another site, this node names itself instead, because the client's
    /// trip to the replica would cost at least as much as it saves.
    pub fn route(&self, key: &Key, is_read: bool) -> Option<(NodeNum, NodeNum)> {
        let ring = self.parts.routing.ring()?;
        let health = &self.parts.health;
        let replicas = ring.placement(ring.token(key).slot()).home_replicas();

        let candidates = if is_read {
            let mut live = replicas.to_vec();
            live.retain(|node| health.is_reachable(*node));
            health.view().order_for_reads(&mut live);
            live
        } else {
            // Plain writes follow the same route, and they need not wait for a slow proposer.
            let view = health.view();
            let mut proposers = self.conditional.proposers(&replicas);
            proposers.sort_by_key(|node| view.has_degradation(*node, Degradation::Slow));
            proposers
        };

        let me = self.parts.me;
        let best = *candidates.first()?;
        Some((me, if health.round_trip(best).is_nearby() { best } else { me }))
    }

    /// Returns the nodes among these that a request has no patience for, and why.
    pub fn silent_among(&self, nodes: impl Iterator<Item = NodeNum>) -> Vec<(NodeNum, Silence)> {
        self.parts.health.silent_among(nodes)
    }

    /// Returns a page of keys in order; see `Lister::list_page`.
    ///
    /// # Errors
    /// See [`ListingFailure`].
    pub async fn list(
        &self,
        request: ListRequest,
        deadline: impl Into<Deadline>,
    ) -> Result<KeyPage, ListingFailure> {
        self.lister.list_page(request, deadline).await
    }

    /// Fetches the last value of a page if it was too large to be listed; see
    /// `Lister::fetch_omitted_value`.
    ///
    /// # Errors
    /// Fails if the value could not be read.
    pub async fn fetch_omitted_value(
        &self,
        page: &mut KeyPage,
        level: Level,
        deadline: Instant,
    ) -> Result<(), Failure> {
        self.lister.fetch_omitted_value(page, level, deadline).await
    }

    /// Starts a watch; see [`Watches::start_watch`].
    ///
    /// # Errors
    /// See [`WatchError`].
    pub async fn watch(
        &self,
        client: &str,
        prefix: Bytes,
        cursor: Option<&Cursor>,
        timeouts: WatchTimeouts,
    ) -> Result<ActiveWatch, WatchError> {
        self.watches.start_watch(client, prefix, cursor, timeouts).await
    }

    /// Reads a key until `is_new` accepts the result, `deadline` has passed or the node stops; see
    /// [`Watches::long_poll`]. `timeout` limits each read.
    ///
    /// # Errors
    /// See [`Self::get`].
    pub async fn long_poll(
        &self,
        get: Get,
        timeout: impl Into<Timeout>,
        is_new: impl Fn(&ReadResult) -> bool,
        deadline: Instant,
    ) -> Result<ReadResult, Failure> {
        let timeout = timeout.into();
        let read = || {
            let deadline = timeout.starting_at(Instant::now());
            self.get(Get { deadline, ..get.clone() }, move || deadline.at)
        };
        self.watches
            .long_poll(&get.key, deadline, timeout.duration, is_new, || self.is_stopping(), read)
            .await
    }

    /// Returns a verified copy of this node's whole database. A node that is being rebuilt or has
    /// not joined yet refuses, because it may be missing records.
    ///
    /// # Errors
    /// See [`BackupError`]. A failed backup leaves no file.
    pub async fn backup(&self) -> Result<Backup, BackupError> {
        if !self.self_report.has_joined() {
            let reason = self
                .slot_transfer
                .rebuild_status()
                .unwrap_or_else(|| "has not joined its cluster yet".into());
            return Err(BackupError::NotReady(format!("the node {reason}")));
        }
        self.parts.store.backup().await
    }

    /// Previews which slots a topology change would move, without starting the change.
    ///
    /// # Errors
    /// Fails if the change is not possible now.
    pub async fn plan_change(&self, request: &TopologyRequest) -> Result<PlanView, ChangeFailure> {
        self.change_driver.plan(request).await
    }

    /// Starts a topology change, which then continues in the background.
    ///
    /// # Errors
    /// After [`ChangeFailure::Undecided`], the outcome is unknown. Any other error means that the
    /// change was not started.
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
    /// After [`ChangeFailure::Undecided`], the outcome is unknown. Any other error means that the
    /// change was not aborted.
    pub async fn abort_change(&self) -> Result<ChangeView, ChangeFailure> {
        if !self.self_report.has_joined() {
            return Err(ChangeFailure::NotReady);
        }
        self.change_driver.abort().await
    }

    /// Returns the pending topology change and its progress. Takes up to about two seconds.
    pub async fn change(&self) -> Option<ChangeView> {
        self.change_driver.view().await
    }

    /// Returns what a recovery would do now, or `None` if there is no topology yet. It queries all
    /// members, which takes up to two seconds.
    pub async fn preview_recovery(&self) -> Option<RecoveryView> {
        self.consensus.preview_recovery().await
    }

    /// Removes permanently lost instances, so that the remaining members can continue. `epoch`
    /// identifies the topology that lists the lost instances.
    ///
    /// # Errors
    /// Fails if the recovery is not possible. Nothing was changed.
    pub async fn recover(
        &self,
        epoch: Epoch,
        lost_instances: &BTreeSet<InstanceId>,
    ) -> Result<Arc<Topology>, RecoveryFailure> {
        self.consensus.recover(epoch, lost_instances).await
    }

    /// Returns how long too many of a slot's nodes have been down for a request at this level, so
    /// that a client can distinguish a brief restart from a long outage.
    pub fn outage(&self, slot: Slot, level: Level) -> Option<Duration> {
        let ring = self.parts.routing.ring()?;
        ring.placement(slot).outage(level, |node| self.parts.health.downtime(node))
    }

    /// Like [`Self::outage`], for the key of a failed operation.
    fn with_outage(&self, failure: Failure) -> Failure {
        let Some(placement) = &failure.placement else { return failure };
        let down_for = placement.outage(failure.level, |node| self.parts.health.downtime(node));
        Failure { down_for, ..failure }
    }

    /// Rejects writes until the node has joined its cluster, because its clock has not been checked
    /// against its peers' clocks before then.
    pub(crate) fn check_joined(&self, level: Level) -> Result<(), Failure> {
        if self.self_report.has_joined() {
            return Ok(());
        }
        Err(Failure::unsent(FailureKind::NotReady, level).not_applied())
    }
}
