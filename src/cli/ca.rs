//! `a3 ca`: creates a cluster's certificate authority. Works offline.

use std::path::PathBuf;

use clap::{Args, Subcommand};

use crate::security::ClusterCa;
use crate::toolkit::{CliError, ca_file, output};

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
                ca_file::create(&file)?;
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
