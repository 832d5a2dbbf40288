//! Implements the [`NodeStateStore`] port.

use std::sync::Arc;

use a3_ports::{IdentityUpdate, NodeStateStore, StoreError, StoreFuture};
use a3_protocol::access::{AccessList, ListedToken};
use a3_types::{AccessTokenId, Hlc, Identity, Topology, Vote};
use futures_util::FutureExt;
use tokio::sync::oneshot;

use super::SqliteStore;
use crate::engine::Mutation;
use crate::startup::data_dir::{DataDir, DatabaseProblem};
use crate::startup::identity;
use crate::tables::{singletons, tokens};
use crate::write_queue::ignore_outcome;

impl SqliteStore {
    /// Returns the data directory, unless the store is closed.
    fn data_dir(&self) -> Option<Arc<DataDir>> {
        self.threads.lock().as_ref().map(|threads| threads.dir.clone())
    }

    /// Changes the identity file on the writer thread, so that changes cannot overwrite each other.
    fn change_identity_file(
        &self,
        change: impl FnOnce(&DataDir) -> Result<(), StoreError> + Send + 'static,
    ) -> StoreFuture<()> {
        let Some(dir) = self.data_dir() else {
            return std::future::ready(Err(StoreError::Closing)).boxed();
        };

        let (caller, result) = oneshot::channel();
        self.write_queue.push_task(Box::new(move || {
            // The caller may have stopped waiting.
            let _ = caller.send(change(&dir));
        }));
        result.map(|result| result.unwrap_or(Err(StoreError::Closing))).boxed()
    }
}

impl NodeStateStore for SqliteStore {
    fn disk_mark(&self) -> u64 {
        // A scratch database is discarded, so its marks would later look like a rollback.
        if self.problem.is_some() { 0 } else { self.status.disk_mark() }
    }

    fn identity(&self) -> Identity {
        self.identity.lock().clone()
    }

    fn update_identity(&self, update: IdentityUpdate) -> StoreFuture<()> {
        let current = self.identity.clone();
        let status = self.status.clone();
        self.change_identity_file(move |dir| identity::update(dir, &current, &status, update))
    }

    fn database_problem(&self) -> Option<String> {
        self.problem.as_ref().map(DatabaseProblem::explain)
    }

    fn record_admission(&self) -> StoreFuture<()> {
        let status = self.status.clone();
        self.change_identity_file(move |dir| {
            dir.record_admission()
                .map_err(|e| status.fail(format!("cannot save the identity: {e}")))
        })
    }

    fn has_unrecorded_loss(&self) -> bool {
        self.data_dir().is_some_and(|dir| dir.has_unrecorded_loss())
    }

    fn mark_loss_recorded(&self) -> StoreFuture<()> {
        if let Some(dir) = self.data_dir() {
            dir.mark_loss_recorded();
        }
        self.update_identity(Box::new(|_| ()))
    }

    fn topology(&self) -> StoreFuture<Option<Topology>> {
        self.read_pool.read(|conn, _| singletons::load_topology(conn))
    }

    fn save_topology(&self, topology: Arc<Topology>) -> StoreFuture<()> {
        // With a topology, the node could make promises that would vanish with a scratch database.
        if self.problem.is_some() {
            return std::future::ready(Err(StoreError::Closing)).boxed();
        }
        ignore_outcome(self.mutate(Mutation::Topology(topology)))
    }

    fn bootstrap_proposal(&self) -> StoreFuture<Option<Topology>> {
        self.read_pool.read(|conn, _| singletons::load_proposal(conn))
    }

    fn save_bootstrap_proposal(&self, topology: Arc<Topology>) -> StoreFuture<()> {
        ignore_outcome(self.mutate(Mutation::Proposal(topology)))
    }

    fn vote(&self) -> StoreFuture<Option<Vote>> {
        self.read_pool.read(|conn, _| singletons::load_vote(conn))
    }

    fn save_vote(&self, vote: Vote) -> StoreFuture<()> {
        ignore_outcome(self.mutate(Mutation::Vote(Box::new(vote))))
    }

    fn access_list(&self) -> StoreFuture<AccessList> {
        self.read_pool.read(|conn, _| tokens::load(conn))
    }

    fn save_tokens(&self, changes: Vec<(AccessTokenId, Option<ListedToken>)>) -> StoreFuture<()> {
        ignore_outcome(self.mutate(Mutation::Tokens(changes)))
    }

    fn clock_reservation(&self) -> StoreFuture<Hlc> {
        self.read_pool.read(|conn, _| singletons::clock_reservation(conn))
    }

    fn reserve_clock(&self, until: Hlc) -> StoreFuture<()> {
        ignore_outcome(self.mutate(Mutation::ReserveClock(until)))
    }

    fn shrink_clock_reservation(&self, last: Hlc) -> StoreFuture<()> {
        ignore_outcome(self.mutate(Mutation::ReleaseClock(last)))
    }
}
