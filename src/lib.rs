//! a3.store: a distributed key-value store in one binary. This page is the map of its code.
//!
//! ```text
//!   main, cli            the command line                                          this crate
//!      |
//!   server               starts all parts and connects them
//!      |
//!   +--+------+-------+
//!   |        mesh    http     gRPC between nodes | REST for clients
//! - | - - - - | - - - | - - - - - - - - - - - - - - - - - - - - - - - - - - - - - - - - - - - -
//!   storage   |      node     SQLite | drivers: they send requests and wait        a crate each
//!   +-----+---+-------+
//!       ports                 interfaces between a node and disk, peers, clock and tasks
//!         |
//!      protocol               the core algorithms, as state machines without I/O
//!         |
//!       types                 plain values that every layer shares
//! ```
//!
//! Each is a directory of `src/`, and may use what is below it. `storage`, `mesh` and `node` meet
//! only in `server`. Four modules stand beside the layers. [`config`] has the table of all
//! settings. [`rest`] has the JSON documents that `http` writes and `cli` reads. [`system`] has the
//! real clock, randomness and tasks. [`security`] has the CA of the cluster and its certificates.
//! The crate [`a3_timeline`] records and draws what happens to each key in `a3 dev`.
//!
//! # Reading order
//!
//! 1. [`a3_types`], then [`a3_protocol`]: the ring, quorums, repair and Paxos, without I/O.
//! 2. [`a3_ports`], then [`a3_node`]: the drivers that run these algorithms. They also make
//!    decisions of their own, such as when to retry, repair or purge. The scripts in
//!    `node/scenarios/` show these messages.
//! 3. [`a3_storage`] and [`mesh`]: how a batch becomes one transaction, and how requests share a
//!    message.
//! 4. [`http`], [`config`], [`cli`] and [`server`]: REST, settings, commands and the start of a
//!    node.
//!
//! The guide to the internals begins at `docs/architecture.md`, and `docs/words.md` is the
//! glossary.
//!
//! # Where a change goes
//!
//! - **A setting:** a row in `config/table.rs`, a field in `config/fields.rs`, and any rule that
//!   involves other settings in `config/validate.rs`. `server/mod.rs` copies it into the `Options`
//!   of its layer, such as `node/options.rs`, which also has the default for tests. Then
//!   `A3_WRITE_DOCS=1 cargo test --lib config::doc` regenerates `docs/settings.md`.
//! - **An operation on a key:** follow `Edit::Touch`. Its effect is in `types/write/`, and its
//!   encoding in `mesh/wire/propose.rs` and `proto/`. Users reach it through `http/kv/`,
//!   `http/kv/batch/operation.rs` and `cli/data/`. Because older nodes cannot decode it, it also
//!   needs a level in `types/topology/features.rs`.
//! - **A query parameter:** the `parameters!` of its handler, such as `http/kv/mod.rs`. Its kind of
//!   value is in `http/request/parameter.rs`. Then `a3 openapi > openapi/openapi.json`.
//! - **A consistency level:** `types/level.rs`, the state machines in `protocol/quorum/`, their
//!   drivers in `node/kv/coordinator/`, and `node/service.rs`. `http/request/parameter.rs` and
//!   `console/keys.js` list the levels.
//! - **A column of a record:** `types/record.rs`, `storage/tables/row.rs`, a migration in
//!   `storage/schema/` (listed in `storage/database/migrations.rs`), and `mesh/wire/record.rs` with
//!   `proto/`. Exports have it in `http/export_import/` and `storage/backup/export.rs`.
//! - **A call between nodes:** `PeerRequest` in `types/messages/peer.rs`, `proto/`, `mesh/wire/`,
//!   `mesh/calls.rs`, `mesh/server.rs`, and `handle` in `node/lib.rs`. The compiler names the other
//!   places. If all members must know the call, also `types/topology/features.rs`.
//! - **A check with real processes:** `tests/cluster/`, or `tests/system/` if it needs root or
//!   other programs.

pub mod cli;
pub mod config;
pub mod http;
pub mod mesh;
pub mod rest;
pub mod security;
pub mod server;
pub mod system;
