//! `a3 ca`: creates a cluster's certificate authority. Works offline.

use std::fs::OpenOptions;
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};

use super::CliError;
use super::output;
use crate::security::ClusterCa;

/// Create the CA that secures a cluster.
#[derive(Debug, Args)]
pub(super) struct Ca {
    #[command(subcommand)]
    command: CaCommand,
}

#[derive(Debug, Subcommand)]
enum CaCommand {
    /// Create a CA in a new file. Copy this file to every node, and set CLUSTER_CA to its path.
    New {
        /// File to create. Anyone who has its private key can add a node to the cluster.
        file: PathBuf,
    },
    /// Print the certificate of a CA, which clients need for HTTPS. It is not secret.
    Cert {
        /// File created by `a3 ca new`.
        #[arg(env = "CLUSTER_CA")]
        file: PathBuf,
    },
}

impl Ca {
    pub(super) fn run(self) -> Result<(), CliError> {
        match self.command {
            CaCommand::New { file } => {
                create(&file)?;
                output::print_note(&format!(
                    "Created {0}. Copy it to every node of the cluster, and start the nodes with \
                     CLUSTER_CA={0}",
                    file.display()
                ));
                Ok(())
            }
            CaCommand::Cert { file } => {
                let ca = ClusterCa::load(&file).map_err(|e| CliError::for_path(&file, e))?;
                output::write(ca.certificates_pem().as_bytes())
            }
        }
    }
}

/// Creates a CA in a new file.
pub(super) fn create(file: &Path) -> Result<(), CliError> {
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
pub(super) fn write_private(path: &Path, content: &str) -> io::Result<()> {
    let mut file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(path)?;
    file.write_all(content.as_bytes())?;
    file.sync_all()
}
