//! a3.store: a distributed key-value store in one binary. This page is the map of the crate.
//!
//! ```text
//!   main, cli            the command line
//!      |
//!   server               starts all parts and connects them
//!      |
//!   +--+---------+-----------+
//!   storage     mesh        http        SQLite | gRPC between nodes | REST for clients
//!   |            |           |
//!   |            |          node        drivers: they send requests and wait
//!   +-----+------+-----------+
//!         ports                         interfaces between a node and disk, peers, clock and tasks
//!           |
//!        protocol                       decisions: pure and synchronous, no clock, no randomness
//!           |
//!         types                         plain values that every layer shares
//! ```
//!
//! A layer may use any layer below it, and nothing else. `storage`, `mesh` and `node` never use
//! each other and meet only in `server`. `tests/architecture/` fails when code breaks this rule.
//!
//! Five modules stand beside the layers. [`config`] has the table of all settings, which `server`
//! passes on as `Options`. [`metrics`] has what all metrics share: the file that records a metric
//! also describes it, in a `metrics::table`. [`rest`] has the JSON documents that `http` writes and
//! `cli` reads. [`system`] has the real clock, randomness and tasks. [`security`] has the CA of the
//! cluster and the certificates of its nodes.
//!
//! # Reading order
//!
//! 1. [`types`]: a key, its token, a version, a record, a topology.
//! 2. [`ports`]: the few interfaces that all other code is written against.
//! 3. [`protocol::replica`] and [`protocol::quorum`]: how a replica handles a write, and when a
//!    write has succeeded.
//! 4. [`node::kv::coordinator`]: the driver that sends a client's request to its replicas.
//! 5. [`protocol::register`] and [`node::kv::conditional`]: how exactly one of many conditional
//!    writes wins.
//! 6. [`storage`] and [`mesh`]: how a batch becomes one transaction, and how requests share a
//!    message. `storage::engine::row` has the columns of a record, and `storage/schema` the
//!    migrations, which `storage::startup::migrations` lists. `mesh::wire` converts values to the
//!    messages in `proto/`.
//! 7. [`protocol::topology::ring`], [`protocol::topology::planner`],
//!    [`protocol::topology::bootstrap`] and [`protocol::peers::gossip`]: which nodes are members,
//!    and which slots they own.
//! 8. [`protocol::listing`] and [`node::listing`]: all keys of the cluster in order.
//! 9. [`http`], [`config`], [`cli`] and [`server`]: REST, settings, commands and the start of a
//!    node.
//! 10. For learners: [`protocol::faults`] and `server::faults` have the faults of `a3 dev`, and
//!     `cli::learn` runs the lessons of `docs/learn/`.
//!
//! A client's PUT passes these modules:
//!
//! 1. `http::kv` reads the request, and `node::kv::coordinator` finds the replicas of the key.
//! 2. `protocol::quorum` decides which requests to send, and `ports::Peers` sends them through
//!    `mesh`.
//! 3. On each replica, `node::kv::replica` checks the request, and `storage` stores the record.
//! 4. The replies return the same way. When enough have arrived, `http::kv` sends the response.
//!
//! # Glossary
//!
//! - *node*: a process. *Member*: a node in the topology. *Peer*: the other end of a call.
//! - *token*: the 64-bit hash of a key. *Slot*: one of 256 equal parts of the keyspace.
//! - *home replica*: a node that owns a slot. *Ring*: the table from slots to home replicas.
//! - *fallback*: a node that takes a write for a home replica that is down.
//! - *preference list*: the home replicas of a slot, then the fallbacks, in order.
//! - *coordinator*: the node that received the client's request.
//! - *hint*: the write that a fallback stores for a home replica. *Handoff*: delivering hints.
//! - *read repair*: writing the newest copy back during a read.
//! - *topology*: the members and the ring, numbered by *epoch*.
//! - *write set*: replicas of which a write needs a quorum. A slot that moves has two write sets.
//! - *version*: the timestamp, writer number and count of conditional writes of a record.
//! - *register*: the consensus object of one key. *Ballot*: the number of one Paxos attempt.
//! - *record*: the value of a key, with its version and times ([`types::Record`]). Each new
//!   property of a record begins there.
//! - *tombstone*: the record of a deletion. *Purge floor*: the limit up to which a slot is purged.
//! - *level*: the consistency level of a request ([`types::Level`]). `http::request::parameter`
//!   reads it, and the coordinator and `protocol::quorum` act on it.
//! - *info*: the report of a node about itself, which the others fetch ([`types::NodeInfo`]).
//!   `rest::cluster` shows it to clients. `a3 status` also reads the metrics of each node.
//! - *trace*: the steps of one request, which `node::trace` records and `http::traces` returns.
//! - *fold*: code that decides, without I/O. *Driver*: code that sends requests and waits.

pub mod cli;
pub mod config;
pub mod http;
pub mod mesh;
pub mod rest;
pub mod security;
pub mod server;
pub mod system;
