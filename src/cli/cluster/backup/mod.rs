//! `a3 backup`: saves one node's database to a file, or all of a cluster's keys to a directory.
//!
//! A node backup is downloaded to a temporary file, which is renamed only if its size and checksum
//! match what the node reported. The submodules handle cluster backups: `directory` defines the
//! layout, `create` writes a backup, `verify` checks it, `compare` diffs it against a running
//! cluster, and `restore` imports it.

mod compare;
mod create;
mod directory;
mod files;
pub(in crate::cli) mod restore;
mod restore_report;
mod verify;

use std::num::NonZeroUsize;
use std::path::{Path, PathBuf};
use std::time::Duration;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use clap::Args;
use http_body_util::{BodyExt as _, Limited};
use hyper::body::Incoming;
use hyper::header::HeaderMap;
use hyper::{Method, Response};
use ring::digest::{Context, SHA256};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep, timeout};

use crate::rest::cluster::{ClusterBody, HealthBody};
use crate::toolkit::CliError;
use crate::toolkit::client::host::dev_node_number;
use crate::toolkit::client::{
    Client, Host, HostArgs, block_on, empty_body, fetch, next_frame_with_timeout, root_cause,
    send_streaming,
};
use crate::toolkit::output::part_file::PartFile;
use crate::toolkit::output::progress::ProgressLine;
use crate::toolkit::output::{self, Output};

/// How long a node may take to copy and verify its database before it starts to respond.
const FIRST_BYTE_TIMEOUT: Duration = Duration::from_secs(3600);
/// How long to wait for more data while downloading a backup.
const FRAME_TIMEOUT: Duration = Duration::from_secs(60);
/// How long to keep retrying a failed step of a cluster backup or restore.
const RETRY_TIMEOUT: Duration = Duration::from_secs(60);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// How long a backup or restore waits for unavailable slots to regain their quorum. This is usually
/// enough for a member to restart.
const MISSING_SLOTS_TIMEOUT: Duration = Duration::from_secs(10);
/// The maximum size of an error response body, in bytes.
const ERROR_BODY_BYTES_MAX: usize = 64 * 1024;
const SCOPE_ADVICE: &str = "specify what to back up:
  a3 backup --cluster FOLDER  saves every key of the cluster
  a3 backup --node [FILE]     saves one node's database, which has only the keys of that node";

/// Back up a running cluster to a directory, or one node to a file.
///
/// With --cluster, the backup contains every key and the access tokens, and can be restored into a
/// cluster of any size. It reflects every write that was acknowledged before the command began, or
/// the command exits with code 1.
///
/// With --node, the backup is a copy of one node's database, which has only the keys that this node
/// stores. It is written to FILE.part, and only replaces FILE once it is complete and verified.
///
/// Backup files are readable only by their owner.
#[derive(Debug, Args)]
pub(in crate::cli) struct Backup {
    /// File to write with --node [default: named after the node, the cluster and the time]
    file: Option<PathBuf>,
    /// Back up only the node that --host selects.
    #[arg(long, conflicts_with_all = ["cluster", "keep", "verify"])]
    node: bool,
    /// Back up the whole cluster to a new subdirectory of this directory.
    #[arg(long, value_name = "FOLDER", conflicts_with = "file")]
    cluster: Option<PathBuf>,
    /// Afterward, delete all but the latest N backups of this cluster in the directory.
    #[arg(long, value_name = "N", requires = "cluster", conflicts_with = "file")]
    keep: Option<NonZeroUsize>,
    /// Verify the cluster backups in this directory instead of creating one. Works offline.
    #[arg(long, value_name = "FOLDER", conflicts_with_all = ["file", "cluster", "keep"])]
    verify: Option<PathBuf>,
    #[command(flatten)]
    target: HostArgs,
    #[command(flatten)]
    output: Output,
}

/// A node backup that has been downloaded and verified.
struct NodeBackup {
    file: PathBuf,
    bytes: u64,
    sha256: String,
}

impl Backup {
    pub(in crate::cli) fn run(self) -> Result<(), CliError> {
        if let Some(dir) = &self.verify {
            return verify::run(dir, self.output);
        }
        if let Some(dir) = &self.cluster {
            return block_on(create::run(dir, self.keep, &self.target.host, self.output));
        }

        self.check_node_backup_is_meant()?;
        let NodeBackup { file, bytes, sha256 } = block_on(self.download())?;
        if self.output.is_json() {
            return output::print_json(
                &json!({ "file": file.display().to_string(), "bytes": bytes, "sha256": sha256 }),
            );
        }
        output::print_line(&format!("{}\n{bytes} bytes, SHA-256 {sha256}", file.display()))
    }

    /// A node backup lacks the keys of other nodes, so it is never the default.
    fn check_node_backup_is_meant(&self) -> Result<(), CliError> {
        if !self.node {
            return Err(CliError::Usage(SCOPE_ADVICE.into()));
        }

        match self.file.as_deref().and_then(Path::to_str).and_then(dev_node_number) {
            Some(number) => Err(CliError::Usage(format!(
                "n{number} would be the name of the file; to choose the node, use --host"
            ))),
            None => Ok(()),
        }
    }

    async fn download(&self) -> Result<NodeBackup, CliError> {
        let host = &self.target.host;
        // Create the file first, so that a bad path fails before the node spends minutes copying.
        let requested_file = self.file.as_deref().map(PartFile::create).transpose()?;

        let request = send_streaming(Method::POST, host, "/backup", HeaderMap::new(), empty_body());
        let response = timeout(FIRST_BYTE_TIMEOUT, request)
            .await
            .map_err(|_| CliError::Unavailable(format!("{host}: no response within an hour")))??;
        let status = response.status();
        if !status.is_success() {
            let body = Limited::new(response.into_body(), ERROR_BODY_BYTES_MAX).collect().await;
            let body = body.map(|body| body.to_bytes()).unwrap_or_default();
            return Err(CliError::from_response(status.as_u16(), &body));
        }

        let headers = BackupHeaders::from_response(&response)?;
        let mut part = match requested_file {
            Some(part) => part,
            None => PartFile::create(Path::new(&headers.name))?,
        };
        receive_and_verify(response.into_body(), &headers, &mut part, host).await?;

        let file = part.finish()?;
        let sha256 = to_hex(&headers.sha256);
        Ok(NodeBackup { file, bytes: headers.bytes, sha256 })
    }
}

/// Retries a step of a cluster backup or restore while the cluster is unavailable, switching to
/// another node if possible. This lets the command survive a node restart.
async fn with_retries<T>(
    host: &Host,
    mut step: impl AsyncFnMut() -> Result<T, CliError>,
) -> Result<T, CliError> {
    let mut deadline = None;
    loop {
        let result = step().await;
        let deadline = *deadline.get_or_insert_with(|| Instant::now() + RETRY_TIMEOUT);
        if !result.as_ref().is_err_and(CliError::is_unavailable) || Instant::now() >= deadline {
            return result;
        }

        host.set_current_address(None);
        sleep(RETRY_INTERVAL).await;
    }
}

/// Returns advice for an error message, naming the members that are down and should be started.
fn start_members_advice(health: &HealthBody) -> String {
    match &health.members_down[..] {
        [] => "see a3 status".to_owned(),
        down => format!("start {} and try again, or see a3 status", down.join(", ")),
    }
}

/// The cluster that is being backed up or restored.
struct TargetCluster {
    id: String,
    epoch: u64,
    is_secured: bool,
}

/// Identifies the cluster, and restricts all later requests to it. A failover could otherwise
/// continue with another cluster, and the result would still look complete.
///
/// The first request is not retried, so a wrong address fails immediately.
async fn pin_cluster(client: &Client, host: &Host) -> Result<TargetCluster, CliError> {
    let index: Value = fetch(client, host, "/").await?;
    let cluster: ClusterBody =
        with_retries(host, async || fetch(client, host, "/cluster").await).await?;

    let id = safe_file_name(&cluster.cluster_id)
        .ok_or_else(|| CliError::Failed(format!("{host} is not an a3 node")))?;
    host.pin_cluster(id.clone());
    Ok(TargetCluster { id, epoch: cluster.epoch, is_secured: index["secured"] == true })
}

/// The file name, size and checksum that the node announces in its response headers.
struct BackupHeaders {
    name: String,
    bytes: u64,
    sha256: Vec<u8>,
}

impl BackupHeaders {
    fn from_response<T>(response: &Response<T>) -> Result<Self, CliError> {
        let parse = || {
            let header = |name: &str| response.headers().get(name)?.to_str().ok();
            let name =
                header("content-disposition")?.split_once("filename=\"")?.1.strip_suffix('"')?;
            let digest = header("repr-digest")?.split_once("sha-256=:")?.1.split_once(':')?.0;
            let bytes = header("content-length")?.parse().ok()?;
            Some(Self {
                name: safe_file_name(name)?,
                bytes,
                sha256: BASE64_STANDARD.decode(digest).ok()?,
            })
        };

        parse().ok_or_else(|| {
            CliError::Failed("the response is not a backup: is this an a3 node?".into())
        })
    }
}

fn to_hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Returns `name` if it is a plain file name. Names come from the network or from a manifest, so
/// they must not be able to point outside the target directory.
fn safe_file_name(name: &str) -> Option<String> {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "-_.".contains(c);
    (!name.is_empty() && !name.starts_with('.') && name.chars().all(is_allowed))
        .then(|| name.to_owned())
}

/// Streams the response into `part`, and verifies its size and checksum.
async fn receive_and_verify(
    mut body: Incoming,
    headers: &BackupHeaders,
    part: &mut PartFile,
    host: &Host,
) -> Result<(), CliError> {
    let unavailable = |reason: String| CliError::Unavailable(format!("{host}: {reason}"));

    let mut sha256 = Context::new(&SHA256);
    let mut bytes = 0;
    let progress = ProgressLine::bytes("received", None);
    while let Some(frame) = next_frame_with_timeout(FRAME_TIMEOUT, host, body.frame()).await? {
        let frame = frame
            .map_err(|e| unavailable(format!("the backup was interrupted: {}", root_cause(&e))))?;
        let Ok(data) = frame.into_data() else { continue };

        part.write(&data)?;
        sha256.update(&data);
        bytes += data.len() as u64;
        progress.set_position(bytes);
    }
    progress.finish_and_clear();

    if bytes != headers.bytes {
        return Err(unavailable(format!(
            "the backup was interrupted after {bytes} of {} bytes",
            headers.bytes
        )));
    }
    if sha256.finish().as_ref() != headers.sha256 {
        return Err(CliError::Failed(
            "the downloaded backup is corrupt: its SHA-256 does not match; try again".into(),
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unsafe_file_names_are_rejected() {
        assert_eq!(safe_file_name("a3-n1-x.db").as_deref(), Some("a3-n1-x.db"));
        for bad in ["", "../a", "a/b", ".hidden", "a b", "a\0"] {
            assert_eq!(safe_file_name(bad), None, "{bad:?}");
        }
    }

    #[test]
    fn backup_response_needs_length_and_checksum() {
        let response = |digest: &str| {
            Response::builder()
                .header("content-disposition", "attachment; filename=\"n.db\"")
                .header("content-length", "7")
                .header("repr-digest", digest)
                .body(())
                .unwrap()
        };

        let headers = BackupHeaders::from_response(&response("sha-256=:AAEC:")).unwrap();
        assert_eq!(
            (headers.bytes, headers.sha256, headers.name),
            (7, vec![0, 1, 2], "n.db".into())
        );

        assert!(BackupHeaders::from_response(&response("md5=:AAEC:")).is_err());
        assert!(BackupHeaders::from_response(&Response::new(())).is_err());
    }
}
