//! Tells a node's backup from an export, so that a command can name the one that loads the file.

use std::fs::File;
use std::io::{self, Read as _};
use std::path::Path;

/// The beginnings of an export as JSON lines, of an empty one, and of one as CSV.
const EXPORT_STARTS: [&[u8]; 3] = [b"{\"key", b"{\"end\"", b"key,"];
const DATABASE_START: &[u8] = b"SQLite format 3\0";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum FileKind {
    Export,
    /// A node's backup, or its database.
    Database,
    Other,
}

impl FileKind {
    /// Judges a file by its first bytes.
    ///
    /// # Errors
    /// Fails if the file cannot be read.
    pub fn of(path: &Path) -> io::Result<Self> {
        let mut start = Vec::new();
        File::open(path)?.take(DATABASE_START.len() as u64).read_to_end(&mut start)?;

        if start == DATABASE_START {
            Ok(Self::Database)
        } else if EXPORT_STARTS.iter().any(|export| start.starts_with(export)) {
            Ok(Self::Export)
        } else {
            Ok(Self::Other)
        }
    }
}
