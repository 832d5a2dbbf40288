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
//!      protocol               decisions: pure and synchronous, no clock, no randomness
//!         |
//!       types                 plain values that every layer shares
//! ```
//!
//! Each is a folder of `src/`, and may use what is below it. `storage`, `mesh` and `node` meet only
//! in `server`. Four modules stand beside the layers. [`config`] has the table of all settings.
//! [`rest`] has the JSON documents that `http` writes and `cli` reads. [`system`] has the real
//! clock, randomness and tasks. [`security`] has the CA of the cluster and its certificates.
//! The crate [`a3_timeline`] records and draws what happens to each key in `a3 dev`.
//!
//! # Reading order
//!
//! 1. [`a3_types`], then [`a3_protocol`]: the whole store, without a line of I/O.
//! 2. [`a3_ports`], then [`a3_node`]: how the decisions become messages. The scripts in
//!    `node/scenarios/` show these messages.
//! 3. [`a3_storage`] and [`mesh`]: how a batch becomes one transaction, and how requests share a
//!    message.
//! 4. [`http`], [`config`], [`cli`] and [`server`]: REST, settings, commands and the start of a
//!    node.
//!
//! `docs/architecture.md` follows four requests through the files, and `docs/words.md` is the
//! glossary. A *fold* is code that decides, without I/O. A *driver* sends requests and waits.
//!
//! # Where a change goes
//!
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
