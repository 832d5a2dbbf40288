//! Exports a backup as JSON lines without needing a cluster, either as a last resort for recovering
//! data or to import it elsewhere. The format is that of `GET /export` and `POST /import`.
//!
//! Each line is one object:
//! - `key`, or `key_base64` if the key is not UTF-8 or much longer as JSON
//! - `version`, as in ETags, and `written`, a timestamp of 16 hexadecimal digits
//! - `value` (or `value_base64`), `content_type` and `expires_at_ms`; a tombstone has
//!   `"deleted":true` instead
//!
//! The last line is `{"end":{...}}`. Without it, the export is incomplete.
//!
//! Invariants:
//! - The backup is not changed, and no file is created beside it.
//! - Each record is verified before it is printed. A damaged record aborts the export of a backup,
//!   but is skipped in a [`stopped`] database. Either way, the `end` line is omitted.
//! - Hints are exported after the records, because a hint may be the only backed-up copy of an
//!   acknowledged write. A key can therefore appear on several lines, and the highest version wins.
//!
//! Caveat: a value that a register has accepted is not exported until it is written as a record.

use std::fmt;
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use a3_types::{BackupMetadata, BackupRows, Content, Key, NodeNum, Record, TokenSeed, text};
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use rusqlite::{Connection, OpenFlags};
use serde::Serialize;

use super::read_metadata;
use super::stopped::{self, StoppedDatabase};
use super::verify::{self, InvalidBackup};
use crate::database::batch_error::indicates_damage_or_bad_schema;
use crate::database::migrations::MigrationError;
use crate::database::schema::SCHEMA_VERSION;
use crate::startup::page_check;

/// Why an export stopped.
#[derive(Debug, thiserror::Error)]
pub enum ExportError {
    /// The file is not a valid backup.
    #[error("{}: not a valid backup: {reason}", path.display())]
    Unsound { path: PathBuf, reason: String },
    #[error("{} cannot be read: {source}", path.display())]
    Io { path: PathBuf, source: io::Error },
    /// SQLite failed for a reason other than damage, so the backup may be intact.
    #[error("{} cannot be read: {reason}", path.display())]
    Sqlite { path: PathBuf, reason: String },
    #[error(
        "{} is damaged ({reason}); only its readable records were exported ({records} in total)",
        path.display()
    )]
    Partial { path: PathBuf, reason: String, records: u64 },
    /// Writing to the output failed.
    #[error("{0}")]
    Out(io::Error),
}

impl ExportError {
    fn invalid(file: &Path, reason: impl Into<String>) -> Self {
        Self::Unsound { path: file.to_owned(), reason: reason.into() }
    }

    fn sqlite(file: &Path, error: &rusqlite::Error) -> Self {
        if indicates_damage_or_bad_schema(error) {
            Self::invalid(file, error.to_string())
        } else {
            Self::Sqlite { path: file.to_owned(), reason: error.to_string() }
        }
    }

    fn from_abort(file: &Path, abort: ExportAbort) -> Self {
        match abort {
            ExportAbort::InvalidBackup(InvalidBackup::Damaged(reason)) => {
                Self::invalid(file, reason)
            }
            ExportAbort::InvalidBackup(InvalidBackup::Sqlite(error)) => Self::sqlite(file, &error),
            ExportAbort::OutputFailed(error) => Self::Out(error),
        }
    }
}

/// The result of a complete export.
#[derive(Debug)]
pub struct ExportSummary {
    pub rows: BackupRows,
    pub node: ExportedNode,
}

/// The node that a backup came from. It is unknown when exporting a plain database file.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct ExportedNode(Option<NodeNum>);

impl fmt::Display for ExportedNode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            Some(node) => node.fmt(f),
            None => f.write_str("the database"),
        }
    }
}

#[derive(Serialize)]
struct BackupLine<'a> {
    #[serde(skip_serializing_if = "Option::is_none")]
    key: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    key_base64: Option<String>,
    version: String,
    written: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    value: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    value_base64: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    content_type: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    expires_at_ms: Option<u64>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    deleted: bool,
}

#[derive(Serialize)]
struct BackupEndLine<'a> {
    end: Totals<'a>,
}

#[derive(Serialize)]
struct Totals<'a> {
    records: u64,
    tombstones: u64,
    /// The number of exported hints, which are not included in `records`.
    hints: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    backup: Option<&'a BackupMetadata>,
}

enum ExportAbort {
    InvalidBackup(InvalidBackup),
    OutputFailed(io::Error),
}

impl From<InvalidBackup> for ExportAbort {
    fn from(error: InvalidBackup) -> Self {
        ExportAbort::InvalidBackup(error)
    }
}

/// Prints every record and then every hint from a backup, or from a database that is not in use.
///
/// # Errors
/// See [`ExportError`]. Any lines already printed are valid, but the export is incomplete.
pub fn export(file: &Path, out: &mut dyn Write) -> Result<ExportSummary, ExportError> {
    if stopped::is_database(file) {
        return Ok(ExportSummary { rows: export_database(file, out)?, node: ExportedNode(None) });
    }

    let BackupMetadata { rows, node, .. } = export_backup(file, out)?;
    Ok(ExportSummary { rows, node: ExportedNode(Some(node)) })
}

fn export_database(file: &Path, out: &mut dyn Write) -> Result<BackupRows, ExportError> {
    let mut database = StoppedDatabase::open(file)
        .map_err(|source| ExportError::Io { path: file.to_owned(), source })?;
    let rows = print_database(&mut database, out).map_err(ExportError::Out)?;

    match database.damage {
        None => Ok(rows),
        Some(reason) => {
            Err(ExportError::Partial { path: file.to_owned(), reason, records: rows.records })
        }
    }
}

/// Prints all intact rows. The end line is omitted if any damage was found.
fn print_database(database: &mut StoppedDatabase, out: &mut dyn Write) -> io::Result<BackupRows> {
    let mut records = 0;
    let mut tombstones = 0;
    database.for_each_record(&mut |key, record| {
        records += 1;
        tombstones += u64::from(record.is_tombstone());
        print(out, &backup_line(key, record))
    })?;

    let mut hints = 0;
    database.for_each_hint(&mut |key, record| {
        hints += 1;
        print(out, &backup_line(key, record))
    })?;

    if database.damage.is_none() {
        print(out, &BackupEndLine { end: Totals { records, tombstones, hints, backup: None } })?;
    }
    out.flush()?;
    Ok(BackupRows { records, hints, registers: 0 })
}

fn export_backup(file: &Path, out: &mut dyn Write) -> Result<BackupMetadata, ExportError> {
    let (conn, about) = open_backup(file)?;
    let seed = TokenSeed::for_cluster(about.cluster);
    let export_error = |abort| ExportError::from_abort(file, abort);

    let mut tombstones = 0;
    let print_record = |key: &Key, record: Record| {
        tombstones += u64::from(record.is_tombstone());
        print(out, &backup_line(key, &record)).map_err(ExportAbort::OutputFailed)
    };
    let records = verify::for_each_record(&conn, seed, print_record).map_err(export_error)?;

    let print_hint = |key: &Key, record: Record| {
        print(out, &backup_line(key, &record)).map_err(ExportAbort::OutputFailed)
    };
    let hints = verify::for_each_hint(&conn, seed, print_hint).map_err(export_error)?;

    if records != about.rows.records || hints != about.rows.hints {
        let reason = format!(
            "the backup should have {} records and {} hints, but has {records} records and \
             {hints} hints",
            about.rows.records, about.rows.hints
        );
        return Err(ExportError::invalid(file, reason));
    }

    let end = BackupEndLine { end: Totals { records, tombstones, hints, backup: Some(&about) } };
    print(out, &end).and_then(|()| out.flush()).map_err(ExportError::Out)?;
    Ok(about)
}

/// Opens a backup read-only, and checks its SQLite header, its metadata and its pages.
fn open_backup(file: &Path) -> Result<(Connection, BackupMetadata), ExportError> {
    let io_error = |source| ExportError::Io { path: file.to_owned(), source };
    let sqlite_error = |error| ExportError::sqlite(file, &error);
    if let Some(reason) = page_check::check_header(file).map_err(io_error)? {
        return Err(ExportError::invalid(file, reason));
    }

    let flags = OpenFlags::SQLITE_OPEN_READ_ONLY | OpenFlags::SQLITE_OPEN_NO_MUTEX;
    let conn = Connection::open_with_flags(file, flags).map_err(sqlite_error)?;
    conn.pragma_update(None, "trusted_schema", false).map_err(sqlite_error)?;

    let about =
        read_metadata(&conn, file).map_err(|error| ExportError::from_abort(file, error.into()))?;
    if about.schema > SCHEMA_VERSION {
        let newer = MigrationError::NewerSchema { found: about.schema };
        return Err(ExportError::invalid(file, newer.to_string()));
    }

    if let Some(reason) = page_check::check_integrity(&conn).map_err(sqlite_error)? {
        return Err(ExportError::invalid(file, reason));
    }
    Ok((conn, about))
}

fn print(out: &mut dyn Write, line: &impl Serialize) -> io::Result<()> {
    serde_json::to_writer(&mut *out, line)?;
    out.write_all(b"\n")
}

/// Returns the values for a pair of fields such as `key` and `key_base64`. Exactly one is set.
fn text_or_base64(bytes: &[u8]) -> (Option<&str>, Option<String>) {
    match text::as_text_if_compact(bytes, text::json_escaped_len) {
        Some(text) => (Some(text), None),
        None => (None, Some(BASE64_STANDARD.encode(bytes))),
    }
}

fn backup_line<'a>(key: &'a Key, record: &'a Record) -> BackupLine<'a> {
    let (key_text, key_base64) = text_or_base64(key.as_bytes());
    let without_value = BackupLine {
        key: key_text,
        key_base64,
        version: record.version.to_string(),
        written: format!("{:016x}", record.written.0),
        value: None,
        value_base64: None,
        content_type: None,
        expires_at_ms: record.expires_at_ms(),
        deleted: record.is_tombstone(),
    };

    match &record.content {
        Content::Tombstone => without_value,
        Content::Value { bytes, content_type, .. } => {
            let (value, value_base64) = text_or_base64(bytes);
            let content_type =
                content_type.as_ref().and_then(|t| std::str::from_utf8(t.bytes()).ok());
            BackupLine { value, value_base64, content_type, ..without_value }
        }
    }
}

#[cfg(test)]
mod tests {
    use a3_types::{Hlc, Version, WriterId};

    use super::*;

    #[test]
    fn exported_lines_fit_the_import_limit() {
        let key = Key::new(vec![1; 1024]).unwrap();
        let mut contents = vec![
            vec![1; 512 * 1024],
            vec![b'\n'; 1024 * 1024],
            vec![0xff; 1024 * 1024],
            b"short\n".to_vec(),
        ];
        contents.push([&[b'x'; 900_000][..], &[1; 100_000]].concat());

        for value in contents {
            let bytes = value.len();
            let version = Version::plain(Hlc(5), WriterId(1));
            let record = Record::new(&key, version, version.hlc, Content::value(value.clone()));
            let mut out = Vec::new();
            print(&mut out, &backup_line(&key, &record)).unwrap();

            // `POST /import` allows the value's base64 length plus 16 KiB.
            assert!(out.len() <= bytes.div_ceil(3) * 4 + 16 * 1024, "{} for {bytes}", out.len());

            let parsed: serde_json::Value = serde_json::from_slice(&out).unwrap();
            let decoded = match (parsed["value"].as_str(), parsed["value_base64"].as_str()) {
                (Some(text), None) => text.as_bytes().to_vec(),
                (None, Some(encoded)) => BASE64_STANDARD.decode(encoded).unwrap(),
                both => panic!("{both:?}"),
            };
            assert!(decoded == value);
        }
    }
}
