//! Creates, verifies, restores and exports backups of the database.
//!
//! [`create`] copies a database that is in use, and [`verify`] checks every row of the copy.
//! [`restore`] makes a data directory from a backup, and [`export`] prints its records.
//!
//! A backup is the whole database, as written by `VACUUM INTO`, plus a `backup` table whose only
//! row contains the [`BackupMetadata`] as JSON and a checksum. A live database never has this
//! table, because startup rejects it. If no copy can be made, for example on a full disk, the
//! metadata is appended as an extra page instead ([`prepare_in_place`]).
//!
//! Invariants:
//! - A node sends a backup only after the copy was verified: SQLite checked all pages, and every
//!   row has a correct checksum.
//! - A restored node never resumes as the instance that made the backup. It starts as a new one.

pub(crate) mod create;
pub(crate) mod export;
mod file_kind;
mod in_place;
pub(crate) mod restore;
mod stopped;
mod verify;

pub(crate) use create::{BackupSource, Backups};
pub use export::{ExportError, ExportSummary, ExportedNode, export};
pub use file_kind::FileKind;
pub use restore::{RestoreError, RestoreOptions, RestoreSummary, restore};

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use a3_types::BackupMetadata;
use rusqlite::{Connection, OptionalExtension, params};
use xxhash_rust::xxh3::xxh3_64;

use crate::database::connection::PAGE_BYTES;
use crate::database::schema::{CREATE_BACKUP_TABLE, has_backup_table};
use verify::InvalidBackup;

/// Marks the start of the metadata page at the end of an in-place backup. The checksum and the JSON
/// metadata follow it.
const METADATA_MAGIC: &[u8] = b"a3.store backup\n";

/// Adds the `backup` table, which holds the backup's metadata, to a copy of the database.
fn write_metadata(conn: &Connection, about: &BackupMetadata) -> rusqlite::Result<()> {
    // The metadata contains only strings and numbers, so serializing it cannot fail.
    let text = serde_json::to_string(about).unwrap_or_default();
    conn.execute(CREATE_BACKUP_TABLE, [])?;
    conn.execute(
        "INSERT INTO backup VALUES (?1, ?2)",
        params![text, xxh3_64(text.as_bytes()) as i64],
    )?;
    Ok(())
}

/// Encodes the metadata page that ends an in-place backup. The caller pads it to a full page.
fn encode_metadata_page(about: &BackupMetadata) -> Vec<u8> {
    let text = serde_json::to_vec(about).unwrap_or_default();
    [METADATA_MAGIC, &xxh3_64(&text).to_be_bytes(), &text].concat()
}

/// Returns the size of the database, excluding the metadata page that ends an in-place backup.
fn database_bytes(conn: &Connection) -> rusqlite::Result<u64> {
    let pages: u32 = conn.pragma_query_value(None, "page_count", |row| row.get(0))?;
    Ok(u64::from(pages) * PAGE_BYTES)
}

/// Returns the JSON text and checksum from the metadata page at `offset`, if there is such a page.
fn read_metadata_page(path: &Path, offset: u64) -> Option<(String, u64)> {
    let mut page = [0; PAGE_BYTES as usize];
    File::open(path).ok()?.read_exact_at(&mut page, offset).ok()?;

    let (checksum, text) = page.strip_prefix(METADATA_MAGIC)?.split_first_chunk()?;
    let text = String::from_utf8_lossy(text).trim_end_matches('\0').to_owned();
    Some((text, u64::from_be_bytes(*checksum)))
}

/// Reads and verifies a backup's metadata, which is in either the `backup` table or an extra page
/// at the end of the file.
fn read_metadata(conn: &Connection, path: &Path) -> Result<BackupMetadata, InvalidBackup> {
    let damaged = |reason: &str| InvalidBackup::Damaged(reason.to_owned());

    let (text, checksum) = if has_backup_table(conn)? {
        let row = conn.query_row("SELECT about, checksum FROM backup", [], |row| {
            Ok((row.get::<_, String>(0)?, row.get::<_, i64>(1)? as u64))
        });
        row.optional()?.ok_or_else(|| damaged("the backup metadata is missing"))?
    } else {
        let reason = "the file has no backup metadata (a copy of a3.db is not a backup, but \
                      a3 export --backup can read its keys)";
        read_metadata_page(path, database_bytes(conn)?).ok_or_else(|| damaged(reason))?
    };

    match serde_json::from_str(&text) {
        Ok(about) if xxh3_64(text.as_bytes()) == checksum => Ok(about),
        _ => Err(damaged("the backup metadata is damaged")),
    }
}
