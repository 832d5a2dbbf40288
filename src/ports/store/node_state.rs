//! The state of a node: its identity, topology, votes, tokens and clock.

use std::sync::Arc;

use a3_protocol::access::{AccessList, ListedToken};
use a3_types::{AccessTokenId, Hlc, Identity, Topology, Vote};

use super::StoreFuture;

pub type IdentityUpdate = Box<dyn FnOnce(&mut Identity) + Send>;

pub trait NodeStateStore: Send + Sync {
    /// Returns the disk mark, a counter that lets peers detect a disk rollback (see
    /// `a3_protocol::repair::rollback`). The result is cached, so it may be lower than the value on
    /// disk, but never higher.
    fn disk_mark(&self) -> u64;

    /// Returns the identity of this node, from memory.
    fn identity(&self) -> Identity;

    /// Updates the identity atomically and durably, so that concurrent updates are not lost. The
    /// node number and instance ID must not change.
    fn update_identity(&self, update: IdentityUpdate) -> StoreFuture<()>;

    /// Explains why the node's database is unusable, if it is. This store is then a scratch store,
    /// which serves only to ask the members for admission as a new instance, and saves no topology.
    fn database_problem(&self) -> Option<String>;

    /// Durably records that the members have admitted the instance of a scratch store. The next
    /// start then sets the unusable database aside.
    fn record_admission(&self) -> StoreFuture<()>;

    /// Whether an operator has accepted a loss of writes that the topology does not record yet.
    fn has_unrecorded_loss(&self) -> bool;

    /// Durably notes that the topology records the accepted loss.
    fn mark_loss_recorded(&self) -> StoreFuture<()>;

    /// Returns the committed topology.
    fn topology(&self) -> StoreFuture<Option<Topology>>;

    /// Durably commits a topology, unless its epoch is older than the stored one.
    fn save_topology(&self, topology: Arc<Topology>) -> StoreFuture<()>;

    /// Returns the initial topology that this node accepted while bootstrapping the cluster, unless
    /// a topology has been committed since.
    fn bootstrap_proposal(&self) -> StoreFuture<Option<Topology>>;

    /// Durably accepts a bootstrap proposal, replacing any previous one.
    fn save_bootstrap_proposal(&self, topology: Arc<Topology>) -> StoreFuture<()>;

    /// Returns this member's Paxos vote on the next topology.
    fn vote(&self) -> StoreFuture<Option<Vote>>;

    /// Replaces the vote. Syncs to disk regardless of `DURABILITY`.
    fn save_vote(&self, vote: Vote) -> StoreFuture<()>;

    fn access_list(&self) -> StoreFuture<AccessList>;

    /// Replaces or deletes entries in the access list. Always syncs to disk before returning.
    fn save_tokens(&self, changes: Vec<(AccessTokenId, Option<ListedToken>)>) -> StoreFuture<()>;

    /// Returns the clock reservation, an upper bound on all timestamps that this node has issued.
    fn clock_reservation(&self) -> StoreFuture<Hlc>;

    /// Records that this node may issue timestamps up to `until`. Syncs to disk regardless of
    /// `DURABILITY`.
    fn reserve_clock(&self, until: Hlc) -> StoreFuture<()>;

    /// Lowers the stored upper bound on this node's timestamps to `last`, the final timestamp that
    /// this process has issued.
    fn shrink_clock_reservation(&self, last: Hlc) -> StoreFuture<()>;
}
