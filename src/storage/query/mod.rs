//! Queries that read and verify many rows.

mod blob_arena;
pub(crate) mod chunks;
pub(crate) mod hint_page;
pub(crate) mod leaf_contents;
pub(crate) mod repair_loader;
pub(crate) mod scan;
pub(crate) mod tombstones;

use rusqlite::Connection;

/// Runs several queries on one snapshot of the database.
pub(crate) fn in_snapshot<T, E: From<rusqlite::Error>>(
    conn: &Connection,
    read: impl FnOnce() -> Result<T, E>,
) -> Result<T, E> {
    conn.prepare_cached("BEGIN")?.execute([])?;
    let result = read();
    // Unlike a commit, a rollback succeeds even if the transaction hit a damaged page.
    conn.prepare_cached("ROLLBACK")?.execute([])?;
    result
}
