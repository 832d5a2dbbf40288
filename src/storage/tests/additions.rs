//! What a user adds to a database with `sqlite3` is not damage, and does no harm.

use rusqlite::Connection;

use super::backup::{BackupFile, backup_of, store};
use super::*;
use crate::database::migrations::migrate;
use crate::database::schema::{self, MIGRATIONS, SCHEMA_VERSION};

/// Some of these edit `sqlite_schema` to imitate a build of SQLite with more features than ours.
const ADDITIONS: &[&str] = &[
    "ANALYZE; CREATE TABLE sqlite_stat4 (tbl, idx, neq, nlt, ndlt, sample)",
    "CREATE VIEW names AS SELECT value ->> 'name' FROM records",
    "CREATE TABLE notes (id INTEGER PRIMARY KEY AUTOINCREMENT, note UNIQUE)",
    "CREATE TABLE backup AS SELECT * FROM records",
    "CREATE VIEW Backup AS SELECT 1",
    "CREATE TABLE pins (slot, key, FOREIGN KEY (slot, key) REFERENCES records ON DELETE RESTRICT);
     INSERT INTO pins SELECT slot, key FROM records",
    "CREATE UNIQUE INDEX \"by \"\"value\" ON records (value)",
    "CREATE TRIGGER wipe AFTER INSERT ON Records BEGIN DELETE FROM records; END",
    "CREATE TRIGGER veto BEFORE DELETE ON facts BEGIN SELECT raise(ABORT, 'no'); END",
    "CREATE VIEW search AS SELECT 1;
     UPDATE sqlite_schema SET type = 'table', sql = 'CREATE VIRTUAL TABLE search USING fts5(a)'
     WHERE name = 'search'",
    "CREATE INDEX by_json ON records (hex(value));
     UPDATE sqlite_schema SET sql = replace(sql, 'hex', 'json_valid') WHERE name = 'by_json'",
    "CREATE TABLE documents (body CHECK (hex(body)));
     UPDATE sqlite_schema SET sql = replace(sql, 'hex', 'json_valid') WHERE name = 'documents'",
];

fn edit(dir: &Path, sql: &str) {
    let conn = Connection::open(dir.join("a3.db")).unwrap();
    conn.execute_batch(&format!("PRAGMA writable_schema = ON; BEGIN IMMEDIATE; {sql}; COMMIT"))
        .unwrap();
}

/// Gives `k1` the same value as `k2`, and checks that both keys have it.
fn assert_serves(store: &SqliteStore, sql: &str) {
    call(store, write("k1", 9, "value 2"));
    for name in ["k1", "k2"] {
        assert_eq!(value_of(call(store, read(name))), Some("value 2".into()), "{sql}");
    }
}

fn exported_records(file: &Path, sql: &str) -> u64 {
    export(file, &mut Vec::new()).expect(sql).rows.records
}

fn database_of_version(version: u32) -> Connection {
    let conn = Connection::open_in_memory().unwrap();
    conn.execute_batch(&MIGRATIONS[..version as usize].concat()).unwrap();
    conn.pragma_update(None, "user_version", version).unwrap();
    conn
}

#[test]
fn stopped_database_with_additions_is_exported_and_served() {
    for sql in ADDITIONS {
        let dir = tempfile::tempdir().unwrap();
        store(dir.path(), 1, 1).close();

        edit(dir.path(), sql);

        assert_eq!(exported_records(&dir.path().join("a3.db"), sql), 202);
        assert_serves(&open(dir.path()), sql);
    }
}

#[test]
fn running_database_with_additions_is_backed_up_and_served() {
    for sql in ADDITIONS {
        let dir = tempfile::tempdir().unwrap();
        let store = store(dir.path(), 1, 1);

        edit(dir.path(), sql);
        let backup = BackupFile::new(&backup_of(&store));
        backup.restore().expect(sql);

        assert_eq!(exported_records(&backup.options.file, sql), 202);
        assert_serves(&open(&backup.options.data_dir), sql);
        assert_serves(&store, sql);

        store.close();
        assert_eq!(exported_records(&dir.path().join("a3.db"), sql), 202);
    }
}

#[test]
fn migration_keeps_a_users_table_whose_name_it_needs() {
    for version in 1..SCHEMA_VERSION {
        let mut conn = database_of_version(version);
        conn.execute_batch(
            "CREATE TABLE Live_Keys (n UNIQUE); INSERT INTO live_keys VALUES (7);
             CREATE TABLE live_keys_renamed (other);
             CREATE VIEW broken AS SELECT * FROM missing;
             CREATE INDEX by_writer ON floors (writer); ANALYZE",
        )
        .unwrap();

        migrate(&mut conn, |_| Ok(())).unwrap();

        assert_eq!(schema::is_intact(&conn), Ok(true));
        let select = "SELECT n FROM live_keys_renamed_renamed";
        assert_eq!(conn.query_row(select, [], |row| row.get(0)), Ok(7));
    }
}

#[test]
fn changes_to_our_own_schema_are_damage() {
    for sql in [
        "DROP INDEX hints_by_age",
        "ALTER TABLE records ADD COLUMN note TEXT",
        "ALTER TABLE tombstones RENAME TO graves",
        "PRAGMA user_version = 8",
        "PRAGMA user_version = 0",
        schema::CREATE_BACKUP_TABLE,
    ] {
        let mut conn = database_of_version(SCHEMA_VERSION);
        conn.execute_batch(sql).unwrap();

        let is_accepted =
            migrate(&mut conn, |_| Ok(())).is_ok() && schema::is_intact(&conn).unwrap();

        assert!(!is_accepted, "{sql}");
    }
}

#[test]
fn only_conflicting_additions_are_removed() {
    let conn = database_of_version(SCHEMA_VERSION);
    conn.execute_batch("CREATE TABLE notes (note); CREATE VIEW names AS SELECT 1; ANALYZE")
        .unwrap();

    schema::remove_conflicts(&conn, SCHEMA_VERSION).unwrap();

    assert_eq!(conn.execute_batch("DROP TABLE notes; DROP VIEW names"), Ok(()));
    assert_eq!(schema::has_additions(&conn), Ok(false));
}

#[test]
fn different_quotes_and_line_endings_are_not_damage() {
    for sql in [
        "ALTER TABLE tombstones RENAME TO graves; ALTER TABLE graves RENAME TO tombstones",
        "PRAGMA writable_schema = ON;
         UPDATE sqlite_schema SET sql = replace(sql, char(10), char(13, 10))",
    ] {
        let conn = database_of_version(SCHEMA_VERSION);

        conn.execute_batch(sql).unwrap();

        assert_eq!(schema::is_intact(&conn), Ok(true), "{sql}");
    }
}

#[test]
fn migration_drops_a_users_index_whose_name_it_needs() {
    let mut conn = database_of_version(1);
    conn.execute_batch("CREATE TABLE notes (note); CREATE INDEX result_log ON notes (note)")
        .unwrap();

    migrate(&mut conn, |_| Ok(())).unwrap();

    assert_eq!(schema::is_intact(&conn), Ok(true));
}
