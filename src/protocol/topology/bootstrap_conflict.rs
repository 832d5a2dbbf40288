//! Conflicts that prevent a node from starting. Each message tells the operator how to resolve it.

use a3_types::{ClusterId, Epoch, InstanceId, NodeNum};

/// Why this node cannot start. Nothing was stored.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BootstrapConflict {
    /// Two instances were started with the same node number.
    #[error(
        "two nodes were started as {node}: instance {mine} at {here} (this one) and instance \
         {other} at {there}; stop one of them, or give it a different NODE_NUM"
    )]
    SameNumber { node: NodeNum, mine: InstanceId, here: String, other: InstanceId, there: String },
    /// The founding members disagree on a setting.
    #[error(
        "{setting} differs: {mine} here and {other} at {who} ({there}); nodes that bootstrap a \
         cluster together need the same value"
    )]
    Mismatch { setting: &'static str, mine: u64, other: u64, who: NodeNum, there: String },
    /// Another instance has replaced the one in this data directory.
    #[error(
        "cluster {cluster} has {node} as instance {listed} at {there}, but this data directory \
         belongs to instance {mine}; start {node} with the data directory of instance {listed}. \
         If that is lost, move this directory aside and start again. Keep it, because it may hold \
         the only copies of some keys. To restore them: a3 export --backup a3.db | a3 import -"
    )]
    Replaced {
        cluster: ClusterId,
        node: NodeNum,
        listed: InstanceId,
        there: String,
        mine: InstanceId,
    },
    /// The instance from which this data directory was copied or restored is still alive.
    #[error(
        "this data directory is a copy or a restored backup of {node}, but the original is still \
         alive: {why}; start only one of them"
    )]
    Lives { node: NodeNum, why: String },
    #[error(
        "{node} (instance {mine}) is not a member of cluster {cluster} anymore: it left, its join \
         was aborted, or a3 recover removed it. In epoch {epoch} the members are {members}. Its \
         a3.db and any a3.db.damaged-* may hold the only copies of some keys, which you can read \
         with a3 export --backup. To join again, move its data directory aside, or set REJOIN=true"
    )]
    Removed { cluster: ClusterId, node: NodeNum, mine: InstanceId, epoch: Epoch, members: String },
    /// The node must ask to join first.
    #[error("{node} has not joined cluster {cluster} yet; the members are {members}")]
    NotListed { cluster: ClusterId, node: NodeNum, members: String },
    #[error(
        "{node} is already a member of cluster {cluster} (instance {listed} at {there}). To add a \
         member, choose an unused number (in use: {members}). To replace a member that is \
         permanently down, use a3 replace {node}"
    )]
    NumberTaken {
        cluster: ClusterId,
        node: NodeNum,
        listed: InstanceId,
        there: String,
        members: String,
    },
    /// There is no member to replace with this node number.
    #[error(
        "cluster {cluster} has no member {node} to replace; its members are {members}. Specify \
         one of those, or add {node} as a new member with a3 join --node-num {}", node.0
    )]
    NumberFree { cluster: ClusterId, node: NodeNum, members: String },
    /// A peer belongs to a different cluster than this data directory.
    #[error(
        "this data directory belongs to cluster {mine}, but {there} belongs to cluster {theirs}; \
         check SEEDS and DATA_DIR. To join that cluster, this node needs an empty data directory. \
         Move this one aside to keep its keys, which you can read with a3 export --backup"
    )]
    Foreign { mine: ClusterId, theirs: ClusterId, there: String },
    #[error(
        "this data directory belongs to cluster {cluster}, but its database is missing; put the \
         database back, together with any a3.db-wal, or move the directory aside to start over"
    )]
    DatabaseLost { cluster: ClusterId },
    /// The cluster needs more nodes, but no seeds are configured.
    #[error(
        "CLUSTER_SIZE is {cluster_size}, but there are no SEEDS to find the other nodes; set \
         SEEDS, or CLUSTER_SIZE=1 for a cluster with one node"
    )]
    Alone { cluster_size: u16 },
    /// This node has already accepted a bootstrap proposal with other members.
    #[error(
        "this data directory already agreed to bootstrap a cluster with {members} and may belong \
         to it; list those nodes in SEEDS, or move the data directory aside"
    )]
    Promised { members: String },
}
