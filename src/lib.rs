//! a3.store: a distributed key-value store in one binary. This page is the map of its code.
//!
//! ```text
//!   THE STORE                                                         THE LAB
//!
//!   main, cli            the command line --------------------------- lab        a3 dev, a3 learn
//!      |                                                               |
//!   server               starts all parts and connects them            |
//!      |                                                               |
//!   +--+------+-------+                                                |
//!   |        mesh    http     gRPC between nodes | REST for clients    |               this crate
//! - | - - - - | - - - | - - - - - - - - - - - - - - - - - - - - - - - -|- - - - - - - - - - - - -
//!   storage   |      node     SQLite | drivers: they send and wait    timeline       a crate each
//!   +-----+---+-------+
//!       ports                 interfaces between a node and disk, peers, clock and tasks
//!         |
//!      protocol               the core algorithms, as state machines without I/O
//!         |
//!       types                 plain values that every layer shares
//! ```
//!
//! Each layer is a directory in `src/` and may use the layers below it. Only `server` connects
//! `storage`, `mesh` and `node`. These modules support the layers:
//!
//! - [`config`] defines the settings.
//! - [`rest`] defines the JSON documents that `http` writes and `cli` reads.
//! - [`system`] provides the real clock, randomness and tasks.
//! - [`security`] manages the cluster's CA and certificates.
//! - `formats` parses the CSV and JSON files that `http` imports.
//! - `toolkit` has the REST client, output and errors that `cli` and `lab` share.
//!
//! The lab runs clusters, faults and lessons on one machine, and the [`a3_timeline`] crate records and
//! draws what happens to each key there. **To learn how the store works, you can skip both.** The
//! store's hooks for them, such as `server/faults.rs` and `http/dev.rs`, are active only in `a3 dev`.
//!
//! # Reading order
//!
//! 1. [`a3_types`], then [`a3_protocol`]: the ring, quorums, repair and Paxos, without I/O.
//! 2. [`a3_ports`], then [`a3_node`]: the drivers that run these algorithms. They also make
//!    decisions of their own, such as when to retry, repair or purge. The scripts in
//!    `node/scenarios/` show the messages that they exchange.
//! 3. [`a3_storage`] and [`mesh`]: how a batch becomes one transaction, and how requests share a
//!    message.
//! 4. [`http`], [`config`], [`cli`] and [`server`]: REST, settings, commands and node startup.
//!
//! The guide to the internals begins at `docs/architecture.md`, and `docs/words.md` is the
//! glossary.
//!
//! # Where a change goes
//!
//! - **A setting:** a row in `config/table.rs`, a field in `config/fields.rs`, and any rule that
//!   involves other settings in `config/validate.rs`. `server/options.rs` copies it into its
//!   layer's `Options`, such as `node/options.rs`, which also sets the default for tests. Then
//!   `A3_WRITE_DOCS=1 cargo test --lib config::doc` regenerates `docs/settings.md`.
//! - **An operation on a key:** follow `Update::Add`. Add a variant in `types/write/update.rs`, and
//!   the compiler will ask for its effect, the value in its receipt, the result that a retry gets
//!   and its encoding (with `proto/`). To keep it from nodes of the previous release, add a level in
//!   `types/topology/features.rs` and check it in `node/kv/conditional/`. Then let users reach it
//!   through `http/kv/patch.rs`, `http/kv/batch/operation.rs` and `cli/data/update.rs`.
//! - **A query parameter:** the handler's `parameters!`, as in `http/kv/mod.rs`. Parameter types
//!   are in `http/request/parameter.rs`. Then run `a3 openapi > openapi/openapi.json`.
//! - **A consistency level:** `types/level.rs`, the state machines in `protocol/quorum/`, their
//!   drivers in `node/kv/coordinator/`, and `node/service.rs`. `http/request/parameter.rs` and
//!   `console/keys.js` list the levels.
//! - **A column of a record:** `types/record.rs`, `storage/tables/row.rs`, a migration in
//!   `storage/schema/` (listed in `storage/database/schema.rs`), and `mesh/wire/record.rs` with
//!   `proto/`. For exports, see `http/export_import/`, `formats/` and `storage/backup/export.rs`.
//! - **A call between nodes:** `PeerRequest` in `types/messages/peer.rs`, `proto/`, `mesh/wire/`,
//!   `mesh/calls.rs`, `mesh/server.rs`, and `handle` in `node/lib.rs`. The compiler will point out
//!   the rest. If all members must support the call, add a level in `types/topology/features.rs`.
//! - **A test with real processes:** `tests/cluster/`, or `tests/system/` if it needs root or
//!   other programs.

pub mod cli;
pub mod config;
mod formats;
pub mod http;
mod lab;
pub mod mesh;
pub mod rest;
pub mod security;
pub mod server;
pub mod system;
mod toolkit;
