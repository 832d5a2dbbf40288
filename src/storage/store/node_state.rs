//! Implements the [`NodeStateStore`] port.

use std::sync::Arc;

use a3_ports::{IdentityUpdate, NodeStateStore, StoreError, StoreFuture};
use a3_protocol::access::{AccessList, ListedToken};
use a3_types::{AccessTokenId, Hlc, Identity, Topology, Vote};
use futures_util::FutureExt;
use tokio::sync::oneshot;

use super::SqliteStore;
use crate::engine::Mutation;
use crate::startup::identity;
use crate::tables::{singletons, tokens};
use crate::writer::ignore_outcome;

impl NodeStateStore for SqliteStore {
    fn disk_mark(&self) -> u64 {
        self.status.disk_mark()
    }

    fn identity(&self) -> Identity {
        self.identity.lock().clone()
    }

    fn update_identity(&self, update: IdentityUpdate) -> StoreFuture<()> {
        let Some(dir) = self.threads.lock().as_ref().map(|threads| threads.dir.clone()) else {
            return std::future::ready(Err(StoreError::Closing)).boxed();
        };

        let (caller, result) = oneshot::channel();
        let current = self.identity.clone();
        let status = self.status.clone();
        self.write_queue.push_task(Box::new(move || {
            // The caller may have stopped waiting.
            let _ = caller.send(identity::update(&dir, &current, &status, update));
        }));
        result.map(|result| result.unwrap_or(Err(StoreError::Closing))).boxed()
    }

    fn topology(&self) -> StoreFuture<Option<Topology>> {
        self.read_pool.read(|conn, _| singletons::load_topology(conn))
    }

    fn save_topology(&self, topology: Arc<Topology>) -> StoreFuture<()> {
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
