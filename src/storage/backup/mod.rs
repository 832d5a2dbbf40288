//! Verified copies of the database: create, check, restore, export.
//!
//! [`create`] copies a database that is in use, and [`verify`] checks every row of the copy.
//! [`restore`] makes a data directory from a backup, and [`export`] prints its records.
//!
//! A backup is the whole database, as `VACUUM INTO` writes it, with one more table, `backup`. Its
//! only row has a description of the backup ([`BackupAbout`], as JSON) and a checksum. No live
//! database has this table, since its schema is compared word for word. If the disk has no space
//! for a copy, the description follows the last page instead ([`in_place`]).
//!
//! Invariants:
//! - A node sends a backup only after the copy was verified: SQLite checked all pages, and every
//!   row has a correct checksum.
//! - A backup is never a replica. A data directory made from one belongs to a new instance.

pub(crate) mod create;
pub(crate) mod export;
mod in_place;
pub(crate) mod restore;
mod stopped;
mod verify;

pub(crate) use create::{BackupSource, Backups};
pub use export::{ExportError, Exported, ExportedNode, export};
pub use restore::{RestoreError, RestoreOptions, Restored, restore};

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use a3_types::BackupAbout;
use rusqlite::{Connection, OptionalExtension, params};
use xxhash_rust::xxh3::xxh3_64;

use crate::database::connection::PAGE_BYTES;
use verify::InvalidBackup;

const CREATE: &str = "CREATE TABLE backup (about TEXT NOT NULL, checksum INTEGER NOT NULL) STRICT";

/// The first bytes of a description that is a page. Its checksum and its text follow.
const LAST_PAGE: &[u8] = b"a3.store backup\n";

/// Writes the description into a copy.
fn describe(conn: &Connection, about: &BackupAbout) -> rusqlite::Result<()> {
    // It has only strings and numbers, so serialization to memory cannot fail.
    let text = serde_json::to_string(about).unwrap_or_default();
    conn.execute(CREATE, [])?;
    conn.execute(
        "INSERT INTO backup VALUES (?1, ?2)",
        params![text, xxh3_64(text.as_bytes()) as i64],
    )?;
    Ok(())
}

/// Returns the description as the start of a page.
fn description_page(about: &BackupAbout) -> Vec<u8> {
    let text = serde_json::to_vec(about).unwrap_or_default();
    [LAST_PAGE, &xxh3_64(&text).to_be_bytes(), &text].concat()
}

/// Returns the length of a database, without a description that follows it.
fn database_bytes(conn: &Connection) -> rusqlite::Result<u64> {
    let pages: u32 = conn.pragma_query_value(None, "page_count", |row| row.get(0))?;
    Ok(u64::from(pages) * PAGE_BYTES)
}

/// Returns the text and the checksum of a description that is a page.
fn last_page(path: &Path, at: u64) -> Option<(String, u64)> {
    let mut page = [0; PAGE_BYTES as usize];
    File::open(path).ok()?.read_exact_at(&mut page, at).ok()?;
    let (checksum, text) = page.strip_prefix(LAST_PAGE)?.split_first_chunk()?;
    let text = String::from_utf8_lossy(text).trim_end_matches('\0').to_owned();
    Some((text, u64::from_be_bytes(*checksum)))
}

/// Returns the description in a file.
fn described(conn: &Connection, path: &Path) -> Result<BackupAbout, InvalidBackup> {
    let damaged = |what: &str| InvalidBackup::Damaged(what.to_owned());
    let table: Option<String> = conn
        .query_row("SELECT sql FROM sqlite_schema WHERE name = 'backup'", [], |row| row.get(0))
        .optional()?;
    let (text, checksum) = if table.as_deref() == Some(CREATE) {
        let row = conn.query_row("SELECT about, checksum FROM backup", [], |row| {
            Ok((row.get::<_, String>(0)?, row.get::<_, i64>(1)? as u64))
        });
        row.optional()?.ok_or_else(|| damaged("its description is missing"))?
    } else {
        let none = "it has no description of a backup (a copy of a3.db is not a backup, but a3 export --backup reads its keys)";
        last_page(path, database_bytes(conn)?).ok_or_else(|| damaged(none))?
    };
    let about = serde_json::from_str(&text).ok().filter(|_| xxh3_64(text.as_bytes()) == checksum);
    about.ok_or_else(|| damaged("its description is damaged"))
}
