//! Rebuilds a list of keys whose pages are damaged, so that the records need not be set aside.

use a3_types::TokenSeed;
use rusqlite::Connection;

use crate::database::migrations::MigrationError;
use crate::database::schema;
use crate::key_list::rebuild::{self, Disposal};

pub(super) fn check_pages(conn: &Connection, seed: TokenSeed, has_peers: bool) {
    // A database with the wrong schema is rejected as it is.
    if rebuild::has_intact_pages(conn) || schema::is_intact(conn) != Ok(true) {
        return;
    }

    for disposal in rebuild::safe_disposals(conn, has_peers) {
        match try_rebuild(conn, seed, disposal) {
            Ok(()) => return tracing::warn!("rebuilt the damaged list of keys"),
            Err(error) => tracing::warn!(%error, ?disposal, "cannot rebuild the list of keys"),
        }
    }
}

fn try_rebuild(
    conn: &Connection,
    seed: TokenSeed,
    disposal: Disposal,
) -> Result<(), MigrationError> {
    let reader = rebuild::open_reader(conn)?;
    rebuild::check_space(&reader)?;

    let transaction = conn.unchecked_transaction()?;
    rebuild::clear(&transaction, disposal)?;
    rebuild::fill(&transaction, &reader, seed)?;
    Ok(transaction.commit()?)
}
