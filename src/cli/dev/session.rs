//! Provides a cluster for another command, by attaching to a running `a3 dev` or starting one.

use std::path::{Path, PathBuf};
use std::process::Stdio;

use tokio::process::{Child, Command};
use tokio::time::sleep;

use super::super::CliError;
use super::cluster::POLL_INTERVAL;
use super::process::exit_text;
use crate::cli::client::credentials::use_dev_cluster;
use crate::cli::dev_control::request::ControlRequest;
use crate::cli::dev_control::socket::{
    dir_from_env, find_cluster_dir, new_discoverable_dir, request_state,
};

pub(super) struct DevSession {
    pub(super) dir: PathBuf,
    /// The `a3 dev` process, if this session started it. It stops when its stdin closes.
    child: Option<Child>,
}

impl DevSession {
    /// Attaches to the cluster in `dir`, or to the one that [`find_cluster_dir`] discovers. Starts
    /// a new cluster if none is found.
    pub(super) async fn find_or_start(
        dir: Option<&Path>,
        options: &[String],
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
        Ok(Self { dir, child: None })
    }

    /// Starts a cluster with three replicas and waits until it is ready. `options` are passed to
    /// `a3 dev`. The cluster stops when this process exits, and leaves no files behind.
    pub(super) async fn start(options: &[String]) -> Result<Self, CliError> {
        let start_error = |e| CliError::Failed(format!("cannot start a3 dev: {e}"));
        let dir = new_discoverable_dir();
        let mut command = Command::new(crate::system::binary_path().map_err(start_error)?);
        command.args(["dev", "--rf", "3", "--for-parent"]).arg(&dir).args(options);
        // Ctrl-C must reach only this process, which may still need the cluster.
        command.stdin(Stdio::piped()).stdout(Stdio::null()).process_group(0);
        let mut child = command.spawn().map_err(start_error)?;

        // `a3 dev` replies once its nodes are ready, or exits if they take too long.
        while request_state(&dir, &ControlRequest::Ls).await.is_err() {
            if let Some(status) = child.try_wait().map_err(start_error)? {
                return Err(CliError::Failed(format!("a3 dev {}", exit_text(status))));
            }
            sleep(POLL_INTERVAL).await;
        }

        use_dev_cluster(&dir);
        Ok(Self { dir, child: Some(child) })
    }

    /// Whether this session started the cluster.
    pub(super) fn owns_cluster(&self) -> bool {
        self.child.is_some()
    }

    pub(super) async fn console_url(&self) -> Result<String, CliError> {
        let state = request_state(&self.dir, &ControlRequest::Ls).await?;
        let row = state.running_nodes().next().or(state.nodes.first());
        let row = row.ok_or_else(|| CliError::Failed("the cluster has no nodes".into()))?;
        Ok(format!("http://{}/", row.http_address))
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
