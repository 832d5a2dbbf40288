//! Provides a cluster for another command, by attaching to a running `a3 dev` or starting one.

use std::net::{Ipv4Addr, TcpListener, UdpSocket};
use std::path::{Path, PathBuf};
use std::process::Stdio;

use tokio::process::{Child, Command};
use tokio::time::sleep;

use super::DEFAULT_BASE_PORT;
use super::cluster::POLL_INTERVAL;
use super::process::describe_exit;
use crate::toolkit::CliError;
use crate::toolkit::client::credentials::use_dev_cluster;
use crate::toolkit::dev_control::request::ControlRequest;
use crate::toolkit::dev_control::socket::{
    dir_from_env, find_cluster_dir, new_discoverable_dir, new_unlisted_dir, request_state,
};

/// How many of the default ports must be free: for three nodes, and for the two that lessons add.
const DEFAULT_PORT_COUNT: u16 = 5;

/// The options for a cluster that the session starts.
pub(super) struct SessionOptions {
    pub(super) base_port: Option<u16>,
    pub(super) mesh_base_port: Option<u16>,
    /// Whether commands in other terminals find the cluster without `--dir`.
    pub(super) is_discoverable: bool,
}

pub(super) struct DevSession {
    pub(super) dir: PathBuf,
    /// The `a3 dev` process, if this session started it. It stops when its stdin closes.
    child: Option<Child>,
    /// See [`claim_default_ports`].
    _port_claim: Option<UdpSocket>,
}

impl DevSession {
    /// Attaches to the cluster in `dir`, or to the one that [`find_cluster_dir`] discovers. Starts
    /// a new cluster if none is found.
    pub(super) async fn find_or_start(
        dir: Option<&Path>,
        options: &SessionOptions,
    ) -> Result<Self, CliError> {
        let dir = match dir.map(Path::to_owned).or_else(dir_from_env) {
            Some(dir) => dir,
            None => match find_cluster_dir().await {
                Err(CliError::Unavailable(_)) => return Self::start(options).await,
                found => found?,
            },
        };

        request_state(&dir, &ControlRequest::Ls).await?;
        use_dev_cluster(&dir);
        Ok(Self { dir, child: None, _port_claim: None })
    }

    /// Starts a cluster with three replicas and waits until it is ready. The cluster stops when
    /// this process exits, and leaves no files behind.
    pub(super) async fn start(options: &SessionOptions) -> Result<Self, CliError> {
        let start_error = |e| CliError::Failed(format!("cannot start a3 dev: {e}"));
        let dir = if options.is_discoverable { new_discoverable_dir() } else { new_unlisted_dir() };

        // Prefer the ports that all examples use. Without a base port, the nodes take free ones.
        let port_claim = if options.base_port.is_none() { claim_default_ports() } else { None };
        let base_port =
            if port_claim.is_some() { Some(DEFAULT_BASE_PORT) } else { options.base_port };

        let mut command = Command::new(crate::system::binary_path().map_err(start_error)?);
        command.args(["dev", "--rf", "3", "--for-parent"]).arg(&dir);
        command.args(base_port.map(|port| format!("--base-port={port}")));
        command.args(options.mesh_base_port.map(|port| format!("--mesh-base-port={port}")));
        // Ctrl-C must reach only this process, which may still need the cluster.
        command.stdin(Stdio::piped()).stdout(Stdio::null()).process_group(0);
        let mut child = command.spawn().map_err(start_error)?;

        // `a3 dev` replies once its nodes are ready, or exits if they take too long.
        while request_state(&dir, &ControlRequest::Ls).await.is_err() {
            if let Some(status) = child.try_wait().map_err(start_error)? {
                return Err(CliError::Failed(format!("a3 dev {}", describe_exit(status))));
            }
            sleep(POLL_INTERVAL).await;
        }

        use_dev_cluster(&dir);
        Ok(Self { dir, child: Some(child), _port_claim: port_claim })
    }

    /// Whether this session started the cluster.
    pub(super) fn owns_cluster(&self) -> bool {
        self.child.is_some()
    }

    /// Returns the REST address of a node, preferably a running one.
    pub(super) async fn address(&self) -> Result<String, CliError> {
        let state = request_state(&self.dir, &ControlRequest::Ls).await?;
        let row = state.running_nodes().next().or(state.nodes.first());
        let row = row.ok_or_else(|| CliError::Failed("the cluster has no nodes".into()))?;
        Ok(row.http_address.clone())
    }

    /// Stops the cluster if this session started it, and waits for it to exit.
    pub(super) async fn close(self) {
        if let Some(mut child) = self.child {
            // `wait` closes the child's stdin, which stops the cluster. It fails only if the
            // process has already exited.
            let _ = child.wait().await;
        }
    }
}

/// Claims the default ports for as long as the returned socket is open, unless they are taken.
///
/// A port also looks free while its node is starting or has been killed. Sessions therefore use the
/// UDP port with the same number as a lock, which works across users and is released on any exit.
fn claim_default_ports() -> Option<UdpSocket> {
    let claim = UdpSocket::bind((Ipv4Addr::LOCALHOST, DEFAULT_BASE_PORT)).ok()?;
    let mut ports = DEFAULT_BASE_PORT..DEFAULT_BASE_PORT + DEFAULT_PORT_COUNT;
    ports.all(|port| TcpListener::bind((Ipv4Addr::LOCALHOST, port)).is_ok()).then_some(claim)
}
