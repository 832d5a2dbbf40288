//! Creates a data directory from a backup, for a node that is not running.
//!
//! The directory belongs to a **new instance** of the node, in the same cluster. The old instance
//! has acknowledged writes and made promises that are not in the backup, and may even still be
//! running. If other members have copies, the new instance is therefore rebuilt from them, and the
//! backup only reduces how much must be transferred. Its *records* and access tokens are kept, but
//! the following are deleted:
//!
//! - The topology. The other members know it, and decide whether this instance may replace the old
//!   one.
//! - Votes, proposals, registers, floors and seals. A replaced instance's promises no longer count,
//!   and the other replicas have everything that it helped to decide. A value accepted long ago
//!   could even bring back a key that has since been purged.
//! - Hints. They have either been delivered by now or are lost, as with any failed disk. If they
//!   were kept, this node would serve stale hints when acting as a fallback.
//!
//! A slot with no other replica also keeps its registers and floors. If the node is the sole
//! member, nobody else can admit it, so the restore itself writes a new epoch that lists the new
//! instance.
//!
//! No version is issued twice, because the new instance gets an unused writer number. Normally, the
//! other members assign it. A sole member picks one at random, since the same backup may have been
//! restored before. The clock reservation is kept, so new timestamps are higher than those in the
//! backup. The topology records that later writes were lost, so that conditional writes do not
//! reuse their versions.
//!
//! Invariants:
//! - A backup is fully verified before it is used, and the node serves the very copy that was
//!   verified.
//! - A non-empty directory is rejected and left unchanged. Nothing is created if the backup is not
//!   a file or is inside that directory.
//! - The lists of expiries, tombstones and keys are rebuilt from the records.
//! - When root restores into another user's directory, that user becomes the owner of the new
//!   files.
//! - The directory is marked as secured if the backup is or contains access tokens, or if the
//!   node's settings include a CA.
//! - The directory contains a `restoring` marker until everything is on disk. While it exists, no
//!   node starts, and another restore starts over.

use std::fmt::Display;
use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, chown};
use std::path::{Path, PathBuf};

use a3_ports::Entropy;
use a3_protocol::repair::rollback::sole_replica_slots;
use a3_protocol::topology::consensus;
use a3_protocol::topology::ring::Ring;
use a3_types::{
    Announcement, BackupMetadata, BackupRows, FeatureLevel, Hlc, Identity, InstanceId, Key,
    NodeNum, Slot, TokenSeed, Topology, WriterId,
};
use rusqlite::{Connection, OpenFlags, params};

use super::verify::{self, InvalidBackup};
use super::{FileKind, read_metadata};
use crate::OpenError;
use crate::database::batch_error::indicates_damage_or_bad_schema;
use crate::database::files::sync_directory;
use crate::database::migrations::{self, MigrationError};
use crate::database::schema::{self, SCHEMA_VERSION};
use crate::engine::expiry;
use crate::key_list::rebuild::{self, Disposal};
use crate::startup::data_dir::{
    CA_IDS_FILE, DATABASE_FILE, DataDir, LOCK_FILE, RESTORE_MARKER_FILE, set_secured,
};
use crate::startup::page_check;
use crate::startup::renewal::{RetainedData, delete_promises};
use crate::tables::{singletons, tokens};

/// When a single-node cluster is restored, the node gets a random writer number (its ID within
/// versions) from a range of this size, above all assigned numbers. The range is small enough to
/// keep versions short and to allow a few hundred successive restores.
const RANDOM_WRITER_RANGE_SIZE: u32 = 1 << 24;

/// The backup to restore, and the node that it is for.
#[derive(Clone, Debug)]
pub struct RestoreOptions {
    pub file: PathBuf,
    pub data_dir: PathBuf,
    pub node: NodeNum,
    /// The node's mesh address. Both addresses are used only when restoring a single-node cluster,
    /// which requires writing a new topology.
    pub mesh_address: String,
    pub http_address: String,
    /// The wall clock, in milliseconds since 1970.
    pub now_ms: u64,
    /// The highest feature level that restoring a single-node cluster may enable.
    pub features_max: Option<FeatureLevel>,
    /// Whether the node's settings include a CA.
    pub has_ca: bool,
}

#[derive(Clone, Debug)]
pub struct RestoreSummary {
    /// Where and when the backup was taken.
    pub about: BackupMetadata,
    pub instance: InstanceId,
    /// The number of members that the cluster had when the backup was taken.
    pub members: usize,
    /// Whether the node must be rebuilt from other members before it can serve requests.
    pub rebuilding: bool,
    /// Whether the node needs a CA to start.
    pub secured: bool,
}

/// Why a backup was not restored.
#[derive(Debug, thiserror::Error)]
pub enum RestoreError {
    #[error(transparent)]
    Open(#[from] OpenError),
    #[error(
        "{}: this directory already contains data ({found}); restore into an empty one",
        path.display()
    )]
    NotEmpty { path: PathBuf, found: String },
    #[error(
        "{}: this is a backup of {found}, but this node is {wanted}; check NODE_NUM",
        path.display()
    )]
    OtherNode { path: PathBuf, found: NodeNum, wanted: NodeNum },
    #[error(
        "{}: this file was written by a newer release (schema {found}, but this release only \
         supports up to {SCHEMA_VERSION}); use the newer release", path.display()
    )]
    NewerSchema { path: PathBuf, found: u32 },
    /// The file is not a valid backup.
    #[error("{}: not a valid backup: {reason}", path.display())]
    Unsound { path: PathBuf, reason: String },
    #[error("{}: not a regular file", path.display())]
    NotAFile { path: PathBuf },
    /// The backup file is inside the destination directory.
    #[error(
        "{}: the backup is in the destination directory; move it elsewhere",
        path.display()
    )]
    Inside { path: PathBuf },
    #[error("{} cannot be used: {source}", path.display())]
    Io { path: PathBuf, source: io::Error },
    /// SQLite failed for a reason other than damage, so the backup may be intact.
    #[error("{} cannot be used: {reason}", path.display())]
    Sqlite { path: PathBuf, reason: String },
}

/// Returns a function that attaches `path` to an I/O error.
fn io_error(path: &Path) -> impl Fn(io::Error) -> RestoreError {
    move |source| RestoreError::Io { path: path.to_owned(), source }
}

/// Creates a data directory from a backup. The directory is synced to disk before this returns.
///
/// # Errors
/// See [`RestoreError`]. A node refuses to start from a partially restored directory, and the next
/// restore starts over.
pub fn restore(
    options: &RestoreOptions,
    entropy: &dyn Entropy,
) -> Result<RestoreSummary, RestoreError> {
    let RestoreOptions { file, data_dir, .. } = options;
    let mut source = open_backup(file, data_dir)?;
    let dir = DataDir::open(data_dir)?;
    check_empty(data_dir)?;

    let database = dir.database_path();
    let marker = data_dir.join(RESTORE_MARKER_FILE);
    File::create(&marker).and_then(|marker| marker.sync_all()).map_err(io_error(&marker))?;
    sync_directory(data_dir).map_err(io_error(data_dir))?;

    let restore = Restore { options, database_path: &database };
    let result = copy_backup(&mut source, &database)
        .map_err(io_error(&database))
        .and_then(|()| restore.verify_copy())
        .and_then(|copy| restore.create_instance(copy, entropy));
    let (restored, identity) = match result {
        Ok(result) => result,
        Err(error) => {
            // Remove the partial files, so that they are not mistaken for data. If that fails, keep
            // the `restoring` marker so that no node starts from them.
            if remove_restored_files(data_dir).is_ok() {
                let _ = fs::remove_file(&marker);
            }
            return Err(error);
        }
    };

    set_secured(data_dir, restored.secured)?;
    dir.save_identity(&identity).map_err(io_error(data_dir))?;
    change_owner(data_dir)?;
    File::open(&database).and_then(|file| file.sync_all()).map_err(io_error(&database))?;

    fs::remove_file(&marker).map_err(io_error(&marker))?;
    sync_directory(data_dir).map_err(io_error(data_dir))?;
    Ok(restored)
}

/// Opens the backup, after checking that it is a regular file outside the data directory.
fn open_backup(file: &Path, data_dir: &Path) -> Result<File, RestoreError> {
    if !fs::metadata(file).map_err(io_error(file))?.is_file() {
        return Err(RestoreError::NotAFile { path: file.to_owned() });
    }

    // A directory that does not exist yet cannot contain the backup.
    let real_path = fs::canonicalize(file).map_err(io_error(file))?;
    if fs::canonicalize(data_dir).is_ok_and(|dir| real_path.starts_with(dir)) {
        return Err(RestoreError::Inside { path: file.to_owned() });
    }

    File::open(file).map_err(io_error(file))
}

/// Copies the backup's contents into a new database file. Permissions are not copied, because the
/// backup may be read-only.
fn copy_backup(source: &mut File, database: &Path) -> io::Result<()> {
    let mut target = OpenOptions::new().write(true).create_new(true).mode(0o600).open(database)?;
    io::copy(source, &mut target).map(drop)
}

#[derive(Clone, Copy, Debug, PartialEq)]
struct FileOwner {
    uid: u32,
    gid: u32,
}

impl FileOwner {
    fn from_path(path: &Path) -> Result<Self, RestoreError> {
        let metadata = fs::metadata(path).map_err(io_error(path))?;
        Ok(Self { uid: metadata.uid(), gid: metadata.gid() })
    }
}

/// Transfers the new files to the directory's owner, and syncs the change.
fn change_owner(dir: &Path) -> Result<(), RestoreError> {
    let dir_owner = FileOwner::from_path(dir)?;
    for entry in fs::read_dir(dir).map_err(io_error(dir))? {
        let entry = entry.map_err(io_error(dir))?;
        let name = entry.file_name();
        if !is_restored_file(&name.to_string_lossy()) && name != LOCK_FILE {
            continue;
        }

        let path = entry.path();
        if let Some(FileOwner { uid, gid }) = new_owner(dir_owner, FileOwner::from_path(&path)?) {
            chown(&path, Some(uid), Some(gid)).map_err(io_error(&path))?;
            File::open(&path).and_then(|file| file.sync_all()).map_err(io_error(&path))?;
        }
    }
    Ok(())
}

/// Returns the user who should own a restored file, or `None` to leave it unchanged. Only root can
/// change a file's owner. If another user runs the restore, we assume that they will also run the
/// node.
fn new_owner(dir: FileOwner, file: FileOwner) -> Option<FileOwner> {
    (file.uid == 0 && dir.uid != 0).then_some(dir)
}

/// Whether this is one of the files that a restore creates.
fn is_restored_file(name: &str) -> bool {
    name.starts_with(DATABASE_FILE) || name.starts_with("identity") || name == CA_IDS_FILE
}

/// Checks that the directory is empty, or else clears out the remains of an unfinished restore.
fn check_empty(dir: &Path) -> Result<(), RestoreError> {
    if dir.join(RESTORE_MARKER_FILE).try_exists().map_err(io_error(dir))? {
        return remove_restored_files(dir).map_err(io_error(dir));
    }

    for entry in fs::read_dir(dir).map_err(io_error(dir))? {
        let name = entry.map_err(io_error(dir))?.file_name();
        // We just created the lock file, and a mount point contains `lost+found`.
        if name != LOCK_FILE && name != "lost+found" {
            let found = name.to_string_lossy().into_owned();
            return Err(RestoreError::NotEmpty { path: dir.to_owned(), found });
        }
    }
    Ok(())
}

fn remove_restored_files(dir: &Path) -> io::Result<()> {
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        if is_restored_file(&entry.file_name().to_string_lossy()) {
            fs::remove_file(entry.path())?;
        }
    }
    Ok(())
}

/// A copy of the backup that has been verified and migrated, with the backup metadata removed.
struct VerifiedCopy {
    conn: Connection,
    metadata: BackupMetadata,
    topology: Topology,
}

/// Turns the copy of a backup into the database of a new instance.
struct Restore<'a> {
    options: &'a RestoreOptions,
    /// The path in the data directory to which the backup is copied.
    database_path: &'a Path,
}

impl Restore<'_> {
    fn verify_copy(&self) -> Result<VerifiedCopy, RestoreError> {
        let mut conn = self.open_copy()?;
        let metadata = self.check_metadata(&conn)?;
        self.require_intact(page_check::check_integrity(&conn))?;

        self.migrate(&mut conn)?;
        self.require_intact(page_check::check_contents(&conn, false))?;
        self.verify_rows(&conn, &metadata)?;

        let topology = singletons::load_topology(&conn)
            .map_err(|e| self.invalid_backup_error(e))?
            .filter(|t| t.cluster_id == metadata.cluster && t.epoch == metadata.epoch)
            .ok_or_else(|| self.invalid_backup_error("it has no valid topology for its cluster"))?;
        Ok(VerifiedCopy { conn, metadata, topology })
    }

    fn open_copy(&self) -> Result<Connection, RestoreError> {
        let database = self.database_path;
        if fs::metadata(database).map_err(io_error(database))?.len() == 0 {
            return Err(self.invalid_backup_error("the file is empty"));
        }
        if let Some(reason) = page_check::check_header(database).map_err(io_error(database))? {
            let is_export = FileKind::of(database).map_err(io_error(database))? == FileKind::Export;
            let advice = if is_export { "; to load an export, use `a3 import`" } else { "" };
            return Err(self.invalid_backup_error(format!("{reason}{advice}")));
        }

        let flags = OpenFlags::SQLITE_OPEN_READ_WRITE | OpenFlags::SQLITE_OPEN_NO_MUTEX;
        let conn =
            Connection::open_with_flags(database, flags).map_err(|e| self.classify_error(e))?;
        conn.pragma_update(None, "trusted_schema", false).map_err(|e| self.classify_error(e))?;
        conn.pragma_update(None, "foreign_keys", false).map_err(|e| self.classify_error(e))?;
        Ok(conn)
    }

    /// Reads the backup's metadata, and checks that the backup is for this node and has a supported
    /// schema version.
    fn check_metadata(&self, conn: &Connection) -> Result<BackupMetadata, RestoreError> {
        let schema: u32 = conn
            .pragma_query_value(None, "user_version", |row| row.get(0))
            .map_err(|e| self.classify_error(e))?;
        let about = read_metadata(conn, self.database_path).map_err(|e| self.classify_error(e))?;

        let path = self.options.file.clone();
        if schema > SCHEMA_VERSION {
            return Err(RestoreError::NewerSchema { path, found: schema });
        }
        if about.node != self.options.node {
            return Err(RestoreError::OtherNode {
                path,
                found: about.node,
                wanted: self.options.node,
            });
        }
        if schema != about.schema {
            let reason =
                format!("the file has schema {schema}, but its metadata says {}", about.schema);
            return Err(self.invalid_backup_error(reason));
        }
        Ok(about)
    }

    /// Removes the backup metadata from the copy, and migrates the copy to the current schema.
    fn migrate(&self, conn: &mut Connection) -> Result<(), RestoreError> {
        let length = super::database_bytes(conn).map_err(|e| self.classify_error(e))?;
        let file = OpenOptions::new().write(true).open(self.database_path);
        file.and_then(|file| file.set_len(length)).map_err(io_error(self.database_path))?;
        if schema::has_backup_table(conn).map_err(|e| self.classify_error(e))? {
            conn.execute_batch("DROP TABLE backup").map_err(|e| self.classify_error(e))?;
        }

        // The list of keys is rebuilt later, once the records have been verified.
        migrations::migrate(conn, |_| Ok(())).map_err(|error| match error {
            MigrationError::NewerSchema { found } => {
                RestoreError::NewerSchema { path: self.options.file.clone(), found }
            }
            MigrationError::Space(reason) => io_error(self.database_path)(io::Error::other(reason)),
            MigrationError::Sqlite(error) => self.classify_error(error),
        })
    }

    fn verify_rows(&self, conn: &Connection, about: &BackupMetadata) -> Result<(), RestoreError> {
        let rows = verify::verify_rows(conn, TokenSeed::for_cluster(about.cluster))
            .map_err(|e| self.classify_error(e))?;
        if rows == about.rows {
            return Ok(());
        }

        let BackupRows { records, registers, hints } = about.rows;
        Err(self.invalid_backup_error(format!(
            "it should have {records} records, {registers} registers and {hints} hints, but has \
             {} records, {} registers and {} hints",
            rows.records, rows.registers, rows.hints
        )))
    }

    /// Removes the old instance's state from the copy, and creates the new instance's identity.
    fn create_instance(
        &self,
        copy: VerifiedCopy,
        entropy: &dyn Entropy,
    ) -> Result<(RestoreSummary, Identity), RestoreError> {
        let VerifiedCopy { conn, metadata, mut topology } = copy;
        let instance = InstanceId(entropy.uuid());
        let peers = topology.members.iter().filter(|member| member.node != metadata.node);
        let known_addresses: Vec<String> = peers.map(|peer| peer.mesh_address.clone()).collect();

        let rebuilding = !known_addresses.is_empty();
        let next_topology = if rebuilding {
            None
        } else {
            topology.next_writer = random_writer_number(topology.next_writer, entropy);
            Some(self.admit_sole_member(&conn, &topology, instance)?)
        };

        let only_copies = sole_replica_slots(&Ring::new(topology.clone().into()), metadata.node);
        let retention = RetainedData {
            keep_hints: false,
            sole_copy_slots: &only_copies,
            topology: next_topology.as_ref(),
        };
        delete_promises(&conn, &retention).map_err(|e| self.sqlite_error(&e))?;
        rebuild_lists(&conn, TokenSeed::for_cluster(metadata.cluster))
            .map_err(|e| self.sqlite_error(&e))?;

        // Backups of releases up to 0.13.0 do not say whether the node was secured, but only a
        // secured cluster has access tokens.
        let has_no_tokens = tokens::load(&conn).is_ok_and(|list| list.entries().0.is_empty());
        conn.close().map_err(|(_, e)| self.sqlite_error(&e))?;

        let identity = Identity {
            cluster: Some(metadata.cluster),
            known_addresses,
            rebuilding,
            ..Identity::fresh(metadata.node, instance)
        };
        Ok((
            RestoreSummary {
                members: topology.members.len(),
                secured: metadata.secured || self.options.has_ca || !has_no_tokens,
                about: metadata,
                instance,
                rebuilding,
            },
            identity,
        ))
    }

    /// Returns the next topology of a single-node cluster, in which `instance` replaces the old one
    /// and all writes since the backup are recorded as lost.
    fn admit_sole_member(
        &self,
        conn: &Connection,
        topology: &Topology,
        instance: InstanceId,
    ) -> Result<Topology, RestoreError> {
        let mut next =
            consensus::with_replacement(topology, &announcement(self.options, topology, instance))
                .ok_or_else(|| {
                    self.invalid_backup_error("its topology does not list this node as a member")
                })?;

        let reservation =
            singletons::clock_reservation(conn).map_err(|e| self.invalid_backup_error(e))?;
        let now = Hlc::from_ms(self.options.now_ms).max(reservation);
        singletons::reserve_clock(conn, now).map_err(|e| self.sqlite_error(&e))?;

        next.features =
            next.features.max(FeatureLevel::SUPPORTED.at_most(self.options.features_max));
        next.record_loss(Slot::all().collect(), now);
        Ok(next)
    }

    /// Turns any damage that a check found into an error.
    fn require_intact(&self, check: rusqlite::Result<Option<String>>) -> Result<(), RestoreError> {
        match check {
            Ok(None) => Ok(()),
            Ok(Some(damage)) => Err(self.invalid_backup_error(damage)),
            Err(error) => Err(self.classify_error(error)),
        }
    }

    /// Converts a verification error. Damage is reported as an invalid backup, and anything else as
    /// an SQLite error in the data directory.
    fn classify_error(&self, error: impl Into<InvalidBackup>) -> RestoreError {
        match error.into() {
            InvalidBackup::Damaged(reason) => self.invalid_backup_error(reason),
            InvalidBackup::Sqlite(error) if indicates_damage_or_bad_schema(&error) => {
                self.invalid_backup_error(error)
            }
            InvalidBackup::Sqlite(error) => self.sqlite_error(&error),
        }
    }

    fn invalid_backup_error(&self, reason: impl Display) -> RestoreError {
        RestoreError::Unsound { path: self.options.file.clone(), reason: reason.to_string() }
    }

    fn sqlite_error(&self, error: &rusqlite::Error) -> RestoreError {
        RestoreError::Sqlite { path: self.database_path.to_owned(), reason: error.to_string() }
    }
}

fn announcement(
    options: &RestoreOptions,
    topology: &Topology,
    instance: InstanceId,
) -> Announcement {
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
        features: FeatureLevel::SUPPORTED,
    }
}

/// Picks the writer number (the node's ID within versions) for a restored single-node cluster. It
/// is random, so that nodes restored from the same backup do not issue the same versions.
fn random_writer_number(next: WriterId, entropy: &dyn Entropy) -> WriterId {
    // `u32::MAX` is never assigned, and one number must be left for the next member.
    let range = (u32::MAX - 1).saturating_sub(next.0).min(RANDOM_WRITER_RANGE_SIZE);
    WriterId(next.0 + entropy.below(range.into()) as u32)
}

/// Rebuilds the lists of expiries, tombstones and keys from the records in one transaction, since
/// there is no way to tell whether the old lists are complete.
fn rebuild_lists(conn: &Connection, seed: TokenSeed) -> rusqlite::Result<()> {
    let transaction = conn.unchecked_transaction()?;
    transaction.execute_batch(
        "DELETE FROM ends; DELETE FROM tombstones; INSERT INTO tombstones \
         SELECT slot, ifnull(written, hlc), key FROM records \
         WHERE value IS NULL AND large IS NULL;",
    )?;
    fill_expiry_list(&transaction, seed)?;
    rebuild::clear(&transaction, Disposal::Drop)?;
    rebuild::fill(&transaction, &transaction, seed)?;
    transaction.commit()
}

fn fill_expiry_list(conn: &Connection, seed: TokenSeed) -> rusqlite::Result<()> {
    let mut select = conn.prepare(
        "SELECT expires_at_ms, key FROM records \
         WHERE expires_at_ms IS NOT NULL AND (value IS NOT NULL OR large IS NOT NULL)",
    )?;
    let mut put = conn.prepare(expiry::PUT_EXPIRY)?;

    let mut rows = select.query([])?;
    while let Some(row) = rows.next()? {
        let expires_at_ms: i64 = row.get(0)?;
        let raw_key: Vec<u8> = row.get(1)?;
        // Every row has been verified, so its key is valid.
        if let Ok(key) = Key::new(raw_key) {
            put.execute(params![expires_at_ms, key.token(seed).0 as i64, key.as_bytes()])?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::system::TestEntropy;

    #[test]
    fn only_files_owned_by_root_are_given_to_the_directory_owner() {
        let owner = |uid, gid| FileOwner { uid, gid };
        let root = owner(0, 0);
        let user = owner(998, 997);

        assert_eq!(new_owner(user, root), Some(user));
        assert_eq!(new_owner(user, owner(998, 998)), None, "only root's files change owner");
        assert_eq!(new_owner(user, owner(1000, 1000)), None, "only root can change an owner");
        assert_eq!(new_owner(root, owner(0, 7)), None);
    }

    #[test]
    fn new_writer_number_exceeds_all_earlier_ones() {
        let entropy = TestEntropy;
        for (next, last) in [
            (2, 1 + RANDOM_WRITER_RANGE_SIZE),
            (u32::MAX - 9, u32::MAX - 2),
            (u32::MAX - 1, u32::MAX - 1),
        ] {
            for _ in 0..100 {
                let writer = random_writer_number(WriterId(next), &entropy).0;
                assert!((next..=last).contains(&writer), "{writer}");
            }
        }
    }
}
