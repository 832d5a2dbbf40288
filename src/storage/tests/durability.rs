//! A test cannot cut the power, so this one checks that SQLite is told to sync.

use crate::database::connection::{Role, SyncMode, open};

/// The values of `PRAGMA synchronous`.
const NORMAL: u8 = 1;
const FULL: u8 = 2;

#[test]
fn writer_and_checkpointer_sync_to_disk() {
    let dir = tempfile::tempdir().unwrap();
    for (role, expected) in [
        (Role::Writer(SyncMode::Full), FULL),
        (Role::Writer(SyncMode::Normal), NORMAL),
        (Role::Checkpointer, FULL),
    ] {
        let conn = open(&dir.path().join("a3.db"), role).unwrap();

        let level = conn.pragma_query_value(None, "synchronous", |row| row.get(0));

        assert_eq!(level, Ok(expected), "{role:?}");
    }
}
