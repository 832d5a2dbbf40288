//! Writes the files that hold a cluster's secrets.

use std::fs::OpenOptions;
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

use crate::security::ClusterCa;
use crate::toolkit::CliError;

/// Creates a CA in a new file.
pub(crate) fn create(file: &Path) -> Result<(), CliError> {
    let content =
        ClusterCa::create().map_err(|e| CliError::Failed(format!("cannot create a CA: {e}")))?;

    write_private(file, &content).map_err(|e| match e.kind() {
        io::ErrorKind::AlreadyExists => {
            CliError::Failed(format!("{} already exists; nothing was changed", file.display()))
        }
        _ => CliError::Failed(format!("cannot write {}: {e}", file.display())),
    })
}

/// Writes a new file that only its owner can read.
pub(crate) fn write_private(path: &Path, content: &str) -> io::Result<()> {
    let mut file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(path)?;
    file.write_all(content.as_bytes())?;
    file.sync_all()
}
