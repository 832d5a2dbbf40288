//! Tells a write-ahead log that was merged into its database from one that was lost.
//!
//! If a tool such as `sqlite3` opens the database after a crash, it merges the log and deletes it,
//! which looks just like `rm a3.db-wal`. The node therefore keeps a hard link to its log, whose
//! pages can still be compared with the database. The link is never replayed, because that would
//! corrupt a database that has changed since.
//!
//! The format is described at <https://sqlite.org/fileformat2.html#walformat>.
//!
//! The link also exposes older files that were copied next to a newer log, since a clean shutdown
//! leaves no link.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Read as _};
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use xxhash_rust::xxh3::xxh3_128;

use super::{DataDir, WAL_LINK_FILE};
use crate::database::connection::PAGE_BYTES;
use crate::database::files::sync_directory;

const NEW_WAL_LINK_FILE: &str = "a3.db-wal.link.new";
/// The first field of a log, apart from its lowest bit, which gives the byte order of checksums.
const LOG_MAGIC: u32 = 0x377f_0682;
const LOG_HEADER_BYTES: usize = 32;
const FRAME_HEADER_BYTES: usize = 24;

impl DataDir {
    /// Links the open database's log, if the file system supports that.
    pub(super) fn create_log_link(&self) -> io::Result<()> {
        match fs::hard_link(self.wal_path(), self.active_dir().join(WAL_LINK_FILE)) {
            Ok(()) => sync_directory(&self.path),
            Err(error) => {
                tracing::info!(
                    %error,
                    "cannot create a hard link to the write-ahead log; after a crash, open the \
                     database only with sqlite3 -readonly"
                );
                Ok(())
            }
        }
    }

    /// Points the link at a log that was replaced with its copy. If this start fails, the link must
    /// still show what `sqlite3` adds and merges later. A link to any other log is left alone.
    pub(in crate::startup) fn renew_log_link(&self) -> io::Result<()> {
        let dir = self.active_dir();
        let header = read_header(&self.wal_path());
        if header.is_none() || header != read_header(&dir.join(WAL_LINK_FILE)) {
            return Ok(());
        }

        self.remove(NEW_WAL_LINK_FILE)?;
        fs::hard_link(self.wal_path(), dir.join(NEW_WAL_LINK_FILE))?;
        fs::rename(dir.join(NEW_WAL_LINK_FILE), dir.join(WAL_LINK_FILE))?;
        // If the log was rewritten in place, both names were the same file, and both still exist.
        self.remove(NEW_WAL_LINK_FILE)
    }
}

/// Returns a log's header, or `None` if it is unreadable or invalid. The header contains a random
/// salt, so it identifies a log even after the directory has been copied.
pub(super) fn read_header(log: &Path) -> Option<[u8; LOG_HEADER_BYTES]> {
    try_read_header(log).ok()?
}

/// Returns `None` if the log is missing, or so damaged that SQLite would ignore it.
///
/// # Errors
/// Fails if the log cannot be read, which does not mean that it is lost.
pub(super) fn try_read_header(log: &Path) -> io::Result<Option<[u8; LOG_HEADER_BYTES]>> {
    let mut header = [0; LOG_HEADER_BYTES];
    match File::open(log).and_then(|mut file| file.read_exact(&mut header)) {
        Err(e) if matches!(e.kind(), ErrorKind::NotFound | ErrorKind::UnexpectedEof) => {
            return Ok(None);
        }
        result => result?,
    }

    let [magic, .., first_sum, second_sum] = header_fields::<8>(&header);
    let is_valid =
        magic & !1 == LOG_MAGIC && Checksum::of_header(&header).sums == [first_sum, second_sum];
    Ok(is_valid.then_some(header))
}

/// Whether the database file durably contains every commit in `log`. A log without commits proves
/// nothing, because it may have been truncated.
///
/// # Errors
/// Fails if a file cannot be read, or the database is too short.
pub(super) fn is_merged(log: &Path, database: &Path) -> io::Result<bool> {
    let mut pages = committed_pages(File::open(log)?)?;
    let database = File::open(database)?;

    // Page 1 holds only the file header and the root of the schema, so it changes if someone adds a
    // view after the merge. Compare it only if there is no better evidence.
    if pages.len() > 1 {
        pages.remove(&1);
    }

    let mut page = [0; PAGE_BYTES as usize];
    for (number, hash) in &pages {
        database.read_exact_at(&mut page, u64::from(number - 1) * PAGE_BYTES)?;
        if xxh3_128(&page) != *hash {
            return Ok(false);
        }
    }

    // Whoever merged the log may not have synced the result.
    database.sync_all()?;
    Ok(!pages.is_empty())
}

/// Returns the hash of each page's last committed version, by page number. As in SQLite's own
/// recovery, the log ends at its first invalid frame.
fn committed_pages(mut log: File) -> io::Result<BTreeMap<u32, u128>> {
    let mut header = [0; LOG_HEADER_BYTES];
    log.read_exact(&mut header)?;
    let [_magic, _version, _page_size, _sequence, salt @ ..] = header_fields::<6>(&header);
    let mut checksum = Checksum::of_header(&header);

    let mut committed = BTreeMap::new();
    let mut uncommitted = Vec::new();
    let mut database_pages = 0;
    let mut frame = [0; FRAME_HEADER_BYTES + PAGE_BYTES as usize];
    loop {
        match log.read_exact(&mut frame) {
            Err(error) if error.kind() == ErrorKind::UnexpectedEof => break,
            result => result?,
        }

        let [number, pages_after_commit, salt_and_sums @ ..] = header_fields::<6>(&frame);
        let page = &frame[FRAME_HEADER_BYTES..];
        checksum.add(&frame[..8]);
        checksum.add(page);
        if salt_and_sums != [salt, checksum.sums].as_flattened() {
            break;
        }

        uncommitted.push((number, xxh3_128(page)));
        let is_commit = pages_after_commit > 0;
        if is_commit {
            database_pages = pages_after_commit;
            committed.extend(uncommitted.drain(..));
        }
    }

    // A vacuum may have shrunk the database.
    committed.retain(|number, _| (1..=database_pages).contains(number));
    Ok(committed)
}

/// Decodes the first `N` fields of a log header or a frame header.
fn header_fields<const N: usize>(header: &[u8]) -> [u32; N] {
    let (fields, _) = header.as_chunks();
    std::array::from_fn(|index| u32::from_be_bytes(fields[index]))
}

/// SQLite's running checksum, which covers the log from its header up to the current frame.
struct Checksum {
    sums: [u32; 2],
    is_big_endian: bool,
}

impl Checksum {
    fn of_header(header: &[u8; LOG_HEADER_BYTES]) -> Self {
        let [magic] = header_fields(header);
        let mut checksum = Self { sums: [0, 0], is_big_endian: magic & 1 == 1 };
        checksum.add(&header[..24]);
        checksum
    }

    fn add(&mut self, bytes: &[u8]) {
        let decode = if self.is_big_endian { u32::from_be_bytes } else { u32::from_le_bytes };
        let (words, _) = bytes.as_chunks();
        let (pairs, _) = words.as_chunks();

        let [first_sum, second_sum] = &mut self.sums;
        for [first, second] in pairs {
            *first_sum = first_sum.wrapping_add(decode(*first)).wrapping_add(*second_sum);
            *second_sum = second_sum.wrapping_add(decode(*second)).wrapping_add(*first_sum);
        }
    }
}
