//! Restores a backup: makes a data directory from it, for a node that is not running.
//!
//! The directory belongs to a **new instance** of the node, in the same cluster. The old instance
//! has acknowledged writes and made promises that are not in the backup, and may even be alive. So
//! if other members have copies, the new instance is rebuilt from them. Then the backup only saves
//! transfers. Its *records* and its list of access tokens are kept, and these are deleted:
//!
//! - the topology: the other members know it, and decide whether this instance may
//!   replace the old one
//! - votes, proposals, registers, floors and seals: no promise of a replaced instance counts, and
//!   the sources of the rebuild have what it helped to decide. A value accepted long ago could
//!   bring back a key that was purged since.
//! - hints: they were delivered since, or are lost as with any lost disk. As a fallback, this node
//!   would return old ones to readers.
//!
//! A slot without another copy also keeps its registers and floors. If the node is the only member,
//! no other can admit it. So its database gets the next epoch, which lists the new instance.
//!
//! No version is issued twice: the new instance gets a writer number that no instance had.
//! The other members assign the next one. An only member draws it at random, as the backup
//! may have been restored before. The clock reservation is kept, so new timestamps are
//! above those in the backup. The topology records the loss of the later writes, so that
//! conditional writes do not repeat their versions.
//!
//! Invariants:
//! - A backup is verified from end to end before it is used, and the verified copy is
//!   the one that is served.
//! - A directory with data is rejected unchanged. Nothing is created if the backup is not a file,
//!   or is in that directory.
//! - The lists of expiry times and tombstones have no checksums, so they are rebuilt
//!   from the records.
//! - In another user's directory, the new files are given to that user if this process may do that:
//!   root restores, and the user serves.
//! - Until everything is on disk, the directory has a file `restoring`. No node starts with it, and
//!   the next restore starts over.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, chown};
use std::path::{Path, PathBuf};

use a3_ports::Entropy;
use a3_protocol::repair::rollback::only_copies;
use a3_protocol::topology::consensus;
use a3_protocol::topology::ring::Ring;
use a3_types::{
    Announcement, BackupAbout, BackupRows, Features, Hlc, Identity, InstanceId, Key, NodeNum, Slot,
    TokenSeed, Topology, Writer,
};
use rusqlite::{Connection, OpenFlags, params};

use super::described;
use super::verify::{self, InvalidBackup};
use crate::OpenError;
use crate::database::batch_error::is_unsound;
use crate::database::files::sync_directory;
use crate::database::migrations::{self, KNOWN, MigrationError};
use crate::engine::expiry;
use crate::startup::data_dir::{DATABASE, DataDir, RESTORING};
use crate::startup::page_check;
use crate::startup::renewal::{Kept, delete_promises};
use crate::tables::singletons;

/// An only member draws its writer number from this many above all assigned ones. They suffice for
/// a few hundred restores in a row, and versions stay short.
const WRITERS: u32 = 1 << 24;

/// The backup to restore, and the node that it is for.
#[derive(Clone, Debug)]
pub struct RestoreOptions {
    pub file: PathBuf,
    pub data_dir: PathBuf,
    pub node: NodeNum,
    /// The node's addresses, for a topology that the restore writes itself.
    pub mesh_address: String,
    pub http_address: String,
    /// The wall clock, in milliseconds since 1970.
    pub now_ms: u64,
    /// The restore of an only member raises the feature level, but not above this one.
    pub features_max: Option<Features>,
}

#[derive(Clone, Debug)]
pub struct Restored {
    pub about: BackupAbout,
    pub instance: InstanceId,
    /// The number of members as of the backup.
    pub members: usize,
    /// Whether the node must be rebuilt from other members before it serves.
    pub rebuilding: bool,
}

/// Why a backup was not restored.
#[derive(Debug, thiserror::Error)]
pub enum RestoreError {
    #[error(transparent)]
    Open(#[from] OpenError),
    #[error("{}: this directory has data ({found}); restore into an empty one", path.display())]
    NotEmpty { path: PathBuf, found: String },
    #[error("{}: this is a backup of {found}, but this node is {wanted}; check NODE_NUM", path.display())]
    OtherNode { path: PathBuf, found: NodeNum, wanted: NodeNum },
    #[error("{}: a newer program wrote this file (schema {found}, this program supports schemas up to {KNOWN}); use the newer program", path.display())]
    NewerSchema { path: PathBuf, found: u32 },
    #[error("{}: this is not a valid backup: {reason}", path.display())]
    Unsound { path: PathBuf, reason: String },
    #[error("{}: this is not a file", path.display())]
    NotAFile { path: PathBuf },
    #[error("{}: the backup is in the directory into which it would be restored; move it elsewhere", path.display())]
    Inside { path: PathBuf },
    #[error("{} cannot be used: {source}", path.display())]
    Io { path: PathBuf, source: io::Error },
    /// The backup may be intact.
    #[error("{} cannot be used: {reason}", path.display())]
    Sqlite { path: PathBuf, reason: String },
}

/// Makes a data directory from a backup. The directory is on disk when this returns.
///
/// # Errors
/// See [`RestoreError`]. No node starts from an unfinished directory, and the next
/// restore starts over.
pub fn restore(options: &RestoreOptions, entropy: &dyn Entropy) -> Result<Restored, RestoreError> {
    let RestoreOptions { file, data_dir, .. } = options;
    let at = |path: &Path| {
        let path = path.to_owned();
        move |source| RestoreError::Io { path, source }
    };
    let mut source = open_backup(file, data_dir)?;
    let dir = DataDir::open(data_dir)?;
    check_empty(data_dir)?;
    let (database, marker) = (dir.database(), data_dir.join(RESTORING));
    File::create(&marker).and_then(|marker| marker.sync_all()).map_err(at(&marker))?;
    sync_directory(data_dir).map_err(at(data_dir))?;
    let result = copy(&mut source, &database)
        .map_err(at(&database))
        .and_then(|()| check(options, &database))
        .and_then(|verified| make(options, &database, verified, entropy));
    let (restored, identity) = match result {
        Ok(result) => result,
        Err(error) => {
            // Unfinished files must not look like data. If they cannot be deleted,
            // the marker stays.
            if clear(data_dir).is_ok() {
                let _ = fs::remove_file(&marker);
            }
            return Err(error);
        }
    };
    dir.save(&identity).map_err(at(data_dir))?;
    change_owner(data_dir)?;
    File::open(&database).and_then(|file| file.sync_all()).map_err(at(&database))?;
    fs::remove_file(&marker).map_err(at(&marker))?;
    sync_directory(data_dir).map_err(at(data_dir))?;
    Ok(restored)
}

/// Opens the backup, before anything is created.
fn open_backup(file: &Path, data_dir: &Path) -> Result<File, RestoreError> {
    let failed = |source| RestoreError::Io { path: file.to_owned(), source };
    if !fs::metadata(file).map_err(failed)?.is_file() {
        return Err(RestoreError::NotAFile { path: file.to_owned() });
    }
    // A directory that does not exist yet contains no backup.
    let real = fs::canonicalize(file).map_err(failed)?;
    if fs::canonicalize(data_dir).is_ok_and(|dir| real.starts_with(dir)) {
        return Err(RestoreError::Inside { path: file.to_owned() });
    }
    File::open(file).map_err(failed)
}

/// Copies the contents, but not the mode: a backup may be read-only.
fn copy(source: &mut File, database: &Path) -> io::Result<()> {
    let mut target = OpenOptions::new().write(true).create_new(true).mode(0o600).open(database)?;
    io::copy(source, &mut target).map(drop)
}

/// Gives the new files to the owner of the directory. This is on disk when it returns.
fn change_owner(dir: &Path) -> Result<(), RestoreError> {
    let owner_of = |path: &Path| -> Result<(u32, u32), RestoreError> {
        let meta = fs::metadata(path)
            .map_err(|source| RestoreError::Io { path: path.to_owned(), source })?;
        Ok((meta.uid(), meta.gid()))
    };
    let owner = owner_of(dir)?;
    let failed = |source| RestoreError::Io { path: dir.to_owned(), source };
    for entry in fs::read_dir(dir).map_err(failed)? {
        let entry = entry.map_err(failed)?;
        let name = entry.file_name();
        let (path, name) = (entry.path(), name.to_string_lossy());
        if !is_ours(&name) && name != "lock" {
            continue;
        }
        if let Some((user, group)) = new_owner(owner, owner_of(&path)?) {
            let changed =
                chown(&path, Some(user), Some(group)).and_then(|()| File::open(&path)?.sync_all());
            changed.map_err(|source| RestoreError::Io { path, source })?;
        }
    }
    Ok(())
}

/// Returns the new owner of a file, if it changes. Only root can give files away; any other
/// user serves them itself.
fn new_owner(dir: (u32, u32), file: (u32, u32)) -> Option<(u32, u32)> {
    (file.0 == 0 && dir.0 != 0).then_some(dir)
}

/// Whether a restore creates a file of this name. Its marker is not included.
fn is_ours(name: &str) -> bool {
    name.starts_with(DATABASE) || name.starts_with("identity")
}

/// Checks that the directory is empty. Deletes what an unfinished restore left.
fn check_empty(dir: &Path) -> Result<(), RestoreError> {
    let failed = |source| RestoreError::Io { path: dir.to_owned(), source };
    if dir.join(RESTORING).try_exists().map_err(failed)? {
        return clear(dir).map_err(failed);
    }
    for entry in fs::read_dir(dir).map_err(failed)? {
        let name = entry.map_err(failed)?.file_name();
        // The lock file is ours, and a separate file system has `lost+found`.
        if name != "lock" && name != "lost+found" {
            let (path, found) = (dir.to_owned(), name.to_string_lossy().into_owned());
            return Err(RestoreError::NotEmpty { path, found });
        }
    }
    Ok(())
}

pub(crate) fn clear(dir: &Path) -> io::Result<()> {
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        if is_ours(&entry.file_name().to_string_lossy()) {
            fs::remove_file(entry.path())?;
        }
    }
    Ok(())
}

/// A verified copy with the known schema, whose description was removed.
struct VerifiedCopy {
    conn: Connection,
    about: BackupAbout,
    topology: Topology,
}

fn check(options: &RestoreOptions, database: &Path) -> Result<VerifiedCopy, RestoreError> {
    let path = || options.file.clone();
    let unsound = |reason: String| RestoreError::Unsound { path: path(), reason };
    let sqlite = |error: rusqlite::Error| match error.to_string() {
        reason if is_unsound(&error) => unsound(reason),
        reason => RestoreError::Sqlite { path: database.to_owned(), reason },
    };
    let wrong = |wrong| match wrong {
        InvalidBackup::Damaged(what) => unsound(what),
        InvalidBackup::Sqlite(error) => sqlite(error),
    };
    let failed = |source| RestoreError::Io { path: database.to_owned(), source };
    if fs::metadata(database).map_err(failed)?.len() == 0 {
        return Err(unsound("it is empty".into()));
    }
    if let Some(what) = page_check::header(database).map_err(failed)? {
        return Err(unsound(what.to_owned()));
    }
    let flags = OpenFlags::SQLITE_OPEN_READ_WRITE | OpenFlags::SQLITE_OPEN_NO_MUTEX;
    let mut conn = Connection::open_with_flags(database, flags).map_err(sqlite)?;
    conn.pragma_update(None, "trusted_schema", false).map_err(sqlite)?;
    let found: u32 =
        conn.pragma_query_value(None, "user_version", |row| row.get(0)).map_err(sqlite)?;
    let about = described(&conn, database).map_err(wrong)?;
    if found > KNOWN {
        return Err(RestoreError::NewerSchema { path: path(), found });
    }
    if about.node != options.node {
        return Err(RestoreError::OtherNode {
            path: path(),
            found: about.node,
            wanted: options.node,
        });
    }
    if found != about.schema {
        return Err(unsound(format!(
            "it has schema {found}, but its description says {}",
            about.schema
        )));
    }
    if let Some(what) = page_check::walk_pages(&conn).map_err(sqlite)? {
        return Err(unsound(what));
    }
    let length = super::database_bytes(&conn).map_err(sqlite)?;
    let file = OpenOptions::new().write(true).open(database);
    file.and_then(|file| file.set_len(length)).map_err(failed)?;
    conn.execute_batch("DROP TABLE IF EXISTS backup").map_err(sqlite)?;
    migrations::migrate(&mut conn).map_err(|e| match e {
        MigrationError::Newer { found } => RestoreError::NewerSchema { path: path(), found },
        MigrationError::Sqlite(error) => sqlite(error),
    })?;
    if let Some(what) = page_check::contents(&conn, false).map_err(sqlite)? {
        return Err(unsound(what));
    }
    let rows = verify::rows(&conn, TokenSeed::of(about.cluster)).map_err(wrong)?;
    if rows != about.rows {
        let BackupRows { records, registers, hints } = about.rows;
        return Err(unsound(format!(
            "it should have {records} records, {registers} registers and {hints} hints, but has {rows:?}"
        )));
    }
    let topology = singletons::topology(&conn).map_err(|e| unsound(e.to_string()))?;
    let topology = topology.filter(|t| t.cluster_id == about.cluster && t.epoch == about.epoch);
    let topology =
        topology.ok_or_else(|| unsound("it has no valid topology of its cluster".into()))?;
    Ok(VerifiedCopy { conn, about, topology })
}

/// Makes the database and the identity of the new instance.
fn make(
    options: &RestoreOptions,
    database: &Path,
    verified: VerifiedCopy,
    entropy: &dyn Entropy,
) -> Result<(Restored, Identity), RestoreError> {
    let VerifiedCopy { conn, about, mut topology } = verified;
    let instance = InstanceId(entropy.uuid());
    let unsound = |reason: String| RestoreError::Unsound { path: options.file.clone(), reason };
    let sqlite = |error: rusqlite::Error| RestoreError::Sqlite {
        path: database.to_owned(),
        reason: error.to_string(),
    };
    let others: Vec<String> = topology
        .members
        .iter()
        .filter(|m| m.node != about.node)
        .map(|m| m.mesh_address.clone())
        .collect();
    let next = if others.is_empty() {
        topology.next_writer = drawn(topology.next_writer, entropy);
        let next = consensus::replaced(&topology, &newcomer(options, &topology, instance));
        let mut next = next.ok_or_else(|| unsound("its topology does not list the node".into()))?;
        let reserved = singletons::clock_reservation(&conn).map_err(|e| unsound(e.to_string()))?;
        let now = Hlc::from_ms(options.now_ms).max(reserved);
        singletons::reserve_clock(&conn, now).map_err(sqlite)?;
        next.features = next.features.max(Features::SUPPORTED.at_most(options.features_max));
        next.record_loss(Slot::all().collect(), now);
        Some(next)
    } else {
        None
    };
    let only_copies = only_copies(&Ring::new(topology.clone().into()), about.node);
    delete_promises(
        &conn,
        &Kept { hints: false, only_copies: &only_copies, topology: next.as_ref() },
    )
    .map_err(sqlite)?;
    rebuild_lists(&conn, TokenSeed::of(about.cluster)).map_err(sqlite)?;
    conn.close().map_err(|(_, error)| sqlite(error))?;
    let rebuilding = next.is_none();
    let identity = Identity {
        cluster: Some(about.cluster),
        known_addresses: others,
        rebuilding,
        ..Identity::fresh(about.node, instance)
    };
    Ok((Restored { members: topology.members.len(), about, instance, rebuilding }, identity))
}

fn newcomer(options: &RestoreOptions, topology: &Topology, instance: InstanceId) -> Announcement {
    let member = topology.member(options.node);
    Announcement {
        node: options.node,
        instance,
        zone: member.and_then(|m| m.zone.clone()),
        weight: member.map_or(1, |m| m.weight),
        mesh_address: options.mesh_address.clone(),
        http_address: options.http_address.clone(),
        cluster_size: 1,
        rf: topology.rf,
        features: Features::SUPPORTED,
    }
}

/// Draws the writer number of an only member at random, since another restore of the same backup
/// must not get the same one.
fn drawn(next: Writer, entropy: &dyn Entropy) -> Writer {
    // The greatest number is never assigned, and the next member needs one more.
    let range = (u32::MAX - 1).saturating_sub(next.0).min(WRITERS);
    Writer(next.0 + entropy.below(range.into()) as u32)
}

/// Rebuilds the lists of expiry times and tombstones from the records, in one transaction. Nothing
/// shows whether the old lists are complete.
fn rebuild_lists(conn: &Connection, seed: TokenSeed) -> rusqlite::Result<()> {
    let transaction = conn.unchecked_transaction()?;
    transaction.execute_batch(
        "DELETE FROM ends; DELETE FROM tombstones; INSERT INTO tombstones \
         SELECT slot, ifnull(written, hlc), key FROM records WHERE value IS NULL AND large IS NULL;",
    )?;
    {
        let mut select = transaction.prepare(
            "SELECT expires_at_ms, key FROM records \
             WHERE expires_at_ms IS NOT NULL AND (value IS NOT NULL OR large IS NOT NULL)",
        )?;
        let mut put = transaction.prepare(expiry::PUT)?;
        let mut rows = select.query([])?;
        while let Some(row) = rows.next()? {
            let (at, name): (i64, Vec<u8>) = (row.get(0)?, row.get(1)?);
            // Each row was verified, so its key is valid.
            if let Ok(key) = Key::new(name) {
                put.execute(params![at, key.token(seed).0 as i64, key.as_bytes()])?;
            }
        }
    }
    transaction.commit()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::system::Distinct;

    #[test]
    fn only_files_of_root_get_the_owner_of_the_directory() {
        assert_eq!(new_owner((998, 997), (0, 0)), Some((998, 997)));
        assert_eq!(
            new_owner((998, 997), (998, 998)),
            None,
            "only files of root change their owner"
        );
        assert_eq!(new_owner((998, 997), (1000, 1000)), None, "only root can change an owner");
        assert_eq!(new_owner((0, 0), (0, 7)), None);
    }

    #[test]
    fn new_writer_number_exceeds_all_earlier_ones() {
        let entropy = Distinct;
        for (next, last) in
            [(2, 1 + WRITERS), (u32::MAX - 9, u32::MAX - 2), (u32::MAX - 1, u32::MAX - 1)]
        {
            for _ in 0..100 {
                let drawn = drawn(Writer(next), &entropy).0;
                assert!((next..=last).contains(&drawn), "{drawn}");
            }
        }
    }
}
