//! Checks a database before it is trusted.
//!
//! SQLite has no page checksums, so a flipped bit in the header or schema causes a misleading error
//! or none at all. Startup therefore compares the header's constant fields and the schema with what
//! this release writes, and verifies the checksums of the singleton values. If the file is small
//! enough, SQLite also checks all pages (`integrity_check`).
//!
//! `quick_check` would be three times faster, but it misses rows that are out of order, which one
//! flipped bit in a key can cause.
//!
//! Caveats:
//! - Rows are verified whenever they are read, and not here. A row with a damaged *key* is found
//!   here only if it is out of order; for the others, see `tables::slot_walk`.
//! - The log is replayed up to its first invalid frame, just as after a power failure.

use std::fs::File;
use std::io::{self, Read as _};
use std::path::Path;

use rusqlite::{Connection, ErrorCode};
use rustix::io::Errno;

use crate::database::batch_error::{indicates_damage, indicates_damage_or_bad_schema};
use crate::database::connection::{MMAP_BYTES, PAGE_BYTES};
use crate::database::schema;
use crate::key_list::rebuild::has_intact_pages;
use crate::status::StoreStatus;
use crate::tables::floors::FloorTable;
use crate::tables::{singletons, tokens};

/// Files up to this size are quick to check, so they are checked at every startup.
const STARTUP_CHECK_BYTES_MAX: u64 = 64 * 1024 * 1024;
/// Files up to this size are checked at startup after a crash, which takes a few seconds at most.
/// Larger ones are checked in the background.
const POST_CRASH_CHECK_BYTES_MAX: u64 = 256 * 1024 * 1024;

/// The header fields that are the same in all of our databases, as offsets and expected bytes.
const CONSTANT_HEADER_FIELDS: [(usize, &[u8]); 5] = [
    (0, b"SQLite format 3\0"),
    // The page size is 4,096 bytes, and no page has reserved space. SQLite's file format requires
    // the payload fractions to be 64, 32 and 32.
    (16, &[0x10, 0]),
    (20, &[0, 64, 32, 32]),
    // There is no auto-vacuum and no application ID, and the reserved bytes are zero.
    (52, &[0; 4]),
    (64, &[0; 28]),
];

/// The schema format (4) and text encoding (UTF-8), which are zero until the first checkpoint.
const DEFERRED_HEADER_FIELDS: [(usize, &[u8]); 2] = [(44, &[0, 0, 0, 4]), (56, &[0, 0, 0, 1])];

/// Checks the file's header, and describes the problem if there is one. An empty file is valid.
///
/// # Errors
/// Fails if the file cannot be read.
pub(crate) fn check_header(path: &Path) -> io::Result<Option<&'static str>> {
    let mut bytes = Vec::with_capacity(100);
    File::open(path)?.take(100).read_to_end(&mut bytes)?;
    if bytes.is_empty() {
        return Ok(None);
    }

    let field = |offset: usize, len: usize| bytes.get(offset..offset + len);
    let versions_match = field(18, 2).is_some_and(|found| found.iter().all(|v| matches!(v, 1 | 2)));
    let constants_match = CONSTANT_HEADER_FIELDS
        .iter()
        .all(|&(offset, expected)| field(offset, expected.len()) == Some(expected));
    let deferred_match = DEFERRED_HEADER_FIELDS.iter().all(|&(offset, expected)| {
        field(offset, expected.len())
            .is_some_and(|found| found == expected || found.iter().all(|byte| *byte == 0))
    });

    let is_valid = versions_match && constants_match && deferred_match;
    Ok((!is_valid).then_some("its header is invalid"))
}

/// Whether the memory-mapped part of the file can be read without an I/O error. For a large file
/// after a clean shutdown, only the first page is tested, because the previous run would have
/// crashed if it had touched an unreadable page.
///
/// # Errors
/// Fails if the file cannot be read for any reason other than a bad page.
pub(super) fn is_readable(path: &Path, bytes: u64, after_crash: bool) -> io::Result<bool> {
    let limit = if after_crash || bytes <= STARTUP_CHECK_BYTES_MAX {
        MMAP_BYTES.into()
    } else {
        PAGE_BYTES
    };
    match io::copy(&mut File::open(path)?.take(limit), &mut io::sink()) {
        Err(error) if Errno::from_io_error(&error) == Some(Errno::IO) => Ok(false),
        read => read.map(|_| true),
    }
}

/// Whether the file is small enough to check all of its pages at startup.
pub(super) fn is_checked_at_startup(bytes: u64, after_crash: bool) -> bool {
    bytes <= if after_crash { POST_CRASH_CHECK_BYTES_MAX } else { STARTUP_CHECK_BYTES_MAX }
}

/// Checks an open, migrated database, and describes the first problem found. With `check_pages`,
/// this may take seconds.
///
/// # Errors
/// Fails if the database cannot be read for any reason other than damage.
pub(crate) fn check_contents(
    conn: &Connection,
    check_pages: bool,
) -> rusqlite::Result<Option<String>> {
    match find_damage(conn, check_pages) {
        Err(error) if indicates_damage_or_bad_schema(&error) => Ok(Some(error.to_string())),
        other => other,
    }
}

fn find_damage(conn: &Connection, check_pages: bool) -> rusqlite::Result<Option<String>> {
    if !schema::is_intact(conn)? {
        return Ok(Some("its schema differs from the one that this release creates".into()));
    }

    let errors = [
        singletons::load_topology(conn).map(drop).err(),
        singletons::load_proposal(conn).map(drop).err(),
        singletons::load_vote(conn).map(drop).err(),
        singletons::clock_reservation(conn).map(drop).err(),
        singletons::load_disk_mark(conn).map(drop).err(),
        tokens::load(conn).map(drop).err(),
        FloorTable::load(conn).map(drop).err(),
        singletons::check_entry_names(conn).err(),
    ];
    if let Some(error) = errors.into_iter().flatten().next() {
        return Ok(Some(error.to_string()));
    }

    if check_pages {
        return check_integrity(conn);
    }
    Ok(None)
}

/// Runs SQLite's integrity check, and returns the first problem that it finds.
///
/// # Errors
/// Fails if the pages cannot be read.
pub(crate) fn check_integrity(conn: &Connection) -> rusqlite::Result<Option<String>> {
    // `quick_check` would miss out-of-order rows in a `WITHOUT ROWID` table.
    match run_check(conn, "integrity_check(1)") {
        Err(error) if is_unsupported_sql(&error) => check_own_tables(conn),
        result => result,
    }
}

/// Checks our tables one by one. This is for a database in which a user's table or index needs a
/// function that our build of SQLite lacks, such as `json_extract`.
fn check_own_tables(conn: &Connection) -> rusqlite::Result<Option<String>> {
    for table in schema::own_tables(conn)? {
        let damage = match run_check(conn, &format!("integrity_check({table})")) {
            // The quick check does not evaluate the expressions of indexes.
            Err(error) if is_unsupported_sql(&error) => {
                run_check(conn, &format!("quick_check({table})"))?
            }
            result => result?,
        };
        if damage.is_some() {
            return Ok(damage);
        }
    }

    // This also checks the list of free pages.
    run_check(conn, "integrity_check(sqlite_schema)")
}

fn run_check(conn: &Connection, pragma: &str) -> rusqlite::Result<Option<String>> {
    let found: String = conn.query_row(&format!("PRAGMA {pragma}"), [], |row| row.get(0))?;
    Ok((found != "ok").then(|| found.replace('\n', " ")))
}

/// Whether SQLite returned `SQLITE_ERROR`, as it does for an unknown function or collation.
fn is_unsupported_sql(error: &rusqlite::Error) -> bool {
    matches!(error, rusqlite::Error::SqlInputError { .. })
        || error.sqlite_error_code() == Some(ErrorCode::Unknown)
}

/// Checks the pages of a database that was too large to check at startup. Runs on a background
/// thread, and stops the store if the database is damaged and can be rebuilt from other members.
/// Interrupting the connection cancels the check.
///
/// Caveat: the check holds one snapshot throughout, so the log may outgrow its limit meanwhile.
pub(crate) fn run(conn: &Connection, status: &StoreStatus) {
    let started_at = tokio::time::Instant::now();
    match check_integrity(conn) {
        Ok(None) => {
            tracing::info!(took = ?started_at.elapsed(), "checked all pages of the database")
        }
        // The scrub reads all records, and so finds any damage that this has not got to.
        Ok(Some(_)) if !has_intact_pages(conn) => status.metrics.report_damaged_key_list(),
        Ok(Some(damage)) => status.stop_for_damage(&damage),
        Err(error) if indicates_damage(&error) => status.stop_for_damage(&error.to_string()),
        Err(error) if error.sqlite_error_code() == Some(ErrorCode::OperationInterrupted) => {}
        Err(error) => tracing::warn!(%error, "cannot check the pages of the database"),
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
        assert_eq!(check_contents(&engine.conn, true), Ok(None));
        assert_eq!(check_header(&path).unwrap(), None, "as a crash leaves it");
        drop(engine);
        assert_eq!(check_header(&path).unwrap(), None);

        let clean = std::fs::read(&path).unwrap();
        for at in (0..24).chain(44..48).chain(52..60).chain(64..92) {
            let mut bytes = clean.clone();
            bytes[at] ^= 0x40;
            std::fs::write(&path, bytes).unwrap();
            assert!(check_header(&path).unwrap().is_some(), "byte {at}");
        }

        std::fs::write(&path, &clean[..50]).unwrap();
        assert!(check_header(&path).unwrap().is_some());
    }

    #[test]
    fn changed_schema_is_detected() {
        let dir = tempfile::tempdir().unwrap();
        let engine =
            Engine::open(&dir.path().join("a3.db"), NodeNum(1), SyncMode::Full, 1).unwrap();
        engine.conn.execute_batch("ALTER TABLE hints RENAME COLUMN counted TO xounted").unwrap();
        assert!(check_contents(&engine.conn, false).unwrap().is_some());
    }

    #[test]
    fn misordered_rows_are_damage_in_a_replaceable_database() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a3.db");
        let engine = Engine::open(&path, NodeNum(1), SyncMode::Full, 1).unwrap();
        let row = |key: &str| {
            format!(
                "INSERT INTO records VALUES \
                 (1, CAST('{key}' AS BLOB), 1, 1, 0, NULL, NULL, 7, NULL, NULL, NULL, NULL);"
            )
        };
        engine.conn.execute_batch(&["key-a", "key-b", "key-c"].map(row).concat()).unwrap();
        drop(engine);

        let run_check = |replaceable| {
            let status =
                StoreStatus::new(std::sync::Arc::new(crate::tests::system::SystemClock), 0);
            status.set_has_other_replicas(replaceable);
            run(&Connection::open(&path).unwrap(), &status);
            status.damage()
        };
        assert_eq!(run_check(true), None);

        let mut bytes = std::fs::read(&path).unwrap();
        let at = bytes.windows(5).position(|window| window == b"key-b").unwrap();
        bytes[at + 4] = b'x';
        std::fs::write(&path, bytes).unwrap();

        assert!(run_check(true).unwrap().contains("order"));
        assert_eq!(run_check(false), None, "no other node has the records");
    }

    #[test]
    fn larger_files_are_checked_only_after_a_crash() {
        assert!(is_checked_at_startup(STARTUP_CHECK_BYTES_MAX, false));
        assert!(!is_checked_at_startup(STARTUP_CHECK_BYTES_MAX + 1, false));

        assert!(is_checked_at_startup(POST_CRASH_CHECK_BYTES_MAX, true));
        assert!(!is_checked_at_startup(POST_CRASH_CHECK_BYTES_MAX + 1, true));
    }
}
