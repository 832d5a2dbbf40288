//! Rebuilds a list of keys whose pages are damaged, so that the records need not be set aside.

use std::path::Path;

use a3_types::{SlotSet, TokenSeed};
use rusqlite::Connection;

use crate::database::connection::{self, Role};
use crate::database::migrations::MigrationError;
use crate::database::schema;
use crate::key_list::{self, rebuild};

/// Checks the list's pages. If they cannot be replaced, scans report every slot as doubtful.
pub(super) fn check_pages(conn: &Connection, path: &Path, seed: TokenSeed) {
    // A database with the wrong schema is rejected as it is.
    if rebuild::has_intact_pages(conn) || schema::is_intact(conn) != Ok(true) {
        return;
    }

    let try_rebuild = || -> Result<(), MigrationError> {
        let reader = connection::open(path, Role::UnmappedReader)?;
        rebuild::check_space(&reader)?;
        let transaction = conn.unchecked_transaction()?;
        rebuild::rebuild(&transaction, &reader, seed)?;
        Ok(transaction.commit()?)
    };
    if rebuild::may_clear(conn) && try_rebuild().is_ok() {
        tracing::warn!("rebuilt the damaged list of keys");
        return;
    }

    tracing::error!("the list of keys is damaged, and cannot be rebuilt");
    if let Err(error) = key_list::mark_unlisted(conn, SlotSet::ALL) {
        tracing::error!(%error, "cannot mark the list of keys as incomplete");
    }
}
