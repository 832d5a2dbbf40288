//! Numbered schema migrations. A file's `user_version` is the last migration applied to it.
//!
//! Invariants:
//! - A released migration is never edited. Every schema change is a new migration.
//! - A file with a newer schema is rejected and left unchanged, because an older release could not
//!   uphold the guarantees of the newer one.

use a3_types::units::human_bytes;
use rusqlite::{Connection, TransactionBehavior};

use super::schema::{self, MIGRATIONS, SCHEMA_VERSION};

const FIRST_SCHEMA_WITH_KEY_LIST: u32 = 11;

/// Why a file could not be migrated. The file is unchanged.
#[derive(Debug, thiserror::Error)]
pub(crate) enum MigrationError {
    #[error("the file has schema {found}, but this release only supports up to {SCHEMA_VERSION}")]
    NewerSchema { found: u32 },
    #[error(transparent)]
    Space(#[from] LackOfSpace),
    #[error(transparent)]
    Sqlite(#[from] rusqlite::Error),
}

#[derive(Debug, thiserror::Error)]
#[error(
    "the list of keys needs {} of free disk space while it is built, but there is only {}",
    human_bytes(*.needed_bytes), human_bytes(*.free_bytes)
)]
pub struct LackOfSpace {
    pub(crate) needed_bytes: u64,
    pub(crate) free_bytes: u64,
}

/// Migrates the file to [`SCHEMA_VERSION`] in one transaction. After a crash it has the old
/// schema or the new one. Also removes any additions by a user that conflict with the schema.
///
/// If the list of keys is new, `fill_key_list` runs within the transaction.
pub(crate) fn migrate(
    conn: &mut Connection,
    fill_key_list: impl FnOnce(&Connection) -> Result<(), MigrationError>,
) -> Result<(), MigrationError> {
    let found: u32 = conn.pragma_query_value(None, "user_version", |row| row.get(0))?;
    if found > SCHEMA_VERSION {
        return Err(MigrationError::NewerSchema { found });
    }
    if found == SCHEMA_VERSION {
        return Ok(schema::remove_conflicts(conn, found)?);
    }

    let transaction = conn.transaction_with_behavior(TransactionBehavior::Immediate)?;
    schema::remove_conflicts(&transaction, found)?;
    for migration in MIGRATIONS.iter().skip(found as usize) {
        transaction.execute_batch(migration)?;
    }
    if (1..FIRST_SCHEMA_WITH_KEY_LIST).contains(&found) {
        fill_key_list(&transaction)?;
    }
    transaction.pragma_update(None, "user_version", SCHEMA_VERSION)?;
    transaction.commit()?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn empty_database_is_migrated_once() {
        let mut conn = Connection::open_in_memory().unwrap();
        migrate(&mut conn, |_| Ok(())).unwrap();
        conn.execute("INSERT INTO facts VALUES ('x', x'', 0)", []).unwrap();

        migrate(&mut conn, |_| Ok(())).unwrap();

        let facts: u32 =
            conn.query_row("SELECT count(*) FROM facts", [], |row| row.get(0)).unwrap();
        let version: u32 = conn.pragma_query_value(None, "user_version", |row| row.get(0)).unwrap();
        assert_eq!((facts, version), (1, SCHEMA_VERSION));
    }

    #[test]
    fn older_schema_is_migrated_without_data_loss() {
        for from in 1..SCHEMA_VERSION {
            let mut conn = Connection::open_in_memory().unwrap();
            for migration in &MIGRATIONS[..from as usize] {
                conn.execute_batch(migration).unwrap();
            }
            conn.pragma_update(None, "user_version", from).unwrap();
            conn.execute("INSERT INTO facts VALUES ('x', x'', 0)", []).unwrap();

            migrate(&mut conn, |_| Ok(())).unwrap();

            let count = |table| -> u32 {
                conn.query_row(&format!("SELECT count(*) FROM {table}"), [], |row| row.get(0))
                    .unwrap()
            };
            assert_eq!((count("facts"), count("registers")), (1, 0));
            let version: u32 =
                conn.pragma_query_value(None, "user_version", |row| row.get(0)).unwrap();
            assert_eq!(version, SCHEMA_VERSION);
        }
    }

    #[test]
    fn schema_check_ignores_line_endings() {
        let conn = Connection::open_in_memory().unwrap();
        conn.execute_batch(&MIGRATIONS.concat().replace('\n', "\r\n")).unwrap();
        conn.pragma_update(None, "user_version", SCHEMA_VERSION).unwrap();
        assert!(schema::is_intact(&conn).unwrap());
    }

    #[test]
    fn schema_is_intact_again_after_a_rename_is_undone() {
        let mut conn = Connection::open_in_memory().unwrap();
        migrate(&mut conn, |_| Ok(())).unwrap();

        conn.execute_batch("ALTER TABLE records RENAME TO other").unwrap();
        assert!(!schema::is_intact(&conn).unwrap());

        conn.execute_batch("ALTER TABLE other RENAME TO records").unwrap();
        assert!(schema::is_intact(&conn).unwrap());
    }

    #[test]
    fn newer_schema_is_rejected_without_changes() {
        let mut conn = Connection::open_in_memory().unwrap();
        conn.pragma_update(None, "user_version", SCHEMA_VERSION + 1).unwrap();

        let error = migrate(&mut conn, |_| Ok(())).unwrap_err();
        assert!(
            matches!(error, MigrationError::NewerSchema { found } if found == SCHEMA_VERSION + 1)
        );
        let tables: u32 =
            conn.query_row("SELECT count(*) FROM sqlite_schema", [], |row| row.get(0)).unwrap();
        assert_eq!(tables, 0);
    }
}
