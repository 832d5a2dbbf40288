//! The production `Store`: one SQLite database in the node's data directory, with one writer thread
//! and several readers.
//!
//! ```text
//! submit ---> write queue ---> writer thread: one transaction per batch ---> replies
//!        \--> record cache -----------------------------------------------> replies
//!         \-> read queue ----> reader threads: one snapshot per batch -----> replies
//! scans ----> pool's queue --> connections of `deadpool-sqlite` -----------> pages
//!                              checkpointer thread: copies the log into the database, frees space
//!                              counter thread: recounts slots after an unclean stop or damage
//!                              walker thread: checks the pages of a large database after startup
//! ```
//!
//! Begin with `tables::row`, then `engine` and `writer`. `store` implements the ports.
//!
//! Invariants:
//! - A write is on disk before it is acknowledged (`DURABILITY` defines what "on disk" means).
//! - Each record is verified by its checksum when it is read. A damaged record is never served.
//! - Registers are verified, too. A damaged one is never treated as missing: its promises are
//!   unknown, so all requests for it are rejected.
//! - A failed write or sync stops all writing until the next start. A disk that is almost full
//!   rejects values and keeps a reserve for everything else (`disk_space`).
//! - Only one process uses the directory.
//! - A database that is damaged outside of its rows is set aside if other members have its records.
//!   The directory then belongs to a new instance (`startup`).
//!
//! Caveats:
//! - Pages have no checksums. Damage outside of rows shows up as `SQLITE_CORRUPT`, as rows out of
//!   order, or as an unreadable row (`tables::slot_walk`). It is repaired from other replicas.
//! - SQLite reads memory-mapped pages without a system call. If the disk fails during such a read,
//!   the process is killed by a signal instead of receiving an error.

mod backup;
mod checkpoint;
mod database;
mod disk_space;
mod engine;
mod index;
mod key_list;
mod metrics;
mod pool;
mod query;
mod reader;
mod startup;
mod status;
mod store;
mod tables;
pub mod testing;
mod threads;
mod write_queue;
mod writer;

#[cfg(test)]
mod tests;

use a3_ports::metrics::Metric;
pub use backup::{
    ExportError, ExportSummary, ExportedNode, FileKind, RestoreError, RestoreOptions,
    RestoreSummary, export, restore,
};
pub use database::batch_error::BatchError;
pub use database::connection::SyncMode;
pub use database::files::sync_directory;
pub use database::open_error::OpenError;
pub use engine::Engine;
pub use startup::Options;
pub use startup::data_dir::{
    DatabaseProblem, accept_loss, ca_ids_path, can_restore_log, find_problem, forget_cluster,
    is_secured, pending_problem, read_identity, set_secured,
};
pub use store::SqliteStore;

/// Every metric that this crate records, grouped by the module that defines it.
pub const METRIC_TABLES: &[&[Metric]] =
    &[metrics::METRICS, backup::create::METRICS, startup::data_dir::METRICS];
