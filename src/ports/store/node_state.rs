//! The state of a node: its identity, topology, votes, tokens and clock.

use std::sync::Arc;

use a3_protocol::access::{AccessList, ListedToken};
use a3_types::{AccessId, Hlc, Identity, Topology, Vote};

use super::StoreFuture;

pub type IdentityUpdate = Box<dyn FnOnce(&mut Identity) + Send>;

pub trait NodeStateStore: Send + Sync {
    /// Returns the disk's mark from memory, never too high: see `a3_protocol::repair::rollback`.
    fn mark(&self) -> u64;

    /// Returns the identity of this node, from memory.
    fn identity(&self) -> Identity;

    /// Changes the newest identity, so that two changes at once both count; on disk before the
    /// reply. Node and instance stay.
    fn update_identity(&self, update: IdentityUpdate) -> StoreFuture<()>;

    /// Returns the committed topology.
    fn topology(&self) -> StoreFuture<Option<Topology>>;

    /// Commits a topology; on disk before the reply. An older epoch than the stored one is ignored.
    fn save_topology(&self, topology: Arc<Topology>) -> StoreFuture<()>;

    /// Returns the accepted bootstrap proposal, if it is not known to be committed.
    fn proposal(&self) -> StoreFuture<Option<Topology>>;

    /// Accepts a bootstrap proposal in place of the one before; on disk before the reply.
    fn save_proposal(&self, topology: Arc<Topology>) -> StoreFuture<()>;

    /// Returns this member's vote on the epoch after its own.
    fn vote(&self) -> StoreFuture<Option<Vote>>;

    /// Replaces the vote. Always on disk before the reply, whatever `DURABILITY` is.
    fn save_vote(&self, vote: Vote) -> StoreFuture<()>;

    fn access_list(&self) -> StoreFuture<AccessList>;

    /// Replaces or deletes entries of that list. Always on disk before the reply.
    fn save_tokens(&self, changes: Vec<(AccessId, Option<ListedToken>)>) -> StoreFuture<()>;

    /// Returns the timestamp up to which the clock is reserved.
    fn clock_reservation(&self) -> StoreFuture<Hlc>;

    /// Reserves timestamps up to `until`. On disk before the reply, whatever `DURABILITY` is.
    fn reserve_clock(&self, until: Hlc) -> StoreFuture<()>;

    /// Ends the reservation at `last`: no timestamp above it was issued, or will be in this life.
    fn release_clock(&self, last: Hlc) -> StoreFuture<()>;
}
