//! Exports a backup as lines of JSON, without a cluster: for reading it if nothing else
//! is left, or for importing it elsewhere. The lines are those of `GET /export`, and
//! `POST /import` accepts them.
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
//! - Each record is verified before it is printed. A damaged one stops the export,
//!   which then has no `end`. The export of a [`stopped`] database first prints all intact rows.
//! - Hints are exported, too, after the records. An acknowledged write that this node stored for
//!   another one may be in no other backup. So a key may have several lines; the one with the
//!   greatest version counts.
//!
//! Caveat: values that registers accepted, but that were not written yet, are not exported.

use std::fmt;
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use a3_types::{BackupAbout, BackupRows, Content, Key, NodeNum, Record, TokenSeed, text};
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use rusqlite::{Connection, OpenFlags};
use serde::Serialize;

use super::described;
use super::stopped::{self, StoppedDatabase};
use super::verify::{self, InvalidBackup};
use crate::database::batch_error::is_unsound;
use crate::database::migrations::KNOWN;
use crate::startup::page_check;

/// Why an export stopped.
#[derive(Debug, thiserror::Error)]
pub enum ExportError {
    #[error("{}: this is not a valid backup: {reason}", path.display())]
    Unsound { path: PathBuf, reason: String },
    #[error("{} cannot be read: {source}", path.display())]
    Io { path: PathBuf, source: io::Error },
    /// The backup may be intact.
    #[error("{} cannot be read: {reason}", path.display())]
    Sqlite { path: PathBuf, reason: String },
    #[error("{} is damaged ({reason}); only its readable records were exported: {records}", path.display())]
    Partial { path: PathBuf, reason: String, records: u64 },
    /// The lines could not be written.
    #[error("{0}")]
    Out(io::Error),
}

/// The result of a complete export.
#[derive(Debug)]
pub struct Exported {
    pub rows: BackupRows,
    pub node: ExportedNode,
}

/// The node of a backup. A database does not name its node.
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
    /// The number of lines that are hints. `records` does not include them.
    hints: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    backup: Option<&'a BackupAbout>,
}

enum ExportAbort {
    Wrong(InvalidBackup),
    Out(io::Error),
}

impl From<InvalidBackup> for ExportAbort {
    fn from(wrong: InvalidBackup) -> Self {
        ExportAbort::Wrong(wrong)
    }
}

/// Prints every record of a backup or of a database that no node uses, and then every hint.
///
/// # Errors
/// See [`ExportError`]. The lines printed by then are correct, but not complete.
pub fn export(file: &Path, out: &mut dyn Write) -> Result<Exported, ExportError> {
    if stopped::is_database(file) {
        return Ok(Exported { rows: export_database(file, out)?, node: ExportedNode(None) });
    }
    let BackupAbout { rows, node, .. } = export_backup(file, out)?;
    Ok(Exported { rows, node: ExportedNode(Some(node)) })
}

fn export_database(file: &Path, out: &mut dyn Write) -> Result<BackupRows, ExportError> {
    let mut database = StoppedDatabase::open(file)
        .map_err(|source| ExportError::Io { path: file.to_owned(), source })?;
    let (mut records, mut tombstones, mut hints) = (0, 0, 0);
    let mut print_all = || {
        database.each_record(&mut |key, record| {
            records += 1;
            tombstones += u64::from(record.is_tombstone());
            print(out, &line(key, record))
        })?;
        database.each_hint(&mut |key, record| {
            hints += 1;
            print(out, &line(key, record))
        })?;
        if database.damage.is_none() {
            print(
                out,
                &BackupEndLine { end: Totals { records, tombstones, hints, backup: None } },
            )?;
        }
        out.flush()
    };
    print_all().map_err(ExportError::Out)?;
    match database.damage {
        Some(reason) => Err(ExportError::Partial { path: file.to_owned(), reason, records }),
        None => Ok(BackupRows { records, hints, registers: 0 }),
    }
}

fn export_backup(file: &Path, out: &mut dyn Write) -> Result<BackupAbout, ExportError> {
    let unsound = |reason: String| ExportError::Unsound { path: file.to_owned(), reason };
    let sqlite = |error: rusqlite::Error| match error.to_string() {
        reason if is_unsound(&error) => unsound(reason),
        reason => ExportError::Sqlite { path: file.to_owned(), reason },
    };
    let export_error = |abort| match abort {
        ExportAbort::Wrong(InvalidBackup::Damaged(what)) => unsound(what),
        ExportAbort::Wrong(InvalidBackup::Sqlite(error)) => sqlite(error),
        ExportAbort::Out(error) => ExportError::Out(error),
    };
    let failed = |source| ExportError::Io { path: file.to_owned(), source };
    if let Some(what) = page_check::header(file).map_err(failed)? {
        return Err(unsound(what.to_owned()));
    }
    let flags = OpenFlags::SQLITE_OPEN_READ_ONLY | OpenFlags::SQLITE_OPEN_NO_MUTEX;
    let conn = Connection::open_with_flags(file, flags).map_err(sqlite)?;
    conn.pragma_update(None, "trusted_schema", false).map_err(sqlite)?;
    let about = described(&conn, file).map_err(|wrong| export_error(ExportAbort::Wrong(wrong)))?;
    if about.schema > KNOWN {
        return Err(unsound(format!(
            "it has schema {}, but this program supports schemas up to {KNOWN}",
            about.schema
        )));
    }
    if let Some(what) = page_check::walk_pages(&conn).map_err(sqlite)? {
        return Err(unsound(what));
    }
    let seed = TokenSeed::of(about.cluster);
    let mut tombstones = 0;
    let visit = |key: &Key, record: Record| {
        tombstones += u64::from(record.is_tombstone());
        print(out, &line(key, &record)).map_err(ExportAbort::Out)
    };
    let records = verify::each_record(&conn, seed, visit).map_err(export_error)?;
    let visit =
        |key: &Key, record: Record| print(out, &line(key, &record)).map_err(ExportAbort::Out);
    let hints = verify::each_hint(&conn, seed, visit).map_err(export_error)?;
    let expected = (about.rows.records, about.rows.hints);
    if (records, hints) != expected {
        let (record_count, hint_count) = expected;
        return Err(unsound(format!(
            "it should have {record_count} records and {hint_count} hints, but has {records} and {hints}"
        )));
    }
    let end = BackupEndLine { end: Totals { records, tombstones, hints, backup: Some(&about) } };
    print(out, &end).and_then(|()| out.flush()).map_err(ExportError::Out)?;
    Ok(about)
}

fn print(out: &mut dyn Write, line: &impl Serialize) -> io::Result<()> {
    serde_json::to_writer(&mut *out, line)?;
    out.write_all(b"\n")
}

/// Bytes as text, or as base64.
type Either<'a> = (Option<&'a str>, Option<String>);

fn text_of(bytes: &[u8]) -> Either<'_> {
    match text::as_text(bytes, text::json_cost) {
        Some(text) => (Some(text), None),
        None => (None, Some(BASE64_STANDARD.encode(bytes))),
    }
}

fn line<'a>(key: &'a Key, record: &'a Record) -> BackupLine<'a> {
    let (name, key_base64) = text_of(key.as_bytes());
    let (version, written) = (record.version.to_string(), format!("{:016x}", record.written.0));
    let bare = BackupLine {
        key: name,
        key_base64,
        version,
        written,
        value: None,
        value_base64: None,
        content_type: None,
        expires_at_ms: record.expires_at_ms(),
        deleted: record.is_tombstone(),
    };
    match &record.content {
        Content::Tombstone => bare,
        Content::Value { bytes, content_type, .. } => {
            let (value, value_base64) = text_of(bytes);
            let content_type =
                content_type.as_ref().and_then(|t| std::str::from_utf8(t.bytes()).ok());
            BackupLine { value, value_base64, content_type, ..bare }
        }
    }
}

#[cfg(test)]
mod tests {
    use a3_types::{Hlc, Version, Writer};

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
            let version = Version::plain(Hlc(5), Writer(1));
            let record = Record::seal(&key, version, version.hlc, Content::value(value.clone()));
            let mut out = Vec::new();
            print(&mut out, &line(&key, &record)).unwrap();
            // The limit of `POST /import`: the length in base64, and 16 KiB.
            assert!(out.len() <= bytes.div_ceil(3) * 4 + 16 * 1024, "{} for {bytes}", out.len());
            let parsed: serde_json::Value = serde_json::from_slice(&out).unwrap();
            let back = match (parsed["value"].as_str(), parsed["value_base64"].as_str()) {
                (Some(text), None) => text.as_bytes().to_vec(),
                (None, Some(encoded)) => BASE64_STANDARD.decode(encoded).unwrap(),
                both => panic!("{both:?}"),
            };
            assert!(back == value);
        }
    }
}
