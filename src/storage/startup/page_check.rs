//! Checks a database before it is trusted.
//!
//! SQLite has no checksums for its pages: a flipped bit in the header or the schema causes some
//! other error, or none. So the start compares the header's constants, and the schema with the one
//! that this program writes. It verifies the checksums of the single values. If the file is small
//! enough, SQLite also checks all pages (`integrity_check`).
//!
//! Caveats:
//! - Rows are verified whenever they are read, and not here. A row with a damaged *key* is found
//!   here only if it is out of order; for the others, see `tables::slot_walk`.
//! - A log is used up to its first invalid frame, as after a power cut.

use std::fs::File;
use std::io::{self, Read as _};
use std::path::Path;

use a3_ports::log;
use rusqlite::{Connection, ErrorCode};
use rustix::io::Errno;

use crate::database::batch_error::{is_damage, is_unsound};
use crate::database::connection::{MMAP_BYTES, PAGE_BYTES};
use crate::database::migrations;
use crate::status::StoreStatus;
use crate::tables::floors::FloorTable;
use crate::tables::{singletons, tokens};

/// Files up to this many bytes are checked at every start, which takes little time.
const ALWAYS_BYTES: u64 = 64 * 1024 * 1024;
/// Files up to this many bytes are checked after an unclean stop, which takes up to a few seconds.
/// Larger ones are checked while the node serves.
const UNCLEAN_BYTES: u64 = 256 * 1024 * 1024;

/// The constant parts of the header of this program's databases: offset and bytes.
const HEADER: [(usize, &[u8]); 5] = [
    (0, b"SQLite format 3\0"),
    // The page size is 4,096 bytes, and no page has reserved space. The format fixes
    // the other bytes.
    (16, &[0x10, 0]),
    (20, &[0, 64, 32, 32]),
    // No auto-vacuum and no application id. The bytes for later versions of SQLite are zero.
    (52, &[0; 4]),
    (64, &[0; 28]),
];

/// Parts that are zero until the first checkpoint of a new file: schema format 4, and UTF-8.
const HEADER_LATER: [(usize, &[u8]); 2] = [(44, &[0, 0, 0, 4]), (56, &[0, 0, 0, 1])];

/// Returns what is wrong with the header of the file. An empty file is valid.
///
/// # Errors
/// If the file cannot be read.
pub(crate) fn header(path: &Path) -> io::Result<Option<&'static str>> {
    let mut bytes = Vec::with_capacity(100);
    File::open(path)?.take(100).read_to_end(&mut bytes)?;
    let part = |at: usize, len: usize| bytes.get(at..at + len);
    let versions = part(18, 2).is_some_and(|versions| versions.iter().all(|v| matches!(v, 1 | 2)));
    let fixed = HEADER.iter().all(|(at, known)| part(*at, known.len()) == Some(*known));
    let later = |(at, known): &(usize, &[u8])| {
        part(*at, known.len())
            .is_some_and(|found| found == *known || found.iter().all(|byte| *byte == 0))
    };
    let valid = bytes.is_empty() || (versions && fixed && HEADER_LATER.iter().all(later));
    Ok((!valid).then_some("its header is invalid"))
}

/// Whether the disk can read the part of the file that connections map. Of a large file after a
/// clean stop, only the first page is read: a process that meets a bad page does not stop cleanly.
///
/// # Errors
/// If the file cannot be read for another reason than a bad page.
pub(super) fn is_readable(path: &Path, bytes: u64, unclean: bool) -> io::Result<bool> {
    let limit = if unclean || bytes <= ALWAYS_BYTES { MMAP_BYTES.into() } else { PAGE_BYTES };
    match io::copy(&mut File::open(path)?.take(limit), &mut io::sink()) {
        Err(error) if Errno::from_io_error(&error) == Some(Errno::IO) => Ok(false),
        read => read.map(|_| true),
    }
}

/// Whether the start checks all pages.
pub(super) fn is_worth_walking(bytes: u64, unclean: bool) -> bool {
    bytes <= if unclean { UNCLEAN_BYTES } else { ALWAYS_BYTES }
}

/// Returns what is wrong with an open database of the known schema. A `walk` through all
/// pages may take seconds.
///
/// # Errors
/// If the database cannot be read for another reason than damage.
pub(crate) fn contents(conn: &Connection, walk: bool) -> rusqlite::Result<Option<String>> {
    match examine(conn, walk) {
        Err(error) if is_unsound(&error) => Ok(Some(error.to_string())),
        other => other,
    }
}

fn examine(conn: &Connection, walk: bool) -> rusqlite::Result<Option<String>> {
    if !migrations::is_as_known(conn)? {
        return Ok(Some("its schema was changed".into()));
    }
    let errors = [
        singletons::topology(conn).map(drop).err(),
        singletons::proposal(conn).map(drop).err(),
        singletons::vote(conn).map(drop).err(),
        singletons::clock_reservation(conn).map(drop).err(),
        singletons::mark(conn).map(drop).err(),
        tokens::load(conn).map(drop).err(),
        FloorTable::load(conn).map(drop).err(),
        singletons::are_known(conn).err(),
    ];
    if let Some(error) = errors.into_iter().flatten().next() {
        return Ok(Some(error.to_string()));
    }
    if walk {
        return walk_pages(conn);
    }
    Ok(None)
}

/// Lets SQLite check all pages. Returns the first problem that it finds.
///
/// # Errors
/// If the pages cannot be read.
pub(crate) fn walk_pages(conn: &Connection) -> rusqlite::Result<Option<String>> {
    // Not `quick_check`: it ignores rows of a `WITHOUT ROWID` table that are out of order.
    let found: String = conn.query_row("PRAGMA integrity_check(1)", [], |row| row.get(0))?;
    Ok((found != "ok").then(|| found.replace('\n', " ")))
}

/// Checks all pages of a database that was too large for that at its start, while the node serves.
/// Stops the store if the database is damaged and other members have the records. Blocks its
/// thread; an interrupt ends the check.
///
/// Caveat: the check holds one snapshot, so the log exceeds its limit by what is written meanwhile.
pub(crate) fn run(conn: &Connection, status: &StoreStatus) {
    let started = tokio::time::Instant::now();
    match walk_pages(conn) {
        Ok(None) => log::info!(took = ?started.elapsed(), "checked all pages of the database"),
        Ok(Some(what)) => status.stop_for_damage(&what),
        Err(error) if is_damage(&error) => status.stop_for_damage(&error.to_string()),
        Err(error) if error.sqlite_error_code() == Some(ErrorCode::OperationInterrupted) => {}
        Err(error) => log::warn!(%error, "cannot check the pages of the database"),
    }
}

#[cfg(test)]
mod tests {
    use a3_types::NodeNum;

    use super::*;
    use crate::{Engine, SyncMode};

    #[test]
    fn damaged_header_is_detected() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a3.db");
        let engine = Engine::open(&path, NodeNum(1), SyncMode::Full, 1).unwrap();
        assert_eq!(contents(&engine.conn, true), Ok(None));
        assert_eq!(header(&path).unwrap(), None, "as a crash leaves it");
        drop(engine);
        assert_eq!(header(&path).unwrap(), None);
        let clean = std::fs::read(&path).unwrap();
        for at in (0..24).chain(44..48).chain(52..60).chain(64..92) {
            let mut bytes = clean.clone();
            bytes[at] ^= 0x40;
            std::fs::write(&path, bytes).unwrap();
            assert!(header(&path).unwrap().is_some(), "byte {at}");
        }
        std::fs::write(&path, &clean[..50]).unwrap();
        assert!(header(&path).unwrap().is_some());
    }

    #[test]
    fn changed_schema_is_detected() {
        let dir = tempfile::tempdir().unwrap();
        let engine =
            Engine::open(&dir.path().join("a3.db"), NodeNum(1), SyncMode::Full, 1).unwrap();
        engine.conn.execute_batch("ALTER TABLE hints RENAME COLUMN counted TO xounted").unwrap();
        assert!(contents(&engine.conn, false).unwrap().is_some());
    }

    #[test]
    fn misordered_rows_are_damage_in_a_replaceable_database() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a3.db");
        let engine = Engine::open(&path, NodeNum(1), SyncMode::Full, 1).unwrap();
        let row = |key: &str| {
            format!(
                "INSERT INTO records VALUES (1, CAST('{key}' AS BLOB), 1, 1, 0, NULL, NULL, 7, NULL, NULL, NULL, NULL);"
            )
        };
        engine.conn.execute_batch(&["key-a", "key-b", "key-c"].map(row).concat()).unwrap();
        drop(engine);
        let walked = |replaceable| {
            let status =
                StoreStatus::new(std::sync::Arc::new(crate::tests::system::SystemClock), 0);
            status.set_replaceable(replaceable);
            run(&Connection::open(&path).unwrap(), &status);
            status.damage()
        };
        assert_eq!(walked(true), None);
        let mut bytes = std::fs::read(&path).unwrap();
        let at = bytes.windows(5).position(|window| window == b"key-b").unwrap();
        bytes[at + 4] = b'x';
        std::fs::write(&path, bytes).unwrap();
        assert!(walked(true).unwrap().contains("order"));
        assert_eq!(walked(false), None, "no other node has the records");
    }

    #[test]
    fn larger_files_are_checked_only_after_a_crash() {
        assert!(is_worth_walking(ALWAYS_BYTES, false) && is_worth_walking(UNCLEAN_BYTES, true));
        assert!(
            !is_worth_walking(ALWAYS_BYTES + 1, false)
                && !is_worth_walking(UNCLEAN_BYTES + 1, true)
        );
    }
}
