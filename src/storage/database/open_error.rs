//! Why a database cannot be opened.

use std::io;
use std::path::{Path, PathBuf};

use a3_types::{ClusterId, NodeNum};

use super::migrations::{LackOfSpace, MigrationError};
use super::schema;
use crate::database::batch_error::indicates_damage_or_bad_schema;

/// Why a store could not be opened. The data directory is unchanged unless the error is `Io`,
/// `Sqlite` or `Threads`.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    #[error(
        "{}: another process ({holder}) is using this data directory; stop it, or choose another \
         DATA_DIR", path.display()
    )]
    Locked {
        path: PathBuf,
        /// The PID that the other process wrote to the lock file.
        holder: String,
    },
    #[error(
        "{}: this data directory belongs to {found}, but this node is {wanted}; check NODE_NUM and \
         DATA_DIR", path.display()
    )]
    OtherNode { path: PathBuf, found: NodeNum, wanted: NodeNum },
    #[error(
        "{}: this file was written by a newer release (schema {found}, but this release only \
         supports up to {supported}); use the newer release",
        path.display(), supported = schema::SCHEMA_VERSION
    )]
    NewerSchema { path: PathBuf, found: u32 },
    #[error(
        "{}: cannot upgrade the database: {reason}. The data is unchanged, so make room on the \
         disk, or start the previous release again",
        path.display()
    )]
    NoSpaceToUpgrade { path: PathBuf, reason: LackOfSpace },
    #[error("{}: cannot load the identity of this data directory: {reason}", path.display())]
    Identity { path: PathBuf, reason: String },
    #[error(
        "{}: the database is missing, and no other member of cluster {cluster} has a copy of \
         its records; put the database back, or leave the node down",
        path.display()
    )]
    DatabaseLost { path: PathBuf, cluster: ClusterId },
    #[error(
        "{}: the database is damaged ({reason}), and no other member has its records; put an \
         intact copy in its place, or move the whole directory aside to start over", path.display()
    )]
    Damaged { path: PathBuf, reason: String },
    #[error("{}: {reason}", path.display())]
    Sqlite { path: PathBuf, reason: String },
    #[error("{} cannot be used: {source}", path.display())]
    Io { path: PathBuf, source: io::Error },
    #[error("cannot start the storage threads: {0}; check the thread limit (ulimit -u)")]
    Threads(io::Error),
}

impl OpenError {
    pub(crate) fn damaged(path: &Path, error: &a3_ports::StoreError) -> Self {
        OpenError::Damaged { path: path.to_owned(), reason: error.to_string() }
    }

    pub(crate) fn migration(path: &Path, error: MigrationError) -> Self {
        match error {
            MigrationError::NewerSchema { found } => {
                Self::NewerSchema { path: path.to_owned(), found }
            }
            MigrationError::Space(reason) => {
                Self::NoSpaceToUpgrade { path: path.to_owned(), reason }
            }
            MigrationError::Sqlite(error) => Self::sqlite(path, &error),
        }
    }

    pub(crate) fn sqlite(path: &Path, error: &rusqlite::Error) -> Self {
        let path = path.to_owned();
        let reason = error.to_string();
        if indicates_damage_or_bad_schema(error) {
            OpenError::Damaged { path, reason }
        } else {
            OpenError::Sqlite { path, reason }
        }
    }
}
