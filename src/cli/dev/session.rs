//! A cluster for another command: the `a3 dev` that runs, or one that is started for it.

use std::path::{Path, PathBuf};
use std::process::Stdio;

use tokio::process::{Child, Command};
use tokio::time::sleep;

use super::super::CliError;
use super::cluster::POLL_INTERVAL;
use super::process::exit_text;
use crate::cli::client::credentials::use_dev_cluster;
use crate::cli::dev_control::request::ControlRequest;
use crate::cli::dev_control::socket::{ask, find, named_dir, new_dir};

pub(super) struct DevSession {
    /// The directory of the cluster.
    pub(super) dir: PathBuf,
    /// The `a3 dev` that was started here. It stops when the pipe on its stdin closes.
    own: Option<Child>,
}

impl DevSession {
    /// Returns the cluster in `dir`, or the one that [`find`] returns. Starts one if none runs.
    pub(super) async fn find_or_start(
        dir: Option<&Path>,
        options: &[String],
    ) -> Result<Self, CliError> {
        let dir = match dir.map(Path::to_owned).or_else(named_dir) {
            Some(dir) => dir,
            None => match find().await {
                Err(CliError::Unavailable(_)) => return Self::start(options).await,
                found => found?,
            },
        };
        ask(&dir, &ControlRequest::Ls).await?;
        use_dev_cluster(&dir);
        Ok(Self { dir, own: None })
    }

    /// Starts a cluster with three copies, and waits until it is ready. `options` are those of
    /// `a3 dev`. The cluster ends with this process, and leaves no files.
    pub(super) async fn start(options: &[String]) -> Result<Self, CliError> {
        let cannot = |e| CliError::Failed(format!("cannot start a3 dev: {e}"));
        let dir = new_dir();
        let mut command = Command::new(crate::system::own_binary().map_err(cannot)?);
        command.args(["dev", "--rf", "3", "--for-parent"]).arg(&dir).args(options);
        // Ctrl-C must reach only this process, which may still need the cluster.
        command.stdin(Stdio::piped()).stdout(Stdio::null()).process_group(0);
        let mut child = command.spawn().map_err(cannot)?;
        // `a3 dev` replies once its nodes are ready. It ends if they are not ready in time.
        while ask(&dir, &ControlRequest::Ls).await.is_err() {
            if let Some(status) = child.try_wait().map_err(cannot)? {
                return Err(CliError::Failed(format!("a3 dev {}", exit_text(status))));
            }
            sleep(POLL_INTERVAL).await;
        }
        use_dev_cluster(&dir);
        Ok(Self { dir, own: Some(child) })
    }

    /// Whether the cluster was started here.
    pub(super) fn is_own(&self) -> bool {
        self.own.is_some()
    }

    /// Returns the address of the console.
    pub(super) async fn console_url(&self) -> Result<String, CliError> {
        let state = ask(&self.dir, &ControlRequest::Ls).await?;
        let row = state.running().next().or(state.nodes.first());
        let row = row.ok_or_else(|| CliError::Failed("the cluster has no nodes".into()))?;
        Ok(format!("http://{}/", row.http))
    }

    /// Stops the cluster if it was started here, and waits for its end.
    pub(super) async fn close(self) {
        if let Some(mut child) = self.own {
            // Waiting closes the pipe. It fails only if the process has already ended.
            let _ = child.wait().await;
        }
    }
}
