//! The state of a node: its identity, topology, votes, tokens and clock.

use std::sync::Arc;

use a3_protocol::access::{AccessList, ListedToken};
use a3_types::{AccessId, Hlc, Identity, Topology, Vote};

use super::StoreFuture;

pub type IdentityUpdate = Box<dyn FnOnce(&mut Identity) + Send>;

pub trait NodeStateStore: Send + Sync {
    /// Returns the cached disk mark, which may lag but is never ahead. See
    /// `a3_protocol::repair::rollback`.
    fn mark(&self) -> u64;

    /// Returns the identity of this node, from memory.
    fn identity(&self) -> Identity;

    /// Updates the identity atomically and durably, so that concurrent updates are not lost. The
    /// node number and instance ID must not change.
    fn update_identity(&self, update: IdentityUpdate) -> StoreFuture<()>;

    /// Returns the committed topology.
    fn topology(&self) -> StoreFuture<Option<Topology>>;

    /// Durably commits a topology, unless its epoch is older than the stored one.
    fn save_topology(&self, topology: Arc<Topology>) -> StoreFuture<()>;

    /// Returns the accepted bootstrap proposal, if it is not known to be committed.
    fn proposal(&self) -> StoreFuture<Option<Topology>>;

    /// Durably accepts a bootstrap proposal, replacing any previous one.
    fn save_proposal(&self, topology: Arc<Topology>) -> StoreFuture<()>;

    /// Returns this member's vote on the next epoch.
    fn vote(&self) -> StoreFuture<Option<Vote>>;

    /// Replaces the vote. Syncs to disk regardless of `DURABILITY`.
    fn save_vote(&self, vote: Vote) -> StoreFuture<()>;

    fn access_list(&self) -> StoreFuture<AccessList>;

    /// Replaces or deletes entries in the access list. Always syncs to disk before returning.
    fn save_tokens(&self, changes: Vec<(AccessId, Option<ListedToken>)>) -> StoreFuture<()>;

    /// Returns the timestamp up to which the clock is reserved.
    fn clock_reservation(&self) -> StoreFuture<Hlc>;

    /// Reserves timestamps up to `until`. Syncs to disk regardless of `DURABILITY`.
    fn reserve_clock(&self, until: Hlc) -> StoreFuture<()>;

    /// Shrinks the reservation to `last`, the final timestamp that this process issues.
    fn release_clock(&self, last: Hlc) -> StoreFuture<()>;
}
