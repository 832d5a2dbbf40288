//! `a3 backup`: writes the database of one node to a file, or all keys to a folder.
//!
//! A file is compared with the length and checksum from the node before it gets its name. A backup
//! of the whole cluster is a `folder`: `create` writes it, `verify` checks it, `compare` finds how
//! it differs from a cluster, and `restore` imports it.

mod compare;
mod create;
mod directory;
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

use crate::cli::CliError;
use crate::cli::client::{
    Client, Host, HostArgs, block_on, empty_body, fetch, innermost, open, piece_within,
};
use crate::cli::output::part_file::PartFile;
use crate::cli::output::transfer::TransferProgressLine;
use crate::cli::output::{self, Output};
use crate::rest::cluster::{ClusterBody, HealthBody};

/// How long a node may copy and verify before its response begins.
const START_TIMEOUT: Duration = Duration::from_secs(3600);
/// Timeout of each piece of the backup.
const PIECE_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a step of a cluster's backup or restore is repeated, and the pause in between.
const RETRY_TIMEOUT: Duration = Duration::from_secs(60);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// How long a backup or restore waits for missing slots. A restarting member is usually back by then.
const GAP_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum size of a problem, in bytes.
const PROBLEM_BYTES_MAX: usize = 64 * 1024;

/// Back up a running cluster to a directory, or one node to a file.
///
/// With --cluster, the backup contains every key and the access tokens, and can be restored into a
/// cluster of any size. Rerun the command to resume an interrupted backup. Exits with code 1 if
/// keys may be missing.
///
/// Without --cluster, the backup is a copy of one node's database. It is written to FILE.part, and
/// only replaces FILE once it is complete and verified.
///
/// Backup files are readable only by their owner.
#[derive(Debug, Args)]
pub(in crate::cli) struct Backup {
    /// File to write [default: named after the node, the cluster and the time]
    file: Option<PathBuf>,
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
    asked: HostArgs,
    #[command(flatten)]
    output: Output,
}

/// The completed file.
struct WrittenFile {
    file: PathBuf,
    bytes: u64,
    sha256: String,
}

impl Backup {
    pub(in crate::cli) fn run(self) -> Result<(), CliError> {
        if let Some(folder) = &self.verify {
            return verify::run(folder, self.output);
        }
        if let Some(folder) = &self.cluster {
            return block_on(create::run(folder, self.keep, &self.asked.host, self.output));
        }
        let WrittenFile { file, bytes, sha256 } = block_on(self.fetch())?;
        if self.output.is_json() {
            return output::json(
                &json!({ "file": file.display().to_string(), "bytes": bytes, "sha256": sha256 }),
            );
        }
        output::line(&format!("{}\n{bytes} bytes, SHA-256 {sha256}", file.display()))
    }

    async fn fetch(&self) -> Result<WrittenFile, CliError> {
        let host = &self.asked.host;
        // Created before the request, because the node may copy and verify for minutes.
        let named = self.file.as_deref().map(PartFile::begin).transpose()?;
        let request = open(Method::POST, host, "/backup", HeaderMap::new(), empty_body());
        let response = timeout(START_TIMEOUT, request).await;
        let response = response
            .map_err(|_| CliError::Unavailable(format!("{host}: no response within an hour")))??;
        let status = response.status();
        if !status.is_success() {
            let body = Limited::new(response.into_body(), PROBLEM_BYTES_MAX).collect().await;
            return Err(CliError::from_response(
                status.as_u16(),
                &body.map(|b| b.to_bytes()).unwrap_or_default(),
            ));
        }
        let headers = BackupHeaders::of(&response)?;
        let mut part = named.map_or_else(|| PartFile::begin(Path::new(&headers.name)), Ok)?;
        receive(response.into_body(), &headers, &mut part, host).await?;
        let file = part.finish()?;
        let sha256 = hex(&headers.sha256);
        Ok(WrittenFile { file, bytes: headers.bytes, sha256 })
    }
}

/// Repeats a step of a cluster's backup or restore while the cluster is unavailable, at another
/// node if there is one. A node may be restarted meanwhile.
async fn with_retries<T>(
    host: &Host,
    mut step: impl AsyncFnMut() -> Result<T, CliError>,
) -> Result<T, CliError> {
    let mut until = None;
    loop {
        let result = step().await;
        let until = *until.get_or_insert_with(|| Instant::now() + RETRY_TIMEOUT);
        if !result.as_ref().is_err_and(CliError::is_unavailable) || Instant::now() >= until {
            return result;
        }
        host.set_in_use(None);
        sleep(RETRY_INTERVAL).await;
    }
}

/// Says which members to start, if the node knows of any that are down.
fn members_to_start(health: &HealthBody) -> String {
    match &health.members_down[..] {
        [] => "see a3 status".to_owned(),
        down => format!("start {} and try again, or see a3 status", down.join(", ")),
    }
}

/// Returns the id of the cluster, and whether it has access tokens. A wrong address fails at once.
async fn cluster_at(client: &Client, host: &Host) -> Result<(String, bool), CliError> {
    let index: Value = fetch(client, host, "/").await?;
    let cluster: ClusterBody =
        with_retries(host, async || fetch(client, host, "/cluster").await).await?;
    let id = plain(&cluster.cluster_id);
    let id = id.ok_or_else(|| CliError::Failed(format!("{host} is no node of a3")))?;
    Ok((id, index["secured"] == true))
}

/// The description of the file in the response headers.
struct BackupHeaders {
    name: String,
    bytes: u64,
    sha256: Vec<u8>,
}

impl BackupHeaders {
    fn of<T>(response: &Response<T>) -> Result<Self, CliError> {
        let parse = || {
            let header = |name: &str| response.headers().get(name)?.to_str().ok();
            let name =
                header("content-disposition")?.split_once("filename=\"")?.1.strip_suffix('"')?;
            let digest = header("repr-digest")?.split_once("sha-256=:")?.1.split_once(':')?.0;
            let bytes = header("content-length")?.parse().ok()?;
            Some(Self { name: plain(name)?, bytes, sha256: BASE64_STANDARD.decode(digest).ok()? })
        };
        parse().ok_or_else(|| {
            CliError::Failed("the response is not a backup: is this an a3 node?".into())
        })
    }
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Accepts only a plain file name, because the name comes from the network or from a manifest.
fn plain(name: &str) -> Option<String> {
    let allowed = |c: char| c.is_ascii_alphanumeric() || "-_.".contains(c);
    (!name.is_empty() && !name.starts_with('.') && name.chars().all(allowed))
        .then(|| name.to_owned())
}

async fn receive(
    mut body: Incoming,
    headers: &BackupHeaders,
    part: &mut PartFile,
    host: &Host,
) -> Result<(), CliError> {
    let unavailable = |why: String| CliError::Unavailable(format!("{host}: {why}"));
    let (mut sha256, mut bytes, mut progress) =
        (Context::new(&SHA256), 0, TransferProgressLine::new("received"));
    loop {
        let piece = piece_within(PIECE_TIMEOUT, host, body.frame()).await?;
        let Some(piece) = piece else { break };
        let piece = piece
            .map_err(|e| unavailable(format!("the backup was interrupted: {}", innermost(&e))))?;
        let Ok(piece) = piece.into_data() else { continue };
        part.write(&piece)?;
        sha256.update(&piece);
        bytes += piece.len() as u64;
        progress.show(bytes);
    }
    progress.clear();
    if bytes != headers.bytes {
        return Err(unavailable(format!(
            "the backup was interrupted after {bytes} of {} bytes",
            headers.bytes
        )));
    }
    if sha256.finish().as_ref() != headers.sha256 {
        return Err(CliError::Failed(
            "the received backup is damaged: its SHA-256 differs; try again".into(),
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unsafe_file_names_are_rejected() {
        assert_eq!(plain("a3-n1-x.db").as_deref(), Some("a3-n1-x.db"));
        for bad in ["", "../a", "a/b", ".hidden", "a b", "a\0"] {
            assert_eq!(plain(bad), None, "{bad:?}");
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
        let headers = BackupHeaders::of(&response("sha-256=:AAEC:")).unwrap();
        assert_eq!(
            (headers.bytes, headers.sha256, headers.name),
            (7, vec![0, 1, 2], "n.db".into())
        );
        assert!(
            BackupHeaders::of(&response("md5=:AAEC:")).is_err()
                && BackupHeaders::of(&Response::new(())).is_err()
        );
    }
}
