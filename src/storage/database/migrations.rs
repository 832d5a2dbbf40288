//! The numbered migrations of the schema. `user_version` is the number of the last
//! one that a file has.
//!
//! Invariants:
//! - A released migration is never edited. A change of the schema is a new migration.
//! - A file with a newer schema is rejected unchanged. An older program would not keep the promises
//!   that the newer one made.

use rusqlite::{Connection, TransactionBehavior};

/// Migration `n` is at index `n - 1`.
const MIGRATIONS: &[&str] = &[
    include_str!("../schema/0001.sql"),
    include_str!("../schema/0002.sql"),
    include_str!("../schema/0003.sql"),
    include_str!("../schema/0004.sql"),
    include_str!("../schema/0005.sql"),
    include_str!("../schema/0006.sql"),
    include_str!("../schema/0007.sql"),
    include_str!("../schema/0008.sql"),
    include_str!("../schema/0009.sql"),
    include_str!("../schema/0010.sql"),
];

/// The schema that this program writes.
pub(crate) const KNOWN: u32 = MIGRATIONS.len() as u32;

/// Why a file could not be migrated. The file is unchanged.
#[derive(Debug, thiserror::Error)]
pub(crate) enum MigrationError {
    #[error("the file has schema {found}, but this program supports schemas up to {KNOWN}")]
    Newer { found: u32 },
    #[error(transparent)]
    Sqlite(#[from] rusqlite::Error),
}

/// Migrates the file to [`KNOWN`] in one transaction. After a crash it has the old
/// schema or the new one.
pub(crate) fn migrate(conn: &mut Connection) -> Result<(), MigrationError> {
    let found: u32 = conn.pragma_query_value(None, "user_version", |row| row.get(0))?;
    if found > KNOWN {
        return Err(MigrationError::Newer { found });
    }
    if found == KNOWN {
        return Ok(());
    }
    let transaction = conn.transaction_with_behavior(TransactionBehavior::Immediate)?;
    for migration in MIGRATIONS.iter().skip(found as usize) {
        transaction.execute_batch(migration)?;
    }
    transaction.pragma_update(None, "user_version", KNOWN)?;
    transaction.commit()?;
    Ok(())
}

/// Whether the SQL text of the file's schema is exactly what the migrations create. Line ends do
/// not count, because they depend on the checkout from which a program was built.
pub(crate) fn is_as_known(conn: &Connection) -> rusqlite::Result<bool> {
    let known = Connection::open_in_memory()?;
    MIGRATIONS.iter().try_for_each(|migration| known.execute_batch(migration))?;
    let version: u32 = conn.pragma_query_value(None, "user_version", |row| row.get(0))?;
    Ok(version == KNOWN && schema(conn)? == schema(&known)?)
}

/// Type, name, table and SQL text of everything in the schema.
type Schema = Vec<(String, String, String, Option<String>)>;

fn schema(conn: &Connection) -> rusqlite::Result<Schema> {
    let mut select = conn.prepare(
        "SELECT type, name, tbl_name, replace(sql, char(13), '') FROM sqlite_schema \
         ORDER BY type, name",
    )?;
    let rows =
        select.query_map([], |row| Ok((row.get(0)?, row.get(1)?, row.get(2)?, row.get(3)?)))?;
    rows.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn empty_database_is_migrated_once() {
        let mut conn = Connection::open_in_memory().unwrap();
        migrate(&mut conn).unwrap();
        conn.execute("INSERT INTO facts VALUES ('x', x'', 0)", []).unwrap();
        migrate(&mut conn).unwrap();
        let facts: u32 =
            conn.query_row("SELECT count(*) FROM facts", [], |row| row.get(0)).unwrap();
        let version: u32 = conn.pragma_query_value(None, "user_version", |row| row.get(0)).unwrap();
        assert_eq!((facts, version), (1, KNOWN));
    }

    #[test]
    fn older_schema_is_migrated_without_data_loss() {
        for from in 1..KNOWN {
            let mut conn = Connection::open_in_memory().unwrap();
            MIGRATIONS
                .iter()
                .take(from as usize)
                .for_each(|migration| conn.execute_batch(migration).unwrap());
            conn.pragma_update(None, "user_version", from).unwrap();
            conn.execute("INSERT INTO facts VALUES ('x', x'', 0)", []).unwrap();
            migrate(&mut conn).unwrap();
            let count = |table| -> u32 {
                conn.query_row(&format!("SELECT count(*) FROM {table}"), [], |row| row.get(0))
                    .unwrap()
            };
            assert_eq!((count("facts"), count("registers")), (1, 0));
            let version: u32 =
                conn.pragma_query_value(None, "user_version", |row| row.get(0)).unwrap();
            assert_eq!(version, KNOWN);
        }
    }

    #[test]
    fn schema_with_other_line_ends_is_known() {
        let conn = Connection::open_in_memory().unwrap();
        conn.execute_batch(&MIGRATIONS.concat().replace('\n', "\r\n")).unwrap();
        conn.pragma_update(None, "user_version", KNOWN).unwrap();
        assert!(is_as_known(&conn).unwrap());
    }

    #[test]
    fn newer_schema_is_rejected_without_changes() {
        let mut conn = Connection::open_in_memory().unwrap();
        conn.pragma_update(None, "user_version", KNOWN + 1).unwrap();
        assert!(
            matches!(migrate(&mut conn), Err(MigrationError::Newer { found }) if found == KNOWN + 1)
        );
        let tables: u32 =
            conn.query_row("SELECT count(*) FROM sqlite_schema", [], |row| row.get(0)).unwrap();
        assert_eq!(tables, 0);
    }
}
