//! Tells our own schema apart from the *additions* that a user has made with a tool like `sqlite3`.
//!
//! Our own entries must be exactly what the migrations create, or else the database is damaged.
//! Additions are never damage. A user's tables and views stay, but anything that would change the
//! behavior of our statements is dropped before the next write. For example, a unique index on
//! `records` would make `REPLACE` delete the rows of other keys.

use std::sync::OnceLock;

use rusqlite::{Connection, Row};

/// Migration `n` is at index `n - 1`.
///
/// Never edit a released statement, not even a comment inside it. SQLite stores that text, so every
/// existing database would count as damaged. Comments between statements are safe to edit.
pub(crate) const MIGRATIONS: &[&str] = &[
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
    KEY_LIST_MIGRATION,
];

pub(crate) const KEY_LIST_MIGRATION: &str = include_str!("../schema/0011.sql");

/// The schema version that this release writes.
pub(crate) const SCHEMA_VERSION: u32 = MIGRATIONS.len() as u32;

/// Creates the table that marks a file as a backup.
pub(crate) const CREATE_BACKUP_TABLE: &str =
    "CREATE TABLE backup (about TEXT NOT NULL, checksum INTEGER NOT NULL) STRICT";

/// A row of `sqlite_schema`.
#[derive(Debug, PartialEq, Eq)]
struct SchemaEntry {
    kind: String,
    name: String,
    table: String,
    sql: String,
}

impl SchemaEntry {
    fn from_row(row: &Row<'_>) -> rusqlite::Result<Self> {
        // SQLite does not require a user's SQL to be valid UTF-8.
        let text = |column: usize| -> rusqlite::Result<String> {
            let bytes = row.get_ref(column)?.as_bytes()?;
            Ok(String::from_utf8_lossy(bytes).into_owned())
        };

        // Line endings depend on the checkout from which the binary was built, and SQLite quotes
        // the name of a table that was renamed and then renamed back.
        let table = text(2)?;
        let sql = text(3)?.replace('\r', "").replace(&format!("\"{table}\""), &table);
        Ok(Self { kind: text(0)?, name: text(1)?, table, sql })
    }

    /// Whether `ANALYZE` created this table. The exact names depend on how SQLite was built.
    fn is_statistics(&self) -> bool {
        self.name.starts_with("sqlite_stat")
    }
}

/// Whether the file has the current schema, apart from any additions.
pub(crate) fn is_intact(conn: &Connection) -> rusqlite::Result<bool> {
    let version: u32 = conn.pragma_query_value(None, "user_version", |row| row.get(0))?;
    Ok(version == SCHEMA_VERSION && find_additions(conn, version)?.is_some())
}

pub(crate) fn has_additions(conn: &Connection) -> rusqlite::Result<bool> {
    Ok(find_additions(conn, SCHEMA_VERSION)?.is_some_and(|additions| !additions.is_empty()))
}

/// Whether the file has the table that marks a backup, as opposed to a user's table of that name.
pub(crate) fn has_backup_table(conn: &Connection) -> rusqlite::Result<bool> {
    conn.prepare("SELECT 1 FROM sqlite_schema WHERE sql = ?1")?.exists([CREATE_BACKUP_TABLE])
}

/// Returns the names of the file's tables that belong to our schema.
pub(crate) fn own_tables(conn: &Connection) -> rusqlite::Result<Vec<String>> {
    let current = current_entries()?;
    let tables = read_entries(conn)?.into_iter().filter(|entry| entry.kind == "table");
    Ok(tables.map(|table| table.name).filter(|name| contains_name(current, name)).collect())
}

/// Returns SQLite's schema cookie, a counter that every change to the schema increments.
pub(crate) fn cookie(conn: &Connection) -> rusqlite::Result<i64> {
    conn.prepare_cached("PRAGMA schema_version")?.query_row([], |row| row.get(0))
}

/// Drops the statistics of `ANALYZE`, and a user's indexes and triggers on our tables. If the file
/// has an older schema `version`, this also frees the names that the migrations need. A damaged
/// schema is left unchanged.
pub(crate) fn remove_conflicts(conn: &Connection, version: u32) -> rusqlite::Result<()> {
    let current = current_entries()?;
    let mut conflicts = find_additions(conn, version)?.unwrap_or_default();
    conflicts.retain(|entry| {
        entry.is_statistics()
            || contains_name(current, &entry.table)
            || contains_name(current, &entry.name)
    });
    if conflicts.is_empty() {
        return Ok(());
    }

    // Without this setting, one broken view would keep SQLite from renaming any table.
    conn.execute_batch("PRAGMA writable_schema = ON")?;
    let result = conflicts.iter().try_for_each(|entry| remove_conflict(conn, entry));
    // The reset also makes this connection forget the statistics that it has loaded.
    conn.execute_batch("PRAGMA writable_schema = RESET")?;
    result
}

fn remove_conflict(conn: &Connection, entry: &SchemaEntry) -> rusqlite::Result<()> {
    let SchemaEntry { kind, name, sql, .. } = entry;
    if kind == "table" && !entry.is_statistics() {
        let entries = read_entries(conn)?;
        let mut new_name = format!("{name}_renamed");
        while contains_name(&entries, &new_name) {
            new_name.push_str("_renamed");
        }

        tracing::warn!("renaming the table {name} to {new_name}, because a3 now needs its name");
        return conn.execute_batch(&format!("ALTER TABLE {name} RENAME TO {new_name}"));
    }

    tracing::warn!(sql, "dropping the {kind} {name}, which another program added to the database");
    conn.execute(&format!("DROP {kind} IF EXISTS \"{}\"", name.replace('"', "\"\"")), []).map(drop)
}

/// Returns the entries that are not part of schema `version`, or `None` if the schema is damaged.
fn find_additions(conn: &Connection, version: u32) -> rusqlite::Result<Option<Vec<SchemaEntry>>> {
    let current = current_entries()?;
    let expected = if version == SCHEMA_VERSION { current } else { &create_entries(version)? };
    let (own, additions): (Vec<_>, Vec<_>) =
        read_entries(conn)?.into_iter().partition(|entry| expected.contains(entry));

    // An entry from a later migration means that the version is wrong. The backup table means that
    // a backup was put in the database's place, so the node would have forgotten its promises.
    let is_misplaced =
        |entry: &SchemaEntry| current.contains(entry) || entry.sql == CREATE_BACKUP_TABLE;
    let is_intact = own == expected && !additions.iter().any(is_misplaced);
    Ok(is_intact.then_some(additions))
}

fn contains_name(entries: &[SchemaEntry], name: &str) -> bool {
    entries.iter().any(|entry| entry.name.eq_ignore_ascii_case(name))
}

fn current_entries() -> rusqlite::Result<&'static [SchemaEntry]> {
    static ENTRIES: OnceLock<Vec<SchemaEntry>> = OnceLock::new();
    if let Some(entries) = ENTRIES.get() {
        return Ok(entries);
    }

    let entries = create_entries(SCHEMA_VERSION)?;
    Ok(ENTRIES.get_or_init(|| entries))
}

/// Returns the entries that the migrations up to `version` create in an empty database.
fn create_entries(version: u32) -> rusqlite::Result<Vec<SchemaEntry>> {
    let reference = Connection::open_in_memory()?;
    for migration in MIGRATIONS.iter().take(version as usize) {
        reference.execute_batch(migration)?;
    }
    read_entries(&reference)
}

/// Reads the schema, except for the indexes that SQLite creates for a table's own constraints.
fn read_entries(conn: &Connection) -> rusqlite::Result<Vec<SchemaEntry>> {
    let mut select = conn.prepare(
        "SELECT type, name, tbl_name, sql FROM sqlite_schema WHERE sql IS NOT NULL \
         ORDER BY type, name",
    )?;
    select.query_map([], SchemaEntry::from_row)?.collect()
}
