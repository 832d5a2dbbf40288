//! `a3 backup`: writes the database of one node to a file.
//!
//! Invariants:
//! - The file with the final name is always complete. The backup is written to `FILE.part`,
//!   compared with the length and checksum from the node, synced and renamed. It then replaces an
//!   older file of that name.
//! - Only one process writes a `FILE.part`, because it locks the file. If that process is killed,
//!   the lock ends, and the next process starts again from the beginning.
//! - Only the owner may read the file, because it contains every value.

use std::fs::{self, File, OpenOptions, Permissions, TryLockError};
use std::io::{self, Write as _};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use a3_storage::sync_directory;
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use clap::Args;
use http_body_util::{BodyExt as _, Limited};
use hyper::body::Incoming;
use hyper::header::HeaderMap;
use hyper::{Method, Response};
use ring::digest::{Context, SHA256};
use serde_json::json;
use tokio::time::timeout;

use crate::cli::CliError;
use crate::cli::client::{Host, HostArgs, block_on, empty_body, innermost, open, piece_within};
use crate::cli::output::transfer::TransferProgressLine;
use crate::cli::output::{self, Output};

/// How long a node may copy and verify before its response begins.
const START_TIMEOUT: Duration = Duration::from_secs(3600);
/// Timeout of each piece of the backup.
const PIECE_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum size of a problem, in bytes.
const PROBLEM_BYTES_MAX: usize = 64 * 1024;

/// Back up the database of a running node to a file.
///
/// Each node has only its share of the keys, so back up every node.
///
/// The backup is named FILE.part until it is complete and verified. Only then does it replace an
/// existing FILE. Only the owner may read the file.
#[derive(Debug, Args)]
pub(in crate::cli) struct Backup {
    /// File to write [default: a name with the node, its cluster and the time]
    file: Option<PathBuf>,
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
        let sha256 = headers.sha256.iter().map(|byte| format!("{byte:02x}")).collect();
        Ok(WrittenFile { file, bytes: headers.bytes, sha256 })
    }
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

/// Accepts only a plain file name, because the name comes from the network.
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
    let PartFile { file, part, .. } = part;
    let unavailable = |why: String| CliError::Unavailable(format!("{host}: {why}"));
    let (mut sha256, mut bytes, mut progress) =
        (Context::new(&SHA256), 0, TransferProgressLine::new("received"));
    loop {
        let piece = piece_within(PIECE_TIMEOUT, host, body.frame()).await?;
        let Some(piece) = piece else { break };
        let piece = piece
            .map_err(|e| unavailable(format!("the backup was interrupted: {}", innermost(&e))))?;
        let Ok(piece) = piece.into_data() else { continue };
        file.write_all(&piece).map_err(|e| cannot(part, &e))?;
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
    file.sync_all().map_err(|e| cannot(part, &e))
}

/// An incomplete file. It is removed if it is dropped before it is complete.
struct PartFile {
    file: File,
    part: PathBuf,
    path: PathBuf,
    named: bool,
}

impl PartFile {
    fn begin(path: &Path) -> Result<Self, CliError> {
        if path.is_dir() {
            return Err(CliError::Usage(format!(
                "{} is a directory; name a file in it",
                path.display()
            )));
        }
        let mut part = path.as_os_str().to_owned();
        part.push(".part");
        let part = PathBuf::from(part);
        let failed = |e: io::Error| cannot(&part, &e);
        let taken =
            || CliError::Failed(format!("{}: another a3 backup is writing to it", part.display()));
        let file =
            OpenOptions::new().write(true).create(true).truncate(false).mode(0o600).open(&part);
        let file = file.map_err(failed)?;
        match file.try_lock() {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => return Err(taken()),
            Err(TryLockError::Error(e)) => return Err(failed(e)),
        }
        // The previous owner of the lock may have renamed the file. Then it is not a part file any
        // more.
        let is_part = file.metadata().and_then(|ours| Ok(ours.ino() == fs::metadata(&part)?.ino()));
        if !is_part.unwrap_or(false) {
            return Err(taken());
        }
        // A killed process may have left content in the file.
        file.set_len(0)
            .and_then(|()| file.set_permissions(Permissions::from_mode(0o600)))
            .map_err(failed)?;
        Ok(Self { file, part, path: path.to_owned(), named: false })
    }

    /// Gives the file its final name, and syncs the directory.
    fn finish(mut self) -> Result<PathBuf, CliError> {
        let failed = |e: io::Error| cannot(&self.path, &e);
        fs::rename(&self.part, &self.path).map_err(failed)?;
        self.named = true;
        let folder = self
            .path
            .parent()
            .filter(|folder| !folder.as_os_str().is_empty())
            .unwrap_or(Path::new("."));
        sync_directory(folder).map_err(|e| cannot(&self.path, &e))?;
        Ok(std::mem::take(&mut self.path))
    }
}

impl Drop for PartFile {
    fn drop(&mut self) {
        if !self.named {
            let _ = fs::remove_file(&self.part);
        }
    }
}

fn cannot(path: &Path, error: &io::Error) -> CliError {
    CliError::Failed(format!("cannot write {}: {error}", path.display()))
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
    fn part_file_has_one_writer_and_is_renamed_or_removed() {
        let dir = tempfile::tempdir().unwrap();
        let (path, part) = (dir.path().join("n.db"), dir.path().join("n.db.part"));
        let begin = || PartFile::begin(&path);
        let error = |result: Result<PartFile, CliError>| result.err().unwrap().to_string();
        // A killed process left this file.
        fs::write(&part, "half of one").unwrap();
        fs::write(&path, "the one before").unwrap();
        let mut first = begin().unwrap();
        let refused = error(begin());
        assert!(refused.contains("n.db.part: another a3 backup is writing to it"), "{refused}");
        assert!(part.exists());
        drop(first);
        assert!(!part.exists() && fs::read(&path).unwrap() == b"the one before");
        first = begin().unwrap();
        first.file.write_all(b"new").unwrap();
        assert_eq!(first.finish().unwrap(), path);
        assert!(!part.exists() && fs::read(&path).unwrap() == b"new");
        assert_eq!(path.metadata().unwrap().permissions().mode() & 0o777, 0o600);
        let refused = error(PartFile::begin(dir.path()));
        assert!(refused.contains("is a directory"), "{refused}");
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
