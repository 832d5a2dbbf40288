//! The errors that keep a node from starting, or force it to stop.

use std::io;
use std::net::SocketAddr;

use a3_node::topology::bootstrap::BootstrapError;
use a3_ports::StoreError;
use a3_protocol::topology::bootstrap::BootstrapConflict;
use a3_storage::OpenError;

/// Why a node failed to start or had to stop.
#[derive(Debug, thiserror::Error)]
pub enum ServeError {
    /// The data directory cannot be used with these settings.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// The CA file or a certificate file is unusable, or a secured node lacks its CA.
    #[error("{0}")]
    Security(String),
    #[error("cannot listen on {address} ({service}): {source}")]
    Listen { service: &'static str, address: SocketAddr, source: io::Error },
    /// The node cannot bootstrap or join a cluster, and waiting would not help.
    #[error(transparent)]
    Founding(#[from] BootstrapError),
    /// The node already formed a single-node cluster, but its seeds belong to another cluster.
    #[error("{0}")]
    Alone(String),
    /// The store failed and no longer accepts writes. All acknowledged writes are on disk.
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error("cannot serve the mesh: {0}")]
    Mesh(io::Error),
    #[error("cannot install {0}")]
    Install(String),
    /// A logging or tracing setting is invalid.
    #[error("{0}")]
    LogSetting(String),
    #[error("cannot set up logging: {0}")]
    Logging(String),
}

impl ServeError {
    /// Whether the node has stopped because it is no longer a member of its cluster.
    pub fn is_removal(&self) -> bool {
        matches!(
            self,
            ServeError::Founding(BootstrapError::Stop(BootstrapConflict::Removed { .. }))
        )
    }

    /// Whether an operator must change the configuration before the node can start.
    pub(crate) fn is_configuration_error(&self) -> bool {
        match self {
            ServeError::Open(
                OpenError::Locked { .. }
                | OpenError::OtherNode { .. }
                | OpenError::NewerSchema { .. }
                | OpenError::Identity { .. }
                | OpenError::DatabaseLost { .. }
                | OpenError::Damaged { .. },
            )
            | ServeError::Founding(BootstrapError::Stop(_))
            | ServeError::Alone(_)
            | ServeError::Security(_)
            | ServeError::LogSetting(_) => true,
            // A port that is in use may be free by the next attempt.
            ServeError::Listen { source, .. } => source.kind() != io::ErrorKind::AddrInUse,
            _ => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn port_in_use_is_not_a_configuration_error_but_a_bad_address_is() {
        let listen_error = |kind: io::ErrorKind| ServeError::Listen {
            service: "mesh",
            address: SocketAddr::from(([127, 0, 0, 1], 50051)),
            source: kind.into(),
        };

        assert!(!listen_error(io::ErrorKind::AddrInUse).is_configuration_error());
        assert!(listen_error(io::ErrorKind::AddrNotAvailable).is_configuration_error());
        assert!(listen_error(io::ErrorKind::PermissionDenied).is_configuration_error());
    }
}
